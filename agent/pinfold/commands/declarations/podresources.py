"""The options and the help of `pinfold podresources`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.agent_discovery import find_podresources_socket
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import DetectedOption, add_namespace_option, require_finite
from pinfold.support.output import add_output_option
lazy from pinfold.commands.podresources import run_check


@click.group(cls=CommandGroup)
def command() -> None:
    """Query the PodResources API as a monitoring agent does.

    \b
    Example:
      pinfold podresources check
    """


@command.command()
@click.argument("pod", required=False)
@add_namespace_option
@click.option(
    "--socket",
    "path",
    type=click.Path(path_type=Path, readable=False),
    cls=DetectedOption,
    default=find_podresources_socket,
    help="The PodResources socket of pinfold or of a kubelet.  [default: auto-detected]",
)
@add_output_option("wide")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0.1),
    callback=require_finite,
    default=5.0,
    show_default=True,
    help="Timeout for each call, in seconds.",
)
def check(**options: Any) -> None:
    """Show what a PodResources client receives, and explain empty fields.

    POD is NAME, pod/NAME or NAMESPACE/NAME. If it is omitted, all pods are shown. The exit status is 1 if the pod is not
    found or not active.

    \b
    Examples:
      pinfold podresources check
      pinfold podresources check team-a/trainer
      pinfold podresources check --socket /var/lib/kubelet/pod-resources/kubelet.sock -o json
    """
    run_check(**options)

"""The options and the help of `pinfold device-plugin`."""

from pathlib import Path
from typing import Any

import click

from pinfold.parts.device_plugin.directory import DEFAULT_DIRECTORY
lazy from pinfold.commands.device_plugin import run_device_plugin


@click.command()
@click.option(
    "--directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DIRECTORY,
    show_default=True,
    help="The kubelet's device plugin directory, as in the agent's devicePlugin.directory.",
)
@click.option(
    "--stop-timeout",
    type=click.IntRange(min=0, max=86400),
    default=10,
    show_default=True,
    metavar="SECONDS",
    help="How long to keep serving after SIGTERM if neither the agent nor another such process can take over.",
)
@click.option("--pod-uid", type=click.UUID, help="The UID of this process's pod, whose CPU weight the agent raises.")
def command(**options: Any) -> int:
    """Advertise the agent's CPU tokens to the kubelet, also while the agent is down.

    The chart and pinfold-device-plugin.service run this command. See `pinfold docs device-plugin`.

    \b
    Example:
      pinfold device-plugin
    """
    return run_device_plugin(**options)

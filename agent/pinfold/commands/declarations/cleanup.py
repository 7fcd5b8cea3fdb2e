"""The options and the help of `pinfold cleanup`."""

from typing import Any

import click

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, require_finite
lazy from pinfold.commands.cleanup import run_clean_node, run_wait


@click.group(cls=CommandGroup)
def command() -> None:
    """Unpin the containers on all nodes of a cluster after uninstalling pinfold.

    `helm uninstall` and the manifest cleanup.yaml run these commands for you.

    \b
    Example:
      pinfold cleanup node
    """


@command.command("node")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    callback=require_finite,
    default=0,
    help="Seconds to wait until the agent DaemonSet is deleted.",
)
@add_config_options
def clean_node(**options: Any) -> int:
    """Unpin all containers on this node, then delete pinfold's state and the reports it published to Kubernetes.

    Unlike `pinfold release`, this does not prevent a later installation from pinning pods. Nothing is changed while the agent
    DaemonSet exists or an agent is running. The exit status is 1 if a cgroup could not be written.

    \b
    Example:
      pinfold cleanup node
    """
    return run_clean_node(**options)


@command.command("wait")
@click.option("-n", "--namespace", required=True, help="The namespace of the cleanup DaemonSets.")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    callback=require_finite,
    default=240,
    show_default=True,
    help="Timeout in seconds.",
)
@click.option(
    "--delete-agents",
    is_flag=True,
    help="Delete that namespace's agent and device plugin DaemonSets first.",
)
@add_config_options
def wait(**options: Any) -> int:
    """Wait until the cleanup DaemonSets have unpinned the containers on all nodes. The exit status is 1 on timeout.

    The command repeats the nodes' warnings, which name the pods to restart.

    \b
    Example:
      pinfold cleanup wait --namespace kube-system
    """
    return run_wait(**options)

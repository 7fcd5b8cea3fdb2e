"""The options and the help of `pinfold pause`."""

from typing import Any

import click

from pinfold.commands.common.options import add_socket_option
lazy from pinfold.commands.pause import run_pause


@click.command()
@click.option(
    "--off", is_flag=True, help="Resume allocation. After `pinfold release --apply`, this also pins all pods again."
)
@add_socket_option
def command(**options: Any) -> int:
    """Pause the allocation of exclusive CPUs and memory. Existing allocations are not affected.

    The pause persists across agent restarts. During the pause, new pods that request exclusive CPUs do not get them: pods
    from manifest files wait, and Kubernetes pods are unplaced. They wait or run in the shared pool, as
    enforcement.unplaced says.

    On cgroup v1 without the chart, set enforcement.runtimeEndpoint before you resume a released node, or resizes can fail.

    \b
    Examples:
      pinfold pause
      pinfold pause --off
    """
    return run_pause(**options)

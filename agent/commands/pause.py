"""`pinfold pause`: pauses or resumes the allocation of exclusive CPUs and memory to new pods."""

from __future__ import annotations

from pathlib import Path

import click

from agent.commands.options import add_socket_option
from agent.commands.output import print_line
from agent.serve.control_client import ControlClient


@click.command()
@click.option(
    "--off", is_flag=True, help="Resume allocation. After `pinfold release --apply`, this also pins all pods again."
)
@add_socket_option
def command(off: bool, socket: Path) -> int:
    """Pause the allocation of exclusive CPUs and memory. Existing allocations are not affected.

    The pause persists across agent restarts. During the pause, new pods that request exclusive CPUs do not get them: pods
    from manifest files wait, and Kubernetes pods run in the shared pool and are reported as unplaced.

    \b
    Examples:
      pinfold pause
      pinfold pause --off
    """
    ControlClient(socket).call("pause", {"on": not off})
    print_line(
        "resumed: new pods get exclusive CPUs"
        if off
        else "paused: no new exclusive CPUs are allocated; see `pinfold status`"
    )
    return 0

"""`pinfold pause`: pauses or resumes the allocation of exclusive CPUs and memory to new pods."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_socket_option, select_agent_to_change
from pinfold.support.output import print_line
lazy from pinfold.daemon.control.client import ControlClient, RemoteError
lazy from pinfold.model.text.plurals import format_count


@click.command()
@click.option(
    "--off", is_flag=True, help="Resume allocation. After `pinfold release --apply`, this also pins all pods again."
)
@add_socket_option
def command(off: bool, socket: Path) -> int:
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
    client = ControlClient(select_agent_to_change(socket))
    before = _read_status(client)
    client.call("pause", {"on": not off})
    print_line("; ".join(_describe_resumption(before, _read_status(client))) if off else _describe_pause(before))
    return 0


def _read_status(client: ControlClient) -> Mapping[str, Any]:
    """Return the agent's status, or {} if it is unavailable. The status only improves the message."""
    try:
        return client.call("status", {})
    except RemoteError:
        return {}


def _describe_pause(before: Mapping[str, Any]) -> str:
    if before.get("released"):
        return "paused: nothing changed, because the node is released; `pinfold pause --off` pins its pods again"
    if before.get("paused"):
        return "paused: nothing changed, because the node was already paused; see `pinfold status`"
    return "paused: no new exclusive CPUs are allocated; see `pinfold status`"


def _describe_resumption(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    if before and not before["paused"] and not before["released"]:
        yield "resumed: nothing changed, because the node was not paused"
    elif after and after["policy"]["cpuManagerPolicy"] == "none":
        yield "resumed: no container gets exclusive CPUs, because cpuManagerPolicy is none"
    elif before.get("released"):
        yield "resumed: pods have their allocations again, and new pods get exclusive CPUs"
    else:
        yield "resumed: new pods get exclusive CPUs"
    if after.get("notEnforced"):
        yield f"not enforced: {after['notEnforced']}"
    if count := after.get("enforcement", {}).get("not applied"):
        yield f"not applied yet: the allocation of {format_count(count, 'running container')}; see `pinfold status`"
    if after and not after["ready"]:
        yield "the agent is not ready; see `pinfold status`"

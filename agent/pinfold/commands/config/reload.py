"""`pinfold config reload`: makes the agent reload its configuration, and says what that changed."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_socket_option, select_agent_to_change
from pinfold.support.output import print_lines
lazy from pinfold.daemon.control.client import ControlClient, RemoteError
lazy from pinfold.model.problems import CONFIG_DIFFERS
lazy from pinfold.support.process.own_pod import hint_for_deployment

type Status = Mapping[str, Any]


@click.command()
@add_socket_option
def reload(socket: Path) -> int:
    """Make the running agent reload its configuration files.

    The command lists the keys that were applied, those that need a restart, and the agent's problems. If the files are invalid,
    it prints the error. The previous configuration then stays in effect, and the agent is not ready until a reload succeeds.

    \b
    Example:
      pinfold config reload
    """
    client = ControlClient(select_agent_to_change(socket))
    before: Status = {}
    with suppress(RemoteError):  # a reload may be what the agent needs
        before = client.call("status", {})
    try:
        result = client.call("reload", {})
    except RemoteError as error:
        if error.kind != "ChangePendingError":  # which explains itself
            outcome = "the agent keeps its previous configuration, and is not ready until a reload succeeds"
            error.hint = f"{error.hint}; {outcome}".removeprefix("; ")
        raise
    print_lines(_format_changes(result))
    print_lines(_format_consequences(before, client.call("status", {})))
    return 0


def _format_changes(result: Mapping[str, Any]) -> Iterator[str]:
    if result["applied"]:
        yield f"applied: {', '.join(result['applied'])}"
    if result["needsRestart"]:
        restart = hint_for_deployment(
            on_host="restart the agent, for example with `systemctl restart pinfold`", in_pod="wait for the rollout"
        )
        yield f"needs a restart: {', '.join(result['needsRestart'])} ({restart})"
    if not result["applied"] and not result["needsRestart"]:
        yield "nothing changed: the agent already has the configuration in its files"
    yield from result["remarks"]


def _format_consequences(before: Status, after: Status) -> Iterator[str]:
    """Yield the agent's problems, and the pods that the reload has affected."""
    if not after["ready"]:
        yield "the agent is not ready"
    for problem in after["problems"]:
        if not problem.startswith(CONFIG_DIFFERS):  # those keys have already been listed
            yield f"problem: {problem}"
    degraded_before = {pod["uid"]: pod["degraded"] for pod in before.get("pods", ())}
    for pod in after["pods"]:
        name = f"{pod['namespace']}/{pod['name']}"
        if why := pod["notPinned"]:
            yield f"pod {name} is not pinned: {why}"
        if pod["degraded"] and pod["degraded"] != degraded_before.get(pod["uid"]):
            yield f"pod {name} is degraded: {pod['degraded']}"

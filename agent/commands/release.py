"""`pinfold release`: undoes all CPU pinning before the agent is removed from a node."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from agent.commands.found_agent import find_config
from agent.commands.options import config_options, parse_flags, socket_option
from agent.errors import BadInputError
from agent.formats.safe_text import visible
from agent.serve.control_client import AgentNotRunningError, ControlClient


@click.command()
@click.option("--plan", "mode", flag_value="plan", default="plan", help="Only show what would be written (default).")
@click.option("--apply", "mode", flag_value="apply", help="Write it, and stop giving exclusive CPUs.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Form of the answer.")
@socket_option
@config_options
def command(mode: str, output: str, socket: Path, config: Path | None, flags: tuple[str, ...]) -> int:
    """Undo all CPU pinning: every container may use every CPU and memory node again, with the quota of its own limits.

    A running agent does it, and `pinfold pause --off` pins again what its state keeps. Where no agent runs the command does it
    itself, by the configuration, and nothing of pinfold stays in force. Exit status 1 where a cgroup could not be written.

    \b
    Examples:
      pinfold release --plan
      systemctl disable --now pinfold && pinfold release --apply
    """
    try:
        answer = ControlClient(socket).call("release", {"apply": mode == "apply"})
    except AgentNotRunningError:
        answer = _without_agent(config, flags, apply=mode == "apply")
    click.echo(json.dumps(answer, indent=2) if output == "json" else "\n".join(render(answer)))
    return 1 if answer["failed"] else 0


def _without_agent(config: Path | None, flags: tuple[str, ...], *, apply: bool) -> Mapping[str, Any]:
    """The same by this process. What a lost or damaged state cannot say, the cgroups' names do."""
    # here, for a running agent needs none of it
    from agent.commands.hand_back import release_node
    from agent.commands.state_files import read_state
    from agent.config.load import load
    from agent.model.state import Epoch, State
    from agent.node.state.mode import Mode, ModeFile
    from agent.node.state.store import StateStore

    values = load(find_config(config), parse_flags(flags)).config
    directory = Path(values.state.directory)
    state = State(Epoch(0, "0" * 16))
    with suppress(BadInputError):
        state = read_state(directory)
    if not apply or not directory.is_dir():
        return release_node(values, state, apply=apply)
    with StateStore(directory):  # held, so that no agent starts meanwhile
        ModeFile(directory / "mode").set(Mode.RELEASED)
        return release_node(values, state, apply=True)


def render(answer: Mapping[str, Any]) -> Iterator[str]:
    """The answer as lines for people."""
    yield from render_changes(answer)
    count = len(answer["changes"]) + len(answer.get("host", ()))
    if answer["applied"]:
        yield f"released: {count} writes; the agent gives nothing exclusive until `pinfold pause --off`"
    else:
        yield f"{count} writes; nothing was done (--apply does it)"


def render_changes(answer: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each cgroup and host setting that is written, and for each that could not be."""
    for change in answer["changes"]:
        settings = "  ".join(f"{name} {value}" for name, value in change["settings"].items())
        of = f" of {change['pod']}" if change["pod"] else ""
        yield f"{visible(change['cgroup'])}{of}: {settings}"
    for change in answer.get("host", ()):
        yield f"{visible(change['setting'])}: cpus {change['cpus']}"
    for cgroup, why in answer["failed"].items():
        yield f"FAILED {visible(cgroup)}: {visible(why)}"

"""`pinfold checkpoint`: show, verify and repair state files; take a node over from the kubelet and hand it back."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from agent.commands.found_agent import find_config
from agent.commands.handover import import_command
from agent.commands.handover_export import export_command
from agent.commands.migrate import migrate_command
from agent.commands.options import config_options, parse_flags
from agent.commands.state_files import read_file, read_state
from agent.config.load import load
from agent.daemon.rules import rules_here
from agent.errors import BadInputError
from agent.formats.kubelet_files.checksum import CheckpointError
from agent.formats.kubelet_files.handover import (
    CPU_FILE,
    MEMORY_FILE,
    read_files,
)
from agent.formats.kubelet_files.show import (
    FILE_NAMES,
    MANAGERS,
    CheckpointView,
    guess_manager,
    render,
    verdict_line,
    view,
)
from agent.formats.status import encode_steps, render_steps
from agent.node.state.store import NAME, StateStore
from agent.policy.repair.apply import plan_repair, with_all_steps
from agent.serve.control_client import AgentNotRunningError, ControlClient

Steps = Sequence[Mapping[str, Any]]
_WHERE = {"state.directory", "control.socket"}  # which agent and which state; all other keys are its configuration
_OUTPUT = click.option(
    "-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Form of the answer."
)
_MANAGER = click.option(
    "--manager", type=click.Choice(MANAGERS), help="The manager that wrote the file [by its name, else its content]."
)


@click.group()
def command() -> None:
    """Show, verify and repair state files, pinfold's and the kubelet's, and move a node between the two.

    A file's verdict: valid (its checksum matches), unverified (it carries none), damaged, unreadable.

    \b
    Example:
      pinfold checkpoint verify /var/lib/kubelet/cpu_manager_state
    """


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def show(paths: tuple[Path, ...], manager: str | None, output: str) -> int:
    """Show the content of state files. DIR: every state file in it.

    \b
    Examples:
      pinfold checkpoint show /var/lib/kubelet
      pinfold checkpoint show -o json checkpoints/cpu_manager/v4/cpu_manager_state
    """
    found = [(path, _view(path, manager)) for path in _files(paths)]
    if output == "json":
        click.echo(json.dumps([{"file": str(path), **each.as_json()} for path, each in found], indent=2))
    else:
        click.echo("\n\n".join(render(str(path), each) for path, each in found))
    return 0 if all(each.usable for _, each in found) else 1


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def verify(paths: tuple[Path, ...], manager: str | None, output: str) -> int:
    """Check state files against their checksums; exit status 1 where one is damaged or unreadable.

    DIR: every state file in it, and whether the kubelet's CPU and memory file belong together.

    \b
    Examples:
      pinfold checkpoint verify /var/lib/kubelet
      pinfold checkpoint verify cpu_manager_state.bak --manager cpu
    """
    found = [(path, _view(path, manager)) for path in _files(paths)]
    notes = [note for path in paths if path.is_dir() for note in _pair(path)]
    if output == "json":
        files = [{"file": str(path), **each.as_json(), "state": None} for path, each in found]
        click.echo(json.dumps({"files": files, "notes": notes}, indent=2))
    else:
        for path, each in found:
            click.echo(verdict_line(str(path), each))
        for note in notes:
            click.echo(f"note: {note}")
    return 0 if all(each.usable for _, each in found) else 1


def _files(paths: tuple[Path, ...]) -> Iterator[Path]:
    for path in paths:
        if not path.is_dir():
            yield path
            continue
        inside = [path / name for name in FILE_NAMES if (path / name).is_file()]
        if not inside:
            raise BadInputError(f"{path}: no state file in it", hint=f"known names: {', '.join(FILE_NAMES)}")
        yield from inside


def _view(path: Path, manager: str | None) -> CheckpointView:
    data = read_file(path)
    return view(manager or guess_manager(path.name, data), data)


def _pair(directory: Path) -> tuple[str, ...]:
    files = {name: read_file(directory / name) for name in (CPU_FILE, MEMORY_FILE) if (directory / name).is_file()}
    try:
        return read_files(files, accept_unverified=True).notes
    except CheckpointError:
        return ()  # the verdict of the file itself says it


@click.command("repair")
@click.option("--plan", "plan_only", is_flag=True, help="Only list the steps (the default).")
@click.option("--apply", "apply_", is_flag=True, help="Make all steps, also those that change running pods.")
@click.option("--sysroot", "root", type=click.Path(path_type=Path), help="A captured machine: directory or archive.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Form of the answer.")
@config_options
def repair_command(
    plan_only: bool, apply_: bool, root: Path | None, output: str, config: Path | None, flags: tuple[str, ...]
) -> int:
    """Compare the state with this machine and configuration, pod by pod, by the rules of docs/concepts/state.md.

    The agent makes safe steps by itself. --apply makes all steps: in the running agent, or in the file where no agent runs on
    this state directory. With --set, --plan shows what another configuration would mean for the pods. Exit status 1 where
    steps wait for --apply.

    \b
    Examples:
      pinfold checkpoint repair --plan
      pinfold checkpoint repair --plan --set reservedSystemCPUs=0-3
      pinfold checkpoint repair --apply
    """
    if plan_only and apply_:
        raise click.UsageError("--plan and --apply exclude each other")
    steps = None
    if root is None and not _supposes(flags):
        steps = _by_agent(config, flags, apply_=apply_)
    elif apply_ and root is None and _by_agent(config, flags, apply_=False) is not None:
        raise BadInputError(
            "an agent with its own configuration uses this state: --set works with --plan only",
            hint="change its configuration, then: pinfold config reload, pinfold checkpoint repair --apply",
        )
    if steps is None:
        steps = _in_file(config, flags, root, apply_=apply_)
    if output == "json":
        click.echo(json.dumps({"applied": apply_, "steps": steps}, indent=2))
    else:
        for line in render_steps(steps, applied=apply_):
            click.echo(line)
    return 0 if apply_ or all(step["safe"] for step in steps) else 1


def _supposes(flags: tuple[str, ...]) -> bool:
    """Whether the question is about another configuration than the one that is in the files."""
    return not parse_flags(flags).keys() <= _WHERE


def _by_agent(config: Path | None, flags: tuple[str, ...], *, apply_: bool) -> Steps | None:
    """The steps as the running agent sees and makes them; None where none runs on this state directory."""
    values = load(find_config(config), parse_flags(flags)).config
    directory = Path(values.state.directory).resolve()
    try:
        answer = ControlClient(Path(values.control.socket)).call(
            "repair", {"directory": str(directory), "apply": apply_}
        )
    except AgentNotRunningError:
        return None
    steps: Steps | None = answer["steps"]
    return steps


def _in_file(config: Path | None, flags: tuple[str, ...], root: Path | None, *, apply_: bool) -> Steps:
    values = load(find_config(config), parse_flags(flags)).config
    rules = rules_here(values, root)
    directory = Path(values.state.directory)
    # before a store is opened, which makes the directory
    if not any((directory / name).exists() for name in (NAME, f"{NAME}.previous")):
        raise BadInputError(
            f"{directory}: no state to repair",
            hint="the agent writes it at its first start; for another directory: --set state.directory=DIRECTORY",
        )
    if not apply_:
        state = read_state(directory / NAME)
        return encode_steps(plan_repair(rules.managers, state.grants, state.pods, rules.change_of(state)))
    with StateStore(directory) as store:
        loaded = store.load(datetime.now(UTC)).state
        if loaded is None:
            raise BadInputError(f"{store.path}: no state to repair", hint="the agent writes it at its start")
        plan = plan_repair(rules.managers, loaded.grants, loaded.pods, rules.change_of(loaded))
        after = with_all_steps(loaded, plan, rules.change_of(loaded))
        if after is not loaded:
            store.save(after)
        return encode_steps(plan.applied())


command.add_command(import_command)
command.add_command(export_command)
command.add_command(migrate_command)
command.add_command(repair_command)

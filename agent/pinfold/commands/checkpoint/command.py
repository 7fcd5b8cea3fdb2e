"""`pinfold checkpoint`: shows, verifies and repairs state files, and migrates a node from or to the kubelet."""

import json
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from pinfold.commands.checkpoint.exporting import export_command
from pinfold.commands.checkpoint.importing import import_command
from pinfold.commands.checkpoint.migrate import migrate_command
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, add_sysroot_option, parse_config_overrides
from pinfold.errors import BadInputError
from pinfold.support.output import join_paragraphs, print_document, print_line, print_lines
lazy from pinfold.checkpoints.direct_access import read_state, read_state_file
lazy from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError
lazy from pinfold.checkpoints.formats.kubelet.handover import CPU_FILE, MEMORY_FILE, read_files
lazy from pinfold.checkpoints.formats.kubelet.show import (
    FILE_NAMES,
    CheckpointView,
    guess_manager,
    render_lines,
    verdict_line,
    view,
)
lazy from pinfold.checkpoints.formats.state import NewerStateError
lazy from pinfold.checkpoints.recovery import RecoveryNote
lazy from pinfold.checkpoints.repair.apply import plan_repair, with_all_steps
lazy from pinfold.checkpoints.repair.output import encode_steps, render_steps
lazy from pinfold.checkpoints.store import NAME, StateStore
lazy from pinfold.commands.common.agent_discovery import find_config, name_trial_agent
lazy from pinfold.config.load import load
lazy from pinfold.daemon.control.client import AgentNotRunningError, ControlClient
lazy from pinfold.daemon.decide.rules import build_local_rules
lazy from pinfold.daemon.pins.confined_units import avoid_local_units
lazy from pinfold.support.file_types import exists, is_file

type Steps = Sequence[Mapping[str, Any]]
# Overriding these keys only selects which agent to contact. Overriding any other key changes the configuration.
_LOCATION_KEYS = {"state.directory", "control.socket"}


_OUTPUT = click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
_MANAGER = click.option(
    "--manager",
    type=click.Choice(["cpu", "memory", "allocated-pods", "pinfold"]),
    help="The resource manager that wrote the file.  [default: detected from its name or content]",
)


@click.group(cls=CommandGroup)
def command() -> None:
    """Show, verify and repair the state files of pinfold and the kubelet, and migrate a node between the two.

    Each file is reported as valid (its checksum matches), unverified (it has no checksum), damaged or unreadable.

    \b
    Example:
      pinfold checkpoint verify /var/lib/kubelet/cpu_manager_state
    """


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def show(paths: tuple[Path, ...], manager: str | None, output: str) -> int:
    """Show the contents of state files, or of all state files in a directory.

    \b
    Examples:
      pinfold checkpoint show /var/lib/kubelet
      pinfold checkpoint show -o json /var/lib/kubelet/cpu_manager_state
    """
    found = [(path, _read_checkpoint(path, manager)) for path in _expand_directories(paths)]
    if output == "json":
        print_document(json.dumps([{"file": str(path), **each.as_json()} for path, each in found], indent=2))
    else:
        print_lines(join_paragraphs(render_lines(str(path), each) for path, each in found))
    return 0 if all(each.usable for _, each in found) else 1


@command.command()
@click.argument("paths", nargs=-1, required=True, metavar="FILE|DIR...", type=click.Path(exists=True, path_type=Path))
@_MANAGER
@_OUTPUT
def verify(paths: tuple[Path, ...], manager: str | None, output: str) -> int:
    """Verify the checksums of state files.

    For a directory, verify all state files in it, and check that the kubelet's CPU and memory checkpoints are consistent with
    each other. The exit status is 1 if a file is damaged or unreadable.

    \b
    Examples:
      pinfold checkpoint verify /var/lib/kubelet
      pinfold checkpoint verify cpu_manager_state.bak --manager cpu
    """
    found = [(path, _read_checkpoint(path, manager)) for path in _expand_directories(paths)]
    notes = [*_check_checkpoint_consistency(path) for path in paths if path.is_dir()]
    notes += filter(None, (RecoveryNote(path).check() for path in paths))
    if output == "json":
        files = [{"file": str(path), **each.as_json(), "state": None} for path, each in found]
        print_document(json.dumps({"files": files, "notes": notes}, indent=2))
    else:
        for path, each in found:
            print_line(verdict_line(str(path), each))
        for note in notes:
            print_line(f"note: {note}")
    return 0 if all(each.usable for _, each in found) else 1


def _expand_directories(paths: tuple[Path, ...]) -> Iterator[Path]:
    for path in paths:
        if not path.is_dir():
            yield path
            continue
        inside = [path / name for name in FILE_NAMES if is_file(path / name)]
        if not inside:
            raise BadInputError(f"{path}: no state files found", hint=f"expected one of: {', '.join(FILE_NAMES)}")
        yield from inside


def _read_checkpoint(path: Path, manager: str | None) -> CheckpointView:
    data = read_state_file(path)
    return view(manager or guess_manager(path.name, data), data)


def _check_checkpoint_consistency(directory: Path) -> tuple[str, ...]:
    files = {
        name: read_state_file(directory / name) for name in (CPU_FILE, MEMORY_FILE) if (directory / name).is_file()
    }
    try:
        return read_files(files, accept_unverified=True).notes
    except CheckpointError:
        return ()  # the error is already reported for the file itself


@click.command("repair")
@click.option("--plan", "plan_only", is_flag=True, help="List the repair steps without applying them (default).")
@click.option("--apply", "apply_", is_flag=True, help="Apply all steps, including those that affect running pods.")
@add_sysroot_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@add_config_options
def repair_command(
    plan_only: bool, apply_: bool, root: Path | None, output: str, config: Path | None, flags: tuple[str, ...]
) -> int:
    """Check the saved allocations against this machine and configuration, and repair those that no longer fit.

    The agent performs safe repair steps automatically. Use --apply to perform all steps. If no agent is running, --apply
    edits the state file directly. Combine --plan with --set to preview how a configuration change would affect the pods. The
    exit status is 1 if there are steps that require --apply. For the rules, see `pinfold docs state`.

    A repair replaces CPUs on the pod's own NUMA nodes if it can. If the output says that a pod `stays degraded`, plan another
    repair, which may move the whole pod to other NUMA nodes. Restart a pod whose memory has moved if a device has locked its
    pages, as with DPDK.

    \b
    Examples:
      pinfold checkpoint repair --plan
      pinfold checkpoint repair --plan --set reservedSystemCPUs=0-3
      pinfold checkpoint repair --apply
    """
    if plan_only and apply_:
        raise click.UsageError("--plan and --apply are mutually exclusive")
    if apply_ and config is None and not parse_config_overrides(flags).keys() & _LOCATION_KEYS:
        name_trial_agent()
    steps = None
    if root is None and not _has_config_overrides(flags):
        steps = _repair_via_agent(config, flags, apply_=apply_)
    elif apply_ and root is None and _repair_via_agent(config, flags, apply_=False) is not None:
        raise BadInputError(
            "cannot combine --set with --apply while a running agent uses this state",
            hint="edit the agent's configuration, then run `pinfold config reload` and `pinfold checkpoint repair --apply`",
        )
    if steps is None:
        steps = _repair_offline(config, flags, root, apply_=apply_)

    if output == "json":
        print_document(json.dumps({"applied": apply_, "steps": steps}, indent=2))
    else:
        for line in render_steps(steps, applied=apply_):
            print_line(line)
    return 0 if apply_ or all(step["safe"] for step in steps) else 1


def _has_config_overrides(set_options: tuple[str, ...]) -> bool:
    """Return whether --set overrides any key other than state.directory and control.socket, which only select the agent."""
    return not parse_config_overrides(set_options).keys() <= _LOCATION_KEYS


def _repair_via_agent(config: Path | None, flags: tuple[str, ...], *, apply_: bool) -> Steps | None:
    """Send the repair request to the running agent, and return the repair steps.

    Return None if no running agent uses this state directory.
    """
    values = load(find_config(config), parse_config_overrides(flags)).config
    directory = Path(values.state.directory).resolve()
    client = ControlClient(Path(values.control.socket))
    try:
        if apply_:
            client.fetch_status(cached=True)  # an agent of another version must not repair anything
        response = client.call("repair", {"directory": str(directory), "apply": apply_})
    except AgentNotRunningError:
        return None
    steps: Steps | None = response["steps"]
    return steps


def _repair_offline(config: Path | None, flags: tuple[str, ...], root: Path | None, *, apply_: bool) -> Steps:
    values = load(find_config(config), parse_config_overrides(flags)).config

    rules = build_local_rules(values, root)

    managers = avoid_local_units(rules.managers, values) if root is None else rules.managers
    directory = Path(values.state.directory)
    # check for the state file first, because opening a StateStore creates the directory
    if not any(exists(directory / name) for name in (NAME, f"{NAME}.previous")):
        raise BadInputError(
            f"{directory}: no state to repair",
            hint="the agent creates the state on its first start; to use another directory, add --set state.directory=DIRECTORY",
        )

    if not apply_:
        state = read_state(directory / NAME)
        return encode_steps(plan_repair(managers, state.grants, state.pods, rules.policy_change_since(state)))
    with StateStore(directory) as store:
        _require_readable_state(store)
        result = store.load(datetime.now(UTC))
        for damaged in result.set_aside:
            print_line(f"warning: {damaged.path}: {damaged.why}; moved to {damaged.kept_as}", err=True)
        loaded = result.state
        if loaded is None:
            raise BadInputError(f"{store.path}: no state to repair", hint="start the agent, which creates the state")
        plan = plan_repair(managers, loaded.grants, loaded.pods, rules.policy_change_since(loaded))
        after = with_all_steps(loaded, plan, rules.policy_change_since(loaded))
        if after is not loaded:
            store.save(after)
        return encode_steps(plan.applied())


def _require_readable_state(store: StateStore) -> None:
    """Raise BadInputError if both state files are damaged, before `StateStore.load` would move them aside."""
    try:
        read_state(store.path)
    except BadInputError as error:
        if isinstance(error.__cause__, NewerStateError):
            return  # `load` reports it
        try:
            read_state(store.previous_path)
        except BadInputError:
            raise error from None


command.add_command(import_command)
command.add_command(export_command)
command.add_command(migrate_command)
command.add_command(repair_command)

"""`pinfold release`: undoes all CPU pinning, and keeps the allocations."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import (
    add_config_options,
    add_socket_option,
    parse_config_overrides,
    select_agent_to_change,
)
from pinfold.errors import AgentError, BadInputError
from pinfold.support.output import print_result
lazy from pinfold.checkpoints import file_names
lazy from pinfold.checkpoints.direct_access import read_state
lazy from pinfold.checkpoints.mode import Mode, ModeFile
lazy from pinfold.checkpoints.store import StateStore
lazy from pinfold.commands.common.agent_discovery import find_config
lazy from pinfold.commands.pin.evictions import list_saved_units
lazy from pinfold.config.load import load
lazy from pinfold.daemon.control.client import AgentNotRunningError, AgentVersionError, ControlClient
lazy from pinfold.daemon.release_cleanup import withdraw_pod_annotations
lazy from pinfold.enforcement.cgroups.systemd.client import SystemdBus
lazy from pinfold.model.eviction import CANCEL_REASON
lazy from pinfold.model.state import EMPTY_STATE
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.parts.teams.evictions_file import EvictionsFileError
lazy from pinfold.parts.teams.offline_return import EvictedServices
lazy from pinfold.support.file_types import is_dir
lazy from pinfold.tools.installation.unpin import unpin_node

_RUNTIME_SECONDS = 120.0  # the agent may update many containers through the runtime, or wait for it in vain


@click.command()
@click.option(
    "--plan", "mode", flag_value="plan", default="plan", help="Show the changes without applying them (default)."
)
@click.option("--apply", "mode", flag_value="apply", help="Apply the changes, and stop allocating exclusive CPUs.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@add_socket_option
@add_config_options
def command(mode: str, output: str, socket: Path, config: Path | None, flags: tuple[str, ...]) -> int:
    """Undo all CPU pinning: reset every container to all CPUs, all memory nodes and the CFS quota for its CPU limit.

    If the agent is running, it applies the changes and keeps its state, so that `pinfold pause --off` can pin the pods again.
    If no agent is running, the command reads the configuration and removes all of pinfold's cgroup and host settings itself,
    and its annotations of pods. Evicted services are started. The exit status is 1 if a cgroup could not be written.
    To remove pinfold and its pins from a host, use `pinfold uninstall`.

    With --config, the command acts on that file's agent, unless --socket or PINFOLD_SOCKET names another.

    If the state directory's disk is full, the command unpins nothing, and exits with 3.

    \b
    Examples:
      pinfold release --plan
      systemctl disable --now pinfold && pinfold release --apply
    """
    socket = select_agent_to_change(socket, config, flags)
    try:
        result = _release_with_agent(socket, apply=mode == "apply")
    except AgentNotRunningError:
        result = _release_without_agent(config, flags, apply=mode == "apply")
    print_result(output, result, format_release_result(result))
    return 1 if result["failed"] else 0


def _release_with_agent(socket: Path, *, apply: bool) -> Mapping[str, Any]:
    agent, units = ControlClient(socket), []
    with suppress(AgentVersionError):  # that agent starts the evicted units too, but the result does not list them
        units = [name for name, is_wanted in list_saved_units(agent.fetch_status()).items() if is_wanted]
    extra_seconds = _RUNTIME_SECONDS if apply else 0.0
    result = ControlClient(socket, any_version=True).call("release", {"apply": apply}, extra_seconds=extra_seconds)
    if not units:
        return result
    remaining = list_saved_units(agent.fetch_status()) if apply else {}
    failed = {name: "it was not started; see `pinfold status`" for name in units if name in remaining}
    return {**result, "started": [name for name in units if name not in failed], "failed": result["failed"] | failed}


def _start_evicted_units(result: Mapping[str, Any], directory: Path, *, apply: bool) -> Mapping[str, Any]:
    services = EvictedServices(directory, SystemdBus(), {})
    try:
        plan = services.give_back() if apply else services.plan()
    except EvictionsFileError as error:
        return _add_warnings(result, [f"{error}; start any evicted services yourself"])
    except AgentError as error:
        return {**result, "failed": {**result["failed"], "evicted services": str(error)}}
    if plan.cancelled:
        result = _add_warnings(result, [f"not started, because {CANCEL_REASON}: {', '.join(plan.cancelled)}"])
    return {**result, "started": list(plan.starts)} if plan.starts else result


def _release_without_agent(config: Path | None, flags: tuple[str, ...], *, apply: bool) -> Mapping[str, Any]:
    """Unpin the node without an agent. If the state is lost or damaged, containers are found by their cgroup names."""
    # import lazily, because these modules are needed only if no agent is running
    values = load(find_config(config), parse_config_overrides(flags)).config
    directory = Path(values.state.directory)
    state = EMPTY_STATE
    with suppress(BadInputError):
        state = read_state(directory)
    if not apply or not is_dir(directory):
        result = _start_evicted_units(unpin_node(values, state, apply=apply), directory, apply=False)
        return _add_warnings(result, withdraw_pod_annotations(values) if apply else ())
    with StateStore(directory):  # lock the state, so that no agent starts in the meantime
        ModeFile(directory / file_names.MODE).save_from_cli(Mode.RELEASED)
        result = _start_evicted_units(unpin_node(values, state, apply=True), directory, apply=True)
        return _add_warnings(result, withdraw_pod_annotations(values))


def _add_warnings(result: Mapping[str, Any], warnings: Sequence[str]) -> Mapping[str, Any]:
    return {**result, "warnings": [*result.get("warnings", ()), *warnings]} if warnings else result


def format_release_result(result: Mapping[str, Any]) -> Iterator[str]:
    """Format the result of `pinfold release` as lines of text."""
    yield from format_release_changes(result)
    count = len(result["changes"]) + len(result.get("host", ())) + len(result.get("started", ()))
    if result["applied"]:
        yield f"released: {format_count(count, 'change')}; no exclusive CPUs are allocated until you run `pinfold pause --off`"
    else:
        yield f"{format_count(count, 'change')} planned; nothing was changed (add --apply to unpin all containers)"


def format_release_changes(result: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each changed cgroup or host setting, and for each failure."""
    for change in result["changes"]:
        settings = "  ".join(f"{name} {value}" for name, value in change["settings"].items())
        of = f" of {change['pod']}" if change["pod"] else ""
        yield f"{change['cgroup']}{of}: {settings}"
    for change in result.get("host", ()):
        yield f"{change['setting']}: cpus {change['cpus']}"
    for unit in result.get("started", ()):
        yield f"start {unit}, which an eviction has stopped"
    for cgroup, why in result["failed"].items():
        yield f"FAILED {cgroup}: {why}"
    for warning in result.get("warnings", ()):
        yield f"warning: {warning}"

"""Exports pinfold's state as the kubelet's checkpoints, and resets the cgroups that the kubelet does not manage.

Functions that take `report` call it with each line for the user.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from pinfold.checkpoints.direct_access import read_state, read_state_file
from pinfold.checkpoints.formats.kubelet.handover import (
    ALLOCATED_FILE,
)
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.resolve.kubelet.advice import AND_ITS_SOURCE, list_overrides
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import read_machine
from pinfold.errors import BadInputError
from pinfold.model.state import State
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.support.file_types import exists
from pinfold.tools.migration.importing import (
    HANDED_BACK,
    encode_export_marker,
    has_none_policy,
    write_file_atomically,
)
from pinfold.tools.migration.readmission import Settings
from pinfold.tools.migration.rollback import Rollback, find_wanted_settings, plan_rollback, with_cpu_policy_in_force
from pinfold.tools.migration.running_node import read_running_node
from pinfold.tools.migration.settings import (
    RequiredKubeletSettings,
    format_settings_inline,
)
lazy from pinfold.daemon.enforce.host_isolation import restore_host
lazy from pinfold.daemon.release_cleanup import CgroupAccess, connect_to_runtime, widen_stored_cpusets
lazy from pinfold.enforcement.records.hold_record import MemoryHoldsError, lift_memory_holds
lazy from pinfold.tools.installation.unpin import keep_inherited_cpus, reset_parent_cpusets

type Report = Callable[[str], None]
_GATES = "featureGates"


def plan_export(
    config: Config, state: State, kubelet: Kubelet, version: str, *, pod_level_managers: bool = False
) -> Rollback:
    """Return the settings to give the kubelet, and the checkpoints for them. Raises AgentError."""
    node, current = read_running_node(config, state, kubelet, version), _get_settings(kubelet)
    wanted = find_wanted_settings(config, node, current, pod_level_managers=pod_level_managers)
    plan = plan_rollback(node, current, wanted)
    warnings = (*plan.settings.warnings, *_list_overriding_settings(kubelet, plan.settings.values))
    return replace(plan, settings=replace(plan.settings, warnings=warnings))


def _get_settings(kubelet: Kubelet) -> Settings:
    return {**kubelet.settings.values, **kubelet.settings.node} if kubelet.settings is not None else {}


def _list_overriding_settings(kubelet: Kubelet, values: Settings) -> Iterator[str]:
    """Yield a warning for each setting that could stay in force although the kubelet's config file has `values`."""
    if kubelet.settings is None:
        yield (
            "the kubelet's settings were not found, so its defaults are assumed: remove any topology policy, policy option "
            "or feature gate of the resource managers that is not listed here"
        )
        return
    current = _get_settings(kubelet)
    changed = [key for key, value in values.items() if key != _GATES and value != current.get(key)]
    gates = current.get(_GATES) or {}
    changed += [f"{_GATES}.{name}" for name, on in values.get(_GATES, {}).items() if on != gates.get(name)]
    yield from list_overrides(kubelet, changed)


def check_kubelet_settings(config: Config, state: State, kubelet: Kubelet, version: str) -> Rollback:
    """Return the rollback to a kubelet that already has its new settings. Raises BadInputError if they are unsafe."""
    node = read_running_node(config, state, kubelet, version)
    plan = plan_rollback(node, _get_settings(kubelet), RequiredKubeletSettings({}))
    undo = "set the kubelet's policies back to none"
    if plan.obstacles:
        raise BadInputError(f"kubelet {version} {'; it '.join(plan.obstacles)}", hint=undo)
    if plan.settings.values:
        change = (
            f"add {format_settings_inline(plan.settings.values)} to the kubelet config, {AND_ITS_SOURCE}; or {undo}"
        )
        raise BadInputError(
            f"the kubelet's new settings are unsafe: {'; '.join(plan.settings.warnings)}",
            hint="; ".join((change, *_list_overriding_settings(kubelet, plan.settings.values))),
        )
    return plan


def export_state_to_kubelet(config: Config, kubelet: Kubelet, version: str, report: Report) -> None:
    """Export pinfold's allocations to the kubelet's checkpoint files.

    The kubelet must be stopped, and its config must already enable the static policies. The export is idempotent.
    Raises AgentError. If the kubelet would terminate a pod, nothing is written, so that it cannot start.
    """
    own = Path(config.state.directory)
    state = read_state(own)
    plan = check_kubelet_settings(config, state, kubelet, version)
    made = plan.checkpoints
    for text in plan.settings.warnings:
        report(f"warning: {text}")
    for text in made.lost:
        report(f"lost: {text}")
    # Write the files last, because the kubelet may start as soon as they exist.
    reset_cgroups_for_kubelet(config, state, kubelet, report, apply_=True)
    write_file_atomically(own / HANDED_BACK, encode_export_marker(state))
    write_checkpoints(
        kubelet.directory,
        select_files_to_export(made.files, state, kubelet.directory, report),
        report,
        force=False,
        is_rollback=True,
    )


def compute_rollback_kubelet_settings(
    config: Config, kubelet: Kubelet, version: str, report: Report
) -> RequiredKubeletSettings:
    """Return the settings that the kubelet needs to take over, and report why it cannot do so now. Raises AgentError."""
    plan = plan_export(config, read_state(Path(config.state.directory)), kubelet, version)
    for text in plan.obstacles:
        report(f"kubelet {version} {text}")
    return plan.settings


def select_files_to_export(
    files: Mapping[str, bytes], state: State, target_directory: Path | None, report: Report
) -> Mapping[str, bytes]:
    """Return the checkpoint files to write.

    The checkpoint of allocated pods (ALLOCATED_FILE) is omitted if the kubelet already maintains that file.
    """
    theirs = any(admitted_by_kubelet(record.source) for record in state.pods.values())
    if ALLOCATED_FILE in files and (
        theirs or (target_directory is not None and exists(target_directory / ALLOCATED_FILE))
    ):
        report(f"skipped: {ALLOCATED_FILE}, which the kubelet maintains itself")
        return {name: data for name, data in files.items() if name != ALLOCATED_FILE}
    return files


def write_checkpoints(
    target_directory: Path, files: Mapping[str, bytes], report: Report, *, force: bool, is_rollback: bool
) -> None:
    """Write checkpoint files. Raises BadInputError if that would overwrite a file that contains allocations.

    is_rollback: skip files that are already up to date, so that `export --apply` is idempotent.
    """
    to_write = {
        name: data
        for name, data in files.items()
        if not (is_rollback and _file_content_equals(target_directory / name, data))
    }
    for name in to_write:
        if not force and not _is_safe_to_overwrite(target_directory / name):
            hint = "move or delete the file, or add --force"
            if is_rollback:
                hint = "if the kubelet wrote this file after an earlier export, the rollback is complete: start the kubelet"
            raise BadInputError(f"{target_directory / name} already exists", hint=hint)
    for name, data in files.items():
        if name in to_write:
            write_file_atomically(target_directory / name, data)
        report(f"{'written' if name in to_write else 'unchanged'}: {target_directory / name}, {len(data)} bytes")


def _file_content_equals(path: Path, data: bytes) -> bool:
    return path.is_file() and read_state_file(path) == data


def _is_safe_to_overwrite(path: Path) -> bool:
    """Return whether a checkpoint file is missing or has the none policy, so that writing it loses no allocations."""
    return not exists(path) or has_none_policy(path.name, read_state_file(path))


def reset_cgroups_for_kubelet(
    config: Config, state: State, kubelet: Kubelet, report: Report, *, apply_: bool, access: CgroupAccess | None = None
) -> None:
    """Prepare the cgroups, and what systemd and the runtime have stored, for the kubelet's managers. Raises AgentError."""
    access = access or CgroupAccess()
    host = restore_host(config, apply=apply_)
    for change in host.changes:
        report(f"{'restored' if apply_ else 'would restore'}: {change['setting']}: cpus {change['cpus']}")
    for setting, why in host.failed.items():
        report(f"warning: not restored: {setting}: {why}")
    if apply_:
        try:
            lift_memory_holds(Path(config.state.directory), Path(config.enforcement.cgroupRoot), access.kernel)
        except MemoryHoldsError as error:
            report(f"warning: {error}; {error.hint}")
    online = read_machine(config).topology.all
    with connect_to_runtime(config, kubelet) as runtime:
        if apply_:
            keep_inherited_cpus(config, state, online, runtime, access)
        for group in reset_parent_cpusets(config, state, online, apply=apply_, access=access):
            report(f"{'reset' if apply_ else 'would reset'} the cpuset to all CPUs: {group}")
        if apply_:
            is_static = with_cpu_policy_in_force(config, state).cpuManagerPolicy == "static"
            for text in widen_stored_cpusets(config, state, runtime, access, for_static_kubelet=is_static):
                report(f"warning: {text}")

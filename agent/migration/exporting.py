"""Exports pinfold's state as the kubelet's checkpoints, and resets the cgroups that the kubelet does not manage.

Functions that take `report` call it with each line for the user.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from agent.config.kubelet.locate import Kubelet
from agent.config.schema import Config
from agent.daemon.decide.rules import read_machine
from agent.errors import AgentError, BadInputError
from agent.file_types import exists
from agent.formats.stored.kubelet_files.handover import (
    ALLOCATED_FILE,
    add_isolated_cpus_to_shared_pool,
    ended_by_whole_cores,
    export,
    forms_for,
)
from agent.migration.importing import (
    HANDED_BACK,
    encode_export_marker,
    has_none_policy,
    write_file_atomically,
)
from agent.migration.settings import (
    RequiredKubeletSettings,
    adopt_kubelet_cpu_reservation,
    build_kubelet_settings,
    needs_pod_level_feature_gate,
)
from agent.model.state import State
from agent.model.versions import parse_minor_version
from agent.node.state.direct_access import read_state, read_state_file
from agent.policy.cpumanager.options import FULL_PCPUS_ONLY
from agent.policy.feature_gates import kubelet_has_pod_level_managers
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet

Report = Callable[[str], None]


def export_state_to_kubelet(config: Config, kubelet: Kubelet, version: str, report: Report) -> None:
    """Export pinfold's allocations to the kubelet's checkpoint files.

    The kubelet must be stopped, and its config must already enable the static policies. The export is idempotent.
    Raises AgentError.
    """
    own = Path(config.state.directory)
    state, theirs = read_state(own), kubelet.settings.values if kubelet.settings is not None else {}
    has_gate = kubelet_has_pod_level_managers(theirs.get("featureGates") or {}, version)
    made = export(add_isolated_cpus_to_shared_pool(state), forms_for(version, pod_level_managers=has_gate))
    if made.refused:
        raise BadInputError(
            f"kubelet {version} would not start: {'; '.join(made.refused)}",
            hint="set the kubelet's policies back to none, and delete the listed pods before the next attempt",
        )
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
    """Return the settings that the kubelet needs to take over pinfold's allocations. Raises BadInputError."""
    theirs, minor = kubelet.settings.values if kubelet.settings is not None else {}, parse_minor_version(version) or 0
    config = drop_full_pcpus_only_if_unsafe(config, read_state(Path(config.state.directory)), report)
    config = adopt_kubelet_cpu_reservation(config, theirs)
    return build_kubelet_settings(
        config, theirs, minor, pod_level_managers=needs_pod_level_feature_gate(config, theirs, minor)
    )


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


def drop_full_pcpus_only_if_unsafe(config: Config, state: State, report: Report) -> Config:
    """Return the configuration without `full-pcpus-only` if that option would make the kubelet terminate running pods."""
    if not (
        ended := list(ended_by_whole_cores(add_isolated_cpus_to_shared_pool(state), read_machine(config).topology))
    ):
        return config
    report(
        f"warning: with {FULL_PCPUS_ONLY}, the kubelet would reject running pods at startup, and would terminate "
        f"{', '.join(ended)}. Omit that option until the node is drained"
    )
    options = {name: text for name, text in config.cpuManagerPolicyOptions.items() if name != FULL_PCPUS_ONLY}
    return config.model_copy(update={"cpuManagerPolicyOptions": options})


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


def reset_cgroups_for_kubelet(config: Config, state: State, kubelet: Kubelet, report: Report, *, apply_: bool) -> None:
    # Import lazily: these modules load the systemd and runtime clients, which no other checkpoint command needs.
    from agent.daemon.enforce.host_isolation import restore_host
    from agent.migration.unpin import clear_runtime_cpu_quotas, keep_inherited_cpus, reset_parent_cpusets

    host = restore_host(config, apply=apply_)
    for change in host.changes:
        report(f"{'restored' if apply_ else 'would restore'}: {change['setting']}: cpus {change['cpus']}")
    for setting, why in host.failed.items():
        report(f"warning: not restored: {setting}: {why}")
    online = read_machine(config).topology.all
    endpoint = config.enforcement.runtimeEndpoint or kubelet.runtime_endpoint
    if apply_:
        keep_inherited_cpus(config, state, online, endpoint)
    groups = reset_parent_cpusets(config, state, online, apply=apply_)
    for group in groups:
        report(f"{'reset' if apply_ else 'would reset'} the cpuset to all CPUs: {group}")
    try:
        if apply_:
            clear_runtime_cpu_quotas(config, state, endpoint)
    except AgentError as error:
        report(
            "warning: the container runtime may reapply old CPU quotas to pinned containers; "
            f"run this command again: {error}"
        )

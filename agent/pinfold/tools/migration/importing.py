"""Imports the kubelet's checkpoints into pinfold's state, and replaces them. An interrupted import can be repeated.

If one of the two checkpoints is missing, empty or has the policy none, the import takes the other, with a warning. With a
static policy, the agent then adopts the remaining CPUs or memory from the running containers.

The kubelet's policies, reservations, feature gates and runtime socket go to config.d/kubelet.yaml, except for the keys that
pinfold's configuration already sets. `--plan` warns if the kubelet has another value for such a key.

Some distributions delete `cpu_manager_state` when the policy changes. Without its checkpoint, memory that was pinned to all
NUMA nodes is not recovered, because it looks unpinned.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.direct_access import read_state, read_state_file
from pinfold.checkpoints.files import FileOps, replace_file
from pinfold.checkpoints.formats.kubelet.handover import (
    ALLOCATED_FILE,
    CPU_FILE,
    MEMORY_FILE,
    Imported,
    read_files,
    switched_off,
)
from pinfold.checkpoints.formats.kubelet.show import guess_manager, view
from pinfold.checkpoints.mode import Mode, ModeFile
from pinfold.checkpoints.repair.apply import plan_safe_steps
from pinfold.checkpoints.repair.plan import Holders
from pinfold.checkpoints.store import StateStore
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.schema import Config
from pinfold.daemon.control.client import AgentNotRunningError, ControlClient
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.initial_state import create_epoch
from pinfold.errors import AgentError, BadInputError
from pinfold.model.state import PodRecord, State
from pinfold.policies.managers import Managers
from pinfold.support.file_types import is_file
from pinfold.support.process.own_pod import MIGRATE, hint_for_deployment

MANAGER_FILES = (CPU_FILE, MEMORY_FILE)
# Names in the state directory: the backup of the kubelet's checkpoints, and the file that identifies the last exported
# state.
BACKUP_DIRECTORY = file_names.KUBELET_BACKUPS
HANDED_BACK = file_names.HANDED_BACK


@dataclass(frozen=True, slots=True)
class KubeletCheckpointState:
    """The kubelet's checkpoint files and their decoded contents.

    records: the records of the pods that have allocations, by UID.
    uids: the UIDs of static pods, by "namespace/name".
    """

    files: Mapping[str, bytes]
    imported: Imported
    records: Mapping[str, PodRecord]
    uids: Mapping[str, str]


def read_kubelet_state(config: Config, directory: Path) -> KubeletCheckpointState:
    """Read the checkpoints of this node's kubelet, using the backups if an earlier import was interrupted.

    Raises BadInputError or CheckpointError.
    """
    files = read_kubelet_checkpoints(directory)
    files |= read_backups_if_import_interrupted(files, Path(config.state.directory))
    return KubeletCheckpointState(files, read_files(files), {}, {})


def read_kubelet_checkpoints(directory: Path) -> dict[str, bytes]:
    """Return the contents of the checkpoints in a directory, by file name. An empty file counts as missing."""
    paths = (directory / name for name in (*MANAGER_FILES, ALLOCATED_FILE))
    return {path.name: data for path in paths if is_file(path) and (data := read_state_file(path)).strip()}


def list_import_notes(imported: Imported, managers: Managers) -> Iterator[str]:
    """Yield the warnings about the checkpoints, and say what happens to the allocations that they do not record."""
    yield from imported.notes
    for name, policy, manager, resource, setting in (
        (CPU_FILE, imported.cpu_policy, managers.cpu, "exclusive CPUs", "cpuManagerPolicy: static"),
        (MEMORY_FILE, imported.memory_policy, managers.memory, "pinned memory", "memoryManagerPolicy: Static"),
    ):
        why = "is missing or empty" if name in imported.missing else f"has the policy {policy}"
        if manager is not None and policy.lower() == "none":
            yield f"{name} {why}: the agent will read the {resource} of running pods from their cgroups"
        elif name in imported.missing:
            yield f"{name} {why}: if pods have {resource}, set {setting} in pinfold's configuration before you start it"


def read_backups_if_import_interrupted(files: Mapping[str, bytes], state_directory: Path) -> dict[str, bytes]:
    """Return the checkpoint backups from pinfold's state directory that are needed to resume an interrupted import.

    An import was interrupted if only one of the two checkpoints has been replaced with a none-policy checkpoint, and the
    other equals its backup. Otherwise the backups are from an earlier import, and are out of date.
    """
    kept = state_directory / BACKUP_DIRECTORY
    with suppress(BadInputError):
        if _was_exported_to_kubelet(state_directory, read_state(state_directory)):
            return {}
    off = {name for name, data in files.items() if name in MANAGER_FILES and has_none_policy(name, data)}
    left = files.keys() & set(MANAGER_FILES) - off
    backups = read_kubelet_checkpoints(kept) if off and left else {}
    if any(backups.get(name) != files[name] for name in left):
        return {}
    return {name: backups[name] for name in off if name in backups}


def _was_exported_to_kubelet(state_directory: Path, state: State) -> bool:
    """Return whether the allocations in `state` were exported to the kubelet, according to the export marker file."""
    with suppress(BadInputError):
        return read_state_file(state_directory / HANDED_BACK) == encode_export_marker(state)
    return False


def encode_export_marker(state: State) -> bytes:
    return f"{state.epoch} {state.generation}\n".encode()


def replace_kubelet_checkpoints(state_directory: Path, directory: Path, files: Mapping[str, bytes]) -> None:
    """Back up the kubelet's checkpoints, and replace them with checkpoints for the none policy.

    state_directory: pinfold's state directory, which receives the backups.
    Raises AgentError.
    """
    off = switched_off(files)
    for name in set(MANAGER_FILES) - off.keys():
        _delete_file(state_directory / BACKUP_DIRECTORY / name)  # from an earlier import
        _delete_file(directory / name)  # the kubelet fails to start with an empty file, and creates a missing one
    for name in off:
        (state_directory / BACKUP_DIRECTORY).mkdir(parents=True, exist_ok=True)
        write_file_atomically(state_directory / BACKUP_DIRECTORY / name, files[name])
    for name, data in off.items():
        write_file_atomically(directory / name, data)


def _delete_file(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise AgentError(f"{path}: cannot delete: {error.strerror}", hint="delete it, and import again") from error


def save_imported_state(
    store: StateStore,
    rules: NodeRules,
    kubelet_state: KubeletCheckpointState,
    *,
    full_migration: bool = True,
    overwrite: bool = False,
) -> bool:
    """Save the kubelet's allocations as pinfold's state. Return False if they were already imported.

    full_migration: True for a full node migration, which is idempotent and also undoes `pinfold release`.
    overwrite: replace the existing state even if it contains pods.

    Raises BadInputError if the import would overwrite existing allocations.
    """
    directory, change = store.path.parent, rules.policy_change_from(None)
    plan = plan_safe_steps(rules.managers, kubelet_state.imported.grants, kubelet_state.records, change)
    # Apply only the safe repair steps. Pods that need other steps are marked degraded until `repair --apply` runs.
    before = store.load(datetime.now(UTC)).state
    epoch = create_epoch(before.epoch if before is not None else None)
    state = State(epoch, 1, "", plan.policy_until_applied(change), plan.safe, plan.records, kubelet_state.uids)
    is_new = True
    if before is not None and not overwrite and (before.pods or Holders.of(before.grants, {}).order):
        is_new = not (full_migration and before.grants == state.grants)
        if is_new and not (full_migration and _was_exported_to_kubelet(directory, before)):
            raise BadInputError(
                f"{store.path}: the state already contains CPU or memory allocations",
                hint="an import needs an empty state: move or delete this file if you do not need it",
            )
    if is_new:
        store.save(state)
    mode = ModeFile(directory / file_names.MODE)
    if full_migration and mode.mode is Mode.RELEASED:
        mode.save_from_cli(Mode.RUNNING)
    return is_new


def has_none_policy(file_name: str, data: bytes) -> bool:
    found = view(guess_manager(file_name, data), data)
    return found.state is not None and str(found.state.get("policyName", "")).lower() == "none"


def require_agent_and_kubelet_stopped(config: Config, kubelet: Kubelet) -> None:
    """Raise BadInputError if the agent or the kubelet is running, because either would overwrite the changes."""
    try:
        ControlClient(Path(config.control.socket), any_version=True).call("status", {})
    except AgentNotRunningError:
        pass
    else:
        raise BadInputError(
            "the agent is running and would pin the pods again",
            hint=hint_for_deployment(on_host="stop the agent first: `systemctl stop pinfold`", in_pod=MIGRATE),
        )
    if kubelet.is_running:
        raise BadInputError(
            "the kubelet is running and would overwrite the checkpoint files",
            hint=hint_for_deployment(on_host="stop the kubelet first; its pods keep running", in_pod=MIGRATE),
        )


def write_file_atomically(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace a file atomically. Raises AgentError."""
    try:
        replace_file(FileOps(), path, data, mode)
    except OSError as error:
        raise AgentError(f"{path}: cannot write: {error.strerror}", hint="specify a writable directory") from error

"""`pinfold checkpoint import`: takes a node over from its kubelet's managers."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from agent.commands.handover_settings import (
    adopted_settings,
    lost_when_stopped,
    settings_text,
    take_over_warnings,
)
from agent.commands.options import config_options, parse_flags
from agent.commands.state_files import read_file, read_state
from agent.config.kubelet.locate import Kubelet, locate_kubelet
from agent.config.kubelet.merged import read_kubelet_config
from agent.config.load import DEFAULT_PATH, load
from agent.config.schema import Config
from agent.config.yaml_file import read_yaml
from agent.daemon.node_kubelet import node_kubelet
from agent.daemon.rules import rules_here
from agent.daemon.state import NodeRules
from agent.errors import AgentError, BadInputError
from agent.formats.kubelet_files.cpu_manager import ContainerKey
from agent.formats.kubelet_files.handover import (
    ALLOCATED_FILE,
    CPU_FILE,
    MEMORY_FILE,
    Imported,
    read_files,
    record_pods,
    switched_off,
)
from agent.formats.kubelet_files.show import guess_manager, view
from agent.formats.node_pods import decode_node_pod
from agent.formats.safe_text import visible
from agent.formats.status import encode_steps, render_steps
from agent.model.pod import Pod
from agent.model.state import Epoch, PodRecord, State
from agent.node.state.files import FileOps, replace_file
from agent.node.state.mode import Mode, ModeFile
from agent.node.state.store import StateStore
from agent.own_pod import MIGRATE, advice
from agent.policy.repair.apply import plan_repair
from agent.policy.repair.plan import Holders
from agent.serve.control_client import AgentNotRunningError, ControlClient

_MANAGER_FILES = (CPU_FILE, MEMORY_FILE)
# in the state directory: the kubelet's state files after a take-over, and which state the kubelet has got back
KEPT = "kubelet-files"
HANDED_BACK = "handed-back"


@dataclass(frozen=True, slots=True)
class KubeletState:
    """A kubelet's state files and their content. records, uids: see `record_pods`."""

    files: Mapping[str, bytes]
    imported: Imported
    records: Mapping[str, PodRecord]
    uids: Mapping[str, str]


@click.command("import")
@click.argument(
    "directory", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@click.option(
    "--pods", "pods_path", type=click.Path(exists=True, path_type=Path), help="The kubelet's pods: GET /pods as JSON."
)
@click.option(
    "--containers",
    "containers_path",
    type=click.Path(exists=True, path_type=Path),
    help='For a CPU file of V1: the runtime\'s containers, [{"ID", "UID", "Name"}].',
)
@click.option("--accept-unverified", is_flag=True, help="Accept files without a checksum.")
@click.option(
    "--kubelet-config",
    "saved_settings",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The kubelet's effective settings, as saved from `pinfold config kubelet`  [default: discovered].",
)
@click.option("--force", is_flag=True, help="Take the node over even if the kubelet's settings are not found.")
@click.option("--plan", "plan_only", is_flag=True, help="Only show what --apply does (the default).")
@click.option("--apply", "apply_", is_flag=True, help="Do it. Without DIR this takes the node over.")
@click.option("--sysroot", "root", type=click.Path(path_type=Path), help="A captured machine: directory or archive.")
@config_options
def import_command(
    directory: Path | None,
    pods_path: Path | None,
    containers_path: Path | None,
    accept_unverified: bool,
    saved_settings: Path | None,
    force: bool,
    plan_only: bool,
    apply_: bool,
    root: Path | None,
    config: Path | None,
    flags: tuple[str, ...],
) -> int:
    """Take over the CPUs and memory that a kubelet has given to pods, so that no running pod moves.

    Without DIR the node is taken over: pinfold's state is written, pinfold's configuration gets the policies that the kubelet
    has, and the kubelet's state files are replaced by ones over which it starts with its policies off, and only so. Stop the
    kubelet first; its pods run on. With DIR only the state is written, from the files in that directory.

    The files of every version are read and checked, and what does not fit this machine and configuration is listed.

    \b
    Examples:
      pinfold checkpoint import --plan
      pinfold checkpoint import --apply
      pinfold checkpoint import ./saved --pods pods.json
    """
    if plan_only and apply_:
        raise click.UsageError("--plan and --apply exclude each other")
    options = parse_flags(flags)
    loaded, drop_in = load(config, options), (config or DEFAULT_PATH).parent / "config.d" / "kubelet.yaml"
    values, settings, whole = loaded.config, {}, directory is None
    running = node_kubelet(values) if whole else None
    kubelet = _stopped_kubelet(values, saved_settings)
    if running is not None and running.runs and running.directory.resolve() != kubelet.directory.resolve():
        raise BadInputError(
            f"the kubelet's root directory {running.directory} cannot be found once the kubelet is stopped",
            hint="set node.kubeletRoot to it",
        )
    directory = directory or kubelet.directory
    files = _manager_files(directory)
    if whole:
        files |= _cut_off(files, Path(values.state.directory))
    if whole and not files.keys() & set(_MANAGER_FILES):
        return _nothing_to_take(directory, Path(values.state.directory))
    if not files:
        raise BadInputError(f"{directory}: none of the kubelet's state files in it", hint=f"expected: {CPU_FILE}")
    imported = read_files(files, _containers(containers_path), accept_unverified=accept_unverified)
    if whole and (imported.cpu_policy, imported.memory_policy) == ("none", "None"):
        return _nothing_to_take(directory, Path(values.state.directory))
    if running is not None:
        if apply_:
            require_stopped(values, running)
        _check_settings(running, kubelet, force=force)
        settings = adopted_settings(loaded, kubelet, imported, drop_in)
        values = load(config, {**settings, **options}).config
        for warning in take_over_warnings(loaded, kubelet, settings):
            click.echo(f"warning: {visible(warning)}")
    rules = rules_here(values, root)
    records, uids = record_pods(imported, _pods(pods_path), beside_kubelet=values.sources.of_kubelet)
    for note in imported.notes:
        click.echo(f"note: {note}")
    plan = plan_repair(rules.managers, imported.grants, records, rules.change_from(None))
    for line in render_steps(encode_steps(plan)):
        click.echo(line)
    if apply_:
        with StateStore(Path(values.state.directory)) as store:
            known = save_import(store, rules, KubeletState(files, imported, records, uids), whole=whole)
        click.echo(
            f"{'written' if known else 'there already'}: {values.state.directory}, {len(records)} pods known by name"
        )
    if whole:
        _finish_take_over(values, drop_in, settings, directory, files, apply_=apply_)
    elif apply_:
        click.echo(
            "next: set the kubelet's cpuManagerPolicy: none and memoryManagerPolicy: None, and move these files away:"
        )
        click.echo(" ".join(str(directory / name) for name in _MANAGER_FILES if name in files))
    return 1 if plan.waiting else 0


def _stopped_kubelet(config: Config, saved_settings: Path | None) -> Kubelet:
    """Return the kubelet as --apply will find it. --plan uses the same, so that both do the same."""
    kubelet = locate_kubelet(config, stopped=True)
    if saved_settings is None:
        return kubelet
    return replace(kubelet, file=saved_settings, on_disk=read_kubelet_config(saved_settings, None), problem="")


def _check_settings(running: Kubelet, stopped: Kubelet, *, force: bool) -> None:
    """Warn about settings that would not be taken over. Raises BadInputError if none are found, unless forced."""
    save = (
        "while the kubelet runs, save its settings with `pinfold config kubelet > kubelet.yaml`, "
        "then add --kubelet-config kubelet.yaml"
    )
    if stopped.settings is None:
        later = " once it is stopped" if running.runs and running.settings is not None else ""
        problem = f"the kubelet's settings cannot be found{later}: {stopped.problem}"
        if not force:
            raise BadInputError(problem, hint=f"{save}; or set them in pinfold's configuration and add --force")
        click.echo(f"warning: {visible(problem)}; its reserved CPUs, options and topology policy may not be taken over")
    elif running.runs and (keys := lost_when_stopped(running, stopped)):
        found = f"the running kubelet has other values than its files and its unit, which count here: {', '.join(keys)}"
        click.echo(f"warning: {found}. To take over the running ones: {save}")


def read_kubelet_state(config: Config, directory: Path) -> KubeletState:
    """Read the state files of this node's kubelet, also after an interrupted import. Raises BadInputError, CheckpointError."""
    files = _manager_files(directory)
    files |= _cut_off(files, Path(config.state.directory))
    return KubeletState(files, read_files(files), {}, {})


def _manager_files(directory: Path) -> dict[str, bytes]:
    names = (*_MANAGER_FILES, ALLOCATED_FILE)
    return {name: read_file(directory / name) for name in names if (directory / name).is_file()}


def _cut_off(files: Mapping[str, bytes], own: Path) -> dict[str, bytes]:
    """The files that a take-over had replaced when it was cut off: one of them is still the kubelet's own."""
    kept = own / KEPT
    with suppress(BadInputError):
        if _is_handed_back(own, read_state(own)):
            return {}
    off = {name for name, data in files.items() if name in _MANAGER_FILES and is_off(name, data)}
    if not off or not files.keys() & set(_MANAGER_FILES) - off:
        return {}
    return {name: read_file(kept / name) for name in off if (kept / name).is_file()}


def _is_handed_back(own: Path, state: State) -> bool:
    """Whether a kubelet has got this very state: what it holds is the kubelet's since then."""
    with suppress(BadInputError):
        return read_file(own / HANDED_BACK) == handed_back_stamp(state)
    return False


def handed_back_stamp(state: State) -> bytes:
    return f"{state.epoch} {state.generation}\n".encode()


def _nothing_to_take(directory: Path, own: Path) -> int:
    """The take-over was done before, or the kubelet has never had a state. Raises BadInputError in the second case."""
    with suppress(BadInputError):
        held = len(Holders.of(read_state(own).grants, {}).order)
        click.echo(
            f"nothing to take over: the kubelet of {directory} has given nothing away, and {own} has {held} pods"
        )
        return 0
    raise BadInputError(
        f"{directory}: this kubelet has given no CPUs and no memory away",
        hint="nothing is to be taken over: see that its policies are none, and start pinfold",
    )


def _finish_take_over(
    config: Config,
    drop_in: Path,
    settings: Mapping[str, Any],
    directory: Path,
    files: Mapping[str, bytes],
    *,
    apply_: bool,
) -> None:
    """Keep the kubelet's settings as pinfold's, and its state files out of its way. Said, and done where apply_ is true."""
    if settings:
        if apply_:
            drop_in.parent.mkdir(parents=True, exist_ok=True)
            earlier = read_yaml(drop_in)[0] if drop_in.exists() else {}
            write_file(drop_in, settings_text({**earlier, **settings}).encode(), 0o644)
        click.echo(f"{'written' if apply_ else 'to write'}: {drop_in}, what the kubelet has set: {', '.join(settings)}")
    kept = Path(config.state.directory) / KEPT
    if apply_:
        switch_off_files(Path(config.state.directory), directory, files)
    for name in switched_off(files):
        click.echo(
            f"{'replaced' if apply_ else 'to replace'}: {directory / name}, by one of policy none; kept in {kept}"
        )
    if apply_:
        click.echo("next: in the kubelet's configuration cpuManagerPolicy: none and memoryManagerPolicy: None, and no")
        click.echo("      cpuManagerPolicyOptions; then: systemctl enable --now pinfold && systemctl start kubelet")


def switch_off_files(own: Path, directory: Path, files: Mapping[str, bytes]) -> None:
    """Back up the kubelet's state files in the state directory `own`, and replace them with those of policy none."""
    off = switched_off(files)
    for name in off:
        (own / KEPT).mkdir(parents=True, exist_ok=True)
        write_file(own / KEPT / name, files[name])
    for name, data in off.items():
        write_file(directory / name, data)


def _epoch(before: Epoch | None) -> Epoch:
    return Epoch.after(before, now_millis=time.time_ns() // 1_000_000, nonce=secrets.token_hex(8))


def save_import(
    store: StateStore, rules: NodeRules, theirs: KubeletState, *, whole: bool = True, replace_any: bool = False
) -> bool:
    """Save the kubelet's allocations as pinfold's state; return False if it has them already.

    whole: the node is taken over, which may be repeated and ends an earlier release.
    replace_any: also replace a state with pods. Otherwise that raises BadInputError, unless it was exported.
    """
    directory, change = store.path.parent, rules.change_from(None)
    plan = plan_repair(rules.managers, theirs.imported.grants, theirs.records, change)
    # the safe steps are made; the others wait for `repair --apply`, the pods marked
    marked = {uid: replace(record, degraded=plan.marks.get(uid)) for uid, record in theirs.records.items()}
    before = store.load(datetime.now(UTC)).state
    epoch = _epoch(before.epoch if before is not None else None)
    state = State(epoch, 1, "", plan.policy_until_applied(change), plan.safe, marked, theirs.uids)
    is_new = True
    if before is not None and not replace_any and (before.pods or Holders.of(before.grants, {}).order):
        is_new = not (whole and before.grants == state.grants)
        if is_new and not (whole and _is_handed_back(directory, before)):
            raise BadInputError(
                f"{store.path}: it has pods that hold CPUs or memory",
                hint="an import needs an empty state: move this file away if you do not need it",
            )
    if is_new:
        store.save(state)
    mode = ModeFile(directory / "mode")
    if whole and mode.mode is Mode.RELEASED:
        mode.set(Mode.RUNNING)
    return is_new


def _pods(path: Path | None) -> list[Pod]:
    if path is None:
        return []
    document = _json(path)
    items = document.get("items") if isinstance(document, dict) else document
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise BadInputError(f"{path}: not a list of pods", hint="give what the kubelet answers to GET /pods")
    return [decode_node_pod(item).pod for item in items]


def _containers(path: Path | None) -> dict[str, ContainerKey]:
    if path is None:
        return {}
    try:
        return {str(each["ID"]): (str(each["UID"]), str(each["Name"])) for each in _json(path)}
    except (TypeError, KeyError) as error:
        raise BadInputError(
            f"{path}: not a list of containers", hint='[{"ID": ..., "UID": ..., "Name": ...}]'
        ) from error


def _json(path: Path) -> Any:
    try:
        return json.loads(read_file(path))
    except (ValueError, RecursionError) as error:
        raise BadInputError(f"{path}: not JSON: {error}") from error


def is_off(name: str, data: bytes) -> bool:
    found = view(guess_manager(name, data), data)
    return found.state is not None and str(found.state.get("policyName", "")).lower() == "none"


def require_stopped(config: Config, kubelet: Kubelet) -> None:
    """Raises BadInputError while the agent or the kubelet runs: each would undo what is written."""
    try:
        ControlClient(Path(config.control.socket)).call("status", {})
    except AgentNotRunningError:
        pass
    else:
        raise BadInputError(
            "the agent runs and would pin again",
            hint=advice(on_host="stop it first: systemctl stop pinfold", in_pod=MIGRATE),
        )
    if kubelet.runs:
        raise BadInputError(
            "the kubelet runs and writes these files itself",
            hint=advice(on_host="stop it first; its pods run on", in_pod=MIGRATE),
        )


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace a file atomically. Raises AgentError."""
    try:
        replace_file(FileOps(), path, data, mode)
    except OSError as error:
        raise AgentError(
            f"{path}: cannot write: {error.strerror}", hint="give a directory that root can write"
        ) from error

"""`pinfold checkpoint import`: migrates a node from the kubelet's CPU and memory managers to pinfold."""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy from dataclasses import replace

import click

from pinfold.commands.common.options import add_config_options, add_sysroot_option, parse_config_overrides
from pinfold.errors import BadInputError
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import print_line
lazy from pinfold.checkpoints import file_names
lazy from pinfold.checkpoints.direct_access import read_state, read_state_file
lazy from pinfold.checkpoints.formats.kubelet.cpu_manager import ContainerKey
lazy from pinfold.checkpoints.formats.kubelet.handover import (
    CPU_FILE,
    read_files,
    record_pods,
    switched_off,
)
lazy from pinfold.checkpoints.repair.apply import plan_safe_steps
lazy from pinfold.checkpoints.repair.output import encode_steps, render_steps
lazy from pinfold.checkpoints.repair.plan import Holders
lazy from pinfold.checkpoints.store import StateStore
lazy from pinfold.commands.common.undo import undo_on_failure
lazy from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
lazy from pinfold.config.kubelet.merged import read_kubelet_config
lazy from pinfold.config.load import DEFAULT_PATH, load
lazy from pinfold.config.resolve.kubelet.advice import AND_ITS_SOURCE, list_overrides
lazy from pinfold.config.resolve.kubelet.settings import discover_kubelet
lazy from pinfold.config.schema import Config
lazy from pinfold.config.yaml_file import read_yaml
lazy from pinfold.daemon.decide.rules import build_local_rules
lazy from pinfold.model.pod import Pod
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.pods.formats.node_pods import decode_node_pod
lazy from pinfold.reconcile.adoption import select_complete_records
lazy from pinfold.startup.kubelet_devices import migration_warnings
lazy from pinfold.support.file_types import exists
lazy from pinfold.tools.doctor.kubelet_dependents import warn_about_dependent_programs
lazy from pinfold.tools.migration.importing import (
    BACKUP_DIRECTORY,
    MANAGER_FILES,
    KubeletCheckpointState,
    list_import_notes,
    read_backups_if_import_interrupted,
    read_kubelet_checkpoints,
    replace_kubelet_checkpoints,
    require_agent_and_kubelet_stopped,
    save_imported_state,
    write_file_atomically,
)
lazy from pinfold.tools.migration.settings import (
    find_unpersisted_kubelet_settings,
    format_settings_yaml,
    list_migration_warnings,
    select_settings_to_import,
)


@click.command("import")
@click.argument(
    "directory", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@click.option(
    "--pods",
    "pods_path",
    type=click.Path(exists=True, path_type=Path),
    help="JSON file with the kubelet's response to GET /pods.",
)
@click.option(
    "--containers",
    "containers_path",
    type=click.Path(exists=True, path_type=Path),
    help='JSON file that lists the containers as [{"ID", "UID", "Name"}]. Required for a V1 CPU checkpoint.',
)
@click.option("--accept-unverified", is_flag=True, help="Accept checkpoint files that have no checksum.")
@click.option(
    "--kubelet-config",
    "saved_settings",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The kubelet's effective settings, saved from `pinfold config kubelet`.  [default: auto-detected]",
)
@click.option("--force", is_flag=True, help="Migrate the node even if the kubelet's settings cannot be found.")
@click.option(
    "--plan", "plan_only", is_flag=True, help="Show what --apply would do, without changing anything (default)."
)
@click.option(
    "--apply", "apply_", is_flag=True, help="Perform the import. Without DIR, also replace the kubelet's checkpoints."
)
@add_sysroot_option
@add_config_options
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
    """Import the kubelet's CPU and memory allocations, so that running pods keep their CPUs.

    Without DIR, the command migrates the node. It writes pinfold's state, copies the kubelet's policies into pinfold's
    configuration, and replaces the kubelet's checkpoints. The new checkpoints require the kubelet's CPU and memory manager
    policies to be none. Stop the kubelet first; its pods keep running.

    With DIR, the command reads the checkpoints in that directory and writes only pinfold's state.

    All checkpoint versions are supported. Allocations that do not fit this machine and configuration are listed.

    \b
    Examples:
      pinfold checkpoint import --plan
      pinfold checkpoint import --apply
      pinfold checkpoint import ./saved --pods pods.json
    """
    if plan_only and apply_:
        raise click.UsageError("--plan and --apply are mutually exclusive")
    options = parse_config_overrides(flags)
    loaded, drop_in = load(config, options), (config or DEFAULT_PATH).parent / "config.d" / "kubelet.yaml"
    values, settings, whole = loaded.config, {}, directory is None
    running = discover_kubelet(values) if whole else None
    kubelet = _locate_kubelet_from_files(values, saved_settings)
    if running is not None and running.is_running and running.directory.resolve() != kubelet.directory.resolve():
        raise BadInputError(
            f"the kubelet's root directory {running.directory} is known only from the running process, "
            "and cannot be found once the kubelet is stopped",
            hint="set node.kubeletRoot to that directory",
        )
    directory = directory or kubelet.directory
    files = read_kubelet_checkpoints(directory)
    if whole:
        files |= read_backups_if_import_interrupted(files, Path(values.state.directory))
    if whole and not files.keys() & set(MANAGER_FILES):
        return _report_nothing_to_import(directory, Path(values.state.directory))
    if not files:
        raise BadInputError(f"{directory}: no kubelet state files found", hint=f"expected: {CPU_FILE}")
    imported = read_files(files, _read_containers(containers_path), accept_unverified=accept_unverified)
    if whole and (imported.cpu_policy, imported.memory_policy) == ("none", "None"):
        return _report_nothing_to_import(directory, Path(values.state.directory))
    if running is not None:
        if apply_:
            require_agent_and_kubelet_stopped(values, running)
        _check_kubelet_settings(running, kubelet, force=force)
        settings = select_settings_to_import(loaded, kubelet, imported, drop_in)
        values = load(config, {**settings, **options}).config
        for warning in list_migration_warnings(loaded, kubelet, settings):
            print_line(f"warning: {warning}")
    rules = build_local_rules(values, root)
    if whole:
        programs = warn_about_dependent_programs(Path(values.node.root, "proc"))
        for line in (*migration_warnings(values, kubelet, rules.managers.machine), *programs):
            print_line(line)
    records, uids = record_pods(imported, _read_pods(pods_path), beside_kubelet=values.sources.has_kubelet_source)
    records = select_complete_records(rules.managers, imported.grants, records)
    for note in list_import_notes(imported, rules.managers):
        print_line(f"note: {note}")
    plan = plan_safe_steps(rules.managers, imported.grants, records, rules.policy_change_from(None))
    for line in render_steps(encode_steps(plan)):
        print_line(line)
    state_directory = Path(values.state.directory)
    if apply_:
        paths = _list_imported_files(state_directory, drop_in if whole else None, directory)
        with StateStore(state_directory) as store, undo_on_failure(paths):
            is_new = save_imported_state(
                store, rules, KubeletCheckpointState(files, imported, records, uids), full_migration=whole
            )
            if whole:
                _save_settings(drop_in, settings)
                replace_kubelet_checkpoints(state_directory, directory, files)
        named = format_count(len(records), "pod")
        print_line(f"{'written' if is_new else 'unchanged'}: {values.state.directory}, {named} identified by name")
    if whole:
        _print_migration(values, drop_in, settings, directory, files, apply_=apply_)
        for warning in list_overrides(kubelet, _list_policy_keys(kubelet)):
            print_line(f"warning: {warning}")
    elif apply_:
        print_line(
            "next: set the kubelet's cpuManagerPolicy: none and memoryManagerPolicy: None, and move or delete these files:"
        )
        print_line(unwrapped(" ".join(str(directory / name) for name in MANAGER_FILES if (directory / name).exists())))
    if not apply_:
        print_line("nothing was changed (add --apply to import)")
    return 1 if plan.waiting else 0


def _locate_kubelet_from_files(config: Config, saved_settings: Path | None) -> Kubelet:
    """Locate the kubelet, ignoring its running process, so that --plan and --apply see the same settings."""
    kubelet = locate_kubelet(config, ignore_process=True)
    if saved_settings is None:
        return kubelet
    return replace(kubelet, file=saved_settings, on_disk=read_kubelet_config(saved_settings, None), problem="")


def _check_kubelet_settings(running_kubelet: Kubelet, installed_kubelet: Kubelet, *, force: bool) -> None:
    """Warn about kubelet settings that would not be imported.

    Raises BadInputError if the settings cannot be found, unless `force` is set.
    """
    save = (
        "while the kubelet is running, save its settings with `pinfold config kubelet > kubelet.yaml`, "
        "then add --kubelet-config kubelet.yaml"
    )
    if installed_kubelet.settings is None:
        later = " once it is stopped" if running_kubelet.is_running and running_kubelet.settings is not None else ""
        problem = f"the kubelet's settings cannot be found{later}: {installed_kubelet.problem}"
        if not force:
            raise BadInputError(
                problem, hint=f"{save}; or copy the settings to pinfold's configuration and add --force"
            )
        print_line(
            f"warning: {problem}; the import may miss the kubelet's reserved CPUs, policy options and topology policy"
        )
    elif running_kubelet.is_running and (keys := find_unpersisted_kubelet_settings(running_kubelet, installed_kubelet)):
        found = (
            "the import reads the kubelet's config files and systemd unit, "
            f"but the running kubelet has other values for {', '.join(keys)}"
        )
        print_line(f"warning: {found}. To import those values: {save}")


def _report_nothing_to_import(directory: Path, state_directory: Path) -> int:
    """Report that the node is already migrated, and return exit status 0.

    Raises BadInputError if pinfold has no state, which means that the node was never migrated.
    """
    with suppress(BadInputError):
        held = len(Holders.of(read_state(state_directory).grants, {}).order)
        print_line(
            f"nothing to import: the kubelet has no allocations in {directory}, "
            f"and {state_directory} has {format_count(held, 'pod')}"
        )
        return 0
    raise BadInputError(
        f"{directory}: the kubelet has no CPU or memory allocations",
        hint="there is nothing to import: check that the kubelet's policies are none, and start pinfold",
    )


def _list_imported_files(state_directory: Path, drop_in: Path | None, kubelet_directory: Path) -> Iterator[Path]:
    """Yield the files that an import writes, in that order.

    drop_in: the file for the kubelet's settings; None if only the state is written.
    """
    yield from (state_directory / name for name in (file_names.PREVIOUS_STATE, file_names.STATE, file_names.MODE))
    if drop_in is not None:
        yield drop_in
        yield from (state_directory / BACKUP_DIRECTORY / name for name in MANAGER_FILES)
        yield from (kubelet_directory / name for name in MANAGER_FILES)


def _save_settings(drop_in: Path, settings: Mapping[str, Any]) -> None:
    if settings:
        drop_in.parent.mkdir(parents=True, exist_ok=True)
        earlier = read_yaml(drop_in)[0] if exists(drop_in) else {}
        write_file_atomically(drop_in, format_settings_yaml({**earlier, **settings}).encode(), 0o644)


def _print_migration(
    config: Config,
    drop_in: Path,
    settings: Mapping[str, Any],
    directory: Path,
    files: Mapping[str, bytes],
    *,
    apply_: bool,
) -> None:
    """Print the settings and the checkpoints that the migration has written, or without `apply_`, would write."""
    if settings:
        print_line(
            f"{'written' if apply_ else 'would write'}: {drop_in}, with these kubelet settings: {', '.join(settings)}"
        )
    kept = Path(config.state.directory) / BACKUP_DIRECTORY
    for name in switched_off(files):
        print_line(
            f"{'replaced' if apply_ else 'would replace'}: {directory / name} (new policy: none; backup directory: {kept})"
        )
    if apply_:
        print_line(f"next: in the kubelet config, {AND_ITS_SOURCE},")
        print_line(
            "      set cpuManagerPolicy: none and memoryManagerPolicy: None, and remove cpuManagerPolicyOptions;"
        )
        print_line("      then run `systemctl enable --now pinfold && systemctl start kubelet`")


def _list_policy_keys(kubelet: Kubelet) -> list[str]:
    """Return the keys that the administrator must still turn off or remove in the kubelet."""
    values = kubelet.settings.values if kubelet.settings is not None else {}
    keys = ("cpuManagerPolicy", "memoryManagerPolicy", "cpuManagerPolicyOptions")
    return [key for key in keys if values.get(key) and values[key] not in ("none", "None")]


def _read_pods(path: Path | None) -> list[Pod]:
    if path is None:
        return []
    document = _read_json(path)
    items = document.get("items") if isinstance(document, dict) else document
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise BadInputError(
            f"{path}: the file does not contain a pod list", hint="pass the kubelet's response to GET /pods"
        )
    return [decode_node_pod(item).pod for item in items]


def _read_containers(path: Path | None) -> dict[str, ContainerKey]:
    if path is None:
        return {}
    try:
        return {str(each["ID"]): (str(each["UID"]), str(each["Name"])) for each in _read_json(path)}
    except (TypeError, KeyError) as error:
        raise BadInputError(
            f"{path}: the file does not contain a container list",
            hint='expected [{"ID": ..., "UID": ..., "Name": ...}]',
        ) from error


def _read_json(path: Path) -> Any:
    try:
        return json.loads(read_state_file(path))
    except (ValueError, RecursionError) as error:
        raise BadInputError(f"{path}: not JSON: {error}") from error

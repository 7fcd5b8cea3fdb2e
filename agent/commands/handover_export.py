"""`pinfold checkpoint export`: migrates a node from pinfold back to the kubelet's CPU and memory managers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from agent.commands.handover import (
    HANDED_BACK,
    encode_export_marker,
    has_none_policy,
    require_agent_and_kubelet_stopped,
    write_file_atomically,
)
from agent.commands.handover_settings import (
    RequiredKubeletSettings,
    adopt_kubelet_cpu_reservation,
    build_kubelet_settings,
    format_settings_yaml,
    needs_pod_level_feature_gate,
)
from agent.commands.options import add_config_options, parse_config_overrides
from agent.commands.output import print_line
from agent.commands.state_files import read_state, read_state_file
from agent.config.kubelet.locate import Kubelet, locate_kubelet
from agent.config.load import load
from agent.config.schema import Config
from agent.daemon.node_kubelet import discover_kubelet
from agent.daemon.rules import read_machine
from agent.errors import AgentError, BadInputError
from agent.formats.kubelet_files.handover import (
    ALLOCATED_FILE,
    add_isolated_cpus_to_shared_pool,
    ended_by_whole_cores,
    export,
    forms_for,
)
from agent.formats.terminal_text import unwrapped
from agent.model.state import State
from agent.model.versions import parse_minor_version
from agent.policy.cpumanager.options import FULL_PCPUS_ONLY
from agent.policy.feature_gates import kubelet_has_pod_level_managers
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet


@click.command("export")
@click.option(
    "--kubelet-version", required=True, metavar="1.N", help="Version of the kubelet that will read the files."
)
@click.option(
    "--pod-level-managers",
    is_flag=True,
    help="Write checkpoints for a kubelet that enables the PodLevelResourceManagers feature gate.  [default: auto-detected]",
)
@click.option(
    "--state",
    "state_path",
    type=click.Path(exists=True, path_type=Path),
    metavar="FILE|DIR",
    help="The state to export.  [default: /var/lib/pinfold]",
)
@click.option("--plan", "mode", flag_value="plan", help="Show what --apply would do, without changing anything.")
@click.option(
    "--apply",
    "mode",
    flag_value="apply",
    help="Roll this node back to the kubelet's managers: write the checkpoints, and reset the pod cgroups to all CPUs.",
)
@click.option(
    "--to",
    "target",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="Write the checkpoint files to this directory.  [default: the kubelet's root directory if --apply is set]",
)
@click.option(
    "--force", is_flag=True, help="Overwrite existing files, and write files even if the kubelet would reject them."
)
@add_config_options
def export_command(
    kubelet_version: str,
    pod_level_managers: bool,
    state_path: Path | None,
    mode: str | None,
    target: Path | None,
    force: bool,
    config: Path | None,
    flags: tuple[str, ...],
) -> int:
    """Convert pinfold's state to kubelet checkpoints, and list any data that is lost in the conversion.

    To roll back to the kubelet's managers, stop the kubelet and the agent, run this command with --apply, set the kubelet's
    policies, and start the kubelet. No container is moved or resized. The exit status is 1 if the kubelet would fail to start
    with these checkpoints.

    \b
    Examples:
      pinfold checkpoint export --kubelet-version 1.36 --plan
      pinfold checkpoint export --kubelet-version 1.36 --apply
      pinfold checkpoint export --kubelet-version 1.37 --to /tmp/files
    """
    values = load(config, parse_config_overrides(flags)).config if mode is not None else Config()
    state = read_state(state_path or Path(values.state.directory))
    minor = parse_minor_version(kubelet_version) or 0
    kubelet, theirs = Kubelet(Path()), dict[str, Any]()
    if mode is not None:
        kubelet, stopped = discover_kubelet(values), locate_kubelet(values, ignore_process=True).settings
        theirs.update(stopped.values if stopped is not None else {})
        target = target or kubelet.directory
        pod_level_managers = pod_level_managers or needs_pod_level_feature_gate(values, theirs, minor)
    if mode == "apply":
        require_agent_and_kubelet_stopped(values, kubelet)
    forms = forms_for(kubelet_version, pod_level_managers=pod_level_managers)
    made = export(add_isolated_cpus_to_shared_pool(state), forms)
    for text in made.lost:
        print_line(f"lost: {text}")
    if forms.pod_entries and (state.grants.cpu.pod_entries or state.grants.memory.pod_entries):
        pod_level_managers = True
        print_line("note: the kubelet starts with these files only if the feature gate PodLevelResourceManagers is on")
    values = _drop_full_pcpus_only_if_unsafe(values, state) if mode is not None else values
    settings = build_kubelet_settings(values, theirs, minor, pod_level_managers=pod_level_managers)
    for text in made.refused:
        print_line(f"kubelet {kubelet_version} would fail to start: {text}")
    files = _select_files_to_export(made.files, state, target)
    if target is None or (made.refused and not force):
        _print_file_sizes("not written: ", files)
    elif mode == "plan":
        _print_file_sizes(f"would write: {target}/", files)
        _reset_cgroups_for_kubelet(values, state, kubelet, apply_=False)
        _print_kubelet_settings("after the export, the kubelet needs these settings:", settings)
    elif mode == "apply":
        if not (force or kubelet.is_present or target != kubelet.directory):
            raise BadInputError(
                f"no kubelet was found that uses {target}: {kubelet.problem}",
                hint="set node.kubeletRoot to the kubelet's --root-dir, or add --force",
            )
        _write_checkpoints(target, files, force=force, is_rollback=True)
        _reset_cgroups_for_kubelet(values, state, kubelet, apply_=True)
        if state_path is None:
            write_file_atomically(Path(values.state.directory) / HANDED_BACK, encode_export_marker(state))
        _print_kubelet_settings(
            "next: set the kubelet's cpuManagerPolicy and the other keys below, then start the kubelet:", settings
        )
    else:
        _write_checkpoints(target, files, force=force, is_rollback=False)
    return 1 if made.refused else 0


def export_state_to_kubelet(config: Config, kubelet: Kubelet, version: str) -> None:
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
        print_line(f"lost: {text}")
    # Write the files last, because the kubelet may start as soon as they exist.
    _reset_cgroups_for_kubelet(config, state, kubelet, apply_=True)
    write_file_atomically(own / HANDED_BACK, encode_export_marker(state))
    _write_checkpoints(
        kubelet.directory, _select_files_to_export(made.files, state, kubelet.directory), force=False, is_rollback=True
    )


def compute_rollback_kubelet_settings(config: Config, kubelet: Kubelet, version: str) -> RequiredKubeletSettings:
    """Return the settings that the kubelet needs to take over pinfold's allocations. Raises BadInputError."""
    theirs, minor = kubelet.settings.values if kubelet.settings is not None else {}, parse_minor_version(version) or 0
    config = _drop_full_pcpus_only_if_unsafe(config, read_state(Path(config.state.directory)))
    config = adopt_kubelet_cpu_reservation(config, theirs)
    return build_kubelet_settings(
        config, theirs, minor, pod_level_managers=needs_pod_level_feature_gate(config, theirs, minor)
    )


def _select_files_to_export(
    files: Mapping[str, bytes], state: State, target_directory: Path | None
) -> Mapping[str, bytes]:
    """Return the checkpoint files to write.

    The checkpoint of allocated pods (ALLOCATED_FILE) is omitted if the kubelet already maintains that file.
    """
    theirs = any(admitted_by_kubelet(record.source) for record in state.pods.values())
    if ALLOCATED_FILE in files and (
        theirs or (target_directory is not None and (target_directory / ALLOCATED_FILE).exists())
    ):
        print_line(f"skipped: {ALLOCATED_FILE}, which the kubelet maintains itself")
        return {name: data for name, data in files.items() if name != ALLOCATED_FILE}
    return files


def _print_file_sizes(prefix: str, files: Mapping[str, bytes]) -> None:
    for name, data in files.items():
        print_line(f"{prefix}{name}, {len(data)} bytes")


def _drop_full_pcpus_only_if_unsafe(config: Config, state: State) -> Config:
    """Return the configuration without `full-pcpus-only` if that option would make the kubelet terminate running pods."""
    if not (
        ended := list(ended_by_whole_cores(add_isolated_cpus_to_shared_pool(state), read_machine(config).topology))
    ):
        return config
    print_line(
        f"warning: with {FULL_PCPUS_ONLY}, the kubelet would reject running pods at startup, and would terminate "
        f"{', '.join(ended)}. Omit that option until the node is drained"
    )
    options = {name: text for name, text in config.cpuManagerPolicyOptions.items() if name != FULL_PCPUS_ONLY}
    return config.model_copy(update={"cpuManagerPolicyOptions": options})


def _write_checkpoints(target_directory: Path, files: Mapping[str, bytes], *, force: bool, is_rollback: bool) -> None:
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
        print_line(f"{'written' if name in to_write else 'unchanged'}: {target_directory / name}, {len(data)} bytes")


def _file_content_equals(path: Path, data: bytes) -> bool:
    return path.is_file() and read_state_file(path) == data


def _is_safe_to_overwrite(path: Path) -> bool:
    """Return whether a checkpoint file is missing or has the none policy, so that writing it loses no allocations."""
    return not path.exists() or has_none_policy(path.name, read_state_file(path))


def _reset_cgroups_for_kubelet(config: Config, state: State, kubelet: Kubelet, *, apply_: bool) -> None:
    # Import lazily: these modules load the systemd and runtime clients, which no other checkpoint command needs.
    from agent.commands.hand_back import clear_runtime_cpu_quotas, reset_parent_cpusets
    from agent.daemon.host_isolation import restore_host

    host = restore_host(config, apply=apply_)
    for change in host.changes:
        print_line(f"{'restored' if apply_ else 'would restore'}: {change['setting']}: cpus {change['cpus']}")
    for setting, why in host.failed.items():
        print_line(f"warning: not restored: {setting}: {why}")
    groups = reset_parent_cpusets(config, state, read_machine(config).topology.all, apply=apply_)
    for group in groups:
        print_line(f"{'reset' if apply_ else 'would reset'} the cpuset to all CPUs: {group}")
    try:
        if apply_:
            clear_runtime_cpu_quotas(config, state, config.enforcement.runtimeEndpoint or kubelet.runtime_endpoint)
    except AgentError as error:
        print_line(
            "warning: the container runtime may reapply old CPU quotas to pinned containers; "
            f"run this command again: {error}"
        )


def _print_kubelet_settings(heading: str, settings: RequiredKubeletSettings) -> None:
    for warning in settings.warnings:
        print_line(f"warning: {warning}")
    print_line(heading)
    for line in format_settings_yaml(settings.values, header="").splitlines():
        print_line(unwrapped(f"  {line}"))

"""`pinfold checkpoint export`: migrates a node from pinfold back to the kubelet's CPU and memory managers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from agent.commands.options import add_config_options, parse_config_overrides
from agent.commands.output import print_line, print_lines
from agent.commands.undo import explain_failure, undo_on_failure
from agent.config.kubelet.locate import Kubelet, locate_kubelet
from agent.config.load import load
from agent.config.schema import Config
from agent.display.terminal_text import unwrapped
from agent.errors import BadInputError
from agent.formats.stored.kubelet_files.handover import (
    add_isolated_cpus_to_shared_pool,
    export,
    forms_for,
)
from agent.migration.exporting import (
    drop_full_pcpus_only_if_unsafe,
    reset_cgroups_for_kubelet,
    select_files_to_export,
    write_checkpoints,
)
from agent.migration.importing import (
    HANDED_BACK,
    encode_export_marker,
    require_agent_and_kubelet_stopped,
    write_file_atomically,
)
from agent.migration.settings import (
    RequiredKubeletSettings,
    build_kubelet_settings,
    format_settings_yaml,
    needs_pod_level_feature_gate,
)
from agent.model.versions import parse_minor_version
from agent.node.state.direct_access import read_state
from agent.setup.kubelet.settings import discover_kubelet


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
    values = load(config, parse_config_overrides(flags)).config if mode or config or flags else Config()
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
    values = drop_full_pcpus_only_if_unsafe(values, state, print_line) if mode is not None else values
    settings = build_kubelet_settings(values, theirs, minor, pod_level_managers=pod_level_managers)
    for text in made.refused:
        print_line(f"kubelet {kubelet_version} would fail to start: {text}")
    files = select_files_to_export(made.files, state, target, print_line)
    if target is None or (made.refused and not force):
        _print_file_sizes("not written: ", files)
    elif mode == "plan":
        _print_file_sizes(f"would write: {target}/", files)
        reset_cgroups_for_kubelet(values, state, kubelet, print_line, apply_=False)
        _print_kubelet_settings("after the export, the kubelet needs these settings:", settings)
    elif mode == "apply":
        if not (force or kubelet.is_present or target != kubelet.directory):
            raise BadInputError(
                f"no kubelet was found that uses {target}: {kubelet.problem}",
                hint="set node.kubeletRoot to the kubelet's --root-dir, or add --force",
            )
        _write_all_or_none(target, files, force=force, is_rollback=True)
        with explain_failure("the checkpoints are written, but the export is incomplete: repeat the command"):
            reset_cgroups_for_kubelet(values, state, kubelet, print_line, apply_=True)
            if state_path is None:
                write_file_atomically(Path(values.state.directory) / HANDED_BACK, encode_export_marker(state))
        _print_kubelet_settings(
            "next: set the kubelet's cpuManagerPolicy and the other keys below, then start the kubelet:", settings
        )
    else:
        _write_all_or_none(target, files, force=force, is_rollback=False)
    return 1 if made.refused else 0


def _write_all_or_none(target: Path, files: Mapping[str, bytes], *, force: bool, is_rollback: bool) -> None:
    lines: list[str] = []
    with undo_on_failure(target / name for name in files):
        write_checkpoints(target, files, lines.append, force=force, is_rollback=is_rollback)
    print_lines(lines)


def _print_file_sizes(prefix: str, files: Mapping[str, bytes]) -> None:
    for name, data in files.items():
        print_line(f"{prefix}{name}, {len(data)} bytes")


def _print_kubelet_settings(heading: str, settings: RequiredKubeletSettings) -> None:
    for warning in settings.warnings:
        print_line(f"warning: {warning}")
    print_line(heading)
    for line in format_settings_yaml(settings.values, header="").splitlines():
        print_line(unwrapped(f"  {line}"))

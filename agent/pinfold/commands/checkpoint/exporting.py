"""`pinfold checkpoint export`: migrates a node from pinfold back to the kubelet's CPU and memory managers."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from pinfold.checkpoints.direct_access import read_state
from pinfold.checkpoints.formats.kubelet.handover import (
    Export,
    Forms,
    add_isolated_cpus_to_shared_pool,
    describe_pod_level_losses,
    drop_pod_level_allocations,
    export,
    forms_for,
)
from pinfold.commands.common.options import parse_config_overrides
from pinfold.commands.common.undo import explain_failure, undo_on_failure
from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.load import load
from pinfold.config.resolve.kubelet.settings import discover_kubelet
from pinfold.config.schema import Config
from pinfold.errors import BadInputError
from pinfold.model.state import State
from pinfold.model.versions import is_version_at_least
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import print_line, print_lines
from pinfold.tools.migration.exporting import (
    plan_export,
    reset_cgroups_for_kubelet,
    select_files_to_export,
    write_checkpoints,
)
from pinfold.tools.migration.importing import (
    HANDED_BACK,
    encode_export_marker,
    require_agent_and_kubelet_stopped,
    write_file_atomically,
)
from pinfold.tools.migration.readmission import RESTORES_POD_LEVEL_SINCE
from pinfold.tools.migration.rollback import Rollback
from pinfold.tools.migration.settings import (
    RequiredKubeletSettings,
    format_settings_yaml,
)


def run_export(
    kubelet_version: str,
    pod_level_managers: bool,
    state_path: Path | None,
    mode: str | None,
    target: Path | None,
    force: bool,
    config: Path | None,
    flags: tuple[str, ...],
) -> int:
    values = load(config, parse_config_overrides(flags)).config if mode or config or flags else Config()
    state = read_state(state_path or Path(values.state.directory))
    forms = forms_for(kubelet_version, pod_level_managers=pod_level_managers)
    kubelet = restarted = Kubelet(Path())
    if mode is None:
        has_gate = pod_level_managers or is_version_at_least(kubelet_version, RESTORES_POD_LEVEL_SINCE)
        plan = Rollback(RequiredKubeletSettings({}), _convert(state, forms, has_gate=has_gate))
    else:
        kubelet = discover_kubelet(values)
        target = target or kubelet.directory
        if mode == "apply":
            require_agent_and_kubelet_stopped(values, kubelet)
        restarted = _find_next_kubelet(values, kubelet)
        plan = plan_export(values, state, restarted, kubelet_version, pod_level_managers=pod_level_managers)
    made, settings = plan.checkpoints, plan.settings
    for text in made.lost:
        print_line(f"lost: {text}")
    for text in plan.obstacles:
        print_line(f"kubelet {kubelet_version} {text}")
    files = select_files_to_export(made.files, state, target, print_line)
    if target is None or (plan.obstacles and not force):
        _print_file_sizes("not written: ", files)
    elif mode == "plan":
        _print_file_sizes(f"would write: {target}/", files)
        reset_cgroups_for_kubelet(values, state, kubelet, print_line, apply_=False)
        _print_kubelet_settings("after the export, the kubelet needs these settings:", settings, restarted)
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
        heading = "next: set the kubelet's cpuManagerPolicy and the other keys below, then start the kubelet:"
        _print_kubelet_settings(heading, settings, restarted)
    else:
        _write_all_or_none(target, files, force=force, is_rollback=False)
    return 1 if plan.obstacles else 0


def _find_next_kubelet(config: Config, running: Kubelet) -> Kubelet:
    """Return the kubelet as it will start: with the flags of its unit, or else with those of its process."""
    installed = locate_kubelet(config, ignore_process=True)
    if installed.start is None:
        installed = locate_kubelet(config)
    return running if installed.settings is None else replace(installed, directory=running.directory)


def _convert(state: State, forms: Forms, *, has_gate: bool) -> Export:
    """Convert the state alone, without the machine and the kubelet's settings."""
    print_line("note: only --plan and --apply check that the kubelet keeps the running pods")
    losses = [f"lost: {text}" for text in describe_pod_level_losses(state)]
    if losses and has_gate and forms.pod_entries:
        print_line("note: the kubelet starts with these files only if the feature gate PodLevelResourceManagers is on")
    elif losses:
        print_lines(losses)
        state = drop_pod_level_allocations(state)
    return export(add_isolated_cpus_to_shared_pool(state), forms)


def _write_all_or_none(target: Path, files: Mapping[str, bytes], *, force: bool, is_rollback: bool) -> None:
    lines: list[str] = []
    with undo_on_failure(target / name for name in files):
        write_checkpoints(target, files, lines.append, force=force, is_rollback=is_rollback)
    print_lines(lines)


def _print_file_sizes(prefix: str, files: Mapping[str, bytes]) -> None:
    for name, data in files.items():
        print_line(f"{prefix}{name}, {len(data)} bytes")


def _print_kubelet_settings(heading: str, settings: RequiredKubeletSettings, kubelet: Kubelet) -> None:
    for warning in settings.warnings:
        print_line(f"warning: {warning}")
    print_line(heading)
    if kubelet.has_json_config:
        text = json.dumps(dict(settings.values), indent=2)
    else:
        text = format_settings_yaml(settings.values, header="")
    for line in text.splitlines():
        print_line(unwrapped(f"  {line}"))

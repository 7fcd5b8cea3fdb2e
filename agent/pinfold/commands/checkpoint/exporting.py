"""`pinfold checkpoint export`: migrates a node from pinfold back to the kubelet's CPU and memory managers."""

import json
from collections.abc import Mapping
from pathlib import Path
lazy from dataclasses import replace

import click

from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.errors import BadInputError
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import print_line, print_lines
lazy from pinfold.checkpoints.direct_access import read_state
lazy from pinfold.checkpoints.formats.kubelet.handover import (
    Export,
    Forms,
    add_isolated_cpus_to_shared_pool,
    describe_pod_level_losses,
    drop_pod_level_allocations,
    export,
    forms_for,
)
lazy from pinfold.commands.common.undo import explain_failure, undo_on_failure
lazy from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
lazy from pinfold.config.load import load
lazy from pinfold.config.resolve.kubelet.settings import discover_kubelet
lazy from pinfold.config.schema import Config
lazy from pinfold.model.state import State
lazy from pinfold.model.versions import is_version_at_least
lazy from pinfold.tools.migration.exporting import (
    plan_export,
    reset_cgroups_for_kubelet,
    select_files_to_export,
    write_checkpoints,
)
lazy from pinfold.tools.migration.importing import (
    HANDED_BACK,
    encode_export_marker,
    require_agent_and_kubelet_stopped,
    write_file_atomically,
)
lazy from pinfold.tools.migration.readmission import RESTORES_POD_LEVEL_SINCE
lazy from pinfold.tools.migration.rollback import Rollback
lazy from pinfold.tools.migration.settings import RequiredKubeletSettings, format_settings_yaml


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
    "--force",
    is_flag=True,
    help="Overwrite existing files, and write files even if the kubelet would reject them or a pod.",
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

    To roll back to the kubelet's managers, stop the kubelet and the agent, run this command with --apply, give the kubelet
    the printed settings, and start it. They are weaker than pinfold's where the kubelet would otherwise terminate a running
    pod. The exit status is 1 if the kubelet would still terminate a pod, or would fail to start.

    To return to the stricter setting later, drain the node, stop the kubelet, delete its two state files, and start it with
    that setting.

    \b
    Examples:
      pinfold checkpoint export --kubelet-version 1.36 --plan
      pinfold checkpoint export --kubelet-version 1.36 --apply
      pinfold checkpoint export --kubelet-version 1.37 --to /tmp/files
    """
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

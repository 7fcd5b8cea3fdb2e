"""`pinfold checkpoint export`: hands a node back to its kubelet's managers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from agent.commands.handover import HANDED_BACK, handed_back_stamp, is_off, require_stopped, write_file
from agent.commands.handover_settings import (
    KubeletSettings,
    kubelet_settings,
    needs_pod_level_managers,
    settings_text,
    with_kubelet_cpu_reservation,
)
from agent.commands.options import config_options, parse_flags
from agent.commands.state_files import read_file, read_state
from agent.config.kubelet.locate import Kubelet, locate_kubelet
from agent.config.load import load
from agent.config.schema import Config
from agent.daemon.node_kubelet import node_kubelet
from agent.daemon.rules import read_machine
from agent.errors import AgentError, BadInputError
from agent.formats.kubelet_files.handover import (
    ALLOCATED_FILE,
    ended_by_whole_cores,
    export,
    forms_for,
    sharing_isolated,
)
from agent.formats.safe_text import visible
from agent.model.state import State
from agent.model.versions import minor_of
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
    help="That kubelet has the gate PodLevelResourceManagers on. By default, as in its or pinfold's configuration.",
)
@click.option(
    "--state",
    "state_path",
    type=click.Path(exists=True, path_type=Path),
    metavar="FILE|DIR",
    help="The state to export  [default: /var/lib/pinfold].",
)
@click.option("--plan", "mode", flag_value="plan", help="Show what --apply does on this node, and change nothing.")
@click.option(
    "--apply",
    "mode",
    flag_value="apply",
    help="Hand this node back: write into the kubelet's directory, and let its pods' cgroups use every CPU.",
)
@click.option(
    "--to",
    "target",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="Directory to write into  [default with --apply: the kubelet's; else nothing is written].",
)
@click.option("--force", is_flag=True, help="Replace files that exist, and write files that this kubelet would refuse.")
@config_options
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
    """Write the kubelet's state files from pinfold's state, and name what they cannot hold.

    --apply hands the node back: stop the kubelet and the agent first, set the kubelet's policies afterwards, and start it. No
    container moves or changes its size. Exit status 1 where that kubelet would refuse to start.

    \b
    Examples:
      pinfold checkpoint export --kubelet-version 1.36 --plan
      pinfold checkpoint export --kubelet-version 1.36 --apply
      pinfold checkpoint export --kubelet-version 1.37 --to /tmp/files
    """
    values = load(config, parse_flags(flags)).config if mode is not None else Config()
    state = read_state(state_path or Path(values.state.directory))
    minor = minor_of(kubelet_version) or 0
    kubelet, theirs = Kubelet(Path()), dict[str, Any]()
    if mode is not None:
        kubelet, stopped = node_kubelet(values), locate_kubelet(values, stopped=True).settings
        theirs.update(stopped.values if stopped is not None else {})
        target = target or kubelet.directory
        pod_level_managers = pod_level_managers or needs_pod_level_managers(values, theirs, minor)
    if mode == "apply":
        require_stopped(values, kubelet)
    forms = forms_for(kubelet_version, pod_level_managers=pod_level_managers)
    made = export(sharing_isolated(state), forms)
    for text in made.lost:
        click.echo(f"lost: {text}")
    if forms.pod_entries and (state.grants.cpu.pod_entries or state.grants.memory.pod_entries):
        pod_level_managers = True
        click.echo("note: the kubelet starts with these files only if the feature gate PodLevelResourceManagers is on")
    values = _harmless(values, state) if mode is not None else values
    settings = kubelet_settings(values, theirs, minor, pod_level_managers=pod_level_managers)
    for text in made.refused:
        click.echo(f"kubelet {kubelet_version} refuses to start: {text}")
    files = _exported_files(made.files, state, target)
    if target is None or (made.refused and not force):
        _list_files("not written: ", files)
    elif mode == "plan":
        _list_files(f"to write: {target}/", files)
        _hand_back_cgroups(values, state, kubelet, apply_=False)
        _print_settings("afterwards the kubelet needs these settings:", settings)
    elif mode == "apply":
        if not (force or kubelet.is_present or target != kubelet.directory):
            raise BadInputError(
                f"no kubelet was found that uses {target}: {kubelet.problem}",
                hint="set node.kubeletRoot to the kubelet's --root-dir, or add --force",
            )
        _put(target, files, force=force, hands_back=True)
        _hand_back_cgroups(values, state, kubelet, apply_=True)
        if state_path is None:
            write_file(Path(values.state.directory) / HANDED_BACK, handed_back_stamp(state))
        _print_settings("next: set the kubelet's cpuManagerPolicy and the other keys below, then start it:", settings)
    else:
        _put(target, files, force=force, hands_back=False)
    return 1 if made.refused else 0


def hand_back(config: Config, kubelet: Kubelet, version: str) -> None:
    """Hand the node back to a stopped kubelet that already has its new settings. Raises AgentError; may be repeated."""
    own = Path(config.state.directory)
    state, theirs = read_state(own), kubelet.settings.values if kubelet.settings is not None else {}
    has_gate = kubelet_has_pod_level_managers(theirs.get("featureGates") or {}, version)
    made = export(sharing_isolated(state), forms_for(version, pod_level_managers=has_gate))
    if made.refused:
        raise BadInputError(
            f"kubelet {version} would not start: {'; '.join(made.refused)}",
            hint="turn the kubelet's policies off again, and delete these pods before the next attempt",
        )
    for text in made.lost:
        click.echo(f"lost: {text}")
    # The files come last: the kubelet may start as soon as they exist.
    _hand_back_cgroups(config, state, kubelet, apply_=True)
    write_file(own / HANDED_BACK, handed_back_stamp(state))
    _put(kubelet.directory, _exported_files(made.files, state, kubelet.directory), force=False, hands_back=True)


def settings_for_kubelet(config: Config, kubelet: Kubelet, version: str) -> KubeletSettings:
    """Return the settings with which this kubelet takes over the saved state. Raises BadInputError."""
    theirs, minor = kubelet.settings.values if kubelet.settings is not None else {}, minor_of(version) or 0
    config = _harmless(config, read_state(Path(config.state.directory)))
    config = with_kubelet_cpu_reservation(config, theirs)
    return kubelet_settings(config, theirs, minor, pod_level_managers=needs_pod_level_managers(config, theirs, minor))


def _exported_files(files: Mapping[str, bytes], state: State, target: Path | None) -> Mapping[str, bytes]:
    """The files to write: without the allocated sizes if the kubelet maintains them itself."""
    theirs = any(admitted_by_kubelet(record.source) for record in state.pods.values())
    if ALLOCATED_FILE in files and (theirs or (target is not None and (target / ALLOCATED_FILE).exists())):
        click.echo(f"left alone: {ALLOCATED_FILE}, in which the kubelet keeps the sizes of its pods")
        return {name: data for name, data in files.items() if name != ALLOCATED_FILE}
    return files


def _list_files(prefix: str, files: Mapping[str, bytes]) -> None:
    for name, data in files.items():
        click.echo(f"{prefix}{name}, {len(data)} bytes")


def _harmless(config: Config, state: State) -> Config:
    """The settings for the kubelet: pinfold's, without `full-pcpus-only` where that would end running pods."""
    if not (ended := list(ended_by_whole_cores(sharing_isolated(state), read_machine(config).topology))):
        return config
    click.echo(
        f"warning: a kubelet that starts with {FULL_PCPUS_ONLY} judges running pods as new ones, and would end "
        f"{visible(', '.join(ended))}. Leave that option out until the node is drained"
    )
    options = {name: text for name, text in config.cpuManagerPolicyOptions.items() if name != FULL_PCPUS_ONLY}
    return config.model_copy(update={"cpuManagerPolicyOptions": options})


def _put(target: Path, files: Mapping[str, bytes], *, force: bool, hands_back: bool) -> None:
    """Write these files. Raises BadInputError where another state would be lost.

    hands_back: this may be done again, so files that say the same already are right.
    """
    left = {name: data for name, data in files.items() if not (hands_back and _says(target / name, data))}
    for name in left:
        if not force and not _is_of_policy_none(target / name):
            hint = "move it away, or give --force"
            if hands_back:
                hint = "the kubelet has written it since the last hand-over: then it has the node already, and you can start it"
            raise BadInputError(f"{target / name} is there already", hint=hint)
    for name, data in files.items():
        if name in left:
            write_file(target / name, data)
        click.echo(f"{'written' if name in left else 'there already'}: {target / name}, {len(data)} bytes")


def _says(path: Path, data: bytes) -> bool:
    return path.is_file() and read_file(path) == data


def _is_of_policy_none(path: Path) -> bool:
    """Whether the file may be replaced: a kubelet whose managers are off writes one in which nothing is given away."""
    return not path.exists() or is_off(path.name, read_file(path))


def _hand_back_cgroups(config: Config, state: State, kubelet: Kubelet, *, apply_: bool) -> None:
    # These ask systemd and the runtime, which no other checkpoint command needs.
    from agent.commands.hand_back import hand_back_cgroups, keep_quotas_lifted
    from agent.daemon.host_isolation import restore_host

    host = restore_host(config, apply=apply_)
    for change in host.changes:
        click.echo(f"{'restored' if apply_ else 'to restore'}: {visible(change['setting'])}: cpus {change['cpus']}")
    for setting, why in host.failed.items():
        click.echo(f"warning: not restored: {visible(setting)}: {visible(why)}")
    groups = hand_back_cgroups(config, state, read_machine(config).topology.all, apply=apply_)
    for group in groups:
        click.echo(f"{'widened' if apply_ else 'to widen'}: {visible(str(group))}")
    try:
        if apply_:
            keep_quotas_lifted(config, state, config.enforcement.runtimeEndpoint or kubelet.runtime)
    except AgentError as error:
        click.echo(f"warning: pinned containers may get their CPU quota back, so run this again: {visible(str(error))}")


def _print_settings(heading: str, settings: KubeletSettings) -> None:
    for warning in settings.warnings:
        click.echo(f"warning: {visible(warning)}")
    click.echo(heading)
    for line in settings_text(settings.values, header="").splitlines():
        click.echo(f"  {line}")

"""`pinfold host-services`: systemd drop-ins that keep host services off exclusive CPUs."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath

import click

from agent.commands.options import config_options, parse_flags
from agent.config.load import ConfigError, load
from agent.config.schema import Config
from agent.daemon.backends import group_path
from agent.daemon.node_kubelet import kubelet_cgroup_root
from agent.daemon.settings import manager_config
from agent.errors import BadInputError
from agent.formats.safe_text import visible
from agent.model.cpuset import CPUSet
from agent.node import host_services as drop_in_files
from agent.node.cgroups.hierarchy import detect
from agent.node.host_services import HOST_UNITS, MARK, FileChange, Verb, drop_ins, every_path, host_unit_of
from agent.node.machine.topology import read_topology
from agent.own_pod import advice, own_pod
from agent.policy.discovery import policy_machine
from agent.policy.host_isolation import workload_cgroups
from agent.policy.managers import start
from agent.serve.control_client import ControlClient

_IN_POD = "add them to the node's image or configuration management"
_V2 = "next; afterwards `pinfold doctor` names the processes that are left:"
_V2_REMOVED = "next; systemd does not widen a unit while processes run in it:"
_V1 = "next, then restart the services or the node: the affinity applies to processes that start afterwards:"


@click.command()
@config_options
@click.option("--plan", "mode", flag_value="plan", default="plan", help="Only show the files (default).")
@click.option("--apply", "mode", flag_value="apply", help="Write them.")
@click.option("--remove", "mode", flag_value="remove", help="Remove them.")
@click.option("--shared", is_flag=True, help="Also let host services use the CPUs that pods share now; asks the agent.")
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=Path("/etc/systemd"),
    help="Where systemd's configuration is [/etc/systemd].",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Form of the answer.")
def command(config: Path | None, flags: tuple[str, ...], mode: str, shared: bool, directory: Path, output: str) -> int:
    """Keep services, sessions and virtual machines of this host on the reserved CPUs, by systemd drop-ins.

    With cgroup v2 AllowedCPUs= of system.slice, user.slice, machine.slice and init.scope, with v1 CPUAffinity= of PID 1. Pods,
    containers of `pinfold exec` and their cgroups stay as they are. Running it again changes nothing.

    \b
    Examples:
      pinfold host-services
      pinfold host-services --apply && systemctl daemon-reload
      pinfold host-services --remove
    """
    if mode != "plan" and own_pod() is not None and not os.access(directory, os.W_OK):
        raise BadInputError(
            f"{directory}: this pod cannot change the node's systemd configuration",
            hint=f"`pinfold host-services` prints the files; {_IN_POD}",
        )
    loaded = load(config, parse_flags(flags)).config
    notes: list[str] = []
    wanted: Mapping[PurePosixPath, str] = {}
    if mode != "remove":
        _refuse_containers_inside(loaded)
        cpus, notes = host_cpus(loaded, shared=shared)
        wanted = drop_ins(cpus, detect(Path(loaded.enforcement.cgroupRoot)).version)
    changes = drop_in_files.plan(directory, wanted, every_path(), MARK)
    done = mode != "plan"
    if done:
        drop_in_files.apply(changes)
    after = next_commands(changes, loaded) if done else []
    if output == "json":
        files = [{"path": str(each.path), "change": str(each.verb), "content": each.content} for each in changes]
        click.echo(json.dumps({"applied": done, "files": files, "next": after, "warnings": notes}, indent=2))
        return 0
    for note in notes:
        click.echo(f"warning: {note}", err=True)
    click.echo("\n".join(render(changes, after, done=done)))
    return 0


def host_cpus(config: Config, *, shared: bool) -> tuple[CPUSet, list[str]]:
    """The CPUs that host services may use, and warnings about them. Raises ConfigError where there are none."""
    machine = policy_machine(read_topology(Path(config.node.root)))
    managers = start(machine, manager_config(machine, config))
    cpus = managers.cpu.reserved if managers.cpu is not None else CPUSet.parse(config.reservedSystemCPUs)
    notes: list[str] = []
    if not config.reservedSystemCPUs and cpus:
        notes.append(
            f"reservedSystemCPUs is empty, so pinfold chose CPUs {cpus} by the reserved amount. "
            f"To keep them: reservedSystemCPUs: {str(cpus)!r}"
        )
    if shared:
        status = ControlClient(Path(config.control.socket)).call("status", {})
        cpus |= CPUSet.parse(status["cpus"]["shared"])
        notes.append("later pods may take shared CPUs for themselves: run this command again then")
    if not cpus:
        raise ConfigError(
            "no CPUs are reserved, so there are none to keep host services on",
            hint="set reservedSystemCPUs, best to whole cores, then: pinfold config check",
        )
    return cpus, notes


def next_commands(changes: Sequence[FileChange], config: Config) -> list[str]:
    """The commands that put these changes in force, for root.

    A unit that lost its drop-in is widened by hand: systemd then asks for an empty cpuset, which the kernel refuses as long as
    there are processes in it.
    """
    if all(each.verb is Verb.KEEP for each in changes):
        return []
    if any(map(_is_of_v1, changes)):
        return ["systemctl daemon-reexec"]
    freed = [each.path.parent.name.removesuffix(".d") for each in changes if each.verb is Verb.REMOVE]
    groups = [Path(config.enforcement.cgroupRoot) / unit / "cpuset.cpus" for unit in freed if unit in HOST_UNITS]
    narrowed = [group for group in groups if group.exists()]
    if not narrowed:
        return ["systemctl daemon-reload"]
    online = read_topology(Path(config.node.root)).lists.online
    return ["systemctl daemon-reload", *(f"echo {online} > {group}" for group in narrowed)]


def _is_of_v1(change: FileChange) -> bool:
    return change.path.parent.name == "system.conf.d"


def render(changes: Sequence[FileChange], after: Sequence[str], *, done: bool) -> Iterator[str]:
    """The changes as lines for people, each file with what it says. after: `next_commands`."""
    count = sum(change.verb is not Verb.KEEP for change in changes)
    for change in changes:
        yield f"{change.verb:<8} {visible(str(change.path))}"
        yield from (f"         | {line}" for line in change.content.splitlines() if not line.startswith("#"))
    if not count:
        yield "nothing to change"
    elif done:
        yield f"{count} files changed"
        yield _V1 if any(map(_is_of_v1, changes)) else _V2_REMOVED if len(after) > 1 else _V2
        yield from (f"  {each}" for each in after)
    else:
        yield f"{count} files to change; nothing was done ({advice(on_host='--apply does it', in_pod=_IN_POD)})"


def _refuse_containers_inside(config: Config) -> None:
    """Refuse a configuration whose containers are inside one of the units: they would be kept on the reserved CPUs too."""
    parent, root = group_path(config.enforcement.parent), kubelet_cgroup_root(config)
    for key, group, workloads in (
        ("enforcement.parent", parent, workload_cgroups(parent)),
        ("enforcement.kubeletCgroupRoot", root.lstrip("/"), workload_cgroups(parent, [root])),
    ):
        if unit := max(map(host_unit_of, workloads)):
            raise ConfigError(
                f"{key}: {group} is inside {unit}, whose CPUs would be narrowed with its containers",
                hint="use a cgroup outside of it, such as `pinfold` or `/`",
            )

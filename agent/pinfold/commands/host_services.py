"""`pinfold host-services`: systemd drop-ins that keep host services off exclusive CPUs."""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath

import click

from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.errors import BadInputError
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import print_document, print_line, print_lines
lazy from pinfold.commands.common.undo import undo_on_failure
lazy from pinfold.config.load import ConfigError, load
lazy from pinfold.config.resolve.cgroups import parse_parent_cgroup_path
lazy from pinfold.config.resolve.kubelet.settings import kubelet_cgroup_root
lazy from pinfold.config.resolve.managers import manager_config
lazy from pinfold.config.schema import Config
lazy from pinfold.daemon.control.client import ControlClient
lazy from pinfold.daemon.pins.confined_units import read_confined_units
lazy from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
lazy from pinfold.isolation.rules.cpus import workload_cgroups
lazy from pinfold.isolation.service_drop_ins import HOST_UNITS, MARK, drop_ins, every_path, host_unit_of
lazy from pinfold.model.cpuset import CPUSet
lazy from pinfold.model.text.plurals import format_count, format_cpus
lazy from pinfold.pins import drop_in_files
lazy from pinfold.pins.drop_in_files import FileAction, FileChange
lazy from pinfold.policies.host_units.conflicts import PROCESS, is_system_service
lazy from pinfold.policies.managers import start
lazy from pinfold.support.process.own_pod import hint_for_deployment, own_pod_name
lazy from pinfold.tools.installation.boot import isolate_before_services
lazy from pinfold.topology.discovery import policy_machine
lazy from pinfold.topology.sysfs.reader import read_topology

_IN_POD_HINT = "add the drop-in files to the node's image or configuration management"
_NEXT_STEP_V2 = (
    "next, run the command below; `pinfold doctor` then lists any processes that can still use exclusive CPUs:"
)
_NEXT_STEP_V2_RUNNING = "next, run all commands below, because a reload may not change the cpuset of a running unit:"
_NEXT_STEP_V1 = (
    "next, run the command below and restart the services or the node, "
    "because CPU affinity applies only to new processes:"
)


@click.command()
@add_config_options
@click.option(
    "--plan", "mode", flag_value="plan", default="plan", help="Show the drop-in files without writing them (default)."
)
@click.option("--apply", "mode", flag_value="apply", help="Write the drop-in files.")
@click.option("--remove", "mode", flag_value="remove", help="Remove the drop-in files.")
@click.option("--at-boot", "mode", flag_value="boot", hidden=True)  # for pinfold-boot.service
@click.option(
    "--shared",
    is_flag=True,
    help="Also let host services use the CPUs of the current shared pool. Requires a running agent.",
)
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=Path("/etc/systemd"),
    help="The systemd configuration directory.  [default: /etc/systemd]",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
def command(config: Path | None, flags: tuple[str, ...], mode: str, shared: bool, directory: Path, output: str) -> int:
    """Restrict this host's services, sessions and virtual machines to the reserved CPUs, using systemd drop-ins.

    On cgroup v2, this sets AllowedCPUs= for system.slice, user.slice, machine.slice and init.scope. On cgroup v1, it sets
    CPUAffinity= for PID 1. Pods and `pinfold exec` containers are not affected. The command is idempotent, and prints
    the commands that make its changes take effect.

    On cgroup v1, the change applies only to services that start after `systemctl daemon-reexec`. On cgroup v2, if a unit's own
    CPUs include no reserved CPU, its whole slice keeps them. The CPUs that --shared adds can still become exclusive later. In
    the agent's pod, the command can only print the drop-ins.

    \b
    Examples:
      pinfold host-services
      pinfold host-services --apply
      pinfold host-services --remove
    """
    if mode == "boot":
        return isolate_before_services()
    if mode != "plan" and own_pod_name() is not None and not os.access(directory, os.W_OK):
        raise BadInputError(
            f"{directory}: this pod cannot change the node's systemd configuration",
            hint=f"`pinfold host-services` prints the files; {_IN_POD_HINT}",
        )
    loaded = load(config, parse_config_overrides(flags)).config
    notes: list[str] = []
    wanted: Mapping[PurePosixPath, str] = {}
    if mode != "remove":
        _require_pod_cgroups_outside_host_slices(loaded)
        cpus, notes = select_host_service_cpus(loaded, include_shared_pool=shared)
        version = detect_hierarchy(Path(loaded.enforcement.cgroupRoot)).version
        needed, conflicts = _find_cpus_of_confined_units(loaded, cpus) if version == 2 else ({}, [])
        wanted, notes = drop_ins(cpus, version, needed), notes + conflicts
    changes = drop_in_files.plan_drop_in_changes(directory, wanted, every_path(), MARK)
    done = mode != "plan"
    if output == "text" and not directory.is_dir():
        print_line(f"warning: {directory} is a new directory; check that systemd reads this --directory", err=True)
    after: list[str] = []
    if done:
        with undo_on_failure(change.path for change in changes):
            drop_in_files.apply_drop_in_changes(changes)
            after = list_systemd_reload_commands(changes, loaded)
    if output == "json":
        files = [{"path": str(each.path), "change": str(each.verb), "content": each.content} for each in changes]
        print_document(json.dumps({"applied": done, "files": files, "next": after, "warnings": notes}, indent=2))
        return 0
    for note in notes:
        print_line(f"warning: {note}", err=True)
    print_lines(format_drop_in_changes(changes, after, applied=done))
    return 0


def select_host_service_cpus(config: Config, *, include_shared_pool: bool) -> tuple[CPUSet, list[str]]:
    """Return the CPUs that host services may use, and a list of warnings. Raises ConfigError if the CPU set is empty."""
    machine = policy_machine(read_topology(Path(config.node.root)))
    managers = start(machine, manager_config(machine, config))
    cpus = managers.cpu.reserved if managers.cpu is not None else CPUSet.parse(config.reservedSystemCPUs)
    notes: list[str] = []
    if not config.reservedSystemCPUs and cpus:
        notes.append(
            f"reservedSystemCPUs is empty, so pinfold reserved CPUs {cpus} based on systemReserved and kubeReserved. "
            f"To keep this choice, set reservedSystemCPUs: {str(cpus)!r}"
        )
    if include_shared_pool:
        status = ControlClient(Path(config.control.socket), option="--config").fetch_status()
        cpus |= CPUSet.parse(status["cpus"]["shared"])
        notes.append(
            "shared CPUs may later be allocated exclusively to new pods; run this command again when that happens"
        )
    if not cpus:
        raise ConfigError(
            "no CPUs are reserved for host services",
            hint="set reservedSystemCPUs, preferably to whole cores, then run `pinfold config check`",
        )
    return cpus, notes


def _find_cpus_of_confined_units(config: Config, cpus: CPUSet) -> tuple[dict[str, CPUSet], list[str]]:
    """Return the CPUs that each host unit needs in addition to `cpus`, and a list of warnings.

    A unit that has none of its own CPUs fails to start, or runs on other CPUs.
    """
    confinements, units = read_confined_units(config, asks_systemd=True)
    online = read_topology(Path(config.node.root)).lists.online
    services = [each for each in confinements if each.setting == PROCESS and is_system_service(each.cgroup)]
    notes = [f"not checked: {name}: {error}" for name, error in units.errors.items()]
    notes += [f"not checked: {units.error}"] if units.error is not None else []
    needed: dict[str, CPUSet] = {}
    for each in (*units.settings, *services):
        hosts = [unit for unit in HOST_UNITS if each.concerns(unit) and each.cgroup != unit]
        if hosts and (own := each.cpus & online) and not own & cpus:
            needed |= {unit: needed.get(unit, own) | own for unit in hosts}
            notes.append(
                f"{each} has none of the CPUs for host services, so all units in {', '.join(hosts)} keep "
                f"{format_cpus(own)}; give it other CPUs, or add its CPUs to reservedSystemCPUs"
            )
    return needed, notes


def list_systemd_reload_commands(changes: Sequence[FileChange], config: Config) -> list[str]:
    """Return the shell commands that root must run to apply the drop-in changes.

    On cgroup v2, a reload is not enough, so each unit's cpuset is also written directly. systemd 257 does not apply the new
    value to a running slice. After a removal, systemd tries to clear the cpuset, which the kernel rejects if it has processes.
    """
    if all(each.verb is FileAction.KEEP for each in changes):
        return []
    if any(map(_is_cgroup_v1_drop_in, changes)):
        return ["systemctl daemon-reexec"]
    commands = ["systemctl daemon-reload"]
    for change in changes:
        unit = change.path.parent.name.removesuffix(".d")
        cpuset = Path(config.enforcement.cgroupRoot) / unit / "cpuset.cpus"
        if change.verb is FileAction.KEEP or unit not in HOST_UNITS or not cpuset.exists():
            continue
        if change.verb is FileAction.REMOVE:
            commands.append(f"echo {read_topology(Path(config.node.root)).lists.online} > {cpuset}")
        else:
            commands.append(f"systemctl show --value --property AllowedCPUs {unit} > {cpuset}")
    return commands


def _is_cgroup_v1_drop_in(change: FileChange) -> bool:
    return change.path.parent.name == "system.conf.d"


def format_drop_in_changes(
    changes: Sequence[FileChange], reload_commands: Sequence[str], *, applied: bool
) -> Iterator[str]:
    """Format the changes to systemd drop-ins as lines of text, including the contents of each file.

    reload_commands: the shell commands that the user must run to apply the changes.
    """
    count = sum(change.verb is not FileAction.KEEP for change in changes)
    for change in changes:
        yield f"{change.verb:<8} {change.path}"
        yield from (unwrapped(f"         | {line}") for line in change.content.splitlines() if not line.startswith("#"))
    if not count:
        yield "nothing to change"
    elif applied:
        yield f"{format_count(count, 'file')} changed"
        yield (
            _NEXT_STEP_V1
            if any(map(_is_cgroup_v1_drop_in, changes))
            else _NEXT_STEP_V2_RUNNING
            if len(reload_commands) > 1
            else _NEXT_STEP_V2
        )
        yield from (unwrapped(f"  {each}") for each in reload_commands)
    else:
        hint = hint_for_deployment(on_host="add --apply to write the files", in_pod=_IN_POD_HINT)
        yield f"{format_count(count, 'file')} to change; nothing was changed ({hint})"


def _require_pod_cgroups_outside_host_slices(config: Config) -> None:
    """Raise ConfigError if container cgroups are nested in a host unit such as system.slice.

    Such containers would be restricted to the reserved CPUs along with the host services.
    """
    parent, root = parse_parent_cgroup_path(config.enforcement.parent), kubelet_cgroup_root(config)
    for key, group, workloads in (
        ("enforcement.parent", parent, workload_cgroups(parent)),
        ("enforcement.kubeletCgroupRoot", root.lstrip("/"), workload_cgroups(parent, [root])),
    ):
        if unit := max(map(host_unit_of, workloads)):
            raise ConfigError(
                f"{key}: {group} is inside {unit}, so its containers would also be restricted to the reserved CPUs",
                hint="use a cgroup outside that unit, such as `pinfold` or `/`",
            )

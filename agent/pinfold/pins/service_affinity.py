"""Checks whether a systemd service chooses its own CPUs, with which it would fail to start in the slice of a pin.

Threads or workers may divide all CPUs among themselves. A program that sets its own affinity is detected only while it runs.
The same is true of a `taskset` in a here-document, or one that depends on a computed value.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, UnknownPropertyError
from pinfold.enforcement.rules.own_affinity import CgroupProcesses
from pinfold.model.cpuset import CPUListError, CPUSet
from pinfold.model.text.plurals import format_cpus
from pinfold.pins.rules.start_commands import (
    AffinityCommand,
    StartHost,
    find_affinity_commands,
)
from pinfold.pins.services import ServiceError, list_cgroup_tree, list_service_cgroups
from pinfold.pins.unit_files import read_script
from pinfold.policies.pods.host_workloads import loadable_unit
from pinfold.support.parsing.systemd_syntax import decode_environment_file

_BEFORE_START = ("ExecCondition", "ExecStartPre")


@dataclass(frozen=True, slots=True)
class AgentKnowledge:
    """What only the agent knows."""

    # by PID: the CPUs that a process had chosen before host isolation changed its cpuset
    earlier_affinities: Mapping[int, CPUSet] = frozendict()
    pins_memory: bool = False  # a pin's slice has only some NUMA nodes
    taken_cpus: CPUSet = field(default_factory=CPUSet)  # the CPUs that host isolation may have taken from the service


def check_own_cpus(
    bus: SystemdBus, service: str, target_slice: str, mount: Path, reader: AffinityReader, agent: AgentKnowledge
) -> list[str]:
    """Raise ServiceError if the service chooses its own CPUs. Its commands and scripts are searched, and its processes read.

    The processes can clear only a command that a script may skip, and only if no cpuset but that of host isolation
    restricts them. Any other cpuset can hide an affinity, whereas host isolation leaves a service the CPUs that it has chosen.

    Returns a warning if the search has given up at a limit.
    """
    groups = list_service_cgroups(bus, service)
    if any(group.parent.name == target_slice for group in groups):
        return []  # it has started there, and `pinfold status` checks its affinity
    running = reader.read_cgroups(
        str(path.relative_to(mount)) for group in groups for path in list_cgroup_tree(mount / group)
    )
    host = StartHost(reader.read_allowed_cpus(""), _read_numa_nodes(mount), read_script)
    own: dict[int, CPUSet] = {}
    for processes in running.values():
        own |= {pid: cpus for pid, cpus in agent.earlier_affinities.items() if pid in processes.affinities}
        own |= processes.own
    effect = f": its process {min(own)} may use only {format_cpus(own[min(own)])}" if own else ""
    has_evidence = _shows_own_affinities(running, reader, host.cpus - agent.taken_cpus)
    skipped: set[str] = set()
    for setting, command in _find_commands(bus, loadable_unit(service), host, skipped):
        is_preparation = setting in _BEFORE_START
        if command.needs_only_memory and not agent.pins_memory and (is_preparation or (running and command.script)):
            continue  # the slice allows all memory
        if command.is_certain or is_preparation or not has_evidence:
            place = f" in {command.script}" if command.script else ""
            raise ServiceError(
                f"{service} sets its own CPUs or NUMA nodes with `{command.text}`{place}, "
                f"which conflicts with pinning{effect}",
                hint=_describe_remedy(service, setting, command, is_running=bool(running)),
            )
    if own:
        raise ServiceError(
            f"{service} sets its own CPUs, which conflicts with pinning{effect}",
            hint="remove taskset or numactl from its start script, or disable the program's own affinity setting, and "
            "restart it; if the program only chooses among the CPUs that it is given, stop it before you pin it",
        )
    if not skipped:
        return []
    gap = f"the search for taskset and numactl stopped at its limit in {max(skipped) or 'the command line'}"
    return [f"Warning: {gap}; check that {service} does not set its own CPUs"]


def _shows_own_affinities(running: Mapping[str, CgroupProcesses], reader: AffinityReader, all_cpus: CPUSet) -> bool:
    """Return whether the processes would show it if the service had run `taskset` for them."""
    for cgroup, processes in running.items():
        if not all_cpus <= reader.read_allowed_cpus(cgroup):
            return False
        # `taskset -p` changes only the main thread, which a program may also do for itself.
        if any(reader.read_thread(pid) != cpus for pid, cpus in processes.affinities.items()):
            return False
    return bool(running)


def _find_commands(
    bus: SystemdBus, unit: str, host: StartHost, skipped: set[str]
) -> Iterator[tuple[str, AffinityCommand]]:
    """Yield each command that may keep the service from starting or from using its CPUs, with the setting that runs it."""
    environment = _read_environment(bus, unit)
    for setting in ("ExecStart", "ExecStartPost", *_BEFORE_START):
        for program, arguments, *details in _read_property(bus, unit, setting):
            is_preparation = setting in _BEFORE_START
            if is_preparation and any(details[:1]):
                continue  # the prefix "-" ignores its failure
            for command in find_affinity_commands([program, *arguments[1:]], environment, host, skipped):
                if not (is_preparation and command.targets_other_process):
                    yield setting, command


def _read_environment(bus: SystemdBus, unit: str) -> dict[str, str]:
    environment = {}
    for assignment in _read_property(bus, unit, "Environment"):
        name, _, value = assignment.partition("=")
        environment[name] = value
    for path, _ in _read_property(bus, unit, "EnvironmentFiles"):
        environment |= decode_environment_file(read_script(path) or "")
    if directory := _read_property(bus, unit, "WorkingDirectory"):
        environment["PWD"] = str(directory).removeprefix("!")  # systemd's mark for a directory that may be missing
    return environment


def _read_property(bus: SystemdBus, unit: str, name: str) -> Sequence[Any]:
    try:
        value: Sequence[Any] = bus.get_unit_property(unit, "Service", name)
    except UnknownPropertyError:
        return ()
    return value


def _read_numa_nodes(mount: Path) -> CPUSet:
    with suppress(OSError, CPUListError):
        return CPUSet.parse((mount / "cpuset.mems.effective").read_text())
    return CPUSet()


def _describe_remedy(service: str, setting: str, command: AffinityCommand, *, is_running: bool) -> str:
    if not command.script:
        return f"remove it from {setting}= with `systemctl edit --full {shlex.quote(service)}`, and restart the service"
    if command.is_certain or is_running or setting in _BEFORE_START:
        return "remove that command, and restart the service"
    return "remove that command; if the script skips it, start the service before you pin it"

"""Gives running threads the CPU affinities that they would have without pinfold's installation or removal. Needs cgroup v2.

Both operations make systemd enable or disable the cpuset controller, and a removal also widens cpusets. The kernel then gives
each thread all CPUs of its cgroup, including those of `isolcpus=`. Since Linux 6.2, it makes an exception for a thread that has
requested an affinity, even if it has only requested its whole cpuset. The agent does not run at these times, so the installer
corrects both.

If a command of `pinfold exec` outlives the removal, the controller is disabled only when it ends. Before Linux 6.2, the units
that have an affinity must then be restarted.

The offline bundle's installer does not start the agent, so it corrects nothing (docs/guides/cpus.md).
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path, PurePosixPath

from pinfold.enforcement.rules.requested_affinity import is_left_behind
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet, union
from pinfold.policies.host_units.conflicts import AFFINITY, Confinement
from pinfold.tools.installation.host import UNIT, Host, read_text

# A wrong match is harmless, because `decide_affinity` uses only CPUs that explain a thread's affinity.
_CPU_LIST = re.compile(r"\b(?:taskset (?:-a )?(?:-a?c|--cpu-list)|numactl .*?(?:-C|--physcpubind))[= ]?([\d,-]+) ")
_CPU_MASK = re.compile(r"\btaskset (?:-a )?((?:0x)?[0-9a-fA-F]+) ")
_NODE_LIST = re.compile(r"\bnumactl .*?(?:-N|--cpu(?:node)?bind)[= ]?([\d,-]+) ")


@dataclass(frozen=True, slots=True)
class ThreadCPUs:
    """The CPUs of a thread at one time.

    cpuset: the effective CPUs of its cgroup.
    own_cpuset: the `cpuset.cpus` of its cgroup; None without the controller.
    """

    affinity: CPUSet
    cpuset: CPUSet
    own_cpuset: CPUSet | None = None


def decide_affinity(
    before: ThreadCPUs, after: ThreadCPUs, configured: CPUSet, default: CPUSet, *, lifts_cpusets: bool
) -> CPUSet:
    """Return the affinity that a thread should have after its cgroup has changed.

    configured: the CPUs that its unit's command or `CPUAffinity=` requests, or an empty set.
    default: its affinity if it has never requested one.
    lifts_cpusets: False if the change was not meant to widen any cpuset.
    """
    had_whole_cpuset = lifts_cpusets and before.affinity == before.cpuset
    needs_release = had_whole_cpuset and is_left_behind(after.affinity, after.cpuset, before.cpuset)
    if not needs_release and (after.affinity != after.cpuset or after.affinity <= before.affinity):
        return after.affinity  # the kernel has kept the thread's request, or has not widened anything
    if configured and before.affinity == (configured & before.cpuset or before.cpuset):
        wanted = configured
    elif before.affinity != before.cpuset:
        wanted = before.affinity
    elif not lifts_cpusets and before.own_cpuset and after.own_cpuset is None:
        wanted = before.affinity  # host isolation had stored the affinity as a cpuset
    else:
        wanted = default
    return wanted & after.cpuset or after.cpuset


@contextmanager
def preserving_affinities(
    host: Host, unit_settings: Sequence[Confinement] = (), *, lifts_cpusets: bool = False
) -> Iterator[None]:
    """Correct the affinities that the kernel has reset during the block."""
    before = dict(_read_threads(host)) if host.runs_systemd else {}
    try:
        yield
    finally:
        if before:
            with suppress(AgentError):  # systemd answers after it has updated the cgroups
                host.is_active(UNIT)
            online = _read_cpus(host.path("/sys/fs/cgroup/cpuset.cpus.effective"))
            ordinary = online - _read_cpus(host.path("/sys/devices/system/cpu/isolated"))
            for (group, thread), after in _read_threads(host):
                # Containers get their CPUs from a cpuset. Only the host's own processes inherit the affinity of PID 1.
                default = ordinary if after.cpuset == online and _is_host_unit(group) else online
                configured = _find_configured_affinity(group, unit_settings)
                earlier = before.get((group, thread), after)
                wanted = decide_affinity(earlier, after, configured, default, lifts_cpusets=lifts_cpusets)
                if wanted != after.affinity:
                    with suppress(OSError):  # the thread has exited
                        os.sched_setaffinity(thread, wanted)


def parse_command_affinity(command: str, get_node_cpus: Callable[[int], CPUSet]) -> CPUSet:
    """Return the CPUs that `taskset` or `numactl` requests in a command line; empty if it names none."""
    with suppress(AgentError):
        if found := _CPU_LIST.search(command):
            return CPUSet.parse(found[1])
        if found := _CPU_MASK.search(command):
            return CPUSet(int(found[1], 16))
        if found := _NODE_LIST.search(command):
            return union(map(get_node_cpus, CPUSet.parse(found[1])))
    return CPUSet()


def read_command_affinities(host: Host) -> Iterator[Confinement]:
    """Yield the CPUs that the commands of running services request. Before Linux 6.2, the kernel does not remember them.

    Raises SystemctlError.
    """
    nodes = host.path("/sys/devices/system/node")
    for unit in host.systemctl("show", "--property=ControlGroup,ExecStart", "--", "*.service").split("\n\n"):
        group = re.search(r"^ControlGroup=/(.+)", unit, re.MULTILINE)
        if group and (cpus := parse_command_affinity(unit, lambda node: _read_cpus(nodes / f"node{node}/cpulist"))):
            yield Confinement(group[1], AFFINITY, cpus)


def _is_host_unit(group: PurePosixPath) -> bool:
    return group.suffix == ".service" or group.parts[0] in ("init.scope", "user.slice")


def _find_configured_affinity(group: PurePosixPath, unit_settings: Sequence[Confinement]) -> CPUSet:
    """Return the first affinity of a cgroup's unit, or else the manager's."""
    found = [each for each in unit_settings if each.setting == AFFINITY and each.concerns(str(group))]
    found = [each for each in found if each.cgroup or _is_host_unit(group)]
    return max(found, key=lambda each: len(each.cgroup)).cpus if found else CPUSet()


def _read_cpus(path: Path) -> CPUSet:
    with suppress(AgentError):  # such as "(null)", which some kernels show for no isolated CPUs
        return CPUSet.parse(read_text(path).strip())
    return CPUSet()


def _read_threads(host: Host) -> Iterator[tuple[tuple[PurePosixPath, int], ThreadCPUs]]:
    """Yield the cgroup and the ID of each thread, with its CPUs."""
    mount = host.path("/sys/fs/cgroup")

    @cache
    def read_cpuset(group: PurePosixPath) -> CPUSet:
        cpus = _read_cpus(mount / group / "cpuset.cpus.effective")
        return cpus or (read_cpuset(group.parent) if group.parts else CPUSet())

    for directory, _, files in mount.walk() if read_cpuset(PurePosixPath()) else ():
        group = PurePosixPath(directory.relative_to(mount))
        own = _read_cpus(directory / "cpuset.cpus") if "cpuset.cpus" in files else None
        # The root cgroup is never changed, and has the kernel's threads.
        for thread in map(int, read_text(directory / "cgroup.threads").split() if group.parts else ()):
            if thread:  # 0 stands for another PID namespace
                with suppress(OSError):  # the thread has exited
                    yield (group, thread), ThreadCPUs(CPUSet.of(os.sched_getaffinity(thread)), read_cpuset(group), own)

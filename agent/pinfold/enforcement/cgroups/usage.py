"""Reads a cgroup's usage counters: CPU time, CPU pressure, throttling, OOM kills, and memory by NUMA node.

A counter that is missing or cannot be read is None.
"""

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.files import KernelCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.rules.interference import CgroupCPUCounters

_FILES = KernelCgroupFiles()
_NANOSECONDS = re.compile(r"\A(\d{1,20})\Z")
_USAGE = re.compile(r"^usage_usec (\d{1,20})$", re.MULTILINE)
_THROTTLED = re.compile(r"^nr_throttled (\d{1,20})$", re.MULTILINE)
_OOM_KILLS = re.compile(r"^oom_kill (\d{1,20})$", re.MULTILINE)
_LIMIT_OOMS = re.compile(r"^oom (\d{1,20})$", re.MULTILINE)
# A search for the newline is faster than one with "^".
_RESIDENT = re.compile(r"\n(anon|shmem|(?:in)?active_anon|unevictable|hierarchical_(?:anon|unevictable)=\d+) (.*)")
_NODE_SIZE = re.compile(r"N(\d{1,4})=(\d{1,20})")
_FULL = re.compile(r"^full .* total=(\d{1,20})$", re.MULTILINE)
_ANONYMOUS = re.compile(r"^(?:anon|hierarchical_anon=\d+)((?: N\d{1,4}=\d{1,20})+)$", re.MULTILINE)


def read_cpu_counters(
    hierarchy: Hierarchy, group: PurePosixPath, throttling_cgroups: Iterable[PurePosixPath] = ()
) -> CgroupCPUCounters | None:
    """Return the CPU counters of a cgroup, or None if the cgroup does not exist.

    throttling_cgroups: other cgroups whose throttled periods are added to this cgroup's count.
    """
    directory = hierarchy.directory("cpuset", group)
    try:
        inode = os.stat(directory or "").st_ino  # noqa: PTH116 - pathlib would cost more than the system call
    except OSError:
        return None
    if hierarchy.version == 1:
        accounts = hierarchy.directory("cpuacct", group)
        usage = _extract_int(_NANOSECONDS, _read_cgroup_file(accounts, "cpuacct.usage"))
        # the cgroup's tasks have not joined cpuacct
        if usage is None or not (usage or _read_cgroup_file(accounts, "cgroup.procs")):
            return CgroupCPUCounters(inode)
        return CgroupCPUCounters(inode, usage / 1e9)
    stat = _read_cgroup_file(directory, "cpu.stat")
    usage, full = _extract_int(_USAGE, stat), _extract_int(_FULL, _read_cgroup_file(directory, "cpu.pressure"))
    stats = [stat, *(_read_cgroup_file(hierarchy.directory("cpu", each), "cpu.stat") for each in throttling_cgroups)]
    # without the cpu controller the line is missing, and nothing is throttled
    throttled = sum([_extract_int(_THROTTLED, each) or 0 for each in stats]) if all(stats) else None
    return CgroupCPUCounters(
        inode, None if usage is None else usage / 1e6, None if full is None else full / 1e6, throttled
    )


def read_oom_events(hierarchy: Hierarchy, group: PurePosixPath) -> tuple[int, int]:
    """Return the OOM kills in a cgroup and its descendants, and how often their own limits caused an OOM; zeros on cgroup v1."""
    events = _read_cgroup_file(hierarchy.directory("memory", group), "memory.events") if hierarchy.version == 2 else ""
    return _extract_int(_OOM_KILLS, events) or 0, _extract_int(_LIMIT_OOMS, events) or 0


def read_v1_oom_kills(hierarchy: Hierarchy, group: PurePosixPath) -> int:
    """Return the OOM kills in a cgroup of version 1, without those in its descendants."""
    return _extract_int(_OOM_KILLS, _read_cgroup_file(hierarchy.directory("memory", group), "memory.oom_control")) or 0


def read_resident_memory(directory: str | None) -> Mapping[int, int] | None:
    """Return the bytes on each NUMA node that the kernel cannot drop: anonymous, shared and locked pages."""
    lines = _RESIDENT.findall("\n" + _read_cgroup_file(directory, "memory.numa_stat"))
    by_type: dict[int, int] = {}  # lacks locked files
    by_list: dict[int, int] = {}  # lacks the pages that are not on an LRU list yet
    for name, sizes in lines:
        unit = os.sysconf("SC_PAGE_SIZE") if name.startswith("hierarchical") else 1  # cgroup v1 counts pages
        counter = by_type if name in ("anon", "shmem") else by_list
        for node, size in _NODE_SIZE.findall(sizes):
            counter[int(node)] = counter.get(int(node), 0) + int(size) * unit
    return {node: max(by_type.get(node, 0), by_list.get(node, 0)) for node in by_type | by_list} if lines else None


def read_memory_by_node(hierarchy: Hierarchy, group: PurePosixPath) -> Mapping[int, int] | None:
    """Return the bytes of anonymous memory on each NUMA node. Page cache is excluded, since other cgroups share it."""
    found = _ANONYMOUS.search(_read_cgroup_file(hierarchy.directory("memory", group), "memory.numa_stat"))
    if found is None:
        return None
    unit = os.sysconf("SC_PAGE_SIZE") if hierarchy.version == 1 else 1
    return {int(node): int(size) * unit for node, size in _NODE_SIZE.findall(found[1])}


def _read_cgroup_file(directory: str | None, name: str) -> str:
    try:
        return _FILES.read(f"{directory}/{name}") if directory else ""
    except OSError:  # EOPNOTSUPP from cpu.pressure if PSI is disabled
        return ""


def _extract_int(pattern: re.Pattern[str], text: str) -> int | None:
    found = pattern.search(text)
    return int(found[1]) if found else None

"""Reads the last-level (uncore) cache of every CPU from /sys/devices/system/cpu/cpuN/cache/indexN.

Caches are identified by the CPUs that share them, because the `id` file is unique only per level and is missing on
many machines (arm64 up to Linux 6.12, x86 before 4.10). The index order does not match the level order.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from pinfold.model.cpuset import CPUSet
from pinfold.topology.hardware import Cache
from pinfold.topology.sysfs.cpu_groups import build_sibling_groups, map_to_lowest_cpu, split_groups_by_key
from pinfold.topology.sysfs.cpus import CPU_DIR
from pinfold.topology.sysfs.files import Sysfs

SHARED_SETS = ("shared_cpu_list", "shared_cpu_map")
_SIZE = re.compile(r"(\d{1,12})([KMG])", re.ASCII)
_KIB = frozendict(K=1, M=1 << 10, G=1 << 20)


@dataclass(frozen=True, slots=True)
class _CacheEntry:
    """The sysfs entry of one of a CPU's data or unified caches."""

    directory: str
    level: int
    type: str | None


def read_last_level_caches(sysfs: Sysfs, online: CPUSet, packages: Iterable[CPUSet]) -> tuple[Cache, ...]:
    """Return the last-level caches, ordered by lowest CPU.

    If the CPUs disagree about which of them share a cache, the next lower cache level is used. CPUs without a usable
    cache are grouped by package, with `level` set to None.
    """
    shown = {cpu: _read_cpu_caches(sysfs, cpu) for cpu in online}
    levels = sorted({*caches for caches in shown.values()}, reverse=True)
    rest = online
    found: list[Cache] = []
    for level in levels:
        for name in SHARED_SETS:
            indexes = {cpu: shown[cpu][level] for cpu in rest if level in shown[cpu]}
            groups, left = _group_by_shared_cache(sysfs, name, indexes, rest, online)
            found += [_read_cache(sysfs, group, indexes) for group in groups]
            rest = left
    if found and rest:
        sysfs.notes.add("cache information is missing or invalid for some CPUs; grouping them by socket instead", rest)
    found += [Cache(min(group), group) for group in split_groups_by_key([rest], map_to_lowest_cpu(packages))]
    return tuple(sorted(found, key=lambda cache: cache.key))


def _read_cpu_caches(sysfs: Sysfs, cpu: int) -> dict[int, _CacheEntry]:
    """Return the CPU's data or unified cache at each cache level. Instruction caches are skipped."""
    directory = f"{CPU_DIR}/cpu{cpu}/cache"
    caches: dict[int, _CacheEntry] = {}
    for index in sysfs.list_numbered_entries(directory, "index"):
        level = sysfs.read_int(f"{directory}/index{index}/level")
        if level is None or level < 1:
            continue
        kind = sysfs.read(f"{directory}/index{index}/type")
        # Without a type, assume that an outer cache is unified. A level 1 cache might be an instruction cache.
        if kind in ("Data", "Unified") or (not kind and level > 1):
            caches[level] = _CacheEntry(f"{directory}/index{index}", level, kind or None)
    return caches


def _group_by_shared_cache(
    sysfs: Sysfs, file_name: str, caches_by_cpu: Mapping[int, _CacheEntry], ungrouped: CPUSet, online: CPUSet
) -> tuple[tuple[CPUSet, ...], CPUSet]:
    """Group the CPUs by shared cache, using the sysfs file `file_name`. Return the groups and the ungrouped CPUs."""
    sets = {cpu: sysfs.read_cpu_set(f"{index.directory}/{file_name}") for cpu, index in caches_by_cpu.items()}
    claims = {cpu: cpus & online for cpu, cpus in sets.items() if cpus is not None}
    groups, left = build_sibling_groups(claims, ungrouped)
    if inconsistent := left & CPUSet.of(claims):
        level = caches_by_cpu[min(inconsistent)].level
        sysfs.notes.add(f"{file_name} of the level {level} cache is inconsistent and was ignored", inconsistent)
    return groups, left


def _read_cache(sysfs: Sysfs, cpus: CPUSet, caches_by_cpu: Mapping[int, _CacheEntry]) -> Cache:
    found = next(caches_by_cpu[cpu] for cpu in cpus if cpu in caches_by_cpu)
    return Cache(
        key=min(cpus),
        cpus=cpus,
        level=found.level,
        type=found.type,
        size_kib=_read_size_kib(sysfs, f"{found.directory}/size"),
        id=sysfs.read_int(f"{found.directory}/id"),
    )


def _read_size_kib(sysfs: Sysfs, file_name: str) -> int | None:
    text = sysfs.read(file_name)
    if not text:
        return None
    match = _SIZE.fullmatch(text)
    if match is None:
        sysfs.warn_invalid_file(file_name, "is not a cache size")
        return None
    return int(match[1]) * _KIB[match[2]]

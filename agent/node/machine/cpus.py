"""Which CPUs run, and which of them are one package, core, die or cluster: /sys/devices/system/cpu/cpuN/topology.

The numbers alone are not enough: `core_id` repeats between packages and even within one; `physical_package_id` can be absent,
-1 or given per NUMA node. So cores follow their sibling sets, and packages the id unless there is proof against it.
Source: Documentation/admin-guide/cputopology.rst and ABI/testing/sysfs-devices-system-cpu of the kernel.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from agent.model.cpuset import MAX_CPUS, CPUSet, union
from agent.model.topology import CPULists, Hybrid
from agent.node.machine.partition import key_of, partition, refine
from agent.node.machine.sysfs import Sysfs, SysfsError

CPU_DIR = "sys/devices/system/cpu"

# The names of one set, lists before masks (dumps with edited masks have intact lists), newer names before older ones.
CORE_SETS = ("core_cpus_list", "thread_siblings_list", "core_cpus", "thread_siblings")
PACKAGE_SETS = ("package_cpus_list", "core_siblings_list", "package_cpus", "core_siblings")
DIE_SETS = ("die_cpus_list", "die_cpus")
CLUSTER_SETS = ("cluster_cpus_list", "cluster_cpus")


@dataclass(frozen=True, slots=True)
class Stated:
    """What the kernel states about one online CPU; None: no such file. names: the entries of its topology directory."""

    names: frozenset[str]
    package_id: int | None = None
    core_id: int | None = None
    die_id: int | None = None
    cluster_id: int | None = None
    book_id: int | None = None
    drawer_id: int | None = None
    capacity: int | None = None


def read_cpu_lists(sysfs: Sysfs) -> CPULists:
    """Which CPUs exist and which run.

    Raises SysfsError where the tree shows no CPU at all, and where `cpu/online` is visibly cut short.
    """
    numbers = sysfs.numbered(CPU_DIR, "cpu")
    if numbers and numbers[-1] >= MAX_CPUS:
        raise SysfsError(f"{sysfs.root}/{CPU_DIR}/cpu{numbers[-1]}: no kernel has {MAX_CPUS} CPUs or more")
    directories = CPUSet.of(numbers)
    offline_file = sysfs.cpu_list(f"{CPU_DIR}/offline")
    online = sysfs.cpu_list(f"{CPU_DIR}/online")
    if online:
        _check_online_list(sysfs, online, directories)
    else:
        if online is not None and directories:
            sysfs.notes.add(f"{CPU_DIR}/online is empty, so the files of each CPU were asked")
        online = _online_by_directory(sysfs, directories) - (offline_file or CPUSet())
    if not online:
        raise SysfsError(
            f"{sysfs.root}/{CPU_DIR}: shows no online CPU, so this is no sysfs of a machine",
            hint="give --sysroot (for an agent: node.root) the directory (or archive) that holds sys/ and proc/",
        )
    return CPULists(
        online=online,
        directories=directories,
        possible=sysfs.cpu_list(f"{CPU_DIR}/possible"),
        present=sysfs.cpu_list(f"{CPU_DIR}/present"),
        offline_file=offline_file,
        isolated=sysfs.cpu_list(f"{CPU_DIR}/isolated"),
    )


def _check_online_list(sysfs: Sysfs, online: CPUSet, directories: CPUSet) -> None:
    name = f"{CPU_DIR}/online"
    if missing := online - directories:
        sysfs.notes.add(f"{name} lists CPUs without a directory; taken as online", missing)
    running = CPUSet.of(cpu for cpu in directories - online if sysfs.read(f"{CPU_DIR}/cpu{cpu}/online") == "1")
    if running and name in sysfs.unterminated:
        raise SysfsError(
            f"{sysfs.root}/{name}: cut short: it ends after {online}, but cpu{min(running)}/online says 1",
            hint="capture the tree again",
        )
    if running:
        sysfs.notes.add(f"{name} leaves out CPUs whose own file says 1; taken as offline", running)


def _online_by_directory(sysfs: Sysfs, directories: CPUSet) -> CPUSet:
    """Kernels before 2.6.29 and some snapshot tools have no `cpu/online`: each CPU's own files must do.

    A CPU that cannot be unplugged has no `online` file; one that was never started has no topology directory.
    """
    said = {cpu: sysfs.number(f"{CPU_DIR}/cpu{cpu}/online") for cpu in directories}
    started = CPUSet.of(cpu for cpu in directories if said[cpu] is None and sysfs.names(f"{CPU_DIR}/cpu{cpu}/topology"))
    silent = CPUSet.of(cpu for cpu in directories if said[cpu] is None)
    return CPUSet.of(cpu for cpu in directories if said[cpu]) | (started or silent)


def read_stated(sysfs: Sysfs, cpu: int) -> Stated:
    """The numbers of one CPU's topology directory."""
    directory = f"{CPU_DIR}/cpu{cpu}/topology"
    names = sysfs.names(directory)

    def number(name: str) -> int | None:
        return sysfs.number(f"{directory}/{name}") if name in names else None

    return Stated(
        names=names,
        package_id=number("physical_package_id"),
        core_id=number("core_id"),
        die_id=number("die_id"),
        cluster_id=number("cluster_id"),
        book_id=number("book_id"),
        drawer_id=number("drawer_id"),
        capacity=sysfs.number(f"{CPU_DIR}/cpu{cpu}/cpu_capacity"),
    )


def read_groups(
    sysfs: Sysfs, stated: Mapping[int, Stated], names: tuple[str, ...]
) -> tuple[tuple[CPUSet, ...], CPUSet]:
    """The groups that the files `names` of the topology directories describe, and the CPUs left without one.

    A set counts where it holds its own CPU and all its members agree (offline CPUs apart); the next name is asked for the
    CPUs that are left.
    """
    online = CPUSet.of(stated)
    rest = online
    groups: list[CPUSet] = []
    for name in names:
        asked = [cpu for cpu in rest if name in stated[cpu].names]
        if not asked:
            continue
        sets = {cpu: sysfs.cpu_set(f"{CPU_DIR}/cpu{cpu}/topology/{name}") for cpu in asked}
        found, left = partition({cpu: cpus & online for cpu, cpus in sets.items() if cpus is not None}, rest)
        groups += found
        if refused := left & CPUSet.of(asked):
            sysfs.notes.add(f"topology/{name} contradicts itself and was not believed", refused)
        rest = left
    return tuple(sorted(groups, key=min)), rest


def read_hybrid(sysfs: Sysfs, stated: Mapping[int, Stated]) -> Hybrid | None:
    """Kinds of cores: differing capacities (arm64) or the PMU groups of x86 hybrids; None where all CPUs are alike."""
    capacities = sorted({facts.capacity for facts in stated.values() if facts.capacity is not None})
    groups = tuple(
        (name, cpus)
        for name in ("cpu_core", "cpu_atom", "cpu_lowpower")
        if (cpus := sysfs.cpu_list(f"sys/devices/{name}/cpus"))
    )
    if len(capacities) < 2 and not groups:
        return None
    return Hybrid(tuple(capacities) if len(capacities) > 1 else (), groups)


Groups = tuple[CPUSet, ...]
_NO_ID = {None, -1, 0xFFFF, 0xFFFFFFFF}  # the kernel's "none", also as 16 and 32 unsigned bits show it


@dataclass(frozen=True, slots=True)
class CPUGroups:
    """The partitions of the online CPUs; None where the kernel does not describe such a level."""

    packages: Groups
    cores: Groups
    dies: Groups | None
    clusters: Groups | None


def read_cpu_groups(sysfs: Sysfs, stated: Mapping[int, Stated], nodes: Sequence[CPUSet]) -> CPUGroups:
    """The packages, cores, dies and clusters. nodes: the CPUs of each NUMA node."""
    packages = _packages(sysfs, stated, nodes)
    cores = _cores(sysfs, stated, packages)
    return CPUGroups(packages, cores, _dies(sysfs, stated, packages), _clusters(sysfs, stated, cores))


def _stated_package(facts: Stated) -> tuple[int | None, int | None, int] | None:
    """What names the package: on s390 ids repeat below books and drawers. None: nothing stated, or no id."""
    if facts.package_id is None or facts.package_id in _NO_ID:
        return None
    return (facts.drawer_id, facts.book_id, facts.package_id)


def _packages(sysfs: Sysfs, stated: Mapping[int, Stated], nodes: Sequence[CPUSet]) -> Groups:
    online = CPUSet.of(stated)
    names = {cpu: name for cpu, facts in stated.items() if (name := _stated_package(facts)) is not None}
    by_id = refine([CPUSet.of(names)], names) if names else ()
    by_siblings, unknown = read_groups(sysfs, stated, PACKAGE_SETS)
    if not names:
        return _sorted([*by_siblings, *([unknown] if unknown else [])])
    groups: list[CPUSet] = []
    for group in by_id:
        parts = [part for part in by_siblings if part <= group]
        if _id_is_of_the_node(group, parts, nodes, stated):
            sysfs.notes.add(
                "physical_package_id repeats for several packages of a NUMA node; core_siblings believed", group
            )
            groups += parts
        else:
            groups.append(group)
    return _with_unnamed(sysfs, groups, online - CPUSet.of(names), by_siblings)


def _id_is_of_the_node(
    group: CPUSet, parts: Sequence[CPUSet], nodes: Sequence[CPUSet], stated: Mapping[int, Stated]
) -> bool:
    """Some ia64 kernels state one package id per NUMA node: the sibling sets split it, and core ids repeat across them.

    Where the sibling sets follow the NUMA node instead of the package (seen with several nodes per package), the id is right.
    """
    if len(parts) < 2 or union(parts) != group or len(nodes) < 2 or group not in nodes:
        return False
    core_ids = [{stated[cpu].core_id for cpu in part} for part in parts]
    return any(first & second for first, second in pairwise(core_ids))


def _with_unnamed(sysfs: Sysfs, groups: list[CPUSet], unnamed: CPUSet, by_siblings: Groups) -> Groups:
    """Place CPUs without a package id among packages that have one: with their siblings, else with the only package."""
    if not unnamed:
        return _sorted(groups)
    sysfs.notes.add("no physical_package_id although other CPUs have one; placed by core_siblings", unnamed)
    for siblings in by_siblings:
        part = siblings & unnamed
        hosts = [index for index, group in enumerate(groups) if group & siblings]
        if part and len(hosts) == 1:
            groups[hosts[0]] |= part
        elif part:
            groups.append(part)
    if rest := unnamed - union(groups):
        if len(groups) == 1:
            groups[0] |= rest
        else:
            groups.append(rest)
    return _sorted(groups)


def _cores(sysfs: Sysfs, stated: Mapping[int, Stated], packages: Groups) -> Groups:
    """Cores by sibling sets; without any, CPUs of one package with one core id are taken for siblings.

    That errs to the safe side: two cores treated as one are never split between containers.
    """
    cores, rest = read_groups(sysfs, stated, CORE_SETS)
    if not rest:
        return cores
    package = key_of(packages)
    keys: dict[int, object] = {}
    for cpu in rest:
        core_id = stated[cpu].core_id
        keys[cpu] = f"cpu{cpu}" if core_id in _NO_ID else (package[cpu], core_id)
    guessed = refine([rest], keys)
    if any(len(core) > 1 for core in guessed):
        sysfs.notes.add("no usable sibling list; CPUs with equal package and core_id taken as one core", rest)
    else:
        sysfs.notes.add("no usable sibling list; each CPU taken as a core of its own", rest)
    return _sorted([*cores, *guessed])


def _dies(sysfs: Sysfs, stated: Mapping[int, Stated], packages: Groups) -> Groups | None:
    """Dies by package and die id (ids repeat between packages); where there is no id, by the die's CPU list."""
    ids = {cpu: facts.die_id for cpu, facts in stated.items()}
    if all(die_id is None for die_id in ids.values()):
        return None
    if _NO_ID.isdisjoint(ids.values()):
        return refine(packages, ids)
    dies, rest = read_groups(sysfs, stated, DIE_SETS)
    return _sorted([*dies, *refine([rest], key_of(packages))]) if dies else None


def _clusters(sysfs: Sysfs, stated: Mapping[int, Stated], cores: Groups) -> Groups | None:
    """Clusters by their CPU lists (ids restart in each package); None where they only repeat the cores."""
    clusters, rest = read_groups(sysfs, stated, CLUSTER_SETS)
    if not clusters or rest or clusters == cores:
        return None
    return clusters


def _sorted(groups: Sequence[CPUSet]) -> Groups:
    return tuple(sorted((group for group in groups if group), key=min))

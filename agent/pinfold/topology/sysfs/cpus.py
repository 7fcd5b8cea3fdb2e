"""Reads the online CPUs and groups them into packages, cores, dies and clusters (/sys/devices/system/cpu/cpuN/topology).

The kernel's IDs are unreliable: `core_id` can repeat even within a package, and `physical_package_id` can be missing, -1
or assigned per NUMA node. Cores are therefore derived from the sibling sets. Packages are derived from the package ID,
unless the sibling sets contradict it.

Sources: the kernel's Documentation/admin-guide/cputopology.rst and ABI/testing/sysfs-devices-system-cpu.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from pinfold.model.cpuset import MAX_CPUS, CPUSet, union
from pinfold.topology.hardware import CPULists, Hybrid
from pinfold.topology.sysfs.cpu_groups import build_sibling_groups, map_to_lowest_cpu, split_groups_by_key
from pinfold.topology.sysfs.files import Sysfs, SysfsError

CPU_DIR = "sys/devices/system/cpu"

# The file names for each set in order of preference: lists before masks (dumps with edited masks have intact lists),
# and newer names before older ones.
CORE_SETS = ("core_cpus_list", "thread_siblings_list", "core_cpus", "thread_siblings")
PACKAGE_SETS = ("package_cpus_list", "core_siblings_list", "package_cpus", "core_siblings")
DIE_SETS = ("die_cpus_list", "die_cpus")
CLUSTER_SETS = ("cluster_cpus_list", "cluster_cpus")


@dataclass(frozen=True, slots=True)
class TopologyIds:
    """The topology IDs that the kernel reports for one online CPU; None if a file is missing.

    names: the entries of the CPU's topology directory.
    """

    names: frozenset[str]
    package_id: int | None = None
    core_id: int | None = None
    die_id: int | None = None
    cluster_id: int | None = None
    book_id: int | None = None
    drawer_id: int | None = None
    capacity: int | None = None


def read_cpu_lists(sysfs: Sysfs) -> CPULists:
    """Read which CPUs exist and which are online.

    Raises SysfsError if no CPU is online, or if `cpu/online` is truncated.
    """
    numbers = sysfs.list_numbered_entries(CPU_DIR, "cpu")
    if numbers and numbers[-1] >= MAX_CPUS:
        raise SysfsError(f"{sysfs.root}/{CPU_DIR}/cpu{numbers[-1]}: CPU numbers must be less than {MAX_CPUS}")
    directories = CPUSet.of(numbers)
    offline_file = sysfs.read_cpu_list(f"{CPU_DIR}/offline")
    online = sysfs.read_cpu_list(f"{CPU_DIR}/online")
    if online:
        _validate_online_cpu_list(sysfs, online, directories)
    else:
        if online is not None and directories:
            sysfs.notes.add(f"{CPU_DIR}/online is empty; using the per-CPU files instead")
        online = _read_per_cpu_online_files(sysfs, directories) - (offline_file or CPUSet())
    if not online:
        raise SysfsError(
            f"{sysfs.root}/{CPU_DIR}: no online CPU found; this is not a valid sysfs tree",
            hint="set --sysroot (node.root for the agent) to the directory or archive that contains sys/ and proc/",
        )
    return CPULists(
        online=online,
        directories=directories,
        possible=sysfs.read_cpu_list(f"{CPU_DIR}/possible"),
        present=sysfs.read_cpu_list(f"{CPU_DIR}/present"),
        offline_file=offline_file,
        isolated=sysfs.read_cpu_list(f"{CPU_DIR}/isolated"),
    )


def _validate_online_cpu_list(sysfs: Sysfs, online: CPUSet, cpus_with_directory: CPUSet) -> None:
    name = f"{CPU_DIR}/online"
    if missing := online - cpus_with_directory:
        sysfs.notes.add(f"{name} lists CPUs that have no sysfs directory; they are treated as online", missing)
    running = CPUSet.of(cpu for cpu in cpus_with_directory - online if sysfs.read(f"{CPU_DIR}/cpu{cpu}/online") == "1")
    if running and name in sysfs.unterminated:
        raise SysfsError(
            f"{sysfs.root}/{name}: truncated: it ends after {online}, but cpu{min(running)}/online is 1",
            hint="capture the machine's sysfs files again",
        )
    if running:
        sysfs.notes.add(f"{name} omits CPUs whose cpuN/online file contains 1; they are treated as offline", running)


def _read_per_cpu_online_files(sysfs: Sysfs, cpus_with_directory: CPUSet) -> CPUSet:
    """Return the online CPUs from the per-CPU files, for kernels before 2.6.29 and snapshots without `cpu/online`.

    Only hot-pluggable CPUs have an `online` file. Only CPUs that have been started have a topology directory.
    """
    flags = {cpu: sysfs.read_int(f"{CPU_DIR}/cpu{cpu}/online") for cpu in cpus_with_directory}
    started = CPUSet.of(
        cpu
        for cpu in cpus_with_directory
        if flags[cpu] is None and sysfs.list_directory(f"{CPU_DIR}/cpu{cpu}/topology")
    )
    without_file = CPUSet.of(cpu for cpu in cpus_with_directory if flags[cpu] is None)
    return CPUSet.of(cpu for cpu in cpus_with_directory if flags[cpu]) | (started or without_file)


def read_topology_ids(sysfs: Sysfs, cpu: int) -> TopologyIds:
    """Read the IDs in one CPU's topology directory."""
    directory = f"{CPU_DIR}/cpu{cpu}/topology"
    names = sysfs.list_directory(directory)

    def read_id(name: str) -> int | None:
        return sysfs.read_int(f"{directory}/{name}") if name in names else None

    return TopologyIds(
        names=names,
        package_id=read_id("physical_package_id"),
        core_id=read_id("core_id"),
        die_id=read_id("die_id"),
        cluster_id=read_id("cluster_id"),
        book_id=read_id("book_id"),
        drawer_id=read_id("drawer_id"),
        capacity=sysfs.read_int(f"{CPU_DIR}/cpu{cpu}/cpu_capacity"),
    )


def read_sibling_groups(
    sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], file_names: tuple[str, ...]
) -> tuple[tuple[CPUSet, ...], CPUSet]:
    """Group the CPUs by the sibling sets in their topology files. Return the groups and the ungrouped CPUs.

    `pinfold.topology.sysfs.cpu_groups` decides which sets are consistent enough to use.

    file_names: the file names to try, in order. Each is read only for the CPUs that are still ungrouped.
    """
    online = CPUSet.of(ids_by_cpu)
    rest = online
    groups: list[CPUSet] = []
    for name in file_names:
        asked = [cpu for cpu in rest if name in ids_by_cpu[cpu].names]
        if not asked:
            continue
        sets = {cpu: sysfs.read_cpu_set(f"{CPU_DIR}/cpu{cpu}/topology/{name}") for cpu in asked}
        found, left = build_sibling_groups({cpu: cpus & online for cpu, cpus in sets.items() if cpus is not None}, rest)
        groups += found
        if inconsistent := left & CPUSet.of(asked):
            sysfs.notes.add(f"topology/{name} is inconsistent and was ignored", inconsistent)
        rest = left
    return tuple(sorted(groups, key=min)), rest


def detect_hybrid_cores(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds]) -> Hybrid | None:
    """Detect different core types (such as P-cores and E-cores); return None if all CPUs are the same.

    The types are derived from the CPU capacities on arm64, and from the PMU devices on x86.
    """
    capacities = sorted({facts.capacity for facts in ids_by_cpu.values() if facts.capacity is not None})
    groups = tuple(
        (name, cpus)
        for name in ("cpu_core", "cpu_atom", "cpu_lowpower")
        if (cpus := sysfs.read_cpu_list(f"sys/devices/{name}/cpus"))
    )
    if len(capacities) < 2 and not groups:
        return None
    return Hybrid(tuple(capacities) if len(capacities) > 1 else (), groups)


type Groups = tuple[CPUSet, ...]
_NO_ID = {None, -1, 0xFFFF, 0xFFFFFFFF}  # the kernel's "no ID" value, also as an unsigned 16-bit and 32-bit number


@dataclass(frozen=True, slots=True)
class CPUGroups:
    """The online CPUs grouped at each topology level; None if the kernel does not report that level."""

    packages: Groups
    cores: Groups
    dies: Groups | None
    clusters: Groups | None


def read_cpu_groups(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], numa_nodes: Sequence[CPUSet]) -> CPUGroups:
    """Group the online CPUs by package, core, die and cluster.

    numa_nodes: the CPUs of each NUMA node.
    """
    packages = _group_by_package(sysfs, ids_by_cpu, numa_nodes)
    cores = _group_by_core(sysfs, ids_by_cpu, packages)
    return CPUGroups(
        packages, cores, _group_by_die(sysfs, ids_by_cpu, packages), _group_by_cluster(sysfs, ids_by_cpu, cores)
    )


def _package_key(ids: TopologyIds) -> tuple[int | None, int | None, int] | None:
    """Return the (drawer, book, package) IDs that identify a CPU's package; None if it has no package ID.

    On s390, package IDs repeat across books and drawers.
    """
    if ids.package_id is None or ids.package_id in _NO_ID:
        return None
    return (ids.drawer_id, ids.book_id, ids.package_id)


def _group_by_package(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], numa_nodes: Sequence[CPUSet]) -> Groups:
    online = CPUSet.of(ids_by_cpu)
    names = {cpu: name for cpu, facts in ids_by_cpu.items() if (name := _package_key(facts)) is not None}
    by_id = split_groups_by_key([CPUSet.of(names)], names) if names else ()
    by_siblings, unknown = read_sibling_groups(sysfs, ids_by_cpu, PACKAGE_SETS)
    if not names:
        return _sort_groups([*by_siblings, *([unknown] if unknown else [])])
    groups: list[CPUSet] = []
    for group in by_id:
        parts = [part for part in by_siblings if part <= group]
        if _is_per_node_package_id(group, parts, numa_nodes, ids_by_cpu):
            sysfs.notes.add(
                "physical_package_id is the same for several sockets of a NUMA node; using core_siblings instead", group
            )
            groups += parts
        else:
            groups.append(group)
    return _assign_cpus_without_package_id(sysfs, groups, online - CPUSet.of(names), by_siblings)


def _is_per_node_package_id(
    package_cpus: CPUSet,
    sibling_groups: Sequence[CPUSet],
    numa_nodes: Sequence[CPUSet],
    ids_by_cpu: Mapping[int, TopologyIds],
) -> bool:
    """Return whether a package ID actually identifies a NUMA node, as on some ia64 kernels.

    This is assumed if the package has exactly the CPUs of one NUMA node, and consists of several sibling sets with
    duplicate core IDs.
    """
    if (
        len(sibling_groups) < 2
        or union(sibling_groups) != package_cpus
        or len(numa_nodes) < 2
        or package_cpus not in numa_nodes
    ):
        return False
    core_ids = [{ids_by_cpu[cpu].core_id for cpu in part} for part in sibling_groups]
    return any(first & second for first, second in pairwise(core_ids))


def _assign_cpus_without_package_id(
    sysfs: Sysfs, packages: list[CPUSet], unassigned: CPUSet, sibling_groups: Groups
) -> Groups:
    """Assign each CPU without a package ID to the package of its sibling CPUs.

    If its siblings are unknown and the machine has only one package, the CPU is assigned to that package.
    """
    if not unassigned:
        return _sort_groups(packages)
    sysfs.notes.add("physical_package_id is missing for some CPUs; using core_siblings instead", unassigned)
    for siblings in sibling_groups:
        part = siblings & unassigned
        hosts = [index for index, group in enumerate(packages) if group & siblings]
        if part and len(hosts) == 1:
            packages[hosts[0]] |= part
        elif part:
            packages.append(part)
    if rest := unassigned - union(packages):
        if len(packages) == 1:
            packages[0] |= rest
        else:
            packages.append(rest)
    return _sort_groups(packages)


def _group_by_core(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], packages: Groups) -> Groups:
    """Group the CPUs into cores by their sibling sets, falling back to the package and core IDs.

    The fallback may treat two cores as one. This is safe, because both cores are then allocated to the same container.
    """
    cores, rest = read_sibling_groups(sysfs, ids_by_cpu, CORE_SETS)
    if not rest:
        return cores
    package = map_to_lowest_cpu(packages)
    keys: dict[int, object] = {}
    for cpu in rest:
        core_id = ids_by_cpu[cpu].core_id
        keys[cpu] = f"cpu{cpu}" if core_id in _NO_ID else (package[cpu], core_id)
    guessed = split_groups_by_key([rest], keys)
    if any(len(core) > 1 for core in guessed):
        sysfs.notes.add("no usable sibling list; CPUs with equal package and core_id are treated as one core", rest)
    else:
        sysfs.notes.add("no usable sibling list; each CPU is treated as a separate core", rest)
    return _sort_groups([*cores, *guessed])


def _group_by_die(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], packages: Groups) -> Groups | None:
    """Group the CPUs into dies by package ID and die ID, falling back to each die's CPU list.

    Both IDs are needed, because die IDs repeat across packages.
    """
    ids = {cpu: facts.die_id for cpu, facts in ids_by_cpu.items()}
    if all(die_id is None for die_id in ids.values()):
        return None
    if _NO_ID.isdisjoint(ids.values()):
        return split_groups_by_key(packages, ids)
    dies, rest = read_sibling_groups(sysfs, ids_by_cpu, DIE_SETS)
    return _sort_groups([*dies, *split_groups_by_key([rest], map_to_lowest_cpu(packages))]) if dies else None


def _group_by_cluster(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], cores: Groups) -> Groups | None:
    """Group the CPUs into clusters; None if there are no clusters or each is a single core.

    The CPU lists are used, because cluster IDs repeat across packages.
    """
    clusters, rest = read_sibling_groups(sysfs, ids_by_cpu, CLUSTER_SETS)
    if not clusters or rest or clusters == cores:
        return None
    return clusters


def _sort_groups(groups: Sequence[CPUSet]) -> Groups:
    return tuple(sorted((group for group in groups if group), key=min))

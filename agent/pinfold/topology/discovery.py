"""Builds the policies' machine model from the kernel's topology, and chooses the socket, core and uncore cache ids.

The kubelet gets these ids from cAdvisor (utils/sysinfo, info/v1 MachineInfo) and cm/cpumanager/topology. pinfold uses
the same ids if they are correct, because they determine the CPU selection order. It differs in three ways
(docs/reference/differences.md):

* Cores are identified by their sibling lists, not by (package, core_id).
* Uncore caches are identified by the CPUs that share them, even if a cache has no id or covers a whole NUMA node.
* Packages without a usable kernel id are supported.

Core types come from the PMU devices `cpu_core` and `cpu_atom` on Intel, from `cpu_capacity` on Arm, and from the hardware's
maximum frequency on AMD (`amd_pstate_max_freq`, or else `cpuinfo_max_freq`). A lowered `scaling_max_freq` therefore makes no
core type. No types are found if the driver reports one frequency for all cores.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from pinfold.model.cpuset import CPUSet, union
from pinfold.topology.hardware import HugePages, NUMANode, Topology, is_container_share
from pinfold.topology.machine import CPUTopology, Machine, RawCPU, discover

UNCORE_LEVEL = 3  # the lowest cache level at which cAdvisor and the kubelet treat a shared cache as an uncore cache
LOCAL_DISTANCE, REMOTE_DISTANCE = 10, 20  # the kernel's own defaults (include/linux/topology.h)
# Smaller differences in `cpu_capacity` also occur between cores of one type that have different maximum frequencies.
_MAX_EFFICIENCY_CAPACITY = 0.8  # relative to the highest capacity
# Zen 5c reaches about 0.65 of Zen 5's frequency. Preferred cores and stacked cache make a difference of a few percent.
_MAX_EFFICIENCY_FREQUENCY = 0.8
_BINARY_SUFFIXES = ("Ki", "Mi", "Gi", "Ti", "Pi")


def policy_machine(topology: Topology) -> Machine:
    """Build the machine model that the policies use.

    As in cAdvisor, CPUs whose NUMA node is offline are omitted, because they cannot be aligned to any node. If no NUMA
    node lists any CPU, none is omitted, because `topology` then assigns all CPUs to the lowest-numbered node.

    Memory that the kernel does not report counts as 0 bytes. In a system container, the container's memory is divided
    among the NUMA nodes in proportion to their size.
    """
    return Machine(
        topology=cpu_topology(topology),
        numa_memory=_memory_by_numa_node(topology),
        distances=_numa_distance_rows(topology),
        memory_bytes=topology.memory_bytes,
        isolated=topology.lists.isolated or CPUSet(),
        core_types=_cpus_by_core_type(topology),
        has_l3=bool(uncore_groups(topology)) or _is_each_package_in_one_l3(topology),
    )


def _is_each_package_in_one_l3(topology: Topology) -> bool:
    """Return whether sockets can stand in for L3 caches, as in a virtual machine whose cache spans its packages."""
    caches = [cache.cpus for cache in topology.llc if cache.level is not None and cache.level >= UNCORE_LEVEL]
    return all(any(package.cpus <= cpus for cpus in caches) for package in topology.packages)


def omit_cpus(topology: Topology, omitted: CPUSet) -> Topology:
    """Return a topology in which these CPUs belong to no NUMA node, so that `policy_machine` omits them."""
    cpus = tuple(replace(cpu, node=None) if cpu.id in omitted else cpu for cpu in topology.cpus)
    return replace(topology, cpus=cpus)


def _cpus_by_core_type(topology: Topology) -> Mapping[str, CPUSet]:
    """Return the CPUs of the performance cores and of the efficiency cores; empty unless both types are online.

    On Intel processors, each type has its own PMU device. Elsewhere, an efficiency core is one whose capacity is closer to
    the lowest than to the highest. If the capacities show no types, as on AMD processors, the maximum frequencies decide.
    """
    hybrid, online = topology.hybrid, topology.lists.online
    if hybrid is None:
        return {}
    efficiency = union(cpus for name, cpus in hybrid.pmu_groups if name != "cpu_core") & online
    if hybrid.capacities and not hybrid.pmu_groups:
        low, high = min(hybrid.capacities), max(hybrid.capacities)
        limit = min((low + high) / 2, high * _MAX_EFFICIENCY_CAPACITY)
        efficiency = CPUSet.of(cpu.id for cpu in topology.cpus if cpu.capacity is not None and cpu.capacity < limit)
    if hybrid.frequency_groups and not efficiency:
        _, efficiency = hybrid.frequency_groups[0]
    types = {"performance": online - efficiency, "efficiency": efficiency}
    return types if all(types.values()) else {}


def group_by_frequency(frequencies: Mapping[int, int], packages: Sequence[CPUSet]) -> tuple[tuple[int, CPUSet], ...]:
    """Return the slow cores and the fast cores, each with their highest frequency; empty if there are no such types.

    The types must be separated by one wide gap, because the ranking of preferred cores spreads frequencies in small
    steps. Every package must have both types, because a slower processor in another socket is not a core type.

    frequencies: the maximum frequency by CPU.
    """
    levels = sorted(set(frequencies.values()))
    gaps = [low for low, high in pairwise(levels) if low < high * _MAX_EFFICIENCY_FREQUENCY]
    if not gaps:
        return ()
    slow = CPUSet.of(cpu for cpu, frequency in frequencies.items() if frequency <= gaps[-1])
    fast = CPUSet.of(frequencies) - slow
    if not all(package & slow and package & fast for package in packages):
        return ()
    return (gaps[-1], slow), (levels[-1], fast)


def cpu_topology(topology: Topology) -> CPUTopology:
    """Return the topology of the online CPUs that belong to a NUMA node, in the kubelet's form."""
    sockets = socket_ids(topology)
    uncores = uncore_ids(topology)
    return discover(
        RawCPU(id=cpu.id, core=cpu.core, socket=sockets[cpu.package], numa=cpu.node, uncore=uncores.get(cpu.id))
        for cpu in topology.cpus
        if cpu.node is not None
    )


def socket_ids(topology: Topology) -> Mapping[int, int]:
    """Map each CPU package, identified by its lowest online CPU, to a socket ID.

    The socket ID is the kernel's `physical_package_id` if every package has a unique one. Otherwise it is the package's
    lowest online CPU. The kernel's IDs are missing or -1 on POWER and old arm64, and are not unique on s390.
    """
    ids = [package.id for package in topology.packages if package.id is not None and package.id >= 0]
    if len(set(ids)) == len(topology.packages) == len(ids):
        return {package.key: package_id for package, package_id in zip(topology.packages, ids, strict=True)}
    return {package.key: package.key for package in topology.packages}


def uncore_groups(topology: Topology) -> tuple[CPUSet, ...]:
    """Return the CPUs of each usable uncore cache: a last-level cache of level 3 or higher within one package.

    A cache that spans packages is ignored, because it is the kernel's guess for a device tree that lists no caches.
    A cache that covers only part of a core is also ignored, because it contradicts the SMT sibling lists.
    `uncore_ids` groups the remaining CPUs by package.
    """
    package = {cpu.id: cpu.package for cpu in topology.cpus}
    core = {cpu: siblings for siblings in topology.cores for cpu in siblings}
    return tuple(
        cache.cpus
        for cache in topology.llc
        if cache.level is not None
        and cache.level >= UNCORE_LEVEL
        and len({package[cpu] for cpu in cache.cpus}) == 1
        and all(core[cpu] <= cache.cpus for cpu in cache.cpus)
    )


def uncore_ids(topology: Topology) -> Mapping[int, int]:
    """Map each CPU to its uncore cache id.

    The result is empty if the machine has no uncore caches, in which case socket ids are used instead.

    The kernel's cache ids are used if they are unique and every CPU has one. Otherwise a cache's id is its lowest CPU
    number. In each package, the CPUs without an uncore cache share one negative id, so that
    prefer-align-cpus-by-uncorecache selects them last.
    """
    groups = uncore_groups(topology)
    if not groups:
        return {}
    ids = {cache.cpus: cache.id for cache in topology.llc}
    stated = [cache_id for group in groups if (cache_id := ids[group]) is not None]
    covered = sum(len(group) for group in groups) == len(topology.cpus)
    if covered and len(set(stated)) == len(groups):
        return {cpu: cache_id for group, cache_id in zip(groups, stated, strict=True) for cpu in group}
    named = {cpu: min(group) for group in groups for cpu in group}
    left: dict[int, int] = {}
    for cpu in topology.cpus:
        if cpu.id not in named:
            named[cpu.id] = left.setdefault(cpu.package, -1 - cpu.id)
    return named


def hugepages_name(size_kib: int) -> str:
    """Return the Kubernetes resource name for a hugepage size: "hugepages-2Mi" for 2048, "hugepages-64Ki" for 64.

    The size is a canonical quantity, with the largest binary suffix that leaves an integer.
    """
    amount, suffix = size_kib, 0
    while amount and amount % 1024 == 0 and suffix + 1 < len(_BINARY_SUFFIXES):
        amount //= 1024
        suffix += 1
    return f"hugepages-{amount}{_BINARY_SUFFIXES[suffix]}"


def free_hugepages(nodes: Mapping[int, Iterable[HugePages]]) -> dict[int, dict[str, int]]:
    """Return the free hugepage bytes by NUMA node and resource. A page size is omitted if its free count is unknown."""
    return {
        node: {
            hugepages_name(size.size_kib): size.free * size.size_kib * 1024 for size in sizes if size.free is not None
        }
        for node, sizes in nodes.items()
    }


def _memory_by_numa_node(topology: Topology) -> Mapping[int, Mapping[str, int]]:
    found = {node.id: _memory_capacity_of_numa_node(node) for node in topology.numa}
    total, on_nodes = topology.memory_bytes, sum(amounts["memory"] for amounts in found.values())
    if total is None or not is_container_share(total, on_nodes):
        return found
    return {node: {**amounts, "memory": amounts["memory"] * total // on_nodes} for node, amounts in found.items()}


def _memory_capacity_of_numa_node(node: NUMANode) -> Mapping[str, int]:
    return {
        "memory": node.memory_bytes or 0,
        **{hugepages_name(size.size_kib): _hugepage_bytes(size) for size in node.hugepages},
    }


def _hugepage_bytes(pages: HugePages) -> int:
    return (pages.nr or 0) * pages.size_kib * 1024


def _numa_distance_rows(topology: Topology) -> Mapping[int, tuple[int, ...]]:
    """Return each NUMA node's distances to all nodes, using the kernel's defaults if sysfs has no valid list for a node."""
    count = len(topology.numa)
    rows: dict[int, tuple[int, ...]] = {}
    for index, node in enumerate(topology.numa):
        row = node.distances
        if row is None or len(row) != count:
            row = tuple(LOCAL_DISTANCE if column == index else REMOTE_DISTANCE for column in range(count))
        rows[node.id] = row
    return rows

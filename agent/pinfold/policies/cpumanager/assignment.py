"""Selects CPUs from the free ones by the kubelet's rules: `take_cpus`.

Packed selection keeps the CPUs as close together as possible: whole sockets and NUMA nodes, whole uncore caches if
that option is set, whole cores, then single threads. Distributed selection takes an even share from each of several
NUMA nodes; balance.py computes the shares, and CPUs are packed within each node.

All sets in this module are CPU bitmasks. The size of an element (socket, NUMA node, cache, core) is that of its
actual sibling list. The kubelet uses machine-wide averages instead, so on machines with uneven cores or sockets it
can allocate CPUs that are in use.
Source: kubelet cm/cpumanager/cpu_assignment.go, takeByTopologyNUMAPacked and takeByTopologyNUMADistributed.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, zip_longest
from math import ceil

from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.balance import best_split
from pinfold.topology.machine import CPUTopology


@dataclass(frozen=True, slots=True)
class PickOptions:
    """The options for CPU selection, derived from those of the static policy."""

    distribute_across_numa: bool = False  # an even share from each of several NUMA nodes
    distribute_across_cores: bool = False  # take single threads by ascending id within a socket, instead of whole cores
    prefer_uncore: bool = False  # consider uncore caches before cores; packed selection only
    # the number of CPUs that are distributed as one unit: the SMT width with full-pcpus-only, else 1
    cpu_group_size: int = 1
    spread_by_topology: bool = False  # `distribute_across_cores` as in Kubernetes 1.38: one thread per core first


class NotEnoughCPUs(AgentError):  # noqa: N818 - a negative result, not a failure
    """Fewer CPUs are free than requested. The error message matches the kubelet's."""

    exit_status = 1
    hint = "request fewer CPUs, or wait for other pods to terminate"

    def __init__(self, requested: int, available: int) -> None:
        super().__init__(f"not enough cpus available to satisfy request: requested={requested}, available={available}")
        self.requested = requested
        self.available = available


def take_cpus(
    topology: CPUTopology, available: CPUSet, n: int, options: PickOptions, *, min_numa_nodes: int = 0
) -> CPUSet:
    """Select `n` of the available CPUs.

    min_numa_nodes: the minimum number of NUMA nodes to distribute the CPUs over, if an even split exists. Device
        affinity can require this (kubernetes/kubernetes#139430). With 0, as few nodes as possible are used, as in
        the kubelet.

    Raises NotEnoughCPUs if fewer than `n` CPUs are available.
    """
    free = available.mask & topology.all.mask
    if n <= 0:
        return CPUSet()
    if free.bit_count() < n:
        raise NotEnoughCPUs(n, free.bit_count())
    if options.distribute_across_numa:
        return CPUSet(_select_cpus_across_numa_nodes(topology, free, n, options, min_numa_nodes))
    return CPUSet(_select_packed_cpus(topology, free, n, options))


def _select_packed_cpus(topology: CPUTopology, free_cpus: int, cpu_count: int, options: PickOptions) -> int:
    """Select `cpu_count` CPUs as close together as possible: whole sockets, NUMA nodes and cores first, then single CPUs.

    free_cpus: the mask of free CPUs, which must contain at least `cpu_count` CPUs.
    """
    stages = [_take_whole_top_level_numa_nodes_or_sockets, _take_whole_second_level_numa_nodes_or_sockets]
    stages += [_take_cpus_by_uncore_cache] if options.prefer_uncore and not options.distribute_across_numa else []
    spread = _take_threads_across_cores if options.spread_by_topology else _take_threads_socket_by_socket
    stages += [spread] if options.distribute_across_cores else [_take_full_cores, _take_threads_core_by_core]
    picked = 0
    for stage in stages:
        taken = stage(topology, free_cpus, cpu_count)
        picked |= taken
        free_cpus &= ~taken
        cpu_count -= taken.bit_count()
        if not cpu_count:
            break
    return picked


# The stages of packed selection. Each takes the free CPUs and the number of CPUs still needed (at least 1), and
# returns its selection.


def _take_whole_top_level_numa_nodes_or_sockets(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    return _take_whole_free_cpu_groups(_sort_top_level_numa_nodes_or_sockets(topology, free_cpus), free_cpus, cpu_count)


def _take_whole_second_level_numa_nodes_or_sockets(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    return _take_whole_free_cpu_groups(
        _sort_second_level_numa_nodes_or_sockets(topology, free_cpus), free_cpus, cpu_count
    )


def _take_cpus_by_uncore_cache(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    """Select CPUs by uncore cache: first whole free caches, then the rest from one cache that can provide all of it.

    As in the kubelet, whole caches are taken only if `cpu_count` is at least the average cache size.
    CPUs without an uncore cache come last.
    The kubelet iterates over the caches repeatedly; one pass gives the same result, because the remaining count only
    decreases.
    """
    order = _sort_available_uncore_caches(topology, free_cpus)
    if topology.without_uncore:
        order.sort(key=topology.without_uncore.__contains__)
    caches = (uncore for uncore in order if uncore not in topology.without_uncore)
    taken = _take_whole_free_cpu_groups(caches, free_cpus, cpu_count) if cpu_count >= topology.cpus_per_uncore else 0
    free_cpus, cpu_count = free_cpus & ~taken, cpu_count - taken.bit_count()
    for uncore in order if cpu_count else ():
        part = _take_cpus_from_one_uncore_cache(topology.cores_of[uncore], free_cpus, cpu_count)
        if part:
            return taken | part
    return taken


def _take_full_cores(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    return _take_whole_free_cpu_groups(_sort_available_cores(topology, free_cpus), free_cpus, cpu_count)


def _take_threads_core_by_core(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    return _take_individual_cpus(_sort_available_cores(topology, free_cpus), free_cpus, cpu_count)


def _take_threads_socket_by_socket(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    return _take_individual_cpus(_sort_available_sockets(topology, free_cpus), free_cpus, cpu_count)


def _take_threads_across_cores(topology: CPUTopology, free_cpus: int, cpu_count: int) -> int:
    """Select CPUs spread across physical cores (kubernetes/kubernetes#140766).

    Within each socket, one free thread is taken from every core before any core provides a second thread.
    """

    def interleave_core_threads(socket: int) -> Iterator[int]:
        loose = (core & free_cpus for _, core in sorted(topology.core_masks.items()) if core & socket & free_cpus)
        rounds = zip_longest(*(CPUSet(core) for core in sorted(loose, key=int.bit_count)))
        return (1 << cpu for cpus in rounds for cpu in cpus if cpu is not None)

    return _take_individual_cpus(
        (*interleave_core_threads(socket) for socket in _sort_available_sockets(topology, free_cpus)),
        free_cpus,
        cpu_count,
    )


def _take_whole_free_cpu_groups(cpu_groups: Iterable[int], free_cpus: int, cpu_count: int) -> int:
    """Select entirely free sockets, NUMA nodes, caches or cores, taking at most `cpu_count` CPUs in total."""
    taken = 0
    for element in cpu_groups:
        if element & ~free_cpus:
            continue
        size = element.bit_count()
        if size <= cpu_count:
            taken |= element
            free_cpus &= ~element
            cpu_count -= size
            if not cpu_count:
                break
    return taken


def _take_individual_cpus(cpu_groups: Iterable[int], free_cpus: int, cpu_count: int) -> int:
    """Select `cpu_count` free CPUs from the given cores or sockets in order, taking the lowest CPU ids first within each."""
    taken = 0
    for element in cpu_groups:
        loose = element & free_cpus & ~taken
        count = loose.bit_count()
        if count >= cpu_count:
            return taken | _lowest_numbered_cpus(loose, cpu_count)
        taken |= loose
        cpu_count -= count
    return taken


def _lowest_numbered_cpus(mask: int, count: int) -> int:
    """Return the `count` lowest-numbered CPUs of a CPU mask."""
    taken = 0
    for _ in range(count):
        low = mask & -mask
        taken |= low
        mask ^= low
    return taken


def _take_cpus_from_one_uncore_cache(cores: Iterable[int], free_cpus: int, cpu_count: int) -> int:
    """Select exactly `cpu_count` CPUs from one uncore cache, in core order. Return 0 if there is no exact fit.

    An odd request may take only part of the last core, so that it still fits in one cache
    (kubernetes/kubernetes#131850).
    """
    part = threads = 0
    for core in cores:
        if threads >= cpu_count:
            break
        if core & free_cpus:
            part |= core & free_cpus
            threads += core.bit_count()
    count = part.bit_count()
    if cpu_count % 2 and count == cpu_count + 1:
        part ^= 1 << part.bit_length() - 1
        count -= 1
    return part if count == cpu_count else 0


# CPU groups are ordered by fewest free CPUs first, so that large free groups are not fragmented.


def _sort_by_fewest_free_cpus(masks: Iterable[int], free: int, within: int = -1) -> list[int]:
    """Sort CPU groups (sockets, NUMA nodes, caches or cores) by their number of free CPUs, fewest first.

    Ties keep their order (ascending id).

    within: a CPU mask that filters the groups. Only groups with a free CPU in this mask are returned.
    """
    return sorted((mask for mask in masks if mask & free & within), key=lambda mask: (mask & free).bit_count())


def _sort_top_level_numa_nodes_or_sockets(topology: CPUTopology, free_cpus: int) -> list[int]:
    return _sort_by_fewest_free_cpus(topology.outer_masks, free_cpus)


def _sort_second_level_numa_nodes_or_sockets(topology: CPUTopology, free_cpus: int) -> list[int]:
    inner_of = topology.inner_of
    return [
        *_sort_by_fewest_free_cpus(inner_of[outer], free_cpus, outer)
        for outer in _sort_top_level_numa_nodes_or_sockets(topology, free_cpus)
    ]


def _sort_available_numa_nodes(topology: CPUTopology, free: int) -> list[int]:
    return (
        _sort_top_level_numa_nodes_or_sockets(topology, free)
        if topology.numa_is_outer
        else _sort_second_level_numa_nodes_or_sockets(topology, free)
    )


def _sort_available_sockets(topology: CPUTopology, free_cpus: int) -> list[int]:
    return (
        _sort_second_level_numa_nodes_or_sockets(topology, free_cpus)
        if topology.numa_is_outer
        else _sort_top_level_numa_nodes_or_sockets(topology, free_cpus)
    )


def _sort_available_cores(topology: CPUTopology, free_cpus: int) -> Iterable[int]:
    cores_of = topology.cores_of
    return (
        *_sort_by_fewest_free_cpus(cores_of[inner], free_cpus, inner)
        for inner in _sort_second_level_numa_nodes_or_sockets(topology, free_cpus)
    )


def _sort_available_uncore_caches(topology: CPUTopology, free_cpus: int) -> list[int]:
    uncores_of = topology.uncores_of
    return [
        *_sort_by_fewest_free_cpus(uncores_of[numa], free_cpus, numa)
        for numa in _sort_available_numa_nodes(topology, free_cpus)
    ]


def _select_cpus_across_numa_nodes(
    topology: CPUTopology, free_cpus: int, cpu_count: int, options: PickOptions, min_numa_nodes: int
) -> int:
    """Distribute `cpu_count` CPUs evenly across as few NUMA nodes as possible, in whole CPU groups.

    A CPU group is one core with full-pcpus-only, and otherwise one CPU.
    Falls back to packed selection if `cpu_count` is not a multiple of the group size, or if no even split exists.

    free_cpus: the mask of free CPUs, which must contain at least `cpu_count` CPUs.
    min_numa_nodes: the number of NUMA nodes to try first. Larger numbers are tried next, then smaller ones.
    """
    group_size = options.cpu_group_size
    if cpu_count % group_size == 0:
        groups = cpu_count // group_size
        nodes = list(
            dict.fromkeys(_sort_available_numa_nodes(topology, free_cpus))
        )  # a node that spans two sockets is listed for both
        counts = [(node & free_cpus).bit_count() for node in nodes]
        for width in _numa_node_counts_to_try(topology, len(nodes), groups, group_size, min_numa_nodes):
            split = best_split(counts, width, groups, group_size)
            if split is not None:
                per_node = zip(nodes, split, strict=True)
                return _take_cpus_from_each_numa_node(topology, free_cpus, per_node, groups // width, options)
    return _select_packed_cpus(topology, free_cpus, cpu_count, options)


def _numa_node_counts_to_try(
    topology: CPUTopology, numa_node_count: int, group_count: int, group_size: int, min_numa_nodes: int
) -> Iterable[int]:
    """Return the NUMA node counts to try for a distributed allocation, in order of preference.

    The smallest count is the request divided by the average node size. The largest count is one node per CPU group.
    Counts of at least `min_numa_nodes` come first, in ascending order. The rest follow in descending order.
    """
    groups_per_node = ceil(ceil(topology.num_cpus / group_size) / len(topology.numa_masks))
    least = ceil(group_count / groups_per_node)
    most = min(group_count, numa_node_count)
    floor = max(least, min(min_numa_nodes, most))
    return chain(range(floor, most + 1), range(floor - 1, least - 1, -1))


def _take_cpus_from_each_numa_node(
    topology: CPUTopology,
    free_cpus: int,
    groups_by_node: Iterable[tuple[int, int]],
    even_share: int,
    options: PickOptions,
) -> int:
    """Select CPUs from each NUMA node: first its even share, then any additional CPU groups one by one.

    groups_by_node: for each NUMA node, its CPU mask and the number of CPU groups to take from it.
    """
    taken = 0
    for node, groups in groups_by_node:
        if not groups:
            continue
        rest = node & free_cpus
        for count in (even_share, *[1] * (groups - even_share)):
            cpus = _select_packed_cpus(topology, rest, count * options.cpu_group_size, options)
            rest &= ~cpus
            taken |= cpus
    return taken

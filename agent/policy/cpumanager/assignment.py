"""Picks CPUs out of free ones by the kubelet's rules: `take_cpus`.

Packed, CPUs lie as close together as can be: whole sockets and NUMA nodes, whole uncore caches where that is asked for,
whole cores, single threads. Distributed, each of several NUMA nodes gives an even share; how large the shares are is
decided in balance.py, and inside a node CPUs are packed.

All sets are bitmasks of CPUs here. An element (socket, NUMA node, cache, core) has the size of its real sibling list. The
kubelet compares with machine-wide averages, and on machines with uneven cores or sockets it hands out CPUs that are in use.
Source: kubelet cm/cpumanager/cpu_assignment.go, takeByTopologyNUMAPacked and takeByTopologyNUMADistributed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, zip_longest
from math import ceil

from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.machine import CPUTopology
from agent.policy.cpumanager.balance import best_split


@dataclass(frozen=True, slots=True)
class PickOptions:
    """How CPUs are picked. Each field follows from the options of the static policy."""

    distribute_across_numa: bool = False  # an even share from each of several NUMA nodes
    distribute_across_cores: bool = False  # no whole cores: single threads by ascending id inside a socket
    prefer_uncore: bool = False  # look at uncore caches before cores; packed only
    cpu_group_size: int = 1  # CPUs that stay together when distributing: the SMT width with full-pcpus-only, else 1
    spread_by_topology: bool = (
        False  # `distribute_across_cores` as since Kubernetes 1.38: one thread of each core first
    )


class NotEnoughCPUs(AgentError):  # noqa: N818 - the answer is no; nothing broke
    """Fewer CPUs are free than requested. The text is the kubelet's."""

    exit_status = 1
    hint = "request fewer CPUs, or wait until other pods end"

    def __init__(self, requested: int, available: int) -> None:
        super().__init__(f"not enough cpus available to satisfy request: requested={requested}, available={available}")


def take_cpus(
    topology: CPUTopology, available: CPUSet, n: int, options: PickOptions, *, min_numa_nodes: int = 0
) -> CPUSet:
    """Pick n of the available CPUs.

    min_numa_nodes: distribute over at least this many NUMA nodes where they can share evenly; what a mask forced by devices
    asks for (kubernetes/kubernetes#139430). 0 is the kubelet's rule: as few as possible.
    Raises NotEnoughCPUs where fewer than n CPUs of the machine are available.
    """
    free = available.mask & topology.all.mask
    if n <= 0:
        return CPUSet()
    if free.bit_count() < n:
        raise NotEnoughCPUs(n, free.bit_count())
    if options.distribute_across_numa:
        return CPUSet(_pick_distributed(topology, free, n, options, min_numa_nodes))
    return CPUSet(_pick_packed(topology, free, n, options))


def _pick_packed(topology: CPUTopology, free: int, need: int, options: PickOptions) -> int:
    """`need` CPUs out of `free`, which holds at least as many: whole elements first, large to small, then single CPUs."""
    stages = [_whole_outer, _whole_inner]
    stages += [_uncores] if options.prefer_uncore and not options.distribute_across_numa else []
    spread = _threads_across_cores if options.spread_by_topology else _threads_by_socket
    stages += [spread] if options.distribute_across_cores else [_whole_cores, _threads_by_core]
    picked = 0
    for stage in stages:
        taken = stage(topology, free, need)
        picked |= taken
        free &= ~taken
        need -= taken.bit_count()
        if not need:
            break
    return picked


# The stages of a packed pick. Each gets what is still free and still needed, at least one CPU, and returns what it takes.


def _whole_outer(topology: CPUTopology, free: int, need: int) -> int:
    return _take_whole(_outer_order(topology, free), free, need)


def _whole_inner(topology: CPUTopology, free: int, need: int) -> int:
    return _take_whole(_inner_order(topology, free), free, need)


def _uncores(topology: CPUTopology, free: int, need: int) -> int:
    """Whole free caches where at least an average cache is needed, then the rest from one cache if it comes out even.

    CPUs that are below no cache come last. The average is only the kubelet's threshold for looking at whole caches. The kubelet
    looks at whole caches again for every cache it visits; those that did not fit the first time never fit later.
    """
    order = _uncore_order(topology, free)
    if topology.without_uncore:
        order.sort(key=topology.without_uncore.__contains__)
    caches = (uncore for uncore in order if uncore not in topology.without_uncore)
    taken = _take_whole(caches, free, need) if need >= topology.cpus_per_uncore else 0
    free, need = free & ~taken, need - taken.bit_count()
    for uncore in order if need else ():
        part = _part_of_uncore(topology.cores_of[uncore], free, need)
        if part:
            return taken | part
    return taken


def _whole_cores(topology: CPUTopology, free: int, need: int) -> int:
    return _take_whole(_core_order(topology, free), free, need)


def _threads_by_core(topology: CPUTopology, free: int, need: int) -> int:
    return _take_single(_core_order(topology, free), free, need)


def _threads_by_socket(topology: CPUTopology, free: int, need: int) -> int:
    return _take_single(_socket_order(topology, free), free, need)


def _threads_across_cores(topology: CPUTopology, free: int, need: int) -> int:
    """Socket by socket: the first free thread of every core, then the second (kubernetes/kubernetes#140766)."""

    def threads(socket: int) -> Iterator[int]:
        loose = (core & free for _, core in sorted(topology.core_masks.items()) if core & socket & free)
        rounds = zip_longest(*(CPUSet(core) for core in sorted(loose, key=int.bit_count)))
        return (1 << cpu for cpus in rounds for cpu in cpus if cpu is not None)

    return _take_single((cpu for socket in _socket_order(topology, free) for cpu in threads(socket)), free, need)


def _take_whole(elements: Iterable[int], free: int, need: int) -> int:
    """The elements that are entirely free and still needed in full, in the order given; smaller later ones may fit."""
    taken = 0
    for element in elements:
        if element & ~free:
            continue
        size = element.bit_count()
        if size <= need:
            taken |= element
            free &= ~element
            need -= size
            if not need:
                break
    return taken


def _take_single(elements: Iterable[int], free: int, need: int) -> int:
    """Single CPUs: the free ones of each element, ascending, element after element."""
    taken = 0
    for element in elements:
        loose = element & free & ~taken
        count = loose.bit_count()
        if count >= need:
            return taken | _lowest(loose, need)
        taken |= loose
        need -= count
    return taken


def _lowest(mask: int, count: int) -> int:
    """The lowest `count` CPUs of a mask."""
    taken = 0
    for _ in range(count):
        low = mask & -mask
        taken |= low
        mask ^= low
    return taken


def _part_of_uncore(cores: Iterable[int], free: int, need: int) -> int:
    """The free CPUs of the first cores of a cache whose threads would cover the need; nothing unless they are exactly enough.

    For an odd need one CPU too many is fine, the last one is left: so an odd request stays in one cache too
    (kubernetes/kubernetes#131850).
    """
    part = threads = 0
    for core in cores:
        if threads >= need:
            break
        if core & free:
            part |= core & free
            threads += core.bit_count()
    count = part.bit_count()
    if need % 2 and count == need + 1:
        part ^= 1 << part.bit_length() - 1
        count -= 1
    return part if count == need else 0


# The order in which elements are looked at: those with the fewest free CPUs first, so that large free ones stay whole.


def _best_fit(masks: Iterable[int], free: int, within: int = -1) -> list[int]:
    """The elements with free CPUs, those with the fewest free CPUs first, then in the order given (ascending id).

    within: the outer element they are listed for; an element without free CPUs inside it is left out.
    """
    return sorted((mask for mask in masks if mask & free & within), key=lambda mask: (mask & free).bit_count())


def _outer_order(topology: CPUTopology, free: int) -> list[int]:
    return _best_fit(topology.outer_masks, free)


def _inner_order(topology: CPUTopology, free: int) -> list[int]:
    inner_of = topology.inner_of
    return [inner for outer in _outer_order(topology, free) for inner in _best_fit(inner_of[outer], free, outer)]


def _numa_order(topology: CPUTopology, free: int) -> list[int]:
    return _outer_order(topology, free) if topology.numa_is_outer else _inner_order(topology, free)


def _socket_order(topology: CPUTopology, free: int) -> list[int]:
    return _inner_order(topology, free) if topology.numa_is_outer else _outer_order(topology, free)


def _core_order(topology: CPUTopology, free: int) -> Iterable[int]:
    cores_of = topology.cores_of
    return (core for inner in _inner_order(topology, free) for core in _best_fit(cores_of[inner], free, inner))


def _uncore_order(topology: CPUTopology, free: int) -> list[int]:
    uncores_of = topology.uncores_of
    return [uncore for numa in _numa_order(topology, free) for uncore in _best_fit(uncores_of[numa], free, numa)]


def _pick_distributed(topology: CPUTopology, free: int, need: int, options: PickOptions, min_numa_nodes: int) -> int:
    """`need` CPUs out of `free`, which holds at least as many, in whole groups, from as few nodes as can share evenly.

    min_numa_nodes: the fewest nodes to begin with; where no so many can share evenly, the most that can. Packed where the need
    is no multiple of the group or where no number of nodes works.
    """
    group_size = options.cpu_group_size
    if need % group_size == 0:
        groups = need // group_size
        nodes = list(dict.fromkeys(_numa_order(topology, free)))  # one that lies in two sockets is listed for both
        counts = [(node & free).bit_count() for node in nodes]
        for width in _widths(topology, len(nodes), groups, group_size, min_numa_nodes):
            split = best_split(counts, width, groups, group_size)
            if split is not None:
                per_node = zip(nodes, split, strict=True)
                return _take_split(topology, free, per_node, groups // width, options)
    return _pick_packed(topology, free, need, options)


def _widths(topology: CPUTopology, nodes: int, groups: int, group_size: int, min_numa_nodes: int) -> Iterable[int]:
    """The numbers of nodes to try: from what an average node would hold when empty, up to one group per node.

    Starts at min_numa_nodes instead where that is more; the smaller ones follow then, from large to small.
    """
    groups_per_node = ceil(ceil(topology.num_cpus / group_size) / len(topology.numa_masks))
    least = ceil(groups / groups_per_node)
    most = min(groups, nodes)
    floor = max(least, min(min_numa_nodes, most))
    return chain(range(floor, most + 1), range(floor - 1, least - 1, -1))


def _take_split(
    topology: CPUTopology, free: int, split: Iterable[tuple[int, int]], share: int, options: PickOptions
) -> int:
    """From each node its even share at once, then what it gives beyond that group by group. split: (node, groups)."""
    taken = 0
    for node, groups in split:
        if not groups:
            continue
        rest = node & free
        for count in (share, *[1] * (groups - share)):
            cpus = _pick_packed(topology, rest, count * options.cpu_group_size, options)
            rest &= ~cpus
            taken |= cpus
    return taken

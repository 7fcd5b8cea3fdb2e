"""Divides a cpuset among the NUMA nodes of its devices: 40 CPUs for 4 + 4 GPUs give 20 on each node.

`count_by_region` decides how many CPUs go where, for admissions, resizes and repairs, on the NUMA nodes that node_choice.py has
chosen. The kubelet's algorithm then chooses the CPUs within each region.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, bits, union, union_of
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.cpumanager.growth import grow, shrink, with_held_siblings
from pinfold.policies.cpumanager.node_choice import Anchors, choose_nodes, is_spread_evenly, limit_to_fewest_sockets
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes
from pinfold.policies.rejection import SMTAlignmentError


@dataclass(frozen=True, slots=True)
class Division:
    """Where the CPUs of a container, or of a pod, belong. The regions are disjoint, and consist of whole NUMA nodes."""

    anchors: Anchors
    gpus: Mapping[CPUSet, int] = frozendict()  # the regions that have its GPUs, and how many
    others: tuple[CPUSet, ...] = ()  # the rest of the machine: first beside its other devices, then by distance

    @property
    def local(self) -> CPUSet:
        """The CPUs beside its GPUs or, without any, beside its other devices."""
        return union(self.gpus) or self.others[0]


def count_by_region(
    manager: CPUManager, division: Division, free: CPUSet, held: CPUSet, total: int
) -> dict[CPUSet, int] | None:
    """Return the CPUs in each region after `held` has grown to `total`; None if the free cores do not add up to that.

    The next core goes to the region with the fewest CPUs per GPU. If none of those has room, it goes to the first other one.
    With `distribute-cpus-across-numa`, the next CPU goes to the NUMA node that has the fewest.
    """
    in_order = choose_nodes(manager, division.anchors, free, held, total)
    weights, is_even = division.gpus, is_spread_evenly(manager, division.anchors, union_of(in_order))
    regions = [*weights, *(cpus_of_numa_nodes(manager, nodes) - union(weights) for nodes in in_order)]
    if is_even:
        regions = [cpus_of_numa_nodes(manager, 1 << node) for nodes in in_order for node in bits(nodes)]
        weights = dict.fromkeys(regions, 1)
    counts = {region: len(held & region) for region in regions}
    cores = {region: _list_core_sizes(manager, free & region, held) for region in counts}
    if is_even and not manager.options.full_pcpus_only:
        cores = {region: [1] * len(free & region) for region in counts}
    missing = total - len(held)
    while missing > 0:
        for sizes in cores.values():
            while manager.options.full_pcpus_only and sizes and sizes[-1] > missing:
                sizes.pop()
        with_room = [region for region in counts if cores[region]]
        if not with_room:
            return None
        weighted = [region for region in with_room if region in weights]
        chosen = min(weighted, key=lambda own: (counts[own] / weights[own], -weights[own]), default=with_room[0])
        size = min(cores[chosen].pop(), missing)
        counts[chosen] += size
        missing -= size
    return counts


def _list_core_sizes(manager: CPUManager, free: CPUSet, held: CPUSet) -> list[int]:
    """Return the free threads of each core. The best core is last: one that is partly held, or else the largest."""
    cores = [core for core in manager.topology.core_masks.values() if core & free.mask]
    ranked = sorted((bool(core & held.mask), (core & free.mask).bit_count()) for core in cores)
    return [size for _, size in ranked]


def grow_divided(manager: CPUManager, division: Division, free: CPUSet, held: CPUSet, total: int) -> CPUSet | None:
    """Grow a cpuset, which may be empty, to `total` CPUs; None if they are not free, or do not make whole cores."""
    free = manager.usable(free - manager.reserved - held)
    counts = count_by_region(manager, division, free, held, total)
    if counts is None:
        return None
    for region, count in counts.items():
        if count > len(own := held & region):
            grown = _grow_within(manager, _narrow(manager, division, free & region, own, count), own, count)
            if grown is None:
                return None
            held |= grown
    online = held & manager.topology.all
    return held if manager.usable(online) == online else None


def _grow_within(manager: CPUManager, free: CPUSet, held: CPUSet, total: int) -> CPUSet | None:
    """Grow a cpuset by the kubelet's algorithm; None if the free cores do not add up to `total`."""
    try:
        return grow(
            replace(manager, searches_cores=manager.allocates_uneven_cores), free, held, total - len(held), None
        )
    except SMTAlignmentError:
        return None


def _narrow(manager: CPUManager, division: Division, free: CPUSet, held: CPUSet, total: int) -> CPUSet:
    """Return the free CPUs that one region needs. The rule for the whole cpuset also applies beside each GPU."""
    gpus = {nodes: n for nodes, n in division.anchors.gpus.items() if free & cpus_of_numa_nodes(manager, nodes)}
    if gpus:
        nodes = choose_nodes(manager, replace(division.anchors, gpus=gpus), free, held, total)
        free &= cpus_of_numa_nodes(manager, union_of(nodes))
    return limit_to_fewest_sockets(manager, division.anchors, free, held, total - len(held))


def grow_slice(manager: CPUManager, division: Division, free: CPUSet, held: CPUSet, total: int) -> CPUSet | None:
    """Return the result of `grow_divided` within a pod-level allocation, whose slices can share a core."""
    return grow_divided(with_any_threads(manager), division, free, held, total)


def with_any_threads(manager: CPUManager) -> CPUManager:
    """Return the manager without full-pcpus-only."""
    return replace(manager, options=replace(manager.options, full_pcpus_only=False))


def grow_like(manager: CPUManager, model: CPUSet, pools: Sequence[CPUSet], held: CPUSet, most: int) -> CPUSet:
    """Grow a cpuset until it has as many CPUs on each NUMA node as `model`, or `most` in all.

    With full-pcpus-only, each number is rounded up. The largest part bears any shortage.

    pools: the free CPUs, best first.
    """
    for node in sorted(map(CPUSet, manager.topology.numa_masks.values()), key=lambda node: len(node & model)):
        wanted = len(model & node)
        wanted += -wanted % manager.allocation_granularity
        for pool in pools if wanted else ():
            own = held & node
            room = manager.usable((pool & node) - held - manager.reserved)
            count = min(wanted - len(own), len(room), most - len(held))
            if count > 0:
                held |= _grow_within(manager, room, own, len(own) + count) or own
    return held


def shrink_divided(
    manager: CPUManager, division: Division, held: CPUSet, first: CPUSet, total: int, preferred: Sequence[CPUSet]
) -> CPUSet | None:
    """Shrink a cpuset as `shrink` does, but region by region; None if its usable cores do not add up to `total`."""
    manager = replace(manager, searches_cores=manager.allocates_uneven_cores)
    kept = with_held_siblings(manager, first & held, held)
    spare = manager.usable(held - kept - manager.reserved)
    counts = count_by_region(manager, division, spare, kept, total)
    if counts is None or len(kept) > total:
        return None
    try:
        for region, count in counts.items():
            own = kept & region
            candidates = own | _narrow(manager, division, spare & region, own, count)
            kept |= shrink(manager, candidates, kept, count, preferred=preferred)
    except NotEnoughCPUs, SMTAlignmentError:
        return None
    return kept

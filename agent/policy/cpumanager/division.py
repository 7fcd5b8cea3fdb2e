"""Divides a cpuset among the NUMA nodes of its devices: 40 CPUs for 4 + 4 GPUs give 20 on each node.

`count_by_region` decides how many CPUs go where, for admissions, resizes and repairs. The kubelet's algorithm then chooses the
CPUs within each region.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from agent.model.cpuset import CPUSet, union
from agent.policy.cpumanager.assignment import NotEnoughCPUs
from agent.policy.cpumanager.growth import grow, shrink, with_held_siblings
from agent.policy.cpumanager.static import CPUManager
from agent.policy.refusal import SMTAlignmentError


@dataclass(frozen=True, slots=True)
class Division:
    """Where the CPUs of a container, or of a pod, belong. The regions are disjoint, and consist of whole NUMA nodes."""

    gpus: Mapping[CPUSet, int]  # the regions that have its GPUs, and how many
    others: tuple[CPUSet, ...]  # the rest of the machine: first beside its other devices, then by distance

    @property
    def local(self) -> CPUSet:
        """The CPUs beside its GPUs or, without any, beside its other devices."""
        return union(self.gpus) or self.others[0]


def count_by_region(
    manager: CPUManager, division: Division, free: CPUSet, held: CPUSet, total: int
) -> dict[CPUSet, int] | None:
    """Return the CPUs in each region after `held` has grown to `total`; None if the free cores do not add up to that.

    The next core goes to the region with the fewest CPUs per GPU. If none of those has room, it goes to the nearest other one.
    """
    gpus = division.gpus
    counts = {region: len(held & region) for region in (*gpus, *division.others)}
    cores = {region: _list_core_sizes(manager, free & region, held) for region in counts}
    missing = total - len(held)
    while missing > 0:
        for sizes in cores.values():
            while manager.options.full_pcpus_only and sizes and sizes[-1] > missing:
                sizes.pop()
        with_room = [region for region in counts if cores[region]]
        if not with_room:
            return None
        beside_gpus = [region for region in with_room if region in gpus]
        chosen = min(beside_gpus, key=lambda own: (counts[own] / gpus[own], -gpus[own]), default=with_room[0])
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
    manager = replace(manager, searches_cores=manager.allocates_uneven_cores)
    free = manager.usable(free - manager.reserved - held)
    counts = count_by_region(manager, division, free, held, total)
    if counts is None:
        return None
    for region, count in counts.items():
        own = held & region
        if count > len(own):
            pool = free & region if own else _narrow_to_one_node(manager, free & region, count)
            try:
                held |= grow(manager, pool, own, count - len(own), None)
            except SMTAlignmentError:
                return None
    online = held & manager.topology.all
    return held if manager.usable(online) == online else None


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
                held |= grow_divided(manager, Division({}, (node,)), room, own, len(own) + count) or own
    return held


def _narrow_to_one_node(manager: CPUManager, free: CPUSet, count: int) -> CPUSet:
    """Return the free CPUs of the fullest NUMA node that has enough, or else all of them."""
    by_node = [free & CPUSet(mask) for mask in manager.topology.numa_masks.values()]
    return min((cpus for cpus in by_node if len(cpus) >= count), key=len, default=free)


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
            kept |= shrink(manager, (kept | spare) & region, kept, count, preferred=preferred)
    except (NotEnoughCPUs, SMTAlignmentError):
        return None
    return kept

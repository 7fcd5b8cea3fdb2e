"""Resizes a set of exclusive CPUs: `grow` adds CPUs, and `shrink` removes some.

Scaling up keeps all current CPUs, and scaling down prefers the initial allocation. New CPUs are chosen
by the admission rules, which gives the best alignment possible without moving the container.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, take_cpus
from pinfold.policies.cpumanager.static import (
    CPUManager,
    affine_cpus,
    allocate,
    check_whole_cores,
    numa_nodes_of,
)
from pinfold.policies.cpumanager.whole_cores import CoreRequest, take_whole_cores
from pinfold.policies.rejection import SMTAlignmentError


def grow(
    manager: CPUManager,
    free: CPUSet,
    held: CPUSet,
    count: int,
    affinity: NodeMask | None,
    *,
    later: Sequence[CoreRequest] = (),
) -> CPUSet:
    """Add `count` free CPUs to a cpuset, preferring CPUs within the NUMA affinity, and return the enlarged cpuset.

    If a new allocation of the enlarged size would include all current CPUs, that allocation is returned. Reserved CPUs
    are never added.

    held: the current cpuset.
    later: with `searches_cores`, the CPUs that other containers need from `free` afterwards.

    Raises NotEnoughCPUs or SMTAlignmentError.
    """
    if count <= 0:
        return held
    if offline := held - manager.topology.all:  # they stay allocated until a repair
        return offline | grow(manager, free, held - offline, count, affinity, later=later)
    usable = manager.usable((free & manager.topology.all) - manager.reserved - held)
    if len(usable) < count:
        raise NotEnoughCPUs(count, len(usable))
    grown = _choose_enlarged_cpuset(manager, usable, held, count, affinity)
    if manager.searches_cores:
        requests = [CoreRequest(count, usable), *(replace(each, pool=usable) for each in later)]
        grown = _search_additional_cores(manager, usable, held, requests, affinity, grown)
    check_whole_cores(manager, grown)
    return grown


def _search_additional_cores(
    manager: CPUManager,
    usable: CPUSet,
    held: CPUSet,
    requests: Sequence[CoreRequest],
    affinity: NodeMask | None,
    usual: CPUSet,
) -> CPUSet:
    """Return `held` plus the nearest whole cores that satisfy the first request, or `usual` if there are none."""
    aligned = usable if affinity is None else affine_cpus(manager, affinity)
    regions = list(_candidate_cpusets_nearest_first(manager, usable, held, affinity))
    added = take_whole_cores(manager.topology, usable, requests, aligned, regions, lambda _: [aligned, usual, *regions])
    return usual if added is None else held | added


def _choose_enlarged_cpuset(
    manager: CPUManager, usable_cpus: CPUSet, current_cpus: CPUSet, additional_count: int, affinity: NodeMask | None
) -> CPUSet:
    ideal = _simulate_fresh_allocation(manager, usable_cpus, current_cpus, additional_count, affinity)
    if ideal is not None and current_cpus <= ideal:
        return ideal
    if ideal is not None and manager.options.distribute_across_numa:
        spread = _add_cpus_per_numa_node(manager, usable_cpus, current_cpus, ideal)
        if spread is not None:
            return spread
    return current_cpus | _take_nearest_cpus(manager, usable_cpus, current_cpus, additional_count, affinity)


def shrink(manager: CPUManager, held: CPUSet, first: CPUSet, total: int, *, preferred: Sequence[CPUSet] = ()) -> CPUSet:
    """Shrink a cpuset to `total` CPUs, keeping the CPUs `first`.

    Among the other CPUs, the preferred ones are kept first, and then those on the NUMA nodes of `first`.

    held: the current cpuset.
    first: the CPUs that must be kept. CPUs that have gone offline are ignored.
    preferred: sets of CPUs, best first.
    """
    if total >= len(held):
        return held

    def extend(kept: CPUSet, region: CPUSet) -> CPUSet:
        free = manager.usable((held & region) - kept - manager.reserved)
        if len(free) <= total - len(kept):
            return kept | free
        return grow(manager, free, kept, total - len(kept), numa_nodes_of(manager.topology, kept))

    kept = with_held_siblings(manager, first & held, held)
    if len(kept) > total:
        kept = first & held
    best = kept
    with suppress(SMTAlignmentError):  # with cores of different sizes, the preferred ones may not add up to `total`
        for region in preferred:
            best = extend(best, region)
        if len(best) == total:
            return best
    return grow(manager, held - kept, kept, total - len(kept), numa_nodes_of(manager.topology, kept))


def with_held_siblings(manager: CPUManager, cpus: CPUSet, held: CPUSet) -> CPUSet:
    """Return what must remain of `held` so that it keeps `cpus`. With full-pcpus-only, that includes their SMT siblings."""
    if not manager.options.full_pcpus_only:
        return cpus
    return cpus | (manager.topology.whole_cores_of(cpus) & held)


def _simulate_fresh_allocation(
    manager: CPUManager, usable_cpus: CPUSet, current_cpus: CPUSet, additional_count: int, affinity: NodeMask | None
) -> CPUSet | None:
    """Dry-run a fresh CPU allocation at the container's new size. Return the CPUs, or None on failure."""
    try:
        return allocate(manager, usable_cpus, len(current_cpus) + additional_count, affinity, current_cpus)
    except NotEnoughCPUs, SMTAlignmentError:
        return None


def _add_cpus_per_numa_node(
    manager: CPUManager, usable_cpus: CPUSet, current_cpus: CPUSet, target_cpus: CPUSet
) -> CPUSet | None:
    """Grow a cpuset until it has as many CPUs on each NUMA node as a target cpuset.

    Returns None if the cpuset already exceeds the target on some node.
    """
    result = current_cpus
    for mask in manager.topology.numa_masks.values():
        node = CPUSet(mask)
        missing = len(target_cpus & node) - len(current_cpus & node)
        if missing < 0:
            return None
        result |= take_cpus(manager.topology, usable_cpus & node, missing, manager.pick)
    return result


def _take_nearest_cpus(
    manager: CPUManager, usable_cpus: CPUSet, current_cpus: CPUSet, additional_count: int, affinity: NodeMask | None
) -> CPUSet:
    """Select additional CPUs as close as possible to the current cpuset, starting within the NUMA affinity."""
    taken = CPUSet()
    for region in _candidate_cpusets_nearest_first(manager, usable_cpus, current_cpus, affinity):
        pool = (usable_cpus & region) - taken
        taken |= take_cpus(manager.topology, pool, min(additional_count - len(taken), len(pool)), manager.pick)
    return taken


def _candidate_cpusets_nearest_first(
    manager: CPUManager, usable_cpus: CPUSet, current_cpus: CPUSet, affinity: NodeMask | None
) -> Iterator[CPUSet]:
    """Yield the CPU sets to take additional CPUs from, starting with those closest to the container's current CPUs."""
    topology = manager.topology
    within = affine_cpus(manager, affinity) if affinity is not None else usable_cpus
    own_cores = _expand_to_topology_boundaries(topology.core_masks.values(), current_cpus)
    levels = [topology.numa_masks, topology.socket_masks]
    if manager.options.prefer_uncore:
        levels.insert(0, topology.uncore_masks)
    surroundings = [_expand_to_topology_boundaries(masks.values(), current_cpus) for masks in levels]
    if manager.options.distribute_across_cores:
        yield from ((within & region) - own_cores for region in surroundings)  # a separate core for every CPU
        yield within - own_cores
    else:
        yield within & own_cores  # fill a half-used core before opening another
    yield from (within & region for region in surroundings)
    yield within
    yield usable_cpus


def _expand_to_topology_boundaries(masks: Iterable[int], current_cpus: CPUSet) -> CPUSet:
    """Return the CPUs of every core, cache, NUMA node or socket in `masks` that overlaps `current_cpus`."""
    result = 0
    for mask in masks:
        if mask & current_cpus.mask:
            result |= mask
    return CPUSet(result)

"""Finds whole cores that add up to a request, on a machine whose cores have different numbers of threads.

The kubelet's selection order takes the smallest cores first, and can end on part of a larger core. Finding an exact
combination is a subset-sum problem. Cores of one size are interchangeable, so the search only counts cores by size.

Such cores occur on hybrid processors, and when SMT siblings are offline. With `full-pcpus-only`, a container is admitted or
resized if whole free cores add up to its request, on NUMA nodes that the topology policy accepts.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from pinfold.model.cpuset import CPUSet
from pinfold.topology.machine import CPUTopology

# The search gives up after this many steps. If each core size divides the next, it needs one step per container.
_MAX_SEARCH_STEPS = 2000


@dataclass(frozen=True, slots=True)
class CoreRequest:
    """A number of CPUs that one container, or one pod with pod-level resources, needs as whole cores."""

    count: int
    pool: CPUSet  # the CPUs that it may use; the pools of two requests are either equal or disjoint
    is_lasting: bool = True  # False for an init container, whose cores later containers can reuse


def whole_core_counts(topology: CPUTopology, free: CPUSet, most: int) -> list[int]:
    """Return the CPU counts from 0 to `most` that whole cores of `free` add up to, largest first."""
    sums = _subset_sums(core.bit_count() for core in _whole_cores(topology, free))
    return [count for count in range(min(most, len(free)), -1, -1) if sums >> count & 1]


def cores_suffice(topology: CPUTopology, free: CPUSet, requests: Sequence[CoreRequest], first_within: CPUSet) -> bool:
    """Return whether whole cores of `free` can satisfy all requests in order, the first one from `first_within`."""
    for pool in dict.fromkeys(each.pool for each in requests):
        cores = _whole_cores(topology, free & pool)
        stock = Counter(core.bit_count() for core in cores)
        near = Counter(core.bit_count() for core in cores if core & first_within.mask)
        sizes = tuple(sorted(stock, reverse=True))
        if not _can_fill(
            sizes,
            tuple(stock[size] for size in sizes),
            tuple((near if pool == requests[0].pool else stock)[size] for size in sizes),
            tuple((each.count, each.is_lasting) for each in requests if each.pool == pool),
        ):
            return False
    return True


def take_whole_cores(
    topology: CPUTopology,
    free: CPUSet,
    requests: Sequence[CoreRequest],
    aligned: CPUSet,
    regions: Sequence[CPUSet],
    preferred: Callable[[CPUSet], Sequence[CPUSet]],
) -> CPUSet | None:
    """Select whole cores for the first request; None if there are none that add up to it.

    If possible, the selection leaves cores for the other requests: within `aligned`, or else anywhere.

    aligned: the CPUs of the NUMA affinity.
    regions: the CPU sets to select from, best first. The first one that can satisfy the request is used.
    preferred: a function that returns, for the free CPUs of a region, the CPUs to select first, by priority.
    """
    for wanted, limit in ((requests, free & aligned), (requests, free), (requests[:1], free)):
        for region in (free & each for each in regions):
            if region <= limit and cores_suffice(topology, limit, wanted, region):
                return _take_in_order(topology, limit, wanted, region, preferred(region))
    return None


def _take_in_order(
    topology: CPUTopology, free: CPUSet, requests: Sequence[CoreRequest], region: CPUSet, preferred: Sequence[CPUSet]
) -> CPUSet | None:
    """Take each core of `region`, preferred ones first, unless the requests could then no longer be satisfied."""
    first, taken = requests[0], CPUSet()
    later = requests[1:] if first.is_lasting else ()
    cores = sorted(_whole_cores(topology, region), key=lambda core: [bool(core & ~each.mask) for each in preferred])
    excluded_sizes = set()
    for core in map(CPUSet, cores):
        missing = first.count - len(taken) - len(core)
        if missing < 0 or len(core) in excluded_sizes:
            continue
        if cores_suffice(topology, free - taken - core, (replace(first, count=missing), *later), region):
            taken |= core
        else:
            excluded_sizes.add(len(core))
    return taken if len(taken) == first.count else None


def _whole_cores(topology: CPUTopology, cpus: CPUSet) -> list[int]:
    return [core for core in topology.core_masks.values() if not core & ~cpus.mask]


def _subset_sums(sizes: Iterable[int]) -> int:
    """Return a bitmask in which bit n is set if some of the sizes add up to n."""
    sums = 1
    for size in sizes:
        sums |= sums << size
    return sums


@lru_cache(maxsize=1024)
def _can_fill(
    sizes: tuple[int, ...], stock: tuple[int, ...], first_stock: tuple[int, ...], requests: tuple[tuple[int, bool], ...]
) -> bool:
    """Search depth-first for cores that satisfy each (count, is_lasting) request.

    stock: the number of cores of each size.
    first_stock: those that the first request may use.
    """
    path, seen = [(stock, _combinations(sizes, first_stock, requests[0][0]))], set()
    for _ in range(_MAX_SEARCH_STEPS):
        left, choices = path[-1]
        if (used := next(choices, None)) is None:
            path.pop()
            if not path:
                return False
            continue
        done = len(path)
        if done == len(requests):
            return True
        if requests[done - 1][1]:
            left = tuple(have - take for have, take in zip(left, used, strict=True))
        if (done, left) not in seen:
            seen.add((done, left))
            path.append((left, _combinations(sizes, left, requests[done][0])))
    return False


def _combinations(sizes: tuple[int, ...], stock: tuple[int, ...], count: int) -> Iterator[tuple[int, ...]]:
    """Yield the numbers of cores of each size that add up to `count` CPUs, those with the most large cores first."""
    if not sizes:
        yield from () if count else [()]
        return
    rest = _subset_sums(size for size, have in zip(sizes[1:], stock[1:], strict=True) for _ in range(have))
    for take in range(min(stock[0], count // sizes[0]), -1, -1):
        if rest >> (missing := count - take * sizes[0]) & 1:
            yield from ((take, *others) for others in _combinations(sizes[1:], stock[1:], missing))

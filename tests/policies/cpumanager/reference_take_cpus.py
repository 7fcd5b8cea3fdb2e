"""A reference implementation of CPU selection that uses sets and exhaustive search, to compare `take_cpus` with.

It follows the kubelet's code step by step (cm/cpumanager/cpu_assignment.go), except that it uses each element's actual
size instead of machine-wide averages, copies the best combination, and skips subsets without enough whole groups.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, combinations

from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.assignment import PickOptions
from pinfold.topology.machine import CPUInfo, CPUTopology

Key = Callable[[CPUInfo], int]


def numa_of(cpu: CPUInfo) -> int:
    return cpu.numa


def socket_of(cpu: CPUInfo) -> int:
    return cpu.socket


def core_of(cpu: CPUInfo) -> int:
    return cpu.core


def uncore_of(cpu: CPUInfo) -> int:
    return cpu.uncore


class CPUAccumulator:
    """The free CPUs, the selected CPUs, and the number still needed."""

    def __init__(self, topology: CPUTopology, available: Iterable[int], need: int, spread: bool) -> None:
        self.all = {cpu.id: cpu for cpu in topology.cpus}
        self.free = {cpu: self.all[cpu] for cpu in available if cpu in self.all}
        self.taken: set[int] = set()
        self.need = need
        self.spread = spread
        sockets, nodes = ({key(cpu) for cpu in topology.cpus} for key in (socket_of, numa_of))
        self.levels = (numa_of, socket_of) if len(sockets) >= len(nodes) else (socket_of, numa_of)
        self.mean_uncore = len(self.all) // len({cpu.uncore for cpu in topology.cpus})

    def members(self, key: Key, element: int, *, free: bool = True) -> set[int]:
        return {cpu.id for cpu in (self.free if free else self.all).values() if key(cpu) == element}

    def sort_by_free_cpus(self, elements: Iterable[int], key: Key) -> list[int]:
        return sorted(set(elements), key=lambda element: (len(self.members(key, element)), element))

    def sorted_groups_within(self, outer: Key, element: int, inner: Key) -> list[int]:
        return self.sort_by_free_cpus((inner(cpu) for cpu in self.free.values() if outer(cpu) == element), inner)

    def order(self, key: Key) -> list[int]:
        first, second = self.levels
        if key is first:
            return self.sort_by_free_cpus((first(cpu) for cpu in self.free.values()), first)
        outer = first if key is second else numa_of if key is uncore_of else second
        return list(
            chain.from_iterable(self.sorted_groups_within(outer, element, key) for element in self.order(outer))
        )

    def take(self, cpus: Iterable[int]) -> None:
        for cpu in cpus:
            del self.free[cpu]
            self.taken.add(cpu)
            self.need -= 1

    def take_fully_free_groups(self, key: Key) -> None:
        for element in self.order(key):
            whole = self.members(key, element, free=False)
            if self.members(key, element) == whole and len(whole) <= self.need:
                self.take(whole)

    def take_from_uncore_caches(self) -> None:
        for uncore in self.order(uncore_of):
            if self.need >= self.mean_uncore:
                self.take_fully_free_groups(uncore_of)
            if self.need:
                self.take_partial_uncore_cache(uncore)

    def take_partial_uncore_cache(self, uncore: int) -> None:
        threads = 0
        part: list[int] = []
        for core in sorted({cpu.core for cpu in self.free.values() if cpu.uncore == uncore}):
            if threads < self.need:
                threads += len(self.members(core_of, core, free=False))
                part += self.members(core_of, core)
        part.sort()
        if self.need % 2 and len(part) > self.need:
            part.pop()
        if len(part) == self.need:
            self.take(part)

    def take_individual_cpus(self) -> None:
        key = socket_of if self.spread else core_of
        for cpu in [cpu for element in self.order(key) for cpu in sorted(self.members(key, element))]:
            if self.need and cpu in self.free:
                self.take([cpu])


def take_packed(topology: CPUTopology, available: Iterable[int], n: int, *, spread: bool, uncore: bool) -> set[int]:
    todo = CPUAccumulator(topology, available, n, spread)
    for level in todo.levels:
        todo.take_fully_free_groups(level)
    if uncore:
        todo.take_from_uncore_caches()
    if not spread:
        todo.take_fully_free_groups(core_of)
    todo.take_individual_cpus()
    return todo.taken


def round_to_thousandths(number: float) -> float:
    return math.floor(number * 1000 + 0.5) / 1000


def standard_deviation(counts: Sequence[int]) -> float:
    mean = round_to_thousandths(sum(counts) / len(counts))
    return round_to_thousandths(math.sqrt(sum((count - mean) ** 2 for count in counts) / len(counts)))


def round_robin(free: list[int], subset: Sequence[int], groups: int, size: int) -> None:
    while groups:
        for node in subset:
            if groups and free[node] >= size:
                free[node] -= size
                groups -= 1


def best_split_over_nodes(
    counts: Sequence[int], members: Sequence[int], groups: int, size: int
) -> tuple[float, list[int]] | None:
    """Return the balance score of one combination, and each node's free CPUs after it."""
    share, left = divmod(groups, len(members))
    even = [count - share * size if node in members else count for node, count in enumerate(counts)]
    able = [node for node in members if even[node] >= size]
    if min(even) < 0 or sum(counts[node] // size for node in members) < groups:
        return None
    if not left:
        return standard_deviation(even), even
    best: tuple[float, list[int]] | None = None
    for width in range(len(able), 0, -1):
        for subset in combinations(able, width):
            if sum(even[node] // size for node in subset) < left:
                continue
            after = list(even)
            round_robin(after, subset, left, size)
            if best is None or standard_deviation(after) < best[0]:
                best = standard_deviation(after), after
    return best


def split(counts: Sequence[int], width: int, groups: int, size: int) -> tuple[int, ...] | None:
    """Return the groups per node for the best combination of `width` nodes."""
    best: tuple[float, list[int]] | None = None
    for members in combinations(range(len(counts)), width):
        found = best_split_over_nodes(counts, members, groups, size)
        if found is not None and (best is None or found[0] < best[0]):
            best = found
    return best and tuple((count - after) // size for count, after in zip(counts, best[1], strict=True))


def take_distributed(topology: CPUTopology, available: Iterable[int], n: int, *, size: int, spread: bool) -> set[int]:
    todo = CPUAccumulator(topology, available, n, spread)
    nodes = list(dict.fromkeys(todo.order(numa_of)))  # a node that lies in two sockets is listed for both
    counts = [len(todo.members(numa_of, node)) for node in nodes]
    per_node = math.ceil(math.ceil(len(todo.all) / size) / len({cpu.numa for cpu in topology.cpus}))
    groups = n // size
    for width in range(math.ceil(groups / per_node), min(groups, len(nodes)) + 1) if n % size == 0 else ():
        found = split(counts, width, groups, size)
        if found is None:
            continue
        for node, given in zip(nodes, found, strict=True):
            for count in (groups // width, *[1] * (given - groups // width)) if given else ():
                todo.take(take_packed(topology, todo.members(numa_of, node), count * size, spread=spread, uncore=False))
        return todo.taken
    return take_packed(topology, available, n, spread=spread, uncore=False)


def reference_take_cpus(topology: CPUTopology, available: CPUSet, n: int, options: PickOptions) -> CPUSet:
    """Return the expected result of `take_cpus`, given that enough CPUs are available."""
    if n == 0:
        return CPUSet()
    if options.distribute_across_numa:
        size, spread = options.cpu_group_size, options.distribute_across_cores
        return CPUSet.of(take_distributed(topology, available, n, size=size, spread=spread))
    spread, uncore = options.distribute_across_cores, options.prefer_uncore
    return CPUSet.of(take_packed(topology, available, n, spread=spread, uncore=uncore))

"""CPU selection: pinfold compared with a simple set-based reference, on the same machines in the same process.

Machines: two sockets, SMT 2 (siblings i and i + N/2), uncore caches of 8 cores, and 2 or 8 NUMA nodes. `nearly empty`
has all but one core free. `fragmented` has about 45 % of the cores allocated, some of them only half.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import product

from benchmarks.harness.figure import Scale, repeated
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row
from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.assignment import PickOptions, take_cpus
from pinfold.topology.machine import CPUTopology
from tests.policies.cpu_machines import regular
from tests.policies.cpumanager.reference_take_cpus import reference_take_cpus

WAYS = {
    "packed": PickOptions(),
    "prefer-uncore": PickOptions(prefer_uncore=True),
    "distributed": PickOptions(distribute_across_numa=True),
    "distributed by core": PickOptions(distribute_across_numa=True, cpu_group_size=2),
}
EMPTY, FRAGMENTED = "nearly empty", "fragmented"


@dataclass(frozen=True)
class Case:
    """One case: pick `n` of `cpus` CPUs with the strategy `way` at the occupancy `free`."""

    cpus: int
    numa: int
    way: str
    free: str
    n: int

    def __str__(self) -> str:
        return f"pick {self.n} of {self.cpus} CPUs, {self.numa} NUMA nodes, {self.way}, {self.free}"


def cases(scale: Scale) -> Iterator[Case]:
    for way, free, cpus in product(WAYS, (EMPTY, FRAGMENTED), scale.pick((64, 256, 512), (64,))):
        yield Case(cpus, 2, way, free, 8)
    for way, n in product(("packed", "distributed by core"), (2, 32, 160, 300)) if not scale.quick else ():
        yield Case(512, 8, way, EMPTY, n)


def machine(cpus: int, numa: int = 2) -> CPUTopology:
    return regular(cpus, sockets=2, numa=numa, smt=2, cache_cores=8)


def free_cpus(topology: CPUTopology, kind: str) -> CPUSet:
    """Return the free CPUs at the occupancy `kind`."""
    cores = list(topology.core_masks.values())
    taken = cores[0]
    if kind == FRAGMENTED:
        for core in random.Random(45).sample(cores[1:], len(cores) * 45 // 100):
            taken |= core if core % 3 else core & -core
    return CPUSet(topology.all.mask & ~taken)


def rows(scale: Scale) -> Iterator[Row]:
    for case in cases(scale):
        topology, way = machine(case.cpus, case.numa), WAYS[case.way]
        free = free_cpus(topology, case.free)
        if take_cpus(topology, free, case.n, way) != reference_take_cpus(topology, free, case.n, way):
            raise WrongResultError(f"{case}: the result differs from the reference")
        ours = repeated(partial(take_cpus, topology, free, case.n, way), scale.seconds / 2)
        theirs = repeated(partial(reference_take_cpus, topology, free, case.n, way), scale.seconds / 2, least=2)
        yield Row(str(case), ours, "ms", Reference("set-based reference", theirs))

"""CPU selection and admission time by the number of CPUs."""

from collections.abc import Iterator
from functools import partial

from benchmarks.decisions.bench_take_cpus import EMPTY, FRAGMENTED, WAYS, free_cpus, machine
from benchmarks.decisions.scenes import admit_pod, scene
from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.figure import Scale, least_cpu
from pinfold.policies.cpumanager.assignment import take_cpus

SIZES = (16, 32, 64, 128, 256, 512, 1024)
LEAST_FOR_TEN_PODS = 32  # CPUs; the ten initial pods use two each


def curves(scale: Scale) -> Iterator[Curve]:
    sizes = scale.pick(SIZES, (16, 32))
    picked = [
        Series(
            f"pick 4, {way}, {free}",
            tuple((float(cpus), picking(cpus, way, free, scale.seconds / 2)) for cpus in sizes),
        )
        for way in ("packed", "distributed")
        for free in (EMPTY, FRAGMENTED)
    ]
    admitted = Series(
        "admit a pod, 2 NUMA nodes",
        tuple(
            (float(cpus), least_cpu(partial(admit_pod, scene(cpus, 2, 1)), scale.seconds))
            for cpus in sizes
            if cpus >= LEAST_FOR_TEN_PODS
        ),
    )
    yield Curve(
        "cpus", "Picking CPUs and admission, by CPUs (CPU time)", "CPUs of the machine", "ms", (*picked, admitted)
    )


def picking(cpus: int, way: str, free: str, seconds: float) -> float:
    topology = machine(cpus)
    return least_cpu(partial(take_cpus, topology, free_cpus(topology, free), 4, WAYS[way]), seconds)

"""Hint generation, merge and admission time by the number of NUMA nodes."""

from collections.abc import Iterator
from functools import partial

from benchmarks.decisions.bench_hints import POLICIES, REQUEST_SIZES, build, decide
from benchmarks.decisions.scenes import admit_pod, scene
from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.figure import Scale, least_cpu

SIZES = (1, 2, 4, 8, 16, 32, 64)
CPUS = 512  # the machine size for the admission series


def curves(scale: Scale) -> Iterator[Curve]:
    sizes = scale.pick(SIZES, (1, 2))
    merged = [
        Series(f"hints and merge, {name}", tuple((float(nodes), slowest(nodes, name, scale)) for nodes in sizes))
        for name in POLICIES
    ]
    admitted = Series(
        f"admit a pod, {CPUS} CPUs, restricted",
        tuple((float(nodes), least_cpu(partial(admit_pod, scene(CPUS, nodes, 1)), scale.seconds)) for nodes in sizes),
    )
    title = "Hints, merge and admission, by NUMA nodes (CPU time, slowest of eight cases)"
    yield Curve("numa", title, "NUMA nodes", "ms", (*merged, admitted))


def slowest(nodes: int, policy: str, scale: Scale) -> float:
    """Return the milliseconds of the slowest case, using each case's fastest run."""
    return max(
        least_cpu(partial(decide, build(nodes, busy, ask), POLICIES[policy]), scale.seconds / 6)
        for busy in (False, True)
        for ask in REQUEST_SIZES
    )

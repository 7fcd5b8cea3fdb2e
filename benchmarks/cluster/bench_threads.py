"""A program with 2,000 threads, in a resize and beside a neighbor's start. Needs root and `make packages`.

Each thread has requested the CPUs that it found. The reference is the same program with one thread, in alternating rounds.
"""

import math
from collections.abc import Iterator

from benchmarks.cluster.bench_kubelet import running_cluster
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e.timed_nodes import PINFOLD, timed_nodes

_MANY, _FEW = 2000, 1
_SETTLED_SECONDS = 4
_TARGET = Target("at most 100 ms", "p50", 100)


def rows(scale: Scale) -> Iterator[Row]:
    resizes: dict[int, list[float]] = {_MANY: [], _FEW: []}
    starts: dict[int, list[float]] = {_MANY: [], _FEW: []}
    with running_cluster() as cluster, timed_nodes(cluster, (PINFOLD,), kubelet_settings="") as (node,):
        node.fill(scale.pick(30, 2), run=True)
        node.time_start()  # a node's first pinned pod is slower
        for _ in range(scale.pick(20, 1)):
            for threads, samples in resizes.items():
                growth = node.time_growth(_SETTLED_SECONDS, threads)
                samples.append(max(growth.pinned - growth.updated, 0.0))
        for _ in range(scale.pick(4, 1)):
            for threads, samples in starts.items():
                with node.running_program(threads):
                    samples += [node.time_start() for _ in range(scale.pick(5, 1))]

    yield _compare(f"from the runtime's update to the new cpuset, {_MANY:,} threads", resizes)
    took = sorted(resizes[_MANY])
    yield Row("  its p90", Figure.of([took[math.ceil(0.9 * len(took)) - 1]]), target=_TARGET)
    yield _compare(f"a pinned pod's start beside {_MANY:,} threads in the shared pool", starts)


def _compare(what: str, samples: dict[int, list[float]]) -> Row:
    reference = Reference("one thread", Figure.of(samples[_FEW]))
    return Row(what, Figure.of(samples[_MANY]), reference=reference, compared="p50")

"""Admission time by the number of containers in the pod.

The policy is `best-effort`, because `restricted` rejects the largest pods in pod scope: their CPUs need more NUMA
nodes than their memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.decisions.bench_admission import admit_pod, scene
from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.figure import Scale, least_cpu

SIZES = (1, 2, 5, 10, 20, 50)


def curves(scale: Scale) -> Iterator[Curve]:
    sizes = scale.pick(SIZES, (1, 2))
    series = tuple(
        Series(
            f"{scope} scope, {numa} NUMA nodes",
            tuple(
                (
                    float(count),
                    least_cpu(partial(admit_pod, scene(256, numa, count, "best-effort", scope)), scale.seconds),
                )
                for count in sizes
            ),
        )
        for scope in ("container", "pod")
        for numa in scale.pick((2, 8), (2,))
    )
    yield Curve(
        "containers",
        "Admission, by containers per pod (256 CPUs, CPU time)",
        "containers with 2 CPUs each",
        "ms",
        series,
    )

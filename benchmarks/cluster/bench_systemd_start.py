"""Only the starts of `bench_systemd`, in more and shorter rounds, so that their ratio has a confidence interval.

There are 10 shared pods. Beside 110, the runtime's idle work makes the starts vary by a third, and a run takes an hour.
The static kubelet's reconcile period is an hour here. Otherwise it would still be moving the neighbors in the next round.
"""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.cluster.bench_kubelet import estimate_ratio
from benchmarks.cluster.bench_systemd import MOST_START_RATIO, measure
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from tests.node_vm.inside_pool_change import KUBELET, PINFOLD


def rows(scale: Scale) -> Iterator[Row]:
    pods, rounds = scale.pick((10, 20), (1, 1))
    with TemporaryDirectory(prefix="bench-systemd-") as directory:
        records = measure([(pods, PINFOLD, rounds), (pods, KUBELET, rounds)], Path(directory), only_starts=True)
    times = [record["arrival"]["start ms"] for record in records]
    own, baseline = Figure.of(times[:rounds]), Figure.of(times[rounds:])
    target = Target(f"ratio at most {MOST_START_RATIO}", "p50", MOST_START_RATIO * baseline.p50)
    ratio, low, high = estimate_ratio(times[:rounds], times[rounds:], "p50")
    what = f"the pinned pod's start, {pods} pods: ratio {ratio:.2f} ({low:.2f} to {high:.2f})"
    yield Row(what, own, "ms", Reference(KUBELET, baseline), target, "p50")

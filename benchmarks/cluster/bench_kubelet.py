"""What users wait for in a real cluster: the shipped chart beside a kubelet with the static CPU policy.

Needs root and `make packages`. Two workers share this machine: one with pinfold, and one with the static kubelet. Each has 30
pods. They are measured in random order within each round. While one starts pods, the other is frozen. After half of the rounds,
the workers are recreated with their roles swapped. A ratio's 95 % confidence interval is from resampling whole rounds.
"""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.http2_load import LoadClient, time_paced_call
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e.cluster import Cluster
from tests.e2e.timed_nodes import KUBELET, PINFOLD, TimedNode, cluster_with_chart, timed_nodes

START, BURST = "pod creation to first output", "a burst of 20 pods"
LIST, LONG_LIST = "PodResources List, 30 pods", "PodResources List, 250 pods"
type Samples = dict[tuple[str, str], list[float]]  # milliseconds by (what, role), one for each round
_TARGETS = {START: 1.05, BURST: 1.05, LIST: 1.0, LONG_LIST: 0.5}  # the highest ratio of the medians
_RESAMPLES = 2000
_LIST_METHOD = "/v1.PodResourcesLister/List"


def rows(scale: Scale) -> Iterator[Row]:
    yield from compare(measure_in_both_roles(lambda nodes, samples: measure(nodes, scale, samples)))


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    """Start a cluster with the chart. Raises CannotRunError if this machine lacks a prerequisite."""
    try:
        with cluster_with_chart() as cluster:
            yield cluster
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason


def measure_in_both_roles(add_rounds: Callable[[Sequence[TimedNode], Samples], None]) -> Samples:
    """Start a cluster, and call `add_rounds` for each assignment of roles to its workers."""
    samples: Samples = defaultdict(list)
    with running_cluster() as cluster:
        for roles in ((KUBELET, PINFOLD), (PINFOLD, KUBELET)):
            with timed_nodes(cluster, roles) as nodes:
                add_rounds(nodes, samples)
    return samples


def measure(nodes: Sequence[TimedNode], scale: Scale, samples: Samples) -> None:
    """Add the rounds of one assignment of roles to `samples`."""
    order = random.Random(len(samples))

    def repeat(what: str, rounds: int, run: Callable[[TimedNode], float]) -> None:
        for _ in range(rounds):
            for node in order.sample(nodes, len(nodes)):
                samples[what, node.role].append(run(node))

    def time_lists(what: str, pods: int) -> None:
        for node in nodes:
            node.fill(pods, run=False)
        time.sleep(scale.pick(3, 0))
        with ExitStack() as stack:
            clients = {node: stack.enter_context(closing(LoadClient(node.socket, _LIST_METHOD))) for node in nodes}
            repeat(what, scale.pick(250, 3), lambda node: time_paced_call(clients[node]))

    for node in nodes:
        node.fill(scale.pick(30, 2), run=True)
        node.time_start()  # a node's first pinned pod is slower
    repeat(START, scale.pick(20, 1), TimedNode.time_start)
    time_lists(LIST, scale.pick(30, 2))
    time_lists(LONG_LIST, scale.pick(250, 3))


def estimate_ratio(own: Sequence[float], other: Sequence[float], statistic: str) -> tuple[float, float, float]:
    """Return the ratio of a statistic of paired samples, and the bounds of its 95 % confidence interval."""

    def ratio(pairs: Sequence[tuple[float, float]]) -> float:
        first, second = (Figure.of(each).at(statistic) for each in zip(*pairs, strict=True))
        return first / second

    pairs, draw = list(zip(own, other, strict=True)), random.Random(0)
    ratios = sorted(ratio(draw.choices(pairs, k=len(pairs))) for _ in range(_RESAMPLES))
    return ratio(pairs), ratios[_RESAMPLES // 40], ratios[-1 - _RESAMPLES // 40]


def compare(samples: Mapping[tuple[str, str], Sequence[float]]) -> Iterator[Row]:
    """Return a row for each measurement, with its ratio to the static kubelet."""
    for what in sorted({what for what, _ in samples}):
        own, baseline = samples[what, PINFOLD], Figure.of(samples[what, KUBELET])
        ratio, low, high = estimate_ratio(own, samples[what, KUBELET], "p50")
        most = _TARGETS.get(what)
        yield Row(
            f"{what}, {len(own)} rounds: ratio {ratio:.2f} ({low:.2f} to {high:.2f})",
            Figure.of(own),
            reference=Reference(KUBELET, baseline),
            target=Target(f"ratio at most {most}", "p50", most * baseline.p50) if most else None,
            compared="p50",
        )

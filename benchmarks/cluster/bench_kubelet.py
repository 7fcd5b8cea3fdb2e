"""What users wait for in a real cluster: the shipped chart beside a kubelet with the static CPU policy.

Needs root and `make packages`. Three workers share this machine: one with pinfold, one with the static kubelet, and one with the
static kubelet and an NRI plugin that does nothing. Each has 30 pods. They are measured in random order within each round. While
one starts pods, the others are frozen. After half of the rounds, the workers are recreated with their roles swapped. A ratio's
95 % confidence interval is from resampling whole rounds.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.http2_load import LoadClient, time_paced_call
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e.timed_nodes import IDLE_PLUGIN, KUBELET, PINFOLD, TimedNode, cluster_with_chart, timed_nodes

START, BURST, RESIZE = "pod creation to first output", "a burst of 20 pods", "a resize until it is shown"
LIST, LONG_LIST = "PodResources List, 30 pods", "PodResources List, 250 pods"
Samples = dict[tuple[str, str], list[float]]  # milliseconds by (what, role), one for each round
_TARGETS = {
    (START, "p50"): 1.05,
    (BURST, "p50"): 1.05,
    (START, "p99"): 1.2,
    (LIST, "p50"): 1.0,
    (LONG_LIST, "p50"): 0.5,
}
_RESAMPLES = 2000


def rows(scale: Scale) -> Iterator[Row]:
    yield from compare(measure_in_both_roles(lambda nodes, samples: measure(nodes, scale, samples)))


def measure_in_both_roles(add_rounds: Callable[[Sequence[TimedNode], Samples], None]) -> Samples:
    """Start a cluster, and call `add_rounds` for each assignment of roles to its workers."""
    samples: Samples = defaultdict(list)
    try:
        with cluster_with_chart() as cluster:
            for roles in ((KUBELET, IDLE_PLUGIN, PINFOLD), (PINFOLD, IDLE_PLUGIN, KUBELET)):
                with timed_nodes(cluster, roles) as nodes:
                    add_rounds(nodes, samples)
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    return samples


def measure(nodes: Sequence[TimedNode], scale: Scale, samples: Samples) -> None:
    """Add the rounds of one assignment of roles to `samples`."""
    order, pair = random.Random(len(samples)), [each for each in nodes if each.role != IDLE_PLUGIN]

    def repeat(what: str, rounds: int, among: Sequence[TimedNode], run: Callable[[TimedNode, int], float]) -> None:
        for number in range(rounds):
            for node in order.sample(among, len(among)):
                samples[what, node.role].append(run(node, number))

    def time_lists(what: str, pods: int) -> None:
        for node in pair:
            node.fill(pods, run=False)
        time.sleep(scale.pick(3, 0))
        with (
            closing(LoadClient(pair[0].socket, _LIST_METHOD)) as one,
            closing(LoadClient(pair[1].socket, _LIST_METHOD)) as other,
        ):
            repeat(what, scale.pick(250, 3), pair, lambda node, _: time_paced_call(one if node is pair[0] else other))

    for node in nodes:
        node.fill(scale.pick(30, 2), run=True)
        node.time_start()  # a node's first pinned pod is slower
    repeat(START, scale.pick(50, 1), nodes, lambda node, _: node.time_start())
    repeat(RESIZE, scale.pick(10, 1), pair, lambda node, number: node.time_resize(10 + number))
    time_lists(LIST, scale.pick(30, 2))
    time_lists(LONG_LIST, scale.pick(250, 3))


_LIST_METHOD = "/v1.PodResourcesLister/List"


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
    for (what, role), own in sorted(samples.items()):
        for statistic in () if role == KUBELET else ("p50", "p99") if what == START else ("p50",):
            baseline = Figure.of(samples[what, KUBELET])
            ratio, low, high = estimate_ratio(own, samples[what, KUBELET], statistic)
            most = _TARGETS.get((what, statistic)) if role == PINFOLD else None
            yield Row(
                f"{what}, {role}, {statistic} of {len(own)}: ratio {ratio:.2f} ({low:.2f} to {high:.2f})",
                Figure.of(own),
                reference=Reference(KUBELET, baseline),
                target=Target(f"ratio at most {most}", statistic, most * baseline.at(statistic)) if most else None,
                compared=statistic,
            )

"""How often a scheduler sends a pod to a node that cannot pin it: the chart's scheduler beside the stock one.

Needs `make packages`. Both schedulers get the same seeded pods, one after the other, on 16 simulated nodes. In each round, a
fifth of the workloads end, a fifth of the replicated ones replace a pod, and new ones arrive up to 95 % of the exclusive CPUs.
Of 100 workloads, 20 have 2 to 6 replicas, 12 have two containers, 12 have pod-level resources, and 15 need much memory.
"""

import random
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.scheduling.placement.control_plane import PINFOLD, PODS, STOCK, ControlPlane, running_control_plane
from benchmarks.scheduling.placement.nodes import NodeSettings, pod_manifest, simulated_nodes
from benchmarks.scheduling.placement.side_effects import LOADS, count_resizes, time_pods_behind_backlog

_MIXED = {1: 15, 2: 25, 4: 30, 6: 10, 8: 15, 12: 5}  # exclusive CPUs of a pod -> weight
_LARGE = {4: 30, 6: 20, 8: 25, 10: 15, 12: 10}
_NODES, _DEMAND = 16, 0.95


@dataclass(frozen=True, slots=True)
class Scenario:
    """The nodes and the pods of one comparison."""

    nodes: NodeSettings = field(default_factory=NodeSettings)
    mix: Mapping[int, int] = field(default_factory=lambda: _MIXED)
    rounds: int = 3
    burst: int = 0  # instead of the rounds, create this many pods at once


SCENARIOS = {
    "single-numa-node, scope pod": Scenario(rounds=8),
    "single-numa-node, scope container": Scenario(NodeSettings(scope="container")),
    "restricted, scope pod": Scenario(NodeSettings("restricted")),
    "restricted, scope container, up to 20 CPUs": Scenario(NodeSettings("restricted", "container"), _MIXED | {20: 5}),
    "a burst of 100 large pods": Scenario(mix=_LARGE, rounds=1, burst=100),
    "reports 5 s late": Scenario(NodeSettings(report_seconds=5.0), rounds=2),
}


class Result(NamedTuple):
    """The outcome of one scenario with one scheduler and seed."""

    bound: int
    rejected: int  # bound pods that their node could not pin on arrival
    overlooked: int  # pods that were pending in a quiet cluster although a node could pin them
    percent_pinned: float  # of the exclusive CPUs; the mean of the rounds


class _Demand:
    """A seeded sequence of pods that does not depend on where they are placed."""

    def __init__(self, scenario: Scenario, scheduler: str, seed: int) -> None:
        self._scenario, self._scheduler, self._random, self._names = scenario, scheduler, random.Random(seed), count()
        self._workloads: list[tuple[int, list[Any]]] = []  # the CPUs of each replica, and the replicas

    def _replica_of(self, pod: Any) -> Any:
        return {**pod, "metadata": {"name": f"pod-{next(self._names)}"}}

    def depart(self) -> Iterator[tuple[str, str, Any]]:
        for _, pods in self._workloads:
            draw = self._random.random()
            if draw < 0.2:
                yield from (("DELETE", f"{PODS}/{each['metadata']['name']}", None) for each in pods)
                pods.clear()
            elif draw < 0.4 and len(pods) > 1:
                yield "DELETE", f"{PODS}/{pods.pop(0)['metadata']['name']}", None
                pods.append(self._replica_of(pods[0]))
                yield "POST", PODS, pods[-1]

    def arrive(self) -> Iterator[tuple[str, str, Any]]:
        scenario, draw = self._scenario, self._random
        room = _DEMAND * 30 * _NODES - sum(cpus * len(pods) for cpus, pods in self._workloads)
        for _ in range(scenario.burst) if scenario.burst else count():
            (cpus,) = draw.choices(list(scenario.mix), list(scenario.mix.values()))
            replicas = 1 if scenario.burst else min(draw.randint(2, 6) if draw.random() < 0.2 else 1, int(room // cpus))
            if not replicas:
                return
            room -= cpus * replicas
            shape, gib = draw.random(), 6 if draw.random() < 0.15 and cpus <= 8 else 2
            is_pod_level = shape > 0.88 and scenario.nodes.scope == "pod"
            sizes = (cpus - 1, 1) if (shape < 0.12 and cpus > 1) or is_pod_level else (cpus,)
            template = pod_manifest("", self._scheduler, *sizes, gib_per_cpu=gib, is_pod_level=is_pod_level)
            self._workloads.append((cpus, [self._replica_of(template) for _ in range(replicas)]))
            yield from (("POST", PODS, each) for each in self._workloads[-1][1])


def measure(plane: ControlPlane, scenario: Scenario, scheduler: str, seed: int) -> Result:
    """Run one scenario in an empty control plane."""
    demand, shares = _Demand(scenario, scheduler, seed), []
    with simulated_nodes(plane, _NODES, scenario.nodes) as nodes, ThreadPoolExecutor(8) as clients:
        for _ in range(scenario.rounds):
            for calls in (demand.depart, demand.arrive):
                list(clients.map(lambda call: plane.call(*call), list(calls())))
            nodes.wait_until_quiet(scheduler)
            shares.append(nodes.inspect())
        return Result(len(nodes.bound), len(nodes.rejected), len(nodes.overlooked), sum(shares) / len(shares))


def rows(scale: Scale) -> Iterator[Row]:
    try:
        with running_control_plane() as plane:
            for name, scenario in SCENARIOS.items():
                yield from compare(plane, name, scenario, range(1, scale.pick(5, 1) + 1))
            yield from compare_resizes(plane, range(1, scale.pick(5, 1) + 1))
            yield compare_backlog(plane, scale.pick(400, 8), scale.pick(600, 20))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason


def compare_resizes(plane: ControlPlane, seeds: range) -> Iterator[Row]:
    """Return a row for each load. A sample is one seed."""
    runs = [[list(count_resizes(plane, scheduler, seed)) for seed in seeds] for scheduler in (PINFOLD, STOCK)]
    for index, load in enumerate(LOADS):
        counts = [[each[index] for each in results] for results in runs]
        own, stock = (Figure.of(100 * grown / pods for grown, pods in each) for each in counts)
        totals = [" of ".join(str(sum(column)) for column in zip(*each, strict=True)) for each in counts]
        reference = Reference(f"stock, {totals[1]}", stock)
        yield Row(f"{load:.0%} in use: {totals[0]} pods can grow by 2 CPUs", own, "%", reference, compared="p50")


def compare_backlog(plane: ControlPlane, nodes: int, backlog: int) -> Row:
    """Return the row of the backlog. A sample is one pod."""
    own, stock = (Figure.of(time_pods_behind_backlog(plane, each, nodes, backlog)) for each in (PINFOLD, STOCK))
    what, target = f"wait of a pod behind {backlog} that do not fit, {nodes} nodes", Target("at most 3 s", "most", 3)
    return Row(what, own, "s", Reference("stock", stock), target, compared="p50")


def compare(plane: ControlPlane, name: str, scenario: Scenario, seeds: range) -> Iterator[Row]:
    """Return the rows of one scenario. A sample is one seed."""
    runs = [[measure(plane, scenario, scheduler, seed) for scheduler in (PINFOLD, STOCK)] for seed in seeds]
    own, stock = zip(*runs, strict=True)
    for what in ("rejected", "overlooked"):
        shares = [Figure.of(100 * getattr(each, what) / each.bound for each in results) for results in (own, stock)]
        totals = [
            f"{sum(getattr(each, what) for each in results)} of {sum(each.bound for each in results)}"
            for results in (own, stock)
        ]
        yield Row(
            f"{name}: {totals[0]} {what}", shares[0], "%", Reference(f"stock, {totals[1]}", shares[1]), compared="p50"
        )
    pinned, baseline = (Figure.of(each.percent_pinned for each in results) for results in (own, stock))
    label = f"stock, {baseline.least:.1f} to {baseline.most:.1f} %"
    yield Row(f"{name}: CPUs in use", pinned, "%", Reference(label, baseline), compared="p50")

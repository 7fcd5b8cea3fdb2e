"""The agent's costs by the number of pods: decisions and writes in this process, and serving in a real agent."""

from __future__ import annotations

import http.client
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from itertools import cycle
from pathlib import Path

from benchmarks.daemon.big_node import prepared, process_id, resident_mib, until_ready
from benchmarks.decisions.bench_admission import ROOM, managers, pod
from benchmarks.decisions.bench_state_write import state_with_pods
from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.disks import disks
from benchmarks.harness.figure import Figure, Scale, least_cpu, repeated
from benchmarks.harness.http2_load import measure
from benchmarks.harness.problems import WrongResultError
from pinfold.checkpoints.store import StateStore
from pinfold.model.state import Epoch, State
from pinfold.occupancy.formats.report import OccupancyEncoder, encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import PodAmounts
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.agents import Agent

SIZES = (10, 30, 100, 300, 1000)
LIST = "/v1.PodResourcesLister/List"


@dataclass
class Lines:
    """Collects the points of several named series."""

    points: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    def add(self, name: str, size: int, value: float) -> None:
        self.points.setdefault(name, []).append((float(size), value))

    def series(self) -> tuple[Series, ...]:
        return tuple(Series(name, tuple(points)) for name, points in self.points.items())


def curves(scale: Scale) -> Iterator[Curve]:
    inside, served, sizes, memory = Lines(), Lines(), Lines(), Lines()
    for pods in scale.pick(SIZES, (3, 6)):
        measure_decisions(pods, scale, inside, sizes)
        with prepared(pods) as agent:
            _, first = until_ready(agent, pods)
            served.add("first start, all admitted (CPU)", pods, first)
            served.add(
                "restart until ready (CPU)", pods, min(measure_restart(agent, pods) for _ in range(scale.pick(2, 1)))
            )
            measure_requests(agent, pods, scale, served)
            memory.add("resident memory", pods, resident_mib(process_id(agent)))
    yield Curve("pods", "Deciding and writing, by pods (CPU time)", "pods on the node", "ms", inside.series())
    yield Curve("pods-served", "A running agent, by pods", "pods on the node", "ms", served.series())
    yield Curve("pods-bytes", "State and report size, by pods", "pods on the node", "bytes", sizes.series())
    yield Curve("pods-memory", "Memory of a running agent, by pods", "pods on the node", "MiB", memory.series())


def measure_decisions(pods: int, scale: Scale, times: Lines, sizes: Lines) -> None:
    rules, state = managers(512, 4), state_with_pods(pods)
    there = [DesiredPod(record.pod) for record in state.pods.values()]
    seen = Observation([*there, DesiredPod(pod("new", 1))])
    if "new" not in decide(rules, ROOM, state, seen, {}).state.pods:
        raise WrongResultError("the pod was rejected")
    kept = PodAmounts()  # the cache that the StateManager keeps
    took = least_cpu(lambda: decide(rules, ROOM, state, seen, {}, amounts=kept), scale.seconds)
    times.add("admit one more pod", pods, took)
    old = Observation(there)
    times.add(
        "first reconcile, all pods known", pods, least_cpu(lambda: decide(rules, ROOM, state, old, {}), scale.seconds)
    )
    empty = State(Epoch(1, "0" * 16), grants=fresh(rules))
    times.add(
        "first reconcile, all pods new", pods, least_cpu(lambda: decide(rules, ROOM, empty, old, {}), 0.0, least=2)
    )
    with disks() as places:
        took, size = measure_saves(places["tmpfs"], state, scale.seconds)
    times.add("write the state (tmpfs)", pods, took)
    sizes.add("state file", pods, size)
    took = least_cpu(lambda: encode_occupancy(first_report(rules, state)), scale.seconds)
    times.add("first occupancy report", pods, took)
    took = reporting_changes(rules, (state, decide(rules, ROOM, state, seen, {}).state), scale.seconds)
    times.add("occupancy report, after a pod change", pods, took)
    sizes.add("occupancy report", pods, len(encode_occupancy(first_report(rules, state))))


def first_report(rules: Managers, state: State) -> Occupancy:
    """Return the first occupancy report of a newly started agent."""
    return OccupancyMaker(NodeIdentity("node")).report(state, rules, ROOM, 0.0)


def reporting_changes(rules: Managers, states: tuple[State, State], seconds: float) -> float:
    """Measure building and encoding reports for two alternating states that differ in one pod."""
    turns, maker, encoder = cycle(states), OccupancyMaker(NodeIdentity("node")), OccupancyEncoder()
    return least_cpu(lambda: encoder.encode(maker.report(next(turns), rules, ROOM, 0.0)), seconds)


def measure_saves(directory: Path, state: State, seconds: float) -> tuple[float, int]:
    """Measure saving two alternating generations, and return the time and the file size."""
    turns = cycle((state, replace(state, generation=state.generation + 1)))
    with StateStore(directory) as store:
        store.load(datetime.now(UTC))
        store.save(state)
        return least_cpu(lambda: store.save(next(turns)), seconds), store.path.stat().st_size


def measure_restart(agent: Agent, pods: int) -> float:
    """Restart the agent and return its startup CPU time in milliseconds."""
    agent.kill()
    _, cpu = until_ready(agent, pods)
    return cpu


def measure_requests(agent: Agent, pods: int, scale: Scale, times: Lines) -> None:
    """Measure the latency of the running agent's endpoints."""
    time.sleep(scale.pick(1.0, 0.0))  # let the startup work finish
    calls = scale.pick(300, 5)
    times.add("PodResources List", pods, Figure.of(measure(agent.socket, LIST, 1, calls)).least)
    connection = http.client.HTTPConnection("127.0.0.1", agent.config["http"]["port"], timeout=30)
    for name, path in (("page", "/"), ("metrics scrape", "/metrics")):
        times.add(name, pods, repeated(partial(fetch, connection, path), scale.seconds).least)
    connection.close()


def fetch(connection: http.client.HTTPConnection, path: str) -> None:
    connection.request("GET", path)
    response = connection.getresponse()
    response.read()
    if response.status != 200:
        raise WrongResultError(f"{path}: status {response.status}")

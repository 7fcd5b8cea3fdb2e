"""The accountant with 5,000 nodes, 150,000 pods and 1,000 queues, compared with the previous release.

The API server and the agents are simulated on the same machine, so the latencies include waiting for a CPU.
Every figure that is measured over time includes the idle cost.
"""

import itertools
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.machine import ROOT
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.queues.fleet.accountant import Accountant, api_server
from benchmarks.queues.fleet.agents import BEAT_SECONDS
from benchmarks.queues.fleet.objects import Fleet, pod_group
from tests.release.earlier import PREVIOUS

type Figures = dict[str, list[float]]


def rows(scale: Scale) -> Iterator[Row]:
    large, small = Fleet(scale.pick(5000, 20)), Fleet(scale.pick(200, 10))
    with tempfile.TemporaryDirectory() as name:
        old = checkout(Path(name) / "baseline", "agent")
        few = measure(ROOT, small, scale)
        now, before = (measure(tree, large, scale) for tree in (ROOT, old))

    def pair(key: str, what: str, unit: str, statistic: str, goal: str = "", limit: float = 0.0) -> Iterator[Row]:
        """Yield one measurement for the large fleet, and then for the small one."""
        reference = Reference(PREVIOUS, Figure.of(before[key]))
        target = Target(goal, statistic, limit) if goal and not scale.quick else None
        yield Row(what, Figure.of(now[key]), unit, reference, target=target, compared=statistic)
        yield Row(f"{what}, with {small.nodes} nodes", Figure.of(few[key]), unit, compared=statistic)

    yield from pair("start", "startup CPU time", "s", "least")
    yield from pair("beats", "heartbeats of idle agents", "cores", "least", "<= 0.25", 0.25)
    yield from pair("beat", "CPU time of one heartbeat", "ms", "least")
    yield from pair("query", "CPU time of a query for one queue", "ms", "p50")
    yield from pair(
        "event",
        "CPU time of a pod event",
        "ms",
        "p50",
        "twice that of the small fleet",
        2 * Figure.of(few["event"]).at("p50"),
    )
    yield from pair("idle", "review while idle", "ms", "most")
    yield from pair("class", "review while an unused PriorityClass is added", "ms", "most", "< 50 ms", 50)
    yield from pair("memory", "peak memory with six queries at once", "MiB", "least", "<= 600 MiB", 600)
    yield from pair("review", "review under heartbeats, queries and events", "ms", "p99", "p99 <= 50 ms", 50)
    yield from pair("forwarded", "review under that load, through a standby", "ms", "p99")
    yield from pair("searching", "review during a reclaim search", "ms", "p99")
    yield from pair("search memory", "peak memory after that search", "MiB", "least")


def measure(tree: Path, fleet: Fleet, scale: Scale) -> Figures:
    """Return the samples of one release, by name."""
    seconds = scale.pick(2 * BEAT_SECONDS, 1.0)
    with _accountant(tree, fleet) as accountant:
        found = {"start": [accountant.cpu_seconds()]}
        found["event"] = _pod_events(accountant, scale)
        found["idle"] = accountant.review_milliseconds(seconds / 2)
        unused = {"kind": "PriorityClass", "metadata": {"name": "unused"}, "value": 7}
        threading.Timer(seconds / 20, accountant.api.put, [unused]).start()
        found["class"] = accountant.review_milliseconds(seconds / 2)
        found["query"] = [_cpu_milliseconds(accountant, _query_after_change, accountant, team) for team in range(3)]
        with accountant.agents() as accepted:
            time.sleep(seconds / 4)
            (first, interval), cpu = accepted(), accountant.cpu_seconds()
            time.sleep(seconds)
            each = (accountant.cpu_seconds() - cpu) / max(1, accepted()[0] - first)
            found["beat"] = [each * 1000]
            found["beats"] = [each * fleet.nodes / interval]  # for all of them, also if only some were accepted
            with _load(accountant):
                found["review"] = accountant.review_milliseconds(seconds)
            found["memory"] = [accountant.peak_mib()]
            with accountant.replica().running() as standby, _load(accountant):
                found["forwarded"] = standby.review_milliseconds(seconds)
            with ThreadPoolExecutor(1) as thread:
                search = thread.submit(accountant.get, "/v1/reclaim", {"job": "prod/job-0"})
                found["searching"] = accountant.review_milliseconds(seconds / 2)
                search.result()
            found["search memory"] = [accountant.peak_mib()]
    return found


@contextmanager
def _accountant(tree: Path, fleet: Fleet) -> Iterator[Accountant]:
    with (
        tempfile.TemporaryDirectory() as name,
        api_server(fleet).running() as api,
        Accountant(tree, Path(name), fleet, api).running() as accountant,
    ):
        while "\npinfold_queue_answers 1\n" not in accountant.get("/metrics"):
            time.sleep(0.5)
        yield accountant


def _cpu_milliseconds(accountant: Accountant, step: Callable[..., object], *arguments: object) -> float:
    before = accountant.cpu_seconds()
    step(*arguments)
    return (accountant.cpu_seconds() - before) * 1000


def _query_after_change(accountant: Accountant, team: int) -> None:
    """Query one queue after a reservation, so that the result is not cached."""
    accountant.review_milliseconds(0.05)
    accountant.get(f"/v1/queue?name=team-{team}")


def _pod_events(accountant: Accountant, scale: Scale) -> list[float]:
    """Return the CPU time of single pod events."""
    pause = scale.pick(2.5, 0.1)

    def event(number: int) -> None:
        accountant.api.put(accountant.fleet.pod(accountant.fleet.pods - 1 - number, 7))
        time.sleep(pause)

    time.sleep(4 * pause)  # until the garbage collection after the start has run
    return [_cpu_milliseconds(accountant, event, number) for number in range(scale.pick(12, 2))]


@contextmanager
def _load(accountant: Accountant) -> Iterator[None]:
    """Generate load: six concurrent queries and a scrape every 5 seconds, plus 5 pod events and a pod group per second."""
    done, fleet, api = threading.Event(), accountant.fleet, accountant.api

    def every(seconds: float, step: Callable[[int], object]) -> None:
        for turn in itertools.count():
            step(turn)
            if done.wait(seconds):
                return

    def query(team: int) -> Callable[[int], object]:
        return lambda _: accountant.get(f"/v1/queue?name=team-{team}")

    steps: list[tuple[float, Callable[[int], object]]] = [
        *((5.0, query(team)) for team in range(6)),
        (5.0, lambda _: accountant.get("/metrics")),
        (0.2, lambda turn: api.put(fleet.pod(fleet.pods - 1 - turn, 9 + turn))),
        (1.0, lambda turn: api.put(pod_group(fleet.pod_groups + turn))),
    ]
    with ThreadPoolExecutor(len(steps)) as threads:
        running = [threads.submit(every, *each) for each in steps]
        try:
            yield
        finally:
            done.set()
    for each in running:
        each.result()

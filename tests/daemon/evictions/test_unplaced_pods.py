"""Rate-limited eviction of unplaced pods, tested with a fake clock and with a running agent and API server."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pinfold.config.load import ConfigError, load
from pinfold.config.schema import EvictionSection
from pinfold.daemon.evictions.evictor import EvictionOutcome, EvictionResult
from pinfold.daemon.evictions.unplaced_pods import EvictionScheduler, build_eviction_rule
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.pods.replicas import Replica, ReplicaListing
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.startup.preflight import config_errors
from pinfold.status.series import Counters
from tests.harness.agents import Agent, running
from tests.harness.nodes import named
from tests.harness.nodes import node as managers_of
from tests.harness.pods import guaranteed
from tests.harness.ports import reserve_port
from tests.harness.scraping import samples
from tests.harness.state_managers import rules
from tests.harness.states import EPOCH
from tests.harness.waiting import wait_until
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import capacity
from tests.support.kube.servers import Answer, Asked, event, pod_list, served
from tests.support.kube.servers import pod as listed


def parse_containers(text):
    for number, size in enumerate(text.split(",")):
        cpus, _, memory = size.partition(":")
        yield guaranteed(cpus, memory or "64Mi", f"c{number}")


class ResizingNode:
    """NUMA nodes with 7 and 8 allocatable CPUs, and their API server. Pods are evicted after 100 s, at least 10 s apart."""

    def __init__(self, steps="", *, resizes=True, machine=None, **config):
        machine = machine or regular(16, numa=2, smt=1)
        managers = managers_of(machine, **{"topology_policy": "single-numa-node", **config})
        self.rules = replace(rules(managers), node=capacity("cpu=15 memory=8Gi"))
        self.state = State(EPOCH, grants=fresh(managers))
        self.now, self.clock_offset, self.sizes, self.evicted, self.events = 0, 1_000_000, {}, [], []
        self.outcome, self.retry_after = EvictionOutcome.EVICTED, None  # of each eviction; None if it is not answered
        self.others, self.desired, self.list_error = [], 0, ""  # what a listing finds beside the pod
        self.listings, self.delayed, self.saved = 0, [], {}
        self.list_seconds, self.is_paused = 0, False
        self.rule = build_eviction_rule(EvictionSection(afterSeconds=100, intervalSeconds=10, resizes=resizes))
        self.restart()
        self.change(steps)

    def restart(self):
        def save(history):
            self.saved = history

        self.scheduler = EvictionScheduler(
            self.rule, self, Counters(), self.events.append, lambda: self.now, history=self.saved, save=save
        )

    def list_replicas(self, pod, workload, delay_seconds):
        self.listings += 1
        self.delayed.append((self.now + delay_seconds + self.list_seconds, pod))

    def answer_listings(self):
        for due, pod in list(self.delayed):
            if due <= self.now:
                self.delayed.remove((due, pod))
                replicas = (Replica(pod.uid, pod.name), *self.others)
                started = self.now + self.clock_offset - self.list_seconds
                self.scheduler.submit_result(
                    ReplicaListing(pod.uid, started, replicas, self.desired, self.list_error, self.list_seconds)
                )

    def evict(self, victim, deadline_seconds):
        self.evicted.append(victim.name)
        if self.outcome is not None:
            self.scheduler.submit_result(EvictionResult(victim, self.outcome, "said so", retry_after=self.retry_after))

    def change(self, steps):
        """Create, resize or delete pods, as in "db=2 db=4 db=". "web=1:3Gi,2:4Gi" has two containers with that memory."""
        for step in steps.split():
            name, cpus = step.split("=")
            self.sizes[name] = cpus
            self.wait(1)

    def wait(self, seconds, *, ready=True):
        """Return the pods whose eviction is requested after this time.

        Those named "bare" have no controller, "running" ones run, and "job" ones are not restarted.
        """
        self.now += seconds
        self.evicted = []
        wanted = [
            DesiredPod(
                replace(named(name, *parse_containers(cpus)), restart_policy="Never" if "job" in name else "Always"),
                "apiserver",
                running="c0" if "running" in name else "",
                controller="" if "bare" in name else "Custom",
            )
            for name, cpus in self.sizes.items()
            if cpus
        ]
        seen = Observation(wanted, now_seconds=self.now + self.clock_offset, paused=self.is_paused)
        self.state = decide(self.rules.managers, self.rules.node, self.state, seen, {}).state
        while True:
            self.answer_listings()
            self.scheduler.update(self.state, seen, ready=ready, rules=self.rules)
            if not self.scheduler.is_busy():
                return self.evicted


@pytest.mark.parametrize(
    ("steps", "evicted"),
    [
        pytest.param("db=2 web=5 db=3", ["db"], id="the other NUMA node is empty"),
        pytest.param("db=2 db=8", ["db"], id="larger than its NUMA node"),
        pytest.param("db=6 web=2 db=8", [], id="fits only the empty node"),
        pytest.param("db=2 db=9", [], id="fits nowhere"),
        pytest.param("bare=2 web=5 bare=3", [], id="no controller"),
        pytest.param("db=3 web=4 cache=3 db=5 bare=4", [], id="a new pod has taken the room"),
        pytest.param("db=2 web=5 db=3 web=9", ["db"], id="behind a pod that fits nowhere"),
        pytest.param("db=4 db=2500m", [], id="decrease"),
    ],
)
def test_resized_pod_is_evicted_only_if_its_replacement_fits(steps, evicted):
    bench = ResizingNode(steps)
    assert [bench.wait(90), bench.wait(10)] == [[], evicted]
    assert ResizingNode(steps, resizes=False).wait(100) == []


@pytest.mark.long(light=True)
def test_generated_resizes_are_evicted_exactly_if_the_replacement_is_pinned():
    outcomes = set()
    for seed in range(60):
        chance = Random(seed)
        cpus = chance.randint(1, 5)
        others = [f"bare{chance.randrange(3)}={chance.randint(1, 6)}" for _ in range(3)]
        others.insert(chance.randint(1, 3), f"db-a={cpus + 2}")
        bench = ResizingNode(f"db-a={cpus} {' '.join(others)}")
        if bench.state.pods["db-a"].degraded:
            is_evicted = bench.wait(100) == ["db-a"]
            bench.change(f"db-a= db-b={cpus + 2}")
            assert is_evicted == (bench.state.pods["db-b"].unplaced is None), seed
            outcomes.add(is_evicted)
    assert outcomes == {True, False}


@pytest.mark.parametrize(
    ("steps", "evicted"),
    [
        pytest.param("db=2 web=5 db=3", ["db"], id="the other NUMA node is empty"),
        pytest.param("db=6 web=2 db=8", ["db"], id="fits only the empty node"),
        pytest.param("db=2 db=9", [], id="fits nowhere"),
        pytest.param("running=500m running=9", [], id="a shared pod that fits nowhere"),
        pytest.param("bare=6 web=2 bare=8", [], id="no controller"),
        pytest.param("db=4 db=2500m", [], id="decrease"),
        pytest.param("db=9", ["db"], id="has never started, and fits nowhere"),
        pytest.param("running=9", [], id="runs unplaced, and fits nowhere"),
        pytest.param("a=7 b=8 running=2", ["running"], id="runs unplaced on a full node"),
        pytest.param("db=9 running=9", ["db"], id="behind a pod that stays"),
    ],
)
def test_always_evicts_a_running_pod_only_if_the_empty_node_could_pin_it(steps, evicted):
    bench = ResizingNode(steps, resizes="always")
    assert [bench.wait(90), bench.wait(10)] == [[], evicted]


@pytest.mark.parametrize("resizes", [False, True, "always"])
@pytest.mark.parametrize(("neighbors", "cpus"), [("a=5 b=6", 4), ("", 9)], ids=["no room", "too large"])
def test_pod_that_grows_from_a_fraction_is_judged_like_one_that_grows_from_whole_cpus(resizes, neighbors, cpus):
    whole, fraction = (
        ResizingNode(f"{neighbors} running={first} running={cpus}", resizes=resizes) for first in ("1", "500m")
    )
    assert whole.state.pods["running"].degraded
    assert fraction.state.pods["running"].unplaced
    assert fraction.scheduler.describe("running") == whole.scheduler.describe("running")
    assert fraction.wait(100) == whole.wait(100) == (["running"] if (resizes, cpus) == ("always", 4) else [])


@pytest.mark.parametrize(("steps", "evicted"), [("a=7 b=8 running=2", ["running"]), ("running=9", [])])
def test_pod_that_started_unplaced_is_evicted_without_resizes_if_the_empty_node_could_pin_it(steps, evicted):
    assert ResizingNode(steps, resizes=False).wait(100) == evicted


@pytest.mark.parametrize("steps", ["job=9", "a=7 b=8 running-job=2", "job=2 web=5 job=3"])
def test_pod_that_runs_to_completion_stays(steps):
    assert ResizingNode(steps, resizes="always").wait(1000) == []
    assert ResizingNode(steps.replace("job", "db"), resizes="always").wait(1000) != []


def test_pod_that_is_misaligned_by_a_split_core_stays():
    options = {"topology_policy": "best-effort", "cpu_options": {"full-pcpus-only": "true"}, "reserved": "0-1"}
    bench = ResizingNode("db=14,2", resizes="always", machine=regular(32, sockets=2, numa=2, smt=2), **options)
    assert bench.state.pods["db"].degraded_reason == "Misaligned"
    assert (bench.wait(100), bench.scheduler.describe("db")) == ([], "")


PINNED_MEMORY = {"memory_policy": "Static", "topology_scope": "pod"}  # 63 and 64 GiB


@pytest.mark.long(light=True)
@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_always_evicts_generated_resizes_exactly_if_the_empty_node_pins_the_new_size(policy):
    outcomes, config = set(), {"topology_policy": policy, **PINNED_MEMORY}
    for seed in range(60):
        chance = Random(seed)
        size = f"{chance.randint(3, 17)}:{chance.randint(20, 80)}Gi"
        others = [f"bare{number}={chance.randint(1, 4)}:{chance.randint(1, 20)}Gi" for number in range(2)]
        bench = ResizingNode(f"db=2:8Gi {' '.join(others)} db={size}", resizes="always", **config)
        if bench.state.pods["db"].degraded:
            is_evicted = bench.wait(100) == ["db"]
            alone = ResizingNode(f"db={size}", **config).state.pods["db"]
            assert is_evicted == (alone.unplaced is None and alone.degraded is None), seed
            outcomes.add(is_evicted)
    assert outcomes == {True, False}


@pytest.mark.parametrize(
    ("resizes", "steps", "reasons"),
    [
        ("always", "one=500m:60Gi two=500m:60Gi web=500m:3Gi,100m:2Gi", ["EvictedMisaligned"]),
        (True, "one=500m:60Gi two=500m:60Gi web=500m:3Gi,100m:2Gi", []),
        ("always", "one=500m:33Gi two=500m:33Gi one= one=500m:1Gi web=500m:50Gi,100m:30Gi", []),
    ],
    ids=["always", "true", "too large for any NUMA node"],
)
def test_always_evicts_a_pod_that_single_numa_node_has_split(resizes, steps, reasons):
    bench = ResizingNode(steps, resizes=resizes, **PINNED_MEMORY)
    assert bench.state.pods["web"].degraded_reason == "Misaligned"
    bench.wait(100)
    assert [each.reason for each in bench.events if each.reason != "NotEvicted"] == reasons


@pytest.mark.parametrize(
    ("resizes", "steps", "text"),
    [
        (False, "db=9", "evicts the pod after 100 s, so that its controller replaces it"),
        (False, "db=6 web=2 db=8", "recreate it yourself, or set enforcement.eviction.resizes"),
        (True, "db=6 web=2 db=8", "does not evict the pod until this node can pin its replacement"),
        (False, "running=500m running=9", "recreate it yourself, or set enforcement.eviction.resizes"),
        ("always", "job=9", "because the pod runs to completion"),
        ("always", "db=2 web=5 db=3", "but only while all other replicas of its workload are ready"),
        ("always", "db=6 web=2 db=8", "evicts the pod after 100 s, so that its controller replaces it"),
        ("always", "db=2 db=9", "could not pin its size even if it were empty: request another size"),
        ("always", "bare=2 bare=9", "because the pod has no controller to recreate it"),
    ],
)
def test_event_of_a_waiting_pod_says_what_replaces_it(resizes, steps, text):
    bench = ResizingNode(steps, resizes=resizes)
    record = bench.state.pods[steps.partition("=")[0]]
    assert text in bench.scheduler.describe(record.pod.uid)


def test_kept_pod_gets_one_event_and_is_evicted_once_its_replacement_fits():
    bench = ResizingNode("db=6 web=2 db=8")
    assert [bench.wait(100) for _ in range(5)] == [[]] * 5
    assert [(each.reason, each.message) for each in bench.events] == [("NotEvicted", bench.scheduler.describe("db"))]
    bench.change("web=")
    assert bench.wait(100) == ["db"]


def measure_lifetimes(bench, replace_pod, count=4, step=50):
    """Return how long each of these replacements stays."""
    lifetimes = []
    for number in range(count):
        name, start = replace_pod(number), bench.now
        while not bench.wait(step):
            assert bench.now < start + 40_000
        lifetimes.append(bench.now - start)
        bench.change(f"{name}=")
    return lifetimes


@pytest.mark.parametrize("trouble", ["none", "lost responses", "restarts", "other nodes", "the clock is set back"])
@pytest.mark.parametrize("sizes", ["2", "500m 4", "1 4"], ids=["unplaced", "from a fraction", "resized"])
@pytest.mark.sampled(every=4)
def test_eviction_that_has_not_helped_is_repeated_ever_more_rarely(trouble, sizes):
    bench = ResizingNode("a=7 b=8" if sizes == "2" else "a=5 b=6", resizes="always")
    bench.outcome = EvictionOutcome.FAILED if trouble == "lost responses" else EvictionOutcome.EVICTED

    def replace_pod(number):
        if trouble == "restarts":
            bench.restart()
        bench.wait(20_000 if trouble == "other nodes" else 0)
        bench.clock_offset -= 5000 if trouble == "the clock is set back" else 0
        bench.change(" ".join(f"running-{number}={size}" for size in sizes.split()))
        return f"running-{number}"

    assert measure_lifetimes(bench, replace_pod, step=400) == [400, 3600, 7200, 14_400]
    assert sum(each.reason.startswith("Evicted") for each in bench.events) == 4
    assert "until it is 7200 s old, because evicting its predecessor" in str(bench.events)


def test_pending_replacements_are_evicted_ever_more_rarely_but_at_least_hourly():
    bench = ResizingNode()

    def replace_pod(number):
        bench.change(f"db-{number}=9")
        return f"db-{number}"

    assert measure_lifetimes(bench, replace_pod, 9, step=100) == [100, 100, 200, 400, 800, 1600, 3200, 3600, 3600]


def test_replacement_with_a_long_name_is_recognized():
    db = "d" * 58
    bench = ResizingNode(f"{db}a=2 web=5 {db}a=3")
    assert bench.wait(100) == [f"{db}a"]
    bench.change(f"{db}a= {db}b=2 {db}b=4")
    assert [bench.wait(seconds) for seconds in (100, 3400, 100)] == [[], [], [f"{db}b"]]


def test_replacement_that_was_pinned_for_an_hour_is_evicted_without_a_pause():
    bench = ResizingNode("a=5 b=6", resizes="always")

    def replace_pod(number):
        bench.change(f"db-{number}=1")
        bench.wait(3600)
        bench.change(f"db-{number}=4")
        return f"db-{number}"

    assert measure_lifetimes(bench, replace_pod) == [100] * 4


def test_eviction_counts_as_made_if_the_agent_ends_before_the_response():
    bench = ResizingNode("a=7 b=8 running-0=2", resizes="always")
    bench.outcome = None
    assert bench.wait(100) == ["running-0"]
    bench.restart()
    bench.change("running-0= running-1=2")
    assert [bench.wait(100), bench.wait(3500)] == [[], ["running-1"]]


@pytest.mark.parametrize("restarts", [False, True])
def test_refused_eviction_does_not_count_as_made(restarts):
    bench = ResizingNode("a=7 b=8 running-0=2", resizes="always")
    bench.outcome = EvictionOutcome.REJECTED
    assert bench.wait(100) == ["running-0"]
    assert "the eviction was refused" in bench.scheduler.describe("running-0")
    assert [each.reason for each in bench.events] == ["EvictionFailed"]
    if restarts:
        bench.restart()
    bench.change("running-0= running-1=2")
    assert bench.wait(100) == ["running-1"]


@pytest.mark.parametrize(
    ("listing", "cause"),
    [
        ({"others": [Replica("x", "db-1", is_ready=False)]}, "the replica db-1 is not ready"),
        ({"others": [Replica("x", "db-1", is_terminating=True)]}, "the replica db-1 is terminating"),
        ({"desired": 2}, "its workload has only 1 of 2 replicas"),
        ({"list_error": "HTTP 403"}, "the replicas of its workload cannot be listed: HTTP 403"),
    ],
)
def test_running_pod_stays_until_all_other_replicas_are_up(listing, cause):
    bench = ResizingNode("db=2 web=5 db=3")
    healthy = {key: getattr(bench, key) for key in listing}
    vars(bench).update(listing)
    assert (bench.wait(99), bench.listings) == ([], 0)
    assert [bench.wait(1) for _ in range(400)] == [[]] * 400
    assert 2 < bench.listings < 10
    message = f"pinfold does not evict the pod yet, because {cause}"
    assert [each.message for each in bench.events] == [bench.scheduler.describe("db")] == [message]
    vars(bench).update(healthy)
    assert bench.wait(100) == ["db"]


def test_pod_is_told_if_no_listing_fits_into_its_turn():
    bench = ResizingNode("db=2 web=5 db=3")
    bench.others, bench.list_seconds = [Replica("x", "db-1")], 6
    assert [bench.wait(1) for _ in range(300)] == [[]] * 300
    assert [each.message for each in bench.events] == [bench.scheduler.describe("db")]
    assert "because the API server needs 5 s or more to list its replicas" in bench.events[0].message
    bench.list_seconds = 4
    assert ["db"] in [bench.wait(1) for _ in range(130)]


def test_listing_from_before_a_reset_of_the_timer_allows_no_eviction():
    bench = ResizingNode("db=2 web=5 db=3")
    bench.list_seconds = 3
    assert [bench.wait(100), bench.wait(1, ready=False), bench.wait(1), bench.wait(1)] == [[]] * 4
    bench.others = [Replica("x", "db-1", is_ready=False)]
    assert [bench.wait(100), bench.wait(3)] == [[], []]


def test_paused_agent_announces_no_eviction():
    bench = ResizingNode("db=2 web=5 db=3")
    bench.is_paused = True
    assert bench.wait(100) == []
    assert bench.scheduler.describe("db") == "pinfold does not evict the pod while the agent is paused"


def test_pending_pod_is_evicted_without_a_look_at_its_replicas():
    bench = ResizingNode("db=9")
    bench.list_error = "HTTP 403"
    assert (bench.wait(100), bench.listings) == (["db"], 0)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("lag", range(0, 31, 2))
@pytest.mark.sampled(every=11)
def test_only_one_of_the_agents_evicts_whenever_their_timers_end(count, lag):
    """The API server needs four seconds to apply an eviction, and the replacement never becomes ready."""
    names = [f"db-{number}" for number in range(count)]
    nodes = {name: ResizingNode(f"{name}=2 web=5") for name in names}
    evicted_at = {}
    for second in range(220):
        for number, (name, bench) in enumerate(nodes.items()):
            bench.others = [
                Replica(other, other, is_terminating=evicted_at.get(other, inf) + 4 <= second)
                for other in names
                if other != name
            ]
            if second == lag * (count - 1 - number):
                bench.sizes[name] = "3"
            if bench.wait(1):
                evicted_at.setdefault(name, second)
    assert len(evicted_at) == 1


@pytest.mark.parametrize(("cpus", "evicted"), [(4, ["db-a"]), (5, [])])
def test_two_pods_are_not_evicted_for_the_same_room(cpus, evicted):
    bench = ResizingNode(f"db-a=1 db-b=1 web=5 db-a={cpus} db-b={cpus}")
    assert [bench.wait(100), bench.wait(60)] == [["db-b"], []]
    bench.change("db-b=")
    assert bench.evicted == []
    bench.change(f"db-c={cpus}")
    assert bench.wait(10) == evicted


def test_pods_are_evicted_one_after_another() -> None:
    bench = ResizingNode("a=9 b=9")
    bench.outcome = None
    assert [bench.wait(seconds) for seconds in (99, 1, 50)] == [["a"], [], []]  # "a" has not been answered
    bench.scheduler.submit_result(EvictionResult(named("a"), EvictionOutcome.EVICTED))
    bench.outcome = EvictionOutcome.GONE
    assert [bench.wait(seconds) for seconds in (0, 9, 1)] == [[], [], ["b"]]
    assert [each.reason for each in bench.events] == ["EvictedUnplaced"]
    assert bench.events[0].message.startswith("unplaced on this node for 100 s: ")


@pytest.mark.parametrize(("outcome", "second"), [(EvictionOutcome.REJECTED, 0), (EvictionOutcome.FAILED, 10)])
def test_refusal_for_one_pod_delays_no_other_pod(outcome, second) -> None:
    bench = ResizingNode("bare=5 bare2=6 running-a=4 running-b=4", resizes="always")
    bench.outcome = outcome
    bench.now += 100
    requests = {(name, at) for at in range(200) for name in bench.wait(min(at, 1))}
    assert sorted(at for name, at in requests if name == "running-b") == [0, 20, 60, 140]
    assert min(at for name, at in requests if name == "running-a") == second


def test_retry_after_is_respected() -> None:
    bench = ResizingNode("db=9")
    bench.outcome, bench.retry_after = EvictionOutcome.REJECTED, 300
    assert [bench.wait(seconds) for seconds in (100, 299, 1)] == [["db"], [], ["db"]]


def test_eviction_timer_resets_while_agent_is_not_ready() -> None:
    bench = ResizingNode("db=9")
    assert bench.wait(100, ready=False) == []
    assert [bench.wait(seconds) for seconds in (1, 99, 1)] == [[], [], ["db"]]


# --- a running agent ------------------------------------------------------------------------------------------------------


def controller_owned_pod(name: str, kind: str = "ReplicaSet", cpu: str = "20") -> dict[str, Any]:
    """Return a controller-owned pod; two pods of 20 CPUs do not fit on a machine with 32."""
    owner = {"apiVersion": "apps/v1", "kind": kind, "name": "it", "uid": "o", "controller": True}
    return listed(name, 1, cpu, metadata={"ownerReferences": [owner]} if kind else {})


@dataclass
class APIServer:
    """A fake API server that lists its pods and deletes evicted ones, after first returning the errors in `refusals`."""

    pods: dict[str, Any]
    refusals: list[tuple[int, dict[str, str]]] = field(default_factory=list)
    evictions: list[str] = field(default_factory=list)
    events: list[tuple[str, str]] = field(default_factory=list)
    messages: dict[str, str] = field(default_factory=dict)  # of the Events, by reason
    elsewhere: list[Any] = field(default_factory=list)  # the pods of other nodes
    changes: list[tuple[str, Any]] = field(default_factory=list)
    over: threading.Event = field(default_factory=threading.Event)

    def answer(self, asked: Asked, to: Answer) -> None:
        if asked.path.endswith("/eviction"):
            self._evict(asked, to)
        elif asked.method == "POST":
            self.events.append((asked.body["reason"], asked.body["involvedObject"]["name"]))
            self.messages[asked.body["reason"]] = asked.body["message"]
            to.json(asked.body, 201)
        elif asked.watch:
            to.open()
            told = 0
            while not self.over.wait(0.02):
                for change in self.changes[told:]:
                    to.send(event(*change))
                    told += 1
        elif asked.path.startswith("/apis/apps/"):
            to.json({"spec": {"replicas": len(self.pods) + len(self.elsewhere)}})
        else:
            to.json(pod_list(*self.pods.values(), *(self.elsewhere if "/namespaces/" in asked.path else ())))

    def _evict(self, asked: Asked, to: Answer) -> None:
        name = asked.body["metadata"]["name"]
        self.evictions.append(name)
        if self.refusals:
            status, headers = self.refusals.pop(0)
            to.json({"kind": "Status", "message": f"said {status}"}, status, **headers)
            return
        assert asked.body["deleteOptions"]["preconditions"]["uid"] == self.pods[name]["metadata"]["uid"]
        gone = self.pods.pop(name)
        gone["metadata"]["resourceVersion"] = str(100 + len(self.changes))
        to.json({"kind": "Status", "status": "Success"}, 201)
        self.changes.append(("DELETED", gone))


@contextmanager
def agent_with_api_server(
    tmp_path: Path, server: APIServer, policy="none", **eviction: float
) -> Iterator[tuple[Agent, int]]:
    port = reserve_port()
    with served(server.answer) as part:
        config: dict[str, Any] = {
            "sources": {"manifests": None, "apiserver": {"url": part.url}},
            "enforcement": {"backend": "none", "periodSeconds": 0.1, "eviction": eviction},
            "reports": {"kubernetes": {"nodeResourceTopology": False, "placementAnnotations": False}},
            "node": {"root": str(Path(__file__).parents[3] / "fixtures" / "sysfs" / "two-socket-smt"), "name": "n1"},
            "http": {"port": port},
            "topologyManagerPolicy": policy,
        }
        try:
            with running(tmp_path, **config) as agent:
                yield agent, port
        finally:
            server.over.set()


def unplaced_pod_names(agent: Agent) -> set[str]:
    return {each["name"] for each in agent.status()["pods"] if each["unplaced"]}


@pytest.mark.long(light=True)
def test_evicts_unplaced_pod_but_not_exempt_pods(tmp_path: Path) -> None:
    pods = {
        name: controller_owned_pod(name, kind)
        for name, kind in (("a-first", "Job"), ("web", "ReplicaSet"), ("bare", ""))
    }
    pods["daemon"] = controller_owned_pod("daemon", "DaemonSet")
    server = APIServer(pods)
    with agent_with_api_server(tmp_path, server, afterSeconds=0.5, intervalSeconds=0.2) as (agent, port):
        agent.until(lambda status: len(status["pods"]) == 3 and server.evictions == ["web"])
        wait_until(lambda: ("EvictedUnplaced", "web") in server.events)
        agent.until(lambda status: {each["name"] for each in status["pods"]} == {"a-first", "bare", "daemon"})
        assert unplaced_pod_names(agent) == {"bare", "daemon"}
        assert {each.labels["outcome"]: each.value for each in samples(port, "pinfold_evictions_total")} == {
            "evicted": 1.0,
            "gone": 0.0,
            "refused": 0.0,
            "failed": 0.0,
        }
        assert server.evictions == ["web"]
        agent.until_logged("unplaced on this node for")


@pytest.mark.long(light=True)
def test_agent_evicts_a_pod_that_has_outgrown_its_numa_node(tmp_path: Path) -> None:
    server = APIServer({"web": controller_owned_pod("web", cpu="4")})
    with agent_with_api_server(tmp_path, server, "single-numa-node", afterSeconds=0.2, resizes=True) as (agent, _):
        agent.until(lambda status: status["pods"])
        resized = controller_owned_pod("web", cpu="16")
        resized["metadata"]["resourceVersion"] = "50"
        server.changes.append(("MODIFIED", resized))
        wait_until(lambda: ("EvictedForResize", "web") in server.events)
    assert (server.evictions, server.events[0]) == (["web"], ("PinsKept", "web"))
    assert "; pinfold evicts the pod after 0.2 s, so that" in server.messages["PinsKept"]


@pytest.mark.long(light=True)
def test_agent_spares_the_last_ready_replica_and_remembers_an_eviction_after_a_restart(tmp_path: Path) -> None:
    def outgrow(agent, name):
        agent.until(lambda status: name in [each["name"] for each in status["pods"]])
        server.pods[name] = resized = controller_owned_pod(name, cpu="16")
        resized["metadata"]["resourceVersion"], resized["status"]["phase"] = "50", "Running"
        server.changes.append(("MODIFIED", resized))
        wait_until(lambda: ("NotEvicted", name) in server.events)
        return agent.control.call("explain", {"pod": name})["pods"][0]["text"]

    other = controller_owned_pod("web-1")
    other["status"]["phase"] = "Pending"
    server = APIServer({"web-0": controller_owned_pod("web-0", cpu="4")}, elsewhere=[other])
    settings = {"afterSeconds": 0.2, "intervalSeconds": 0.1, "resizes": "always"}
    with agent_with_api_server(tmp_path, server, "single-numa-node", **settings) as (agent, _):
        assert "note: pinfold does not evict the pod yet, because the replica web-1 is not ready" in outgrow(
            agent, "web-0"
        )
        assert server.evictions == []
        other["status"]["phase"] = "Running"
        wait_until(lambda: ("EvictedForResize", "web-0") in server.events)
        wait_until(lambda: list(tmp_path.rglob("eviction_history")))

    server = APIServer({"web-2": controller_owned_pod("web-2", cpu="4")})
    with agent_with_api_server(tmp_path, server, "single-numa-node", **settings) as (agent, _):
        assert "until it is 3600 s old" in outgrow(agent, "web-2")
    assert server.evictions == []


@pytest.mark.long(light=True)
def test_rejected_or_failed_eviction_is_retried(tmp_path: Path) -> None:
    server = APIServer(
        {"first": controller_owned_pod("first"), "web": controller_owned_pod("web")},
        [(429, {"Retry_After": "1"}), (500, {})],
    )
    with agent_with_api_server(tmp_path, server, afterSeconds=0.2, intervalSeconds=0.1) as (agent, port):
        agent.until(lambda status: len(status["pods"]) == 1)
        assert server.evictions == ["web", "web", "web"]
        counts = {each.labels["outcome"]: each.value for each in samples(port, "pinfold_evictions_total")}
        assert (counts["evicted"], counts["refused"], counts["failed"]) == (1.0, 1.0, 1.0)


@pytest.mark.long
def test_a_paused_agent_evicts_no_pod(tmp_path: Path) -> None:
    server = APIServer({"first": controller_owned_pod("first"), "web": controller_owned_pod("web")})
    with agent_with_api_server(tmp_path, server, afterSeconds=2.0, intervalSeconds=0.1) as (agent, _):
        agent.until(lambda status: unplaced_pod_names(agent) == {"web"})
        agent.control.call("pause", {"on": True})
        for _ in range(60):  # looks, well beyond the time
            agent.control.call("look", {})
            threading.Event().wait(0.05)
        assert server.evictions == []
        agent.control.call("pause", {"on": False})
        wait_until(lambda: server.evictions == ["web"])


def test_eviction_config_requires_api_server_source() -> None:
    with pytest.raises(ConfigError, match=r"only kubelet-managed pods can be evicted: configure sources\.apiserver"):
        load(None, {"enforcement.eviction": {}})


def test_agent_with_eviction_enabled_does_not_start_without_api_server() -> None:
    flags = {"enforcement.eviction": {}, "enforcement.backend": "none", "sources.kubelet.url": "http://127.0.0.1:1"}
    config = load(None, flags).config
    assert [str(fault) for fault in config_errors(config) if "sources.apiserver" in str(fault)] == [
        "sources.apiserver: neither url nor KUBERNETES_SERVICE_HOST is set"
    ]

"""Rate-limited eviction of unplaced pods, tested with a fake clock and with a running agent and API server."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from agent.config.load import ConfigError, load
from agent.config.schema import EvictionSection
from agent.daemon.enforce.unplaced_pods import EvictionScheduler, build_eviction_rule
from agent.daemon.preflight import config_errors
from agent.kube.evictor import EvictionOutcome, EvictionResult
from agent.model.pod import Pod
from agent.model.state import State
from agent.policy.grants import fresh
from agent.policy.reconcile.decide import decide
from agent.policy.reconcile.events import PodEvent
from agent.policy.reconcile.eviction import EvictionRule
from agent.policy.reconcile.observation import DesiredPod, Observation
from agent.serve.series import Counters
from tests.kube.servers import Answer, Asked, event, pod_list, served
from tests.kube.servers import pod as listed
from tests.policy.cpu_machines import regular
from tests.policy.resizing import capacity
from tests.support.agents import Agent, running
from tests.support.nodes import named
from tests.support.nodes import node as managers_of
from tests.support.pods import guaranteed
from tests.support.ports import reserve_port
from tests.support.scraping import samples
from tests.support.state_managers import rules
from tests.support.states import EPOCH
from tests.support.unplaced_pods import node, pod
from tests.support.waiting import wait_until


@dataclass
class EvictionHarness:
    """Drives evictions with a fake clock: pods are evicted after 100 s unplaced, at least 10 s apart."""

    now: float = 0.0
    evicted: list[str] = field(default_factory=list)
    events: list[PodEvent] = field(default_factory=list)
    pods: list[Pod] = field(default_factory=lambda: [pod("a"), pod("b", 5)])

    def __post_init__(self) -> None:
        self.evictions = EvictionScheduler(
            EvictionRule(100.0, 10.0),
            lambda each: self.evicted.append(each.name),
            Counters(),
            self.events.append,
            lambda: self.now,
        )

    def update(self, now: float, *, ready: bool = True) -> list[str]:
        """Run one update and return the pods whose eviction has started since the last one."""
        self.now, self.evicted = now, []
        self.evictions.update(*node(*self.pods), ready=ready)
        return self.evicted

    def answer(self, name: str, outcome: EvictionOutcome, retry_after: float | None = None) -> None:
        self.evictions.submit_result(EvictionResult(pod(name), outcome, "said so", retry_after=retry_after))


def test_pods_are_evicted_one_after_another() -> None:
    bench = EvictionHarness()
    assert [bench.update(now) for now in (0, 99, 100, 101, 150)] == [[], [], ["a"], [], []]  # "a" has not been answered
    bench.answer("a", EvictionOutcome.EVICTED)
    bench.pods = bench.pods[1:]
    assert bench.update(151) == ["b"]
    assert [each.message for each in bench.events] == ["unplaced on this node for 100 s: no room"]
    bench.answer("b", EvictionOutcome.GONE)
    assert bench.update(152) == []
    assert [each.reason for each in bench.events] == ["EvictedUnplaced"]


def parse_containers(text):
    for number, size in enumerate(text.split(",")):
        cpus, _, memory = size.partition(":")
        yield guaranteed(cpus, memory or "64Mi", f"c{number}")


class ResizingNode:
    """NUMA nodes with 7 and 8 allocatable CPUs. Pods are evicted after 100 s, at least 10 s apart."""

    def __init__(self, steps="", *, resizes=True, **config):
        managers = managers_of(regular(16, numa=2, smt=1), **{"topology_policy": "single-numa-node", **config})
        self.rules = replace(rules(managers), node=capacity("cpu=15 memory=8Gi"))
        self.state = State(EPOCH, grants=fresh(managers))
        self.now, self.sizes, self.evicted, self.events = 0, {}, [], []
        rule = build_eviction_rule(EvictionSection(afterSeconds=100, intervalSeconds=10, resizes=resizes))
        self.scheduler = EvictionScheduler(rule, self.evict, Counters(), self.events.append, lambda: self.now)
        self.change(steps)

    def evict(self, victim):
        self.evicted.append(victim.name)
        self.scheduler.submit_result(EvictionResult(victim, EvictionOutcome.EVICTED, ""))

    def change(self, steps):
        """Create, resize or delete pods, as in "db=2 db=4 db=". "web=1:3Gi,2:4Gi" has two containers with that memory."""
        for step in steps.split():
            name, cpus = step.split("=")
            self.sizes[name] = cpus
            self.wait(1)

    def wait(self, seconds):
        """Return the pods that are evicted after this time. Those named "bare" have no controller, and "running" ones run."""
        self.now += seconds
        self.evicted = []
        wanted = [
            DesiredPod(
                named(name, *parse_containers(cpus)),
                "apiserver",
                running="c0" if "running" in name else "",
                controller="" if "bare" in name else "Job",
            )
            for name, cpus in self.sizes.items()
            if cpus
        ]
        seen = Observation(wanted, now_seconds=self.now)
        self.state = decide(self.rules.managers, self.rules.node, self.state, seen, {}).state
        while True:
            self.scheduler.update(self.state, seen, ready=True, rules=self.rules)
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


def test_true_evicts_a_running_unplaced_pod_of_any_size():
    assert ResizingNode("running=9").wait(100) == ["running"]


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
    bench.wait(1)
    assert [each.reason for each in bench.events] == reasons


@pytest.mark.parametrize(
    ("resizes", "steps", "text"),
    [
        (False, "db=9", "evicts the pod after 100 s, so that its controller replaces it"),
        (False, "db=6 web=2 db=8", "recreate it yourself, or set enforcement.eviction.resizes"),
        (True, "db=6 web=2 db=8", "evicts the pod after 100 s if this node can then pin its replacement"),
        ("always", "db=6 web=2 db=8", "evicts the pod after 100 s, so that its controller replaces it"),
        ("always", "db=2 db=9", "could not pin its size even if it were empty: request another size"),
        ("always", "bare=2 bare=9", "because the pod has no controller to recreate it"),
    ],
)
def test_event_of_a_waiting_pod_says_what_replaces_it(resizes, steps, text):
    bench = ResizingNode(steps, resizes=resizes)
    record = bench.state.pods[steps.partition("=")[0]]
    assert bench.scheduler.describe_replacement(bench.state, bench.rules, record).endswith(text)


def test_kept_pod_is_tried_again_only_when_its_timer_expires_again():
    bench = ResizingNode("db=6 web=2 db=8")
    assert bench.wait(100) == []
    bench.change("web=")
    assert [bench.wait(98), bench.wait(1)] == [[], ["db"]]


@pytest.mark.parametrize("db", ["db-", "d" * 58])
def test_replacement_that_is_resized_to_any_size_is_kept_for_an_hour(db):
    bench = ResizingNode(f"{db}a=2 web=5 {db}a=3")
    assert bench.wait(100) == [f"{db}a"]
    bench.change(f"{db}a= {db}b=2 {db}b=4")
    assert [bench.wait(seconds) for seconds in (100, 3400, 100, 100)] == [[], [], [], [f"{db}b"]]


@pytest.mark.parametrize(("cpus", "evicted"), [(4, ["db-a"]), (5, [])])
def test_two_pods_are_not_evicted_for_the_same_room(cpus, evicted):
    bench = ResizingNode(f"db-a=1 db-b=1 web=5 db-a={cpus} db-b={cpus}")
    assert [bench.wait(100), bench.wait(60)] == [["db-b"], []]
    bench.change("db-b=")
    assert bench.evicted == []
    bench.change(f"db-c={cpus}")
    assert bench.wait(10) == evicted


def test_evictions_are_separated_by_the_interval() -> None:
    bench = EvictionHarness()
    bench.update(0)
    bench.update(100)
    bench.answer("a", EvictionOutcome.EVICTED)
    assert [bench.update(now) for now in (101, 109, 110)] == [[], [], ["b"]]


def test_disruption_budget_does_not_delay_eviction_of_other_pods() -> None:
    bench = EvictionHarness()
    bench.update(0)
    assert bench.update(100) == ["a"]
    bench.answer("a", EvictionOutcome.REJECTED, retry_after=300.0)
    assert bench.update(101) == []
    assert bench.update(110) == ["b"]
    bench.answer("b", EvictionOutcome.REJECTED)
    assert [bench.update(now) for now in (111, 130, 131)] == [[], [], ["b"]]
    bench.answer("b", EvictionOutcome.REJECTED)
    assert [bench.update(now) for now in (132, 171, 172)] == [[], [], ["b"]]
    bench.answer("b", EvictionOutcome.EVICTED)
    bench.pods = bench.pods[:1]
    assert [bench.update(now) for now in (300, 400, 401)] == [[], [], ["a"]]


def test_server_error_delays_all_evictions() -> None:
    bench = EvictionHarness()
    bench.update(0)
    assert bench.update(100) == ["a"]
    bench.answer("a", EvictionOutcome.FAILED, retry_after=60.0)
    assert [bench.update(now) for now in (101, 160, 161)] == [[], [], ["a"]]


def test_eviction_timer_resets_while_agent_is_not_ready() -> None:
    bench = EvictionHarness()
    bench.update(0)
    assert bench.update(100, ready=False) == []
    assert [bench.update(now) for now in (101, 200, 201)] == [[], [], ["a"]]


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
        else:
            to.json(pod_list(*self.pods.values()))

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
    assert "; pinfold evicts the pod after 0.2 s if" in server.messages["PinsKept"]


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

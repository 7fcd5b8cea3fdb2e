"""An unplaced pod follows edits of its annotations, and its message follows the node. Only readers pay for advice."""

import threading
from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.explain.rules import derivation
from pinfold.explain.rules.advice import AdmissionTrials
from pinfold.explain.rules.resize_remedies import RemedyFinder
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import PREFER_ISOLATED
from pinfold.model.state import EMPTY_STATE
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.steps import resizes
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.harness.start_gate import gated
from tests.harness.state_managers import rules
from tests.policies import nodes

TOPOLOGY = discover(RawCPU(cpu, cpu, 0, 0) for cpu in range(8))
CAPACITY = NodeCapacity({}, {}, has_kubelet=True)


def run(managers, state, *pods):
    seen = Observation([DesiredPod(pod, "kubelet") for pod in pods])
    return decide(managers, CAPACITY, state or replace(EMPTY_STATE, grants=fresh(managers)), seen, {}).state


def test_unplaced_pod_gets_isolated_cpus_once_its_annotation_allows_them():
    managers = node(TOPOLOGY, isolated_cpus=CPUSet.parse("4-7"))
    pod = replace(named("db", guaranteed("4")), annotations={PREFER_ISOLATED: "false"})
    state = run(managers, None, pod)
    assert state.pods["db"].unplaced is not None
    state = run(managers, state, replace(pod, annotations={PREFER_ISOLATED: "true"}))
    assert str(state.grants.cpu.held_by("db")) == "4-7"


def test_unplaced_pod_is_shown_with_the_cpus_that_are_free_now():
    managers = node(TOPOLOGY)
    state = run(managers, None, *(named(name, guaranteed(cpus)) for name, cpus in (("a", "3"), ("b", "5"), ("c", "3"))))
    shown = WaitingPods(managers, CAPACITY, state, Observation()).shown_state
    assert "available=1" in state.pods["b"].unplaced.message  # reports and annotations show this
    assert shown.pods["b"].unplaced == state.pods["b"].unplaced


def crowd(agent, count):
    """Fill a NUMA node, and then let `count` resizes and as many new pods wait."""
    for number in range(14):
        agent.list_pod(nodes.pod(f"p{number}", cpu="1"))
    for number in range(count):
        agent.list_pod(nodes.pod(f"p{number}", cpu="2"))
        agent.list_pod(nodes.pod(f"large{number}", cpu="17"))


@pytest.fixture
def agent(tmp_path):
    managers = nodes.managers(nodes.machine({0: "0-15", 1: "16-31"}), topology_policy="single-numa-node")
    with gated(tmp_path, rules(managers)) as running:
        yield running


def record_threads(monkeypatch, owner, name):
    """Return a list that gets the thread of each call of a method."""
    threads, method = [], getattr(owner, name)

    def recorded(*arguments):
        threads.append(threading.current_thread())
        return method(*arguments)

    monkeypatch.setattr(owner, name, recorded)
    return threads


@pytest.mark.long
def test_only_a_reader_searches_and_only_once_for_a_few_pods(agent, monkeypatch):
    sizes = record_threads(monkeypatch, AdmissionTrials, "admit")
    remedies = record_threads(monkeypatch, RemedyFinder, "_retry")
    crowd(agent, 10)
    assert (sizes, remedies) == ([], [])

    for _ in range(2):
        pods = agent.daemon.call("status", {})["pods"]
    assert {*sizes, *remedies} == {threading.current_thread()}
    assert len(sizes) == 8 * 5
    assert len(remedies) <= 12
    assert ["request at most 16 CPUs" in pod["unplaced"] for pod in pods if pod["unplaced"]] == [True] * 8 + [False] * 2
    assert ["pinfold explain" in pod["resizeHint"] for pod in pods if pod["resizeHint"]] == [False] * 6 + [True] * 4

    for name, advice in ("large9", "request at most 16 CPUs"), ("p9", "recreate the pod"):
        text = agent.daemon.call("explain", {"pod": f"test/pod-{name}"})["pods"][0]["text"]
        assert advice in text
        assert "pinfold explain" not in text


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("owner", "method"), [(AdmissionTrials, "admit"), (RemedyFinder, "_retry")])
def test_error_in_a_search_costs_only_its_hint(agent, monkeypatch, owner, method):
    with monkeypatch.context() as patch:
        patch.setattr(owner, method, lambda *_: 1 / 0)
        crowd(agent, 1)
        agent.list_pod(nodes.pod("plain", cpu="2"))
        status = agent.daemon.call("status", {})
    assert status["ready"]
    assert status["pods"][-1]["containers"][0]["cpus"] == "16-17"
    assert sum("ZeroDivisionError" in problem for problem in status["problems"]) == 1
    assert ("request at most" in str(status)) is (owner is RemedyFinder)
    assert ("recreate the pod with" in str(status)) is (owner is AdmissionTrials)
    agent.list_pod(nodes.pod("next", cpu="1"))
    assert "ZeroDivisionError" not in str(agent.daemon.call("status", {}))


def test_advice_for_waiting_resizes_skips_only_trials_that_change_nothing(monkeypatch):
    machine = nodes.machine({number: f"{8 * number}-{8 * number + 7}" for number in range(4)})
    managers = nodes.managers(machine, topology_policy="single-numa-node")
    pods = [nodes.pod(f"p{number}", cpu="1") for number in range(29)]
    state = run(managers, None, *pods)
    for number, cpus in ((0, "2"), (8, "3"), (16, "4")):
        pods[number] = nodes.pod(f"p{number}", cpu=cpus)
    state = run(managers, state, *pods)
    attempts = record_threads(monkeypatch, resizes, "resize_granted")

    waiting = WaitingPods(managers, CAPACITY, state, Observation())
    assert (waiting.shown_state, attempts) == (state, [])
    hints, needed = waiting.resize_hints, len(attempts)
    monkeypatch.setattr(resizes, "surely_lacks_cpus", lambda *_: False)
    assert replace(waiting).resize_hints == hints
    assert (len(hints), len(attempts) - needed > 4 * needed) == (3, True)


def test_size_search_sums_the_containers_of_a_rejected_pod_only_a_few_times(monkeypatch):
    managers, sums = node(TOPOLOGY), record_threads(monkeypatch, derivation, "aggregate_container_requests")
    pod = nodes.pod("wide", **{f"c{number}": "1" for number in range(40)})
    assert not explain(snapshot_of(managers, CAPACITY, run(managers, None)), pod).verdict.admitted
    assert len(sums) <= 4

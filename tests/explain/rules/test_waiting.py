"""An unplaced pod follows edits of its annotations, and its message follows the node. Only readers pay for advice."""

import random
import threading
from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.explain.rules import derivation
from pinfold.explain.rules.advice import AdmissionTrials
from pinfold.explain.rules.resize_remedies import RemedyFinder
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NO_DEVICES
from pinfold.model.pod import PREFER_ISOLATED
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.pods import decode_pod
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
    monkeypatch.setattr(resizes, "surely_lacks_room", lambda *_: False)
    assert replace(waiting).resize_hints == hints
    assert (len(hints), len(attempts) - needed > 4 * needed) == (3, True)


def make_sized_pod(name, sizes):
    """Return a Guaranteed pod. sizes: the CPUs and GiB of an init container, a sidecar and two app containers, or None."""
    containers = [
        {
            "name": f"c{number}",
            "resources": {key: {"cpu": size[0], "memory": size[1]} for key in ("requests", "limits")},
        }
        if size
        else None
        for number, size in enumerate(sizes)
    ]
    init, sidecar, *apps = containers
    first = [init, sidecar and sidecar | {"restartPolicy": "Always"}]
    spec = {"initContainers": list(filter(None, first)), "containers": list(filter(None, apps))}
    return decode_pod({"metadata": {"name": name, "namespace": "test", "uid": name}, "spec": spec})


def make_node_with_resizes(chance):
    """Return a crowded node whose first pods have been asked to change their CPUs and memory."""
    managers = nodes.managers(
        nodes.machine({number: f"{8 * number}-{8 * number + 7}" for number in range(3)}),
        memory_policy=chance.choice(("Static", "Static", "None")),
        scope=chance.choice(("pod", "container")),
        topology_policy=chance.choice(("single-numa-node", "restricted", "restricted", "best-effort")),
    )
    gates = replace(
        managers.gates,
        in_place_pod_vertical_scaling_exclusive_cpus=True,
        in_place_pod_vertical_scaling_exclusive_memory=True,
    )
    managers, source = replace(managers, gates=gates), chance.choice(("kubelet", "manifests"))
    amounts = {"cpu": Quantity.of(100), "memory": Quantity.of(100 << 30)}
    capacity = NodeCapacity(amounts, amounts, has_kubelet=source == "kubelet")

    def choose_size(share):
        return (chance.choice(("100m", "1", "1", "2")), chance.choice(("512Mi", "1Gi", "2Gi"))) * (
            chance.random() < share
        )

    def resize(size):
        cpu = chance.choice((size[0], size[0], "1", "3", "5", "9")) if size[0].isdigit() else size[0]
        return cpu, chance.choice((size[1], size[1], "256Mi", "3Gi", "5Gi", "9Gi"))

    sizes = [[choose_size(share) for share in (0.6, 0.3, 1, 0.3)] for _ in range(8)]
    state = replace(EMPTY_STATE, grants=fresh(managers))
    for step in ("admit", "resize"):
        if step == "resize":
            sizes[:3] = [
                [resize(size) if size and chance.random() < 0.7 else size for size in own] for own in sizes[:3]
            ]
        pods = [make_sized_pod(f"p{number}", own) for number, own in enumerate(sizes)]
        seen = Observation([DesiredPod(pod, source) for pod in pods])
        state = decide(managers, capacity, state, seen, {}).state
    return WaitingPods(managers, capacity, state, seen).start_run().as_admission_node()


def list_trial_results(node):
    finder = RemedyFinder(node, NO_DEVICES, ())
    return [*map(finder.find, finder.waiting), *(finder.delete(uid).state.grants for uid in node.state.pods)]


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 300), marks=pytest.mark.long)], ids=str)
def test_counting_changes_the_result_of_no_trial(monkeypatch, seeds):
    for seed in seeds:
        node = make_node_with_resizes(random.Random(seed))
        counted = list_trial_results(node)
        with monkeypatch.context() as patch:
            patch.setattr(resizes, "surely_lacks_room", lambda *_: False)
            assert list_trial_results(node) == counted, seed


@pytest.mark.parametrize("size", [("7", "1Gi"), ("1", "7Gi")], ids=["CPUs", "memory"])
def test_no_trial_repeats_a_resize_with_an_init_container_that_lacks_more_than_a_neighbor_has(monkeypatch, size):
    machine = nodes.machine({0: "0-7", 1: "8-15"})
    managers = nodes.managers(machine, memory_policy="Static", topology_policy="single-numa-node")
    pods = [make_sized_pod(f"p{number}", [("1", "1Gi"), None, ("1", "1Gi")]) for number in range(7)]
    state = run(managers, None, *pods)
    state = run(managers, state, make_sized_pod("p0", [("1", "1Gi"), None, size]), *pods[1:])
    attempts = record_threads(monkeypatch, resizes, "resize_granted")
    hints = WaitingPods(managers, CAPACITY, state, Observation()).resize_hints
    assert hints["p0"].startswith("recreate the pod with the new size")
    assert len(attempts) <= 2  # with the two less strict policies


def test_size_search_sums_the_containers_of_a_rejected_pod_only_a_few_times(monkeypatch):
    managers, sums = node(TOPOLOGY), record_threads(monkeypatch, derivation, "aggregate_container_requests")
    pod = nodes.pod("wide", **{f"c{number}": "1" for number in range(40)})
    assert not explain(snapshot_of(managers, CAPACITY, run(managers, None)), pod).verdict.admitted
    assert len(sums) <= 4

"""A pod's record says whether a resize was accepted, and whether the pod was deleted by force."""

import json
from dataclasses import replace

import pytest

from pinfold.checkpoints.formats import state as state_file
from pinfold.model.state import PodPhase, PodRecord, Resize, ResizeState
from pinfold.occupancy.rules.shortage import find_shortages
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import DecisionKind, Observation
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.reconcile.gpu_server import Server
from tests.reconcile.granted_node import Node
from tests.reconcile.kubelet_node import CAPACITY
from tests.reconcile.resizing import capacity


def request(name, state=ResizeState.INFEASIBLE):
    return Resize(state, desired=named(name, guaranteed("900", "1Gi")))


def restart(node):
    node.state = state_file.decode(state_file.encode(node.state))


@pytest.mark.parametrize("state", [ResizeState.PENDING, ResizeState.INFEASIBLE])
@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_request_of_a_waiting_pod_reserves_nothing(state, is_withdrawn):
    node = Node()
    for name, cpus in (("a", "3"), ("b", "2"), ("waits", "4")):
        node.put(name, cpus)
    node.put("waits", "4", resize=request("waits", state))
    if is_withdrawn:
        node.put("waits", "4")
    restart(node)
    node.put("small", "2")
    assert {uid: each.reason for uid, each in find_shortages(node.managers, node.state).items()} == {
        "waits": "Unplaced"
    }


def test_pod_stays_resized_when_it_returns_to_its_first_size():
    node = Node()
    facts = []
    for cpus, resize in (("2", Resize()), ("2", request("a")), ("3", Resize()), ("2", Resize()), ("2", request("a"))):
        node.put("a", cpus, resize=resize)
        restart(node)
        facts.append(node.state.pods["a"].was_resized)
    assert facts == [False, False, True, True, True]


def test_mark_for_wide_memory_stays_after_an_infeasible_request():
    server = Server(claims=True, memory_policy="Static")
    server.put("train", 8, [0, 1])
    server.put("infer", 2, [1])
    mark = server.mark("infer")
    wanted = [
        DesiredPod(server.pods["train"], "kubelet"),
        DesiredPod(server.pods["infer"], "kubelet", resize=request("infer")),
    ]
    plan = decide(server.node.managers, CAPACITY, server.state, Observation(wanted, devices=server.devices), {})
    assert plan.state.pods["infer"].resize.state is ResizeState.INFEASIBLE
    assert "is allocated memory on NUMA node 0-1" in mark
    assert plan.misaligned["infer"].message == mark


@pytest.mark.parametrize("generation", [1, 2, 3])
@pytest.mark.parametrize("resize", [Resize(), request("a")])
@pytest.mark.parametrize("facts", [(False, False), (False, True), (True, False), (True, True)])
def test_facts_are_stored_whatever_the_other_fields_suggest(generation, resize, facts):
    record = PodRecord(named("a", guaranteed("2")), resize=replace(resize, generation=generation))
    record = replace(record, was_resized=facts[0], is_force_deleted=facts[1])
    stored = json.loads(json.dumps(state_file.encode_record("a", record)))
    decoded = state_file.decode_record(state_file.Field(stored), strict=True)
    assert (decoded.was_resized, decoded.is_force_deleted, decoded.obligations) == (*facts, frozenset())


@pytest.fixture
def replaced():
    """A node on which `new` has the CPUs of `old`, which still runs."""
    node = Node()
    node.put("old", "4")
    listed = node.pods.pop("old")
    node.pods["new"] = replace(listed, pod=replace(listed.pod, uid="new"))
    node.reconcile(alive=frozenset({("old", "")}), deleted=("old",))
    assert node.cpus == "new/app=4-7 shared=0-3"
    return node, listed


def test_release_of_a_force_deleted_pod_is_announced_once(replaced):
    node, _ = replaced
    assert node.state.pods["old"].is_force_deleted
    plan = decide(node.managers, capacity("cpu=64"), node.state, Observation(list(node.pods.values())), {})
    assert list(plan.state.pods) == ["new"]
    assert DecisionKind.RELEASED not in [decision.event for decision in plan.decisions]


def test_force_deleted_pod_stays_deleted_while_a_source_lists_it_as_terminating(replaced):
    node, listed = replaced
    before = node.state.pods["old"]
    node.pods["old"] = replace(listed, pod=replace(listed.pod, deletion_timestamp="2026-01-01T00:00:00Z"))
    node.reconcile(alive=frozenset({("old", "")}))
    assert node.state.pods["old"] == before


def test_pod_that_returns_with_its_uid_is_pinned_again(replaced):
    node, listed = replaced
    node.pods = {"old": listed}
    node.reconcile(alive=frozenset({("old", "")}))
    record = node.state.pods["old"]
    assert (record.pod.name, record.is_force_deleted, node.cpus) == ("old", False, "old/app=4-7 shared=0-3")
    assert record.phase is not PodPhase.TERMINATING

"""Tests of successive reconciliations: which pods are admitted, kept, released and retried."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Affinity, FirstGrant, PodPhase
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh, refit
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import start_container
from tests.harness.nodes import memory_of, named, node
from tests.harness.pods import app, guaranteed, init, sized
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import ROOM, A, B, C, Node

INIT = "cpu=1 memory=3Gi"


def test_pods_are_admitted_in_source_order() -> None:
    here = Node()
    assert here.reconcile(A, B, C) == "admitted a, admitted b, refused c"
    assert here.cpus == "a/app=1-2 b/app=3-6 shared=0,7"
    assert here.state.generation == 1


def test_record_stores_numa_affinity_and_initial_allocation() -> None:
    here = Node(node(regular(8, numa=2), topology_policy="best-effort"))
    here.reconcile(named("a", guaranteed("3")))
    record = here.state.pods["a"]
    assert record.affinities["app"] == Affinity(0b1, preferred=True)
    assert record.first == FirstGrant(cpus=here.state.grants.cpu.entries["a"])


def test_repeated_reconciliation_changes_nothing() -> None:
    here = Node()
    here.reconcile(A, B, C)
    before = here.state
    assert here.reconcile(A, B, C) == ""
    assert here.state is before
    assert here.refused["default/c"].reason == "UnexpectedAdmissionError"


def test_container_start_releases_init_container_memory_once() -> None:
    here = Node(node(regular(8), memory_policy="Static"))
    here.reconcile(named("a", init(INIT, INIT), guaranteed("1", "2Gi")))
    assert memory_of(here.state.grants, "a") == "init=1@0 app=2@0"
    here.state = start_container(here.state, "a", "app")
    assert memory_of(here.state.grants, "a") == "app=2@0"
    assert start_container(here.state, "a", "app") is here.state


def test_starting_a_container_keeps_its_memory_and_terminating_pod_phase() -> None:
    here = Node(node(regular(8), memory_policy="Static"))
    here.reconcile(named("a", init(INIT, INIT), init(INIT, INIT, name="own"), guaranteed("1", "2Gi")))
    before = here.state
    assert memory_of(before.grants, "a") == "init=0@0 own=1@0 app=2@0"
    here.state = start_container(before, "a", "own")
    assert memory_of(here.state.grants, "a") == "own=1@0 app=2@0"
    assert here.state.pods["a"].phase is PodPhase.RUNNING
    assert here.state.generation == before.generation + 1
    here.reconcile(alive=frozenset({("a", "own")}))
    ends = here.state
    assert ends.pods["a"].phase is PodPhase.TERMINATING
    assert start_container(ends, "a", "app").pods["a"].phase is PodPhase.TERMINATING


def test_restart_at_any_point_yields_same_state() -> None:
    here = Node()
    here.reconcile(A, B, C)
    again = Node()
    again.state = replace(here.state, grants=refit(again.managers, here.state.grants))
    assert again.state == here.state
    assert again.reconcile(A, B, C, retry=True) == "refused c"  # logged once by the new process
    assert again.cpus == here.cpus


# --- the order of the checks --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pod", "reason"),
    [
        pytest.param(named("p", app("cpu=3", "cpu=2")), "InvalidPod", id="a request above its limit"),
        pytest.param(
            named("p", guaranteed("4"), resources=sized("cpu=2 memory=1Gi", "cpu=2 memory=1Gi")),
            "InvalidPod",
            id="containers above their pod",
        ),
        pytest.param(named("p", guaranteed("9")), "UnexpectedAdmissionError", id="the managers come before node fit"),
        pytest.param(named("p", app("cpu=9")), "OutOfcpu", id="node fit comes last"),
    ],
)
def test_first_failed_check_determines_rejection_reason(pod: Pod, reason: str) -> None:
    room = NodeCapacity({}, {**ROOM.allocatable, "cpu": Quantity.of(7)})
    here = Node(room=room)
    verdict = admit_pod(snapshot_of(here.managers, here.node, here.state), pod)
    assert verdict.reason == reason
    assert verdict.rule
    assert verdict.grants is here.state.grants


@given(st.lists(st.lists(st.sampled_from([A, B, C]), unique_by=lambda pod: pod.uid, max_size=3), max_size=8), st.data())
def test_only_desired_or_running_pods_have_allocations(iterations: list[list[Pod]], data: st.DataObject) -> None:
    here = Node()
    for pods in iterations:
        alive = frozenset((uid, "app") for uid in here.state.pods if data.draw(st.booleans()))
        here.reconcile(*pods, alive=alive)
        held = set(here.state.grants.cpu.entries)
        assert held == set(here.state.pods)
        assert held <= {pod.uid for pod in pods} | {uid for uid, _ in alive}
        before = here.state
        assert here.reconcile(*pods, alive=alive) == ""
        assert here.state is before
    here.reconcile()
    assert here.state.grants == fresh(here.managers)

"""An unplaced pod follows edits of its annotations, and its message follows the node."""

from __future__ import annotations

from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.machine import RawCPU, discover
from agent.model.pod import PREFER_ISOLATED
from agent.model.state import EMPTY_STATE
from agent.policy.dry_run.waiting import WaitingPods
from agent.policy.grants import fresh
from agent.policy.node_fit import NodeCapacity
from agent.policy.reconcile.decide import decide
from agent.policy.reconcile.observation import DesiredPod, Observation
from tests.support.nodes import named, node
from tests.support.pods import guaranteed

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
    assert "available=4" in state.pods["b"].unplaced.message
    assert "available=1" in shown.pods["b"].unplaced.message

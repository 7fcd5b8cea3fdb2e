"""Tests of which unplaced pods are evicted, and when."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodProblem, State
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.eviction_timers import kept, next_eviction, waiting_since
from pinfold.reconcile.observation import Observation
from tests.harness.unplaced_pods import FULL, node, pod

COMPLETES = "the pod runs to completion, and an eviction would count as its failure"


@pytest.mark.parametrize(
    ("who", "controller", "mark", "why"),
    [
        pytest.param(pod(), "ReplicaSet", FULL, "", id="a controller recreates it"),
        pytest.param(pod(priority=1_999_999_999), "ReplicaSet", FULL, "", id="the highest user priority"),
        pytest.param(pod(source="api"), "StatefulSet", FULL, "", id="config source is the API server"),
        pytest.param(pod(), "Job", FULL, COMPLETES, id="a Job"),
        pytest.param(replace(pod(), restart_policy="OnFailure"), "Workflow", FULL, COMPLETES, id="a workflow's step"),
        pytest.param(pod(), "", FULL, "the pod has no controller to recreate it", id="no controller"),
        pytest.param(pod(), "DaemonSet", FULL, "a DaemonSet would recreate the pod on this node", id="a daemon"),
        pytest.param(
            pod(mirror="0" * 32), "Node", FULL, "the pod is a static pod", id="the API server's copy of a static pod"
        ),
        pytest.param(
            pod(source="file"), "", FULL, "the pod is a static pod", id="a static pod as its kubelet lists it"
        ),
        pytest.param(
            pod(priority=2_000_000_000),
            "ReplicaSet",
            FULL,
            "the pod has a system-critical priority",
            id="cluster-critical",
        ),
        pytest.param(
            pod(priority=2_000_001_000),
            "ReplicaSet",
            FULL,
            "the pod has a system-critical priority",
            id="node-critical",
        ),
        pytest.param(
            pod(klass="system-node-critical"),
            "Job",
            FULL,
            "the pod has a system-critical priority",
            id="critical by its class",
        ),
        pytest.param(pod(), "Job", PodProblem("InvalidPod", ""), "the pod spec is invalid on every node", id="invalid"),
        pytest.param(pod(), "Job", PodProblem("Paused", ""), "the agent was paused", id="paused"),
        pytest.param(
            pod(),
            "Job",
            PodProblem("DevicesAwaited", ""),
            "the pod is waiting for its devices",
            id="awaits its devices",
        ),
    ],
)
def test_exempt_pods_are_never_evicted(who: Pod, controller: str, mark: PodProblem, why: str) -> None:
    assert kept(who, controller, mark) == why


def pod_to_evict(state: State, seen: Observation, **waited: float) -> str:
    """Return the pod that is evicted at 100 s with a timeout of 10 s, given when each pod became unplaced."""
    found = next_eviction(state, seen, waited, {}, 100.0, 10.0)
    return found.name if found is not None else ""


def test_pod_is_evicted_only_after_timeout() -> None:
    here = node(pod())
    assert [pod_to_evict(*here, a=since) for since in (89.0, 90.0, 91.0)] == ["a", "a", ""]
    assert pod_to_evict(*here) == ""


def test_eviction_order_is_lowest_priority_then_newest() -> None:
    here = node(pod("a", 5), pod("b"), pod("c", 0), pod("d", 7))
    assert pod_to_evict(*here, a=1, b=1, c=1, d=1) == "c"
    assert pod_to_evict(*here, a=1, b=1, d=1) == "b"
    assert pod_to_evict(*here, a=1, d=1) == "a"
    assert pod_to_evict(*node(pod("a"), pod("b", 1)), a=1, b=1) == "a"


def test_failed_eviction_does_not_block_other_evictions() -> None:
    state, seen = node(pod("a"), pod("b"))
    since = {"a": 1.0, "b": 1.0}
    found = next_eviction(state, seen, since, {"b": 101.0}, 100.0, 10.0)
    assert found is not None
    assert found.name == "a"
    assert next_eviction(state, seen, since, {"b": 100.0, "a": 200.0}, 100.0, 10.0) == pod("b")


@pytest.mark.parametrize(
    ("change", "seen"),
    [
        pytest.param({"unplaced": None}, {}, id="it is placed"),
        pytest.param({"phase": PodPhase.TERMINATING}, {}, id="it is already terminating"),
        pytest.param({}, {"wanted": ()}, id="its source does not list it any more"),
        pytest.param(
            {},
            {"wanted": (DesiredPod(pod(), "kubelet", terminal=True, controller="ReplicaSet"),)},
            id="it has terminated",
        ),
        pytest.param(
            {}, {"wanted": (DesiredPod(pod(), "manifests", controller="ReplicaSet"),)}, id="unknown to the API server"
        ),
        pytest.param(
            {}, {"wanted": (DesiredPod(pod(), "kubelet", controller="DaemonSet"),)}, id="owned by a DaemonSet"
        ),
        pytest.param({}, {"wanted": (DesiredPod(pod(), "kubelet"),)}, id="it has no controller"),
    ],
)
def test_only_unplaced_pods_are_evicted(change: dict[str, Any], seen: dict[str, Any]) -> None:
    state, observed = node(pod(), **seen)
    record = replace(state.pods["a"], **change)
    assert pod_to_evict(replace(state, pods={"a": record}), observed, a=1) == ""


def test_eviction_skips_placed_pod_and_selects_next_unplaced_pod() -> None:
    state, seen = node(pod("a"), pod("b"))
    placed = replace(state.pods["a"], unplaced=None)
    assert pod_to_evict(replace(state, pods={**state.pods, "a": placed}), seen, a=1, b=1) == "b"


def test_eviction_timer_starts_when_agent_is_first_healthy() -> None:
    state, seen = node(pod("a"), pod("b"))
    first = waiting_since({}, state, seen, ready=True, now=10.0)
    assert first == {"a": 10.0, "b": 10.0}
    gone = replace(state, pods={"a": state.pods["a"]})
    assert waiting_since(first, gone, seen, ready=True, now=20.0) == {"a": 10.0}


@pytest.mark.parametrize(
    ("seen", "ready"),
    [
        pytest.param({}, False, id="not ready"),
        pytest.param({"paused": True}, True, id="paused"),
        pytest.param({"silent_sources": frozenset({"apiserver"})}, True, id="a source is unreachable"),
    ],
)
def test_eviction_timers_reset_while_agent_is_unhealthy(seen: dict[str, Any], *, ready: bool) -> None:
    state, observed = node(pod(), **seen)
    assert waiting_since({"a": 10.0}, state, observed, ready=ready, now=20.0) == {}

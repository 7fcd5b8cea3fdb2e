"""The chart's scheduler configuration and permissions, with the real kube-scheduler and API server, and simulated nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.bench_placement import SCENARIOS, compare
from benchmarks.placement.control_plane import PINFOLD, PODS, STOCK, running_control_plane
from benchmarks.placement.nodes import NodeSettings, pod_manifest, simulated_nodes
from tests.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def plane():
    with running_control_plane() as plane:
        urgent = {"metadata": {"name": "urgent"}, "value": 100}
        plane.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", urgent)
        yield plane


@pytest.fixture
def nodes(plane):
    """One node with 14 + 16 assignable CPUs."""
    with simulated_nodes(plane, 1, NodeSettings()) as nodes:
        yield nodes
        assert not nodes.rejected


def is_bound(nodes, name):
    return "nodeName" in nodes.pods.get(name, {}).get("spec", {})


def start(plane, nodes, name, cpus, scheduler=PINFOLD, **spec):
    plane.call("POST", PODS, pod_manifest(name, scheduler, cpus, **spec))
    wait_until(lambda: is_bound(nodes, name), f"the binding of {name}")


def leave_pending(plane, name, cpus, **spec):
    """Create a pod, and return the message of its FailedScheduling Event."""
    uid = plane.call("POST", PODS, pod_manifest(name, PINFOLD, cpus, **spec))["metadata"]["uid"]
    selector = f"involvedObject.uid={uid},reason=FailedScheduling"
    events = wait_until(lambda: plane.call("GET", "/api/v1/events", fieldSelector=selector)["items"], interval=0.2)
    return events[0]["message"]


def test_pod_waits_with_a_reason_until_a_pod_of_another_scheduler_ends(plane, nodes):
    for name in "ab":
        start(plane, nodes, name, 10, STOCK)
    nodes.wait_until_quiet(PINFOLD)
    message = leave_pending(plane, "large", 8)
    assert message.startswith("0/1 nodes are available: 1 pinfold: no NUMA node has enough room.")
    assert "victim" not in message
    plane.call("DELETE", f"{PODS}/a")
    wait_until(lambda: is_bound(nodes, "large"))


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_pod_is_bound_when_the_agent_resumes(plane, nodes, restarts):
    """No event of the cluster makes the scheduler retry, and its own retry comes after five minutes."""
    nodes.agents["node-00"].is_paused = True
    nodes.publish("node-00")
    nodes.wait_until_quiet(PINFOLD)
    assert "1 pinfold: the agent is Paused" in leave_pending(plane, "a", 2)
    nodes.wait_until_quiet(PINFOLD)
    if restarts:
        plane.processes["extender"].kill()
        plane.processes["extender"].wait()
        start(plane, nodes, "unaffected", 1, STOCK)
    nodes.agents["node-00"].is_paused = False
    nodes.publish("node-00")
    if restarts:
        plane.start_extender()
    wait_until(lambda: is_bound(nodes, "a"))


def test_pods_are_preempted_only_if_that_makes_room(plane, nodes):
    for name, cpus, priority in (("a", 8, "urgent"), ("low-a", 6, ""), ("b", 10, "urgent"), ("low-b", 6, "")):
        start(plane, nodes, name, cpus, priorityClassName=priority)
    leave_pending(plane, "in-vain", 12, priorityClassName="urgent")  # both victims free 6 CPUs on each NUMA node
    nodes.wait_until_quiet(PINFOLD)
    assert [name for name, each in nodes.pods.items() if "deletionTimestamp" not in each["metadata"]] == [
        *("a", "low-a", "b", "low-b", "in-vain")
    ]
    start(plane, nodes, "fits", 6, priorityClassName="urgent")
    assert len(nodes.pods.keys() & {"low-a", "low-b"}) == 1


def test_benchmark_finds_no_rejected_or_overlooked_pod_in_a_burst(plane):
    scenario = replace(SCENARIOS["restricted, scope container, up to 20 CPUs"], rounds=2)
    rejected, overlooked, _ = compare(plane, "", scenario, range(1, 2))
    assert (rejected.measured.most, overlooked.measured.most) == (0, 0)
    assert rejected.reference.figure.least > 0

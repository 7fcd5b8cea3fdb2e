"""A change visits only the cgroups that it can affect, with the same result as a pass over all. The kernel is a fake."""

from __future__ import annotations

import pytest

from tests.daemon.scripted_node import Node
from tests.support.waiting import wait_until


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path)
    node.others = [node.run_pod(f"other{number}", app="0.1")[0] for number in range(3)]
    with node.agent(resync_seconds=3600.0):
        node.daemon.call("look", {})
        yield node


def handle_change(node, name, monkeypatch):
    """Let the agent handle a change, and return the pods whose cgroups it has read."""
    read, observe = set(), node.hierarchy.observe

    def recording(group, *arguments):
        read.update(each for each in ("other0", "new", "pinned") if each in str(group))
        return observe(group, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(node.hierarchy, "observe", recording)
        node.daemon.inbox.notify()
        wait_until(lambda: name in node.daemon._verifier.verification.by_pod)
    return read


def test_shared_pod_is_enforced_without_reading_the_others(node, monkeypatch):
    node.run_pod("pinned", app="1")
    assert handle_change(node, "pinned", monkeypatch) == {"other0", "pinned"}  # the shared pool has changed
    (group,) = node.run_pod("new", app="0.5")
    assert handle_change(node, "new", monkeypatch) == {"new"}
    assert node.allowed(group)[0] == node.allowed(node.others[0])[0]
    partial = node.daemon.call("status", {"cached": True})["pods"]
    node.daemon.call("look", {})
    verdicts = [[each["containers"][0]["enforcement"] for each in pods] for pods in (partial, node.status()["pods"])]
    assert verdicts == [["applied"] * 5] * 2


def test_drift_of_an_unchanged_pod_is_found_by_the_next_resync(node, monkeypatch):
    shared = node.allowed(node.others[0])[0]
    node.cgroup(node.others[0], cpus="0")
    node.run_pod("new", app="0.5")
    handle_change(node, "new", monkeypatch)
    node.daemon.call("look", {})
    assert node.allowed(node.others[0])[0] == shared
    assert node.daemon._outputs.publisher.snapshots.read()[1].drift


def settle(node):
    for _ in range(4):
        node.daemon.call("look", {})


def test_idle_resync_parses_nothing_even_if_a_workload_forks(node, monkeypatch):
    settle(node)
    node.kernel.run(node.others[0], 4242)
    parsed, observe = [], node.hierarchy.observe
    monkeypatch.setattr(node.hierarchy, "observe", lambda group, *rest: parsed.append(group) or observe(group, *rest))
    node.daemon.call("look", {})
    assert parsed == []


@pytest.mark.parametrize("change", [{"cpus": "0"}, {"millis": 100}])
def test_drift_on_an_idle_node_is_reverted_by_one_resync(node, change):
    (group,) = node.run_pod("pinned", app="1")
    settle(node)
    before = node.allowed(group)
    node.cgroup(group, **change)
    assert node.allowed(group) != before
    node.daemon.call("look", {})
    assert node.allowed(group) == before


def test_tasks_that_leave_a_cgroup_on_an_idle_node_are_noticed_by_one_resync(node):
    (group,) = node.run_pod("pinned", app="1")
    settle(node)
    (pid,) = node.hierarchy.list_pids(group)
    node.kernel.run(node.cgroup("system.slice/elsewhere.scope"), pid)
    node.daemon.call("look", {})
    pods = node.daemon.call("status", {"cached": True})["pods"]
    assert [each["name"] for each in pods if each["containers"][0]["enforcement"] != "applied"] == ["pinned"]

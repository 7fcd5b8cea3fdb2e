"""A change visits only the cgroups that it can affect, with the same result as a pass over all. The kernel is a fake."""

import errno
import random
from dataclasses import replace

import pytest

from tests.daemon.scripted_node import Node, iterate
from tests.harness.waiting import wait_until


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
        wait_until(lambda: name in node.daemon._status._verifier.verification.by_pod)
    node.daemon.call("repair", {})  # the loop answers it after the iteration has published its result
    return read


def test_shared_pod_is_enforced_without_reading_the_others(node, monkeypatch):
    node.run_pod("pinned", app="1")
    assert handle_change(node, "pinned", monkeypatch) == {"pinned"}
    assert node.allowed(node.others[0])[0] == "0,2-7"
    (group,) = node.run_pod("new", app="0.5")
    assert handle_change(node, "new", monkeypatch) == {"new"}
    assert node.allowed(group)[0] == node.allowed(node.others[0])[0]
    partial = node.daemon.call("status", {"cached": True})["pods"]
    node.daemon.call("look", {})
    verdicts = [[each["containers"][0]["enforcement"] for each in pods] for pods in (partial, node.status()["pods"])]
    assert verdicts == [["applied"] * 5] * 2


def test_pinned_pod_follows_the_shared_pool_without_being_read(node, monkeypatch):
    app, side = node.run_pod("pinned", app="1", side="0.1")
    handle_change(node, "pinned", monkeypatch)
    node.run_pod("new", app="2")
    assert handle_change(node, "new", monkeypatch) == {"new"}
    assert [node.allowed(group)[0] for group in (app, side, app.parent)] == ["1", "0,4-7", "0-1,4-7"]


def test_drift_of_an_unchanged_pod_is_found_by_the_next_resync(node, monkeypatch):
    shared = node.allowed(node.others[0])[0]
    node.cgroup(node.others[0], cpus="0")
    node.run_pod("new", app="0.5")
    handle_change(node, "new", monkeypatch)
    node.daemon.call("look", {})
    assert node.allowed(node.others[0])[0] == shared
    assert node.daemon._outputs.publisher.snapshots.read()[1].drift


def test_cgroup_that_rejects_the_new_shared_pool_is_not_reported_as_applied(node, monkeypatch):
    write = node.kernel.write

    def reject(path, text):
        if str(node.others[0].parent) in str(path):
            raise OSError(errno.EIO, "I/O error")
        write(path, text)

    node.run_pod("pinned", app="1")
    with monkeypatch.context() as patch:
        patch.setattr(node.kernel, "write", reject)
        iterate(node)
        pods = node.daemon.call("status", {"cached": True})["pods"]
    assert [each["name"] for each in pods if each["containers"][0]["enforcement"] != "applied"] == ["other0"]


def test_pod_whose_tasks_are_outside_its_cgroup_is_checked_again_when_the_pool_changes(node, monkeypatch):
    (pid,) = node.hierarchy.list_pids(node.others[0])
    node.kernel.run(node.cgroup("system.slice/elsewhere.scope"), pid)
    node.daemon.call("look", {})
    node.run_pod("pinned", app="1")
    assert handle_change(node, "pinned", monkeypatch) == {"other0", "pinned"}


@pytest.mark.parametrize(("qos", "is_read"), [("Burstable", False), ("Guaranteed", True)])
def test_pod_without_containers_is_read_only_if_it_would_inherit_exclusive_cpus(node, monkeypatch, qos, is_read):
    node.run_pod("new", app="0.5")
    node.pods["new"]["status"]["qosClass"] = qos
    statuses, node.pods["new"]["status"]["containerStatuses"] = node.pods["new"]["status"]["containerStatuses"], []
    read, observe = [], node.hierarchy.observe
    with monkeypatch.context() as patch:
        patch.setattr(node.hierarchy, "observe", lambda group, *rest: read.append(group) or observe(group, *rest))
        iterate(node)
    assert ("new" in node.manager.state.pods, bool(read)) == (True, is_read)
    node.pods["new"]["status"]["containerStatuses"] = statuses
    assert handle_change(node, "new", monkeypatch) == {"new"}


def test_shared_cgroups_shrink_before_a_pod_gets_its_cpus(node):
    (group,) = node.run_pod("pinned", app="1")
    node.kernel.writes.clear()
    iterate(node)
    written = [path for path, _ in node.kernel.writes if path.endswith("cpuset.cpus")]
    first_own = next(index for index, path in enumerate(written) if str(group) in path)
    assert all(any(str(each) in path for path in written[:first_own]) for each in node.others)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2, 3))])
def test_resync_finds_nothing_to_write_after_changes_of_the_shared_pool(node, seed):
    draw, groups = random.Random(seed), {}
    for step in range(15):
        for part in range(draw.choice([1, 1, 2, 3])):
            if groups and draw.random() < 0.45:
                name = draw.choice(sorted(groups))
                for pid in node.hierarchy.list_pids(parent := groups.pop(name)[0].parent):
                    node.kernel.end(pid)
                node.hierarchy.remove(parent)
                del node.pods[name]
            else:
                sizes = draw.choice([{"app": "0.1"}, {"app": "1"}, {"app": "2"}, {"app": "1", "side": "0.2"}])
                groups[f"p{step}-{part}"] = node.run_pod(f"p{step}-{part}", **sizes)
        iterate(node)
        verdicts = node.daemon._status._verifier.verification
        assert node.allowed(node.others[0])[0] == str(node.manager.state.grants.cpu.default)
        node.kernel.writes.clear()
        if step % 3 == 2:  # the other passes follow one that has not read every cgroup
            node.daemon.call("look", {})
            assert node.kernel.writes == []
            assert node.daemon._status._verifier.verification == verdicts
    assert not node.daemon._outputs.publisher.snapshots.read()[1].drift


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


@pytest.mark.long(light=True)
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


def test_pod_deleted_by_force_leaves_its_cpus_before_the_next_pod_runs_on_them(node, monkeypatch):
    (old,) = node.run_pod("old", app="7")
    iterate(node)
    listed, view = node.view(), node.view
    del node.pods["old"]
    known = lambda: {**listed.instances, **view().instances}  # noqa: E731 - the runtime still knows the container
    monkeypatch.setattr(node, "view", lambda: replace(view(), deleted=frozenset({"old"}), instances=known()))
    iterate(node)
    assert node.allowed(old)[0] == "1-7"
    (new,) = node.run_pod("new", app="2")
    iterate(node)
    assert (node.allowed(old)[0], node.allowed(new)[0]) == ("0,3-7", "1-2")

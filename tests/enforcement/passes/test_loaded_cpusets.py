"""A change of the shared pool bypasses systemd, which must not revert it. `vm:kubelet` has the real systemd."""

import json
import os
import time

import pytest

from pinfold.daemon.features import Feature
from pinfold.enforcement.passes.loaded_cpusets import CALLS_PER_PASS
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from tests.daemon.scripted_node import iterate
from tests.daemon.systemd_node import BEST_EFFORT, BURSTABLE, SystemdNode, pin_pod

FRACTIONS = 8


@pytest.fixture
def node(tmp_path):
    node = SystemdNode(tmp_path)
    node.start_pod("web", BURSTABLE)
    node.start_pod("batch", BEST_EFFORT)
    node.start_pod("db", app="1", side="0.1")
    for number in range(FRACTIONS):
        node.start_pod(f"fraction{number}", app="0.1")
    return node


def slice_of(node, name):
    return node.containers[name][0].parent


def update_slices(node, *names):
    """Update slices as the kubelet does in a resize."""
    for name in names:
        node.systemd.tell(slice_of(node, name), {"CPUWeight": ("t", 50)})


def list_misplaced(node):
    cpu = node.manager.state.grants.cpu
    misplaced = []
    for name, groups in node.containers.items():
        for container, group in zip(("app", "side"), groups, strict=False):
            if node.effective(group) != str(cpu.entries.get(name, {}).get(container, cpu.default)):
                misplaced.append(f"{name}/{container}")
    return misplaced


def test_new_pinned_pod_costs_three_calls_beside_guaranteed_neighbors(node):
    with node.running():
        calls, _ = pin_pod(node)
        assert (calls, list_misplaced(node)) == (3, [])


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("pods", "has_manifest", "moves"), [(2, False, 1), (4, False, 2), (2, True, 2)])
def test_burst_gets_one_more_round_before_its_pass_except_beside_manifests(node, pods, has_manifest, moves):
    arriving = []
    manifests = node.folder / "manifests"
    manifests.mkdir()
    if has_manifest:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "job"}, "spec": {"containers": [{"name": "a"}]}}
        (manifests / "job.json").write_text(json.dumps(pod))

    class Burst(Feature):
        name = "burst"

        def before_allocation(self):
            if arriving:
                node.start_pod(arriving.pop(), app="1")
                node.daemon.inbox.notify()

    with node.running(features=[Burst()], manifests=manifests):
        arriving += [f"burst{number}" for number in range(1, pods)]
        pin_pod(node)
        iterate(node)
        units = [body[0] for _, body in node.systemd.manager.calls]
        assert (len(node.manager.state.grants.cpu.entries), list_misplaced(node)) == (1 + pods, [])
        assert units.count("kubepods-burstable.slice") == moves


def list_running_pods_at_once(node):
    """Their names are sorted before those of the fixture."""
    for number in range(3 * CALLS_PER_PASS):
        node.start_pod(f"adopted{number}", app="0.1")


@pytest.mark.long(light=True)
def test_many_running_pods_that_are_listed_at_once_add_no_calls_to_the_next_start(node):
    with node.running():
        list_running_pods_at_once(node)
        iterate(node)
        calls, _ = pin_pod(node)
        assert (calls, list_misplaced(node)) == (3, [])


@pytest.mark.long(light=True)
def test_resized_pod_is_loaded_before_new_pods(node):
    with node.running():
        pin_pod(node)
        list_running_pods_at_once(node)
        node.list_pod("fraction0", app="0.2")
        iterate(node)
        update_slices(node, "fraction0")
        assert list_misplaced(node) == []


def test_periodic_passes_load_the_cpusets_a_few_at_a_time(node):
    with node.running():
        pin_pod(node)
        for expected in (CALLS_PER_PASS, CALLS_PER_PASS, CALLS_PER_PASS, 0):
            node.systemd.manager.calls.clear()
            node.look()
            assert len(node.systemd.asked) == expected
        update_slices(node, *node.containers)
        assert list_misplaced(node) == []


@pytest.mark.long(light=True)
def test_restarted_agent_does_not_call_systemd_for_every_pod(node):
    with node.running():
        pin_pod(node)
        target = node.manager.snapshot.enforcement_target
    enforcement = node.build_enforcement()
    node.systemd.manager.calls.clear()
    with node.systemd.manager.listening():
        enforcement.apply(target)
    assert len(node.systemd.asked) == 2 + CALLS_PER_PASS  # with the QoS slices


@pytest.mark.long(light=True)
def test_quota_that_the_successor_of_a_killed_agent_removes_brings_back_no_older_pool(node):
    with node.running():
        pin_pod(node)
        group = slice_of(node, "db")
        node.enforcement.hierarchy.write(group, Settings(quota_us=110_000))
        weight = node.systemd.transient / f"{group.name}.d/50-CPUWeight.conf"
        weight.touch()
        os.utime(weight, (time.time() + 3600,) * 2)  # the kubelet has just resized the pod, however slow the test is
        before = node.effective(group)
        successor = node.build_enforcement()
        successor.set_kubelet_containers(node.enforcement.kubelet.listed)
        successor.apply(node.manager.snapshot.enforcement_target)
        assert node.enforcement.hierarchy.observe(group).quota_us == NO_LIMIT
        assert (node.effective(group), list_misplaced(node)) == (before, [])


@pytest.mark.long(light=True)
def test_resize_after_the_agent_has_stopped_reverts_nothing(node):
    with node.running():
        pin_pod(node)
    update_slices(node, *node.containers)
    assert list_misplaced(node) == []


@pytest.mark.long(light=True)
def test_resize_after_a_release_confines_nothing(node):
    with node.running():
        node.daemon.call("release", {"apply": True})
        update_slices(node, *node.containers)
        assert {node.effective(groups[0]) for groups in node.containers.values()} == {"0-7"}


@pytest.mark.long(light=True)
def test_stop_does_not_call_a_failing_systemd_for_every_pod(node):
    with node.running():
        pin_pod(node)
        node.systemd.refuses = "not now"
        node.systemd.manager.calls.clear()
    assert len(node.systemd.asked) == 1


@pytest.mark.long(light=True)
def test_cpuset_that_a_resize_reverts_is_attributed_to_the_kubelet(node):
    with node.running():
        pin_pod(node)
        update_slices(node, "fraction0")
        assert list_misplaced(node) == ["fraction0/app"]
        node.list_pod("fraction0", app="0.2")
        iterate(node)
        (drift,) = node.daemon._outputs.publisher.snapshots.read()[1].drift
        assert drift.endswith("cpus was changed by kubelet")


@pytest.mark.long(light=True)
def test_resized_pod_is_loaded_by_the_first_pass_after_a_migration_of_memory(node, monkeypatch):
    with node.running():
        pin_pod(node)
        with monkeypatch.context() as patch:
            patch.setattr(node.enforcement.units, "_is_migrating", lambda: True)
            node.list_pod("fraction0", app="0.2")
            iterate(node)
            iterate(node)  # completes the resize
        node.start_pod("next", BURSTABLE)
        iterate(node)
        update_slices(node, "fraction0")
        assert list_misplaced(node) == []


@pytest.mark.long(light=True)
def test_ended_pod_is_not_loaded_and_leaves_no_drop_in(node):
    unit = slice_of(node, "fraction0").name
    with node.running():
        pin_pod(node)
        assert (node.systemd.transient / f"{unit}.d").exists()
        node.end_pod("fraction0")
        node.look()
        node.look()
    assert unit not in [body[0] for _, body in node.systemd.manager.calls]
    assert not (node.systemd.transient / f"{unit}.d").exists()

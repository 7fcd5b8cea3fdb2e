"""A pod that was deleted by force keeps running, on a scripted kernel with two NUMA nodes of 8 GiB."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.daemon.publish.reporter import Reporter
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.status.node_service import NodeFeed
from pinfold.status.series import Counters
from pinfold.tools.migration.running_node import list_running_pods
from tests.daemon.enforce.memory_node import POD_SCOPE, STATIC, mems, run, size
from tests.daemon.scripted_node import Node, iterate


class WatchedNode(Node):
    """The API server lists the pods, and the runtime still knows the containers of deleted pods."""

    name = "apiserver"

    def __init__(self, folder):
        super().__init__(folder)
        self.deleted: frozenset[str] = frozenset()
        self.known: dict[str, ContainerCgroup] = {}

    def view(self):
        listed = super().view()
        self.known |= listed.instances
        return replace(listed, deleted=self.deleted, instances=dict(self.known))

    def delete_by_force(self, uid: str) -> None:
        self.pods[uid]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
        iterate(self)
        del self.pods[uid]
        self.deleted |= {uid}
        iterate(self)

    def stop(self, container) -> None:
        for pid in self.hierarchy.list_pids(container.relative_to(self.kernel.root).parent):
            self.kernel.end(pid)
        iterate(self)

    def names(self) -> list[str]:
        return sorted(record.pod.name for record in self.manager.state.pods.values())


@pytest.fixture
def node(tmp_path):
    return WatchedNode(tmp_path)


def test_pages_of_a_deleted_pod_count_until_it_has_stopped(node):
    (old,), (other,) = run(node, "old", app=5000), run(node, "other", app=5000)
    with node.agent(managers=STATIC, resync_seconds=3600):
        node.delete_by_force("old")
        assert mems(node, old, other) == ["0", "1"]
        (new,) = run(node, "new", app=5000)
        iterate(node)
        assert (node.manager.state.pods["new"].unplaced, mems(node, old, other, new)) == (None, ["0-1"] * 3)
        status = node.status()
        assert "wait for the processes of the deleted pod default/old.deleted-old to exit" in str(status["pods"])
        assert "recreate" not in str(status)
        assert "checkpoint repair" not in str(status)
        assert [record.pod.uid for record in list_running_pods(node.manager.state, {}, ())] == ["other", "new"]
        node.stop(old)
        assert (node.names(), mems(node, new, other)) == (["new", "other"], ["0", "1"])


@pytest.mark.long
def test_kubernetes_and_queues_do_not_hear_of_a_released_pod(node):
    run(node, "old", app=5000)
    run(node, "other", app=5000)
    with node.agent(managers=STATIC, resync_seconds=3600):
        node.pods["old"]["spec"]["containers"][0]["resources"] = size(9000)
        iterate(node)
        node.delete_by_force("old")
        assert node.manager.state.pods["old"].degraded is not None
        events = PodEvents(node.manager.managers, node.manager.state)
        run(node, "new", app=5000)
        iterate(node)
        assert node.names() == ["new", "old.deleted-old", "other"]
        publisher = node.daemon._outputs.publisher
        reports = []
        sink = SimpleNamespace(name="kubernetes", deliver=lambda report, observed_at: reports.append(report))
        reporter = Reporter(NodeIdentity("n1"), (sink,), Counters(), status_builder=StatusBuilder(in_pod=False))
        reporter.update(publisher.snapshots.read()[1], (), 0.0)
        (report,) = reports
        found = {
            "report": sorted(report.pods),
            "annotations": sorted(report.status.pods),
            "events": [event.reason for event in events.update(node.manager.managers, node.manager.state)],
            "is in PodResources": "old.deleted" in repr(publisher.answers),
        }
        assert "other" in repr(publisher.answers)
        listed = ["new", "other"]
        assert found == {"report": listed, "annotations": listed, "events": [], "is in PodResources": False}


@pytest.mark.long
@pytest.mark.parametrize("is_pod_level", [False, True])
@pytest.mark.parametrize("arrives", ["before the restart", "after the restart"])
def test_restarted_agent_counts_the_deleted_pod_and_admits_its_namesake(node, arrives, is_pod_level):
    (old,), (other,) = run(node, "old", app=5000), run(node, "other", app=5000)
    managers = POD_SCOPE if is_pod_level else STATIC
    if is_pod_level:
        node.pods["old"]["spec"] |= {"resources": size(5000), "containers": [{"name": "app"}]}

    def arrive():
        (group,) = run(node, "new", app=5000)
        node.pods["new"]["metadata"]["name"] = "old"
        return group

    with node.agent(managers=managers, resync_seconds=3600):
        node.delete_by_force("old")
        if arrives == "before the restart":
            new = arrive()
            iterate(node)
    node.deleted = frozenset()  # a new watch reports no earlier deletion
    if arrives == "after the restart":
        new = arrive()
    with node.agent(managers=managers, resync_seconds=3600):
        assert (node.names(), mems(node, old, other, new)) == (["old", "old.deleted-old", "other"], ["0-1"] * 3)
        node.stop(old)
        assert (node.names(), mems(node, new, other)) == (["old", "other"], ["0", "1"])


@pytest.mark.long
def test_pods_stay_confined_if_their_numa_nodes_can_hold_the_deleted_pod(node):
    (old,) = run(node, "old", app=1000)
    with node.agent(managers=STATIC, resync_seconds=3600):
        node.delete_by_force("old")
        (new,) = run(node, "new", app=1000)
        node.pods["new"]["metadata"]["name"] = "old"
        iterate(node)
        assert (mems(node, old, new), node.status()["problems"]) == (["0-1", "0"], [])


@pytest.mark.long
def test_deleted_pod_without_an_allocation_does_not_block_its_namesake(node):
    run(node, "old", app=9000)
    with node.agent(managers=STATIC, resync_seconds=3600):
        node.delete_by_force("old")
        (new,) = run(node, "new", app=1000)
        node.pods["new"]["metadata"]["name"] = "old"
        iterate(node)
        assert (node.manager.state.grants.holders, mems(node, new)) == (("new",), ["0-1"])


@pytest.mark.parametrize("is_restarted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_deleted_pod_that_loses_its_cpus_gets_its_limit_back(node, is_restarted):
    def read_quotas():
        return [node.kernel.read(group / "cpu.max").split()[0] for group in (old, old.parent)]

    def arrive():
        run(node, "new", app=64)
        node.pods["new"]["metadata"]["name"] = "old"

    (old,) = run(node, "old", app=64)
    with node.agent(resync_seconds=3600):
        node.delete_by_force("old")
        assert read_quotas() == ["max", "max"]
        if not is_restarted:
            arrive()
            iterate(node)
            assert read_quotas() == ["100000", "100000"]
    if is_restarted:
        arrive()
    with node.agent(resync_seconds=3600):
        assert (node.names(), read_quotas()) == (["old", "old.deleted-old"], ["100000", "100000"])
        assert node.status()["problems"] == []
        feed = NodeFeed("n1")
        feed.set_view(node.daemon._outputs.publisher.snapshots.read()[1])
        assert [pod.uid for pod in feed.full_state().pods] == ["new"]
        node.stop(old)
        assert node.names() == ["old"]

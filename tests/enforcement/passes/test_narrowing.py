"""Running pods lose and regain their NUMA nodes, on a scripted kernel with two nodes of 8 GiB."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from pinfold.model.derived import find_changed_keys
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.status.node_view import NodeSnapshots
from tests.daemon.enforce.memory_node import POD_SCOPE, STATIC, mems, run, size
from tests.daemon.scripted_node import Node, iterate
from tests.harness.pinned_memory import write_meminfo, write_usage
from tests.harness.start_gate import gated, request
from tests.harness.state_managers import rules
from tests.policies.nodes import pod


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.mark.parametrize(("free_mib", "expected"), [(2000, "0"), (1999, "0-1")])
def test_pod_level_allocation_is_compared_with_the_usage_of_the_pod(node, free_mib, expected):
    main, proxy = run(node, "db", main=0, proxy=0)
    node.pods["db"]["spec"] |= {"resources": size(6000, "2"), "containers": [{"name": "main"}, {"name": "proxy"}]}
    write_usage(main, 4000, 0)
    write_usage(proxy, 0, 30)
    write_usage(main.parent, 4000, 30)
    write_meminfo(node.folder, 0, free_mib)
    with node.agent(managers=POD_SCOPE):
        assert mems(node, main, proxy) == [expected] * 2


def test_files_of_an_earlier_run_count_as_used(node):
    (db,) = run(node, "db", app=900)
    write_usage(db, 0, 12)
    write_usage(db.parent, 600, 12)
    write_meminfo(node.folder, 0, free_mib=300)
    with node.agent(managers=STATIC):
        assert (mems(node, db), node.verdict()) == (["0"], ("applied", ""))


@pytest.mark.parametrize(("remote_mib", "expected"), [(0, ["0", "1"]), (500, ["0-1", "0-1"])])
def test_pages_of_a_container_on_another_numa_node_are_not_moved(node, remote_mib, expected):
    one, two = run(node, "db", one=5000, two=5000)
    write_usage(one, 100, remote_mib)
    write_usage(two, 0, 3000)
    write_usage(one.parent, 100, 3000 + remote_mib)
    write_meminfo(node.folder, 0, free_mib=100)
    with node.agent(managers=STATIC):
        assert mems(node, one, two) == expected


def test_two_pods_are_not_confined_to_the_same_free_pages(node):
    for group in run(node, "db", app=64) + run(node, "web", app=64):
        write_usage(group.parent, 0, 60)
    write_meminfo(node.folder, 0, free_mib=100)
    with node.agent(managers=STATIC):
        written = [nodes for path, nodes in node.kernel.writes if path.endswith("cpuset.mems")]
        assert sorted(written[:2]) == ["0", "0-1"]


def test_pods_that_wait_for_each_other_are_not_applied_until_both_have_restarted(node):
    groups = run(node, "db", app=7000) + run(node, "web", app=7000)
    for numa_node, group in enumerate(groups):
        write_usage(group.parent, 3000, 3000)
        write_meminfo(node.folder, numa_node, free_mib=2000)
    with node.agent(managers=STATIC):
        outcome, reason = node.verdict()
        assert outcome == "not applied"
        assert "restart it and pod default/web, whose pages are on NUMA node 0" in reason
        assert "pod default/db is not confined" in str(node.status()["problems"])
        for group in groups:
            write_usage(group.parent, 0, 0)
        assert (node.verdict(), mems(node, *groups)) == (("applied", ""), ["0", "1"])


def test_resize_that_waits_for_memory_is_not_referred_to_a_repair(node):
    run(node, "db", app=5000)
    run(node, "web", app=2000)
    with node.agent(managers=STATIC, resync_seconds=3600):
        node.pods["web"]["spec"]["containers"][0]["resources"] = size(4000)
        iterate(node)
        problems = str(node.status()["problems"])
        assert "less is allocated than was granted (recreate the pod with the new size" in problems
        assert "repair" not in problems
        plan = node.daemon.call("repair", {"directory": str(node.manager.directory)})
        assert plan["steps"][-1]["rule"] == "resize-waits"


def test_pod_that_must_wait_counts_against_the_other_numa_node(node):
    (db,) = run(node, "db", app=5000)
    write_meminfo(node.folder, 1, free_mib=100)
    with node.agent(managers=STATIC, resync_seconds=3600):
        (web,) = run(node, "web", app=5000)
        write_usage(web.parent, 50, 0)
        iterate(node)
        assert mems(node, db, web) == ["0-1", "0-1"]
        assert "because of pod default/web" in node.status()["pods"][0]["degraded"]
        write_meminfo(node.folder, 1, free_mib=5000)
        assert (node.status()["pods"][0]["degraded"], mems(node, db, web)) == ("", ["0", "1"])


@pytest.mark.parametrize(("migrates", "expected"), [(True, ["0", "1"]), (False, ["0-1", "0-1"])])
def test_pod_is_confined_only_after_the_pages_of_another_have_left(node, monkeypatch, migrates, expected):
    db, web = run(node, "db", app=5000) + run(node, "web", app=7000)
    write_usage(db.parent, 0, 4000)
    write_meminfo(node.folder, 0, free_mib=8000)
    write = node.kernel.write

    def write_and_migrate(path, text):
        write(path, text)
        if migrates and mems(node, db) == ["0"]:
            write_usage(db.parent, 4000, 0)

    monkeypatch.setattr(node.kernel, "write", write_and_migrate)
    with node.agent(managers=STATIC):
        assert mems(node, db, web) == expected
        writes = len(node.kernel.writes)
        node.status()
        assert len(node.kernel.writes) == writes, "the cpusets flap"


class TestUnplacedPod:
    """db and web have 5 GiB on either NUMA node. A pod of 4 GiB fits neither."""

    NEW = pod("new", cpu="1", memory="4Gi")

    @pytest.fixture
    def node(self, tmp_path):
        def prepare(node):
            node.kubelet.pods = [pod(name, cpu="1", memory="5Gi") for name in ("db", "web")]

        self.views = NodeSnapshots()
        with gated(tmp_path, replace(rules(), managers=STATIC), prepare=prepare, outputs={"views": self.views}) as node:
            self.db = node.create_cgroup("db")
            node.runtime.call("StartContainer", request("db"))
            node.list_pod(node.kubelet.pods[0], running="app")
            node.list_pod(self.NEW)
            yield node

    def test_it_widens_nobody_if_it_is_deleted_before_its_start(self, node):
        node.list_pod(replace(self.NEW, deletion_timestamp="2026-01-01T00:00:00Z"))
        assert mems(node, self.db) == ["0"]
        assert [event for event in node.events if event.pod.uid == "db"] == []

    def test_its_neighbors_are_widened_before_it_starts(self, node):
        node.create_cgroup("new", instance="d" * 64)
        assert mems(node, self.db) == ["0"]
        node.block_loop()
        with ThreadPoolExecutor() as runtime:
            seen = node.begin_start(runtime, request("new", instance="d" * 64), lambda: mems(node, self.db))
            node.kubelet.free.set()
        assert seen.result() == ["0-1"]

    def test_next_arrival_does_not_rebuild_the_reports_of_its_widened_neighbors(self, node):
        maker, builder = OccupancyMaker(NodeIdentity("node")), StatusBuilder(in_pod=False)

        def publish():
            view = self.views.read()[1]
            assert {"db", "web"} <= view.widened.keys()
            return view.build_report(maker, 0.0).pods, builder.build_annotations(view.state, STATIC, view, {}).pods

        node.list_pod(self.NEW, running="app")
        first = publish()
        node.list_pod(pod("small", cpu="1", memory="64Mi"))
        for before, after in zip(first, publish(), strict=True):
            assert {"db", "web", "small"}.intersection(find_changed_keys(before, after)) == {"small"}

    def test_its_neighbors_get_a_mark_and_an_event_that_name_it(self, node):
        node.list_pod(self.NEW, running="app")
        view = self.views.read()[1]
        shown = view.status()["pods"][0]
        assert shown["degradedReason"] == "MemoryNotConfined"
        assert f"NUMA node 0 could run out of memory because of pod {self.NEW.namespaced_name};" in shown["degraded"]
        assert view.build_report(OccupancyMaker(NodeIdentity("node")), 0.0).pods["db"].degraded == shown["degraded"]
        annotations = StatusBuilder(in_pod=False).build_annotations(view.state, STATIC, view, {})
        assert shown["degraded"] in annotations.pods["db"]
        assert view.state.pods["db"].degraded is None, "a repair would move the pod"

        node.list_pod(self.NEW, terminal=True)
        warning, recovery = (event for event in node.events if event.pod.uid == "db")
        assert (warning.reason, warning.message) == ("MemoryNotConfined", shown["degraded"])
        assert (recovery.reason, mems(node, self.db)) == ("MemoryConfined", ["0"])

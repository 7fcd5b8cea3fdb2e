"""The files that pinfold 0.8.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil
from dataclasses import replace

import jsonschema
import pytest

from pinfold.checkpoints.formats import state as state_file
from pinfold.occupancy.display.text import format_pod_sizes
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.parts.queues.accounting.node_report import decode_report
from pinfold.parts.queues.rules.charge import NANO
from tests.compatibility.stored import FIXTURES, assert_nothing_lost
from tests.daemon.enforce.memory_node import STATIC, mems, run
from tests.daemon.scripted_node import Node, iterate
from tests.harness.agents import running
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.report_cluster import Cluster, writing
from tests.pods.sources.pods_service import Kubelet, serving
from tests.reconcile.granted_node import Node as GrantedNode
from tests.reconcile.resizing import capacity

STORED = FIXTURES / "stored-0.8.0"


def read_json(name):
    return json.loads((STORED / name).read_bytes())


@pytest.mark.parametrize("directory", ["deleted", "resized"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_memory_of_a_pod_that_was_deleted_by_force_counts_until_it_has_stopped(tmp_path, monkeypatch):
    shutil.copytree(STORED / "deleted", tmp_path / "state")
    node = Node(tmp_path)
    (old,), (other,), (new,) = (run(node, name, app=5000) for name in ("old", "other", "new"))
    node.pods["new"]["metadata"]["name"] = "db-0"
    view, known = node.view, node.view().instances
    del node.pods["old"]
    monkeypatch.setattr(node, "name", "apiserver")
    monkeypatch.setattr(node, "view", lambda: replace(view(), instances=known))  # the runtime still knows the container
    with node.agent(managers=STATIC, resync_seconds=3600):
        assert (set(node.manager.state.grants.holders), mems(node, old, other, new)) == ({"new", "other"}, ["0-1"] * 3)
        assert "wait for the processes of the deleted pod default/db-0" in str(node.status()["pods"])
        for pid in node.hierarchy.list_pids(old.relative_to(node.kernel.root).parent):
            node.kernel.end(pid)
        iterate(node)
        assert (sorted(node.manager.state.pods), mems(node, new, other)) == (["new", "other"], ["0", "1"])


def test_pods_keep_their_cpus_after_applied_waiting_and_infeasible_resizes(tmp_path):
    shutil.copytree(STORED / "resized", tmp_path / "state", ignore=shutil.ignore_patterns("pods.json"))
    kubelet = Kubelet()
    kubelet.add(*read_json("resized/pods.json"))
    config = {
        "reservedSystemCPUs": "0,16",
        "topologyManagerPolicy": "single-numa-node",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
        "sources": {"manifests": None, "pods": {"socket": str(tmp_path / "pods.sock")}},
    }
    with serving(tmp_path / "pods.sock", kubelet), running(tmp_path, **config) as agent:
        pods = agent.until(lambda status: status["ready"])["pods"]
        assert agent.cpus() == {
            "grown": "1,5,17,21",
            "infeasible": "2,18",
            "withdrawn": "3,19",
            "short": "4,20",
            "plain": "8-14,24-30",
        }
        degraded = {pod["name"]: pod["degradedReason"] for pod in pods if pod["degraded"]}
        assert (degraded, [pod["name"] for pod in pods if pod["unplaced"]]) == (
            {"short": "ResizeDoesNotFit"},
            ["waits"],
        )

        kubelet.remove("uid-infeasible")
        agent.until(lambda status: not any(pod["degraded"] for pod in status["pods"]))
        assert agent.cpus()["short"] == "2,4,6-7,18,20,22-23"


def test_report_with_shortages_is_valid_and_is_counted_and_shown():
    report = read_json("report.json")
    jsonschema.validate(report, json.loads((FIXTURES.parent / "docs/reference/report.schema.json").read_bytes()))
    pods = decode_report((STORED / "report.json").read_bytes()).pods.values()
    allocated = {pod.name: pod.allocated.cpu / NANO for pod in pods}
    assert allocated == {"grown": 4, "infeasible": 2, "withdrawn": 2, "short": 8, "plain": 14, "waits": 8}
    assert "default/short shortage ResizeDoesNotFit: lacks 6 exclusive CPUs" in "\n".join(format_pod_sizes(report))


def test_shortage_annotation_is_kept_while_it_is_true_and_removed_otherwise():
    stored = read_json("kubernetes/pod-annotations.json")
    cluster, node = Cluster(*stored), GrantedNode()
    for name, values in stored.items():
        cluster.pods[name]["annotations"] = dict(values)
    for name, cpus in (("db", "1"), ("cache", "1"), ("db", "3"), ("large", "4")):  # `large` has reverted its resize
        node.put(name, cpus)
    report = OccupancyMaker(NodeIdentity("worker-1")).report(node.state, node.managers, capacity("cpu=64"), 0)
    with writing(cluster, topology=False, placement=False, unplaced=True) as reporter:
        reporter.writer.submit(report)
        wait_until(lambda: reporter.done, lambda: reporter.errors)
    assert {name: pod["annotations"] for name, pod in cluster.pods.items()} == stored | {"large": {}}
    assert cluster.writes() == 1


def test_facts_that_were_not_stored_are_inferred():
    resized, deleted = (
        state_file.decode((STORED / name / "pinfold_state").read_bytes()) for name in ("resized", "deleted")
    )
    # a request that was withdrawn cannot be told from two resizes
    assert {each.pod.name for each in resized.pods.values() if each.was_resized} == {"grown", "short", "withdrawn"}
    assert [uid for uid, each in deleted.pods.items() if each.is_force_deleted] == ["old"]

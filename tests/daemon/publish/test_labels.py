"""Reports follow the labels and annotations by which a pod is charged to a queue."""

import pytest

from pinfold.model.pod import QOSClass
from tests.daemon.enforce.judged_node import configure, machine  # noqa: F401
from tests.daemon.publish.publishing_node import UNLABELED, publishing_node
from tests.parts.teams.queued_host import QueuedHost, queue

RESEARCH, PROD = ("research", "job-1", True, 0.5), ("prod", "job-2", False, 0.25)


@pytest.fixture
def node(tmp_path, machine, caplog):  # noqa: F811
    with publishing_node(tmp_path, configure(tmp_path, machine), caplog) as node:
        yield node


@pytest.fixture
def db(node):
    pod = node.run_pod("db", app=2000)
    node.relabel(pod, RESEARCH)
    node.agent.drain()
    return pod


def test_next_report_has_the_new_labels_of_every_kind_of_pod_and_no_other_change(node):
    pods = [node.run_pod(name, app=2000) for name in ("pinned", "deferred", "shrinking", "degraded")]
    pods += [node.run_pod("filler", app=6000), node.run_pod("shared", app=500), node.run_pod("unplaced", app=4000)]
    pods.append(node.bind_pod("starting", {"app": 100}, QOSClass.BURSTABLE))
    node.request_resize(pods[1], app=3000)
    node.decide_resize(pods[1], "Deferred")
    node.resize_pod(pods[2], app=1000, is_blocked=True)
    node.resize_pod(pods[3], app=7000)
    before = node.read_published()
    entries = before["report"]["pods"]
    assert ("unplaced" in entries["unplaced"], "degraded" in entries["degraded"]) == (True, True)
    assert [entries[name]["resize"]["state"] for name in ("deferred", "shrinking")] == ["deferred", "error"]

    for labels in (RESEARCH, PROD, UNLABELED):
        for pod in pods:
            node.relabel(pod, labels)
            assert node.agent.step()
            assert node.read_labels(pod) == labels, pod.uid
    assert node.read_published() == before


def test_labels_that_change_while_no_agent_runs_are_followed(node, db):
    node.agent.close()
    node.relabel(db, PROD)
    node.start_agent()
    assert node.read_labels(db) == PROD


def test_kubelet_that_lags_behind_the_watch_never_brings_back_the_old_labels(node, db):
    steps = [
        lambda: node.relabel(db, PROD, ["apiserver"]),
        lambda: node.resize_pod(db, app=3000),
        lambda: node.fail("apiserver"),
        lambda: node.restart_agent(answering=["kubelet"]),
        lambda: node.resize_pod(db, app=1000),
        lambda: node.answer("apiserver"),
        lambda: node.restart_agent(answering=["apiserver"]),
        lambda: node.answer("kubelet"),
        lambda: node.relabel(db, PROD, ["kubelet"]),
    ]
    for number, step in enumerate(steps):
        step()
        node.agent.drain()
        assert node.read_labels(db) == PROD, number


def test_watch_that_lags_behind_the_kubelet_changes_the_labels_once(node, db):
    seen = []
    for labels, source in ((PROD, "kubelet"), (UNLABELED, "kubelet"), (PROD, "apiserver"), (UNLABELED, "apiserver")):
        node.relabel(db, labels, [source])
        node.agent.drain()
        seen.append(node.read_labels(db))
    assert seen == [RESEARCH, RESEARCH, PROD, UNLABELED]


def test_labels_are_followed_while_the_kubelet_is_unreachable(node, db):
    node.fail("kubelet")
    node.relabel(db, PROD, ["apiserver"])
    node.agent.drain()
    assert node.read_labels(db) == PROD


def test_manifest_pod_that_is_pending_is_reported_with_its_new_labels(tmp_path):
    host = QueuedHost(tmp_path, queue("research", 7, 7), queue("prod", 7, 7))
    host.configure(topologyManagerPolicy="none")
    host.start()
    try:
        host.put("other", "", 4)
        for name, kind in ("research", "preemptible"), ("prod", "non-preemptible"):
            host.put("db", name, 7, kind)
            pending = host.views.read()[1].pending["db"]
            assert (pending.queue, pending.preemptible) == (name, kind == "preemptible")
    finally:
        host.kill()

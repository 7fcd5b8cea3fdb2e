"""Annotations that another program has copied, changed or removed are corrected from the pod watch."""

import json
import threading
from dataclasses import replace

import pytest

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION, BoundPod
from pinfold.occupancy.formats.report import MEMORY_GROUPS, OBSERVED
from pinfold.occupancy.rules.values import Pinning
from pinfold.support.kube.objects import decode_object
from tests.docs.pages import ROOT
from tests.harness.agents import running
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed
from tests.harness.waiting import wait_for_value
from tests.occupancy.cluster.agents import Worker, small
from tests.occupancy.delivery.report_cluster import Cluster, writing
from tests.support.kube.servers import event, pod, pod_list, served

KEYS = (OBSERVED, MEMORY_GROUPS, NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION)
ALL = {"topology": False, "unplaced": True, "status": True}
QUICK = {**ALL, "watch_lag_seconds": 0.01}


def worker():
    return Worker(small(), named("db", guaranteed("2")), named("web", app()), name="worker-1")


def submit(writer, report):
    writer.write(replace(report))


def decode(cluster, name):
    return decode_object(json.dumps(cluster._pod_object(name)).encode(), "watch")


def watch(cluster, writer, name):
    writer.writer.observe_pod(decode(cluster, name), is_deleted=False)


@pytest.mark.parametrize(("name", "value"), [("db", "forged"), ("web", "forged"), ("db", None)])
def test_annotations_are_corrected_without_a_list(name, value):
    cluster = Cluster("db", "web")
    with writing(cluster, **QUICK) as writer:
        submit(writer, worker().reports[-1])
        right, reads = dict(cluster.pods[name]["annotations"]), cluster.reads()
        cluster.pods[name]["annotations"] = dict.fromkeys(KEYS, value) if value else {}
        watch(cluster, writer, name)
        wait_for_value(lambda: cluster.pods[name]["annotations"], right)
        assert (cluster.reads(), writer.errors) == (reads, [])


@pytest.mark.parametrize(("phase", "is_deleted"), [("Running", True), ("Succeeded", False), ("Failed", False)])
def test_change_is_not_corrected_once_the_watch_shows_that_the_pod_has_ended(phase, is_deleted):
    cluster, report = Cluster("db", "web"), worker().reports[-1]
    with writing(cluster, **ALL) as writer:
        submit(writer, report)
        writes = cluster.writes()
        cluster.overwrite("db", "[]")
        watch(cluster, writer, "db")
        writer.writer.observe_pod({**decode(cluster, "db"), "status": {"phase": phase}}, is_deleted=is_deleted)
        writer.past += 60
        submit(writer, report)
        assert cluster.writes() == writes


@pytest.mark.parametrize("ends_without_agent", [False, True])
def test_finished_pod_loses_the_annotations_of_an_earlier_agent(ends_without_agent):
    cluster, report = Cluster("db", "web"), worker().reports[-1]
    with writing(cluster, **ALL) as writer:
        submit(writer, report)
    cluster.overwrite("web", "of another program")
    without_pods = replace(report, pods={}, status=None, bound=())
    with writing(cluster, **ALL) as writer:
        submit(writer, without_pods)  # the pod sources have not responded yet
        assert STATUS_ANNOTATION in cluster.pods["db"]["annotations"]
        if not ends_without_agent:
            submit(writer, replace(report, pods={"db": report.pods["db"]}))
        submit(writer, replace(without_pods, bound=tuple(BoundPod("default", name, "Failed") for name in cluster.pods)))
    assert (cluster.pods["db"]["annotations"], cluster.placement("web")) == ({}, "of another program")


def test_watch_that_is_minutes_late_is_not_taken_for_another_program():
    cluster, node = Cluster("db", "web"), worker()
    with writing(cluster, resync_seconds=3600, **ALL) as writer:
        submit(writer, node.reports[-1])
        for cpus in "1", "3", "2":
            stale = decode(cluster, "db")
            node.run(named("db", guaranteed(cpus)))
            submit(writer, node.reports[-1])
            writer.writer.observe_pod(stale, is_deleted=False)
            writer.past += 60
            submit(writer, node.reports[-1])
            assert (f'"cpu":"{cpus}"' in cluster.placement("db"), writer.errors) == (True, [])


def test_copied_annotation_is_removed_once_the_pod_is_reported():
    cluster, node = Cluster("db", "web"), worker()
    with writing(cluster, **ALL) as writer:
        submit(writer, node.reports[-1])
        cluster.pods["copy"] = {"uid": "copy", "annotations": {SHORTAGE_ANNOTATION: "PinsKept"}, "managers": []}
        watch(cluster, writer, "copy")
        writer.past += 60
        submit(writer, node.reports[-1])
        node.run(named("copy", app()))
        submit(writer, node.reports[-1])
        assert (cluster.pods["copy"]["annotations"], writer.errors) == ({}, [])


@pytest.mark.parametrize("is_echoed", [True, False])
def test_watch_that_lags_behind_the_writes_causes_no_write_and_no_conflict(is_echoed):
    cluster, node = Cluster("db", "web"), worker()
    with writing(cluster, **ALL) as writer:
        submit(writer, node.reports[-1])
        for cpus in "1", "3":
            stale = decode(cluster, "db")
            watch(cluster, writer, "db")
            node.run(named("db", guaranteed(cpus)))
            submit(writer, node.reports[-1])
            writes = cluster.writes()
            if is_echoed:
                writer.writer.observe_pod(stale, is_deleted=False)
                submit(writer, node.reports[-1])
                watch(cluster, writer, "db")
            writer.past += 60
            submit(writer, node.reports[-1])
            assert (cluster.writes(), writer.errors) == (writes, [])


def test_agent_that_only_observes_leaves_the_changes_of_the_exporter():
    cluster, report = Cluster("db", "web"), replace(worker().reports[-1], pinning=Pinning.OFF)
    with writing(cluster, topology=False) as writer:
        submit(writer, report)
        for value in "first", "second", "third":
            cluster.overwrite("db", value)
            watch(cluster, writer, "db")
            writer.past += 60
            submit(writer, report)
        assert (cluster.placement("db"), cluster.writes(), writer.errors) == ("third", 0, [])


@pytest.mark.long(light=True)
def test_agent_corrects_what_its_pod_watch_shows(tmp_path):
    copied = pod("db", 2, "2", metadata={"annotations": {SHORTAGE_ANNOTATION: "PinsKept"}})
    patches, lists, is_listed, is_over = [], [], threading.Event(), threading.Event()

    def answer(asked, to):
        if asked.method == "PATCH":
            patches.append(asked.body["metadata"]["annotations"])
            to.json({})
        elif asked.watch:
            to.open()
            is_listed.wait()
            to.send(event("ADDED", copied))
            is_over.wait()
        else:
            lists.append(asked.path)
            to.json(pod_list())

    reports = {"nodeResourceTopology": False, "placementAnnotations": False, "unplacedAnnotations": True}
    node = {"root": str(ROOT / "fixtures/sysfs/two-socket-smt"), "name": "n1"}
    with served(answer) as server:
        sources = {"manifests": None, "apiserver": {"url": server.url}}
        try:
            with running(tmp_path, sources=sources, reports={"kubernetes": reports}, node=node):
                wait_for_value(lambda: lists.count("/api/v1/pods"), 3)  # the source, and the two writers
                is_listed.set()
                wait_for_value(lambda: patches, [{SHORTAGE_ANNOTATION: None}])
                assert lists.count("/api/v1/pods") == 3
        finally:
            is_listed.set()
            is_over.set()

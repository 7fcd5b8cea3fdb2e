"""The content and frequency of report writes, against a small fake API server on loopback."""

import itertools
import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from pinfold.errors import AgentError
from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, BoundPod
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import WriterConflictError
from pinfold.occupancy.delivery.topology_object import TopologyObjectWriter
from pinfold.occupancy.formats.node_resource_topology import SparseNUMAIdsError
from pinfold.occupancy.formats.report import OBSERVED
from tests.harness.faults import crash_once
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed
from tests.harness.waiting import TIMEOUT_SECONDS, wait_until
from tests.occupancy.delivery.report_cluster import VALUE, Cluster, RunningWriter, busy_node, writing
from tests.occupancy.formats.occupancy_reports import labelled_pod, report_of, small_node
from tests.reconcile.resizing import sizes


def test_report_updates_need_no_extra_api_reads() -> None:
    cluster, node = Cluster("db", "web"), busy_node()
    with writing(cluster) as running:
        running.show(node)
        assert (cluster.placement("db"), cluster.placement("web")) == (VALUE, None)
        (topology,) = cluster.topologies.values()
        assert topology["metadata"]["ownerReferences"][0]["uid"] == "node-uid"
        assert topology["zones"][0]["resources"][0]["available"] == "1"
        reads, writes = cluster.reads(), cluster.writes()
        node.want(named("late", app("memory=1Mi", "memory=2Mi")))
        running.show(node)
        assert cluster.writes() == writes, "nothing that is shown has changed"
        node.want(sizes(labelled_pod(), "cpu=3 memory=1Gi"))
        running.show(node)
        assert cluster.placement("db") == VALUE.replace('"2"', '"3"')
        assert cluster.writes() == writes + 2
        assert cluster.reads() == reads


def test_rate_limited_writer_sends_only_newest_state(monkeypatch) -> None:
    cluster, node = Cluster(), small_node()
    is_asleep, interval_has_passed = threading.Event(), threading.Event()

    def sleep(mailbox, seconds):
        is_asleep.set()
        interval_has_passed.wait(TIMEOUT_SECONDS)

    monkeypatch.setattr(ReportMailbox, "sleep_unless_stopped", sleep)
    with writing(cluster, topology_interval_seconds=3600.0, topology_burst=1, placement=False) as running:
        running.show(node)
        for name in ("a", "b", "c"):
            node.want(named(name, guaranteed("1")))
            running.writer.submit(report_of(node))
            wait_until(is_asleep.is_set)
        interval_has_passed.set()
        wait_until(lambda: cluster.topologies["worker-1"]["zones"][0]["resources"][0]["available"] == "0", lambda: 0)
    assert cluster.writes() == 2


def test_invalidates_scheduler_cache_when_a_resize_reduces_available_cpus() -> None:
    cluster, node = Cluster(), small_node()

    def attribute() -> str:
        found = {each["name"]: each["value"] for each in cluster.topologies["worker-1"]["attributes"]}
        return str(found["topologyManagerMaxNUMANodes"])

    with writing(cluster, placement=False) as running:
        values = []
        for pod in (
            labelled_pod(),
            sizes(labelled_pod(), "cpu=3 memory=1Gi"),
            sizes(labelled_pod(), "cpu=2 memory=1Gi"),
        ):
            node.want(pod)
            running.show(node)
            values.append(attribute())
        node.want(named("web", guaranteed("1")))
        running.show(node)
        assert [*values, attribute()] == ["8", "9", "9", "9"]


def test_invalidates_scheduler_cache_when_last_pod_is_removed() -> None:
    cluster, node = Cluster(), small_node()

    def attribute() -> str:
        return {each["name"]: each["value"] for each in cluster.topologies["worker-1"]["attributes"]}[
            "topologyManagerMaxNUMANodes"
        ]

    with writing(cluster, placement=False) as running:
        node.want(labelled_pod())
        running.show(node)
        assert attribute() == "8"
        running.writer.submit(report_of(small_node()))
        wait_until(lambda: attribute() == "9", attribute)


def test_request_aborted_by_shutdown_is_not_an_error() -> None:
    cluster = Cluster()
    cluster.answers.clear()
    with writing(cluster) as running:
        running.writer.submit(report_of(busy_node()))
        wait_until(lambda: bool(cluster.requests))
        for worker in running.writer.workers:
            worker.stop()
        cluster.answers.set()
    assert not running.errors


def test_burst_of_changes_is_written_without_rate_limit_delay() -> None:
    cluster, node = Cluster(), small_node()
    with writing(cluster, topology_interval_seconds=3600.0, placement=False) as running:
        for name in ("a", "b", "c"):
            node.want(named(name, guaranteed("1")))
            running.show(node)
        assert cluster.writes() == 3


def test_topology_object_is_rewritten_once_after_changes_stop() -> None:
    """A scheduler with a topology cache retries pending pods only after the cache is invalidated."""
    cluster, node = Cluster(), small_node()
    with writing(cluster, pods_fingerprint=True, settled_seconds=0.05, placement=False) as running:
        running.show(node)
        wait_until(lambda: "annotations" in cluster.topologies["worker-1"]["metadata"], lambda: running.errors)
        assert cluster.topologies["worker-1"]["metadata"]["annotations"] == {"pinfold/settled": f"{node.state.epoch}-1"}
        running.show(node)
        assert cluster.writes() == 2


def test_obsolete_annotation_is_removed_only_from_known_pods() -> None:
    cluster, node = Cluster("web", "stranger"), busy_node()
    cluster.pods["web"]["annotations"][OBSERVED] = VALUE  # from before the pod shared
    cluster.pods["stranger"]["annotations"][OBSERVED] = "its own"
    with writing(cluster) as running:
        running.show(node)
        assert cluster.placement("web") is None
        assert cluster.placement("stranger") == "its own"


def test_pod_missing_from_api_server_is_patched_only_once() -> None:
    cluster, node = Cluster(), busy_node()
    with writing(cluster) as running:
        running.show(node)
        node.want(sizes(labelled_pod(), "cpu=3 memory=1Gi"))
        running.show(node)
        assert sum("/pods/db" in path for _, path in cluster.requests) == 1
        assert not running.errors


def test_terminated_pods_leave_no_references_in_memory() -> None:
    cluster, node = Cluster("web"), busy_node()
    with writing(cluster) as running:
        running.show(node)
        node.end("db")
        node.end("web")
        running.show(node)
        node.want(labelled_pod(), named("web", app("cpu=500m", "cpu=1")))
        running.show(node)
        assert sum("/pods/db" in path for _, path in cluster.requests) == 2
        assert not running.errors


def test_pod_with_same_name_but_different_uid_is_not_annotated() -> None:
    cluster = Cluster("db")
    cluster.pods["db"]["uid"] = "another"
    with writing(cluster) as running:
        running.show(busy_node())
        assert cluster.placement("db") is None


def test_retries_until_api_server_is_reachable() -> None:
    cluster = Cluster("db")
    cluster.fail = 1
    with writing(cluster) as running:
        running.show(busy_node())
        assert cluster.placement("db") == VALUE
        assert [str(error).partition(": ")[2] for error in running.errors] == ["HTTP 503: not now"]


@pytest.mark.parametrize(("manager", "left"), [("pinfold", 0), ("nfd-master", 1)])
def test_topology_object_is_not_written_for_sparse_numa_ids(manager: str, left: int) -> None:
    """An older pinfold has left a topology object behind; pod annotations are still written."""
    cluster = Cluster("db")
    cluster.topologies["worker-1"] = {"metadata": {"uid": "old", "managedFields": [{"manager": manager}]}}
    report = report_of(busy_node())
    report = replace(report, zones=(report.zones[0], replace(report.zones[1], node=8)))
    said: list[AgentError] = []
    with writing(cluster, said.append) as running:
        for generation in (1, 2):
            running.writer.submit(replace(report, generation=generation))
            wait_until(lambda: running.done == generation, lambda: running.errors)  # noqa: B023 - called at once
    assert len(cluster.topologies) == left
    assert cluster.placement("db") == VALUE
    assert [type(reason) for reason in said] == [SparseNUMAIdsError]
    assert running.obstacles[-1] is said[0]  # `pinfold status` shows it
    with writing(cluster, sparse_numa_ids=True) as running:
        running.writer.submit(report)
        wait_until(lambda: running.done == 1, lambda: running.errors)
    assert [zone["name"] for zone in cluster.topologies["worker-1"]["zones"]] == ["node-0", "node-8"]


def test_backs_off_while_api_server_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """A due Node lookup and a due extra write must both wait for the backoff after a failed write."""
    cluster = Cluster("db")
    cluster.fail = 3
    with writing(cluster, settled_seconds=0.0) as running:
        turns = count_iterations(running, monkeypatch)
        running.show(busy_node())
    assert next(turns) < 20


def count_iterations(running: RunningWriter, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Count the iterations of the writer's loop."""
    turns, quiet = itertools.count(), running.writer._seconds_until_due

    def counted(*args) -> float | None:
        next(turns)
        return quiet(*args)

    monkeypatch.setattr(running.writer, "_seconds_until_due", counted)
    return turns


def test_idle_writer_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine has no topology object, and a pod's rejected annotation is no longer wanted."""
    cluster, node = Cluster("db"), busy_node()
    cluster.races = 1
    with writing(cluster) as running:
        turns = count_iterations(running, monkeypatch)
        report = report_of(node)
        sparse = replace(report, zones=(report.zones[0], replace(report.zones[1], node=8)))
        for each in (sparse, replace(sparse, generation=2, pods={})):
            before = running.done
            running.writer.submit(each)
            wait_until(lambda: running.done > before, lambda: running.errors)  # noqa: B023 - called at once
        time.sleep(0.1)
    assert next(turns) < 20


def test_object_owned_by_another_exporter_is_not_overwritten() -> None:
    cluster, node = Cluster("db"), busy_node()
    cluster.own_topology("rte")
    with writing(cluster) as running:
        running.show(node)
        assert cluster.topology_owner == "rte"
        assert isinstance(running.errors[0], WriterConflictError)
        assert 'conflict with "rte"' in str(running.errors[0])
        node.want(sizes(labelled_pod(), "cpu=3 memory=1Gi"))
        running.show(node)
        assert len(running.errors) == 1
        assert cluster.placement("db") is not None


def test_force_option_overwrites_object_of_another_exporter() -> None:
    cluster = Cluster("db")
    cluster.own_topology("rte")
    with writing(cluster, force=True) as running:
        running.show(busy_node())
        assert "zones" in cluster.topologies["worker-1"]


def test_repeatedly_overwritten_annotation_is_reported_as_conflict() -> None:
    cluster, node = Cluster("db"), busy_node()
    with writing(cluster, resync_seconds=0.05) as running:
        running.show(node)
        cluster.overwrite("db", "[]")
        wait_until(lambda: cluster.placement("db") == VALUE)
        assert not running.errors
        cluster.overwrite("db", "[]")
        wait_until(lambda: bool(running.errors))
        assert "is also written by kai-exporter" in str(running.errors[0])
        reads = cluster.reads()
        wait_until(lambda: cluster.reads() > reads + 2)
        assert cluster.placement("db") == "[]"


def test_missing_crd_delays_topology_object_but_not_annotations() -> None:
    cluster, node = Cluster("db"), busy_node()
    cluster.topologies_known = False
    with writing(cluster) as running:
        running.writer.submit(report_of(node))
        wait_until(lambda: running.errors and cluster.placement("db") == VALUE, lambda: running.errors)
        assert "install the NodeResourceTopology CRD" in running.errors[0].hint
        assert not running.done
        cluster.topologies_known = True
        running.past += 60
        running.show(node)
        assert list(cluster.topologies) == ["worker-1"]


@pytest.mark.parametrize("object_goes", [True, False])
def test_topology_object_is_written_after_competing_exporter_is_gone(object_goes: bool) -> None:
    cluster, node = Cluster("db"), busy_node()
    cluster.own_topology("rte")
    with writing(cluster) as running:
        running.show(node)
        running.past += 60
        running.show(node)
        assert cluster.topology_owner == "rte"
        if object_goes:
            cluster.topologies.clear()
        running.past += 60 if object_goes else 600
        running.show(node)
        assert "zones" in cluster.topologies["worker-1"]
        assert len(running.errors) == 1


def test_manually_edited_or_deleted_topology_object_is_restored() -> None:
    cluster, node = Cluster(), busy_node()
    with writing(cluster, resync_seconds=0.05, placement=False) as running:
        running.show(node)
        cluster.topologies.clear()
        wait_until(lambda: "worker-1" in cluster.topologies)
        cluster.topology_owner = "kubectl-edit"
        wait_until(lambda: not cluster.topology_owner)
        writes = cluster.writes()
        wait_until(lambda: cluster.writes() > writes + 2)
        assert running.mended == [
            "NodeResourceTopology worker-1 was deleted",
            "NodeResourceTopology worker-1 was changed by kubectl-edit",
        ]
        assert not running.errors


def test_topology_object_is_written_after_outdated_crd_is_updated() -> None:
    cluster, node = Cluster(), busy_node()
    cluster.fields_known = False
    with writing(cluster, placement=False) as running:
        running.writer.submit(report_of(node))
        wait_until(lambda: bool(running.errors))
        assert "different schema version: update the NodeResourceTopology CRD" in running.errors[0].hint
        cluster.fields_known = True
        running.past += 60
        running.show(node)
        assert "zones" in cluster.topologies["worker-1"]


def test_conflicting_patch_is_retried() -> None:
    cluster = Cluster("db")
    cluster.races = 1
    with writing(cluster, topology=False) as running:
        running.show(busy_node())
        wait_until(lambda: cluster.placement("db") == VALUE, lambda: running.errors)
        assert not running.errors


def test_topology_object_gets_owner_reference_once_node_is_readable() -> None:
    cluster, node = Cluster(), busy_node()
    cluster.nodes_readable = False
    with writing(cluster) as running:
        running.show(node)
        assert "ownerReferences" not in cluster.topologies["worker-1"]["metadata"]
        cluster.nodes_readable = True
        running.past += 60
        running.show(node)
        assert cluster.topologies["worker-1"]["metadata"]["ownerReferences"][0]["uid"] == "node-uid"


@pytest.mark.parametrize(
    ("bound", "patches"),
    [pytest.param((), 1, id="deleted"), pytest.param((BoundPod("default", "db", "Succeeded"),), 2, id="finished")],
)
def test_annotation_is_removed_only_from_a_pod_that_still_exists(bound: tuple[BoundPod, ...], patches: int) -> None:
    cluster, node = Cluster("db"), busy_node()
    with writing(cluster) as running:
        running.show(node)
        node.end("db")
        running.writer.submit(replace(report_of(node), bound=bound))
        wait_until(lambda: running.done == 2)
        assert sum("/pods/db" in path for _, path in cluster.requests) == patches


def test_report_is_written_after_the_worker_crashed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TopologyObjectWriter, "write", crash_once(TopologyObjectWriter.write))
    cluster = Cluster()
    with writing(cluster) as running:
        running.show(small_node())
        assert "KeyError" in running.writer.workers[0].crash_error
    assert len(cluster.topologies) == 1


def test_outdated_annotations_are_removed_from_a_pod_that_the_first_report_lacks() -> None:
    cluster = Cluster("db", "web")
    cluster.pods["web"]["annotations"] = {NOT_PINNED_ANNOTATION: "no room", OBSERVED: VALUE}
    with writing(cluster, unplaced=True) as running:
        running.show(small_node())
        assert len(cluster.pods["web"]["annotations"]) == 2
        running.show(busy_node())
        assert cluster.pods["web"]["annotations"] == {}

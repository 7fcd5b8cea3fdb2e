"""When the annotation of a pod with a shortage is written, against a fake API server and with a clock that the test moves."""

import pytest

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from tests.harness.waiting import wait_for_value, wait_until
from tests.occupancy.delivery.report_cluster import Cluster, writing
from tests.reconcile.granted_node import Node
from tests.reconcile.resizing import capacity

DELAY_SECONDS = 10_000.0  # so long that the real time of a test does not count
OPTIONS = {"topology": False, "placement": False, "unplaced": True, "delay_seconds": DELAY_SECONDS}
WAITS = {SHORTAGE_ANNOTATION: "ResizeDoesNotFit"}
MOST_OF_DELAY = 0.6 * DELAY_SECONDS


def waiting_node():
    here = Node()
    here.put("db", "1")
    here.put("cache", "1")
    here.put("db", "3")
    return here


def submit(running, here, seconds=0.0):
    running.past += seconds
    report = OccupancyMaker(NodeIdentity("worker-1")).report(here.state, here.managers, capacity("cpu=64"), 0)
    running.writer.submit(report)


def show(running, here, seconds=0.0):
    """Let time pass, and wait until the writer has handled the node's report."""
    done = running.done
    submit(running, here, seconds)
    wait_until(lambda: running.done > done, lambda: running.errors)


@pytest.mark.parametrize("resync_seconds", [0.0, DELAY_SECONDS / 3])
def test_annotation_is_added_after_the_delay_and_then_follows_the_pod_at_once(resync_seconds):
    cluster, here = Cluster("db", "cache"), waiting_node()
    annotations = cluster.pods["db"]["annotations"]
    with writing(cluster, resync_seconds=resync_seconds, **OPTIONS) as running:
        show(running, here)
        show(running, here, MOST_OF_DELAY)
        assert cluster.writes() == 0
        show(running, here, MOST_OF_DELAY)
        assert annotations == WAITS
        here.put("db", "5")
        show(running, here)
        assert annotations == {SHORTAGE_ANNOTATION: "PinsKept"}
        here.put("db", "1")
        show(running, here)
        assert (annotations, cluster.writes()) == ({}, 3)


def test_annotation_is_added_without_another_report():
    cluster, here = Cluster("db", "cache"), waiting_node()
    with writing(cluster, **OPTIONS) as running:
        show(running, here)
        show(running, here, DELAY_SECONDS - 0.2)
        wait_for_value(lambda: cluster.pods["db"]["annotations"], WAITS)


def test_short_waits_cause_no_write():
    cluster, here = Cluster("db", "cache"), waiting_node()
    with writing(cluster, **OPTIONS) as running:
        for cpus in ("3", "1", "3", "2"):
            here.put("db", cpus)
            show(running, here)
            show(running, here, MOST_OF_DELAY)
    assert cluster.writes() == 0


@pytest.mark.parametrize("has_ended", [False, True])
def test_restarted_agent_keeps_the_annotation_unless_the_shortage_has_ended(has_ended):
    cluster, here = Cluster("db", "cache"), waiting_node()
    cluster.pods["db"]["annotations"] = dict(WAITS)
    if has_ended:
        here.delete("cache")
    with writing(cluster, **OPTIONS) as running:
        show(running, here)
    assert (cluster.pods["db"]["annotations"], cluster.writes()) == (({}, 1) if has_ended else (WAITS, 0))


def test_new_pod_without_room_gets_only_its_sentence():
    cluster, here = Cluster("db"), Node()
    here.put("db", "5")
    with writing(cluster, **OPTIONS) as running:
        show(running, here)
        show(running, here, 2 * MOST_OF_DELAY)
    assert list(cluster.pods["db"]["annotations"]) == [NOT_PINNED_ANNOTATION]


def test_annotation_is_removed_although_the_response_to_its_write_was_a_timeout():
    class SlowCluster(Cluster):
        def _patch_pod(self, name, body):
            answer = super()._patch_pod(name, body)
            return (504, {"message": "request did not complete within the timeout"}) if self.writes() == 1 else answer

    cluster, here = SlowCluster("db", "cache"), waiting_node()
    with writing(cluster, **OPTIONS) as running:
        show(running, here)
        submit(running, here, 2 * MOST_OF_DELAY)
        wait_until(lambda: running.errors)
        here.delete("cache")
        submit(running, here)
        show(running, here, 60)
    assert cluster.pods["db"]["annotations"] == {}

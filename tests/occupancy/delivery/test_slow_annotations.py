"""Updates of pods are slow, as with an admission webhook. The writer has a clock that the fake API server moves."""

import threading
from dataclasses import replace

from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, decode_heartbeat
from pinfold.occupancy.formats.report import OBSERVED
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.waiting import wait_for_value, wait_until
from tests.occupancy.cluster.agents import Worker, small
from tests.occupancy.delivery.report_cluster import Cluster, writing


class SlowCluster(Cluster):
    """Each update of a pod waits until the test lets it finish."""

    def __init__(self, *pods):
        super().__init__(*pods)
        self.patches = []  # the pod and the annotations of those that have arrived
        self._permits = threading.Semaphore(0)

    def _patch_pod(self, name, body):
        self.patches.append((name, body["metadata"]["annotations"]))
        self._permits.acquire(timeout=60)
        return super()._patch_pod(name, body)

    def finish_update(self, writer, seconds):
        """Let the current update end after this time, and wait for the next one."""
        count = len(self.patches)
        writer.past += seconds
        self._permits.release()
        wait_until(lambda: len(self.patches) > count, lambda: writer.errors)

    def recover(self):
        self._permits.release(100)

    def count_available_cpus(self):
        zones = self.topologies.get("worker-1", {}).get("zones", ())
        return sum(int(zone["resources"][0]["available"]) for zone in zones)

    def read_heartbeat(self):
        return decode_heartbeat(self.topologies["worker-1"]["metadata"]["annotations"][HEARTBEAT])


def node_with(*names):
    return Worker(small(), *(named(name, guaranteed("1")) for name in names), name="worker-1")


def test_update_that_hangs_delays_neither_the_topology_object_nor_the_heartbeat():
    cluster, node = SlowCluster("a", "b"), node_with("a")
    with writing(cluster, status=True) as writer:
        writer.writer.submit(node.reports[-1])
        available = wait_until(lambda: cluster.patches and cluster.count_available_cpus())
        node.run(named("b", guaranteed("2")))
        writer.writer.submit(node.reports[-1])
        wait_for_value(cluster.count_available_cpus, available - 2)

        del cluster.topologies["worker-1"]["metadata"]["annotations"][HEARTBEAT]
        writer.past += 60
        writer.writer.submit(replace(node.reports[-1]))
        wait_until(lambda: HEARTBEAT in cluster.topologies["worker-1"]["metadata"]["annotations"])
        assert (len(cluster.patches), writer.done, writer.errors) == (1, 0, [])

        cluster.recover()
        wait_until(lambda: writer.done and STATUS_ANNOTATION in cluster.pods["b"]["annotations"])


def test_annotations_take_turns_with_the_newest_report_and_count_as_written_at_the_end():
    cluster, node = SlowCluster("a", "b", "c"), node_with("a", "b")
    node.run(named("c", guaranteed("3")))
    with writing(cluster, status=True) as writer:
        writer.writer.submit(node.reports[-1])
        wait_until(lambda: cluster.patches)
        node.run(named("b", guaranteed("2")))
        writer.writer.submit(node.reports[-1])
        for _ in range(3):
            cluster.finish_update(writer, 2)
        order = [(name, OBSERVED in values, STATUS_ANNOTATION in values) for name, values in cluster.patches]
        assert order == [("a", True, True), ("b", False, True), ("b", True, False), ("c", False, True)]
        assert writer.done == 0
        assert '"cpu":"2"' in cluster.patches[2][1][OBSERVED]
        cluster.recover()
        wait_for_value(lambda: writer.done, 1)


def test_pod_that_keeps_changing_does_not_hold_up_the_others():
    cluster, node = SlowCluster("a", "b"), node_with("a", "b")
    with writing(cluster, topology=False) as writer:
        writer.writer.submit(node.reports[-1])
        wait_until(lambda: cluster.patches)
        node.run(named("a", guaranteed("2")))
        writer.writer.submit(node.reports[-1])
        cluster.finish_update(writer, 2)
        assert [name for name, _ in cluster.patches] == ["a", "b"]
        cluster.recover()


def test_heartbeat_and_status_say_that_annotations_are_late_until_they_are_written():
    cluster, node = SlowCluster(*"abcd"), node_with(*"abcd")
    with writing(cluster, status=True, placement=False) as writer:

        def renew_heartbeat():
            writer.past += 60
            writer.writer.submit(replace(node.reports[-1]))
            return cluster.read_heartbeat().pod_problem

        writer.writer.submit(node.reports[-1])
        wait_until(lambda: cluster.patches and cluster.topologies)
        cluster.finish_update(writer, 2)
        assert not any(writer.obstacles)
        cluster.finish_update(writer, 61)
        assert "more than 60 s behind" in str(writer.obstacles[-1])
        assert "more than 60 s behind" in wait_until(renew_heartbeat)
        cluster.recover()
        wait_until(lambda: writer.done and not renew_heartbeat())
        assert writer.obstacles[-1] is None

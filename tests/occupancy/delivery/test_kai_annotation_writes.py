"""The writes of KAI-Scheduler's two annotations, against the fake API server of `test_reports`."""

from dataclasses import replace

from pinfold.occupancy.formats.report import MEMORY_GROUPS, OBSERVED
from pinfold.occupancy.rules.values import Pinning
from pinfold.pods.formats.node_pods import MIRROR
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.report_cluster import VALUE, Cluster, busy_node, writing
from tests.occupancy.formats.occupancy_reports import labelled_pod, report_of, small_node

HASH, EARLIER = "a" * 32, "b" * 32  # the UIDs of two versions of a static pod
BOTH = {OBSERVED: VALUE, MEMORY_GROUPS: '[{"memoryNodes":["node-0"],"amount":{"memory":"1Gi"}}]'}


def test_both_annotations_are_written_and_removed_with_one_request_each():
    cluster, node = Cluster("db", "web"), busy_node()
    with writing(cluster, topology=False) as running:
        running.show(node)
        assert (cluster.pods["db"]["annotations"], cluster.pods["web"]["annotations"]) == (BOTH, {})
        node.end("db")
        running.show(node)
        assert (cluster.pods["db"]["annotations"], cluster.writes()) == ({}, 2)


def test_static_pod_is_annotated_once_the_kubelet_has_created_its_own_mirror():
    cluster, node = Cluster(), small_node()
    cluster.pods["db"] = outdated = {"uid": "old-mirror", "annotations": {MIRROR: EARLIER}, "managers": []}
    node.want(replace(labelled_pod(), uid=HASH, annotations={"kubernetes.io/config.source": "file"}))
    with writing(cluster, topology=False) as running:
        running.show(node)
        cluster.pods["db"] = {"uid": "mirror", "annotations": {MIRROR: HASH}, "managers": []}
        running.past += 60
        running.show(node)
        assert (cluster.pods["db"]["annotations"], outdated["annotations"]) == (
            {MIRROR: HASH, **BOTH},
            {MIRROR: EARLIER},
        )
        assert (cluster.writes(), running.errors) == (1, [])


def test_agent_that_only_observes_removes_its_own_annotations_and_leaves_those_of_the_exporter():
    cluster, node = Cluster("db", "web"), busy_node()
    cluster.pods["db"]["annotations"] |= BOTH
    cluster.overwrite("web", "the kubelet's placement")
    with writing(cluster, topology=False) as running:
        running.writer.submit(replace(report_of(node), pinning=Pinning.OFF))
        wait_until(lambda: running.done)
        assert (cluster.pods["db"]["annotations"], cluster.placement("web")) == ({}, "the kubelet's placement")
        running.show(node)
        assert (cluster.pods["db"]["annotations"], cluster.placement("web")) == (BOTH, None)


def test_mirror_pod_that_is_recreated_again_and_again_is_annotated_without_a_conflict():
    cluster, node = Cluster(), small_node()
    node.want(replace(labelled_pod(), uid=HASH, annotations={"kubernetes.io/config.source": "file"}))
    with writing(cluster, topology=False) as running:
        for number in range(4):
            cluster.pods["db"] = {"uid": f"mirror-{number}", "annotations": {MIRROR: HASH}, "managers": []}
            running.writer.observe_pod(cluster._pod_object("db"), is_deleted=False)
            running.past += 10
            running.show(node)
            assert (cluster.placement("db"), running.errors) == (VALUE, [])

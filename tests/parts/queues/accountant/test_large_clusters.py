"""Tests that the optimizations for large clusters do not change any results."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.queues.fleet.objects import Fleet
from pinfold.model.queue import PriorityClass
from pinfold.parts.queues.accounting.known_objects import KnownObjects, compare
from pinfold.parts.queues.accounting.node_report import NodeReport
from pinfold.parts.queues.accounting.watched_pods import WatchedPodDecoder
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.workloads import Directory, changed_groups, slim
from pinfold.parts.queues.values import PodGroup
from tests.parts.queues.accountant.clusters import EPOCH, Clock, node, pod, pod_group, queue, report, service

GROUPS = 120  # more than one batch


def cluster():
    groups = [pod_group(f"g{each}", "ab"[each % 2]) for each in range(GROUPS)]
    for each in groups[:110]:
        each["spec"]["priorityClassName"] = "used"
    return decode_objects([queue("a"), queue("b"), node("n1"), *groups])


def pods():
    documents = (pod(f"p{each}", "1", group=f"g{each % GROUPS}", nodeName="n1") for each in range(2 * GROUPS))
    return {each["metadata"]["uid"]: WatchedPodDecoder(()).decode_watched_pod(each) for each in documents}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("name", "value", "count"), [("unused", 1000, 0), ("used", 70, 0), ("used", 1000, 110)])
def test_priority_class_change_updates_only_affected_pod_groups(name, value, count):
    objects, added = cluster(), (PriorityClass(name, value),)
    before, after = (Directory.of((), objects.pod_groups, classes) for classes in ((), added))
    assert len(changed_groups(before, after)) == count
    found = service(objects=objects)
    found.apply_object_changes(None, pods())
    found.apply_object_changes(replace(objects, priority_classes=added), {})
    assert sum(each.allocated_non_preemptible.cpu for each in found.get_shard_view().shares.values()) == count * 2000


@given(
    st.lists(st.lists(st.sampled_from([PodGroup("prod", name, queue) for name in "xyz" for queue in "ab"])), max_size=5)
)
def test_pod_group_index_matches_latest_objects(history):
    known = KnownObjects.none()
    for groups in history:
        known = compare(known, QueueObjects(pod_groups=tuple(groups))).known
        assert known.directory.pod_groups == Directory.of((), groups).pod_groups


def test_jobs_can_be_filtered_by_queue():
    found = service(objects=cluster())
    found.apply_object_changes(None, pods())
    found.apply_object_changes(None, {"p0": None, "p2": None, "p122": None})
    jobs = found.list_jobs(queue="a")
    assert len(jobs) == GROUPS // 2 - 1
    assert jobs == [job for job in found.list_jobs() if job.queue == "a"]


def test_template_cache_does_not_change_decoded_pods():
    fleet, reader = Fleet(8), WatchedPodDecoder(())
    for number in range(fleet.first_job_pod, fleet.pods):
        document = {"apiVersion": "v1", **fleet.pod(number)}
        if number % 3 == 0:
            document["spec"]["resourceClaims"] = [{"name": "gpu"}]
        assert reader.decode_watched_pod(document) == slim(decode_objects([document]).pods[0], {})


def test_heartbeat_fast_path_requires_up_to_date_node_report():
    found = service(clock=(clock := Clock()))
    heartbeat = NodeReport("n1", (EPOCH, 1), (EPOCH, 1))
    assert not found.record_heartbeat(heartbeat)
    found.apply_node_report(report(1, {}))
    assert not found.record_heartbeat(NodeReport("n1", (EPOCH, 2), (EPOCH, 2)))
    for seconds, alive in ((100, True), (100, True), (121, False)):
        clock.now += seconds
        found.run_periodic_tasks()
        assert found.record_heartbeat(heartbeat) is alive

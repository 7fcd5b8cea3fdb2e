"""Tests with exports that lack PodGroups or PriorityClasses, and with manifests that have not been applied yet."""

from typing import Any

import pytest

from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.simulator.snapshot import take_snapshot

UNLIMITED = {each: {"quota": -1, "limit": -1, "overQuotaWeight": 1} for each in ("cpu", "memory", "gpu")}


def queue(name: str) -> dict[str, Any]:
    metadata = {"name": name}
    return {
        "apiVersion": "scheduling.run.ai/v2",
        "kind": "Queue",
        "metadata": metadata,
        "spec": {"resources": UNLIMITED},
    }


def pod(name: str, group: str = "", scheduler: str = "kai-scheduler", **labels: str) -> dict[str, Any]:
    annotations = {"pod-group-name": group} if group else {}
    metadata = {"name": name, "labels": {key.replace("_", "/"): value for key, value in labels.items()}}
    container = {"name": "c", "resources": {"requests": {"cpu": "1"}}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {**metadata, "annotations": annotations},
        "spec": {"schedulerName": scheduler, "containers": [container], "nodeName": "n"},
        "status": {"phase": "Running"},
    }


def complete_documents(*documents: dict[str, Any]) -> QueueObjects:
    return completed(decode_objects(documents), Part())


def test_missing_pod_group_is_inferred_from_its_pods() -> None:
    pods = [pod(name, "train", **{"kai.scheduler_queue": "a"}) for name in ("t-0", "t-1")]
    found = complete_documents(queue("a"), *pods)
    snapshot = take_snapshot(found, QueueOptions())
    assert [(job.name, len(job.held)) for job in snapshot.jobs] == [("default/train", 2)]
    assert snapshot.shares["a"].allocated.cpu == 2000
    assert found.gaps == ()
    assert "PodGroup default/train is not in the input: deriving it from its pods" in snapshot.remarks[0]


def test_missing_queue_label_is_reported_unless_default_queue_exists() -> None:
    lost = complete_documents(queue("a"), pod("t-0", "train"))
    assert "they count against no queue" in lost.gaps[0]
    assert take_snapshot(lost, QueueOptions()).remarks == lost.gaps
    for one in (pod("t-0", "train"), pod("alone")):
        found = complete_documents(queue("default-queue"), one)
        assert (found.gaps, take_snapshot(found, QueueOptions()).shares["default-queue"].allocated.cpu) == ((), 1000)


def test_pod_of_another_scheduler_has_no_group_or_queue() -> None:
    found = complete_documents(
        queue("default-queue"), pod("t-0", "job", "volcano"), pod("alone", "", "default-scheduler")
    )
    assert found.pod_groups == ()
    assert take_snapshot(found, QueueOptions()).shares["default-queue"].allocated.cpu == 0


@pytest.mark.parametrize(
    ("name", "fixed", "gap"), [("inference", 1000, False), ("build-preemptible", 0, False), ("gold", 0, True)]
)
def test_kai_default_priority_classes_apply_when_input_defines_none(name: str, fixed: float, gap: bool) -> None:
    found = complete_documents(queue("a"), pod("t-0", "g", **{"kai.scheduler_queue": "a", "priorityClassName": name}))
    assert take_snapshot(found, QueueOptions()).shares["a"].allocated_non_preemptible.cpu == fixed
    assert bool(found.gaps) == gap

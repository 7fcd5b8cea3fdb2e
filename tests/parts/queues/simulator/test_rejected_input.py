"""An object that is in the input, but invalid, is no reason to change the `kubectl get` command."""

import pytest

from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import Part, ShardError, part_of

QUEUE = {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": "team"}, "spec": {}}
GROUP = {
    "apiVersion": "scheduling.run.ai/v2alpha2",
    "kind": "PodGroup",
    "metadata": {"name": "job", "namespace": "default"},
    "spec": {"queue": "team", "priorityClassName": "urgent"},
}
CLASS = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}}
SHARD = {"apiVersion": "kai.scheduler/v1", "kind": "SchedulingShard", "metadata": {"name": "gpu"}}


def list_remarks(*documents):
    objects = completed(decode_objects(documents), Part())
    return "\n".join((*objects.others, *objects.gaps))


@pytest.mark.parametrize(
    "mistake",
    [
        {"spec": {"resources": {"cpu": {"quota": "many"}}}},
        {"metadata": {}},
        {"apiVersion": "scheduling.run.ai/v9"},
        {"apiVersion": 2},
        {"kind": "Qeueu"},
        {"kind": None},
    ],
)
def test_rejected_queue_gets_only_its_cause(mistake):
    assert len(decode_objects([QUEUE | mistake]).problems) == 1
    assert list_remarks(QUEUE | mistake) == ""


def test_missing_queue_is_named_beside_a_rejected_object_of_another_kind():
    assert "add `queues.scheduling.run.ai`" in list_remarks(CLASS | {"value": "high"})


def test_only_a_missing_priority_class_should_be_exported():
    assert "add `priorityclasses`" in list_remarks(QUEUE, GROUP)
    assert "kubectl get" not in list_remarks(QUEUE, GROUP, CLASS | {"value": "high"})


@pytest.mark.parametrize(("shards", "hint"), [([], "kubectl get"), ([SHARD | {"spec": 1}], "correct the rejected")])
def test_only_a_missing_shard_should_be_exported(shards, hint):
    with pytest.raises(ShardError) as refused:
        part_of(decode_objects([QUEUE, *shards]), "gpu")
    assert hint in refused.value.hint

"""What an export of a cluster or a manifest leaves out, filled in as KAI-Scheduler would have it, and named.

KAI's pod grouper makes a PodGroup for its pods, with the queue that a label names. So pods alone say most of it.
Source: KAI-Scheduler pkg/podgrouper/podgrouper/plugins/defaultgrouper, deployments/kai-scheduler/templates/priorityclasses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from agent.formats.queue_objects import QueueObjects
from agent.formats.workload_manifests import MIN_MEMBER_ANNOTATION
from agent.model.pod import Pod
from agent.model.queue import POD_GROUP_ANNOTATION, PodGroup, Preemptibility, PriorityClass
from agent.policy.pods.kai import PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL
from agent.queues.rules.workloads import GroupKey
from agent.queues.scheduler.shards import Part

DEFAULT_QUEUE = "default-queue"  # of pods that name none
_OTHER_SCHEDULER = "default-scheduler"
_USUAL_CLASS = "train"  # of groups that name none; its value is that of an unknown class too
_OWN_CLASSES = {"build-preemptible": 75, "build": 100, "inference": 125}  # that KAI installs


def completed(objects: QueueObjects, part: Part) -> QueueObjects:
    """The objects, with the pod groups and priority classes that they only name. `gaps` says what could not be found out."""
    queues = {queue.name for queue in objects.queues}
    known = {(group.namespace, group.name) for group in objects.pod_groups}
    ours = ("", part.scheduler_name)
    members: dict[GroupKey, list[Pod]] = {}
    pods: list[Pod] = []
    for pod in objects.pods:
        group = pod.annotations.get(POD_GROUP_ANNOTATION, "")
        if not pod.scheduler_name and not pod.node_name:  # what an API server makes of it
            pod = replace(pod, scheduler_name=_OTHER_SCHEDULER)
        if not group and pod.scheduler_name in ours and part.queue_label not in pod.labels and DEFAULT_QUEUE in queues:
            pod = replace(pod, labels={**pod.labels, part.queue_label: DEFAULT_QUEUE})
        pods.append(pod)
        if group and pod.scheduler_name in (*ours, _OTHER_SCHEDULER) and (pod.namespace, group) not in known:
            members.setdefault((pod.namespace, group), []).append(pod)
    groups = [_group(key, found, part, queues) for key, found in members.items()]
    lost = [f"{each.namespace}/{each.name}" for each in groups if not each.queue]
    made = [f"{each.namespace}/{each.name}" for each in groups if each.queue]
    every = (*objects.pod_groups, *groups)
    classes = dict(_classes(objects, every))
    notes, gaps = list[str](), list[str]()
    if not queues:
        notes.append("no Queue is given: add `queues.scheduling.run.ai` to kubectl get")
    if made:
        notes.append(f"PodGroup {_some(made)} not given: made from its pods, as KAI-Scheduler does")
    if lost:
        gaps.append(f"PodGroup {_some(lost)} not given, and its pods name no queue: no queue is charged for them")
    if own := sorted(name for name, value in classes.items() if value is not None):
        notes.append(f"PriorityClass {_some(own)} not given: taken as KAI-Scheduler installs it")
    if unknown := sorted(name for name, value in classes.items() if value is None):
        text = f"PriorityClass {_some(unknown)} not given: its groups count as preemptible; add `priorityclasses` to kubectl get"
        gaps.append(text)
    return replace(
        objects,
        pod_groups=every,
        pods=tuple(pods),
        priority_classes=(
            *objects.priority_classes,
            *(PriorityClass(name, value) for name, value in classes.items() if value is not None),
            *_carried(objects),
        ),
        others=(*objects.others, *notes),
        gaps=(*objects.gaps, *gaps),
    )


def _group(key: GroupKey, pods: list[Pod], part: Part, queues: Iterable[str]) -> PodGroup:
    """The pod group that KAI would make for these pods."""
    first = pods[0]
    least = first.annotations.get(MIN_MEMBER_ANNOTATION, "")
    preemptibility = first.labels.get(PREEMPTIBILITY_LABEL, "")
    known = preemptibility in [each.value for each in Preemptibility]
    return PodGroup(
        *key,
        queue=first.labels.get(part.queue_label, DEFAULT_QUEUE if DEFAULT_QUEUE in queues else ""),
        priority_class=first.labels.get(PRIORITY_CLASS_LABEL) or first.priority_class_name or _USUAL_CLASS,
        preemptibility=Preemptibility(preemptibility) if known else Preemptibility.UNSET,
        min_member=int(least) if least.isascii() and least.isdecimal() and len(least) < 9 else 1,
        labels=first.labels,
    )


def _carried(objects: QueueObjects) -> Iterator[PriorityClass]:
    """Pods carry the value of their priority class."""
    given = {each.name for each in objects.priority_classes}
    found = {pod.priority_class_name: pod.priority for pod in objects.pods if pod.priority_class_name}
    return (PriorityClass(name, value) for name, value in found.items() if value is not None and name not in given)


def _classes(objects: QueueObjects, groups: Iterable[PodGroup]) -> Iterator[tuple[str, int | None]]:
    """The priority classes that groups name, that are not given, and whose value no pod carries; None: not known."""
    given = {each.name for each in objects.priority_classes}
    carried = {each.name for each in _carried(objects)}
    own: Mapping[str, int] = {} if given else _OWN_CLASSES
    for name in {group.priority_class for group in groups} - given - carried - {"", _USUAL_CLASS}:
        yield name, own.get(name)


def _some(names: list[str]) -> str:
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return f"{', '.join(sorted(names)[:3])}{more}"

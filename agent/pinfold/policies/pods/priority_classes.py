"""Gives a manifest pod the priority of its class, as an API server would."""

from collections.abc import Mapping
from dataclasses import replace

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, PriorityClass
from pinfold.policies.pods.kai import NON_PREEMPTIBLE_PRIORITY, PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL

type PriorityClasses = Mapping[str, PriorityClass]  # by name
KAI_CLASSES = frozendict(
    {"train": 50, "build-preemptible": 75, "build": 100, "inference": 125}
)  # installed with KAI-Scheduler
BUILT_IN_CLASS = "system-cluster-critical"  # exists in every cluster, so an input that contains it has all classes
_ASSUMED = frozendict({**KAI_CLASSES, BUILT_IN_CLASS: 2_000_000_000, "system-node-critical": 2_000_001_000})


def with_class_priority(pod: Pod, classes: PriorityClasses) -> Pod:
    """Return the pod with the name and the value of its class; the same object if that changes nothing."""
    chosen = _find_class(pod, classes)
    if chosen is None and pod.priority is None:
        chosen = next((known for known in classes.values() if known.global_default), None)
    if chosen is None or (chosen.name, chosen.value) == (pod.priority_class_name, pod.priority):
        return pod
    return replace(pod, priority_class_name=chosen.name, priority=chosen.value)


def _find_class(pod: Pod, classes: PriorityClasses) -> PriorityClass | None:
    name = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
    if name in classes:
        return classes[name]
    if name and name == pod.priority_class_name and pod.priority is not None:  # as in a pod from a cluster
        return PriorityClass(name, pod.priority)
    if name in _ASSUMED and BUILT_IN_CLASS not in classes:
        return PriorityClass(name, _ASSUMED[name])
    return None


def describe_ignored_priority(pod: Pod, classes: PriorityClasses, *, reclaims: bool) -> tuple[str, str] | None:
    """Return why a manifest's priority does not do what it suggests, and the remedy.

    reclaims: whether `queues.reclaim` is set, with which no priority decides whether a pod is preemptible.
    """
    name = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
    if name and _find_class(pod, classes) is None:
        return f"PriorityClass {name[:253]} does not exist", "correct the name, or add the class to queues.objects"
    is_decided = name or reclaims or PREEMPTIBILITY_LABEL in pod.labels or POD_GROUP_ANNOTATION in pod.annotations
    if not is_decided and (pod.priority or 0) >= NON_PREEMPTIBLE_PRIORITY:
        remedy = f"set priorityClassName or the label {PREEMPTIBILITY_LABEL}"
        return "spec.priority without a class does not hold the pod to its queue's quota", remedy
    return None

"""The labels and annotations that the agent reads. It keeps no others, because they can be megabytes per pod."""

from collections.abc import Mapping
from dataclasses import replace

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION
from pinfold.model.pod import PREDICTED_PLACEMENT, Pod
from pinfold.policies.pods import kai
from pinfold.policies.pods.replicas import HASH_LABEL
from pinfold.policies.pods.required_plugins import REQUIRED_PLUGINS

_LABELS = (kai.PREEMPTIBILITY_LABEL, kai.PRIORITY_CLASS_LABEL, HASH_LABEL)
_ANNOTATION_PREFIXES = ("kubernetes.io/config.", "pinfold.dev/", "target.workload.openshift.io/", PREDICTED_PLACEMENT)
_ANNOTATION_DOMAINS = (".crio.io", ".resource-policy.nri.io", REQUIRED_PLUGINS)
# written by the agent, and the last one by the scheduler extender
_OWN_ANNOTATIONS = frozenset({STATUS_ANNOTATION, NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, "pinfold.dev/room-found"})


def used_labels(labels: Mapping[str, object], queue_label: str) -> dict[str, object]:
    """Return the labels that the agent reads.

    queue_label: the key of the label that names the pod's queue.
    """
    return {key: labels[key] for key in (*_LABELS, queue_label) if key in labels}


def used_annotations(annotations: Mapping[str, object]) -> dict[str, object]:
    """Return the annotations that the agent reads."""
    return {
        key: value
        for key, value in annotations.items()
        if kai.is_queue_annotation(key)
        or key.startswith(_ANNOTATION_PREFIXES)
        or key.partition("/")[0].endswith(_ANNOTATION_DOMAINS)
    }


def with_decision_metadata(pod: Pod) -> Pod:
    """Return a kubelet's pod with only the annotations on which a decision or a report can depend.

    The agent does not read what pinfold has written on a pod.
    """
    keys = used_annotations(pod.annotations).keys() - _OWN_ANNOTATIONS
    return replace(pod, annotations={key: pod.annotations[key] for key in keys})


def with_queue_metadata_of(pod: Pod, other: Pod) -> Pod:
    """Return the pod with the labels of `other`, and with its annotations for queues; the same object if they are equal."""
    theirs = {key: text for key, text in other.annotations.items() if kai.is_queue_annotation(key)}
    own = {key: text for key, text in pod.annotations.items() if kai.is_queue_annotation(key)}
    if (pod.labels, own) == (other.labels, theirs):
        return pod
    kept = {key: text for key, text in pod.annotations.items() if key not in own}
    return replace(pod, labels=other.labels, annotations=kept | theirs)

"""Decoding of watched pods into the accountant's compact form. Pods from the same template share objects in memory."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pinfold.model.pod import Pod
from pinfold.parts.queues.formats.queue_pods import QueuePods
from pinfold.parts.queues.rules.workloads import filter_queue_annotations, filter_queue_labels, kept_once, slim

_MAX_TEMPLATES = 2000
# clear the caches after this many pods, because some of them, such as the label cache, grow with every pod
_MAX_READS = 100_000


class WatchedPodDecoder:
    """A caching decoder for watched pods. It is not thread-safe.

    label_keys: the label keys to retain in addition to KAI's own.
    """

    def __init__(self, label_keys: Collection[str]) -> None:
        self._labels = label_keys
        self._clear_caches()

    def _clear_caches(self) -> None:
        self._reader = QueuePods()
        self._reads = 0
        self._shared: dict[int, Any] = {}
        # Keyed by the id() of a template's containers. Each value is a pod, which keeps that id() in use, and its
        # compact copy.
        self._templates: dict[int, tuple[Pod, Pod]] = {}

    def decode_watched_pod(self, document: Mapping[str, Any]) -> Pod:
        """Decode a pod. Raises PodError."""
        if len(self._templates) >= _MAX_TEMPLATES or self._reads >= _MAX_READS:
            self._clear_caches()
        self._reads += 1
        with suppress(AttributeError, KeyError, TypeError):  # malformed pod: the reader reports the error
            document = self._without_unused_fields(document)
        pod = self._reader.read(document)
        if (known := self._templates.get(id(pod.containers))) is None or known[0].status is not pod.status:
            known = self._templates[id(pod.containers)] = pod, slim(pod, self._shared, *self._labels)
        return replace(
            known[1],
            uid=pod.uid,
            name=pod.name,
            namespace=kept_once(pod.namespace),
            node_name=kept_once(pod.node_name),
            labels=pod.labels,
            annotations=pod.annotations,
            creation_timestamp=kept_once(pod.creation_timestamp),
            deletion_timestamp=pod.deletion_timestamp,
            generation=pod.generation,
            unchecked_constraints=pod.unchecked_constraints,
            claims=pod.claims,
        )

    def _without_unused_fields(self, document: Mapping[str, Any]) -> Mapping[str, Any]:
        """Strip unused per-pod fields, so that pods of one template can share a cache entry."""
        metadata, spec = document["metadata"], document["spec"]
        labels = filter_queue_labels(metadata.get("labels") or {}, self._labels)
        annotations = filter_queue_annotations(metadata.get("annotations") or {})
        if spec.get("nodeName") and "affinity" in spec and _is_daemonset_pod(metadata):
            spec = {**spec, "affinity": None}  # a DaemonSet pod's affinity names its node
        return {**document, "metadata": {**metadata, "labels": labels, "annotations": annotations}, "spec": spec}


def _is_daemonset_pod(metadata: Mapping[str, Any]) -> bool:
    return any(owner.get("kind") == "DaemonSet" for owner in metadata.get("ownerReferences") or ())

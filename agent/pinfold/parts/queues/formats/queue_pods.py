"""Decodes the pods in a kubectl export of a whole cluster, reading only the fields that queues need.

Tens of thousands of pods come from a few templates, so the fields that they share are decoded only once.
"""

import marshal
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from pinfold.model.pod import NodeRequirement, Pod, PodCondition, Toleration
from pinfold.parts.queues.formats.dra_gpus import decode_pod_claims
from pinfold.parts.queues.formats.pod_constraints import find_unchecked_constraints
from pinfold.pods.formats.manifests import apply_defaults
from pinfold.pods.formats.pods import PodError, decode_pod, has_plain_names
from pinfold.policies.pods.kai import is_queue_annotation
from pinfold.support.parsing.fields import Field, FieldError

_PER_POD_METADATA = ("uid", "name", "namespace", "creationTimestamp", "deletionTimestamp")
_PLACEMENT_FIELDS = ("tolerations", "affinity")
_SPEC = ("resources", "overhead", "priority", "priorityClassName", "schedulerName", "schedulingGates", "nodeSelector")
_CONTAINER = ("name", "resources", "restartPolicy")
_STATUS = ("phase", "allocatedResources", "resources", "observedGeneration")
_CONTAINER_STATUS = ("name", "resources", "allocatedResources")
_SCHEDULED = "PodScheduled"
_CONDITIONS = (_SCHEDULED, "PodResizePending")


class QueuePods:
    """A pod decoder that caches the fields that many pods share."""

    def __init__(self) -> None:
        self._templates: dict[bytes, Pod] = {}
        self._interned_maps: dict[tuple[tuple[str, str], ...], Mapping[str, str]] = {}

    def read(self, document: Mapping[str, object]) -> Pod:
        """Decode the pod fields that queues need, and apply the API server's defaults. Raises PodError if the pod is invalid."""
        try:
            found = self._decode_with_cache(document)
        except TypeError, ValueError, AttributeError, PodError:
            found = None  # fall back to the full decoder, which reports the error
        if found is not None:
            return found
        pod = _with_tolerations_and_affinity(as_stored(decode_pod(document)), document)
        claims = decode_pod_claims(document, pod.namespace)
        return replace(pod, unchecked_constraints=find_unchecked_constraints(document), claims=claims)

    def _decode_with_cache(self, document: Mapping[str, object]) -> Pod | None:
        """Decode a pod, reusing the cached fields of pods with the same template.

        This fast path handles only pods as an API server stores them. For other input it returns None or raises an
        exception, and the caller falls back to the full decoder.
        """
        metadata, spec, status = (document.get(key) for key in ("metadata", "spec", "status"))
        if type(metadata) is not dict or type(spec) is not dict or type(status) is not dict:
            return None
        texts = [metadata.get(key) or "" for key in _PER_POD_METADATA] + [spec.get("nodeName") or ""]
        if not all(type(each) is str for each in texts):
            return None
        generation = metadata.get("generation") or 0
        if type(generation) is not int or not 0 <= generation < 2**63:
            return None
        uid, name, namespace, made, ends, node = texts
        if not has_plain_names(uid, name, namespace):
            return None
        common: Any = _extract_template_fields(spec, status, is_bound=node != "")
        key = marshal.dumps(common, 2)  # marshal version 2 encodes equal values identically
        if (template := self._templates.get(key)) is None:
            template = self._templates[key] = _with_tolerations_and_affinity(as_stored(decode_pod(common)), common)
        labels, annotations = metadata.get("labels") or {}, metadata.get("annotations") or {}
        kept = {
            key: text
            for key, text in annotations.items()
            if is_queue_annotation(key) or key.startswith("kai.scheduler/")
        }
        return Pod(
            uid,
            name,
            namespace,
            template.containers,
            template.resources,
            template.overhead,
            template.priority,
            self._intern_string_map(labels),
            self._intern_string_map(kept),
            template.status,
            priority_class_name=template.priority_class_name,
            node_name=node,
            scheduler_name=template.scheduler_name,
            creation_timestamp=made,
            deletion_timestamp=ends,
            generation=generation,
            scheduling_gates=template.scheduling_gates,
            node_selector=template.node_selector,
            node_affinity=template.node_affinity,
            tolerations=template.tolerations,
            unchecked_constraints=find_unchecked_constraints(document),
            claims=decode_pod_claims(document, namespace) if "resourceClaims" in spec else (),
        )

    def _intern_string_map(self, string_map: Mapping[str, str]) -> Mapping[str, str]:
        """Return a cached copy of these labels or annotations, so that pods with equal ones share one dict.

        Raises TypeError if a key or value is not a string.
        """
        pairs = tuple(string_map.items())
        if (found := self._interned_maps.get(pairs)) is None:
            if not all(type(key) is str and type(text) is str for key, text in pairs):
                raise TypeError
            found = self._interned_maps[pairs] = dict(pairs)
        return found


def _extract_template_fields(
    spec: Mapping[str, object], status: Mapping[str, object], *, is_bound: bool
) -> Mapping[str, object]:
    """Return a minimal Pod object with the spec and status fields that pods of one template have in common."""
    wanted = {key: spec[key] for key in (*_SPEC, *_PLACEMENT_FIELDS) if key in spec}
    for listed in ("initContainers", "containers"):
        wanted[listed] = _select_keys(spec.get(listed), _CONTAINER)
    if is_bound:
        wanted["nodeName"] = "node"
    sizes = {key: status[key] for key in _STATUS if key in status}
    conditions = _select_keys(status.get("conditions"), ("type", "status", "reason", "observedGeneration"))
    sizes["conditions"] = [each for each in conditions if each.get("type") in _CONDITIONS]
    for listed in ("containerStatuses", "initContainerStatuses"):
        statuses = _select_keys(status.get(listed), _CONTAINER_STATUS)
        sizes[listed] = [each for each in statuses if "resources" in each or "allocatedResources" in each]
    return {"metadata": {"name": "pod"}, "spec": wanted, "status": sizes}


def _with_tolerations_and_affinity(pod: Pod, document: Mapping[str, object]) -> Pod:
    """Return the pod with its tolerations and node affinity added.

    Invalid entries are ignored, because the API server would reject them.
    """
    spec = Field(document).get("spec")
    try:
        tolerations = tuple(
            Toleration(*(each.get(key).text() for key in ("key", "operator", "value", "effect")))
            for each in spec.get("tolerations").elements()
        )
        wanted = spec.get("affinity").get("nodeAffinity").get("requiredDuringSchedulingIgnoredDuringExecution")
        terms = (term.get("matchExpressions").elements() for term in wanted.get("nodeSelectorTerms").elements())
        affinity = (
            tuple(
                NodeRequirement(
                    each.get("key").text(),
                    each.get("operator").text(),
                    tuple(value.text() for value in each.get("values").elements()),
                )
                for each in term
            )
            for term in terms
        )
        found = tuple(term for term in affinity if term)
    except FieldError:
        return pod
    return replace(pod, tolerations=tolerations, node_affinity=found) if tolerations or found else pod


def _select_keys(items: object, keys: Iterable[str]) -> list[dict[str, object]]:
    if items is None:
        return []
    if type(items) is not list:
        raise TypeError
    return [{key: each[key] for key in keys if key in each} for each in items]


def as_stored(pod: Pod) -> Pod:
    """Return the pod with the API server's defaults applied. A pod exported from a cluster is returned unchanged."""
    stored = pod
    if not pod.status.phase:
        stored = replace(stored, status=replace(pod.status, phase="Pending"))
    if pod.node_name and not any(each.type == _SCHEDULED for each in pod.status.conditions):
        status = replace(stored.status, conditions=(*pod.status.conditions, PodCondition(_SCHEDULED, "True")))
        stored = replace(stored, status=status)  # so that the scheduler treats it as bound
    parts = [each.resources for each in pod.containers] + ([pod.resources] if pod.resources is not None else [])
    if any(part.limits.keys() - part.requests.keys() for part in parts):
        stored = replace(apply_defaults(stored, pod_level_resources=True), scheduler_name=pod.scheduler_name)
    return stored

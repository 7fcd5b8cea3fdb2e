"""Manifests of workloads that no cluster has made pods of yet: a Job or Deployment as people write it -> its pods.

An object of a cluster has a UID or a status, and its pods are beside it. So it gives none here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from agent.formats.fields import Field
from agent.model.queue import POD_GROUP_ANNOTATION
from agent.policy.pods.kai import PRIORITY_CLASS_LABEL

_KINDS = {("batch/v1", "Job"), ("apps/v1", "Deployment"), ("apps/v1", "StatefulSet"), ("apps/v1", "ReplicaSet")}
_MOST_PODS = 10_000
_TEMPLATE_DEPTH = 8  # a RayJob has its pods seven levels below spec
MIN_MEMBER_ANNOTATION = "kai.scheduler/batch-min-member"  # of a Job
_MAX_TEXT = 4096


def is_workload_manifest(document: Mapping[str, object]) -> bool:
    """Whether a cluster would make pods of it."""
    return (document.get("apiVersion"), document.get("kind")) in _KINDS and _is_new(document)


def _is_new(document: Mapping[str, object]) -> bool:
    metadata = document.get("metadata")
    return isinstance(metadata, Mapping) and not metadata.get("uid") and not document.get("status")


def has_unknown_pods(document: Mapping[str, object]) -> bool:
    """Whether a cluster would make pods of it in a way that is not known here, as of a PyTorchJob."""
    if not _is_new(document):
        return False
    level = [document.get("spec")]
    for _ in range(_TEMPLATE_DEPTH):
        if any(isinstance(each, Mapping) and isinstance(each.get("containers"), list) for each in level):
            return True
        level = [part for each in level for part in _parts(each)]
    return False


def _parts(value: object) -> Iterable[object]:
    return value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()


def pods_of_workload(document: Mapping[str, object]) -> Iterator[dict[str, Any]]:
    """The pods as documents, one job together. Raises FieldError."""
    root = Field(document)
    spec, metadata = root.get("spec"), root.get("metadata")
    template = spec.get("template")
    name = metadata.get("name").text(_MAX_TEXT)
    owned = {key: each.text(_MAX_TEXT) for key, each in metadata.get("labels").entries(_MAX_TEXT)}
    labels = {key: each.text(_MAX_TEXT) for key, each in template.get("metadata").get("labels").entries(_MAX_TEXT)}
    labels |= {
        key: value for key, value in owned.items() if key.startswith("kai.scheduler/") or key == PRIORITY_CLASS_LABEL
    }
    if document.get("kind") == "Deployment" and not template.get("spec").get("priorityClassName").present:
        labels.setdefault(PRIORITY_CLASS_LABEL, "inference")  # as KAI's pod grouper has it
    annotations = {
        key: each.text(_MAX_TEXT) for key, each in template.get("metadata").get("annotations").entries(_MAX_TEXT)
    }
    for key, each in metadata.get("annotations").entries(_MAX_TEXT):
        if key == MIN_MEMBER_ANNOTATION:
            annotations[key] = each.text(_MAX_TEXT)
    about = {
        "namespace": metadata.get("namespace").text(_MAX_TEXT) or "default",
        "labels": labels,
        "annotations": {**annotations, POD_GROUP_ANNOTATION: name},
    }
    for number in range(min(replica_count(spec), _MOST_PODS)):
        pod = {"name": f"{name}-{number}", **about}
        yield {"apiVersion": "v1", "kind": "Pod", "metadata": pod, "spec": template.get("spec").value}


def replica_count(spec: Field) -> int:
    """Return how many pods of a workload run at one time. Raises FieldError."""
    wanted = [spec.get(key).integer() for key in ("replicas", "parallelism", "completions")]
    return min((each for each in wanted if each is not None), default=1)

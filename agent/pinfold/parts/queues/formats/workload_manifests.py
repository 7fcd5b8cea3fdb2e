"""Workload manifests that have not been applied yet, and the pods that their controllers would create.

Workloads exported from a cluster (with a UID or a status) are skipped, because the export includes their pods.
Pod groups are derived in `pinfold.parts.queues.simulator.pod_grouper`.

A workload has `replicas` pods, or `parallelism` (default 1) capped at `completions`, and none if it is suspended or paused. All
pods of a StatefulSet count at once. A manifest of an unsupported kind makes the input incomplete, which is exit status 2.

Source: Kubernetes pkg/apis/batch/v1/defaults.go and the workload controllers.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.pods.formats.workloads.embedded_pods import EmbeddedPod, Level
from pinfold.pods.formats.workloads.operator_pods import find_pods
from pinfold.pods.formats.workloads.pod_templates import (
    decode_replica_count,
    decode_workload_name,
    get_template_owner,
    has_pod_spec,
)
from pinfold.support.parsing.fields import Field

MIN_MEMBER_ANNOTATION = "kai.scheduler/batch-min-member"  # set on the workload, not on its pod template
SKIP_GROUPER_ANNOTATION = "kai.scheduler/skip-podgrouper"  # "true": the user manages the PodGroup
MAX_PODS = 10_000  # per workload

_KINDS = {
    ("batch/v1", "Job"),
    ("batch/v1", "CronJob"),
    ("apps/v1", "Deployment"),
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "ReplicaSet"),
    ("v1", "ReplicationController"),
}
_MAX_TEXT = 4096
_MAX_ENTRIES = 5000
_MIN_MEMBER = re.compile(r"\+?[0-9]{1,9}")
# What controllers append to a workload's name: an ordinal, or random characters after an optional index or hash.
_POD_SUFFIX = re.compile(r"[0-9]+|(?:[0-9a-z]+-)?[bcdfghjklmnpqrstvwxz2456789]{5}")


@dataclass(frozen=True, slots=True)
class Workload:
    """A workload, reduced to the fields that KAI's pod grouper reads. A CronJob is represented by its next Job."""

    kind: str
    api_group: str  # "" is the core group
    namespace: str
    name: str
    labels: Mapping[str, str]
    annotations: Mapping[str, str]  # KAI's only
    pods: tuple[Pod, ...] = ()
    idle: str = ""  # why it has no pods
    generated: bool = False  # named by `generateName`, so another manifest with this name is another workload
    sequential: bool = False  # each pod is created only when the previous one is ready
    truncated: bool = False  # it has more than MAX_PODS pods

    def is_likely_owner_of(self, pod: Pod) -> bool:
        """Return whether a pod appears to belong to this workload.

        Pods are matched by name, because exported objects may have no UIDs.
        """
        if self.generated or pod.namespace != self.namespace or not pod.name.startswith(f"{self.name}-"):
            return False
        suffix = pod.name.removeprefix(f"{self.name}-")
        return pod.annotations.get(POD_GROUP_ANNOTATION) == self.name or _POD_SUFFIX.fullmatch(suffix) is not None


def is_workload_manifest(document: Mapping[str, object]) -> bool:
    """Return whether the document is a supported workload that has not been applied to a cluster yet.

    A Pod counts as a workload if it has `generateName` and no name.
    """
    kind = document.get("apiVersion"), document.get("kind")
    if kind == ("v1", "Pod"):
        metadata = document.get("metadata")
        return isinstance(metadata, Mapping) and "generateName" in metadata and not metadata.get("name")
    return kind in _KINDS and _is_not_yet_applied(document)


def _is_not_yet_applied(document: Mapping[str, object]) -> bool:
    metadata = document.get("metadata")
    return isinstance(metadata, Mapping) and not metadata.get("uid") and not document.get("status")


def has_unknown_pods(document: Mapping[str, object]) -> bool:
    """Return whether the document is a workload of an unsupported kind, such as a PyTorchJob, that is not applied yet."""
    return _is_not_yet_applied(document) and (has_pod_spec(document.get("spec")) or _has_queued_pods(Level(document)))


def _has_queued_pods(root: Level) -> bool:
    """Return whether a custom resource has pods, and it or one of them names a queue."""
    pods = find_pods(root)
    holders = [root, *(Level(found.pod) for found in pods if isinstance(found, EmbeddedPod))]
    return bool(pods) and any(QUEUE_LABEL in holder.get("metadata").get("labels").value for holder in holders)


def decode_workload(document: Mapping[str, object]) -> Workload:
    """Decode a workload manifest, without its pods (see `pods_of_workload`). Raises FieldError if it is invalid."""
    root = Field(document)
    kind, metadata, owner = root.get("kind").text(), root.get("metadata"), get_template_owner(root)
    annotations = owner.get("metadata").get("annotations")
    if (least := annotations.get(MIN_MEMBER_ANNOTATION)).present and parse_min_member(least.text(_MAX_TEXT)) is None:
        raise least.error("must be an integer of 0 or more", hint='write the minimum number of pods, such as "2"')
    name, (count, idle) = decode_workload_name(root), decode_replica_count(root)
    return Workload(
        kind,
        root.get("apiVersion").text().rpartition("/")[0],
        metadata.get("namespace").text(_MAX_TEXT) or "default",
        name,
        _decode_string_map(owner.get("metadata").get("labels")),
        _decode_string_map(annotations, "kai.scheduler/"),
        idle=idle,
        generated=not metadata.get("name").value,
        sequential=kind == "StatefulSet" and root.get("spec").get("podManagementPolicy").text() != "Parallel",
        truncated=count > MAX_PODS and not idle,
    )


def parse_min_member(text: str) -> int | None:
    """Parse the gang size in MIN_MEMBER_ANNOTATION. Return None if it is invalid."""
    return int(text) if _MIN_MEMBER.fullmatch(text) else None


def pods_of_workload(document: Mapping[str, object]) -> Iterator[dict[str, Any]]:
    """Yield a Pod object for each pod that the workload would run at the same time, named NAME-0, NAME-1 and so on.

    Raises FieldError if the manifest is invalid.
    """
    root, workload = Field(document), decode_workload(document)
    if workload.kind == "Pod":
        yield {**document, "metadata": {**dict(_iter_raw_map_entries(root.get("metadata"))), "name": workload.name}}
        return
    template = get_template_owner(root).get("spec")["template"]
    labels, annotations = (
        _decode_string_map(template.get("metadata").get(key), max_value_length=None)
        for key in ("labels", "annotations")
    )
    if QUEUE_LABEL in workload.labels:
        labels[QUEUE_LABEL] = workload.labels[QUEUE_LABEL]
    if workload.annotations.get(SKIP_GROUPER_ANNOTATION) == "true":
        annotations[SKIP_GROUPER_ANNOTATION] = "true"
    if annotations.get(SKIP_GROUPER_ANNOTATION) != "true":  # KAI replaces the annotation of a pod that has an owner
        annotations[POD_GROUP_ANNOTATION] = workload.name
    spec = dict(_iter_raw_map_entries(template["spec"]))
    if claims := list(root.get("spec").get("volumeClaimTemplates").elements(_MAX_ENTRIES)):
        names = (each.get("metadata").get("name").text(_MAX_TEXT) for each in claims)
        volumes = [each.value for each in template["spec"].get("volumes").elements(_MAX_ENTRIES)]
        spec["volumes"] = volumes + [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in names]
    about = {"namespace": workload.namespace, "labels": labels, "annotations": annotations}
    for number in range(0 if workload.idle else min(decode_replica_count(root)[0], MAX_PODS)):
        metadata = {"name": f"{workload.name}-{number}", **about}
        yield {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _iter_raw_map_entries(field: Field) -> Iterator[tuple[str, object]]:
    return ((key, each.value) for key, each in field.entries())


def _decode_string_map(field: Field, key_prefix: str = "", max_value_length: int | None = _MAX_TEXT) -> dict[str, str]:
    return {key: each.text(max_value_length) for key, each in field.entries(_MAX_ENTRIES) if key.startswith(key_prefix)}

"""Reads the workloads of a manifest file: Pods, and every kind with a pod template in the usual place."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from agent.errors import BadInputError
from agent.formats.documents import MAX_BYTES, MAX_NODES, DocumentError, decode_text, read_value, split_documents
from agent.formats.fields import Field, FieldError
from agent.formats.manifests import apply_defaults, decode_manifests
from agent.formats.pods import decode_pod
from agent.formats.queue_pods import QueuePods
from agent.model.pod import Pod, Toleration
from agent.policy.feature_gates import FeatureGates
from agent.policy.pods.validation import require_valid

_MAX_DEPTH = 12  # of a pod template below an object of an unknown kind
# What the DaemonSet controller adds (pkg/controller/daemon/util, AddOrUpdateDaemonPodTolerations).
_DAEMON_TOLERATIONS = tuple(
    Toleration(f"node.kubernetes.io/{name}", "Exists", effect="NoSchedule")
    for name in ("disk-pressure", "memory-pressure", "pid-pressure", "unschedulable")
)


class WorkloadError(BadInputError):
    """A manifest that `fit` cannot use."""

    hint = "correct the manifest"


@dataclass(frozen=True, slots=True)
class Workload:
    """Identical pods that run at the same time."""

    name: str  # such as "deployment/web"
    template: Pod  # without defaults, which depend on a node's feature gates
    replicas: int | None  # None for a DaemonSet: one on every eligible node
    unevaluated: tuple[str, ...] = ()  # the parts of its spec that make any result an estimate

    def pod(self, gates: FeatureGates) -> Pod:
        """Return one pod, as an API server with these gates would store it."""
        return apply_defaults(self.template, gates=gates)


def decode_workloads(data: bytes, source: str, max_bytes: int = MAX_BYTES) -> tuple[Workload, ...]:
    """Read a YAML or JSON file, and skip objects without pods. source: its name, for messages. Raises WorkloadError."""
    found: list[Workload] = []
    try:
        for first_line, text in split_documents(decode_text(data, max_bytes)):
            document = read_value(text, first_line, MAX_NODES * max(1, max_bytes // MAX_BYTES))
            try:
                found += _workloads(Field(document.value))
            except BadInputError as error:
                raise WorkloadError(f"{source}:{document.lines.line}: {error}", hint=error.hint or None) from error
    except DocumentError as error:
        raise WorkloadError(f"{source}:{error.line}: {error.why}") from error
    return tuple(found)


def _workloads(root: Field) -> Iterator[Workload]:
    if not root.present:
        return
    kind = root["kind"].text()
    if kind.endswith("List") and "items" in root:
        for item in root.get("items").elements():
            yield from _workloads(item)
        return
    metadata = root.get("metadata")
    name = f"{kind.lower()}/{metadata.get('name').text() or metadata.get('generateName').text()}"
    owner = (
        root.get("spec").get("jobTemplate").get("spec")
        if kind == "CronJob"
        else root
        if kind == "PodTemplate"
        else root.get("spec")
    )
    if kind == "Pod":
        spec = root["spec"].mapping(lambda value, _: value)
        if metadata.get("uid").present:  # a pod of the cluster: the question is where another one would fit
            spec.pop("nodeName", None)
        yield _workload(name, Field(spec, "spec"), 1)
    elif _is_pod_spec(owner.value, "template", "spec"):
        workload = _workload(name, owner["template"]["spec"], None if kind == "DaemonSet" else _replicas(kind, owner))
        if owner.get("volumeClaimTemplates").value:
            workload = replace(workload, unevaluated=tuple(dict.fromkeys((*workload.unevaluated, "volumes"))))
        yield workload
    elif _has_pod_spec(root.get("spec").value, _MAX_DEPTH):
        raise WorkloadError(
            f"{name}: the pod templates of this kind are not supported", hint="give each of its templates as a Pod"
        )


def _replicas(kind: str, spec: Field) -> int:
    if kind in ("Job", "CronJob") and not spec.get("parallelism").present:
        return 1
    counts = (spec.get(key).integer() for key in ("replicas", "parallelism", "completions"))
    # For a workload that is suspended or scaled to zero, the question is whether its first pod would fit.
    return max(min((each for each in counts if each is not None), default=1), 1)


def _is_pod_spec(value: object, *path: str) -> bool:
    for key in (*path, "containers"):
        value = value.get(key) if isinstance(value, Mapping) else None
    return value is not None


def _has_pod_spec(value: object, depth: int) -> bool:
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return _is_pod_spec(value) or (depth > 0 and any(_has_pod_spec(each, depth - 1) for each in parts))


def _workload(name: str, spec: Field, replicas: int | None) -> Workload:
    document: dict[str, Any] = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "template"}, "spec": spec.value}
    checked = decode_manifests(json.dumps(document).encode(), name)
    try:
        if checked.problems:
            raise FieldError("", checked.problems[0].why, hint=checked.problems[0].hint)
        if not checked.pods[0].pod.containers:
            raise spec.get("containers").error("is missing")
        require_valid(checked.pods[0].pod, pod_level_resources=True)
    except BadInputError as error:
        why = str(error).removeprefix("pod default/template: ")
        raise WorkloadError(
            f"{name}: {why}", hint=WorkloadError.hint if "document" in error.hint else error.hint
        ) from error
    placed = QueuePods().read(document)
    tolerations = (*placed.tolerations, *(_DAEMON_TOLERATIONS if replicas is None else ()))
    template = replace(decode_pod(document), node_affinity=placed.node_affinity, tolerations=tolerations)
    return Workload(name, template, replicas, tuple(_unevaluated(spec)))


def _unevaluated(spec: Field) -> Iterator[str]:
    """Name the scheduling constraints that need other objects than nodes."""
    required, affinity = "requiredDuringSchedulingIgnoredDuringExecution", spec.get("affinity")
    containers = [*spec.get("initContainers").elements(), *spec.get("containers").elements()]
    ports = [port for each in containers for port in each.get("ports").elements()]
    terms = affinity.get("nodeAffinity").get(required).get("nodeSelectorTerms").elements()
    spread = spec.get("topologySpreadConstraints").elements()
    used = {
        "pod affinity": any(affinity.get(key).get(required).value for key in ("podAffinity", "podAntiAffinity")),
        "matchFields": any(each.get("matchFields").value for each in terms),
        "topology spread": any(each.get("whenUnsatisfiable").value == "DoNotSchedule" for each in spread),
        "volumes": any(
            "persistentVolumeClaim" in each or "ephemeral" in each for each in spec.get("volumes").elements()
        ),
        "host ports": any(port.get("hostPort").value or spec.get("hostNetwork").value for port in ports),
        "resource claims": spec.get("resourceClaims").value,
        "runtime class": spec.get("runtimeClassName").value,
    }
    return (name for name, is_used in used.items() if is_used)

"""A file of static pods -> pods: YAML or JSON, several documents, lists. One broken document does not lose the others.

Pods get the defaults that an API server would fill in, and a fingerprint, which tells a resize from any other edit.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fractions import Fraction

from agent.errors import BadInputError
from agent.formats.documents import (
    MAX_BYTES,
    MAX_NODES,
    Document,
    DocumentError,
    Lines,
    Value,
    decode_text,
    read_value,
    split_documents,
)
from agent.formats.pod_fields import is_mistake_in_resources, unknown_fields
from agent.formats.pods import PodError, decode_pod, describe
from agent.formats.safe_text import visible
from agent.model.pod import (
    CPU,
    MEMORY,
    Pod,
    ResourceList,
    ResourceRequirements,
    aggregate,
    is_hugepages,
    is_pod_level_resource,
)
from agent.model.quantity import Quantity
from agent.policy.feature_gates import FeatureGates
from agent.policy.reconcile.observation import DesiredPod

MAX_PODS = 1000  # of one file; a node runs a few hundred at most

_RESIZABLE = (CPU, MEMORY)
_LISTS = ("List", "PodList")
_REQUIREMENTS = ("requests", "limits", "claims")  # the fields of core/v1 ResourceRequirements


class ManifestError(BadInputError):
    """A document, or a pod in it, that cannot be used. `source` and `line` say where it is."""

    hint = "correct that document; the other pods of the file are not affected"

    def __init__(self, source: str, line: int, why: str, *, hint: str | None = None) -> None:
        super().__init__(f"{source}:{line}: {why}", hint=hint)
        self.source = source
        self.line = line
        self.why = why


class OtherKindError(ManifestError):
    """An object that is no pod."""

    hint = "it has no effect here; the pods of the file are not affected"


@dataclass(frozen=True, slots=True)
class Manifests:
    """What a file holds: the pods that can be used, and what is wrong with the rest."""

    pods: tuple[DesiredPod, ...]
    problems: tuple[ManifestError, ...]
    passed_over: tuple[ManifestError, ...] = ()  # objects of other kinds, which a file for kubectl may hold too


def decode_manifests(
    data: bytes,
    source: str,
    *,
    pod_level_resources: bool = True,
    max_bytes: int = MAX_BYTES,
    gates: FeatureGates | None = None,
) -> Manifests:
    """Read a file of pods. source: its name, for messages. pod_level_resources, gates: see `apply_defaults`.

    Nothing is raised: whatever cannot be used is among the problems.
    """
    pods: list[DesiredPod] = []
    problems: list[ManifestError] = []
    names: dict[str, int] = {}
    others: list[ManifestError] = []
    for found in _objects(data, source, max_bytes):
        if isinstance(found, ManifestError):
            (others if isinstance(found, OtherKindError) else problems).append(found)
            continue
        try:
            each = decode_manifest_pod(found, source, gates or FeatureGates(pod_level_resources=pod_level_resources))
            name = each.pod.namespaced_name
            if name in names:
                raise ManifestError(source, each.line, f"pod {name} is in line {names[name]} of this file already")
            if len(pods) == MAX_PODS:
                raise ManifestError(
                    source, each.line, f"pod {name} is one more than the {MAX_PODS} pods a file may have"
                )
        except ManifestError as error:
            problems.append(error)
        else:
            names[name] = each.line
            pods.append(each)
    return Manifests(tuple(pods), tuple(problems), tuple(others))


@dataclass(frozen=True, slots=True)
class PodManifest:
    """A pod's object, from a document of its own, from a list, or made from a workload's template."""

    value: Mapping[str, Value]
    lines: Lines
    kind: str = "pod"  # as messages name its owner
    prefix: str = ""  # the path of a template in its owner, such as "spec.template."

    def error(self, source: str, path: str, why: str, hint: str) -> ManifestError:
        """Return an error about a field of the pod, with its line and its path in the file."""
        prefix = "" if path in ("metadata.name", "metadata.namespace") else self.prefix
        text = f"{self.kind} {describe(self.value)}: {visible(prefix + path)}: {why}"
        return ManifestError(source, self.lines.find(path), text, hint=hint)


def _objects(data: bytes, source: str, max_bytes: int) -> Iterator[PodManifest | ManifestError]:
    try:
        text = decode_text(data, max_bytes)
    except DocumentError as error:
        yield ManifestError(source, error.line, error.why)
        return
    most = MAX_NODES * max(1, max_bytes // MAX_BYTES)  # kubectl writes all pods of a node as one document
    for first_line, part in split_documents(text):
        try:
            document = read_value(part, first_line, most)
        except DocumentError as error:
            yield ManifestError(source, error.line, error.why)
        else:
            yield from _pods_of(document, source)


def _pods_of(document: Document, source: str) -> Iterator[PodManifest | ManifestError]:
    value, lines = document.value, document.lines
    if value is None:
        return
    if not isinstance(value, Mapping):
        yield ManifestError(source, lines.line, "a document must be an object with apiVersion, kind, metadata and spec")
    elif why := wrong_kind(value, (*_LISTS, "Pod")):
        yield _refused(value, source, lines.line, why)
    elif value["kind"] == "Pod":
        yield PodManifest(value, lines)
    else:
        yield from _pods_of_list(value, lines, source)


def _pods_of_list(value: Mapping[str, Value], lines: Lines, source: str) -> Iterator[PodManifest | ManifestError]:
    items = value.get("items")
    if items is not None and not isinstance(items, list):
        yield ManifestError(source, lines.find("items"), "items must be a list")
        return
    for index, item in enumerate(items or ()):
        path = f"items[{index}]"
        if not isinstance(item, Mapping):
            yield ManifestError(source, lines.find(path), f"{path} must be an object")
        # the items of a PodList need not say what they are
        elif value["kind"] == "List" and (why := wrong_kind(item, ("Pod",))):
            yield _refused(item, source, lines.find(path), f"{path}: {why}")
        else:
            yield PodManifest(item, lines.below("items", str(index)))


def _differs(key: str, right: str) -> bool:
    return key != right and key.lower() == right.lower()


def _refused(value: Mapping[str, Value], source: str, line: int, why: str) -> ManifestError:
    kind = value.get("kind")
    if not isinstance(kind, str) or "apiVersion" not in value or kind.lower() in ("pod", *map(str.lower, _LISTS)):
        return ManifestError(source, line, why)
    spec = value.get("spec")
    hint = "pinfold runs single pods: make a Pod of its spec.template"
    return OtherKindError(source, line, why, hint=hint if isinstance(spec, Mapping) and "template" in spec else None)


def wrong_kind(value: Mapping[str, Value], kinds: tuple[str, ...]) -> str:
    """Why an object is none of these core/v1 kinds; "" where it is one."""
    kind, version = value.get("kind"), value.get("apiVersion")
    if kind is None or version is None:
        near = [
            f"{key}: did you mean {right}?" for key in value for right in ("apiVersion", "kind") if _differs(key, right)
        ]
        return "; ".join([f"{describe(value)}: apiVersion and kind are required", *near])
    if kind not in kinds or version != "v1":
        return f"{str(kind)[:80]} of {str(version)[:80]} ({describe(value)}) is not read here, only {', '.join(kinds)} of v1"
    return ""


def decode_manifest_pod(found: PodManifest, source: str, gates: FeatureGates) -> DesiredPod:
    """Return the pod with its defaults, fingerprint and unknown fields. Raises ManifestError."""
    _check_requirements(found, source)
    try:
        pod = decode_pod(found.value)
    except PodError as error:
        raise found.error(source, error.path, error.why, error.hint) from error
    defaulted = apply_defaults(pod, gates=gates)
    findings = unknown_fields(found.value)
    return DesiredPod(defaulted, fingerprint=fingerprint(found.value), line=found.lines.line, findings=findings)


def _check_requirements(found: PodManifest, source: str) -> None:
    """Refuse a misspelt field in `resources`: passed over, it would silently cost a pod its CPUs."""
    for path, resources in _requirements(found.value.get("spec")):
        for key in resources:
            if key not in _REQUIREMENTS and is_mistake_in_resources(key):
                hint = f"the fields of resources are {', '.join(_REQUIREMENTS)}"
                raise found.error(source, f"{path}.{key[:80]}", "there is no such field", hint)


def _requirements(spec: Value) -> Iterator[tuple[str, Mapping[str, Value]]]:
    if not isinstance(spec, Mapping):
        return
    holders: list[tuple[str, Value]] = [("spec", spec)]
    for listed in ("initContainers", "containers"):
        containers = spec.get(listed)
        if isinstance(containers, list):
            holders += [(f"spec.{listed}[{index}]", each) for index, each in enumerate(containers)]
    for path, holder in holders:
        if isinstance(holder, Mapping) and isinstance(resources := holder.get("resources"), Mapping):
            yield f"{path}.resources", resources


def fingerprint(manifest: Mapping[str, Value]) -> str:
    """SHA-256 of a pod manifest without its status and without what in-place resize can change: cpu and memory.

    Two manifests of one pod with the same fingerprint differ by a resize at most; otherwise the pod has to end for the edit.
    The order of keys, comments and the spelling of the file do not matter.
    """
    kept = {key: value for key, value in manifest.items() if key != "status"}
    if isinstance(spec := kept.get("spec"), Mapping):
        kept["spec"] = _spec(spec)
    return hashlib.sha256(json.dumps(kept, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _spec(spec: Mapping[str, Value]) -> Mapping[str, Value]:
    kept = _without_sizes(spec)
    for listed in ("initContainers", "containers"):
        if isinstance(containers := kept.get(listed), list):
            kept[listed] = [_without_sizes(each) if isinstance(each, Mapping) else each for each in containers]
    return kept


def _without_sizes(holder: Mapping[str, Value]) -> dict[str, Value]:
    """A container or pod spec without the sizes in its `resources`; what is left empty is as good as absent."""
    kept = dict(holder)
    resources = kept.pop("resources", None)
    if not isinstance(resources, Mapping):
        return kept if resources is None else {**kept, "resources": resources}
    left: dict[str, Value] = {}
    for key, value in resources.items():
        if isinstance(value, Mapping):
            value = {name: amount for name, amount in value.items() if name not in _RESIZABLE}
        if value:
            left[key] = value
    return {**kept, "resources": left} if left else kept


def apply_defaults(pod: Pod, *, pod_level_resources: bool = True, gates: FeatureGates | None = None) -> Pod:
    """The pod with its defaults. gates: by default those of 1.36, with PodLevelResources set to `pod_level_resources`.

    Source: kubernetes 1.36 pkg/apis/core/v1/defaults.go (SetDefaults_Pod, SetDefaults_ResourceList); pod-level: KEP-2837.

    Amounts finer than a thousandth are rounded up. In a container a limit without a request is the request too. At pod level, in
    this order: a hugepages limit is the sum of the containers'; with any limit set, a missing request of cpu or memory is
    the sum of the containers' requests; a request that is then still missing equals the limit. Twice is the same as once.

    Since 1.37 (pkg/api/pod/util.go, DefaultPodLevelResources) requests are filled in without a limit too, and a missing
    pod-level limit becomes the larger of the request and the containers' limits, if all have one. An empty
    `resources` counts as absent.
    """
    gates = gates or FeatureGates(pod_level_resources=pod_level_resources)
    containers = tuple(
        replace(container, resources=_requests_from_limits(_rounded(container.resources)))
        for container in pod.containers
    )
    pod = replace(
        pod,
        containers=containers,
        overhead=_round_up(pod.overhead),
        scheduler_name=pod.scheduler_name or "default-scheduler",
        restart_policy=pod.restart_policy or "Always",
    )
    if pod.resources is None:
        return pod
    resources = _rounded(pod.resources)
    if not gates.pod_level_resources:
        return replace(pod, resources=resources)
    if not (resources.requests or resources.limits):
        return replace(pod, resources=None if gates.pod_level_resources_fix_qos_class else resources)
    return replace(pod, resources=_pod_level(pod, resources, as_1_37=gates.pod_level_resources_fix_defaulting))


def _requests_from_limits(resources: ResourceRequirements) -> ResourceRequirements:
    return ResourceRequirements({**resources.limits, **resources.requests}, resources.limits)


def _pod_level(pod: Pod, resources: ResourceRequirements, *, as_1_37: bool) -> ResourceRequirements:
    requests, limits = dict(resources.requests), dict(resources.limits)
    of_containers = aggregate((each.kind, each.resources.limits) for each in pod.containers)
    for name, amount in of_containers.items():
        if is_hugepages(name) and name not in requests:
            limits.setdefault(name, amount)
    if limits or as_1_37:
        for name, amount in aggregate((each.kind, each.resources.requests) for each in pod.containers).items():
            if is_pod_level_resource(name) and not is_hugepages(name):
                requests.setdefault(name, amount)
        for name, amount in limits.items():
            if is_pod_level_resource(name):
                requests.setdefault(name, amount)
    for name, request in requests.items() if as_1_37 else ():
        if (
            is_pod_level_resource(name)
            and name in of_containers
            and all(name in each.resources.limits for each in pod.containers)
        ):
            limits.setdefault(name, max(request, of_containers[name], key=lambda amount: amount.number))
    return ResourceRequirements(requests, limits)


def _rounded(resources: ResourceRequirements) -> ResourceRequirements:
    return ResourceRequirements(_round_up(resources.requests), _round_up(resources.limits))


def _round_up(resources: ResourceList) -> ResourceList:
    return {name: Quantity(Fraction(amount.milli_value(), 1000), amount.format) for name, amount in resources.items()}

"""Decodes static pod manifests: YAML or JSON, with multiple documents and Lists.

An invalid document does not affect the others. Each pod gets the defaults that an API server would apply, and a
fingerprint that distinguishes a resize from other edits.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fractions import Fraction

from pinfold.errors import BadInputError
from pinfold.model.eviction import DEFAULT_GRACE_SECONDS
from pinfold.model.pod import (
    CPU,
    MEMORY,
    Pod,
    ResourceList,
    ResourceRequirements,
    aggregate,
    is_hugepages,
    is_pod_level_resource,
)
from pinfold.model.problems import BUG_HINT, UNKNOWN_POD, as_agent_error
from pinfold.model.quantity import Quantity
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.text.safe_text import visible
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.fingerprints import hash_manifest
from pinfold.pods.formats.pods import PodError, decode_pod, describe
from pinfold.pods.lint.fields import is_invalid_resources_key, unknown_fields
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.pods.lint.metadata import UNCHECKED_KEYS, lint_manifest_metadata
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.known_keys import Place
from pinfold.support.parsing.documents import (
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

MAX_PODS = 1000  # per file; a node runs a few hundred at most

_RESIZABLE = (CPU, MEMORY)
_LISTS = ("List", "PodList")
_REQUIREMENTS = ("requests", "limits", "claims")  # the fields of core/v1 ResourceRequirements


class ManifestError(BadInputError):
    """An invalid document or pod in a manifest file. `source` and `line` give its location."""

    hint = "correct that document; the other pods in the file are not affected"
    pod = UNKNOWN_POD  # "namespace/name"

    def __init__(self, source: str, line: int, why: str, *, hint: str | None = None) -> None:
        super().__init__(f"{visible(source)}:{line}: {why}", hint=hint)
        self.source = source
        self.line = line
        self.why = why


class OtherKindError(ManifestError):
    """An object in a manifest file that is not a Pod."""

    hint = "the object is ignored; the pods in the file are not affected"


@dataclass(frozen=True, slots=True)
class Manifests:
    """The valid pods in a manifest file, and the errors for everything else in it."""

    pods: tuple[DesiredPod, ...]
    problems: tuple[ManifestError, ...]
    passed_over: tuple[ManifestError, ...] = ()  # ignored objects of other kinds, common in files for kubectl


def decode_manifests(
    data: bytes,
    source: str,
    *,
    pod_level_resources: bool = True,
    max_bytes: int = MAX_BYTES,
    gates: FeatureGates | None = None,
    queue_label: str = QUEUE_LABEL,
) -> Manifests:
    """Decode the pods in a manifest file. Errors are not raised, but collected in the result's `problems` field.

    source: the file name to use in error messages.
    pod_level_resources: whether the PodLevelResources feature gate is enabled; used only if `gates` is None.
    gates: the feature gates that determine the pods' defaults (see `apply_defaults`).
    queue_label: the label that names a pod's queue, to recognize its misspellings.
    """
    gates = gates or FeatureGates(pod_level_resources=pod_level_resources)
    pods: list[DesiredPod] = []
    problems: list[ManifestError] = []
    names: dict[str, int] = {}
    others: list[ManifestError] = []
    for found in _iter_pod_manifests(data, source, max_bytes):
        if isinstance(found, ManifestError):
            (others if isinstance(found, OtherKindError) else problems).append(found)
            continue
        try:
            each = decode_manifest_pod(found, source, gates, queue_label)
            name = each.pod.namespaced_name
            if name in names:
                raise ManifestError(
                    source, each.line, f"pod {name} is already defined in line {names[name]} of this file"
                )
            if len(pods) == MAX_PODS:
                raise ManifestError(source, each.line, f"pod {name} exceeds the limit of {MAX_PODS} pods per file")
        except ManifestError as error:
            if "/" in (name := describe(found.value)):
                error.pod = name
            problems.append(error)
        else:
            names[name] = each.line
            pods.append(each)
    return Manifests(tuple(pods), tuple(problems), tuple(others))


@dataclass(frozen=True, slots=True)
class PodManifest:
    """An undecoded Pod object from a document, a List or a workload's pod template."""

    value: Mapping[str, Value]
    lines: Lines
    kind: str = "pod"  # the kind of the owning object, for messages
    prefix: str = ""  # the path of a template in its owner, such as "spec.template."
    # the fields that are not below `prefix`: their path in the pod -> their path in the owner
    origins: Mapping[str, str] = frozendict()

    def locate(self, path: str) -> str:
        """Return the path in the owner for the path of a field in the pod."""
        for start in sorted(self.origins, key=len, reverse=True):
            if path == start or path.startswith((f"{start}.", f"{start}[")):
                return self.origins[start] + path.removeprefix(start)
        return self.prefix + path

    @property
    def places(self) -> dict[Place, str]:
        """Where the owner has the pod's labels, annotations and so on."""
        places = {place: self.locate(place) for place in Place}
        if "spec" in self.origins and "metadata" not in self.origins:  # there is no template
            for place, name in ((Place.LABEL, "labels"), (Place.ANNOTATION, "annotations")):
                places[place] = self.origins.get(place, f"the {name} that the controller gives its pods")
        return places

    def error(self, source: str, path: str, message: str, hint: str) -> ManifestError:
        """Return a ManifestError for one field of the pod, including the field's path and line number."""
        located = path if path in ("metadata.name", "metadata.namespace") else self.locate(path)
        text = f"{self.kind} {describe(self.value)}: {visible(located)}: {message}"
        return ManifestError(source, self.lines.find(path), text, hint=hint)


def _iter_pod_manifests(data: bytes, source: str, max_bytes: int) -> Iterator[PodManifest | ManifestError]:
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
            yield from _iter_pods_in_document(document, source)


def _iter_pods_in_document(document: Document, source: str) -> Iterator[PodManifest | ManifestError]:
    value, lines = document.value, document.lines
    if value is None:
        return
    if not isinstance(value, Mapping):
        yield ManifestError(source, lines.line, "a document must be an object with apiVersion, kind, metadata and spec")
    elif why := describe_wrong_kind(value, (*_LISTS, "Pod")):
        yield _make_wrong_kind_error(value, source, lines.line, why)
    elif value["kind"] == "Pod":
        yield PodManifest(value, lines)
    else:
        yield from _iter_pods_in_list(value, lines, source)


def _iter_pods_in_list(
    pod_list: Mapping[str, Value], lines: Lines, source: str
) -> Iterator[PodManifest | ManifestError]:
    items = pod_list.get("items")
    if items is not None and not isinstance(items, list):
        yield ManifestError(source, lines.find("items"), "items must be a list")
        return
    for index, item in enumerate(items or ()):
        path = f"items[{index}]"
        if not isinstance(item, Mapping):
            yield ManifestError(source, lines.find(path), f"{path} must be an object")
        # the items of a PodList may omit apiVersion and kind
        elif pod_list["kind"] == "List" and (why := describe_wrong_kind(item, ("Pod",))):
            yield _make_wrong_kind_error(item, source, lines.find(path), f"{path}: {why}")
        else:
            yield PodManifest(item, lines.get_nested("items", str(index)))


def _differs_only_in_case(key: str, expected_key: str) -> bool:
    return key != expected_key and key.lower() == expected_key.lower()


def _make_wrong_kind_error(document: Mapping[str, Value], source: str, line: int, message: str) -> ManifestError:
    kind = document.get("kind")
    if not isinstance(kind, str) or "apiVersion" not in document or kind.lower() in ("pod", *map(str.lower, _LISTS)):
        return ManifestError(source, line, message)
    spec = document.get("spec")
    hint = "only Pods are accepted here; create a Pod from the object's spec.template"
    return OtherKindError(
        source, line, message, hint=hint if isinstance(spec, Mapping) and "template" in spec else None
    )


def describe_wrong_kind(document: Mapping[str, Value], kinds: tuple[str, ...]) -> str:
    """Return an error message if the object is not one of these core/v1 kinds, otherwise ""."""
    kind, version = document.get("kind"), document.get("apiVersion")
    if kind is None or version is None:
        near = [
            f"{key}: did you mean {right}?"
            for key in document
            for right in ("apiVersion", "kind")
            if _differs_only_in_case(key, right)
        ]
        return "; ".join([f"{describe(document)}: apiVersion and kind are required", *near])
    if kind not in kinds or version != "v1":
        return f"{str(version)[:80]} {str(kind)[:80]} ({describe(document)}) is not supported; expected v1 {', '.join(kinds)}"
    return ""


def decode_manifest_pod(
    manifest: PodManifest, source: str, gates: FeatureGates, queue_label: str = QUEUE_LABEL
) -> DesiredPod:
    """Decode a pod manifest and apply defaults. The result includes the manifest's fingerprint and unknown fields.

    Raises ManifestError if the manifest is invalid.
    """
    _reject_misspelt_resource_fields(manifest, source)
    try:
        pod = decode_pod(manifest.value)
    except PodError as error:
        raise manifest.error(source, error.path, error.why, error.hint) from error
    defaulted = apply_defaults(pod, gates=gates)
    grace_seconds, invalid_grace = _decode_grace_period(manifest.value.get("spec"))
    try:
        ignored_keys = lint_manifest_metadata(manifest.value, manifest.places, queue_label)
        findings = (*unknown_fields(manifest.value), *invalid_grace, *map(escape_finding, ignored_keys))
    except Exception as bug:  # noqa: BLE001 - the pod is pinned without its warnings
        message = f"the pod's keys are not checked: {as_agent_error(bug)}"
        findings = (escape_finding(LintFinding(UNCHECKED_KEYS, LintSeverity.WARNING, "metadata", message, BUG_HINT)),)
    unsized = _without_status_and_sizes(manifest.value)
    return DesiredPod(
        defaulted,
        fingerprint=hash_manifest(unsized),
        manifest=unsized,
        line=manifest.lines.line,
        findings=findings,
        grace_seconds=grace_seconds,
    )


def escape_finding(finding: LintFinding) -> LintFinding:
    """Return a finding that is safe to print, although it quotes the manifest."""
    return replace(
        finding, path=visible(finding.path), message=visible(finding.message), advice=visible(finding.advice)
    )


def _decode_grace_period(spec: Value) -> tuple[int, tuple[LintFinding, ...]]:
    """Return the pod's grace period in seconds, and a warning if the default replaces an invalid value."""
    value = spec.get("terminationGracePeriodSeconds") if isinstance(spec, Mapping) else None
    if value is None:
        return DEFAULT_GRACE_SECONDS, ()
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**63:
        return value, ()
    path, advice = (
        "spec.terminationGracePeriodSeconds",
        f"write a number of seconds; until then, it is {DEFAULT_GRACE_SECONDS}",
    )
    return DEFAULT_GRACE_SECONDS, (
        LintFinding("invalid-grace-period", LintSeverity.WARNING, path, "must be an integer of 0 or more", advice),
    )


def _reject_misspelt_resource_fields(manifest: PodManifest, source: str) -> None:
    """Reject a misspelt field in `resources`. If it were ignored, the pod would silently lose its exclusive CPUs."""
    for path, resources in _iter_resource_requirements(manifest.value.get("spec")):
        for key in resources:
            if key not in _REQUIREMENTS and is_invalid_resources_key(key):
                hint = f"the fields of resources are {', '.join(_REQUIREMENTS)}"
                raise manifest.error(source, f"{path}.{key[:80]}", "unknown field", hint)


def _iter_resource_requirements(spec: Value) -> Iterator[tuple[str, Mapping[str, Value]]]:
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


def _without_status_and_sizes(manifest: Mapping[str, Value]) -> Mapping[str, Value]:
    """Return what the fingerprint covers. Two manifests of a pod with the same result differ at most by a resize."""
    kept = {key: value for key, value in manifest.items() if key != "status"}
    if isinstance(spec := kept.get("spec"), Mapping):
        kept["spec"] = _spec_without_cpu_and_memory(spec)
    return kept


def _spec_without_cpu_and_memory(spec: Mapping[str, Value]) -> Mapping[str, Value]:
    kept = _without_cpu_and_memory(spec)
    for listed in ("initContainers", "containers"):
        if isinstance(containers := kept.get(listed), list):
            kept[listed] = [_without_cpu_and_memory(each) if isinstance(each, Mapping) else each for each in containers]
    return kept


def _without_cpu_and_memory(container_or_pod_spec: Mapping[str, Value]) -> dict[str, Value]:
    """Return a container or pod spec without its cpu and memory amounts. Fields that become empty are removed."""
    kept = dict(container_or_pod_spec)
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
    """Return the pod with the API server's defaults applied. The function is idempotent.

    Amounts are rounded up to thousandths. A container's missing request defaults to its limit. At pod level, in order:
    1. A missing hugepages limit defaults to the sum of the containers' limits.
    2. If any limit is set, a missing cpu or memory request defaults to the sum of the containers' requests.
    3. A request that is still missing defaults to the limit.

    Since 1.37, requests are defaulted even without a limit. If all containers have a limit, a missing pod-level limit
    defaults to the pod-level request or the containers' total limit, whichever is larger. An empty `resources` counts
    as absent.

    gates: the feature gates. If None, the 1.36 defaults are used, with PodLevelResources set to `pod_level_resources`.

    Source: Kubernetes 1.36 pkg/apis/core/v1/defaults.go (SetDefaults_Pod, SetDefaults_ResourceList); KEP-2837;
    Kubernetes 1.37 pkg/api/pod/util.go (DefaultPodLevelResources).
    """
    gates = gates or FeatureGates(pod_level_resources=pod_level_resources)
    containers = tuple(
        replace(container, resources=_default_requests_to_limits(_round_up_requests_and_limits(container.resources)))
        for container in pod.containers
    )
    pod = replace(
        pod,
        containers=containers,
        overhead=_round_up_to_milli(pod.overhead),
        scheduler_name=pod.scheduler_name or "default-scheduler",
        restart_policy=pod.restart_policy or "Always",
    )
    if pod.resources is None:
        return pod
    resources = _round_up_requests_and_limits(pod.resources)
    if not gates.pod_level_resources:
        return replace(pod, resources=resources)
    if not (resources.requests or resources.limits):
        return replace(pod, resources=None if gates.pod_level_resources_fix_qos_class else resources)
    return replace(
        pod,
        resources=_default_pod_level_resources(
            pod, resources, use_1_37_defaulting=gates.pod_level_resources_fix_defaulting
        ),
    )


def _default_requests_to_limits(resources: ResourceRequirements) -> ResourceRequirements:
    return ResourceRequirements({**resources.limits, **resources.requests}, resources.limits)


def _default_pod_level_resources(
    pod: Pod, resources: ResourceRequirements, *, use_1_37_defaulting: bool
) -> ResourceRequirements:
    requests, limits = dict(resources.requests), dict(resources.limits)
    of_containers = aggregate((each.kind, each.resources.limits) for each in pod.containers)
    for name, amount in of_containers.items():
        if is_hugepages(name) and name not in requests:
            limits.setdefault(name, amount)
    if limits or use_1_37_defaulting:
        for name, amount in aggregate((each.kind, each.resources.requests) for each in pod.containers).items():
            if is_pod_level_resource(name) and not is_hugepages(name):
                requests.setdefault(name, amount)
        for name, amount in limits.items():
            if is_pod_level_resource(name):
                requests.setdefault(name, amount)
    for name, request in requests.items() if use_1_37_defaulting else ():
        if (
            is_pod_level_resource(name)
            and name in of_containers
            and all(name in each.resources.limits for each in pod.containers)
        ):
            limits.setdefault(name, max(request, of_containers[name], key=lambda amount: amount.number))
    return ResourceRequirements(requests, limits)


def _round_up_requests_and_limits(resources: ResourceRequirements) -> ResourceRequirements:
    return ResourceRequirements(_round_up_to_milli(resources.requests), _round_up_to_milli(resources.limits))


def _round_up_to_milli(resources: ResourceList) -> ResourceList:
    return {name: Quantity(Fraction(amount.milli_value(), 1000), amount.format) for name, amount in resources.items()}

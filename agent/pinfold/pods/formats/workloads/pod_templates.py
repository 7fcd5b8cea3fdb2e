"""Reads the pods that a manifest file would create: Pods, and the pod templates of built-in workloads and custom resources.

`pinfold explain` and `kubectl pinfold fit` read files with `decode_templates`. The manifests directory takes only Pods
(`pinfold.pods.formats.manifests`). Source: Kubernetes pkg/apis/batch/v1/defaults.go and the workload controllers.
"""

import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.text.safe_text import visible
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.manifests import (
    MAX_PODS,
    ManifestError,
    PodManifest,
    decode_manifest_pod,
    describe_wrong_kind,
    escape_finding,
)
from pinfold.pods.formats.pods import describe
from pinfold.pods.formats.workloads.embedded_pods import EmbeddedPod, Level, UnknownPods, has_amounts
from pinfold.pods.formats.workloads.operator_pods import find_pods
from pinfold.pods.formats.workloads.workload_kinds import (
    KNATIVE,
    count_pods,
    describe_additions,
    describe_other_use,
)
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.pods.lint.metadata import OuterLevel, lint_outer_metadata
from pinfold.policies.feature_gates import FeatureGates
from pinfold.support.parsing.documents import (
    MAX_BYTES,
    MAX_NODES,
    DocumentError,
    DuplicateKeyError,
    Lines,
    Value,
    decode_text,
    read_value,
    split_documents,
)
from pinfold.support.parsing.fields import Field, FieldError

_BUILT_IN = ("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "ReplicationController", "Job", "CronJob")
_HELM_HOOK = "helm.sh/hook"
_MAX_DEPTH = 12  # how deep below `spec` to search for a pod spec; a RayJob needs seven levels
_PLAIN_PATH = "spec.template"
_KNATIVE_FIELDS = ("containerConcurrency", "timeoutSeconds", "responseStartTimeoutSeconds", "idleTimeoutSeconds")
_HINT = "correct the manifest"


class NoPodError(BadInputError):
    """The input contains no pod, which usually means that the wrong file was given."""

    hint = "provide a Pod, or a workload with a pod template, such as a Deployment or a Job"

    def __init__(self, source: str, why: str = "", *, hint: str | None = None) -> None:
        super().__init__(f"{visible(source)}: no pod found" + (f": {why}" if why else ""), hint=hint)


@dataclass(frozen=True, slots=True)
class PodTemplate:
    """A Pod, or the pod template of a workload with its replica count."""

    kind: str
    desired: DesiredPod  # one of the pods, named after the object
    manifest: PodManifest  # the pod as written in the file
    replicas: int | None = 1  # pods that run at the same time; None for a DaemonSet
    idle: str = ""  # why the workload creates no pods now
    hook: str = ""  # the events of a Helm hook
    is_named_pod: bool = False  # a Pod that would update a running pod with the same name
    has_claim_templates: bool = False
    # The other fields are set only for a custom resource.
    part: str = ""  # its path, unless that is `spec.template` and the object has no other pods
    has_siblings: bool = False  # the object has further pods
    replicas_source: str = ""  # the fields that state `replicas`
    other_use: str = ""  # why its pods do not run beside those of later objects
    assumptions: tuple[str, ...] = ()  # how the controller's pods can differ from this one

    @property
    def path(self) -> str:
        """The path of the template in its object; "" for a Pod."""
        return self.manifest.prefix.removesuffix(".")

    @property
    def name(self) -> str:
        """A name that tells it from the other templates of a file, such as "deployment/web"."""
        return f"{self.kind.lower()}/{self.desired.pod.name}" + (f":{self.part}" if self.part else "")

    def list_caveats(self) -> Iterator[str]:
        """Yield what the result for this template does not show."""
        if self.has_siblings and not self.other_use:
            yield "each template's replicas are counted separately, so all pods of this object may not fit together"
        yield from self.assumptions

    def prefix_finding_paths(self, findings: Iterable[LintFinding]) -> list[LintFinding]:
        """Return the lint findings with the template's path, such as "spec.template.", prepended to each field path."""
        return [replace(each, path=self.manifest.locate(each.path)) for each in findings]


@dataclass(frozen=True, slots=True)
class SkippedObject:
    """An object in a manifest file that has no pods, or a part of one whose pods cannot be checked."""

    kind: str
    name: str
    has_pods: bool = False
    error: ManifestError | None = None  # why its pods cannot be checked
    requests_resources: bool = False  # whether it has amounts for those pods


@dataclass(frozen=True, slots=True)
class DecodedTemplateFile:
    """The pod templates and skipped objects of one file."""

    templates: tuple[PodTemplate, ...]
    skipped: tuple[SkippedObject, ...]
    text: str  # only the documents with pods, at their original lines: a chart's CRDs can be megabytes

    @property
    def errors(self) -> list[ManifestError]:
        """Why some pods of the file cannot be checked."""
        return [each.error for each in self.skipped if each.error is not None]

    @property
    def has_unchecked_requests(self) -> bool:
        """Whether the file requests resources for pods that cannot be checked."""
        return any(skipped.requests_resources for skipped in self.skipped)


def decode_templates(
    data: bytes,
    source: str,
    *,
    gates: FeatureGates | None = None,
    max_bytes: int = MAX_BYTES,
    queue_label: str = QUEUE_LABEL,
) -> DecodedTemplateFile:
    """Decode the Pods and workloads in a YAML or JSON file.

    source: the file name, for messages.
    gates: the feature gates that determine pod defaults.
    queue_label: the label that names a pod's queue, to recognize its misspellings.

    Raises ManifestError for the first error, and NoPodError if the file is empty. An error in a custom resource is returned
    in `skipped` instead, because its controller may accept it.
    """
    reader = _TemplateReader(source, gates or FeatureGates(), MAX_NODES * max(1, max_bytes // MAX_BYTES), queue_label)
    kept, line, is_empty = list[str](), 1, True
    try:
        for first_line, text in split_documents(decode_text(data, max_bytes)):
            before, is_empty = len(reader.templates), False
            reader.read_document(text, first_line)
            if len(reader.templates) > before:
                kept.append("\n" * (first_line - line) + ("---" if kept else "") + text)
                line = first_line + len(text.splitlines())
    except DocumentError as error:
        raise ManifestError(source, error.line, error.why, hint=_HINT) from error
    if is_empty:
        raise NoPodError(source, "the input is empty", hint="check that the command that produced the input succeeded")
    return DecodedTemplateFile(tuple(reader.templates), tuple(reader.skipped), "".join(kept))


def describe_skipped_objects(skipped: Sequence[SkippedObject]) -> str:
    """Return one line that names the objects without pods, by kind; "" if there are none."""
    names: dict[str, list[str]] = {}
    for each in skipped:
        if each.error is None:
            names.setdefault(each.kind[:80], []).append(each.name.removeprefix("default/"))
    kinds = [f"{len(names[kind])} {kind} ({', '.join(names[kind])})" for kind in sorted(names)]
    return visible(f"skipped {', '.join(kinds)}") if kinds else ""


def find_unevaluated_constraints(spec: Field) -> Iterator[str]:
    """Yield the scheduling constraints that cannot be evaluated from Node objects alone."""
    required, affinity = "requiredDuringSchedulingIgnoredDuringExecution", spec.get("affinity")
    containers = [*spec.get("initContainers").elements(), *spec.get("containers").elements()]
    ports = [*each.get("ports").elements() for each in containers]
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


class _TemplateReader:
    """A collector for the pod templates of one file."""

    def __init__(self, source: str, gates: FeatureGates, max_values: int, queue_label: str) -> None:
        self.templates: list[PodTemplate] = []
        self.skipped: list[SkippedObject] = []
        self._source = source
        self._gates = gates
        self._max_values = max_values
        self._queue_label = queue_label
        self._pod_lines: dict[str, int] = {}
        self._earlier: dict[tuple[str, str], Level] = {}  # the workloads so far, by kind and name

    def read_document(self, text: str, first_line: int) -> None:
        """Read the pod templates of one YAML or JSON document.

        A duplicate key is an error in a Pod, as it is for static pod manifests. In a workload it is only a warning.
        """
        duplicate = None
        try:
            document = read_value(text, first_line, self._max_values)
        except DuplicateKeyError as error:
            document, duplicate = read_value(text, first_line, self._max_values, allow_duplicate_keys=True), error
        for each in self._find_templates(document.value, document.lines):
            if duplicate is not None and each.is_named_pod:
                raise duplicate
            self._add_template(each if duplicate is None else _with_duplicate_key_warning(each, duplicate))

    def _add_template(self, template: PodTemplate) -> None:
        name, line = template.desired.pod.namespaced_name, template.desired.line
        if template.is_named_pod:
            if name in self._pod_lines:
                raise self._make_manifest_error(
                    line, f"pod {name} is already defined in line {self._pod_lines[name]} of this file"
                )
            self._pod_lines[name] = line
        if len(self.templates) == MAX_PODS:
            raise self._make_manifest_error(line, f"pod {name} exceeds the limit of {MAX_PODS} pods per file")
        self.templates.append(template)

    def _find_templates(self, value: Value, lines: Lines) -> Iterator[PodTemplate]:
        if value is None:
            return
        if not isinstance(value, Mapping):
            raise self._make_manifest_error(
                lines.line, "a document must be an object with apiVersion, kind, metadata and spec"
            )
        kind = str(value.get("kind") or "")
        if _looks_like_pod(value, kind) and (why := describe_wrong_kind(value, ("Pod",))):
            raise self._make_manifest_error(lines.line, why)
        if why := _describe_misspelt_workload_kind(value, kind):
            raise self._make_manifest_error(lines.find("kind"), why)
        if kind.endswith("List") and "items" in value:
            yield from self._find_templates_in_list(value, lines)
        elif "." not in str(value.get("apiVersion")) and kind in ("Pod", "PodTemplate", *_BUILT_IN):
            yield self._decode_built_in(value, lines)
        else:
            yield from self._decode_custom_resource(value, lines)

    def _find_templates_in_list(self, object_list: Mapping[str, Value], lines: Lines) -> Iterator[PodTemplate]:
        items, kind = object_list["items"], str(object_list["kind"]).removesuffix("List")
        if items is not None and not isinstance(items, list):
            raise self._make_manifest_error(lines.find("items"), "items must be a list")
        for index, item in enumerate(items or ()):
            if kind and isinstance(item, Mapping):  # the items of a typed list have no kind of their own
                item = {"apiVersion": object_list.get("apiVersion"), "kind": kind, **item}
            yield from self._find_templates(item, lines.get_nested("items", str(index)))

    def _decode_built_in(self, document: Mapping[str, Value], lines: Lines) -> PodTemplate:
        try:
            template = self._decode_template(document, lines)
        except FieldError as error:
            raise self._locate_error(document, lines, error) from error
        self._earlier[template.kind, template.desired.pod.name] = Level(document)
        return template

    def _locate_error(self, document: Mapping[str, Value], lines: Lines, error: FieldError) -> ManifestError:
        why = f"{str(document['kind']).lower()[:80]} {describe(document)}: {error}"
        return ManifestError(self._source, lines.find(error.path), visible(why), hint=error.hint)

    def _decode_custom_resource(self, document: Mapping[str, Value], lines: Lines) -> Iterator[PodTemplate]:
        root, kind = Level(document), str(document.get("kind") or "without a kind")
        pods = find_pods(root, self._earlier)
        if not pods:
            self.skipped.append(SkippedObject(kind, describe(document)))
        for found in pods:
            try:
                if isinstance(found, UnknownPods):
                    raise FieldError(found.path, found.why, hint=found.hint)
                template = self._decode_embedded_pod(found, document, lines)
            except (FieldError, ManifestError) as error:
                located = self._locate_error(document, lines, error) if isinstance(error, FieldError) else error
                has_requests = found.requests_resources if isinstance(found, UnknownPods) else has_amounts(found.pod)
                self.skipped.append(SkippedObject(kind, describe(document), True, located, has_requests))
            else:
                self._earlier[kind, template.desired.pod.name] = root
                is_plain = len(pods) == 1 and template.path == _PLAIN_PATH
                yield template if is_plain else replace(template, part=template.path, has_siblings=len(pods) > 1)

    def _decode_embedded_pod(self, found: EmbeddedPod, document: Mapping[str, Value], lines: Lines) -> PodTemplate:
        root, level = Field(document), found.level
        kind, replicas = root["kind"].text(), count_pods(found)
        spec, assumptions = _complete_pod_spec(found)
        own_lines = lines.get_nested(*level.keys)
        if found.origins.get("spec") == level.path:
            own_lines = Lines(own_lines.line, {"spec": own_lines})
        pod = _name_after(root, Field({**found.pod, "spec": spec}, level.path))
        origins = {path: visible(origin) for path, origin in found.origins.items()}
        manifest = PodManifest(pod, own_lines, visible(kind.lower()), visible(f"{level.path}."), origins)
        outer_levels = level.list_ancestors()[:-1]
        template = PodTemplate(
            kind,
            decode_manifest_pod(manifest, self._source, self._gates, self._queue_label),
            manifest,
            replicas.count,
            visible(replicas.idle),
            root.get("metadata").get("annotations").get(_HELM_HOOK).text(),
            has_claim_templates=any(outer.value.get("volumeClaimTemplates") for outer in outer_levels),
            replicas_source=visible(replicas.source),
            other_use=describe_other_use(level),
            assumptions=tuple(map(visible, (*found.notes, *assumptions, describe_additions(level)))),
        )
        line = lines.line if level.path == _PLAIN_PATH else own_lines.line
        return self._with_findings_in_owner(template, outer_levels, line, is_built_in=False)

    def _with_findings_in_owner(
        self, template: PodTemplate, levels: Sequence[Level], line: int, *, is_built_in: bool
    ) -> PodTemplate:
        """Give the template's findings their paths in the workload, and add those for the levels around the template."""
        findings = template.prefix_finding_paths(template.desired.findings)
        outer = lint_outer_metadata(
            [OuterLevel(level.path, level.value) for level in levels],
            template.manifest.value,
            template.manifest.places,
            self._queue_label,
            is_built_in=is_built_in,
        )
        reported = {finding.path for finding in findings}  # a pod without a template takes its keys from these levels
        findings += [finding for finding in map(escape_finding, outer) if finding.path not in reported]
        return replace(template, desired=replace(template.desired, line=line, findings=tuple(findings)))

    def _decode_template(self, document: Mapping[str, Value], lines: Lines) -> PodTemplate:
        root = Field(document)
        kind, metadata = root["kind"].text(), root.get("metadata")
        hook = metadata.get("annotations").get(_HELM_HOOK).text()
        if kind == "Pod":
            is_named = bool(metadata.get("name").value)
            named = (
                document
                if is_named
                else {**document, "metadata": {**_as_dict(metadata), "name": decode_workload_name(root)}}
            )
            manifest = PodManifest(named, lines)
            desired = decode_manifest_pod(manifest, self._source, self._gates, self._queue_label)
            return PodTemplate(kind, desired, manifest, hook=hook, is_named_pod=is_named and not hook)
        template = (root if kind == "PodTemplate" else get_template_owner(root)["spec"])["template"]
        pod = _name_after(root, template)
        manifest = PodManifest(
            pod, lines.get_nested(*template.path.split(".")), visible(kind.lower()), f"{template.path}."
        )
        desired = decode_manifest_pod(manifest, self._source, self._gates, self._queue_label)
        if not desired.pod.containers:
            raise template.get("spec").get("containers").error("is missing")
        replicas, idle = (None, "") if kind == "DaemonSet" else decode_replica_count(root)
        claims = bool(root.get("spec").get("volumeClaimTemplates").value)
        found = PodTemplate(kind, desired, manifest, replicas, idle, hook, has_claim_templates=claims)
        levels = [Level(document)]
        for key in template.path.split(".")[:-1]:
            levels.append(levels[-1].get(key))
        return self._with_findings_in_owner(found, levels, lines.line, is_built_in=True)

    def _make_manifest_error(self, line: int, message: str) -> ManifestError:
        return ManifestError(self._source, line, visible(message), hint=_HINT)


def _name_after(workload: Field, template: Field) -> dict[str, Any]:
    """Return the pod for a template, with the name and namespace of its workload."""
    namespace = workload.get("metadata").get("namespace").value
    about = {"name": decode_workload_name(workload), "namespace": namespace, "uid": None}
    return {**_as_dict(template), "metadata": {**_as_dict(template.get("metadata")), **about}}


def _complete_pod_spec(found: EmbeddedPod) -> tuple[dict[str, Any], list[str]]:
    """Return the pod's spec with the container names that its controller would fill in, and a note if it looks like a patch."""
    spec = dict(found.pod["spec"])
    for key in _KNATIVE_FIELDS if found.level.group == KNATIVE else ():
        spec.pop(key, None)
    incomplete = []
    for listed, prefix in (("initContainers", "init"), ("containers", "container")):
        if not isinstance(spec.get(listed), list):
            continue
        spec[listed] = containers = list(spec[listed])
        for index, container in enumerate(containers):
            if isinstance(container, Mapping):
                containers[index] = {**container, "name": container.get("name") or f"{prefix}-{index}"}
                if not container.get("image") and not container.get("resources"):
                    incomplete.append(str(containers[index]["name"])[:80])
    note = f"no image and no resources are set for {', '.join(incomplete[:5])}, so the controller may fill in both"
    return spec, [note] if incomplete else []


def _looks_like_pod(document: Mapping[str, Value], kind: str) -> bool:
    """Return whether an object looks like a Pod whose `kind` is missing or misspelt."""
    if not kind:
        return any(key.lower() in ("spec", "items") for key in document)
    spec = document.get("spec")
    return kind.lower() == "pod" or (
        document.get("apiVersion") == "v1" and isinstance(spec, Mapping) and "containers" in spec
    )


def _describe_misspelt_workload_kind(document: Mapping[str, Value], kind: str) -> str:
    """Return an error message if a workload in a built-in API group has a kind that the group lacks, otherwise ""."""
    version = str(document.get("apiVersion"))
    if "." in version or kind in ("Pod", "PodTemplate", *_BUILT_IN) or not has_pod_spec(document.get("spec")):
        return ""
    known = {each.lower(): each for each in _BUILT_IN}
    near = difflib.get_close_matches(kind[:80].lower(), known, n=1, cutoff=0.8)
    if not near and not version.startswith(("apps/", "batch/")):  # such as OpenShift's v1 DeploymentConfig
        return ""
    advice = f"did you mean {known[near[0]]}?" if near else f"use one of {', '.join(_BUILT_IN)}"
    return f"{describe(document)}: {version[:80]} has no kind {kind[:80]}; {advice}"


def _with_duplicate_key_warning(template: PodTemplate, error: DuplicateKeyError) -> PodTemplate:
    message = f"{error.why}; the last value is used, as Helm does"
    finding = LintFinding(
        "duplicate-key", LintSeverity.WARNING, f"line {error.line}", message, "remove the duplicate key"
    )
    return replace(template, desired=replace(template.desired, findings=(*template.desired.findings, finding)))


def _as_dict(field: Field) -> dict[str, Any]:
    return field.mapping(lambda value, _: value)


def decode_workload_name(workload: Field) -> str:
    """Return an object's `metadata.name`, or else its `generateName` prefix. Raises FieldError if neither is set."""
    metadata = workload.get("metadata")
    name = metadata.get("name").text() or metadata.get("generateName").text().rstrip("-.")
    if not name:
        raise metadata.get("name").error("required", hint="set metadata.name or metadata.generateName")
    return name


def get_template_owner(workload: Field) -> Field:
    """Return the object that has `spec.template`: the workload itself, or the Job of a CronJob."""
    return workload.get("spec").get("jobTemplate") if workload.get("kind").value == "CronJob" else workload


def decode_replica_count(workload: Field) -> tuple[int, str]:
    """Return a workload's replica count and, if it currently creates no pods, the reason.

    Raises FieldError if a field is invalid.
    """
    kind, spec = workload.get("kind").value, get_template_owner(workload).get("spec")
    is_job = kind in ("Job", "CronJob")
    wanted = spec.get("parallelism" if is_job else "replicas")
    bounds = [(_decode_non_negative_int(wanted) if wanted.present else 1, wanted.path)]
    if is_job and (completions := spec.get("completions")).present:
        bounds.append((_decode_non_negative_int(completions), completions.path))
    count, path = min(bounds)
    for switch in (workload.get("spec").get("suspend"), spec.get("suspend")) if is_job else (spec.get("paused"),):
        if switch.boolean():
            return count, f"{switch.path} is true"
    return count, "" if count else f"{path} is 0"


def _decode_non_negative_int(field: Field) -> int:
    if (number := field.integer() or 0) < 0:
        raise field.error("must not be negative")
    return number


def has_pod_spec(value: object) -> bool:
    """Return whether a value contains something that looks like a pod spec."""
    level = [value]
    for _ in range(_MAX_DEPTH):
        if any(isinstance(each, Mapping) and isinstance(each.get("containers"), list) for each in level):
            return True
        level = [*_get_child_values(each) for each in level]
    return False


def _get_child_values(value: object) -> Iterable[object]:
    return value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()

"""Decodes KAI-Scheduler's Queue (scheduling.run.ai/v2) and PodGroup (v2alpha2), and PriorityClass, Pod and Node.

A Queue's memory is written in megabytes (10^6 bytes) and converted to bytes; a negative amount means unlimited.
An omitted number is 0, which is a hard limit. Status amounts are ordinary Kubernetes quantities.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from difflib import get_close_matches
from unicodedata import normalize

from pinfold.errors import AgentError, BadInputError
from pinfold.model.pod import Pod, Taint
from pinfold.model.queue import Preemptibility, PriorityClass
from pinfold.model.text.plurals import join_names
from pinfold.model.text.safe_text import visible
from pinfold.model.versions import ResizeRule, select_rules_version
from pinfold.parts.queues.formats.dra_gpus import CLAIM, SLICE, TEMPLATE, GPUCount, decode_gpu_count
from pinfold.parts.queues.formats.invalid_objects import CHECKED_KINDS, InvalidObject, checked_fields, describe_invalid
from pinfold.parts.queues.formats.kai_settings import KAI_API, SINGLETON, Shard, decode_config, decode_shard
from pinfold.parts.queues.formats.other_schedulers import scheduler_of
from pinfold.parts.queues.formats.queue_pods import QueuePods
from pinfold.parts.queues.formats.queue_usage import USAGE_API, USAGE_KIND, decode_usage
from pinfold.parts.queues.formats.queue_warnings import (
    UNITS,
    ObjectWarning,
    find_doubtful_values,
    find_ignored_keys,
    find_negative_weights,
    find_skipped_object,
)
from pinfold.parts.queues.formats.workload_manifests import (
    MAX_PODS,
    Workload,
    decode_workload,
    has_unknown_pods,
    is_workload_manifest,
    pods_of_workload,
)
from pinfold.parts.queues.values import (
    DEFAULT_QUEUE_PRIORITY,
    MAX_AMOUNT,
    RESOURCES,
    UNLIMITED,
    ClusterNode,
    PodGroup,
    Queue,
    QueueStatus,
    ResourceQuantities,
    Subgroup,
    Topology,
)
from pinfold.pods.formats.resource_lists import decode_reported
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.go_durations import duration

QUEUE_API = "scheduling.run.ai/v2"
POD_GROUP_API = "scheduling.run.ai/v2alpha2"
PRIORITY_CLASS_API = "scheduling.k8s.io/v1"
GPU_MEMORY_LABEL = "nvidia.com/gpu.memory"  # the memory of each of the node's GPUs, in MiB
MEGABYTE = 1_000_000  # the unit of a Queue's memory numbers

_LARGEST = math.nextafter(MAX_AMOUNT, 0)  # a larger number is valid, and means the same
_MAX_DEPTH = 20  # of nested Lists
_PRESSURES = ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable")
_PREEMPTIBILITIES = frozendict({each.value: each for each in Preemptibility})

# annotations of a PodGroup
_DELAY = "kai.scheduler/preemption-delay"
_LAST_EVICTION = "kai.scheduler/last-eviction-timestamp"
_LAST_START = "kai.scheduler/last-start-timestamp"
_STALE = "kai.scheduler/stale-podgroup-timestamp"
_STALE_SECONDS = "kai.scheduler/staleness-grace-period"
_GROUP_ANNOTATIONS = (_DELAY, _LAST_EVICTION, _LAST_START, _STALE, _STALE_SECONDS)


class QueueObjectError(BadInputError):
    """An object that cannot be decoded. The message includes its kind, its name and the invalid field."""

    def __init__(self, kind: str, name: str, error: FieldError, location: str = "") -> None:
        where = f"{location}: " if location else ""  # file and line, if known
        subject = kind if kind == USAGE_KIND and not name else f"{kind} {name or 'without a name'}"
        super().__init__(f"{where}{visible(subject)}: {error}", hint=error.hint)
        self.error = error
        self.kind = kind
        self.name = name
        self.key = re.split(r"[.\[\]]+", error.path.rstrip("]"))[-1]  # the name of the invalid field


@dataclass(frozen=True, slots=True)
class QueueObjects:
    """The queue-related objects decoded from a set of documents."""

    queues: tuple[Queue, ...] = ()
    pod_groups: tuple[PodGroup, ...] = ()
    priority_classes: tuple[PriorityClass, ...] = ()
    pods: tuple[Pod, ...] = ()
    nodes: tuple[ClusterNode, ...] = ()
    problems: tuple[AgentError, ...] = ()  # one error per invalid object
    unknown_keys: tuple[ObjectWarning, ...] = ()  # ignored keys and values in the `spec` of otherwise valid objects
    others: tuple[str, ...] = ()  # notes about ignored objects, such as other schedulers' queues
    settings: Mapping[str, object] = frozendict()  # from KAI's Config, by KAI's names
    shards: tuple[Shard, ...] = ()  # KAI's SchedulingShards
    topologies: tuple[Topology, ...] = ()
    gaps: tuple[str, ...] = ()  # missing input that makes results incomplete
    usage: Mapping[str, ResourceQuantities] = frozendict()  # from QueueUsage, by queue name
    workloads: tuple[Workload, ...] = ()  # manifests; their pods are in `pods` too
    kind_defaults: Mapping[str, str] = frozendict()  # `data.types` of ConfigMaps, by "namespace/name"
    invalid: tuple[InvalidObject, ...] = ()  # those of `problems` that a resize check may depend on
    warnings: tuple[ObjectWarning, ...] = ()  # other likely mistakes; unlike `unknown_keys`, they change no exit status
    # the files that define each Queue and PodGroup, by kind and name
    files: Mapping[tuple[str, str], tuple[str, ...]] = frozendict()
    gpu_counts: tuple[GPUCount, ...] = ()  # of ResourceSlices and claims


def may_have_rejected(objects: QueueObjects, kind: str) -> bool:
    """Return whether an invalid object has this kind, or one that cannot be read. The input then needs no further objects."""
    for problem in objects.problems:
        if isinstance(problem, QueueObjectError) and (problem.kind in (kind, "object") or problem.key == "kind"):
            return True
    return False


def decode_objects(documents: Iterable[object]) -> QueueObjects:
    """Decode every Queue, PodGroup, PriorityClass, Pod, Node and KAI setting, including those inside Lists.

    A workload that has not been applied to a cluster is expanded into its pods. An invalid object does not affect the
    others. Kinds that are unrelated to queues are ignored.
    """
    collector = _ObjectCollector()
    for item in _flatten_lists(documents):
        try:
            collector.add(_require_kubernetes_object(item))
        except AgentError as error:
            collector.problems.append(error)
            if isinstance(item, Mapping) and (found := describe_invalid_object(item)) is not None:
                collector.invalid.append(found)
    return collector.result()


def describe_invalid_object(document: Mapping[str, object]) -> InvalidObject | None:
    """Return what a resize check can use of an object that cannot be decoded; None if it does not depend on that kind."""
    kinds = {each.lower(): each for each in CHECKED_KINDS}
    if not (similar := get_close_matches(str(document.get("kind")).lower(), kinds, 1, 0.8)):
        return None
    found, reduced = describe_invalid(kinds[similar[0]], document), checked_fields(document)
    try:
        usable = (
            _decode_kai_config(reduced) if document.get("kind") == "Config" else _decode_by_kind(reduced, QueuePods())
        )
    except AgentError:
        return found
    return found if isinstance(usable, ClusterNode | Topology | Shard) else replace(found, usable=usable)


def with_usable_parts(objects: QueueObjects) -> QueueObjects:
    """Return the objects together with the parts of the invalid ones that a resize check uses."""
    usable = [each.usable for each in objects.invalid if each.usable is not None]
    parts = QueueObjects(
        tuple(each for each in usable if isinstance(each, Queue)),
        tuple(each for each in usable if isinstance(each, PodGroup)),
        tuple(each for each in usable if isinstance(each, PriorityClass)),
        tuple(each for each in usable if isinstance(each, Pod)),
        settings={**each for each in usable if isinstance(each, Mapping)},
    )
    return joined([objects, parts]) if usable else objects


def _require_kubernetes_object(item: object) -> Mapping[str, object]:
    """Return the item if it is a Kubernetes object. Raises BadInputError otherwise."""
    if not isinstance(item, Mapping):
        raise _NotAnObjectError(item)
    for key in ("apiVersion", "kind"):
        if not isinstance(value := item.get(key), str | None):
            raise QueueObjectError(
                "object", _get_display_name(item), FieldError(key, f"must be a string, not {value!r:.40}")
            )
    return item


class _ObjectCollector:
    """A collector that decodes objects and groups them by kind."""

    def __init__(self) -> None:
        self.problems: list[AgentError] = []
        self.invalid: list[InvalidObject] = []
        self._found: list[object] = []
        self._unknown_keys: list[ObjectWarning] = []
        self._warnings: list[ObjectWarning] = []
        self._others: dict[tuple[str, str], list[str]] = {}  # names by kind and scheduler
        self._configs: dict[str, Mapping[str, object]] = {}
        self._gaps: list[str] = []
        self._notes: list[str] = []
        self._workloads: list[Workload] = []
        self._kind_defaults: dict[str, str] = {}
        self._usage_by_queue: dict[str, ResourceQuantities] = {}
        self._reader = QueuePods()

    def add(self, item: Mapping[str, object]) -> None:
        """Decode one Kubernetes object and store the result. Raises AgentError if it is invalid."""
        if item.get("kind") == "Config" and _has_kai_api_version(item):
            self._configs[_get_display_name(item)] = _decode_kai_config(item)
        elif item.get("kind") == USAGE_KIND:
            self._usage_by_queue |= _decode_queue_usage(item)
        elif item.get("kind") in (SLICE, CLAIM, TEMPLATE) and str(item.get("apiVersion")).startswith(
            "resource.k8s.io/"
        ):
            try:
                self._found.append(decode_gpu_count(Field(item)))
            except FieldError as error:
                raise QueueObjectError(str(item["kind"]), _get_display_name(item), error) from error
        elif is_workload_manifest(item):
            self._workloads.append(_decode_workload_with_pods(item, self._reader))
        elif (item.get("apiVersion"), item.get("kind")) == ("v1", "ConfigMap"):
            self._kind_defaults |= _extract_workload_defaults(item)
        elif (value := _decode_by_kind(item, self._reader)) is not None:
            self._found.append(value)
            self._check_valid_object(item, value)
        elif scheduler := scheduler_of(item):
            self._others.setdefault((str(item.get("kind")), scheduler), []).append(_get_display_name(item))
        elif item.get("apiVersion") == "v1" and item.get("kind") in ("LimitRange", "ResourceQuota"):
            self._notes.append(
                f"{item['kind']} {visible(_get_display_name(item))} is ignored: this kind is not supported"
            )
        elif has_unknown_pods(item):
            kind, name = visible(str(item.get("kind"))), visible(_get_display_name(item))
            self._gaps.append(
                f"the pods of {kind} {name} cannot be derived from its manifest; add the pods to the input"
            )
        else:
            _reject_misspelt_kind(item)
            self._warnings += find_skipped_object(item, _get_display_name(item), _CHECKED_APIS)

    def _check_valid_object(self, document: Mapping[str, object], decoded: object) -> None:
        if isinstance(decoded, Shard):
            self._unknown_keys += (ObjectWarning("SchedulingShard", decoded.name, *each) for each in decoded.remarks)
        if isinstance(decoded, Queue | PodGroup | PriorityClass):
            for path, warning in find_ignored_keys(document, str(document["kind"]), decoded.name):
                (self._unknown_keys if path[0] == "spec" else self._warnings).append(warning)
        if isinstance(decoded, Queue):
            self._unknown_keys += find_negative_weights(document, decoded.name)
            self._warnings += find_doubtful_values(document, decoded.name)
        if isinstance(decoded, PodGroup):
            self._unknown_keys += _find_unknown_preemptibility(document, decoded)

    def result(self) -> QueueObjects:
        listed = self._filter_by_kind(Pod)
        workloads = tuple(each for each in self._workloads if not any(map(each.is_likely_owner_of, listed)))
        truncated = (
            f"{each.kind} {visible(each.name)}: only its first {MAX_PODS} pods are counted"
            for each in workloads
            if each.truncated
        )
        return QueueObjects(
            queues=self._filter_by_kind(Queue),
            pod_groups=self._filter_by_kind(PodGroup),
            priority_classes=self._filter_by_kind(PriorityClass),
            pods=(*listed, *(pod for each in workloads for pod in each.pods)),
            nodes=self._filter_by_kind(ClusterNode),
            problems=tuple(self.problems),
            unknown_keys=tuple(self._unknown_keys),
            others=(
                *(_describe_other_scheduler_objects(*key, names) for key, names in self._others.items()),
                *self._notes,
            ),
            settings=self._configs.get(SINGLETON) or next(iter(self._configs.values()), {}),
            shards=self._filter_by_kind(Shard),
            gaps=(*self._gaps, *truncated),
            topologies=self._filter_by_kind(Topology),
            usage=self._usage_by_queue,
            workloads=workloads,
            kind_defaults=self._kind_defaults,
            invalid=tuple(self.invalid),
            warnings=tuple(self._warnings),
            gpu_counts=self._filter_by_kind(GPUCount),
        )

    def _filter_by_kind[T](self, kind: type[T]) -> tuple[T, ...]:
        return tuple(each for each in self._found if isinstance(each, kind))


def joined(parts: Sequence[QueueObjects]) -> QueueObjects:
    """Merge several QueueObjects collections into one."""
    files: dict[tuple[str, str], tuple[str, ...]] = {}
    for part in parts:
        for key, names in part.files.items():
            files[key] = (*files.get(key, ()), *names)
    return QueueObjects(
        tuple(*part.queues for part in parts),
        tuple(*part.pod_groups for part in parts),
        tuple(*part.priority_classes for part in parts),
        tuple(*part.pods for part in parts),
        tuple(*part.nodes for part in parts),
        tuple(*part.problems for part in parts),
        tuple(*part.unknown_keys for part in parts),
        tuple(*part.others for part in parts),
        {**part.settings for part in parts},
        tuple(*part.shards for part in parts),
        tuple(*part.topologies for part in parts),
        tuple(*part.gaps for part in parts),
        {**part.usage for part in parts},
        tuple(*part.workloads for part in parts),
        {**part.kind_defaults for part in parts},
        tuple(*part.invalid for part in parts),
        tuple(*part.warnings for part in parts),
        files,
        gpu_counts=tuple(*part.gpu_counts for part in parts),
    )


def add_file_name_to_errors(objects: QueueObjects, file_name: str) -> QueueObjects:
    """Return the objects with the file name added to the message of each error and warning, and to `files`."""
    problems = (
        QueueObjectError(each.kind, each.name, each.error, file_name)
        if isinstance(each, QueueObjectError)
        else BadInputError(f"{file_name}: {each}", hint=each.hint)
        for each in objects.problems
    )
    return replace(
        record_file_name(objects, file_name),
        problems=tuple(problems),
        unknown_keys=tuple(replace(key, text=f"{file_name}: {key}") for key in objects.unknown_keys),
        warnings=tuple(replace(warning, text=f"{file_name}: {warning}") for warning in objects.warnings),
    )


def record_file_name(objects: QueueObjects, file_name: str) -> QueueObjects:
    """Return the objects of one file with their `files`."""
    names = [("Queue", queue.name) for queue in objects.queues]
    names += [("PodGroup", group.name) for group in objects.pod_groups]
    names += [(invalid.kind, invalid.name) for invalid in objects.invalid]
    return replace(objects, files=dict.fromkeys(names, (file_name,)))


def _decode_workload_with_pods(document: Mapping[str, object], pod_decoder: QueuePods) -> Workload:
    """Decode a workload manifest, including the pods that its controller would create."""
    try:
        return replace(decode_workload(document), pods=tuple(map(pod_decoder.read, pods_of_workload(document))))
    except FieldError as error:
        raise QueueObjectError(str(document.get("kind")), _get_display_name(document), error) from error


def _extract_workload_defaults(config_map: Mapping[str, object]) -> dict[str, str]:
    """Return `{"namespace/name": data.types}` for a ConfigMap, or an empty dict if it has no `data.types`.

    `data.types` holds the defaults that KAI's pod grouper applies to each workload kind. The text is returned unparsed,
    because it is needed only if KAI's Config refers to this ConfigMap.
    """
    data, metadata = config_map.get("data"), config_map.get("metadata")
    if not (isinstance(data, Mapping) and isinstance(metadata, Mapping) and isinstance(data.get("types"), str)):
        return {}
    return {f"{metadata.get('namespace') or 'default'}/{_get_display_name(config_map)}": data["types"]}


class _NotAnObjectError(BadInputError):
    """The input contains a value that is not a Kubernetes object."""

    hint = "provide the output of kubectl get -o yaml or -o json"

    def __init__(self, value: object) -> None:
        super().__init__(f"{visible(str(value))[:80]!r} is not a Kubernetes object")


def _describe_other_scheduler_objects(kind: str, scheduler: str, names: Sequence[str]) -> str:
    """Return a message saying that these objects are ignored because they belong to another scheduler."""
    if len(names) == 1:
        return f"{kind} {visible(names[0])} belongs to {scheduler} and is ignored"
    return f"{kind} {join_names(list(map(visible, names)))} belong to {scheduler} and are ignored"


_KINDS = frozendict(
    {
        "Queue": QUEUE_API,
        "PodGroup": POD_GROUP_API,
        "PriorityClass": PRIORITY_CLASS_API,
        "Pod": "v1",
        "Node": "v1",
        "SchedulingShard": KAI_API,
        USAGE_KIND: USAGE_API,
    }
)
_CHECKED_APIS = frozendict({kind: _KINDS[kind] for kind in ("Queue", "PodGroup", "PriorityClass")})


def _reject_misspelt_kind(document: Mapping[str, object]) -> None:
    """Raise QueueObjectError if the object looks like a supported one with a misspelt kind or apiVersion."""
    kind, version = str(document.get("kind") or ""), str(document.get("apiVersion") or "")
    plain, spec = normalize("NFKC", kind).strip(), document.get("spec")
    right = {each.lower(): each for each in _KINDS}.get(plain.lower().removesuffix("s"))
    group = version.partition("/")[0]
    if right is None and (group in {each.partition("/")[0] for each in _KINDS.values()} or not version):
        right = next(iter(get_close_matches(plain, _KINDS, 1, 0.8)), None)
    if not kind and ("spec" in document or "metadata" in document):
        raise QueueObjectError("object", _get_display_name(document), FieldError("kind", "is missing"))
    if right is None and version == "v1" and isinstance(spec, Mapping) and isinstance(spec.get("containers"), list):
        right = "Pod"
    if right is None:
        return
    if right != kind:
        error = FieldError("kind", f"{kind} is not supported; did you mean {right}?", hint=f"set kind to {right}")
        raise QueueObjectError(kind, _get_display_name(document), error)
    if group in (_KINDS[right].partition("/")[0], ""):
        error = FieldError(
            "apiVersion",
            f"{version} is not supported" if version else "is missing",
            hint=f"set apiVersion to {_KINDS[right]}",
        )
        raise QueueObjectError(kind, _get_display_name(document), error)


def _has_kai_api_version(document: Mapping[str, object]) -> bool:
    return str(document.get("apiVersion", "")).startswith("kai.scheduler/")


def _decode_kai_config(document: Mapping[str, object]) -> Mapping[str, object]:
    try:
        return decode_config(Field(document).get("spec"))
    except FieldError as error:
        raise QueueObjectError("Config", _get_display_name(document), error) from error


def _decode_queue_usage(document: Mapping[str, object]) -> Mapping[str, ResourceQuantities]:
    try:
        return decode_usage(document)
    except FieldError as error:
        raise QueueObjectError(USAGE_KIND, _get_display_name(document), error) from error


def _decode_shard_object(document: Mapping[str, object]) -> Shard:
    try:
        root = Field(document)
        return decode_shard(_decode_object_name(root), root.get("spec"))
    except FieldError as error:
        raise QueueObjectError("SchedulingShard", _get_display_name(document), error) from error


def _find_unknown_preemptibility(document: Mapping[str, object], group: PodGroup) -> Iterator[ObjectWarning]:
    said = Field(document.get("spec")).get("preemptibility").text()
    if said and group.preemptibility is Preemptibility.UNSET:
        text = f"PodGroup {group.name}: preemptibility {visible(said)[:40]!r} is unknown; falling back to the priority class"
        yield ObjectWarning("PodGroup", group.name, "preemptibility", f"{text}; write preemptible or non-preemptible")


def _flatten_lists(documents: Iterable[object]) -> Iterator[object]:
    """Yield the objects in the documents in order, flattening Lists."""
    open_: list[Iterator[object]] = [iter(documents)]
    while open_:
        for document in open_[-1]:
            inside = _iter_list_items(document)
            if inside is None:
                yield document
            elif len(open_) <= _MAX_DEPTH:
                open_.append(inside)
                break
        else:
            open_.pop()


def _iter_list_items(document: object) -> Iterator[object] | None:
    """Return the items of a List, or None if the document is not a List.

    The items of a typed list, such as QueueList, inherit its kind and apiVersion.
    """
    if document is None:
        return iter(())
    if isinstance(document, list):
        return iter(document)
    if not isinstance(document, Mapping) or not str(document.get("kind") or "List").endswith("List"):
        return None
    items = document.get("items")
    if not isinstance(items, list):
        return iter(()) if items is None and "items" in document else None
    inherited = {"apiVersion": document.get("apiVersion"), "kind": str(document.get("kind", "")).removesuffix("List")}
    if not inherited["kind"]:
        return iter(items)
    return ({**inherited, **item} if isinstance(item, Mapping) else item for item in items)


def _decode_by_kind(
    document: Mapping[str, object], pod_decoder: QueuePods
) -> Queue | PodGroup | PriorityClass | Pod | ClusterNode | Topology | Shard | None:
    match document.get("apiVersion"), document.get("kind"):
        case (str(version), "Queue") if version.startswith("scheduling.run.ai/"):
            return decode_queue(document)
        case (str(version), "PodGroup") if version.startswith("scheduling.run.ai/"):
            return decode_pod_group(document)
        case (str(version), "PriorityClass") if version.startswith("scheduling.k8s.io/"):
            return decode_priority_class(document)
        case ("v1", "Pod"):
            return pod_decoder.read(document)
        case ("v1", "Node"):
            return decode_node(document)
        case (str(version), "Topology") if version.startswith(("kai.scheduler/", "kueue.x-k8s.io/")):
            return _decode_topology(document)
        case (str(version), "SchedulingShard") if version.startswith("kai.scheduler/"):
            return _decode_shard_object(document)
        case _:
            return None


def decode_queue(document: Mapping[str, object]) -> Queue:
    """Decode a Queue. Raises QueueObjectError for a wrong type, an invalid number or an unsupported version."""
    try:
        root = _require_api_version(document, QUEUE_API)
        spec, resources = root.get("spec"), root.get("spec").get("resources")
        priority = spec.get("priority").wide_integer()
        return Queue(
            name=_decode_object_name(root),
            parent=visible(spec.get("parentQueue").text()),
            priority=DEFAULT_QUEUE_PRIORITY if priority is None else priority,
            created=_decode_creation_time(root.get("metadata").get("creationTimestamp")),
            deserved=_decode_quota_or_limit(resources, "quota"),
            limit=_decode_quota_or_limit(resources, "limit"),
            over_quota_weight=_decode_weights(resources),
            has_resources=resources.present,
            display_name=visible(spec.get("displayName").text()),
            status=_decode_queue_status(root.get("status")),
            preempt_min_runtime=duration(spec.get("preemptMinRuntime").text()),
            reclaim_min_runtime=duration(spec.get("reclaimMinRuntime").text()),
            unset_limits=frozenset(each for each in RESOURCES if not resources.get(each).get("limit").present),
            labels=_decode_labels(root),
        )
    except FieldError as error:
        raise QueueObjectError("Queue", _get_display_name(document), error) from error


def decode_pod_group(document: Mapping[str, object]) -> PodGroup:
    """Decode a PodGroup. As in KAI-Scheduler, an unknown `preemptibility` is treated as unset.

    Raises QueueObjectError if the object is invalid.
    """
    try:
        root = _require_api_version(document, POD_GROUP_API)
        spec = root.get("spec")
        metadata, preemptibility = root.get("metadata"), spec.get("preemptibility").text()
        annotations = {
            key: each.text() for key, each in _select_map_entries(metadata.get("annotations"), _GROUP_ANNOTATIONS)
        }
        created, least = _decode_creation_time(metadata.get("creationTimestamp")), spec.get("minMember").integer()
        subgroups = tuple(map(_decode_subgroup, spec.get("subGroups").elements()))
        grace_period = annotations.get(_STALE_SECONDS, "") or spec.get("stalenessGracePeriod").text()
        delay = duration(annotations.get(_DELAY, "") or spec.get("preemptionDelay").text()) or 0.0
        constraint = spec.get("topologyConstraint")
        return PodGroup(
            namespace=metadata.get("namespace").text() or "default",
            name=_decode_object_name(root),
            queue=spec.get("queue").text(),
            priority_class=spec.get("priorityClassName").text(),
            preemptibility=_PREEMPTIBILITIES.get(preemptibility, Preemptibility.UNSET),
            min_member=least if least is not None and least >= 0 else 0 if subgroups else 1,
            created=created,
            backed_off=_find_last_failed_node_pool(root),
            delayed_until=max(created, parse_rfc3339_time(annotations.get(_LAST_EVICTION, "")) or 0.0) + delay
            if delay > 0
            else 0.0,
            started=parse_rfc3339_time(annotations.get(_LAST_START, "")),
            topology=constraint.get("topology").text(),
            topology_level=constraint.get("requiredTopologyLevel").text(),
            preferred_level=constraint.get("preferredTopologyLevel").text(),
            subgroups=subgroups,
            min_subgroups=spec.get("minSubGroup").integer(),
            min_non_preemptible=spec.get("minNonPreemptible").integer(),
            stale_since=parse_rfc3339_time(annotations.get(_STALE, "")),
            stale_seconds=-1.0 if grace_period.startswith("-") else duration(grace_period),
            labels=_decode_labels(root),
        )
    except FieldError as error:
        raise QueueObjectError("PodGroup", _get_display_name(document), error) from error


def _decode_topology(document: Mapping[str, object]) -> Topology:
    try:
        root = Field(document)
        levels = root.get("spec").get("levels").elements()
        names = ((each.get("nodeLabel").text(), each.get("alias").text()) for each in levels)
        return Topology(_decode_object_name(root), tuple(names))
    except FieldError as error:
        raise QueueObjectError("Topology", _get_display_name(document), error) from error


def _decode_subgroup(field: Field) -> Subgroup:
    return Subgroup(
        field.get("name").text(),
        field.get("parent").text(),
        field.get("minMember").integer(),
        field.get("minSubGroup").integer(),
        field.get("minNonPreemptible").integer(),
        field.get("topologyConstraint").get("topology").text(),
        field.get("topologyConstraint").get("requiredTopologyLevel").text(),
        field.get("topologyConstraint").get("preferredTopologyLevel").text(),
    )


def _find_last_failed_node_pool(root: Field) -> str:
    """Return the node pool in which a pod group last failed to schedule.

    Return "" if the pod group has no such failure, or if its `schedulingBackoff` is not 1.
    """
    if root.get("spec").get("schedulingBackoff").integer() != 1:
        return ""
    failures = root.get("status").get("schedulingConditions").elements()
    found = [(each.get("transitionID").text(), each.get("nodePool").text()) for each in failures]
    numbered = [(int(number), pool) for number, pool in found if number.isascii() and number.isdecimal()]
    return max(numbered)[1] or "default" if numbered else ""


def _select_map_entries(field: Field, keys: Iterable[str]) -> Iterator[tuple[str, Field]]:
    """Yield only the map entries with these keys. This avoids decoding other annotations, which can be large."""
    return ((key, each) for key in keys if field.present and (each := field.get(key)).present)


def parse_rfc3339_time(text: str) -> float | None:
    """Parse an RFC 3339 time into Unix seconds. Return None if it is invalid."""
    try:
        found = datetime.fromisoformat(text) if text else None
    except ValueError:
        return None
    return None if found is None else (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()


def decode_priority_class(document: Mapping[str, object]) -> PriorityClass:
    """Decode a PriorityClass. Raises QueueObjectError if it is invalid."""
    try:
        root = Field(document)
        value = root.get("value").integer()
        if value is None:
            raise root.get("value").error("required")
        return PriorityClass(_decode_object_name(root), value, bool(root.get("globalDefault").boolean()))
    except FieldError as error:
        raise QueueObjectError("PriorityClass", _get_display_name(document), error) from error


def decode_node(document: Mapping[str, object]) -> ClusterNode:
    """Decode a Node. As in KAI-Scheduler, the GPU memory label is ignored unless it is a number.

    Raises QueueObjectError if the object is invalid.
    """
    try:
        root = Field(document)
        labels = root.get("metadata").get("labels")
        memory = labels.get(GPU_MEMORY_LABEL).value
        info = root.get("status").get("nodeInfo").value
        version = info.get("kubeletVersion") if isinstance(info, Mapping) else ""
        return ClusterNode(
            _decode_object_name(root),
            decode_reported(root.get("status").get("allocatable")),
            int(memory)
            if isinstance(memory, str) and memory.isascii() and memory.isdigit() and len(memory) < 10
            else None,
            _get_unschedulable_reason(root),
            _decode_labels(root),
            tuple(
                Taint(*(each.get(key).text() for key in ("key", "value", "effect")))
                for each in root.get("spec").get("taints").elements()
            ),
            ResizeRule.of(select_rules_version(str(version))),
        )
    except FieldError as error:
        raise QueueObjectError("Node", _get_display_name(document), error) from error


def _get_unschedulable_reason(node: Field) -> str:
    """Return why the node is unschedulable, or "". As in KAI-Scheduler, a missing condition counts as healthy."""
    if node.get("spec").get("unschedulable").boolean():
        return "the node is cordoned"
    for each in node.get("status").get("conditions").elements():
        kind, status = each.get("type").text(), each.get("status").text()
        if kind == "Ready" and status != "True":
            return "the node is not ready"
        if kind in _PRESSURES and status != "False":
            return f"the node has {kind}"
    return ""


def _require_api_version(document: Mapping[str, object], api_version: str) -> Field:
    root = Field(document)
    if (found := root.get("apiVersion").text()) not in ("", api_version):
        raise root.get("apiVersion").error(f"{found} is not supported", hint=f"set apiVersion to {api_version}")
    return root


def _decode_object_name(root: Field) -> str:
    field = root.get("metadata").get("name")
    if not (name := field.text()):
        raise field.error("required")
    if visible(name) != name:  # control characters affect terminals, and lone surrogates cannot be encoded
        raise field.error("has control characters", hint="use only lower case letters, digits, '-' and '.'")
    return name


def _decode_labels(root: Field) -> Mapping[str, str]:
    return {key: each.text() for key, each in root.get("metadata").get("labels").entries()}


def _get_display_name(document: object) -> str:
    metadata = document.get("metadata") if isinstance(document, Mapping) else None
    name = metadata.get("name") or metadata.get("generateName") if isinstance(metadata, Mapping) else None
    return name[:253] if isinstance(name, str) else ""


def _decode_quota_or_limit(resources: Field, field_name: str) -> ResourceQuantities:
    """Decode a Queue's quotas or limits for CPU, memory and GPU, and convert them to KAI-Scheduler's units."""
    cpu, memory, gpu = (
        _decode_number(resources.get(resource).get(field_name), f" of {UNITS[resource]}") for resource in RESOURCES
    )
    return ResourceQuantities(cpu, min(max(UNLIMITED, memory * MEGABYTE), _LARGEST), gpu)


def _decode_weights(resources: Field) -> ResourceQuantities:
    """Decode a Queue's over-quota weights. KAI-Scheduler's CRD accepts a negative weight, which counts as 0."""
    weights = (_decode_number(resources.get(resource).get("overQuotaWeight")) for resource in RESOURCES)
    return ResourceQuantities(*(max(each, 0.0) for each in weights))


def _decode_number(field: Field, unit: str = "") -> float:
    value = field.value
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise field.error(f"must be a number, not {value!r:.60}", hint=f"write a plain number{unit}, -1 for unlimited")
    if isinstance(value, float) and not math.isfinite(value):
        raise field.error(f"{value!r:.60} is out of range", hint="write a finite number, -1 for unlimited")
    return float(min(max(value, -_LARGEST), _LARGEST))


def _decode_creation_time(field: Field) -> int:
    """Parse a creation timestamp into Unix seconds, or return 0 if it is absent."""
    if not (text := field.text()):
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise field.error(
            f"{text[:60]!r} is not a valid time", hint="use RFC 3339, such as 2026-08-01T12:00:00Z"
        ) from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())


def _decode_queue_status(status: Field) -> QueueStatus:
    return QueueStatus(
        allocated=decode_reported(status.get("allocated")),
        allocated_non_preemptible=decode_reported(status.get("allocatedNonPreemptible")),
        requested=decode_reported(status.get("requested")),
    )

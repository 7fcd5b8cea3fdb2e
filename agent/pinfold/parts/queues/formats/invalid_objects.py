"""Describes a queue-related object that cannot be decoded, and reduces one to the fields that a resize check uses.

An invalid field that the check does not use, such as a weight, must not disable the check. For any other invalid object, the
accountant needs to know which queues it could affect (`pinfold.parts.queues.accounting.unchecked`).
"""

from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, PriorityClass
from pinfold.parts.queues.values import PodGroup, Queue

# The fields to keep. None keeps a whole value, and a selection also applies to each element of a list.
type _Selection = Mapping[str, _Selection | None]


def _keys(*names: str) -> dict[str, _Selection | None]:
    return dict.fromkeys(names)


_BOUNDS = frozendict({each: _keys("quota", "limit") for each in ("cpu", "memory")})
_CONTAINER = _keys("name", "resources", "restartPolicy")
_CONTAINER_STATUS = _keys("name", "resources", "allocatedResources")
_CHECKED: Mapping[str, _Selection] = frozendict(
    Queue={"spec": {"parentQueue": None, "resources": _BOUNDS}},
    PodGroup={"spec": _keys("queue", "priorityClassName", "preemptibility")},
    PriorityClass=_keys("value", "globalDefault"),
    Config={"spec": {"global": _keys("schedulerName", "queueLabelKey"), "admission": _keys("inPlacePodResize")}},
    Pod={
        "spec": {
            **_keys("nodeName", "schedulerName", "resources", "overhead"),
            **dict.fromkeys(("containers", "initContainers"), _CONTAINER),
        },
        "status": {
            **_keys("phase", "allocatedResources", "resources", "observedGeneration"),
            "conditions": _keys("type", "status", "reason", "observedGeneration"),
            **dict.fromkeys(("containerStatuses", "initContainerStatuses"), _CONTAINER_STATUS),
        },
    },
)
CHECKED_KINDS = tuple(_CHECKED)


@dataclass(frozen=True, slots=True)
class InvalidObject:
    """What can still be read of an object that cannot be decoded, or of a kind that cannot be listed."""

    kind: str
    namespace: str = ""
    name: str = ""
    # the object without the fields that a resize check does not use, if that is valid; for a Config, its settings
    usable: Queue | PodGroup | PriorityClass | Pod | Mapping[str, object] | None = None
    # A Queue's parent, a PodGroup's queue, or a pod's PodGroup. It is "" if there is none, and None if it cannot be read.
    owner: str | None = None
    # labels, scheduler, is_placed: for a pod. It is placed if it is bound to a node and has not finished.
    labels: Mapping[str, str] = frozendict()
    scheduler: str = ""
    is_placed: bool = True


def describe_invalid(kind: str, document: Mapping[str, object]) -> InvalidObject:
    """Return what can be read of an invalid object, without its `usable` part."""
    owners = {"Queue": ("spec", "parentQueue"), "PodGroup": ("spec", "queue")}
    has_finished = _text_at(document, "status", "phase") in ("Succeeded", "Failed")
    return InvalidObject(
        kind,
        _text_at(document, "metadata", "namespace") or "default",
        _text_at(document, "metadata", "name") or "",
        owner=_text_at(document, *owners.get(kind, ("metadata", "annotations", POD_GROUP_ANNOTATION))),
        labels=_string_entries(document.get("metadata"), "labels"),
        scheduler=_text_at(document, "spec", "schedulerName") or "",
        is_placed=not has_finished and _text_at(document, "spec", "nodeName") != "",
    )


def checked_fields(document: Mapping[str, object]) -> Mapping[str, object]:
    """Return a copy of an object with only the fields that a resize check uses. A document without a kind is a pod."""
    kind, metadata = str(document.get("kind") or "Pod"), document.get("metadata")
    kept = _select(metadata, _keys("name", "namespace", "uid", "generation"))
    if isinstance(kept, dict):
        kept["labels"] = _string_entries(metadata, "labels")
        kept["annotations"] = _string_entries(metadata, "annotations")
        if _text_at(metadata, "annotations", POD_GROUP_ANNOTATION) is None and kind == "Pod":
            return document
    selection = {**_keys("apiVersion", "kind"), **_CHECKED.get(kind, {})}
    return {**{key: _select(document[key], selection[key]) for key in selection.keys() & document}, "metadata": kept}


def _select(value: object, selection: _Selection | None) -> object:
    if selection is not None and isinstance(value, list):
        return [_select(each, selection) if isinstance(each, Mapping) else each for each in value]
    if selection is not None and isinstance(value, Mapping):
        return {key: _select(value[key], part) for key, part in selection.items() if key in value}
    return value


def _text_at(value: object, *path: str) -> str | None:
    """Return the string at a path: "" if it is absent, and None if it or one of its parents has the wrong type."""
    for key in path:
        if not isinstance(value, Mapping | None):
            return None
        value = None if value is None else value.get(key)
    return "" if value is None else value if isinstance(value, str) else None


def _string_entries(metadata: object, name: str) -> dict[str, str]:
    found = metadata.get(name) if isinstance(metadata, Mapping) else None
    entries = found.items() if isinstance(found, Mapping) else ()
    return {key: text for key, text in entries if isinstance(key, str) and isinstance(text, str)}

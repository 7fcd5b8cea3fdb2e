"""Finds the likely mistakes in a queue-related object that can be decoded: ignored keys, and numbers in the wrong unit.

A warning never rejects an object. The checks that compare several objects are in `pinfold.parts.queues.accounting.mistakes`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache

from pinfold.model.text.safe_text import visible
from pinfold.model.text.spelling import find_similar
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, ResourceName
from pinfold.support.parsing.go_durations import duration

UNITS = frozendict({ResourceName.CPU: "millicores", ResourceName.MEMORY: "megabytes", ResourceName.GPU: "devices"})
_MEGABYTES_PER_GIB = 2**30 / 1e6
_LOOKS_LIKE_BYTES = 2**28  # 256Mi in bytes, but 268 TB in megabytes
_QUARTER = 250  # 250, 500 and 750 millicores or megabytes may well be meant


class BoundsEffect(Enum):
    """What a mistake in a Queue means for the checks against its limits and quotas."""

    NONE = auto()
    DOUBTFUL = auto()  # a bound may be missing, but the Queue may also be meant as it is
    UNKNOWN = auto()  # a key that holds bounds is ignored, so pods cannot be checked


@dataclass(frozen=True, slots=True)
class ObjectWarning:
    """Something in an object that is ignored, or that probably does not mean what its author intended."""

    kind: str
    name: str  # the object's name
    key: str
    text: str  # the warning to show, with the remedy
    is_problem: bool = True  # False if correct input can cause it; `status` and the alerts then omit it
    effect: BoundsEffect = BoundsEffect.NONE

    def __str__(self) -> str:
        return self.text


# The known keys of an object. None stands for a value whose content is not checked.
type _Schema = Mapping[str, _Schema | None]
type _Path = tuple[str, ...]


def _keys(names: str) -> dict[str, _Schema | None]:
    return dict.fromkeys(names.split())


_METADATA = _keys(
    "name namespace labels annotations creationTimestamp uid resourceVersion generation generateName selfLink "
    "deletionTimestamp deletionGracePeriodSeconds ownerReferences finalizers managedFields"
)
_OBJECT: _Schema = frozendict(_keys("apiVersion kind status"), metadata=_METADATA)
_SCHEMAS: Mapping[str, _Schema] = frozendict(
    Queue={
        **_OBJECT,
        "spec": {
            **_keys("displayName parentQueue priority preemptMinRuntime reclaimMinRuntime"),
            "resources": {str(resource): _keys("quota limit overQuotaWeight") for resource in RESOURCES},
        },
    },
    PodGroup={
        **_OBJECT,
        "spec": _keys(
            "markUnschedulable minMember minNonPreemptible minSubGroup preemptibility preemptionDelay priorityClassName "
            "queue schedulingBackoff stalenessGracePeriod subGroups topologyConstraint"
        ),
    },
    PriorityClass={**_OBJECT, **_keys("value globalDefault description preemptionPolicy")},
)
_NEWER_FIELDS = (("spec", "consolidationMinRuntime"),)  # of a Queue after 0.18; they are ignored with a note
_HOLD_BOUNDS = (("spec",), ("spec", "resources"), ("spec", "parentQueue"))  # without another key, a bound is 0


def find_ignored_keys(document: Mapping[str, object], kind: str, name: str) -> Iterator[tuple[_Path, ObjectWarning]]:
    """Yield the path of each unknown key of a Queue, PodGroup or PriorityClass, with its warning.

    An API server drops the keys that it does not know. An unknown key of an exported object is therefore a field of a
    newer version, unless it resembles a field that the object lacks, as it does after an edit by hand.
    """
    is_strict = kind == "Queue" and not _is_exported(document)
    for path in _list_unknown_paths(document, _SCHEMAS[kind], ()):
        places = _find_intended_paths(kind, path, 0.6 if is_strict else 0.75)  # one wrong letter in `spec`
        lacking = [place for place in places if _value_at(document, place) is None]
        has_similar_sibling = any(place[:-1] == path[:-1] for place in places)
        is_worth_a_note = path[0] == "spec" and (kind == "Queue" or has_similar_sibling)
        if not (is_strict or lacking or is_worth_a_note):
            continue
        is_problem = (is_strict or bool(lacking)) and path not in _NEWER_FIELDS
        advice = _advise_on_key(kind, path, lacking or places) if is_problem else "it is ignored"
        text = f"{kind} {name}: {visible('.'.join(path))[:120]} is not a {kind} field; {advice}"
        loses_bounds = kind == "Queue" and any(place in _HOLD_BOUNDS for place in lacking)
        effect = BoundsEffect.UNKNOWN if loses_bounds else BoundsEffect.NONE
        yield path, ObjectWarning(kind, name, path[-1], text, is_problem, effect)


def _is_exported(document: Mapping[str, object]) -> bool:
    """Return whether an object comes from an API server."""
    return any(_value_at(document, ("metadata", key)) for key in ("uid", "resourceVersion"))


def _list_unknown_paths(value: object, schema: _Schema, path: _Path) -> Iterator[_Path]:
    for key, inner in value.items() if isinstance(value, Mapping) else ():
        if key not in schema:
            yield (*path, str(key))
        elif (inner_schema := schema[key]) is not None:
            yield from _list_unknown_paths(inner, inner_schema, (*path, key))


def _list_known_paths(schema: _Schema, path: _Path = ()) -> Iterator[_Path]:
    for key, inner in schema.items():
        yield (*path, key)
        yield from _list_known_paths(inner or {}, (*path, key))


@lru_cache(maxsize=1000)  # thousands of objects may have the same keys
def _find_intended_paths(kind: str, path: _Path, cutoff: float) -> tuple[_Path, ...]:
    """Return where an unknown key may belong: the same key at another level, or else a similar one beside it."""
    known = list(_list_known_paths(_SCHEMAS[kind]))
    if elsewhere := tuple(place for place in known if place[-1] == path[-1]):
        return elsewhere
    siblings = tuple(place[-1] for place in known if place[:-1] == path[:-1])
    similar = find_similar(path[-1], siblings, cutoff)
    return ((*path[:-1], similar),) if similar else ()


def _advise_on_key(kind: str, path: _Path, places: list[_Path] | tuple[_Path, ...]) -> str:
    if not places:
        siblings = (place[-1] for place in _list_known_paths(_SCHEMAS[kind]) if place[:-1] == path[:-1])
        return f"remove it, or use one of {', '.join(siblings)}"
    if places[0][:-1] == path[:-1]:
        return f"did you mean {places[0][-1]}?"
    return f"move it to {' or '.join('.'.join(place) for place in places)}"


def _value_at(value: object, path: _Path) -> object:
    for key in path:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def find_doubtful_values(document: Mapping[str, object], name: str) -> Iterator[ObjectWarning]:
    """Yield a warning for each value of a valid Queue that probably has another effect than its author expects."""

    def warn(path: str, why: str, is_problem: bool = True, effect: BoundsEffect = BoundsEffect.NONE) -> ObjectWarning:
        return ObjectWarning("Queue", name, path.rpartition(".")[2], f"Queue {name}: {path}{why}", is_problem, effect)

    if _value_at(document, ("spec", "resources")) is None:
        why = " is missing, so the queue limits no resize or manifest pod; add it, with -1 for no quota or limit"
        yield warn("spec.resources", why, effect=BoundsEffect.DOUBTFUL)
    for key in ("preemptMinRuntime", "reclaimMinRuntime"):
        if (text := _value_at(document, ("spec", key))) and duration(str(text)) is None:
            yield warn(f"spec.{key}", f": {visible(str(text))[:40]!r} is ignored; write a duration such as 10m")
    for resource in RESOURCES:
        path = f"spec.resources.{resource}"
        quota, limit = (_number_at(document, resource, key) for key in ("quota", "limit"))
        for key, amount in (("quota", quota), ("limit", limit)):
            if amount is not None and amount < 0 and amount != UNLIMITED:
                why = f": {amount} is negative; write -1 for no {key}, or a positive number"
                yield warn(f"{path}.{key}", why, effect=BoundsEffect.DOUBTFUL)
            elif amount is not None and (why := _describe_wrong_unit(resource, amount)):
                yield warn(f"{path}.{key}", why, is_problem=amount % _QUARTER != 0 or amount >= _LOOKS_LIKE_BYTES)
        if quota is None and limit:
            why = " is not set, which counts as 0; set it to 0, to an amount, or to -1 for no quota"
            yield warn(f"{path}.quota", why, is_problem=not _is_exported(document))  # common for best-effort queues
        elif quota is not None and limit is not None and 0 <= limit < quota:
            yield warn(f"{path}.limit", f": {limit} is below the quota of {quota}; raise the limit, or lower the quota")


def _number_at(document: Mapping[str, object], resource: ResourceName, key: str) -> float | None:
    value = _value_at(document, ("spec", "resources", resource, key))
    return value if isinstance(value, int | float) else None


def _describe_wrong_unit(resource: ResourceName, amount: float) -> str:
    if resource is ResourceName.CPU and 0 < amount < 1000:
        return f": {amount} is in millicores, and so less than one CPU; for {amount} CPUs, write {amount * 1000:.0f}"
    if resource is ResourceName.MEMORY and 0 < amount < 1000:
        return f": {amount} is in megabytes; for {amount} GiB, write {amount * _MEGABYTES_PER_GIB:.0f}"
    if resource is ResourceName.MEMORY and _LOOKS_LIKE_BYTES <= amount < 2**63:
        return f": {amount} is in megabytes; for {amount} bytes, write {amount / 1e6:.0f}"
    return ""


def find_negative_weights(document: Mapping[str, object], name: str) -> Iterator[ObjectWarning]:
    """Yield a warning for each negative weight of a valid Queue."""
    key = "overQuotaWeight"
    for resource in RESOURCES:
        if (weight := _number_at(document, resource, key)) is not None and weight < 0:
            text = f"Queue {name}: spec.resources.{resource}.{key}: {weight} is negative, and counts as 0"
            yield ObjectWarning("Queue", name, key, f"{text}; write 0 or more")


def find_skipped_object(
    document: Mapping[str, object], name: str, api_versions: Mapping[str, str]
) -> Iterator[ObjectWarning]:
    """Yield a warning if a document of no supported kind was probably meant to be one of `api_versions`, by kind."""
    kind, version = (visible(str(document.get(key) or ""))[:80] for key in ("kind", "apiVersion"))
    if not kind:
        yield ObjectWarning("", "", "kind", "a document without a kind is ignored; complete it, or remove it")
        return
    meant = find_similar(kind, tuple(api_versions), 0.7)
    if any(_value_at(document, ("spec", "resources", resource, "quota")) is not None for resource in RESOURCES):
        meant = "Queue"
    elif meant and not find_similar(version, (api_versions[meant],), 0.7):
        return  # another product has a kind of that name
    if meant:
        text = f"{kind} {visible(name)} of {version} is ignored; set kind to {meant} and apiVersion to {api_versions[meant]}"
        yield ObjectWarning(kind, name, "apiVersion" if kind == meant else "kind", text)

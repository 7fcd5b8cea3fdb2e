"""Finds labels and annotations that have no effect: a key that resembles one of pinfold's, or is in the wrong place.

No finding is an error, because the pod runs without the key. The input is the undecoded object, so that the pod sources can check
a pod before they drop the keys that the agent does not read.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from pinfold.model.pod import CPU_PREFERENCES, HIDE_HYPERTHREADS, LOAD_BALANCING, PREFER_ISOLATED
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.model.text.spelling import is_similar
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.policies.pods.known_keys import (
    NODE_POOL_LABEL,
    SCHEDULER_NAME_FIELD,
    TOLERATE_MISSING,
    UNPLACED,
    WRITTEN_KEYS,
    KnownKey,
    Place,
    find_meant_key,
    has_own_prefix,
)
lazy from pinfold.pods.lint.resources import lint_preemptibility

UNKNOWN_KEY, MISPLACED_KEY, INVALID_VALUE = "unknown-key", "misplaced-key", "invalid-value"
UNCHECKED_KEYS = "unchecked-keys"
METADATA_RULES = frozenset({UNKNOWN_KEY, MISPLACED_KEY, INVALID_VALUE, UNCHECKED_KEYS})
MAX_KEYS = 200  # per map; further keys are not checked
_MAX_QUOTED = 80
_QUALIFIED_NAME = re.compile(
    r"([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?[a-z0-9]([-\w.]{0,61}[a-z0-9])?", re.ASCII | re.IGNORECASE
)
_SYNTAX_ADVICE = "write `KEY: VALUE` with a space after the colon, and quote a value that is empty or contains a comma"
_VALUES = frozendict(
    {
        UNPLACED: ("share", "wait"),
        TOLERATE_MISSING: ("true", "false"),
        PREFER_ISOLATED: ("true", "false"),
        LOAD_BALANCING: ("disable", "enable"),
    }
)
# `requested_preferences` rejects an annotation with one of these prefixes that it does not know
_REJECTED_PREFIXES = (CPU_PREFERENCES[:-1], HIDE_HYPERTHREADS)
_SCHEDULERS = frozendict(
    {
        "pinfold": ("pinfold", "pinfold-scheduler", "pinfold.dev", "pinfold-extender"),
        "kai-scheduler": ("kai-scheduler", "kai"),
    }
)
_SCHEDULERS_WITHOUT_POD_GROUPS = ("default-scheduler", "pinfold")
_MAP_NAMES = ("labels", "annotations", "podLabels", "podAnnotations", "metadata")


@dataclass(frozen=True, slots=True)
class OuterLevel:
    """An object around a pod template, such as the workload, its `spec`, or a CronJob's `jobTemplate`."""

    path: str  # "" for the workload
    value: Mapping[str, Any]


def is_problem(finding: LintFinding) -> bool:
    """Return whether a finding is severe enough to be a problem of the agent. A note never is."""
    return finding.severity is not LintSeverity.NOTE


def lint_metadata(pod: Mapping[str, Any], queue_label: str = QUEUE_LABEL) -> list[LintFinding]:
    """Return the findings for a Pod object that an API server has accepted: its labels, annotations and resource names."""
    checker = _KeyChecker(pod, queue_label)
    return [*checker.check_pod_metadata(), *checker.check_resource_names()]


def lint_manifest_metadata(
    pod: Mapping[str, Any], places: Mapping[Place, str], queue_label: str = QUEUE_LABEL
) -> list[LintFinding]:
    """Like `lint_metadata`, for a manifest. Also checks what selects a node, and keys outside of the labels and annotations.

    places: the path of each place in the manifest, for the advice. The paths of the findings are relative to the pod.
    """
    checker = _KeyChecker(pod, queue_label, places)
    findings = [*checker.check_pod_metadata(), *checker.check_resource_names(), *checker.check_scheduling()]
    findings += checker.check_stray_keys("", pod, skipped=("metadata",))
    findings += checker.check_stray_keys("metadata", checker.metadata, skipped=("labels", "annotations"))
    findings += checker.check_stray_keys("spec", checker.spec)
    for path, container in checker.list_containers():
        findings += checker.check_stray_keys(path, container)
    return findings


def lint_outer_metadata(
    levels: Iterable[OuterLevel],
    pod: Mapping[str, Any],
    places: Mapping[Place, str],
    queue_label: str = QUEUE_LABEL,
    *,
    is_built_in: bool,
) -> list[LintFinding]:
    """Return the findings for keys that are set around a pod template instead of in it.

    places: the path of each place in the workload.
    is_built_in: the workload's controller is known to copy nothing to its pods.
    """
    checker = _KeyChecker(pod, queue_label, places, is_built_in=is_built_in)
    findings: list[LintFinding] = []
    for level in levels:
        metadata_path = _join(level.path, "metadata")
        metadata = _get_map(level.value, "metadata")
        findings += checker.check_workload_metadata(metadata_path, metadata)
        findings += checker.check_stray_keys(metadata_path, metadata, skipped=("labels", "annotations"))
        findings += checker.check_stray_keys(level.path, level.value, skipped=("metadata",))
        scheduler = level.value.get(SCHEDULER_NAME_FIELD)
        if is_built_in and scheduler not in (None, checker.spec.get(SCHEDULER_NAME_FIELD)):
            advice = f"move it to {places[Place.SPEC]}.{SCHEDULER_NAME_FIELD}"
            path = _join(level.path, SCHEDULER_NAME_FIELD)
            findings.append(LintFinding(MISPLACED_KEY, LintSeverity.WARNING, path, "it has no effect here", advice))
    return findings


class _KeyChecker:
    """Checks keys against the places of one pod in which they would have an effect."""

    def __init__(
        self,
        pod: Mapping[str, Any],
        queue_label: str,
        places: Mapping[Place, str] | None = None,
        *,
        is_built_in: bool = True,
    ) -> None:
        self.metadata = _get_map(pod, "metadata")
        self.spec = _get_map(pod, "spec")
        self._queue_label = queue_label
        self._places = places or {}
        self._is_built_in = is_built_in
        self._maps = {
            Place.LABEL: _get_map(self.metadata, "labels"),
            Place.ANNOTATION: _get_map(self.metadata, "annotations"),
            Place.NODE_SELECTOR: _get_map(self.spec, "nodeSelector"),
            Place.SPEC: self.spec,
        }

    def list_containers(self) -> Iterator[tuple[str, Mapping[str, Any]]]:
        for listed in ("initContainers", "containers"):
            containers = self.spec.get(listed)
            for index, container in enumerate(containers[:MAX_KEYS] if isinstance(containers, list) else ()):
                if isinstance(container, dict):
                    yield f"spec.{listed}[{index}]", container

    def check_pod_metadata(self) -> Iterator[LintFinding]:
        for place in (Place.LABEL, Place.ANNOTATION):
            for key, value in _list_entries(self._maps[place]):
                path = _index(place, key)
                if value is None:
                    yield _warn(INVALID_VALUE, path, "the key has no value", _SYNTAX_ADVICE)
                elif findings := list(self._check_entry(place, key, value)):
                    yield from findings
                elif not _QUALIFIED_NAME.fullmatch(key):
                    yield _warn(UNKNOWN_KEY, path, "this is not a valid Kubernetes key", _SYNTAX_ADVICE)
            if len(self._maps[place]) > MAX_KEYS:
                message = f"only the first {MAX_KEYS} keys were checked for mistakes"
                yield LintFinding(UNCHECKED_KEYS, LintSeverity.WARNING, place, message, "check the others yourself")

    def _check_entry(self, place: Place, key: str, value: object) -> Iterator[LintFinding]:
        if key in WRITTEN_KEYS or (place is Place.ANNOTATION and key.startswith(_REJECTED_PREFIXES)):
            return
        meant = find_meant_key(key, self._queue_label)
        if meant is None:
            yield from self._check_unknown_key(place, key)
        elif (meant.key, meant.place) != (key, place):
            yield from self._report(place, key, value, meant)
        elif value == "" and key in (self._queue_label, POD_GROUP_ANNOTATION):
            yield _warn(
                INVALID_VALUE, _index(place, key), "an empty value names no queue", "set a name, or remove the key"
            )
        else:
            yield from self._check_value(_index(place, key), key, value)

    def check_workload_metadata(self, metadata_path: str, metadata: Mapping[str, Any]) -> Iterator[LintFinding]:
        scheduler = self.spec.get(SCHEDULER_NAME_FIELD)
        # KAI-Scheduler, under any name, reads some keys from the pod's owner. An operator can choose the scheduler itself.
        may_use_kai = scheduler not in _SCHEDULERS_WITHOUT_POD_GROUPS if scheduler else not self._is_built_in
        for place, name in ((Place.LABEL, "labels"), (Place.ANNOTATION, "annotations")):
            path = f"{metadata_path}.{name}"
            for key, value in _list_entries(_get_map(metadata, name)):
                if key in WRITTEN_KEYS:
                    continue
                meant = find_meant_key(key, self._queue_label)
                if meant is None:
                    if has_own_prefix(key):
                        yield from self._check_unknown_key(path, key)
                elif not (meant.on_workload and may_use_kai):
                    yield from self._report(path, key, value, meant)
                elif (meant.key, meant.place) == (key, place):
                    yield from lint_preemptibility({key: str(value)}, path)
                    if not scheduler:
                        message = "only KAI-Scheduler reads the key here, and the template names no scheduler"
                        for finding in self._report(path, key, value, meant):
                            yield replace(finding, severity=LintSeverity.NOTE, message=message)
                elif meant.place is Place.ANNOTATION:  # some of these have no effect in the template
                    yield from self._report(path, key, value, meant, f"{metadata_path}.annotations")
                elif meant.key not in _get_map(metadata, "labels"):
                    yield from self._report(path, key, value, meant)

    def check_stray_keys(
        self, path: str, parent: Mapping[str, Any], skipped: tuple[str, ...] = ()
    ) -> Iterator[LintFinding]:
        """Check the keys that are fields of `parent`, or are in a field with a name such as `annotation`."""
        for key, value in _list_entries(parent):
            if key in skipped:
                continue
            if isinstance(value, Mapping) and any(is_similar(key, name) for name in _MAP_NAMES):
                yield from self._check_stray_map(_join(path, key), value)
            elif "/" in key or "-" in key:  # not the name of a field
                yield from self._check_stray_map(path, {key: value})

    def _check_stray_map(self, path: str, entries: Mapping[str, Any]) -> Iterator[LintFinding]:
        for key, value in _list_entries(entries):
            if isinstance(value, Mapping):
                yield from self._check_stray_map(_join(path, key), value)
            elif key not in WRITTEN_KEYS and (meant := find_meant_key(key, self._queue_label)):
                yield from self._report(path, key, value, meant)

    def check_resource_names(self) -> Iterator[LintFinding]:
        for path, container in self.list_containers():
            resources = _get_map(container, "resources")
            limits = _get_map(resources, "limits")
            for listed in ("limits", "requests"):
                for name, amount in _list_entries(_get_map(resources, listed)):
                    if name == CPU_TOKENS or (listed == "requests" and name in limits):
                        continue
                    meant = find_meant_key(name, self._queue_label)
                    if meant is not None and (meant.place is Place.RESOURCE or has_own_prefix(meant.key)):
                        yield from self._report(f"{path}.resources.{listed}", name, amount, meant)

    def check_scheduling(self) -> Iterator[LintFinding]:
        for key, value in _list_entries(self._maps[Place.NODE_SELECTOR]):
            meant = find_meant_key(key, self._queue_label)
            if meant is None or key == NODE_POOL_LABEL:  # nodes have that label too
                continue
            is_misspelt = meant.place is Place.NODE_SELECTOR and meant.key != key
            is_misplaced = meant.place is not Place.NODE_SELECTOR and meant.key == key and "/" in key
            if is_misspelt or is_misplaced:
                yield from self._report(Place.NODE_SELECTOR, key, value, meant)
            elif meant.key == key and key.endswith("/enabled") and value != "true":
                yield _warn(INVALID_VALUE, _index(Place.NODE_SELECTOR, key), "no node has this value", 'write "true"')
        scheduler = self.spec.get(SCHEDULER_NAME_FIELD)
        for name, spellings in _SCHEDULERS.items() if isinstance(scheduler, str) else ():
            if scheduler != name and any(is_similar(str(scheduler), spelling) for spelling in spellings):
                message = f"the pod stays pending unless a scheduler is named {_quote(scheduler)}"
                yield _warn(INVALID_VALUE, f"spec.{SCHEDULER_NAME_FIELD}", message, f"did you mean {name}?")

    def _check_unknown_key(self, parent_path: str, key: str) -> Iterator[LintFinding]:
        path = _index(parent_path, key)
        if has_own_prefix(key):
            advice = f"correct or remove it; CPU preferences are the value of the annotation {CPU_PREFERENCES}"
            yield _warn(UNKNOWN_KEY, path, "pinfold has no such key, and ignores it", advice)
        elif key.lower() == "queue" and self._queue_label not in self._maps[Place.LABEL]:  # applications use it too
            advice = f"to put the pod in a queue, use {self._queue_label} in {self._describe_place(Place.LABEL)}"
            is_meant = PREEMPTIBILITY_LABEL in self._maps[Place.LABEL]
            severity = LintSeverity.WARNING if is_meant else LintSeverity.NOTE
            yield LintFinding(UNKNOWN_KEY, severity, path, "pinfold does not read this key", advice)

    def _check_value(self, path: str, key: str, value: object) -> Iterator[LintFinding]:
        stem, slash, suffix = (key, "", "") if key in _VALUES else key.partition("/")
        if stem not in _VALUES:
            return
        if (str(value).lower() if stem == PREFER_ISOLATED else value) not in _VALUES[stem]:
            advice = "write " + " or ".join(f'"{each}"' for each in _VALUES[stem])
            yield _warn(INVALID_VALUE, path, f"the value {_quote(value)} has no effect", advice)
        if not slash:
            return
        suffixes = [str(container.get("name")) for _, container in self.list_containers()]
        if stem == PREFER_ISOLATED:
            suffixes = ["pod", *(f"container.{name}" for name in suffixes)]
        if suffix not in suffixes:
            advice = f"use {stem}, or add one of {', '.join(f'/{each}' for each in suffixes[:5])}"
            yield _warn(UNKNOWN_KEY, path, "the suffix names no container of the pod, so the key has no effect", advice)

    def _report(
        self, parent_path: str, key: str, value: object, meant: KnownKey, place: str = ""
    ) -> Iterator[LintFinding]:
        """Yield the finding for a key that has no effect, unless the pod also has the right key.

        place: the right place, if it is not the pod's.
        """
        effective = self._maps.get(meant.place, {})
        if meant.key in effective and (effective[meant.key] == value or key == QUEUE_LABEL != meant.key):
            return
        place = place or self._describe_place(meant.place)
        if key != meant.key:
            rule, message, advice = UNKNOWN_KEY, "pinfold does not read this key", f"use {meant.key} in {place}"
        else:
            rule, message, advice = MISPLACED_KEY, "the key has no effect here", f"move {meant.key} to {place}"
            if not self._is_built_in and meant.place in (Place.LABEL, Place.ANNOTATION):
                message += ", unless the controller copies it to its pods"
        yield _warn(rule, _index(parent_path, key), message, advice)

    def _describe_place(self, place: Place) -> str:
        if place is Place.NAMESPACE:
            return "the labels of the namespace"
        if place is Place.RESOURCE:
            return f"a container's {place}"
        return self._places.get(place, place)


def _warn(rule: str, path: str, message: str, advice: str) -> LintFinding:
    return LintFinding(rule, LintSeverity.WARNING, path, message, advice)


def _get_map(parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    value = parent.get(key)
    return value if isinstance(value, dict) else {}


def _list_entries(entries: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    return islice(entries.items(), MAX_KEYS)


def _join(path: str, key: str) -> str:
    return f"{path}.{key[:_MAX_QUOTED]}" if path else key[:_MAX_QUOTED]


def _index(path: str, key: str) -> str:
    return f"{path}[{key[:_MAX_QUOTED]}]"


def _quote(value: object) -> str:
    return repr(str(value)[:_MAX_QUOTED])

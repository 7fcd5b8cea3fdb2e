"""A pod's CPU preferences: which CPUs it accepts as its exclusive CPUs. `pinfold.policies.accepted_cpus` applies them.

A pod *requests* preferences with annotations, which can change at any time. They are *granted* together with its first exclusive
CPUs, and then hold as long as the pod has any. The agent stores the granted ones in the `facts` of the record's pod, so a
pod that got its CPUs from an earlier release has none, and does not move.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import (
    CPU_PREFERENCES,
    HIDE_HYPERTHREADS,
    AgentFacts,
    Pod,
)
from pinfold.model.state import Grants, PodRecord, Resize
from pinfold.policies.go_text import parse_bool
from pinfold.policies.rejection import RejectionError
from pinfold.topology.machine import CPUTopology

WHOLE_CORES, ONE_THREAD, ONE_L3 = "whole-cores", "one-thread-per-core", "one-l3-cache"
ONE_NUMA_NODE, NUMA_NODE, NEAR = "one-numa-node", "numa-node", "near"
CORE_TYPES = ("performance", "efficiency")  # the keys of `Machine.core_types`
_DEVICE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:+@-]{0,63}")
_NODE_ID = re.compile(r"[0-9]{1,3}")
_MAX_LENGTH = 1000
_USAGE = (
    f"use {WHOLE_CORES}, {ONE_THREAD}, performance-cores, efficiency-cores, {ONE_L3}, {ONE_NUMA_NODE}, "
    f"{NUMA_NODE}=ID or {NEAR}=DEVICE, separated by commas"
)


class InvalidPreferenceError(RejectionError):
    """A pod's CPU preferences cannot be read. Only the hint quotes the pod, so that a redacted decision can be replayed."""

    reason = "InvalidCPUPreference"
    rule = "a CPU preference is never ignored"

    def __init__(self, hint: str) -> None:
        super().__init__("the pod's CPU preferences are invalid", hint=hint)


@dataclass(frozen=True, slots=True)
class CPUPreferences:
    """The conditions on all exclusive CPUs of one pod. The string form is the value of the annotation."""

    whole_cores: bool = False
    one_thread: frozenset[str] = frozenset()  # the containers that run on one thread of each core; "" for all
    core_type: str = ""
    one_l3: bool = False
    numa_node: int | None = None
    device: str = ""  # if set, `numa_node` is this device's, or None if that is unknown
    one_numa_node: bool = False

    def __bool__(self) -> bool:
        return self != NO_PREFERENCES

    def __str__(self) -> str:
        words = (
            self.whole_cores and WHOLE_CORES,
            *(f"{ONE_THREAD}={name}" if name else ONE_THREAD for name in sorted(self.one_thread)),
            self.core_type and f"{self.core_type}-cores",
            self.one_l3 and ONE_L3,
            self.one_numa_node and ONE_NUMA_NODE,
            self.device and f"{NEAR}={self.device}",
            self.numa_node is not None and f"{NUMA_NODE}={self.numa_node}",
        )
        return ",".join(word for word in words if isinstance(word, str) and word)

    @property
    def needs_whole_cores(self) -> bool:
        return self.whole_cores or bool(self.one_thread)

    @property
    def names_numa_node(self) -> bool:
        """Whether the pod chooses its NUMA node, which only the host's administrator may do."""
        return bool(self.device) or self.numa_node is not None

    def describe(self) -> str:
        """Describe the accepted CPUs, as in "whole performance cores of one L3 cache"."""
        kind = " ".join(filter(None, ("whole" * self.needs_whole_cores, self.core_type)))
        node = " on one NUMA node" * self.one_numa_node if self.numa_node is None else f" on NUMA node {self.numa_node}"
        return (f"{kind} cores" if kind else "CPUs") + " of one L3 cache" * self.one_l3 + node

    def uses_one_thread(self, container: str) -> bool:
        return "" in self.one_thread or container in self.one_thread


NO_PREFERENCES = CPUPreferences()


def parse_preferences(text: str, *, is_granted: bool = False) -> CPUPreferences:
    """Parse the value of the annotation. Raises InvalidPreferenceError.

    is_granted: the value may have a device together with its NUMA node.
    """
    if len(text) > _MAX_LENGTH and not is_granted:
        raise InvalidPreferenceError(f"the list is longer than {_MAX_LENGTH} characters; {_USAGE}")
    found = NO_PREFERENCES
    for word in filter(None, (each.strip() for each in text.split(","))):
        name, equals, value = word.partition("=")
        has_place = found.names_numa_node and not is_granted
        if word == WHOLE_CORES:
            found = replace(found, whole_cores=True)
        elif word == ONE_L3:
            found = replace(found, one_l3=True)
        elif word == ONE_NUMA_NODE:
            found = replace(found, one_numa_node=True)
        elif name == ONE_THREAD and (value or not equals):
            found = replace(found, one_thread=found.one_thread | {value})
        elif word.endswith("-cores") and (kind := word.removesuffix("-cores")) in CORE_TYPES:
            if found.core_type not in ("", kind):
                raise InvalidPreferenceError("choose either performance-cores or efficiency-cores")
            found = replace(found, core_type=kind)
        elif name in (NUMA_NODE, NEAR) and has_place:
            raise InvalidPreferenceError(f"use only one {NUMA_NODE}= or {NEAR}=")
        elif name == NUMA_NODE and _NODE_ID.fullmatch(value):
            found = replace(found, numa_node=int(value))
        elif name == NEAR and _DEVICE.fullmatch(device := value.removeprefix("/dev/")):
            found = replace(found, device=device)
        else:
            raise InvalidPreferenceError(f"{word[:80]!r} is not a CPU preference; {_USAGE}")
    return found


def requested_preferences(pod: Pod) -> CPUPreferences:
    """Return the preferences that the pod's annotations request. Raises InvalidPreferenceError."""
    annotations = pod.annotations
    if not (keys := [key for key in annotations if key.startswith((CPU_PREFERENCES[:-1], HIDE_HYPERTHREADS))]):
        return NO_PREFERENCES
    names = [each.name for each in pod.containers]
    known = (CPU_PREFERENCES, HIDE_HYPERTHREADS, f"{HIDE_HYPERTHREADS}/pod")
    for key in sorted(keys):
        if key not in known and key.removeprefix(f"{HIDE_HYPERTHREADS}/container.") not in names:
            meant = CPU_PREFERENCES if key.startswith(CPU_PREFERENCES[:-1]) else "the name of one of its containers"
            raise InvalidPreferenceError(f"the annotation {key[:120]!r} is unknown; use {meant}")
    found = parse_preferences(annotations.get(CPU_PREFERENCES, ""))
    if unknown := sorted(found.one_thread - {"", *names}):
        raise InvalidPreferenceError(f"the pod has no container {unknown[0][:80]!r}; correct {ONE_THREAD}=")
    hidden = found.one_thread | {name for name in names if _hides_hyperthreads(pod, name)}
    found = replace(found, one_thread=frozenset([""]) if "" in hidden or hidden >= {*names} else hidden)
    if found.device and pod.facts.device_numa_node is not None:
        return replace(found, numa_node=pod.facts.device_numa_node)
    return found


def _hides_hyperthreads(pod: Pod, container: str) -> bool:
    """Read nri-plugins' annotation, of which the most specific form takes precedence."""
    for key in (f"{HIDE_HYPERTHREADS}/container.{container}", f"{HIDE_HYPERTHREADS}/pod", HIDE_HYPERTHREADS):
        if key in pod.annotations:
            try:
                return parse_bool(pod.annotations[key])
            except ValueError as error:
                raise InvalidPreferenceError(f'set the annotation {key} to "true" or "false"') from error
    return False


def valid_preferences(pod: Pod) -> CPUPreferences:
    """Return the requested preferences, or none if they are invalid."""
    try:
        return requested_preferences(pod)
    except InvalidPreferenceError:
        return NO_PREFERENCES


def granted_preferences(pod: Pod) -> CPUPreferences:
    """Return the preferences with which the pod of a record got its exclusive CPUs."""
    if not (text := pod.facts.granted_preferences):
        return NO_PREFERENCES
    try:
        return parse_preferences(text, is_granted=True)
    except InvalidPreferenceError:  # from a later release
        return NO_PREFERENCES


def with_granted(pod: Pod, preferences: CPUPreferences) -> Pod:
    """Return the pod with these granted preferences; the same object if it has them already."""
    return _with_facts(pod, replace(pod.facts, granted_preferences=str(preferences)))


def with_requests_of(pod: Pod, other: Pod) -> Pod:
    """Return the pod with the requested preferences, the device and the claimed CPU of `other`; the same object if equal."""
    pod = with_annotations_of(pod, other, (CPU_PREFERENCES[:-1], HIDE_HYPERTHREADS))
    return _with_facts(pod, replace(other.facts, granted_preferences=pod.facts.granted_preferences))


def _with_facts(pod: Pod, facts: AgentFacts) -> Pod:
    return pod if facts == pod.facts else replace(pod, facts=facts)


def with_annotations_of(pod: Pod, other: Pod, prefixes: tuple[str, ...]) -> Pod:
    """Return the pod with the annotations of `other` that have these prefixes; the same object if they are equal."""
    annotations = {key: value for key, value in pod.annotations.items() if not key.startswith(prefixes)}
    annotations |= {key: value for key, value in other.annotations.items() if key.startswith(prefixes)}
    return pod if annotations == pod.annotations else replace(pod, annotations=annotations)


def has_other_request(pod: Pod, granted: CPUPreferences) -> bool:
    """Return whether the pod requests something else than it was granted. A device that is missing now has not moved."""
    try:
        wanted = requested_preferences(pod)
    except InvalidPreferenceError:
        return True
    return wanted != (replace(granted, numa_node=None) if wanted.device and wanted.numa_node is None else granted)


def usable_threads(topology: CPUTopology, pod: Pod, container: str, cpus: CPUSet) -> CPUSet:
    """Return the cpuset of a container that is allocated these CPUs: all of them, or the first online thread of each core."""
    if not granted_preferences(pod).uses_one_thread(container):
        return cpus
    threads = (core & cpus.mask for core in topology.core_masks.values())
    return CPUSet(sum(each & -each for each in threads)) or cpus


def grant_preferences(record: PodRecord, grants: Grants) -> PodRecord:
    """Return the record of a pod that has just got its first exclusive CPUs, or has none."""
    granted = valid_preferences(record.pod) if grants.cpu.held_by(record.pod.uid) else NO_PREFERENCES
    return change_record(record, lambda pod: with_granted(pod, granted))


def change_record(record: PodRecord, change: Callable[[Pod], Pod]) -> PodRecord:
    """Apply `change` to every version of the pod in a record. An unchanged record is returned as the same object."""
    pod = change(record.pod)
    return record if pod is record.pod else replace(record, pod=pod, resize=change_resize(record.resize, change))


def change_resize(resize: Resize, change: Callable[[Pod], Pod]) -> Resize:
    """Apply `change` to the desired and the actual version of a pod that is being resized."""
    return replace(
        resize, desired=resize.desired and change(resize.desired), actual=resize.actual and change(resize.actual)
    )

"""Selects a pod to evict because it has been unplaced for too long, or because its increase has waited for too long.

These pods are never evicted: pods without a controller, static pods, DaemonSet pods (they would return to this node),
critical pods, invalid pods, and pods that are unplaced only because of a pause or unreported devices. Eviction
requires that every pod source is reachable and that the agent is ready and not paused. The API server enforces
disruption budgets when it receives the Eviction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from math import inf

from agent.model.cpuset import union_of
from agent.model.pod import ContainerKind, Pod
from agent.model.state import PodPhase, PodProblem, PodRecord, State
from agent.policy.admission.pod import INVALID_POD
from agent.policy.differences import RESIZE_REASONS, Reason, list_units
from agent.policy.eligibility import exclusive_requests_in_scope
from agent.policy.managers import Managers
from agent.policy.memorymanager.overflow import find_missing_bytes
from agent.policy.reconcile.beside_kubelet import (
    CRITICAL_PRIORITY as CRITICAL_PRIORITY,  # re-exported for compatibility
)
from agent.policy.reconcile.beside_kubelet import PAUSED, admitted_by_kubelet, is_critical_pod, is_static_pod
from agent.policy.reconcile.devices import DEVICES_AWAITED
from agent.policy.reconcile.observation import DesiredPod, Observation

Workload = tuple[str, str]
_MAX_GENERATED_PREFIX = 58  # the API server cuts `generateName` to this length, which can remove its final dash
_EXEMPT_OWNERS = {
    "": "the pod has no controller to recreate it",
    "DaemonSet": "a DaemonSet would recreate the pod on this node",
    "Node": "the pod is a static pod",
}
_EXEMPT_REASONS = {
    INVALID_POD: "the pod spec is invalid on every node",
    PAUSED: "the agent was paused",
    DEVICES_AWAITED: "the pod is waiting for its devices",
}


@dataclass(frozen=True, slots=True)
class EvictionRule:
    """The timing settings for evicting unplaced pods."""

    after_seconds: float  # how long a pod must be unplaced before it is evicted
    interval_seconds: float  # the minimum time between two eviction attempts
    resizes: bool = False  # whether the pods of `find_outgrown_pods` are evicted too, if their replacements fit
    needs_room: bool = True  # whether those must fit this node now; otherwise, only if it were empty


def identify_workload(pod: Pod) -> Workload:
    """Return a value that is equal for a pod and its replacements: the namespace, and the name without its suffix."""
    name = pod.name[:_MAX_GENERATED_PREFIX]
    return pod.namespace, name.rpartition("-")[0] or name


def find_outgrown_pods(
    managers: Managers, state: State, evicted_seconds: Mapping[Workload, float], *, with_split: bool = False
) -> set[str]:
    """Return the UIDs of the pods whose increase waits. This runs no trial, so evicting them may not help.

    The replacements of recently evicted pods are left out. If they start small and are resized again, evictions would never end.

    evicted_seconds: the Unix time of each workload's first recent eviction for a resize.
    with_split: whether to add the pods that are misaligned across NUMA nodes. Like the kubelet, a strict policy admits
        such a pod if no NUMA node has room for its memory, but each container fits one.
    """
    uids = set()
    for uid, record in state.pods.items():
        if record.degraded_reason in RESIZE_REASONS:
            is_outgrown = _lacks_resources(managers, state, record.pod)
        elif with_split and record.degraded_reason == Reason.MISALIGNED:
            nodes = union_of(unit.nodes for unit in list_units(managers, state.grants, record.pod))
            is_outgrown = nodes.bit_count() > 1
        else:
            continue
        is_replacement = record.admitted_seconds > evicted_seconds.get(identify_workload(record.pod), inf)
        if is_outgrown and not is_replacement:
            uids.add(uid)
    return uids


def _lacks_resources(managers: Managers, state: State, pod: Pod) -> bool:
    requests = exclusive_requests_in_scope(managers, pod)
    allocated = state.grants.cpu.entries.get(pod.uid, {})
    for container in pod.containers:
        is_short = requests.cpus.get(container.name, 0) > len(allocated.get(container.name, ()))
        if is_short and container.kind is not ContainerKind.INIT:
            return True
    return requests.pod_cpus > len(state.grants.cpu.held_by(pod.uid)) or bool(
        find_missing_bytes(state.grants.memory, pod)
    )


def kept(pod: Pod, controller: str, mark: PodProblem) -> str:
    """Return why this unplaced pod is exempt from eviction; "" if it may be evicted.

    controller: the kind of the pod's controller, such as DaemonSet; "" if the pod has none.
    """
    if mark.reason in _EXEMPT_REASONS:
        return _EXEMPT_REASONS[mark.reason]
    if is_static_pod(pod):
        return _EXEMPT_OWNERS["Node"]
    if controller in _EXEMPT_OWNERS:
        return _EXEMPT_OWNERS[controller]
    if is_critical_pod(pod):
        return "the pod has a system-critical priority"
    return ""


def waiting_since(
    before: Mapping[str, float],
    state: State,
    seen: Observation,
    *,
    ready: bool,
    now: float,
    outgrown: Collection[str] = (),
) -> Mapping[str, float]:
    """Return the time at which each evictable pod's eviction timer started, by pod UID.

    A timer runs while the pod is unplaced or in `outgrown`. All timers reset if the agent is paused or not ready, or if a
    pod source is unreachable.

    before: the start times that the previous call returned.
    now: the current time on a monotonic clock.
    """
    if not ready or seen.paused or seen.silent_sources:
        return {}
    return {record.pod.uid: before.get(record.pod.uid, now) for record, _ in _evictable_pods(state, seen, outgrown)}


def next_eviction(
    state: State,
    seen: Observation,
    since: Mapping[str, float],
    not_before: Mapping[str, float],
    now: float,
    after: float,
    outgrown: Collection[str] = (),
) -> Pod | None:
    """Return the next pod to evict, if any. The pod with the lowest priority is chosen; on a tie, the one admitted last.

    since: the start time of each pod's eviction timer, by UID.
    not_before: the earliest time to retry each failed eviction, by pod UID.
    after: the number of seconds that a pod must be unplaced before it is evicted.
    """
    chosen: Pod | None = None
    for record, wanted in _evictable_pods(state, seen, outgrown):
        uid = record.pod.uid
        if uid not in since or now < since[uid] + after or now < not_before.get(uid, now):
            continue
        if chosen is None or (wanted.pod.priority or 0) <= (chosen.priority or 0):
            chosen = wanted.pod
    return chosen


def _evictable_pods(
    state: State, observation: Observation, outgrown: Collection[str]
) -> Iterator[tuple[PodRecord, DesiredPod]]:
    """Yield the pods that may be evicted and that a pod source still reports, in admission order."""
    waiting = {uid: record for uid, record in state.pods.items() if record.unplaced is not None or uid in outgrown}
    listed = {
        each.pod.uid: each
        for each in observation.wanted
        if each.pod.uid in waiting and admitted_by_kubelet(each.source)
    }
    for uid, record in waiting.items():
        wanted = listed.get(uid)
        mark = record.unplaced or record.degraded
        if wanted is None or mark is None or record.phase is PodPhase.TERMINATING or wanted.terminal:
            continue
        if not kept(wanted.pod, wanted.controller, mark):
            yield record, wanted

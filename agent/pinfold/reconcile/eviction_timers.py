"""Finds the pods whose eviction timers run, and the next one whose timer has expired.

`pinfold.explain.rules.eviction_decision` then decides whether that pod is evicted.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import PodPhase, PodProblem, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import INVALID_POD
from pinfold.policies.differences import RESIZE_REASONS, Reason, is_split
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.overflow import find_missing_bytes
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED
from pinfold.reconcile.beside_kubelet import is_critical_pod, is_static_pod
from pinfold.reconcile.devices.assigned import DEVICES_AWAITED
from pinfold.reconcile.observation import Observation

_EXEMPT_OWNERS = frozendict(
    {
        "": "the pod has no controller to recreate it",
        "DaemonSet": "a DaemonSet would recreate the pod on this node",
        "Node": "the pod is a static pod",
    }
)
_EXEMPT_REASONS = frozendict(
    {
        INVALID_POD: "the pod spec is invalid on every node",
        PAUSED: "the agent was paused",
        DEVICES_AWAITED: "the pod is waiting for its devices",
    }
)


@dataclass(frozen=True, slots=True)
class EvictionRule:
    """The settings of `enforcement.eviction`."""

    after_seconds: float  # how long a pod must have its defect before it is evicted
    interval_seconds: float  # the minimum time between two evictions
    resizes: bool = False  # whether every defect counts, and not only UNPLACED
    needs_room: bool = False  # whether a replacement must fit this node now; otherwise, only if it were empty


class Defect(StrEnum):
    """What an eviction may cure. The value is the reason of the eviction's Event."""

    UNPLACED = "EvictedUnplaced"
    OUTGROWN = "EvictedForResize"  # a running pod's increase waits
    # Like the kubelet, a strict policy admits such a pod if no NUMA node has room for its memory, but each container fits one.
    SPLIT = "EvictedMisaligned"


def find_defect(managers: Managers, state: State, record: PodRecord) -> Defect | None:
    """Return what is wrong with a pod's allocation. This runs no trial, so evicting the pod may not help."""
    if record.unplaced is not None:
        return Defect.OUTGROWN if record.was_resized and not record.has_never_started else Defect.UNPLACED
    if record.degraded_reason in RESIZE_REASONS and _lacks_resources(managers, state, record.pod):
        return Defect.OUTGROWN
    if record.degraded_reason == Reason.MISALIGNED and is_split(managers, state.grants, record):
        return Defect.SPLIT
    return None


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
    """Return why this pod is exempt from eviction; "" if it may be evicted.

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
    if controller == "Job" or pod.restart_policy in ("Never", "OnFailure"):
        return "the pod runs to completion, and an eviction would count as its failure"
    return ""


def waiting_since(
    before: Mapping[str, float],
    state: State,
    seen: Observation,
    *,
    ready: bool,
    now: float,
    defective: Collection[str] = (),
) -> Mapping[str, float]:
    """Return the time at which each evictable pod's eviction timer started, by pod UID.

    A timer runs while the pod is unplaced or in `defective`. All timers reset if the agent is paused or not ready, or if a
    pod source is unreachable.

    before: the start times that the previous call returned.
    now: the current time on a monotonic clock.
    """
    if not ready or seen.paused or seen.silent_sources:
        return {}
    return {record.pod.uid: before.get(record.pod.uid, now) for record, _ in _evictable_pods(state, seen, defective)}


def next_eviction(
    state: State,
    seen: Observation,
    since: Mapping[str, float],
    not_before: Mapping[str, float],
    now: float,
    after: float,
    defective: Collection[str] = (),
) -> Pod | None:
    """Return the next pod to evict, if any. The pod with the lowest priority is chosen; on a tie, the one admitted last.

    since: the start time of each pod's eviction timer, by UID.
    not_before: the earliest time to look at each pod again, by pod UID.
    after: the number of seconds that a timer runs.
    """
    chosen: Pod | None = None
    for record, wanted in _evictable_pods(state, seen, defective):
        uid = record.pod.uid
        if uid not in since or now < since[uid] + after or now < not_before.get(uid, now):
            continue
        if chosen is None or (wanted.pod.priority or 0) <= (chosen.priority or 0):
            chosen = wanted.pod
    return chosen


def _evictable_pods(
    state: State, observation: Observation, defective: Collection[str]
) -> Iterator[tuple[PodRecord, DesiredPod]]:
    """Yield the pods that may be evicted and that a pod source still reports, in admission order."""
    waiting = {uid: record for uid, record in state.pods.items() if record.unplaced is not None or uid in defective}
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

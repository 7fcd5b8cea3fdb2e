"""Which pod beside a kubelet may be evicted because it has had no room here for too long, so that it can go elsewhere.

Never evicted are pods without a controller, static pods, DaemonSet pods (they would come back to this node), critical
pods, invalid ones, and pods that only wait. No pod is evicted unless every source answers and the agent is ready and
not paused. Disruption budgets are the API server's business: an Eviction asks it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from agent.model.pod import Pod
from agent.model.state import PodPhase, PodProblem, PodRecord, State
from agent.policy.admission.pod import INVALID_POD
from agent.policy.reconcile.beside_kubelet import CRITICAL_PRIORITY as CRITICAL_PRIORITY  # a released name
from agent.policy.reconcile.beside_kubelet import PAUSED, admitted_by_kubelet, is_critical, is_static
from agent.policy.reconcile.devices import DEVICES_AWAITED
from agent.policy.reconcile.observation import DesiredPod, Observation

_KEPT_OWNERS = {
    "": "no controller would make it anew",
    "DaemonSet": "it would come back here",
    "Node": "it is a static pod",
}
_OTHER_MARKS = {
    INVALID_POD: "it is invalid on every node",
    PAUSED: "the agent was paused",
    DEVICES_AWAITED: "it waits for its devices",
}


@dataclass(frozen=True, slots=True)
class EvictionRule:
    """How patient the agent is."""

    after_seconds: float  # how long a pod stays unplaced first
    interval_seconds: float  # between two evictions, successful or not


def kept(pod: Pod, controller: str, mark: PodProblem) -> str:
    """Why this unplaced pod is never evicted; "" where it may be. controller: kind of the owner, "" for none."""
    if mark.reason in _OTHER_MARKS:
        return _OTHER_MARKS[mark.reason]
    if is_static(pod):
        return _KEPT_OWNERS["Node"]
    if controller in _KEPT_OWNERS:
        return _KEPT_OWNERS[controller]
    if is_critical(pod):
        return "it is critical"
    return ""


def waiting_since(
    before: Mapping[str, float], state: State, seen: Observation, *, ready: bool, now: float
) -> Mapping[str, float]:
    """UID -> since when a pod that may be evicted has been unplaced while all was well. before: the last answer.

    now: any clock that never goes back. Where something is wrong or paused, all begin anew afterwards.
    """
    if not ready or seen.paused or seen.silent_sources:
        return {}
    return {record.pod.uid: before.get(record.pod.uid, now) for record, _ in _evictable(state, seen)}


def next_eviction(
    state: State,
    seen: Observation,
    since: Mapping[str, float],
    not_before: Mapping[str, float],
    now: float,
    after: float,
) -> Pod | None:
    """The pod to be evicted now, if any: of the lowest priority, and of these the one that would be placed last.

    since: as `waiting_since` tells. not_before: UID -> when one that could not be evicted may be tried again. after:
    seconds.
    """
    chosen: Pod | None = None
    for record, wanted in _evictable(state, seen):
        uid = record.pod.uid
        if uid not in since or now < since[uid] + after or now < not_before.get(uid, now):
            continue
        if chosen is None or (wanted.pod.priority or 0) <= (chosen.priority or 0):
            chosen = wanted.pod
    return chosen


def _evictable(state: State, seen: Observation) -> Iterator[tuple[PodRecord, DesiredPod]]:
    """Unplaced pods that their source lists now and that may be evicted, in the order in which they would be placed."""
    unplaced = {uid: record for uid, record in state.pods.items() if record.unplaced is not None}
    listed = {
        each.pod.uid: each for each in seen.wanted if each.pod.uid in unplaced and admitted_by_kubelet(each.source)
    }
    for uid, record in unplaced.items():
        wanted = listed.get(uid)
        if wanted is None or record.unplaced is None or record.phase is PodPhase.TERMINATING or wanted.terminal:
            continue
        if not kept(wanted.pod, wanted.controller, record.unplaced):
            yield record, wanted

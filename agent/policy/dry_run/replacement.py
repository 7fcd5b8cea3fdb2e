"""Decides whether to evict a pod whose eviction timer has expired, and tells a pod's owner what will replace the pod.

`agent.policy.reconcile.eviction` has the timers and the exempt pods. The rules here need a trial of the replacement.
"""

from __future__ import annotations

from collections.abc import Collection

from agent.model.state import PodRecord
from agent.policy.differences import RESIZE_REASONS, Reason
from agent.policy.dry_run.remedies import RemedyFinder
from agent.policy.reconcile.events import PodEvent
from agent.policy.reconcile.eviction import EvictionRule, kept

_NOT_EVICTED = "pinfold does not evict the pod"


def decide_eviction(rule: EvictionRule, trials: RemedyFinder, record: PodRecord) -> PodEvent | None:
    """Return the Event for the eviction of a degraded pod; None if the pod keeps running."""
    pod = record.pod
    if is_too_large(rule, trials, record):
        return None
    if record.degraded_reason == Reason.MISALIGNED:
        return PodEvent(pod, "EvictedMisaligned", "the pod is split across NUMA nodes", warning=True)
    message = "the new size cannot be pinned in place"
    if rule.needs_room:
        if not trials.fits_if_recreated(pod.uid):
            return None
        message += ", but a new pod of that size fits this node"
    return PodEvent(pod, "EvictedForResize", message, warning=True)


def is_too_large(rule: EvictionRule, trials: RemedyFinder, record: PodRecord) -> bool:
    """Return whether `resizes: always` spares the pod, because its replacement could not start on a node like this one.

    A pod that has never started loses nothing, and its replacement may have another size.
    """
    return not (rule.needs_room or record.has_never_started or trials.fits_empty_node(record.pod.uid))


def describe_replacement_without_eviction(record: PodRecord) -> str:
    """Return what replaces a pod that waits for its allocation, if eviction is off; "" for any other pod."""
    if record.unplaced is not None:
        return f"{_NOT_EVICTED}: recreate it yourself, or set enforcement.eviction"
    if record.degraded_reason in RESIZE_REASONS:
        return f"{_NOT_EVICTED}: recreate it yourself, or set enforcement.eviction.resizes"
    return ""


def describe_replacement(
    rule: EvictionRule, trials: RemedyFinder, record: PodRecord, controller: str, outgrown: Collection[str]
) -> str:
    """Return whether and when an eviction replaces a pod that waits for its allocation; "" for any other pod.

    controller: see `kept`.
    outgrown: the degraded pods whose eviction timers run.
    """
    mark = record.unplaced or record.degraded
    has_timer = record.unplaced is not None or record.pod.uid in outgrown
    if mark is None or not (has_timer or mark.reason in RESIZE_REASONS):
        return ""
    if exemption := kept(record.pod, controller, mark):
        return f"{_NOT_EVICTED}, because {exemption}"
    if not has_timer and not rule.resizes:
        return describe_replacement_without_eviction(record)
    if not has_timer:
        return f"{_NOT_EVICTED} now, because it lacks nothing, or its workload had an eviction in the last hour"
    if is_too_large(rule, trials, record):
        return f"{_NOT_EVICTED}, because this node could not pin its size even if it were empty: request another size"
    eviction = f"pinfold evicts the pod after {rule.after_seconds:g} s"
    if record.unplaced is None and rule.needs_room:
        return f"{eviction} if this node can then pin its replacement"
    return f"{eviction}, so that its controller replaces it"

"""Changes the queue of an admitted manifest pod, or the CPU preferences of a `pinfold pin` pod, together with its size.

It also gives exclusive CPUs to a pin in the shared pool that has never started.

The change is a resize, with all of its checks. Unlike other resizes, it is never deferred: it takes effect as a whole, or the
pod stays as it is and the change is tried again in the next reconciliation.
"""

from __future__ import annotations

from dataclasses import replace

from agent.model.pod import Pod
from agent.model.queue import Preemptibility
from agent.model.state import PodRecord, ResizeState
from agent.policy.grants import holds
from agent.policy.marks import to_affinities, with_new_allocation
from agent.policy.pods.charge import combine_sizes
from agent.policy.pods.kai import PREEMPTIBILITY_LABEL
from agent.policy.reconcile.beside_kubelet import PAUSED, PAUSED_HINT, PAUSED_MESSAGE
from agent.policy.reconcile.observation import DesiredPod, Refused
from agent.policy.reconcile.preferences import follow_preferences, leaves_shared_pool, needs_new_cpus
from agent.policy.reconcile.queue_gate import ROOM_RESERVED, charged_pod, is_in_same_queue
from agent.policy.reconcile.steps import (
    Reconciliation,
    decide_in_place,
    record_manifest_resize,
    reject_for_queue,
    resize_takes_reclaimed_room,
    start_resize,
    update_manifest_metadata,
)
from agent.policy.resize.decide import ResizeResult, check_resize
from agent.policy.resize.pinned import PinnedResizeRefusal, check_pin_resize
from agent.policy.resize.state import answered, same_sizes


def change_pins(run: Reconciliation) -> None:
    """Apply or reject each change that `follow_known` has found."""
    for desired in run.changed_pins:
        pod = desired.pod
        record = run.state.pods[pod.uid]
        claim = pod
        held: Pod | None = charged_pod(record, run.managers.resize_rule)
        if run.changes_queue(record, desired) and not _only_becomes_preemptible(run, record.pod, pod):
            # The new queue takes the pod as a new one, and with what it still holds.
            claim, held = combine_sizes(held, pod, run.managers.resize_rule), None
        queue = run.ask_queue(claim, held)
        trial = replace(run, decisions=[])
        rejection = _change_pin(trial, record, desired)
        # A separate accountant frees the old queue's room when it answers, so it is asked only if the node agrees.
        if queue.allowed is False or (queue.allowed is None and rejection is None):
            if queue.allowed is False and not same_sizes(claim, pod):
                queue = replace(queue, hint=f"the pod counts with its present size, so resize it first; {queue.hint}")
            reject_for_queue(run, claim, queue, has_room=rejection is None)
            continue
        if rejection is not None:
            run.refused[pod.namespaced_name] = rejection
            continue
        run.state = trial.state
        run.resized = True
        run.decisions += trial.decisions
        run.note_unchecked(pod, queue)


def _only_becomes_preemptible(run: Reconciliation, before: Pod, after: Pod) -> bool:
    assert run.seen.queues is not None
    relabeled = replace(before, labels={**before.labels, PREEMPTIBILITY_LABEL: Preemptibility.PREEMPTIBLE})
    return is_in_same_queue(relabeled, after, run.seen.queues.label)


def _change_pin(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> Refused | None:
    """Apply one change. If it is rejected, return the reason; `run` must then be discarded."""
    uid = record.pod.uid
    is_moved = needs_new_cpus(run.managers, run.state.grants, record, desired.pod)
    if not is_moved:
        record, desired = follow_preferences(record, desired)
    pod = desired.pod
    record_manifest_resize(run, update_manifest_metadata(run, record, desired), pod)
    record = run.state.pods[uid]
    if not is_moved and record.resize.desired is None:
        return None
    if run.seen.paused and holds(run.state.grants, uid):
        return Refused(pod, PAUSED, PAUSED_MESSAGE, PAUSED_HINT)
    record = replace(record, resize=replace(record.resize, desired=pod))
    free = run.state.grants if is_moved else run.free_for(record)
    verdict = _decide_on_new_cpus(run, record, pod) if is_moved else decide_in_place(run, record, pod, free)
    if verdict.state is not ResizeState.IN_PROGRESS:
        return Refused(pod, verdict.reason, verdict.message, verdict.hint)
    after = answered(record, verdict)
    if is_moved:
        after = with_new_allocation(run.managers, verdict.grants, after, verdict.affinities)
    if resize_takes_reclaimed_room(run, after, verdict, free):
        return Refused(pod, ROOM_RESERVED, "the pod would take the room that is being reclaimed for another pod")
    start_resize(run, after, verdict, free)
    return None


def _decide_on_new_cpus(run: Reconciliation, record: PodRecord, pod: Pod) -> ResizeResult:
    """Decide on a resize whose CPUs and memory are chosen as for a new pod."""
    grants = run.state.grants
    if not same_sizes(record.pod, pod):
        if (infeasible := check_resize(run.managers, run.node, grants, record.pod, pod)) is not None:
            return infeasible
        try:
            if not leaves_shared_pool(run.managers, grants, record, pod):
                check_pin_resize(run.managers, grants, record.first, record.pod, pod)
        except PinnedResizeRefusal as rejection:
            return ResizeResult(ResizeState.INFEASIBLE, grants, rejection.reason, str(rejection), hint=rejection.hint)
    without = replace(run, decisions=[])
    without.release(record)
    admission = without.admit(pod, record.source)
    if not admission.admitted:
        return ResizeResult(ResizeState.INFEASIBLE, grants, admission.reason, admission.message, hint=admission.hint)
    return ResizeResult(ResizeState.IN_PROGRESS, admission.grants, affinities=to_affinities(admission.affinities))

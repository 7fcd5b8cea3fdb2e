"""Follows the admitted pods: their source may have resized them, terminated them, or stopped listing them.

A pod's allocation is released only when its source no longer reports the pod and its containers have stopped. Pods
keep their allocations while their source is unreachable.

The exception is a pod that was deleted by force, and whose allocation another pod or a resize needs. It moves to the shared
pool at once, gets its CFS quota back, and is omitted from PodResources, the gRPC API, the reports and the queues. If the
agent was down for the whole deletion, the pod keeps its allocation until it has stopped.

A node's last pod can keep its CPUs if it is deleted while the agent or the kubelet restarts. They are released when the API
server confirms the deletion, or the next pod arrives.
"""

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter

from pinfold.model.pod import Pod
from pinfold.model.state import Obligation, PodPhase, PodRecord, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.policies.differences import find_obligations
from pinfold.policies.grants import (
    has_standalone_surplus,
    holds,
    init_containers_ended,
    is_standalone_surplus_unused,
    release_surplus,
)
from pinfold.policies.pods.cpu_preferences import change_record
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.state import edited, same_sizes
from pinfold.reconcile.beside_kubelet import (
    follow_labels,
    follow_sizes,
    followed,
)
from pinfold.reconcile.granted_preferences import follow_preferences
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import (
    Decision,
    DecisionKind,
)
from pinfold.reconcile.resize_events import resize_decisions
from pinfold.reconcile.steps.reconciliation import Reconciliation
from pinfold.reconcile.wanted_pods import goes_on, speakers, without_record

_get_metadata = attrgetter("labels", "annotations", "facts", "priority", "priority_class_name")


def follow_known(run: Reconciliation, wanted: Sequence[DesiredPod]) -> None:
    """Update the admitted pods from their sources, and release those that have terminated."""
    by_uid = speakers(run.state, wanted)
    for uid, record in run.pod_records_in_scope().items():
        desired = by_uid.get(uid)
        if desired is not None and admitted_by_kubelet(desired.source) and not desired.terminal:
            record, desired = _update_labels(run, record, desired)  # the watch has them even if the kubelet is silent
        if _is_pod_source_unavailable(run, record):
            if desired is not None and desired.source not in run.seen.silent_sources:
                record = replace(record, source=desired.source)  # another source takes over the pod
                run.put(record)
            elif not _is_pod_confirmed_gone(run, uid):
                continue
        _follow_pod(run, record, desired)


def _follow_pod(run: Reconciliation, record: PodRecord, desired: DesiredPod | None) -> None:
    if desired is None or not goes_on(record, desired):
        if not ask(run.handlers, lambda handler: handler.takes_over(run, record, None)):
            _terminate_pod(run, record, is_listed_by_source=desired is not None)
    elif record.is_force_deleted:
        if not desired.pod.terminating:  # a static pod can return with its UID, and is then admitted like a new pod
            run.release(record)
    elif admitted_by_kubelet(desired.source):
        record, desired = _update_preferences(run, record, desired)
        _record_kubelet_resize(run, _update_kubelet_pod_record(run, record, desired), desired)
    elif not ask(run.handlers, lambda handler: handler.takes_over(run, record, desired)):
        follow_manifest(run, record, desired)


def follow_manifest(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> None:
    """Update the record of a pod whose manifest is unchanged, or has an edit that applies in place."""
    record, desired = _update_preferences(run, cancel_termination(run, record), desired)
    _release_surplus(run, record, desired)
    record_manifest_resize(run, update_manifest_metadata(run, record, desired), desired.pod)


def cancel_termination(run: Reconciliation, record: PodRecord) -> PodRecord:
    """Mark a terminating pod as running, because its manifest is restored, and return its record."""
    if record.phase is PodPhase.TERMINATING:
        record = replace(record, phase=PodPhase.RUNNING)
        run.put(record)
        run.resized = True  # a terminating pod is not retried
    return record


def _is_pod_source_unavailable(run: Reconciliation, record: PodRecord) -> bool:
    """Return whether the pod's source is unreachable or no longer configured."""
    sources = run.seen.sources
    return record.source in run.seen.silent_sources or (sources is not None and record.source not in sources)


def _is_pod_confirmed_gone(run: Reconciliation, uid: str) -> bool:
    """Return whether a pod that is missing from all pod sources is confirmed to have terminated.

    This requires that all sources are reachable and that none of the pod's containers is running.
    """
    alive = any(other == uid for other, _ in run.seen.alive)
    return run.seen.cgroups_seen and not run.seen.silent_sources and not alive


def _update_labels(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> tuple[PodRecord, DesiredPod]:
    after, desired = follow_labels(record, desired, run.seen.silent_sources)
    if after is not record:
        run.put(after)
    return after, desired


def _update_preferences(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> tuple[PodRecord, DesiredPod]:
    after, desired = follow_preferences(record, desired)
    if after is not record:
        run.put(after)
        run.resized |= not run.state.grants.cpu.held_by(record.pod.uid)  # it may fit now
    return after, desired


def _update_kubelet_pod_record(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Update the source, name and phase in the record of a kubelet-managed pod, and return the record."""
    after = record if record.source == desired.source else replace(record, source=desired.source)
    if record.pod.namespaced_name != desired.pod.namespaced_name:  # the UID identifies the pod, so it is renamed
        after = replace(after, pod=replace(record.pod, namespace=desired.pod.namespace, name=desired.pod.name))
        names = {name: uid for name, uid in run.state.manifest_uids.items() if uid != record.pod.uid}
        run.state = replace(run.state, manifest_uids=names)
    after = followed(after, terminating=desired.pod.terminating, running=bool(desired.running))
    if after != record:
        run.put(after)
    _release_surplus(run, record, desired)
    if after.phase is PodPhase.TERMINATING and record.phase is not PodPhase.TERMINATING:
        message = "the pod keeps its allocation until its containers have stopped"
        run.say(DecisionKind.TERMINATING, record.pod, message=message)
    return after


def update_manifest_metadata(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Copy a manifest's labels, annotations and priority to the pod's record, and return the record."""

    def with_metadata(pod: Pod) -> Pod:
        if _get_metadata(pod) == _get_metadata(desired.pod):
            return pod
        pod = replace(pod, labels=desired.pod.labels, annotations=desired.pod.annotations, facts=desired.pod.facts)
        return replace(pod, priority=desired.pod.priority, priority_class_name=desired.pod.priority_class_name)

    after = change_record(record, with_metadata)
    if record.fingerprint not in ("", desired.fingerprint):  # without one, the rest of the manifest may differ too
        after = replace(after, fingerprint=desired.fingerprint)
    if after == record:
        return record
    run.put(after)
    return after


def _release_surplus(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> None:
    """Release what a pod holds beyond its peak request, once its init containers no longer use that."""
    pod, grants = record.pod, run.state.grants
    if desired.running:
        grants = init_containers_ended(run.managers, grants, pod, desired.running)
    elif has_standalone_surplus(run.managers, grants, record):
        running = {name for uid, name in run.seen.alive if uid == pod.uid}
        if is_standalone_surplus_unused(record, running):
            grants = release_surplus(run.managers, grants, pod)
    if grants is not run.state.grants:
        run.hold(grants)
        run.resized = True


def record_manifest_resize(run: Reconciliation, record: PodRecord, pod: Pod) -> None:
    """Record a change to a manifest's CPU or memory as a resize request, for `try_resizes` to process."""
    if record.unplaced is not None:
        if not same_sizes(record.pod, pod):
            run.put(replace(record, pod=pod))
            run.resized = True
        return
    after = edited(record, pod, run.seen.now_seconds)
    if after is record:
        return
    run.put(after)
    # the resources reserved for the deferred resize may be free now
    run.resized |= record.resize.state is ResizeState.DEFERRED
    if after.resize.desired is None:
        run.say(DecisionKind.RESIZE_WITHDRAWN, pod, message="the manifest matches the allocated resources again")
    else:
        run.decisions.append(Decision(DecisionKind.RESIZE_REQUESTED, pod, before=record.pod))


def _record_kubelet_resize(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> None:
    """Record a resize that the kubelet reports in the pod's status. `try_resizes` adjusts the allocation later."""
    after = follow_sizes(record, desired, run.seen.now_seconds)
    if after == record:
        return
    if after.pod is not record.pod and holds(run.state.grants, record.pod.uid):
        obligations = find_obligations(run.managers, run.state.grants, record)
        after = replace(after, obligations=obligations | {Obligation.EXCLUSIVE_CPUS, Obligation.RESIZE})
    run.put(after)
    if record.unplaced is None:
        run.decisions += resize_decisions(record, after)
    was_waiting = record.resize.state is ResizeState.DEFERRED or record.unplaced is not None
    if was_waiting or after.pod is not record.pod or after.resize.actual is not record.resize.actual:
        run.resized = True
    if after.pod is not record.pod:
        run.accepted[after.pod.uid] = record.pod


def _terminate_pod(run: Reconciliation, record: PodRecord, *, is_listed_by_source: bool) -> None:
    uid = record.pod.uid
    if any(alive == uid for alive, _ in run.seen.alive):
        if not is_listed_by_source and admitted_by_kubelet(record.source):
            return  # a kubelet that has just started omits running pods
        if record.phase is not PodPhase.TERMINATING:
            run.put(replace(record, phase=PodPhase.TERMINATING))
            run.say(DecisionKind.TERMINATING, record.pod, message="waiting for the pod's containers to stop")
        return
    run.release(record)


def release_unknown(run: Reconciliation, wanted: Sequence[DesiredPod]) -> None:
    """Release orphaned allocations, which have no pod record.

    An allocation is released only if no pod source reports its pod and all of the pod's containers have stopped.
    """
    listed = {desired.pod.uid for desired in wanted}
    for uid in without_record(run.state):
        if uid not in listed and _is_pod_confirmed_gone(run, uid):
            run.free(uid)
            message = "no pod source reports the pod, and it has no running containers"
            run.say(DecisionKind.RELEASED, Pod(uid, uid), message=message)

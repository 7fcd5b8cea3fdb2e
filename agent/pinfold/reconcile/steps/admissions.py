"""Allocates to the pods that have no allocation yet: first the unplaced pods, and then the new ones.

A rejected pod is retried when resources are released, or when the pod or the configuration changes.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import INVALID_POD
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.memorymanager.hugepages import HUGEPAGES_IN_USE, FreeHugepagesRule, missing_hugepages
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.feasibility import find_device_affinities
from pinfold.policies.resize_reservations import waiting_target
from pinfold.reconcile.beside_kubelet import (
    followed,
    unplaced,
)
from pinfold.reconcile.devices.assigned import (
    awaiting,
    is_awaiting,
)
from pinfold.reconcile.handlers import ask, in_order_of
from pinfold.reconcile.observation import (
    DUPLICATE_UID,
    HANDLER_FAILED,
    WAITING,
    Decision,
    DecisionKind,
    RejectedPod,
    WaitDetail,
    describe_duplicate_uid,
)
from pinfold.reconcile.steps.reconciliation import Reconciliation
from pinfold.reconcile.steps.resizes import adjust_allocations


def place(run: Reconciliation, *, retry: bool) -> None:
    """Retry the unplaced pods in admission order, if resources have been released.

    A pod that is waiting for its devices is retried when the kubelet reports them, or when the wait times out.
    """
    for record in run.pod_records_in_scope().values():
        waited = is_awaiting(record.unplaced)
        if record.unplaced is None or record.phase is PodPhase.TERMINATING or not (retry or waited):
            continue
        if missing := run.awaited(record):
            if not waited:  # an agent that has just started does not know the devices of any pod
                run.put(replace(record, unplaced=awaiting(missing)))
            continue
        _try_place(run, record)


def retry_after_allocations(run: Reconciliation) -> None:
    """Retry the admitted pods that wait for room, after others have taken some, so that their messages have the new amounts.

    A pod can even fit because there is less room. In scope container, the first container takes the first NUMA node that
    holds it, even if the others then do not fit.
    """
    adjust_allocations(run, retry=True)
    for record in run.state.pods.values():
        if record.unplaced is not None and record.phase is not PodPhase.TERMINATING and not run.awaited(record):
            _try_place(run, record)


def _try_place(run: Reconciliation, record: PodRecord) -> None:
    result = run.admit(record.pod, record.source)
    if result.admitted:
        run.grant(replace(record, unplaced=None), result)
        run.say(DecisionKind.PLACED, record.pod)
    elif (after := _still_unplaced(run, record, result)) != record:
        run.put(after)
        if is_awaiting(record.unplaced):
            run.decisions.append(_build_unplaced_decision(record.pod, result))


def _still_unplaced(run: Reconciliation, record: PodRecord, result: AdmissionResult) -> PodRecord:
    """Return the record after a failed retry. A resized pod notes where its devices are, and reserves its room there."""
    after = replace(record, unplaced=unplaced(result))
    if waiting_target(record) is None or (devices := run.devices_of(record.pod)) is None:
        return after
    return replace(after, affinities=find_device_affinities(run.managers, devices))


def admit_new(
    run: Reconciliation, wanted: Sequence[DesiredPod], before: Mapping[str, RejectedPod], *, retry: bool
) -> None:
    """Admit the desired pods that are not admitted yet, in the order of their sources unless a handler changes it.

    before: the previously rejected pods.
    retry: whether there may be more room than when they were rejected.
    """
    run.rejected = before
    records_by_name = {}
    names_by_uid = {}
    for uid, record in run.pod_records_in_scope().items():
        name = record.pod.namespaced_name
        records_by_name[name] = record
        if record.phase is not PodPhase.TERMINATING:
            names_by_uid[uid] = name
    ordered: Iterable[DesiredPod] = _with_recreated_pods_first(run, wanted)
    for handler in run.handlers:
        ordered = in_order_of(handler, run, ordered)
    for desired in ordered:
        if desired.terminal:
            continue
        pod = desired.pod
        name = pod.namespaced_name
        uid_owner = names_by_uid.setdefault(pod.uid, name)
        if name in run.refused:
            continue  # only the first listed pod of each name is considered
        if uid_owner != name:
            message = describe_duplicate_uid(name, uid_owner, pod.uid)
            run.reject(RejectedPod(pod, DUPLICATE_UID, message), DecisionKind.REFUSED)
        elif existing := records_by_name.get(name) or run.state.pods.get(pod.uid):
            is_same_pod = name in records_by_name and existing.pod.uid == pod.uid
            is_replaced = existing.phase is PodPhase.TERMINATING and not admitted_by_kubelet(desired.source)
            if is_replaced or not is_same_pod:
                message = f"waiting for the previous pod with the same name to terminate (uid {existing.pod.uid})"
                run.reject(RejectedPod(pod, WAITING, message), DecisionKind.WAITING)
        elif not retry and (rejection := _renew_rejection(run, pod, before.get(name))):
            run.refused[name] = rejection
        else:
            try_admit(run, desired)
            if pod.uid in run.state.pods:
                records_by_name[name] = run.state.pods[pod.uid]
    ask(run.handlers, lambda handler: handler.finish(run))


def _with_recreated_pods_first(run: Reconciliation, wanted: Sequence[DesiredPod]) -> Sequence[DesiredPod]:
    """Move each pod that an edit recreates ahead of the other manifests. It was terminated only because its new version fits."""
    if not (recreated := run.find_recreated_pods()):
        return wanted

    def comes_later(desired: DesiredPod) -> bool:
        return desired.pod.namespaced_name not in recreated and not admitted_by_kubelet(desired.source)

    return sorted(wanted, key=comes_later)


def _renew_rejection(run: Reconciliation, pod: Pod, last: RejectedPod | None) -> RejectedPod | None:
    """Return the pod's last rejection if it still applies, given that no resources were released."""
    if last is None or last.pod != pod or last.reason in (WAITING, HUGEPAGES_IN_USE, HANDLER_FAILED):
        return None
    if last.detail.is_from_handler:
        return ask(run.handlers, lambda handler: handler.renew(run, last))
    return last


def try_admit(run: Reconciliation, desired: DesiredPod) -> None:
    """Admit one pod, or record why it is rejected or unplaced."""
    pod = desired.pod
    record = PodRecord(pod, PodPhase.ADMITTED, run.seen.now_seconds, desired.source, desired.fingerprint)
    if admitted_by_kubelet(desired.source):
        record = replace(record, resize=desired.resize)
        _admit_kubelet_pod(run, followed(record, terminating=pod.terminating, running=bool(desired.running)))
    else:
        _admit_manifest_pod(run, record)


def _admit_kubelet_pod(run: Reconciliation, record: PodRecord) -> None:
    """Record a pod that runs in any case. It stays unplaced until its devices are known and its allocation fits."""
    if missing := run.awaited(record):
        mark = awaiting(missing)
        run.put(replace(record, unplaced=mark))
        run.say(DecisionKind.WAITING, record.pod, mark.reason, mark.message)
        return
    result = run.admit(record.pod, record.source)
    if result.admitted:
        run.decisions.append(_commit_admission(run, record, result))
    else:
        run.put(replace(record, unplaced=unplaced(result)))
        run.decisions.append(_build_unplaced_decision(record.pod, result))


def _admit_manifest_pod(run: Reconciliation, record: PodRecord) -> None:
    position = len(run.decisions)  # an admission is logged before the handlers' warnings about it
    result = run.admit(record.pod, record.source)
    if result.reason != INVALID_POD and ask(
        run.handlers, lambda handler: handler.blocks_admission(run, record, result)
    ):
        return
    if result.admitted:
        run.decisions.insert(position, _commit_admission(run, record, result))
    else:
        detail = WaitDetail(pods=run.state.pods)
        rejection = RejectedPod(record.pod, result.reason, result.message, result.hint, detail=detail)
        run.reject(rejection, DecisionKind.REFUSED, result)


def _commit_admission(run: Reconciliation, record: PodRecord, result: AdmissionResult) -> Decision:
    """Store a new pod and its allocation, and return the decision to log."""
    pod = record.pod
    run.grant(record, result)
    run.state = replace(run.state, manifest_uids={**run.state.manifest_uids, pod.namespaced_name: pod.uid})
    decision = Decision(DecisionKind.ADMITTED, pod)
    hugepages = run.seen.hugepages
    if hugepages is None or hugepages.rule is not FreeHugepagesRule.WARN:
        return decision
    if missing := missing_hugepages(result.grants, pod, hugepages.free):
        return replace(decision, reason=HUGEPAGES_IN_USE, message="; ".join(map(str, missing)))
    return decision


def _build_unplaced_decision(pod: Pod, result: AdmissionResult) -> Decision:
    decision = Decision(DecisionKind.UNPLACED, pod, result.reason, result.message, result.hint)
    return replace(decision, failed_manager=result.failed_manager)

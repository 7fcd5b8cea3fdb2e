"""Tries the waiting resizes, and adjusts each allocation to the size that a kubelet has granted."""

from dataclasses import replace
from functools import partial

from pinfold.model.pod import Pod
from pinfold.model.state import Grants, Obligation, PodPhase, PodRecord, ResizeState
from pinfold.policies.differences import Difference, Reason, find_differences
from pinfold.policies.grants import (
    holds,
)
from pinfold.policies.marks import has_wrong_size, to_affinities
from pinfold.policies.node_fit import describe_resize_reservations
from pinfold.policies.pods.charge import pod_with_resources_in_use
from pinfold.policies.pods.cpu_preferences import grant_preferences
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED_MESSAGE
from pinfold.policies.resize.decide import ResizeResult, decide_resize, retry_order
from pinfold.policies.resize.granted import resize_granted, unpin_ineligible
from pinfold.policies.resize.shortfall import pinned_shortfall, surely_lacks_room
from pinfold.policies.resize.state import answered
from pinfold.policies.start_cpus import with_start_cpus
from pinfold.reconcile import resize_events
from pinfold.reconcile.beside_kubelet import describe_obstacle, resized
from pinfold.reconcile.devices.assigned import (
    asks_for_a_place,
    assume_unknown_gpus,
    find_unpinned_cpus,
)
from pinfold.reconcile.devices.claim_admission import (
    list_device_choices,
)
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import (
    Decision,
    DecisionKind,
)
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.reconcile.steps.reconciliation import Reconciliation, in_serving_order


def try_resizes(run: Reconciliation, *, retry: bool) -> None:
    """Process new resize requests, and retry deferred resizes if resources may have been released.

    retry: whether to retry infeasible resizes too.
    """
    adjust_allocations(run, retry=retry or run.released or run.resized)
    trigger = "pod_terminated" if run.released else "periodic_retry"
    manifest_pods = [record for record in run.pod_records_in_scope().values() if not admitted_by_kubelet(record.source)]
    for record in retry_order(manifest_pods, pod_level_resources=run.managers.gates.pod_level_resources):
        if record.phase is PodPhase.TERMINATING or (run.seen.paused and holds(run.state.grants, record.pod.uid)):
            continue
        is_deferred = record.resize.state is ResizeState.DEFERRED
        if not retry and is_deferred and run.state is run.before:
            continue
        if not retry and record.resize.state is ResizeState.INFEASIBLE and record.resize.reason != OVER_QUEUE:
            continue
        if is_deferred and _is_futile(run, record):
            continue
        if _try_resize(run, record, trigger if is_deferred else ""):
            trigger = "pod_resized"
            run.resized = True


def adjust_allocations(run: Reconciliation, *, retry: bool) -> None:
    """Adjust the exclusive CPUs and memory of the pods that a kubelet has resized, or that have lost some.

    retry: whether to also retry pods whose size did not fit before.
    """
    records = run.pod_records_in_scope()
    due = [uid for uid, record in records.items() if uid in run.accepted or (retry and has_wrong_size(record))]
    while due:
        before, skipped = run.state.grants, set()
        for uid in in_serving_order(run, due):
            record = run.state.pods[uid]
            if record.degraded_reason == Reason.RESIZE_SHORT and _is_futile(run, record):
                skipped.add(uid)
            elif record.unplaced is None and record.phase is not PodPhase.TERMINATING:
                _adjust_allocation(run, record)
        run.update_marks([uid for uid in due if uid not in skipped])
        if run.state.grants == before:
            return
        run.resized = True  # a later pod may have released what an earlier one needs
        due = [uid for uid in records if has_wrong_size(run.state.pods[uid])]


def _is_futile(run: Reconciliation, record: PodRecord) -> bool:
    """Return whether a trial can skip a waiting resize, because no part of it fits."""
    if run.needs_messages:
        return False
    managers, grants = run.managers, run.state.grants
    if not admitted_by_kubelet(record.source):
        is_short = record.degraded is not None
        return not is_short and surely_lacks_room(managers, grants, record.resize.desired or record.pod)
    return surely_lacks_room(managers, grants, record.pod) and len(find_differences(managers, grants, record)) == 1


def _adjust_allocation(run: Reconciliation, record: PodRecord) -> None:
    managers = run.managers
    pod = record.pod
    after = record
    is_resized = pod.uid in run.accepted or Obligation.RESIZE in record.obligations
    grants = unpin_ineligible(managers, run.state.grants, pod) if is_resized else run.state.grants
    if grants is not run.state.grants:
        run.hold(grants)
    if not holds(grants, pod.uid):
        if is_resized:  # the next step, `place`, tries to allocate
            mark = resized() if asks_for_a_place(managers, pod) else None
            after = replace(record, unplaced=mark, affinities={})
    elif run.seen.paused:
        run.obstacles[pod.uid] = Difference(Reason.RESIZE_SHORT, PAUSED_MESSAGE)
    else:
        managers = with_start_cpus(managers, run.state, pod.uid)
        free = run.free_for(record)
        unpinned = find_unpinned_cpus(run.state, run.seen.devices)
        devices, *without_claims = list_device_choices(managers, pod, run.seen.devices, unpinned)
        devices = assume_unknown_gpus(managers, grants, pod, run.seen.devices) or devices
        adjusted, rejection = resize_granted(managers, free, record, devices)
        if rejection is not None and without_claims:
            second, rejection = resize_granted(managers, free, record, without_claims[0])
            if rejection is None:
                adjusted = second
        if adjusted.grants != free:
            run.hold_resized(adjusted.grants, free, pod.uid)
        after = replace(record, affinities={**record.affinities, **to_affinities(adjusted.affinities)})
        if rejection is not None:
            run.obstacles[pod.uid] = describe_obstacle(rejection, pinned_shortfall(managers, adjusted.grants, pod))
        elif managers.cpu is None:
            text = "exclusive CPUs cannot be resized with cpuManagerPolicy none"
            run.obstacles[pod.uid] = Difference(Reason.PINS_KEPT, text)
    if not grants.cpu.held_by(pod.uid):
        after = grant_preferences(after, run.state.grants)
    if (first := record.first.within(run.state.grants, pod.uid)) != after.first:
        after = replace(after, first=first)
    if after != record:
        run.put(after)


def _try_resize(run: Reconciliation, record: PodRecord, trigger: str) -> bool:
    """Decide on a manifest pod's resize, and return whether it has started."""
    assert record.resize.desired is not None
    free = run.free_for(record)
    node_result = decide_in_place(run, record, record.resize.desired, free)
    result = ask(run.handlers, lambda handler: handler.check_resize(run, record, node_result)) or node_result
    if result.state is ResizeState.IN_PROGRESS:
        start_resize(run, answered(record, result), result, free, trigger)
    elif result.state is not ResizeState.PENDING:
        _reject_resize(run, record, result)
    return result.state is ResizeState.IN_PROGRESS


def _reject_resize(run: Reconciliation, record: PodRecord, result: ResizeResult) -> None:
    """Record that a resize is deferred or infeasible."""
    resize = record.resize
    assert resize.desired is not None
    if not run.needs_messages and result.state is resize.state is ResizeState.DEFERRED:
        return  # only its message would change, and the next trial would then visit every pod again
    if (after := answered(record, result)) != record:
        run.put(after)
    if result.state is not resize.state:
        run.resized |= resize.state is ResizeState.DEFERRED
        event = DecisionKind.RESIZE_DEFERRED if result.state is ResizeState.DEFERRED else DecisionKind.RESIZE_INFEASIBLE
        text = resize_events.waits(resize.desired, resize.generation, result.state, result.reason, result.message)
        run.decisions.append(
            Decision(event, resize.desired, result.reason, text, before=record.pod, cause=result.message)
        )


def decide_in_place(run: Reconciliation, record: PodRecord, desired: Pod, free: Grants) -> ResizeResult:
    """Decide on a resize that adds to or takes from the pod's allocation. `free` is from `Reconciliation.free_for`."""
    managers = with_start_cpus(run.managers, run.state, desired.uid)
    result = decide_resize(managers, run.node, free, run.state.pods, record, desired, run.amounts)
    if result.reason != "OutOfmemory":
        return result
    in_use = partial(pod_with_resources_in_use, rule=run.managers.resize_rule)
    others = run.list_other_changing_pods(record)
    return replace(result, message=result.message + describe_resize_reservations("memory", others, in_use))


def start_resize(
    run: Reconciliation, resized: PodRecord, result: ResizeResult, free: Grants, trigger: str = ""
) -> None:
    """Commit the new size of a manifest pod. Its limits are written once they cover its memory usage.

    resized: the pod's record with its new size.
    free: the allocations against which the resize was decided.
    trigger: what has caused the retry of a deferred resize.
    """
    pod = resized.pod
    before = run.state.pods[pod.uid].pod
    run.hold_resized(result.grants, free, pod.uid)
    run.put(replace(resized, first=resized.first.within(run.state.grants, pod.uid)))
    text = resize_events.started(pod, resized.resize.generation)
    run.decisions.append(Decision(DecisionKind.RESIZE_STARTED, pod, trigger, text, before=before))

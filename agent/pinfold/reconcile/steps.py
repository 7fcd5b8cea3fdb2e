"""The steps of a reconciliation, in the order in which `pinfold.reconcile.decide` runs them.

A pod's allocation is released only when its source no longer reports the pod and its containers have stopped. Pods
keep their allocations while their source is unreachable. A rejected pod is retried when resources are released, or
when the pod or the configuration changes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter

from pinfold.checkpoints.repair.apply import find_losses
from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.checkpoints.repair.replacement import needs_new_allocation, replace_allocations
from pinfold.model.derived import without_key
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.resource_claims import NO_CLAIMS
from pinfold.model.state import Grants, Obligation, PodPhase, PodRecord, ResizeState, State
from pinfold.model.text.plurals import format_cpus
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import INVALID_POD, admit_pod
from pinfold.policies.admission.referral import with_referral
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.unpinned_gpus import with_own_containers
from pinfold.policies.differences import Difference, Reason, find_obligations
from pinfold.policies.grants import (
    free_again,
    has_standalone_surplus,
    hold_back,
    holds,
    init_containers_ended,
    is_standalone_surplus_unused,
    release_surplus,
    remove,
)
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.marks import awaits_replacement, has_wrong_size, to_affinities, with_mark, with_new_allocation
from pinfold.policies.memorymanager.hugepages import HUGEPAGES_IN_USE, FreeHugepagesRule, missing_hugepages
from pinfold.policies.node_fit import NodeCapacity, PodAmounts, describe_resize_reservations
from pinfold.policies.pods.charge import pod_with_resources_in_use
from pinfold.policies.pods.cpu_preferences import change_record, grant_preferences
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.sources import admitted_by_kubelet
from pinfold.policies.resize.decide import ResizeResult, decide_resize, retry_order
from pinfold.policies.resize.feasibility import find_device_affinities
from pinfold.policies.resize.granted import resize_granted, unpin_ineligible
from pinfold.policies.resize.shortfall import pinned_shortfall
from pinfold.policies.resize.state import answered, edited, same_sizes
from pinfold.policies.room import waiting_target
from pinfold.reconcile import resize_events
from pinfold.reconcile.beside_kubelet import (
    PAUSED_MESSAGE,
    describe_obstacle,
    follow_labels,
    follow_sizes,
    followed,
    paused,
    resized,
    unplaced,
)
from pinfold.reconcile.claim_admission import (
    admit_beside_claims,
    admit_without_claims,
    list_device_choices,
    with_claimed_nodes,
)
from pinfold.reconcile.desired import goes_on, speakers, without_record
from pinfold.reconcile.devices import (
    are_devices_known,
    asks_for_a_place,
    assume_unknown_gpus,
    awaited,
    awaiting,
    devices_for_admission,
    find_unpinned_cpus,
    is_awaiting,
    requests_extended_resources,
    with_claimed_devices,
    with_unpinned_cpus,
)
from pinfold.reconcile.handlers import AdmissionHandler, ask, in_order_of
from pinfold.reconcile.observation import (
    DUPLICATE_UID,
    HANDLER_FAILED,
    WAITING,
    Decision,
    DecisionKind,
    Observation,
    Refused,
    WaitDetail,
)
from pinfold.reconcile.preferences import follow_preferences
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.reconcile.resize_events import resize_decisions

Handlers = Sequence[AdmissionHandler["Reconciliation"]]
# searches for the hint of a rejection, given the pod and its source; returns None if it does not
Adviser = Callable[["Reconciliation", Pod, str, AdmissionResult], AdmissionResult | None]
_get_metadata = attrgetter("labels", "annotations", "facts", "priority", "priority_class_name")


@dataclass(slots=True)
class Reconciliation:
    """The working state of one reconciliation (one call to `decide`), and the decisions made so far."""

    managers: Managers
    node: NodeCapacity
    before: State  # the state at the start of the reconciliation
    seen: Observation
    state: State
    amounts: PodAmounts
    released: bool = False  # a terminated pod has released resources
    resized: bool = False  # a resize has released resources
    refused: dict[str, Refused] = field(default_factory=dict)  # by "namespace/name"
    decisions: list[Decision] = field(default_factory=list)
    accepted: dict[str, Pod] = field(default_factory=dict)  # UID -> the pod before the resize that its kubelet accepted
    uids: Sequence[str] | None = None  # the existing pods to process; None for all
    rejected: Mapping[str, Refused] = field(default_factory=dict)  # `refused` of the previous reconciliation
    wanted: Sequence[DesiredPod] = ()  # the desired pods with their UIDs, once the terminated pods are released
    handlers: Handlers = ()
    # the edits that a handler applies itself, ahead of the resizes
    postponed: list[tuple[AdmissionHandler[Reconciliation], DesiredPod]] = field(default_factory=list)
    adviser: Adviser | None = None  # the reconcile loop has none, because a container's start waits for it
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES  # by how much a NUMA node's allocations may exceed its memory
    obstacles: dict[str, Difference] = field(default_factory=dict)  # by UID: why an allocation could not be resized

    def pod_records_in_scope(self) -> Mapping[str, PodRecord]:
        """Return the current records of the pods to process, in admission order."""
        pods = self.state.pods
        return pods if self.uids is None else {uid: pods[uid] for uid in self.uids if uid in pods}

    def say(self, event: DecisionKind, pod: Pod, reason: str = "", message: str = "", hint: str = "") -> None:
        """Record a decision for logs and Events."""
        self.decisions.append(Decision(event, pod, reason, message, hint))

    def put(self, record: PodRecord) -> None:
        """Add or replace a pod's record."""
        before = self.state.pods.get(record.pod.uid)
        if before is not None and not record.was_resized:
            has_new_sizes = before.pod is not record.pod and not same_sizes(before.pod, record.pod)
            if has_new_sizes or before.was_resized:
                record = replace(record, was_resized=True)
        resize = record.resize
        is_waiting = waiting_target(record) is not None
        if before is not None and waiting_target(before) is not None and not is_waiting:
            self.resized = True  # its reservation has ended
        if resize.desired is None:  # a resize that the kubelet has accepted waits until the pod has its new allocation
            since = (resize.since_seconds or self.seen.now_seconds) if is_waiting else 0.0
            if since != resize.since_seconds:
                record = replace(record, resize=replace(resize, since_seconds=since))
        pods = {**self.state.pods, record.pod.uid: record}
        if before is None:
            self.amounts.add(self.state.pods, pods, record)
        self.state = replace(self.state, pods=pods)

    def hold(self, grants: Grants) -> None:
        """Replace the node's allocations."""
        self.state = replace(self.state, grants=grants)

    def grant(self, record: PodRecord, verdict: AdmissionResult) -> None:
        """Commit an admission: store the pod's allocation and its record."""
        after = with_new_allocation(self.managers, verdict.grants, record, to_affinities(verdict.affinities))
        if holds(self.state.grants, record.pod.uid):  # it was imported, and may predate the current rules
            after = replace(after, obligations=frozenset())
        self.hold(verdict.grants)
        self.put(after)

    def update_marks(self, uids: Collection[str]) -> None:
        """Compare the allocations of these pods with what they should be, and mark the pods accordingly."""
        state = self.state
        losses: Mapping[str, Sequence[Difference]] = {}
        if any(state.pods[uid].degraded for uid in uids):  # a change of the machine marks its pods beforehand
            losses = find_losses(self.managers, state.grants, state.pods, self.tolerance_bytes)
        for uid in uids:
            record = state.pods[uid]
            after = with_mark(self.managers, state.grants, record, losses.get(uid, ()), self.obstacles.get(uid))
            if after is not record or (waiting_target(record) is not None and not record.resize.since_seconds):
                self.put(after)

    def free(self, uid: str) -> None:
        """Release a pod's allocation."""
        self.hold(remove(self.managers, self.state.grants, uid))
        self.released = True

    def free_for(self, record: PodRecord) -> Grants:
        """Return the node's allocations to use when checking whether this pod's resize fits.

        If another pod's memory decrease is not applied yet, its previous memory still counts as allocated.
        """
        return hold_back(self.state.grants, (other for uid, other in self.state.pods.items() if uid != record.pod.uid))

    def hold_resized(self, grants: Grants, free: Grants, uid: str) -> None:
        """Store the node's allocations after a resize of this pod.

        free: the allocations against which the resize was checked, as returned by `free_for`.
        """
        self.hold(free_again(self.state.grants, free, grants, uid))

    def awaited(self, record: PodRecord) -> tuple[str, ...]:
        """Return the device resources that the kubelet must still report before this pod's CPUs and memory are allocated."""
        return awaited(self.managers, record, self.seen.devices, self.seen.now_seconds)

    def devices_of(self, pod: Pod) -> PodDevices | None:
        """Return the devices that affect the allocation of this pod's CPUs and memory, apart from its claims."""
        devices = devices_for_admission(pod, self.seen.devices) if self.managers.aligned else None
        if devices is None or not asks_for_a_place(self.managers, pod):
            return None
        devices = with_claimed_nodes(self.managers, pod, self.seen.devices, devices)
        own = with_claimed_devices(pod, self.seen.devices).containers
        others = find_unpinned_cpus(self.state, self.seen.devices)
        return with_unpinned_cpus(devices, with_own_containers(self.managers, pod, own, others))

    def describe_admission(self, event: DecisionKind, pod: Pod, result: AdmissionResult) -> Decision:
        """Return a decision with the inputs that a replay of the admission needs."""
        claimed = self.seen.devices.claims.get(pod.uid, NO_CLAIMS).devices
        return Decision(event, pod, devices=result.devices, reserved=result.reserved, claimed=claimed)

    def admit(self, pod: Pod, source: str) -> AdmissionResult:
        """Decide whether a pod can be admitted now. The node capacity check is skipped if a kubelet has admitted the pod."""
        node = None if admitted_by_kubelet(source) else self.node
        devices = self.devices_of(pod)
        admit = partial(admit_pod, self.managers, node, self.state, pod, self.seen.hugepages, amounts=self.amounts)
        result = None
        if self.managers.ignored_hint is not PlacementHint.CLAIMS:
            unpinned = None if devices is None else devices.unpinned
            result = admit_beside_claims(self.managers, pod, self.seen.devices, admit, unpinned)
        if result is None:
            result = admit_without_claims(pod, devices, admit)
        if self.seen.paused and result.admitted and holds(result.grants, pod.uid):
            return paused(result)
        if result.admitted:
            return result
        if self.adviser is not None and (advised := self.adviser(self, pod, source, result)):
            return advised
        return with_referral(result, pod.namespaced_name, devices)

    def reject(self, rejection: Refused, event: DecisionKind, result: AdmissionResult | None = None) -> None:
        """Record why a pod is not admitted, with the node's result if that is the cause. Each reason is logged once."""
        name = rejection.pod.namespaced_name
        rejection = rejection.after(self.rejected.get(name))
        self.refused[name] = rejection
        if rejection.is_news:
            decision = Decision(event, rejection.pod, rejection.reason, rejection.message, rejection.hint)
            self.decisions.append(decision if result is None else _with_rejection_details(decision, result))

    def release(self, record: PodRecord) -> None:
        """Release a pod's allocation, and remove its record."""
        self.free(record.pod.uid)
        self.state = replace(
            self.state,
            pods=without_key(self.state.pods, record.pod.uid),
            manifest_uids=without_key(self.state.manifest_uids, record.pod.namespaced_name),
        )
        if not record.is_force_deleted:  # its release was announced under its real name
            self.say(DecisionKind.RELEASED, record.pod)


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


def replace_lost(run: Reconciliation, *, retry: bool) -> None:
    """Allocate the pods again whose allocations cannot be completed in place, as after a reboot with another layout.

    retry: whether there may be more room than at the last attempt. A pod's devices can become known at any time.
    """
    waiting = []
    has_devices = False
    for uid, record in run.pod_records_in_scope().items():
        is_released_by_resize = uid in run.accepted and not holds(run.state.grants, uid)
        if not needs_new_allocation(run.state.grants, record) or is_released_by_resize:
            continue
        if not admitted_by_kubelet(record.source) or are_devices_known(run.managers, record.pod, run.seen.devices):
            waiting.append(record.pod)
            has_devices |= uid in run.seen.devices.claims or requests_extended_resources(record.pod)
    if not waiting or run.seen.paused or not (retry or has_devices):
        return
    unpinned = find_unpinned_cpus(run.state, run.seen.devices)
    devices = {pod.uid: list_device_choices(run.managers, pod, run.seen.devices, unpinned) for pod in waiting}
    before = run.state
    losses = find_losses(run.managers, before.grants, before.pods, run.tolerance_bytes)
    run.state = replace_allocations(run.managers, before, _in_serving_order(run, devices), losses, devices)
    run.update_marks(devices)
    if run.state.grants != before.grants:
        run.resized = True
        replace_lost(run, retry=True)  # a later pod may have left the room that an earlier one needs


def _in_serving_order(run: Reconciliation, uids: Collection[str]) -> list[str]:
    """Sort the pods that wait for the rest of their allocations by priority, and running pods before stopped ones."""
    running = {uid for uid, _ in run.seen.alive}

    def rank(uid: str) -> tuple[int, bool, bool]:
        return -(run.state.pods[uid].pod.priority or 0), uid not in running, uid in run.seen.abandoned

    return sorted(uids, key=rank)


def try_resizes(run: Reconciliation, *, retry: bool) -> None:
    """Process new resize requests, and retry deferred resizes if resources may have been released.

    retry: whether to retry infeasible resizes too.
    """
    _adjust_allocations(run, retry=retry or run.released or run.resized)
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
        if message := run.seen.over_queue.get(record.pod.namespaced_name):
            _reject_resize(run, record, ResizeResult(ResizeState.INFEASIBLE, run.state.grants, OVER_QUEUE, message))
        elif _try_resize(run, record, trigger if is_deferred else ""):
            trigger = "pod_resized"
            run.resized = True


def _adjust_allocations(run: Reconciliation, *, retry: bool) -> None:
    """Adjust the exclusive CPUs and memory of the pods that a kubelet has resized, or that have lost some.

    retry: whether to also retry pods whose size did not fit before.
    """
    records = run.pod_records_in_scope()
    due = [uid for uid, record in records.items() if uid in run.accepted or (retry and has_wrong_size(record))]
    while due:
        before = run.state.grants
        for uid in _in_serving_order(run, due):
            record = run.state.pods[uid]
            if record.unplaced is None and record.phase is not PodPhase.TERMINATING:
                _adjust_allocation(run, record)
        run.update_marks(due)
        if run.state.grants == before:
            return
        run.resized = True  # a later pod may have released what an earlier one needs
        due = [uid for uid in records if has_wrong_size(run.state.pods[uid])]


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
    in_use = partial(pod_with_resources_in_use, rule=run.managers.resize_rule)
    running = map(in_use, run.state.pods.values())
    result = decide_resize(run.managers, run.node, free, running, record, desired, run.amounts)
    if result.reason != "OutOfmemory":
        return result
    others = (other for uid, other in run.state.pods.items() if uid != record.pod.uid)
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
    if is_host_workload(pod.uid):  # a `pinfold pin` pod may shrink below its initial allocation
        resized = replace(resized, first=resized.first.within(run.state.grants, pod.uid))
    run.put(resized)
    text = resize_events.started(pod, resized.resize.generation)
    run.decisions.append(Decision(DecisionKind.RESIZE_STARTED, pod, trigger, text, before=before))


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
    _adjust_allocations(run, retry=True)
    for record in run.state.pods.values():
        if record.unplaced is not None and record.phase is not PodPhase.TERMINATING and not run.awaited(record):
            _try_place(run, record)


def _try_place(run: Reconciliation, record: PodRecord) -> None:
    result = run.admit(record.pod, record.source)
    if result.admitted:
        run.grant(replace(record, unplaced=None), result)
        run.decisions.append(run.describe_admission(DecisionKind.PLACED, record.pod, result))
    elif (after := _still_unplaced(run, record, result)) != record:
        run.put(after)
        if is_awaiting(record.unplaced):
            run.decisions.append(_build_unplaced_decision(run, record.pod, result.reason, result))


def _still_unplaced(run: Reconciliation, record: PodRecord, result: AdmissionResult) -> PodRecord:
    """Return the record after a failed retry. A resized pod notes where its devices are, and reserves its room there."""
    after = replace(record, unplaced=unplaced(result))
    if waiting_target(record) is None or (devices := run.devices_of(record.pod)) is None:
        return after
    return replace(after, affinities=find_device_affinities(run.managers, devices))


def admit_new(run: Reconciliation, wanted: Sequence[DesiredPod], before: Mapping[str, Refused], *, retry: bool) -> None:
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
    ordered: Iterable[DesiredPod] = wanted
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
            message = f"pod {name} has the same uid as pod {uid_owner}: {pod.uid}"
            run.reject(Refused(pod, DUPLICATE_UID, message), DecisionKind.REFUSED)
        elif existing := records_by_name.get(name) or run.state.pods.get(pod.uid):
            is_same_pod = name in records_by_name and existing.pod.uid == pod.uid
            is_replaced = existing.phase is PodPhase.TERMINATING and not admitted_by_kubelet(desired.source)
            if is_replaced or not is_same_pod:
                message = f"waiting for the previous pod with the same name to terminate (uid {existing.pod.uid})"
                run.reject(Refused(pod, WAITING, message), DecisionKind.WAITING)
        elif not retry and (rejection := _renew_rejection(run, pod, before.get(name))):
            run.refused[name] = rejection
        else:
            try_admit(run, desired)
            if pod.uid in run.state.pods:
                records_by_name[name] = run.state.pods[pod.uid]
    ask(run.handlers, lambda handler: handler.finish(run))


def _renew_rejection(run: Reconciliation, pod: Pod, last: Refused | None) -> Refused | None:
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
        mark = unplaced(result)
        run.put(replace(record, unplaced=mark))
        run.decisions.append(_build_unplaced_decision(run, record.pod, mark.reason, result))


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
        rejection = Refused(record.pod, result.reason, result.message, result.hint, detail=detail)
        run.reject(rejection, DecisionKind.REFUSED, result)


def _commit_admission(run: Reconciliation, record: PodRecord, result: AdmissionResult) -> Decision:
    """Store a new pod and its allocation, and return the decision to log."""
    pod = record.pod
    run.grant(record, result)
    run.state = replace(run.state, manifest_uids={**run.state.manifest_uids, pod.namespaced_name: pod.uid})
    decision = run.describe_admission(DecisionKind.ADMITTED, pod, result)
    hugepages = run.seen.hugepages
    if hugepages is None or hugepages.rule is not FreeHugepagesRule.WARN:
        return decision
    if missing := missing_hugepages(result.grants, pod, hugepages.free):
        return replace(decision, reason=HUGEPAGES_IN_USE, message="; ".join(map(str, missing)))
    return decision


def _build_unplaced_decision(run: Reconciliation, pod: Pod, reason: str, result: AdmissionResult) -> Decision:
    decision = run.describe_admission(DecisionKind.UNPLACED, pod, result)
    decision = replace(decision, reason=reason, message=result.message, hint=result.hint, devices=run.devices_of(pod))
    return _with_rejection_details(decision, result)


def _with_rejection_details(decision: Decision, result: AdmissionResult) -> Decision:
    return replace(decision, reserved=result.reserved, failed_manager=result.failed_manager, held_by=result.held_by)


def update_marks(run: Reconciliation) -> None:
    """Update the marks of the pods that have changed, and report those whose lost CPUs or memory were replaced."""
    if run.state is run.before:
        return
    changed = [uid for uid, record in run.state.pods.items() if record is not run.before.pods.get(uid)]
    run.update_marks(changed)
    for uid in changed:
        before = run.before.pods.get(uid)
        if before is not None and awaits_replacement(before) and run.state.pods[uid].degraded is None:
            cpus = run.state.grants.cpu.held_by(uid)
            allocation = format_cpus(cpus) if cpus else "no exclusive CPUs"
            message = f"the allocation is complete again; the pod now has {allocation}"
            run.say(DecisionKind.REPLACED, before.pod, before.degraded_reason, message)

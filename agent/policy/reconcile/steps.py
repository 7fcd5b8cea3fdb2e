"""The steps of a reconciliation, in the order in which `agent.policy.reconcile.decide` runs them.

A pod's allocation is released only when its source no longer reports the pod and its containers have stopped. Pods
keep their allocations while their source is unreachable. A rejected pod is retried when resources are released, or
when the pod or the configuration changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from agent.model.derived import without_key
from agent.model.plurals import format_cpus
from agent.model.pod import Pod, QOSClass
from agent.model.podresources import PodDevices
from agent.model.resource_claims import NO_CLAIMS
from agent.model.state import Grants, Obligation, PodPhase, PodRecord, ResizeState, State
from agent.policy.admission.advice import advised
from agent.policy.admission.pod import INVALID_POD, admit_pod
from agent.policy.allocation.result import AdmissionResult
from agent.policy.differences import Difference, Reason, find_obligations
from agent.policy.grants import free_again, hold_back, holds, init_containers_ended, remove
from agent.policy.managers import Managers
from agent.policy.marks import awaits_replacement, has_wrong_size, to_affinities, with_mark, with_new_allocation
from agent.policy.memorymanager.hugepages import HUGEPAGES_IN_USE, FreeHugepagesRule, missing_hugepages
from agent.policy.node_fit import NodeCapacity, PodAmounts, describe_resize_reservations
from agent.policy.pods.charge import pod_with_resources_in_use
from agent.policy.pods.cpu_preferences import change_record, grant_preferences
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.pods.qos import pod_qos
from agent.policy.reconcile import resize_events
from agent.policy.reconcile.beside_kubelet import (
    PAUSED_MESSAGE,
    admitted_by_kubelet,
    describe_obstacle,
    follow_sizes,
    followed,
    paused,
    resized,
    unplaced,
)
from agent.policy.reconcile.claim_admission import (
    admit_beside_claims,
    admit_without_claims,
    list_device_choices,
)
from agent.policy.reconcile.desired import goes_on, speakers, stays_in_queue, without_record
from agent.policy.reconcile.devices import (
    are_devices_known,
    asks_for_a_place,
    awaited,
    awaiting,
    devices_for_admission,
    is_awaiting,
    requests_extended_resources,
)
from agent.policy.reconcile.observation import DUPLICATE_UID as DUPLICATE_UID
from agent.policy.reconcile.observation import WAITING as WAITING
from agent.policy.reconcile.observation import Decision, DecisionKind, DesiredPod, Observation, Refused
from agent.policy.reconcile.preferences import follow_preferences, needs_new_cpus
from agent.policy.reconcile.queue_gate import (
    AWAITING_QUEUE,
    ROOM_RESERVED,
    QueueVerdict,
    charged_pod,
    is_queued,
)
from agent.policy.reconcile.queue_gate import OVER_QUEUE as OVER_QUEUE
from agent.policy.reconcile.queueing.overtaking import WaitingLines
from agent.policy.reconcile.queueing.trial import Trial
from agent.policy.reconcile.resize_events import resize_decisions
from agent.policy.repair.apply import find_losses
from agent.policy.repair.plan import DEFAULT_TOLERANCE_BYTES
from agent.policy.repair.replacement import needs_new_allocation, replace_allocations
from agent.policy.resize.decide import ResizeResult, decide_resize, retry_order
from agent.policy.resize.feasibility import find_device_affinities
from agent.policy.resize.granted import resize_granted, unpin_ineligible
from agent.policy.resize.shortfall import pinned_shortfall
from agent.policy.resize.state import answered, edited, same_sizes
from agent.policy.room import waiting_target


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
    reclaimer: Pod | None = None  # the waiting pod for which the victims are being stopped
    changed_pins: list[DesiredPod] = field(default_factory=list)  # for `pin_changes.change_pins`
    advises: bool = True  # whether rejections get a verified hint, which costs several more admissions
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES  # see `Change`
    obstacles: dict[str, Difference] = field(default_factory=dict)  # by UID; see `with_mark`

    @property
    def trial(self) -> Trial:
        """Trial admissions with the same inputs."""
        return Trial(self.managers, self.node, self.seen, self.amounts)

    @property
    def victims(self) -> Collection[str]:
        """The UIDs of the pods that are being evicted."""
        return [each.uid for each in self.seen.evictions if each.is_in_progress(self.state)]

    def pod_records_in_scope(self) -> Mapping[str, PodRecord]:
        """Return the current records of the pods to process, in admission order."""
        pods = self.state.pods
        return pods if self.uids is None else {uid: pods[uid] for uid in self.uids if uid in pods}

    def say(self, event: DecisionKind, pod: Pod, reason: str = "", message: str = "", hint: str = "") -> None:
        """Record a decision for logs and Events."""
        self.decisions.append(Decision(event, pod, reason, message, hint))

    def put(self, record: PodRecord) -> None:
        """Add or replace a pod's record."""
        before, resize = self.state.pods.get(record.pod.uid), record.resize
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
        return devices if devices is not None and asks_for_a_place(self.managers, pod) else None

    def describe_admission(self, event: DecisionKind, pod: Pod, verdict: AdmissionResult) -> Decision:
        """Return a decision with the inputs that a replay of the admission needs."""
        claimed = self.seen.devices.claims.get(pod.uid, NO_CLAIMS).devices
        return Decision(event, pod, devices=verdict.devices, reserved=verdict.reserved, claimed=claimed)

    def admit(self, pod: Pod, source: str, *, needs_hint: bool = True) -> AdmissionResult:
        """Decide whether a pod can be admitted now. The node capacity check is skipped if a kubelet has admitted the pod."""
        node = None if admitted_by_kubelet(source) else self.node
        devices = self.devices_of(pod)
        admit = partial(admit_pod, self.managers, node, self.state, pod, self.seen.hugepages, amounts=self.amounts)
        verdict = admit_beside_claims(self.managers, pod, self.seen.devices, admit) or admit_without_claims(
            pod, devices, admit
        )
        if self.advises and needs_hint:
            verdict = advised(self.managers, node, self.state, pod, verdict, devices, self.amounts)
        given = verdict.admitted and holds(verdict.grants, pod.uid)
        return paused(verdict) if given and self.seen.paused else verdict

    def ask_queue(self, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """Decide whether a manifest pod's queues allow it; see `QueueGate.check`."""
        return QueueVerdict() if self.seen.queues is None else self.seen.queues.check(self.state, pod, held)

    def changes_queue(self, record: PodRecord, desired: DesiredPod) -> bool:
        """Return whether a pod's new version has another queue or preemptibility than its record."""
        queues = self.seen.queues
        return queues is not None and not stays_in_queue(record, desired, queues.label)

    def note_unchecked(self, pod: Pod, verdict: QueueVerdict) -> None:
        """Warn if a pod or resize was allowed without a check of its queue."""
        if verdict.is_unchecked:
            self.say(DecisionKind.UNCHECKED, pod, message=verdict.message)

    def fits_without(self, state: State, pod: Pod, uids: Collection[str]) -> bool:
        """Return whether the node and the queues would admit a manifest pod if these pods were released from `state`."""
        return self.trial.fits(self.trial.release(state, uids), pod)

    def takes_reclaimed_room(self, after: State) -> bool:
        """Return whether a change of the state would keep the reclaimer from fitting once its victims have stopped."""
        pod, victims = self.reclaimer, self.victims
        if pod is None or pod.uid in after.pods:
            return False
        return not self.fits_without(after, pod, victims) and self.fits_without(self.state, pod, victims)

    def release(self, record: PodRecord) -> None:
        """Release a pod's allocation, and remove its record."""
        self.free(record.pod.uid)
        self.state = replace(
            self.state,
            pods=without_key(self.state.pods, record.pod.uid),
            manifest_uids=without_key(self.state.manifest_uids, record.pod.namespaced_name),
        )
        self.say(DecisionKind.RELEASED, record.pod)


def follow_known(run: Reconciliation, wanted: Sequence[DesiredPod]) -> None:
    """Update the admitted pods from their sources, and release those that have terminated."""
    by_uid = speakers(run.state, wanted)
    victims = run.victims
    for uid, record in run.pod_records_in_scope().items():
        each = by_uid.get(uid)
        if uid in victims:
            continue  # see `reclaim.finish_reclaim`
        if _is_pod_source_unavailable(run, record):
            if each is not None and each.source not in run.seen.silent_sources:
                record = replace(record, source=each.source)  # another source takes over the pod
                run.put(record)
            elif not _is_pod_confirmed_gone(run, uid):
                continue
        if each is None or not goes_on(record, each):
            _terminate_pod(run, record, is_listed_by_source=each is not None)
        elif admitted_by_kubelet(each.source):
            record, each = _update_preferences(run, record, each)
            _record_kubelet_resize(run, _update_kubelet_pod_record(run, record, each), each)
        else:
            _follow_manifest(run, record, each)


def _follow_manifest(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> None:
    if record.phase is PodPhase.TERMINATING and not is_host_workload(record.pod.uid):
        record = replace(record, phase=PodPhase.RUNNING)  # the manifest is restored
        run.put(record)
        run.resized = True  # a terminating pod is not retried
    if needs_new_cpus(run.managers, run.state.grants, record, desired.pod) or run.changes_queue(record, desired):
        run.changed_pins.append(desired)
        return
    record, desired = _update_preferences(run, record, desired)
    record_manifest_resize(run, update_manifest_metadata(run, record, desired), desired.pod)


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


def _update_preferences(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> tuple[PodRecord, DesiredPod]:
    after, desired = follow_preferences(record, desired)
    if after is not record:
        run.put(after)
        run.resized |= not run.state.grants.cpu.held_by(record.pod.uid)  # it may fit now
    return after, desired


def _update_kubelet_pod_record(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Update the source, name and phase in the record of a kubelet-managed pod, and return the record."""
    after = replace(record, source=desired.source)
    here = record.pod
    if here.namespaced_name != desired.pod.namespaced_name:  # the UID identifies the pod; the kubelet's name wins
        after = replace(after, pod=replace(here, namespace=desired.pod.namespace, name=desired.pod.name))
        names = {name: uid for name, uid in run.state.manifest_uids.items() if uid != here.uid}
        run.state = replace(run.state, manifest_uids=names)
    after = followed(after, terminating=desired.pod.terminating, running=bool(desired.running))
    if after != record:
        run.put(after)
    if desired.running:
        _release_init_container_resources(run, record.pod, desired.running)
    if after.phase is PodPhase.TERMINATING and record.phase is not PodPhase.TERMINATING:
        run.say(
            DecisionKind.TERMINATING,
            record.pod,
            message="the pod keeps its allocation until its containers have stopped",
        )
    return after


def update_manifest_metadata(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Copy a manifest's labels, annotations and priority to the pod's record, and return the record."""

    def with_metadata(pod: Pod) -> Pod:
        pod = replace(pod, labels=desired.pod.labels, annotations=desired.pod.annotations)
        return replace(pod, priority=desired.pod.priority, priority_class_name=desired.pod.priority_class_name)

    after = change_record(record, with_metadata)
    if is_host_workload(record.pod.uid):
        after = _with_pin_status(run, after, desired)
    elif record.fingerprint:  # without one, the rest of the manifest may differ too
        after = replace(after, fingerprint=desired.fingerprint)
    if after == record:
        return record
    run.put(after)
    return after


def _with_pin_status(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Return the record of a `pinfold pin` pod. One that was terminating has been pinned again."""
    phase = PodPhase.RUNNING if record.phase is PodPhase.TERMINATING else record.phase
    # A resize keeps the pod's status, so a pod that gives up its memory limit needs its manifest's QoS class beforehand.
    status = record.pod.status
    if desired.pod.status.qos_class == QOSClass.GUARANTEED and not status.qos_class:
        has_exclusive_cpus = bool(run.state.grants.cpu.held_by(record.pod.uid))
        if has_exclusive_cpus or pod_qos(record.pod, pod_level_resources=False) is QOSClass.GUARANTEED:
            status = replace(status, qos_class=desired.pod.status.qos_class)
    return replace(record, pod=replace(record.pod, status=status), phase=phase, fingerprint=desired.fingerprint)


def _release_init_container_resources(run: Reconciliation, pod: Pod, container: str) -> None:
    """Release the resources that only the init containers needed, once `container` is running."""
    grants = init_containers_ended(run.managers, run.state.grants, pod, container)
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
    run.resized = run.resized or after.pod is not record.pod or after.resize.actual is not record.resize.actual
    run.resized |= record.resize.state is ResizeState.DEFERRED or record.unplaced is not None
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
    named = {each.pod.uid for each in wanted}
    for uid in without_record(run.state):
        if uid not in named and _is_pod_confirmed_gone(run, uid):
            run.free(uid)
            run.say(
                DecisionKind.RELEASED,
                Pod(uid, uid),
                message="no pod source reports the pod, and it has no running containers",
            )


def replace_lost(run: Reconciliation, *, retry: bool) -> None:
    """Allocate the pods again whose allocations cannot be completed in place, as after a reboot with another layout.

    retry: whether there may be more room than at the last attempt. A pod's devices can become known at any time.
    """
    devices = {}
    for uid, record in run.pod_records_in_scope().items():
        is_unpinned_by_resize = uid in run.accepted and not holds(run.state.grants, uid)
        if not needs_new_allocation(run.state.grants, record) or is_unpinned_by_resize:
            continue
        if not admitted_by_kubelet(record.source) or are_devices_known(run.managers, record.pod, run.seen.devices):
            devices[uid] = list_device_choices(run.managers, record.pod, run.seen.devices)
    has_devices = any(
        uid in run.seen.devices.claims or requests_extended_resources(run.state.pods[uid].pod) for uid in devices
    )
    if not devices or run.seen.paused or not (retry or has_devices):
        return
    before = run.state
    losses = find_losses(run.managers, before.grants, before.pods, run.tolerance_bytes)
    run.state = replace_allocations(run.managers, before, _in_serving_order(run, devices), losses, devices)
    run.resized |= run.state.grants != before.grants
    run.update_marks(devices)


def _in_serving_order(run: Reconciliation, uids: Collection[str]) -> list[str]:
    """Sort the pods that wait for the rest of their allocations by priority, and running pods before stopped ones."""
    running = {uid for uid, _ in run.seen.alive}

    def rank(uid: str) -> tuple[int, bool, bool]:
        return -(run.state.pods[uid].pod.priority or 0), uid not in running, uid in run.seen.abandoned

    return sorted(uids, key=rank)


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
            message = f"the allocation is complete again; the pod now has {format_cpus(cpus) if cpus else 'no exclusive CPUs'}"
            run.say(DecisionKind.REPLACED, before.pod, before.degraded_reason, message)


def try_resizes(run: Reconciliation, *, retry: bool) -> None:
    """Process new resize requests, and retry deferred resizes if resources may have been released.

    retry: whether to retry infeasible resizes too.
    """
    _adjust_allocations(run, retry=retry or run.released or run.resized)
    gates = run.managers.gates
    freed = "pod_terminated" if run.released else "periodic_retry"
    ours = [record for record in run.pod_records_in_scope().values() if not admitted_by_kubelet(record.source)]
    for record in retry_order(ours, pod_level_resources=gates.pod_level_resources):
        waiting = record.resize.state
        quiet = waiting is ResizeState.DEFERRED and run.state is run.before
        if record.phase is PodPhase.TERMINATING or (run.seen.paused and holds(run.state.grants, record.pod.uid)):
            continue
        if not retry and (quiet or (waiting is ResizeState.INFEASIBLE and record.resize.reason != OVER_QUEUE)):
            continue
        if _try_resize(run, record, freed if waiting is ResizeState.DEFERRED else ""):
            freed, run.resized = "pod_resized", True


def _adjust_allocations(run: Reconciliation, *, retry: bool) -> None:
    """Adjust the exclusive CPUs and pinned memory of the pods that a kubelet has resized, or that have lost some.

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
        # a later pod may have released what an earlier one needs
        is_changed = run.state.grants != before
        run.resized |= is_changed
        due = [uid for uid in records if is_changed and has_wrong_size(run.state.pods[uid])]


def _adjust_allocation(run: Reconciliation, record: PodRecord) -> None:
    managers, pod = run.managers, record.pod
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
        devices, *without_claims = list_device_choices(managers, pod, run.seen.devices)
        found, rejection = resize_granted(managers, free, record, devices)
        if rejection is not None and without_claims:
            second, rejection = resize_granted(managers, free, record, without_claims[0])
            found = second if rejection is None else found
        if found.grants != free:
            run.hold_resized(found.grants, free, pod.uid)
        after = replace(record, affinities={**record.affinities, **to_affinities(found.affinities)})
        if rejection is not None:
            run.obstacles[pod.uid] = describe_obstacle(rejection, pinned_shortfall(managers, found.grants, pod))
        elif managers.cpu is None:
            text = "exclusive CPUs cannot be resized with cpuManagerPolicy none"
            run.obstacles[pod.uid] = Difference(Reason.PINS_KEPT, text)
    if not grants.cpu.held_by(pod.uid):
        after = grant_preferences(after, run.state.grants)
    after = replace(after, first=record.first.within(run.state.grants, pod.uid))
    if after != record:
        run.put(after)


def _try_resize(run: Reconciliation, record: PodRecord, trigger: str) -> bool:
    desired, resize = record.resize.desired, record.resize
    assert desired is not None
    free = run.free_for(record)
    verdict = decide_in_place(run, record, desired, free)
    queue = run.ask_queue(desired, charged_pod(_find_earlier_record(run, record), run.managers.resize_rule))
    if why := run.seen.over_queue.get(desired.namespaced_name, queue.message if queue.allowed is False else ""):
        verdict = ResizeResult(ResizeState.INFEASIBLE, run.state.grants, OVER_QUEUE, why)
    after = answered(record, verdict)
    if verdict.state is not ResizeState.INFEASIBLE:
        if queue.allowed is None or resize_takes_reclaimed_room(run, after, verdict, free):
            if resize.state is ResizeState.INFEASIBLE and resize.reason != OVER_QUEUE:
                run.put(answered(record, ResizeResult(ResizeState.PENDING, run.state.grants)))
            return False
        run.note_unchecked(desired, queue)
    if verdict.state is ResizeState.IN_PROGRESS:
        start_resize(run, after, verdict, free, trigger)
        return True
    if after != record:
        run.put(after)
    if verdict.state is not resize.state:
        run.resized |= resize.state is ResizeState.DEFERRED
        event = (
            DecisionKind.RESIZE_DEFERRED if verdict.state is ResizeState.DEFERRED else DecisionKind.RESIZE_INFEASIBLE
        )
        text = resize_events.waits(desired, resize.generation, verdict.state, verdict.reason, verdict.message)
        run.say(event, desired, verdict.reason, text)
    return False


def decide_in_place(run: Reconciliation, record: PodRecord, desired: Pod, free: Grants) -> ResizeResult:
    """Decide on a resize that adds to or takes from the pod's allocation. `free` is from `Reconciliation.free_for`."""
    in_use = partial(pod_with_resources_in_use, rule=run.managers.resize_rule)
    running = map(in_use, run.state.pods.values())
    verdict = decide_resize(run.managers, run.node, free, running, record, desired, run.amounts)
    if verdict.reason != "OutOfmemory":
        return verdict
    others = (other for uid, other in run.state.pods.items() if uid != record.pod.uid)
    return replace(verdict, message=verdict.message + describe_resize_reservations("memory", others, in_use))


def start_resize(
    run: Reconciliation, resized: PodRecord, verdict: ResizeResult, free: Grants, trigger: str = ""
) -> None:
    """Commit the new size of a manifest pod. Its limits are written once they cover its memory usage.

    resized: the record that `answered` has returned for the verdict.
    free: the allocations against which the resize was decided.
    trigger: what has caused the retry of a deferred resize.
    """
    pod = resized.pod
    run.hold_resized(verdict.grants, free, pod.uid)
    if is_host_workload(pod.uid):  # a `pinfold pin` pod may shrink below its initial allocation
        resized = replace(resized, first=resized.first.within(run.state.grants, pod.uid))
    run.put(resized)
    run.say(DecisionKind.RESIZE_STARTED, pod, trigger, resize_events.started(pod, resized.resize.generation))


def _find_earlier_record(run: Reconciliation, record: PodRecord) -> PodRecord:
    """Return the record with the deferred resize that an edit has just replaced, if any: its queue has allowed that size."""
    before = run.before.pods.get(record.pod.uid, record)
    return before if before.resize.state is ResizeState.DEFERRED else record


def resize_takes_reclaimed_room(run: Reconciliation, resized: PodRecord, verdict: ResizeResult, free: Grants) -> bool:
    """Return whether a resize would keep the reclaimer from fitting; see `start_resize` for the arguments."""
    if run.reclaimer is None:
        return False
    uid, grants = resized.pod.uid, run.state.grants
    if verdict.state is ResizeState.IN_PROGRESS:
        grants = free_again(grants, free, verdict.grants, uid)
    return run.takes_reclaimed_room(replace(run.state, grants=grants, pods={**run.state.pods, uid: resized}))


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


def place_after_allocations(run: Reconciliation) -> None:
    """Retry the unplaced pods that can fit because there is less room.

    In scope container, the first container takes the first NUMA node that holds it, even if the others then do not fit.
    """
    for record in run.state.pods.values():
        if record.unplaced is None or len(record.pod.containers) == 1 or record.phase is PodPhase.TERMINATING:
            continue
        if not run.awaited(record):
            _try_place(run, record)


def _try_place(run: Reconciliation, record: PodRecord) -> None:
    verdict = run.admit(record.pod, record.source)
    if verdict.admitted:
        run.grant(replace(record, unplaced=None), verdict)
        run.decisions.append(run.describe_admission(DecisionKind.PLACED, record.pod, verdict))
    elif (after := _still_unplaced(run, record, verdict)) != record:
        run.put(after)
        if is_awaiting(record.unplaced):
            run.decisions.append(_build_unplaced_decision(run, record.pod, verdict.reason, verdict))


def _still_unplaced(run: Reconciliation, record: PodRecord, verdict: AdmissionResult) -> PodRecord:
    """Return the record after a failed retry. A resized pod notes where its devices are, and reserves its room there."""
    after = replace(record, unplaced=unplaced(verdict))
    if waiting_target(record) is None or (devices := run.devices_of(record.pod)) is None:
        return after
    return replace(after, affinities=find_device_affinities(run.managers, devices))


def admit_new(run: Reconciliation, wanted: Sequence[DesiredPod], before: Mapping[str, Refused], *, retry: bool) -> None:
    """Admit the desired pods that are not admitted yet: in the order of their sources, and then those in a queue.

    before: the previously rejected pods.
    """
    run.rejected = before
    names = {record.pod.namespaced_name: record for record in run.pod_records_in_scope().values()}
    here = (record.pod for record in run.pod_records_in_scope().values() if record.phase is not PodPhase.TERMINATING)
    seen_uids = {pod.uid: pod.namespaced_name for pod in here}
    lines = _start_lines(run, wanted)
    for each in _in_queue_order(run, wanted):
        if each.terminal:
            continue
        pod = each.pod
        key = pod.namespaced_name
        twin = seen_uids.setdefault(pod.uid, key)
        if key in run.refused:
            continue  # only the first listed pod of each name is considered
        last = before.get(key)
        if twin != key:
            _record_rejection(
                run, last, Refused(pod, DUPLICATE_UID, f"pod {key} has the same uid as pod {twin}: {pod.uid}")
            )
            continue
        holder = names.get(key)
        known = run.state.pods.get(pod.uid)
        goes_on = known is not None and (known.phase is not PodPhase.TERMINATING or admitted_by_kubelet(each.source))
        if goes_on and holder is known:
            continue
        if (before_it := holder or known) is not None:
            message = f"waiting for the previous pod with the same name to terminate (uid {before_it.pod.uid})"
            _record_rejection(run, last, Refused(pod, WAITING, message), DecisionKind.WAITING)
            continue
        if last is not None and not retry and last.pod == pod and _still_applies(run, last, lines):
            run.refused[key] = _update_queue_rejection(run, last) if last.reason == OVER_QUEUE else last
        else:
            try_admit(run, each, lines)
        if pod.uid in run.state.pods:
            names[key] = run.state.pods[pod.uid]
        elif lines is not None and pod.uid not in run.seen.without_unit:
            lines.add(run.refused[key])
    for key, rejection in run.refused.items():
        lacks_unit = rejection.pod.uid in run.seen.without_unit
        predecessors = rejection.predecessors if lines is None else lines.predecessors.get(key, rejection.predecessors)
        if (lacks_unit, predecessors) != (rejection.lacks_unit, rejection.predecessors):
            run.refused[key] = replace(rejection, lacks_unit=lacks_unit, predecessors=predecessors)


def _start_lines(run: Reconciliation, wanted: Sequence[DesiredPod]) -> WaitingLines | None:
    if run.seen.queues is None:
        return None
    waiting = []
    for desired in wanted:
        pod = desired.pod
        if admitted_by_kubelet(desired.source) or pod.uid in run.state.pods or pod.uid in run.seen.without_unit:
            continue
        rejection = run.rejected.get(pod.namespaced_name)
        if rejection is None or rejection.claims_room or rejection.pod != pod:
            waiting.append(pod)
    return WaitingLines(run.trial, run.seen.queues, waiting)


def _still_applies(run: Reconciliation, rejection: Refused, lines: WaitingLines | None) -> bool:
    """Return whether a pod would be rejected for the same reason again, given that no resources were released."""
    if rejection.reason == OVER_QUEUE:
        return run.ask_queue(rejection.pod).allowed is False
    if rejection.reason == ROOM_RESERVED and lines is not None:
        hold = lines.find_hold(run.state, rejection.pod)
        if hold is None or hold.message != rejection.message:
            return False
        return hold.key == rejection.basis or lines.takes_queue_room(run.state, rejection.pod)
    return rejection.reason not in (WAITING, AWAITING_QUEUE, ROOM_RESERVED, HUGEPAGES_IN_USE)


def _update_queue_rejection(run: Reconciliation, rejection: Refused) -> Refused:
    """Return a rejection that still applies, with the queue's current amounts."""
    verdict = run.ask_queue(rejection.pod)
    return replace(rejection, message=verdict.message, hint=verdict.hint, basis=run.state.pods)


def _in_queue_order(run: Reconciliation, wanted: Sequence[DesiredPod]) -> Iterator[DesiredPod]:
    """Yield the desired pods, with the waiting manifest pods of queues last. Each admission can change their order."""
    queues, names = run.seen.queues, set[str]()
    waiting: dict[int, DesiredPod] = {}
    repeated = []  # the first listed pod of a name must be tried first
    for each in wanted:
        pod = each.pod
        if pod.namespaced_name in names:
            repeated.append(each)
        elif pod.uid in run.seen.without_unit and pod.uid not in run.state.pods:
            repeated.append(each)  # it gets only the room that no other pod takes
        elif queues is None or pod.uid in run.state.pods or admitted_by_kubelet(each.source):
            yield each
        elif is_queued(pod, queues.label):
            waiting[id(pod)] = each
            names.add(pod.namespaced_name)
        else:
            yield each
    waited = {name: position for position, name in enumerate(run.rejected)}
    pods = sorted((each.pod for each in waiting.values()), key=lambda pod: waited.get(pod.namespaced_name, len(waited)))
    while waiting and queues is not None:
        state = run.state
        for pod in queues.order(run.node, state, [each for each in pods if each.uid not in state.pods]):
            if id(pod) in waiting:
                yield waiting.pop(id(pod))
            if run.state is not state:
                break
        else:
            break
    yield from (*waiting.values(), *repeated)


def try_admit(run: Reconciliation, desired: DesiredPod, lines: WaitingLines | None = None) -> None:
    """Admit one pod, or record why it is rejected or unplaced.

    lines: the waiting pods that are ahead of it.
    """
    pod = desired.pod
    previous_rejection = run.rejected.get(pod.namespaced_name)
    record = PodRecord(pod, PodPhase.ADMITTED, run.seen.now_seconds, desired.source, desired.fingerprint)
    if admitted_by_kubelet(desired.source):
        record = replace(record, resize=desired.resize)
        record = followed(record, terminating=pod.terminating, running=bool(desired.running))
        if missing := run.awaited(record):
            mark = awaiting(missing)
            run.put(replace(record, unplaced=mark))
            run.say(DecisionKind.WAITING, pod, mark.reason, mark.message)
            return
    verdict = run.admit(pod, desired.source, needs_hint=not _stays_over_queue(run, desired, previous_rejection))
    is_checked = not admitted_by_kubelet(desired.source) and verdict.reason != INVALID_POD
    queue = run.ask_queue(pod) if is_checked else QueueVerdict()
    if queue.allowed is False or (queue.allowed is None and verdict.admitted):
        reject_for_queue(run, pod, queue, has_room=verdict.admitted)
    elif is_checked and verdict.admitted and (held := _find_reservation(run, record, verdict, lines)) is not None:
        _record_rejection(run, previous_rejection, held, DecisionKind.WAITING)
    elif verdict.admitted:
        if lines is not None and is_checked:
            lines.record_admission(run.state, record)
        _commit_admission(run, record, verdict)
        run.note_unchecked(pod, queue)
    elif admitted_by_kubelet(desired.source):
        mark = unplaced(verdict)
        run.put(replace(record, unplaced=mark))
        run.decisions.append(_build_unplaced_decision(run, pod, mark.reason, verdict))
    else:
        rejection = Refused(pod, verdict.reason, verdict.message, verdict.hint, basis=run.state.pods)
        _record_rejection(run, previous_rejection, rejection, verdict=verdict)


def _stays_over_queue(run: Reconciliation, desired: DesiredPod, rejection: Refused | None) -> bool:
    """Return whether a manifest pod's queue rejects it again. The node's own hint is not shown then."""
    if rejection is None or rejection.reason != OVER_QUEUE or admitted_by_kubelet(desired.source):
        return False
    return rejection.pod == desired.pod and run.ask_queue(desired.pod).allowed is False


def _find_reservation(
    run: Reconciliation, record: PodRecord, verdict: AdmissionResult, lines: WaitingLines | None
) -> Refused | None:
    """Return the rejection of a manifest pod that fits, if it would take room that is kept for another waiting pod."""
    pod = record.pod
    hold = None if lines is None else lines.find_hold(run.state, pod)
    if hold is None and run.reclaimer is None:
        return None
    after = replace(run.state, grants=verdict.grants, pods={**run.state.pods, pod.uid: record})
    if run.reclaimer is not None and run.takes_reclaimed_room(after):
        message = f"the pod would take the room that is being reclaimed for {run.reclaimer.namespaced_name}"
        return Refused(pod, ROOM_RESERVED, message)
    if lines is not None and (hold := lines.find_violated_hold(run.state, pod, after)) is not None:
        basis = None if lines.takes_queue_room(run.state, pod) else hold.key
        return Refused(pod, ROOM_RESERVED, hold.message, hold.advise(pod), basis=basis)
    return None


def reject_for_queue(run: Reconciliation, pod: Pod, verdict: QueueVerdict, *, has_room: bool) -> None:
    """Record that a pod's queue has rejected it, or has not answered yet."""
    is_answered = verdict.allowed is not None
    reason = OVER_QUEUE if is_answered else AWAITING_QUEUE
    rejection = Refused(pod, reason, verdict.message, verdict.hint, awaits_queue=has_room, basis=run.state.pods)
    event = DecisionKind.REFUSED if is_answered else DecisionKind.WAITING
    _record_rejection(run, run.rejected.get(pod.namespaced_name), rejection, event)


def _commit_admission(run: Reconciliation, record: PodRecord, verdict: AdmissionResult) -> None:
    pod, hugepages = record.pod, run.seen.hugepages
    run.grant(record, verdict)
    uids = {**run.state.manifest_uids, pod.namespaced_name: pod.uid}
    run.state = replace(run.state, manifest_uids=uids)
    warn = hugepages is not None and hugepages.rule is FreeHugepagesRule.WARN
    lacking = missing_hugepages(verdict.grants, pod, hugepages.free) if hugepages is not None and warn else ()
    reason, message = HUGEPAGES_IN_USE if lacking else "", "; ".join(map(str, lacking))
    decision = run.describe_admission(DecisionKind.ADMITTED, pod, verdict)
    run.decisions.append(replace(decision, reason=reason, message=message))


def _record_rejection(
    run: Reconciliation,
    previous_rejection: Refused | None,
    rejection: Refused,
    event: DecisionKind = DecisionKind.REFUSED,
    verdict: AdmissionResult | None = None,
) -> None:
    rejection = rejection.after(previous_rejection)
    run.refused[rejection.pod.namespaced_name] = rejection
    if rejection.is_news:
        decision = Decision(event, rejection.pod, rejection.reason, rejection.message, rejection.hint)
        run.decisions.append(decision if verdict is None else _with_rejection_details(decision, verdict))


def _build_unplaced_decision(run: Reconciliation, pod: Pod, reason: str, verdict: AdmissionResult) -> Decision:
    decision = run.describe_admission(DecisionKind.UNPLACED, pod, verdict)
    decision = replace(decision, reason=reason, message=verdict.message, hint=verdict.hint, devices=run.devices_of(pod))
    return _with_rejection_details(decision, verdict)


def _with_rejection_details(decision: Decision, verdict: AdmissionResult) -> Decision:
    return replace(decision, reserved=verdict.reserved, failed_manager=verdict.failed_manager, held_by=verdict.held_by)

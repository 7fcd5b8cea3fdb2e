"""The working state of one reconciliation, which every step reads and changes."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from pinfold.checkpoints.repair.apply import find_losses
from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.model.derived import without_key
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Grants, PodRecord, State
from pinfold.model.text.plurals import format_cpus
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.admission.rejection_hints import with_referral
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.unpinned_gpus import with_own_containers
from pinfold.policies.differences import Difference
from pinfold.policies.grants import (
    free_again,
    hold_back,
    holds,
    remove,
)
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.marks import awaits_replacement, to_affinities, with_mark, with_new_allocation
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.resize.state import same_sizes
from pinfold.policies.resize_reservations import waiting_target
from pinfold.reconcile.devices.assigned import (
    asks_for_a_place,
    awaited,
    devices_for_admission,
    find_unpinned_cpus,
    with_claimed_devices,
    with_unpinned_cpus,
)
from pinfold.reconcile.devices.claim_admission import (
    admit_beside_claims,
    admit_without_claims,
    with_claimed_nodes,
)
from pinfold.reconcile.handlers import AdmissionHandler
from pinfold.reconcile.observation import (
    Decision,
    DecisionKind,
    Observation,
    RejectedPod,
)

type Handlers = Sequence[AdmissionHandler[Reconciliation]]
# searches for the hint of a rejection, given the pod and its source; returns None if it does not
type Adviser = Callable[[Reconciliation, Pod, str, AdmissionResult], AdmissionResult | None]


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
    refused: dict[str, RejectedPod] = field(default_factory=dict)  # by "namespace/name"
    decisions: list[Decision] = field(default_factory=list)
    accepted: dict[str, Pod] = field(default_factory=dict)  # UID -> the pod before the resize that its kubelet accepted
    uids: Sequence[str] | None = None  # the existing pods to process; None for all
    rejected: Mapping[str, RejectedPod] = frozendict()  # `refused` of the previous reconciliation
    wanted: Sequence[DesiredPod] = ()  # the desired pods with their UIDs, once the terminated pods are released
    handlers: Handlers = ()
    # the edits that a handler applies itself, ahead of the resizes
    postponed: list[tuple[AdmissionHandler[Reconciliation], DesiredPod]] = field(default_factory=list)
    adviser: Adviser | None = None  # the reconcile loop has none, because a container's start waits for it
    needs_messages: bool = True  # False in a trial, which skips the waiting resizes that surely fail again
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
        return hold_back(self.state.grants, self.list_other_changing_pods(record))

    def list_other_changing_pods(self, record: PodRecord) -> list[PodRecord]:
        """Return the other pods that may still use their previous size."""
        changing = self.amounts.census(self.state.pods).changing
        return [other for uid, other in changing.items() if uid != record.pod.uid]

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

    def find_recreated_pods(self) -> set[str]:
        """Return the "namespace/name" of each pod that this reconciliation has released, and whose manifest has changed."""
        fingerprints = {}
        for decision in self.decisions:
            if decision.event is DecisionKind.RELEASED and (record := self.before.pods.get(decision.pod.uid)):
                fingerprints[record.pod.namespaced_name] = record.fingerprint
        recreated = set()
        for desired in self.wanted if fingerprints else ():
            name = desired.pod.namespaced_name
            if name in fingerprints and fingerprints[name] != desired.fingerprint:
                recreated.add(name)
        return recreated

    def as_admission_node(self) -> AdmissionNode:
        """Return the node as a manifest pod finds it now."""
        return self.seen.describe_node(self.managers, self.node, self.state)

    def admit(self, pod: Pod, source: str) -> AdmissionResult:
        """Decide whether a pod can be admitted now. The node capacity check is skipped if a kubelet has admitted the pod."""
        devices = self.devices_of(pod)
        admit = partial(admit_pod, self.as_admission_node().for_source(source), pod, amounts=self.amounts)
        result = None
        if self.managers.ignored_hint is not PlacementHint.CLAIMS:
            unpinned = None if devices is None else devices.unpinned
            result = admit_beside_claims(self.managers, pod, self.seen.devices, admit, unpinned)
        if result is None:
            result = admit_without_claims(pod, devices, admit)
        if result.has_room:
            return result
        if self.adviser is not None and (advised := self.adviser(self, pod, source, result)):
            return advised
        return with_referral(result, pod.namespaced_name, devices)

    def reject(self, rejection: RejectedPod, event: DecisionKind, result: AdmissionResult | None = None) -> None:
        """Record why a pod is not admitted, with the node's result if that is the cause. Each reason is logged once."""
        name = rejection.pod.namespaced_name
        rejection = rejection.after(self.rejected.get(name))
        self.refused[name] = rejection
        if rejection.is_news:
            decision = Decision(event, rejection.pod, rejection.reason, rejection.message, rejection.hint)
            self.decisions.append(replace(decision, failed_manager="" if result is None else result.failed_manager))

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


def in_serving_order(run: Reconciliation, uids: Collection[str]) -> list[str]:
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
            allocation = format_cpus(cpus) if cpus else "no exclusive CPUs"
            message = f"the allocation is complete again; the pod now has {allocation}"
            run.say(DecisionKind.REPLACED, before.pod, before.degraded_reason, message)

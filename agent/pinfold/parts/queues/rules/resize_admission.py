"""The queue check for in-place pod resizes, used by the `pods/resize` webhook.

The check applies to the increase: the amount by which the new spec's requests exceed the pod's current size. The
increase must fit the limit of the pod group's queue and of every ancestor. For non-preemptible workloads, it must also
fit their quotas. CPU is counted in whole millicores, and memory in whole bytes.

The current size excludes an infeasible request. Suppose that a pod has 4 CPUs, and its resize to 64 is infeasible. Lowering
that request to 8 is then an increase of 4. Containers that grow within a pod-level request cost nothing extra.

Source: KAI-Scheduler v0.18 admission check for pods/resize, and its design of in-place pod resize. Where the two
differ, this module follows the code. Checking pod-level requests is a pinfold extension.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.queue import POD_GROUP_ANNOTATION, SCHEDULER_NAME
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.quantities import format_together
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.rules.workloads import Directory, is_preemptible, pod_group_of
from pinfold.parts.queues.values import PodGroup, Queue, ResourceName
from pinfold.policies.pods.requests import SizingOptions, aggregate_container_requests, held_requests, pod_requests

_SPEC = SizingOptions()


class CPUMemory(NamedTuple):
    """The two resources that can be resized, in whole units: millicores and bytes."""

    cpu_millis: int = 0
    memory_bytes: int = 0

    @classmethod
    def of(cls, amounts: Mapping[str, Quantity]) -> CPUMemory:
        """Build from a resource list, rounding up to whole units. A missing resource is 0."""
        return cls(amounts.get(CPU, ZERO).milli_value(), amounts.get(MEMORY, ZERO).value())


NOTHING = CPUMemory()


def is_allocated(pod: Pod) -> bool:
    """Return whether the pod counts against its queue's allocation: it is running, or pending with PodScheduled True.

    Only the first PodScheduled condition is read.
    """
    if pod.status.phase == "Pending":
        return next((each.status == "True" for each in pod.status.conditions if each.type == "PodScheduled"), False)
    return pod.status.phase == "Running"


def growth(old: Pod, new: Pod, *, pod_level: bool, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> dict[str, Quantity]:
    """Return how much a resize increases each of the pod's resources.

    The increase is the new total request minus the pod's current size, which is the largest of its desired,
    allocated and actual resources. An infeasible request is not part of that size, so lowering one can still be an
    increase. Resources whose total request is unchanged are omitted.

    pod_level: whether to use pod-level requests if the pod has them, so that a container upsize within those
        requests is not an increase. If False, only container requests count.
    """
    requests = pod_requests if pod_level else aggregate_container_requests
    before, after = requests(old, _SPEC), requests(new, _SPEC)
    occupied = held_requests(old, rule, pod_level=pod_level)
    changed = {name: amount for name, amount in after.items() if amount != before.get(name, ZERO)}
    return {name: more for name, amount in changed.items() if (more := amount - occupied.get(name, ZERO)) > ZERO}


class BoundKind(StrEnum):
    """The queue setting that restricts an allocation: the limit or the deserved quota."""

    LIMIT = "limit"
    QUOTA = "quota"


@dataclass(frozen=True, slots=True)
class QueueCharge:
    """The CPU and memory that are allocated and reserved in a queue, as input to the resize check."""

    allocated: CPUMemory = NOTHING
    allocated_non_preemptible: CPUMemory = NOTHING
    # reserved, reserved_non_preemptible: admitted growth that no node has reported yet
    reserved: CPUMemory = NOTHING
    reserved_non_preemptible: CPUMemory = NOTHING


def status_charge(queue: Queue) -> QueueCharge:
    """Return the allocation recorded in `Queue.status`. A missing entry counts as 0."""
    return QueueCharge(CPUMemory.of(queue.status.allocated), CPUMemory.of(queue.status.allocated_non_preemptible))


def _get_queue_charge(queue: Queue, charges: Mapping[str, QueueCharge] | None) -> QueueCharge:
    return status_charge(queue) if charges is None else charges.get(queue.name, QueueCharge())


class _LimitOrQuota(NamedTuple):
    """One limit or quota of a queue, with the allocated and reserved amounts that count against it."""

    kind: BoundKind
    resource: ResourceName
    allocated: int
    reserved: int
    bound: float


def _list_limits_and_quotas(queue: Queue, charge: QueueCharge, *, preemptible: bool) -> list[_LimitOrQuota]:
    """Return a queue's limits and quotas in the order in which they are checked, skipping unlimited (negative) ones."""
    kinds = [(BoundKind.LIMIT, charge.allocated, charge.reserved, queue.limit)]
    if not preemptible:
        quota = (charge.allocated_non_preemptible, charge.reserved_non_preemptible, queue.deserved)
        kinds.append((BoundKind.QUOTA, *quota))
    bounds = []
    for kind, allocated, reserved, bound in kinds:
        bounds.append(_LimitOrQuota(kind, ResourceName.CPU, allocated.cpu_millis, reserved.cpu_millis, bound.cpu))
        # As upstream: megabytes as a float times 1e6, truncated to whole bytes.
        memory = float(int(bound.memory))
        bounds.append(_LimitOrQuota(kind, ResourceName.MEMORY, allocated.memory_bytes, reserved.memory_bytes, memory))
    return [each for each in bounds if each.bound >= 0]


def _check_limits_and_quotas(
    path: list[Queue],
    delta: Mapping[str, Quantity],
    charges: Mapping[str, QueueCharge] | None,
    *,
    preemptible: bool,
    strict: bool,
) -> Iterator[tuple[QueueStep, _LimitOrQuota]]:
    """Yield each limit and quota check for a resize, from leaf queue to root, with the limit or quota that it used.

    The caller stops at the first failed check.

    charges: the resource usage of each queue, or None to read it from `Queue.status`.
    strict: whether to reject every upsize in a queue that has a limit or an applicable quota.
    """
    more = dict(zip((ResourceName.CPU, ResourceName.MEMORY), CPUMemory.of(delta), strict=True))
    for queue in path:
        bounds = [
            each
            for each in _list_limits_and_quotas(queue, _get_queue_charge(queue, charges), preemptible=preemptible)
            if delta.get(each.resource)
        ]
        if strict:
            for bound in sorted(bounds, key=lambda each: each.resource):  # cpu: limit, quota; then memory
                rule = QueueRule.STRICT_LIMIT if bound.kind is BoundKind.LIMIT else QueueRule.STRICT_QUOTA
                yield _build_explanation_step(rule, queue, bound, more[bound.resource], passed=False), bound
        for bound in bounds:
            amount = more[bound.resource]
            holds = bound.allocated + bound.reserved + amount <= bound.bound
            yield _build_explanation_step(_rule_for_limit_or_quota(bound), queue, bound, amount, passed=holds), bound


def _rule_for_limit_or_quota(bound: _LimitOrQuota) -> QueueRule:
    if bound.kind is BoundKind.LIMIT:
        return QueueRule.RESERVED_LIMIT if bound.reserved else QueueRule.LIMIT
    return QueueRule.RESERVED_QUOTA if bound.reserved else QueueRule.QUOTA


def _build_explanation_step(
    rule: QueueRule, queue: Queue, bound: _LimitOrQuota, increase: int, *, passed: bool
) -> QueueStep:
    amounts = [("allocated", float(bound.allocated)), ("growth", float(increase)), (bound.kind.value, bound.bound)]
    if bound.reserved:
        amounts.insert(1, ("reserved", float(bound.reserved)))
    return QueueStep(rule, queue.name, passed, bound.resource, tuple(amounts))


def _compute_headroom(
    path: list[Queue], failed: QueueStep, charges: Mapping[str, QueueCharge] | None, *, preemptible: bool
) -> int:
    """Return the largest increase of the rejected resource that would fit the pod's queue and all its ancestors."""
    if failed.rule in (QueueRule.STRICT_LIMIT, QueueRule.STRICT_QUOTA):
        return 0
    bounds = [
        *_list_limits_and_quotas(queue, _get_queue_charge(queue, charges), preemptible=preemptible) for queue in path
    ]
    free = min(each.bound - each.allocated - each.reserved for each in bounds if each.resource is failed.resource)
    return max(0, int(free))


@dataclass(frozen=True, slots=True)
class ResizeOptions:
    """The settings of the resize check: KAI's scheduler name and `spec.admission.inPlacePodResize`, plus our own."""

    scheduler_name: str = SCHEDULER_NAME
    validate_quota: bool = True
    block_upsize_on_bounded_queues: bool = False  # strict mode
    pod_level: bool = True  # also check growth of pod-level requests, which upstream ignores
    other_schedulers: bool = True  # also check their pods if they name a pod group, which upstream charges but ignores
    rule: ResizeRule = ResizeRule.PER_CONTAINER  # that of the pod's node


class ResizeReason(StrEnum):
    """The reason why a resize was admitted or rejected. If several reasons apply, the first one listed is reported."""

    NOT_MANAGED = "the pod is not scheduled by KAI"
    VALIDATION_OFF = "validateQuota is off"
    NOT_ALLOCATED = "the pod is not allocated to a node yet"
    NO_POD_GROUP = "the pod has no pod group"
    POD_GROUP_NOT_FOUND = "the pod group does not exist"
    NO_GROWTH = "no request increases beyond the pod's current size"
    FITS = "the increase fits the pod's queue and all its ancestors"
    REJECTED = "the increase exceeds a limit or quota, or strict mode forbids it"
    LEDGER_FULL = "the reservation ledger is full"


class AdmissionMode(StrEnum):
    """The cause of a rejection: the upsize exceeds a limit or quota (CAPACITY), or strict mode forbids upsizes (STRICT)."""

    CAPACITY = "capacity"
    STRICT = "strict"


@dataclass(frozen=True, slots=True)
class Rejection:
    """The first limit or quota that a resize would exceed.

    Amounts are in millicores or bytes; `allocated` excludes `reserved`.
    """

    queue: str
    resource: ResourceName
    bound_kind: BoundKind
    mode: AdmissionMode
    allocated: int
    reserved: int
    delta: int
    bound: float
    room: int  # the growth of this resource that would fit every queue on the path; 0 in strict mode

    @property
    def allocated_kind(self) -> str:
        """The name of the `Queue.status` field that was compared."""
        return "Allocated" if self.bound_kind is BoundKind.LIMIT else "AllocatedNonPreemptible"


@dataclass(frozen=True, slots=True)
class ResizeAnswer:
    """The result of a resize check, with its inputs and a message for the user."""

    allowed: bool
    reason: ResizeReason
    message: str
    # the exact growth of each resource that grows
    delta: Mapping[str, Quantity]
    pod_allocated: bool
    preemptible: bool | None = None  # None if the pod group was not found
    group: PodGroup | None = None
    rejection: Rejection | None = None
    steps: tuple[QueueStep, ...] = field(default=())  # every bound that was compared, in order

    @property
    def charge(self) -> CPUMemory:
        """The increase in CPU and memory, rounded up to whole millicores and bytes."""
        return CPUMemory.of(self.delta)


def decide_resize(
    old: Pod,
    new: Pod,
    directory: Directory,
    options: ResizeOptions,
    charges: Mapping[str, QueueCharge] | None = None,
    delta: Mapping[str, Quantity] | None = None,
    *,
    preemptible: bool | None = None,
    subject: str = "resize",
) -> ResizeAnswer:
    """Decide whether the pod's queues allow a resize from `old` to `new`.

    Queues are checked from the pod group's queue up to the root, or to the first missing queue. Queues without
    `spec.resources` are skipped. Each queue is checked for strict mode, then limits, then quotas (non-preemptible
    workloads only), with CPU before memory. A negative limit or quota means unlimited.

    charges: the resource usage of each queue, or None to read it from `Queue.status`.
    delta: the increase of each resource, if the caller has already computed it with `growth`.
    preemptible: whether the pod is preemptible, if it is in a semi-preemptible pod group. None uses the group's setting.
    subject: what a rejection's message calls the request.
    """
    delta = growth(old, new, pod_level=options.pod_level, rule=options.rule) if delta is None else delta
    allocated = is_allocated(old)
    group = pod_group_of(old, directory)
    if group is None:
        preemptible = None
    elif preemptible is None:
        preemptible = is_preemptible(group, directory)
    early = _reason_to_skip_check(old, new, group, delta, options, pod_allocated=allocated)
    if early is not None or group is None or preemptible is None:
        reason = early or ResizeReason.POD_GROUP_NOT_FOUND
        return ResizeAnswer(True, reason, reason.value, delta, allocated, preemptible, group)
    path = [queue for queue in ancestry(directory.queues, group.queue) if queue.has_resources]
    strict, steps = options.block_upsize_on_bounded_queues, []
    for step, bound in _check_limits_and_quotas(path, delta, charges, preemptible=preemptible, strict=strict):
        steps.append(step)
        if not step.holds:
            rejection = _build_rejection(step, bound, _compute_headroom(path, step, charges, preemptible=preemptible))
            message = f"{subject} rejected: {_format_rejection_message(old, group, rejection)}"
            reason = ResizeReason.REJECTED
            return ResizeAnswer(False, reason, message, delta, allocated, preemptible, group, rejection, tuple(steps))
    fits = ResizeReason.FITS
    return ResizeAnswer(True, fits, fits.value, delta, allocated, preemptible, group, steps=tuple(steps))


def _reason_to_skip_check(
    old_pod: Pod,
    new_pod: Pod,
    group: PodGroup | None,
    delta: Mapping[str, Quantity],
    options: ResizeOptions,
    *,
    pod_allocated: bool,
) -> ResizeReason | None:
    """Return the reason to admit a resize without checking its queues, or None if they must be checked.

    The conditions are tested in the same order as in KAI-Scheduler.
    """
    group_name = old_pod.annotations.get(POD_GROUP_ANNOTATION)
    if new_pod.scheduler_name != options.scheduler_name and not (options.other_schedulers and group_name):
        return ResizeReason.NOT_MANAGED
    if not options.validate_quota:
        return ResizeReason.VALIDATION_OFF
    if not pod_allocated:
        return ResizeReason.NOT_ALLOCATED
    if not group_name:
        return ResizeReason.NO_POD_GROUP
    if group is None:
        return ResizeReason.POD_GROUP_NOT_FOUND
    return None if delta else ResizeReason.NO_GROWTH


def _build_rejection(step: QueueStep, bound: _LimitOrQuota, headroom: int) -> Rejection:
    mode = (
        AdmissionMode.STRICT
        if step.rule in (QueueRule.STRICT_LIMIT, QueueRule.STRICT_QUOTA)
        else AdmissionMode.CAPACITY
    )
    delta = int(dict(step.amounts)["growth"])
    return Rejection(
        step.queue, bound.resource, bound.kind, mode, bound.allocated, bound.reserved, delta, bound.bound, headroom
    )


def _format_rejection_message(pod: Pod, group: PodGroup, rejection: Rejection) -> str:
    """Return the rejection message, with the values that a user or an administrator needs to act on it."""

    amounts = (rejection.allocated, rejection.reserved, rejection.delta, rejection.bound, rejection.room)
    allocated, reserved, delta, most, room = format_together(rejection.resource, amounts)
    held = f"allocated {allocated}"
    if rejection.bound_kind is BoundKind.QUOTA:
        held = f"allocated to non-preemptible work {allocated}"
    if rejection.reserved:
        held += f" + reserved by admitted resizes {reserved}"
    subject = f"pod {pod.namespaced_name} (PodGroup {group.name}), queue {rejection.queue}, {rejection.resource}"
    bound = f"{rejection.bound_kind} {most}"
    if rejection.mode is AdmissionMode.STRICT:
        return (
            f"{subject}: upsizes are blocked because the queue has a {bound} (blockUpsizeOnBoundedQueues); "
            f"{held}, growth {delta}; create a larger pod instead"
        )
    message = (
        f"{subject}: {held} + growth {delta} exceeds {bound}; {room if rejection.room else 'nothing'} more would fit"
    )
    if rejection.allocated + rejection.delta <= rejection.bound:  # only the reservations are in the way
        return f"{message}; try again when the nodes have seen those resizes"
    if rejection.bound_kind is BoundKind.QUOTA:
        return f"{message}; raise the quota, or make the pod preemptible"
    return message

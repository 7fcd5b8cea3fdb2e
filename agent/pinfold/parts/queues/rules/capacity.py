"""Checks whether a queue exceeds its limits or quotas, either now or after a job starts.

The quota applies only to non-preemptible workloads.

Source: KAI-Scheduler plugins/proportion/capacity_policy.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import exceeds, format_amount, plus
from pinfold.parts.queues.rules.resize_admission import BoundKind
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, QueueShare, QueueShares, ResourceName, ResourceQuantities

NOT_SET = "not set"
UNSET_LIMIT = "the limit is not set, which counts as 0: set it to -1 for no limit"
OVER_LIMIT = "OverLimit"
NON_PREEMPTIBLE_OVER_QUOTA = "NonPreemptibleOverQuota"


@dataclass(frozen=True, slots=True)
class Task:
    """The resource requests of one pod of a job."""

    resources: ResourceQuantities
    gpu_memory_mib: float = 0.0  # per device, on `gpu_devices` devices; replaces a GPU count
    gpu_devices: int = 0


@dataclass(frozen=True, slots=True)
class CapacityAnswer:
    """The result of checking a job against the limits and quotas of its queues.

    steps: the individual limit and quota checks, in order.
    reason: the kind of the first check that failed, or "" if all passed.
    """

    schedulable: bool
    steps: tuple[QueueStep, ...]
    reason: str = ""

    @property
    def failed(self) -> QueueStep | None:
        """The check that failed, or None."""
        return None if self.schedulable else self.steps[-1]

    @property
    def message(self) -> str:
        """The rejection message, or "" if the job is schedulable."""
        if (step := self.failed) is None or step.resource is None:
            return ""
        amounts = dict(step.amounts)
        requested, allocated, bound = (
            format_amount(step.resource, amounts[label]) for label in ("requested", "allocated", "bound")
        )
        if self.reason == OVER_LIMIT:
            text = f"queue {step.queue}: {step.resource} limit {bound}, allocated {allocated}, requested {requested}"
            return f"{text}; {UNSET_LIMIT}" if dict(step.values).get("limit") == NOT_SET else text
        return (
            f"queue {step.queue}: {step.resource} quota {bound}, allocated to non-preemptible pods {allocated}, "
            f"requested {requested}; a preemptible workload may go over quota"
        )


def explained(answer: CapacityAnswer) -> str:
    """Return the rejection message, followed by the limit or quota that would let the job start.

    Returns "" if the job is schedulable.
    """
    step = answer.failed
    if step is None or step.resource is None:
        return ""
    amounts = dict(step.amounts)
    needed = amounts["allocated"] + amounts["requested"]
    more, less = (format_amount(step.resource, each) for each in (needed, needed - amounts["bound"]))
    if answer.reason == OVER_LIMIT:
        if dict(step.values).get("limit") == NOT_SET:
            return answer.message
        frees = (
            f"can start when the queue's allocation drops by {less}, or "
            if amounts["requested"] <= amounts["bound"]
            else ""
        )
        return f"{answer.message}; the job {frees}needs a limit of {more}"
    return f"{answer.message}, or set a quota of {more}"


def requested_by(tasks: Iterable[Task], node_gpu_memory_mib: float | None) -> ResourceQuantities:
    """Return the total requests of a job's tasks.

    A GPU memory request is converted to GPUs by dividing it by the memory size of one GPU. If that size is unknown,
    the request counts as 0.
    """
    total = ResourceQuantities()
    for task in tasks:
        resources = task.resources
        if task.gpu_memory_mib > 0:
            gpus = task.gpu_devices * (task.gpu_memory_mib / node_gpu_memory_mib) if node_gpu_memory_mib else 0.0
            resources = resources._replace(gpu=resources.gpu + gpus)
        total = plus(total, resources)
    return total


def job_over_capacity(
    shares: QueueShares, queue: str, requested: ResourceQuantities, *, preemptible: bool, options: QueueOptions
) -> CapacityAnswer:
    """Check whether a job fits the limits of its queue and the queue's ancestors.

    A non-preemptible job must also fit their quotas. All limits are checked before any quota, so an exceeded limit at
    the root is reported before an exceeded quota at the leaf. A job in an unknown queue passes the check.
    """
    limit = _check_limits(ancestry(shares, queue), requested, options)
    if not limit.schedulable or preemptible:
        return limit
    quota = non_preemptible_over_quota(shares, queue, requested, preemptible=preemptible, options=options)
    return CapacityAnswer(quota.schedulable, limit.steps + quota.steps, quota.reason)


def non_preemptible_over_quota(
    shares: QueueShares, queue: str, requested: ResourceQuantities, *, preemptible: bool, options: QueueOptions
) -> CapacityAnswer:
    """Check a non-preemptible job against the quotas of its queue and ancestors. A preemptible job always passes."""
    if preemptible:
        return CapacityAnswer(True, ())
    path = ancestry(shares, queue)
    checks = [(share, share.allocated_non_preemptible, share.queue.deserved) for share in path]
    return _check_limits_or_quotas(
        QueueRule.QUOTA, NON_PREEMPTIBLE_OVER_QUOTA, checks, requested, options.profile.tolerance
    )


def _check_limits(
    queue_path: Sequence[QueueShare], requested: ResourceQuantities, options: QueueOptions
) -> CapacityAnswer:
    checks = [(share, share.allocated, share.queue.limit) for share in queue_path]
    return _check_limits_or_quotas(QueueRule.LIMIT, OVER_LIMIT, checks, requested, options.profile.tolerance)


def _check_limits_or_quotas(
    rule: QueueRule,
    failure_reason: str,
    queue_usage_and_bounds: Iterable[tuple[QueueShare, ResourceQuantities, ResourceQuantities]],
    requested: ResourceQuantities,
    tolerance: float,
) -> CapacityAnswer:
    """Check a request against each queue's limits or quotas from leaf to root, stopping at the first failure.

    A limit or quota of -1 means unlimited. In an allocation or a request, -1 has no special meaning.
    """
    steps = []
    for share, allocated, bounds in queue_usage_and_bounds:
        for resource, held, more, bound in zip(RESOURCES, allocated, requested, bounds, strict=True):
            if bound == UNLIMITED or more == 0:
                continue
            total = held + more
            holds = not (total > bound and total - bound > tolerance)
            amounts = (("allocated", held), ("requested", more), ("bound", bound))
            unset = rule is QueueRule.LIMIT and resource in share.queue.unset_limits
            values = (("limit", NOT_SET),) if unset and not holds else ()
            steps.append(QueueStep(rule, share.queue.name, holds, resource, amounts, values))
            if not holds:
                return CapacityAnswer(False, tuple(steps), failure_reason)
    return CapacityAnswer(True, tuple(steps))


@dataclass(frozen=True, slots=True)
class BoundViolation:
    """A limit or quota that a queue exceeds. Amounts are in the resource's unit."""

    queue: str
    resource: ResourceName
    bound_kind: BoundKind
    held: float
    bound: float

    def __str__(self) -> str:
        what = "allocated" if self.bound_kind is BoundKind.LIMIT else "allocated to non-preemptible work"
        held, bound = (format_amount(self.resource, amount) for amount in (self.held, self.bound))
        return f"queue {self.queue}: {self.resource} {what} {held}, {self.bound_kind} {bound}"


def violations(shares: QueueShares, profile: Profile) -> Iterator[BoundViolation]:
    """Yield every limit and quota that these queues exceed. Queues without `spec.resources` are skipped."""
    return (*violations_of(share, profile) for share in shares.values())


def violations_of(share: QueueShare, profile: Profile) -> Iterator[BoundViolation]:
    """Yield the limits and quotas that one queue exceeds."""
    queue = share.queue
    if not queue.has_resources:
        return
    checks = (
        (BoundKind.LIMIT, share.allocated, queue.limit),
        (BoundKind.QUOTA, share.allocated_non_preemptible, queue.deserved),
    )
    for kind, amounts, bounds in checks:
        for resource, held, bound in zip(RESOURCES, amounts, bounds, strict=True):
            if held > 0 and exceeds(held, bound, profile.tolerance):
                yield BoundViolation(queue.name, resource, kind, held, bound)

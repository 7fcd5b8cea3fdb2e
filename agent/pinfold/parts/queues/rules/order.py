"""The scheduling order of queues. Two queues are ordered by the first criterion on which they differ.

Where KAI's order is random, pinfold orders by name.

Source: KAI-Scheduler plugins/proportion/queue_order. The first criterion, queue priority within quota, applies only
if `queuePriorityInQuotaReclaim` is enabled (docs/optional/queues.md).
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import cmp_to_key
from typing import NamedTuple

from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import allocatable_share, fits, minus, over_fair_share, plus
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.values import UNLIMITED, ZERO, QueueShare, QueueShares, ResourceQuantities

_NO_SHARE_FACTOR = 1000.0  # as in KAI: the multiplier for the usage of a resource whose allocatable share is 0


class OrderRule(StrEnum):
    """The criteria that order queues, in the order in which they are checked."""

    IN_QUOTA_PRIORITY = "inQuotaPriority"
    UNDER_FAIR_SHARE = "underFairShare"
    UNDER_QUOTA_WITH_JOB = "underQuotaWithJob"
    PRIORITY = "priority"
    ZERO_SHARE = "zeroShare"
    DOMINANT_SHARE_WITH_JOB = "dominantShareWithJob"
    DOMINANT_SHARE = "dominantShare"
    ALLOCATABLE_SHARE = "allocatableShare"
    CREATION_TIME = "creationTime"


class Contender(NamedTuple):
    """A queue that competes to be scheduled next.

    job: the resources that the queue's next job requests, or zero if it has no job.
    victims: the resources of each victim that was already evicted from the queue.
    """

    share: QueueShare
    job: ResourceQuantities = ZERO
    victims: tuple[ResourceQuantities, ...] = ()


@dataclass(frozen=True, slots=True)
class Order:
    """The result of comparing two queues: the deciding rule and each queue's value. The queue with the lower value is first."""

    left_first: bool
    rule: OrderRule
    left: float
    right: float

    def __str__(self) -> str:
        return (
            f"{'left' if self.left_first else 'right'} first by {self.rule} (left {self.left:g}, right {self.right:g})"
        )


_BY_QUEUE = (  # the rules that compute one value per queue; the smaller value goes first
    OrderRule.UNDER_FAIR_SHARE,
    OrderRule.UNDER_QUOTA_WITH_JOB,
    OrderRule.PRIORITY,
    OrderRule.ZERO_SHARE,
    OrderRule.DOMINANT_SHARE_WITH_JOB,
    OrderRule.DOMINANT_SHARE,
)


class Standing(NamedTuple):
    """The sort key of one queue, computed once for all comparisons."""

    values: tuple[float, ...]  # in the order of _BY_QUEUE
    share: ResourceQuantities  # the allocatable share
    created: int
    name: str
    enters: bool | None = None  # whether its job may reclaim by steady fair shares; None if not checked


def standing(contender: Contender, total: ResourceQuantities, options: QueueOptions) -> Standing:
    """Compute the key by which a queue is sorted into scheduling order.

    total: the cluster capacity, which is used if the queue's share is unlimited.
    """
    share, queue = contender.share, contender.share.queue
    held, due = plus(share.allocated, contender.job), allocatable_share(share)
    over_quota = not fits(held, queue.deserved, options.profile.tolerance)
    uses_zero_share = 0 in due and any(amount > 0 and each == 0 for amount, each in zip(held, due, strict=True))
    for victim in contender.victims:
        held = minus(held, victim)
    dominant, alone = _compute_dominant_share(held, due, total), _compute_dominant_share(share.allocated, due, total)
    values = (over_fair_share(share), over_quota, -queue.priority, uses_zero_share, dominant, alone)
    return Standing(values, due, queue.created, queue.name)


def compare(left: Contender, right: Contender, total: ResourceQuantities, options: QueueOptions) -> Order:
    """Return which of two queues is scheduled first, and which rule decided it.

    As in KAI-Scheduler, `right` comes first if the queues tie on every rule. The `in_order` function instead breaks
    such ties by name.

    total: the cluster capacity, which is used if a queue's share is unlimited.
    """
    return _compare_queue_sort_keys(standing(left, total, options), standing(right, total, options), options)


def _compare_queue_sort_keys(left: Standing, right: Standing, options: QueueOptions) -> Order:
    if options.queue_priority_in_quota_reclaim and _is_ordered_by_in_quota_priority(left, right):
        return _build_comparison_result(OrderRule.IN_QUOTA_PRIORITY, left.values[2], right.values[2])
    for rule, ours, theirs in zip(_BY_QUEUE, left.values, right.values, strict=True):
        if ours != theirs:
            return _build_comparison_result(rule, ours, theirs)
    left_larger = not fits(left.share, right.share, options.profile.tolerance)
    right_larger = not fits(right.share, left.share, options.profile.tolerance)
    if left_larger != right_larger:
        return _build_comparison_result(OrderRule.ALLOCATABLE_SHARE, left_larger, right_larger)
    return _build_comparison_result(OrderRule.CREATION_TIME, left.created, right.created)


def _is_ordered_by_in_quota_priority(left: Standing, right: Standing) -> bool:
    """Return whether two queues differ in priority and both stay within quota after starting their next job."""
    return not left.values[1] and not right.values[1] and left.values[2] != right.values[2]


def _build_comparison_result(rule: OrderRule, left_value: float, right_value: float) -> Order:
    return Order(left_value < right_value, rule, left_value, right_value)


def _compute_dominant_share(
    allocated: ResourceQuantities, allocatable: ResourceQuantities, cluster_capacity: ResourceQuantities
) -> float:
    """Return the dominant share: the highest ratio of allocation to share among the resources, clamped at 0."""
    dominant = 0.0
    for position, amount in enumerate(allocated):
        if (basis := allocatable[position]) == UNLIMITED:
            basis = cluster_capacity[position]
        value = amount * _NO_SHARE_FACTOR if basis == 0 else amount / basis
        if value > dominant:
            dominant = value
    return dominant


def comes_first(left: Standing, right: Standing, options: QueueOptions) -> bool:
    """Return whether the left queue is scheduled first. A complete tie is broken by name."""
    if left.enters is not None and right.enters is not None and left.enters != right.enters:
        return left.enters
    if not options.queue_priority_in_quota_reclaim or not _is_ordered_by_in_quota_priority(left, right):
        if left.values != right.values:
            return left.values < right.values
        if left.share == right.share:
            return (left.created, left.name) < (right.created, right.name)
    order = _compare_queue_sort_keys(left, right, options)
    if order.rule is OrderRule.CREATION_TIME and order.left == order.right:
        return left.name < right.name
    return order.left_first


def in_order(contenders: Iterable[Contender], total: ResourceQuantities, options: QueueOptions) -> list[Contender]:
    """Return the queues sorted in scheduling order."""
    standings = [(standing(each, total, options), each) for each in contenders]

    def compare_sort_keys(left: tuple[Standing, Contender], right: tuple[Standing, Contender]) -> int:
        return -1 if comes_first(left[0], right[0], options) else 1

    return [each for _, each in sorted(standings, key=cmp_to_key(compare_sort_keys))]


def jobs_in_order[T](
    jobs: Iterable[tuple[T, str, ResourceQuantities]],
    shares: QueueShares,
    total: ResourceQuantities,
    options: QueueOptions,
) -> Iterator[T]:
    """Yield jobs in scheduling order, as long as none of them starts. At each level of the tree, the first queue has the turn.

    jobs: each job with its queue and request, in the order that applies within a queue. Jobs of unknown queues come last.
    """
    waiting: dict[str, deque[tuple[T, ResourceQuantities]]] = {}
    for job, queue, request in jobs:
        waiting.setdefault(queue if queue in shares else "", deque()).append((job, request))
    unknown = waiting.pop("", ())
    paths = {name: ancestry(shares, name)[::-1] for name in waiting}

    def find_turn(names: list[str], depth: int) -> str:
        """Return the queue whose job is next, among these queues with a common ancestry of this length."""
        branches: dict[str, list[str]] = {}
        for name in names:
            if len(paths[name]) == depth or len(names) == 1:
                return name
            branches.setdefault(paths[name][depth].queue.name, []).append(name)
        turns = {branch: find_turn(below, depth + 1) for branch, below in branches.items()}
        contenders = (Contender(shares[branch], waiting[name][0][1]) for branch, name in turns.items())
        return turns[in_order(contenders, total, options)[0].share.queue.name]

    while waiting:
        name = find_turn(list(waiting), 0)
        yield waiting[name].popleft()[0]
        if not waiting[name]:
            del waiting[name]
    yield from (job for job, _ in unknown)

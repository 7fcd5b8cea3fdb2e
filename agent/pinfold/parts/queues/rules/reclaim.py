"""The reclaim rules: whether a pending job (the reclaimer) may evict running pods of other queues (the victims).

As in KAI-Scheduler, three checks must pass: the reclaimer is eligible (`can_reclaim`), the victim's queue is a
candidate (`keeps_victim`), and the scenario is valid as a whole (`reclaimable`). Two queues are compared through
their ancestors just below the lowest common ancestor. Victims are evicted in the given order. KAI takes part of that
order from a hash map, so its result can vary between runs.

A queue is within its quota only if its CPU, memory and GPUs all are.

Source: KAI-Scheduler plugins/proportion/reclaimable, and its design of in-quota reclaim by queue priority.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import inf
from typing import NamedTuple

from pinfold.errors import BadInputError
from pinfold.model.cpuset import bits
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import allocatable_share, first_excess, fits, minus, plus
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, QueueShare, QueueShares, ResourceName, ResourceQuantities


class Strategy(StrEnum):
    """The reclaim strategy that allows a victim to be evicted."""

    MAINTAIN_FAIR_SHARE = "MaintainFairShare"
    GUARANTEE_DESERVED_QUOTA = "GuaranteeDeservedQuota"
    IN_QUOTA_QUEUE_PRIORITY = "InQuotaQueuePriority"
    STEADY_FAIR_SHARE = "SteadyFairShare"  # implemented separately, in pinfold.parts.queues.simulator.steady_shares


@dataclass(frozen=True, slots=True)
class QueueLevel:
    """The pair of queues that the reclaim rules compare.

    These are the two sibling queues at which the paths to the reclaiming job and to the victim split. For example,
    if a job in research/vision reclaims from prod/web, the pair is research and prod.
    """

    reclaimer_side: QueueShare
    victim_side: QueueShare


class AllowedVictim(NamedTuple):
    """A victim that a reclaim strategy allows to be evicted."""

    queue: str
    strategy: Strategy
    level: QueueLevel
    remaining: ResourceQuantities  # the allocation of the victim queue's branch just before this eviction


@dataclass(frozen=True, slots=True)
class ReclaimResult:
    """The result of a reclaim check, with the steps that led to it."""

    allowed: bool
    steps: tuple[QueueStep, ...]
    # the victims that a strategy allows, in order, up to the first rejected victim
    taken: tuple[AllowedVictim, ...] = ()

    @property
    def refusal(self) -> QueueStep | None:
        """The step that rejected the reclaim, or None."""
        return None if self.allowed else self.steps[-1]

    def by_strategy(self, queue: str) -> tuple[Strategy, ...]:
        """Return the reclaim strategies that allowed the evictions from one queue, in order."""
        return tuple(taken.strategy for taken in self.taken if taken.queue == queue)


def level_queues(shares: QueueShares, reclaimer_queue: str, victim_queue: str) -> QueueLevel | None:
    """Return the two sibling queues at which the paths to the reclaiming queue and to the victim's queue split.

    If one queue is an ancestor of the other, that ancestor is used for both sides. Returns None for an unknown queue.
    """
    return _find_diverging_queues(ancestry(shares, reclaimer_queue), ancestry(shares, victim_queue))


def _find_diverging_queues(
    reclaimer_path: Sequence[QueueShare], victim_path: Sequence[QueueShare]
) -> QueueLevel | None:
    """Return the pair of queues at which two leaf-to-root paths diverge, or None if a path is empty."""
    ours = theirs = None
    for ours, theirs in zip(reversed(reclaimer_path), reversed(victim_path), strict=False):
        if ours is not theirs:
            break
    return None if ours is None or theirs is None else QueueLevel(ours, theirs)


def explain(taken: AllowedVictim, options: QueueOptions) -> QueueStep:
    """Return the rule and the values that explain why a reclaim strategy allowed a victim's eviction."""
    theirs = taken.level.victim_side
    match taken.strategy:
        case Strategy.MAINTAIN_FAIR_SHARE | Strategy.STEADY_FAIR_SHARE:
            return _check_exceeds_bound(
                QueueRule.MAINTAIN_FAIR_SHARE, theirs, taken.remaining, allocatable_share(theirs), options
            )
        case Strategy.GUARANTEE_DESERVED_QUOTA:
            return _check_exceeds_bound(
                QueueRule.GUARANTEE_QUOTA, theirs, taken.remaining, theirs.queue.deserved, options
            )
        case Strategy.IN_QUOTA_QUEUE_PRIORITY:
            return _explain_priority_check(taken.level, holds=True)


def _check_within_bounds(
    rule: QueueRule, share: QueueShare, held: ResourceQuantities, bounds: ResourceQuantities, options: QueueOptions
) -> QueueStep:
    """Check that every resource is within its bound. On failure, the result names the resource that exceeds its bound."""
    return _compare_with_bounds(rule, share, held, bounds, options, pass_if_within_bounds=True, amount_label="would be")


def _check_exceeds_bound(
    rule: QueueRule, share: QueueShare, held: ResourceQuantities, bounds: ResourceQuantities, options: QueueOptions
) -> QueueStep:
    """Check that at least one resource exceeds its bound. If one does, the result names that resource."""
    return _compare_with_bounds(rule, share, held, bounds, options, pass_if_within_bounds=False, amount_label="held")


def _compare_with_bounds(
    rule: QueueRule,
    share: QueueShare,
    allocated: ResourceQuantities,
    bounds: ResourceQuantities,
    options: QueueOptions,
    *,
    pass_if_within_bounds: bool,
    amount_label: str,
) -> QueueStep:
    excess = first_excess(allocated, bounds, options.profile.tolerance)
    if excess is None:
        return QueueStep(rule, share.queue.name, pass_if_within_bounds)
    resource, amount, bound = excess
    return QueueStep(
        rule, share.queue.name, not pass_if_within_bounds, resource, ((amount_label, amount), ("bound", bound))
    )


def _explain_priority_check(level: QueueLevel, *, holds: bool) -> QueueStep:
    values = (
        ("priority", level.reclaimer_side.queue.priority),
        ("victim's side", level.victim_side.queue.name),
        ("its priority", level.victim_side.queue.priority),
    )
    return QueueStep(QueueRule.IN_QUOTA_PRIORITY, level.reclaimer_side.queue.name, holds, values=values)


@dataclass(frozen=True, slots=True)
class Reclaimer:
    """A pending job that tries to reclaim: its queue, its request, and whether it is preemptible itself."""

    queue: str
    resources: ResourceQuantities
    preemptible: bool = True


@dataclass(frozen=True, slots=True)
class Victims:
    """The victims that a reclaim would evict from one queue.

    resources: the resources of each victim, in eviction order. Pods that must be evicted together count as one victim.
    """

    queue: str
    resources: tuple[ResourceQuantities, ...]


class ReclaimScenario:
    """A proposed reclaim that is being validated.

    It tracks the remaining allocation of each affected queue, and which resources are reclaimed from that queue.
    """

    def __init__(self, shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> None:
        self.taken: list[AllowedVictim] = []
        self._shares = shares
        self._reclaimer = reclaimer
        self._options = options
        self._tolerance = options.profile.tolerance
        self._path = ancestry(shares, reclaimer.queue)
        self._remaining: dict[str, ResourceQuantities] = {}
        self._involved: dict[str, int] = {}  # by affected queue; bit n is resource n
        self._under_quota: dict[str, QueueStep] = {}

    def take(self, group: Victims) -> QueueStep | None:
        """Add one queue's victims to the proposed reclaim. Return the failed check, or None if all may be evicted."""
        path = ancestry(self._shares, group.queue)
        level = _find_diverging_queues(self._path, path)
        if level is None:
            raise BadInputError(
                f"the victims' queue {group.queue!r} does not exist",
                hint="use a queue that exists in the snapshot",
            )
        remaining, involved = self._remaining, self._involved
        side = level.victim_side.queue.name
        held = remaining.setdefault(side, level.victim_side.allocated)
        allocatable = allocatable_share(level.victim_side)
        for resources in group.resources:
            if not fits(held, allocatable, self._tolerance):
                strategy = Strategy.MAINTAIN_FAIR_SHARE
            else:
                found = self._select_quota_strategy(level, held)
                if isinstance(found, QueueStep):
                    return found
                strategy = found
            self.taken.append(AllowedVictim(group.queue, strategy, level, held))
            gives = _nonzero_resource_bitmask(resources)
            for share in path:
                name = share.queue.name
                remaining[name] = minus(remaining.get(name, share.allocated), resources)
                involved[name] = involved.get(name, 0) | gives
            held = remaining[side]
        return None

    def add(self, group: Victims) -> QueueStep | None:
        """Add victims to the proposed reclaim and return None. If a check fails, roll back and return that check."""
        remaining, involved, taken = dict(self._remaining), dict(self._involved), len(self.taken)
        rejection = self.take(group) or self.out_of_bounds()
        if rejection is not None:
            self._remaining, self._involved = remaining, involved
            del self.taken[taken:]
        return rejection

    def _select_quota_strategy(
        self, level: QueueLevel, victim_queue_allocation: ResourceQuantities
    ) -> Strategy | QueueStep:
        """Return the quota-based reclaim strategy that allows an eviction, or the failed check if none does."""
        theirs = level.victim_side
        under_quota = self._check_reclaimer_under_quota(level.reclaimer_side)
        if not under_quota.holds:
            return under_quota
        over_quota = _check_exceeds_bound(
            QueueRule.GUARANTEE_QUOTA, theirs, victim_queue_allocation, theirs.queue.deserved, self._options
        )
        if over_quota.holds:
            return Strategy.GUARANTEE_DESERVED_QUOTA
        if not self._options.queue_priority_in_quota_reclaim:
            return over_quota
        if level.reclaimer_side.queue.priority > theirs.queue.priority:
            return Strategy.IN_QUOTA_QUEUE_PRIORITY
        return _explain_priority_check(level, holds=False)

    def _check_reclaimer_under_quota(self, reclaimer_share: QueueShare) -> QueueStep:
        name = reclaimer_share.queue.name
        if name not in self._under_quota:
            held = plus(reclaimer_share.allocated, self._reclaimer.resources)
            self._under_quota[name] = _check_within_bounds(
                QueueRule.UNDER_QUOTA, reclaimer_share, held, reclaimer_share.queue.deserved, self._options
            )
        return self._under_quota[name]

    def out_of_bounds(self) -> QueueStep | None:
        """Check that the reclaim is fair and within quota, and return the first failed check or None.

        The reclaiming queue and each of its ancestors must stay within their fair share, or use a smaller proportion of
        it than every sibling queue that loses resources. For a non-preemptible job, they must also stay within quota.
        """
        request = self._reclaimer.resources
        wanted = _nonzero_resource_bitmask(request)
        losers: dict[str, list[QueueShare]] = {}
        for name in self._remaining:
            share = self._shares[name]
            losers.setdefault(share.queue.parent, []).append(share)
        for ours in self._path:
            name = ours.queue.name
            held = plus(self._remaining.get(name, ours.allocated), request)
            for sibling in losers.get(ours.queue.parent, ()):
                if sibling is ours:
                    continue
                involved = wanted | self._involved.get(sibling.queue.name, 0)
                if (rejection := self._check_saturation(ours, held, sibling, involved)) is not None:
                    return rejection
            if not self._reclaimer.preemptible:
                non_preemptible = plus(ours.allocated_non_preemptible, request)
                step = _check_within_bounds(
                    QueueRule.NON_PREEMPTIBLE_QUOTA, ours, non_preemptible, ours.queue.deserved, self._options
                )
                if not step.holds:
                    return step
        return None

    def _check_saturation(
        self,
        reclaimer_share: QueueShare,
        reclaimer_allocation: ResourceQuantities,
        sibling: QueueShare,
        resource_mask: int,
    ) -> QueueStep | None:
        left = self._remaining[sibling.queue.name]
        for position in bits(resource_mask):
            our_share, their_share = reclaimer_share.fair_share[position], sibling.fair_share[position]
            if their_share <= 0:  # zero or unlimited: upstream never fails this comparison
                continue
            our_saturation = _compute_saturation_ratio(reclaimer_allocation[position], our_share)
            their_saturation = left[position] / their_share
            if our_saturation > 1 and our_saturation * self._options.saturation_multiplier >= their_saturation:
                return QueueStep(
                    QueueRule.SATURATION,
                    reclaimer_share.queue.name,
                    False,
                    RESOURCES[position],
                    (("held", reclaimer_allocation[position]), ("fair share", our_share)),
                    (
                        ("saturation", our_saturation),
                        ("times", self._options.saturation_multiplier),
                        ("sibling", sibling.queue.name),
                        ("sibling saturation", their_saturation),
                    ),
                )
        return None


def _nonzero_resource_bitmask(amounts: ResourceQuantities) -> int:
    """Return a bit mask of the resources with a positive amount; bit n is resource n."""
    return (amounts[0] > 0) | (amounts[1] > 0) << 1 | (amounts[2] > 0) << 2


def _compute_saturation_ratio(allocated: float, fair_share: float) -> float:
    if fair_share == 0:
        return inf if allocated > 0 else 0.0
    return 0.0 if fair_share == UNLIMITED else allocated / fair_share


def can_reclaim(shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> ReclaimResult:
    """Check whether a job is eligible to reclaim.

    With the job's request added, its own queue must stay within its fair share and, for a non-preemptible job, within
    its quota. The queue's ancestors are not checked, and `queuePriorityInQuotaReclaim` has no effect here.
    """
    share = _get_reclaimer_share(shares, reclaimer.queue)
    steps = [
        _check_within_bounds(
            QueueRule.CAN_RECLAIM_FAIR_SHARE,
            share,
            plus(share.allocated, reclaimer.resources),
            share.fair_share,
            options,
        )
    ]
    if steps[0].holds and not reclaimer.preemptible:
        held = plus(share.allocated_non_preemptible, reclaimer.resources)
        steps.append(_check_within_bounds(QueueRule.CAN_RECLAIM_QUOTA, share, held, share.queue.deserved, options))
    return ReclaimResult(steps[-1].holds, tuple(steps))


def keeps_victim(shares: QueueShares, reclaimer: Reclaimer, victim_queue: str, options: QueueOptions) -> ReclaimResult:
    """Check whether a queue's pods are candidates for reclaim. As in KAI, an unknown queue passes the check."""
    level = level_queues(shares, reclaimer.queue, victim_queue)
    if level is None:
        return ReclaimResult(True, ())
    ours, theirs = level.reclaimer_side, level.victim_side
    under_quota = _check_within_bounds(
        QueueRule.UNDER_QUOTA, ours, plus(ours.allocated, reclaimer.resources), ours.queue.deserved, options
    )
    if not under_quota.holds:
        over = _check_exceeds_bound(
            QueueRule.MAINTAIN_FAIR_SHARE, theirs, theirs.allocated, allocatable_share(theirs), options
        )
        return ReclaimResult(over.holds, (under_quota, over))
    if options.queue_priority_in_quota_reclaim and ours.queue.priority > theirs.queue.priority:
        return ReclaimResult(True, (under_quota, _explain_priority_check(level, holds=True)))
    candidate = _check_victim_queue_quota(theirs, reclaimer.resources)
    return ReclaimResult(candidate.holds, (under_quota, candidate))


def _check_victim_queue_quota(victim_share: QueueShare, requested: ResourceQuantities) -> QueueStep:
    """Check whether a queue is a reclaim candidate based on its quota.

    Only requested resources with a finite quota are compared. The queue is a candidate if it is above quota in any of
    them, or exactly at quota in all of them. No floating-point tolerance is applied, in any KAI version.
    """
    under: QueueStep | None = None
    for resource, more, held, quota in zip(
        RESOURCES, requested, victim_share.allocated, victim_share.queue.deserved, strict=True
    ):
        if more <= 0 or quota == UNLIMITED or held == quota:
            continue
        step = QueueStep(
            QueueRule.QUOTA_CANDIDATE,
            victim_share.queue.name,
            held > quota,
            resource,
            (("allocated", held), ("quota", quota)),
        )
        if step.holds:
            return step
        under = under or step
    return under or QueueStep(QueueRule.QUOTA_CANDIDATE, victim_share.queue.name, True)


def reclaimable(
    shares: QueueShares, reclaimer: Reclaimer, victims: Iterable[Victims], options: QueueOptions
) -> ReclaimResult:
    """Check whether the reclaiming job may evict exactly these victims.

    All of these conditions must hold:

    * A reclaim strategy allows each victim, taking the earlier evictions into account.
    * The reclaiming queue and each ancestor stay within their fair share, or stay less saturated than every sibling
      queue that loses resources.
      Saturation is allocation divided by fair share. On the reclaiming side, it is scaled by the saturation multiplier.
    * The non-preemptible workloads of the reclaiming queue and its ancestors stay within quota.
    """
    _get_reclaimer_share(shares, reclaimer.queue)
    scenario = ReclaimScenario(shares, reclaimer, options)
    rejection = next((step for group in victims if (step := scenario.take(group)) is not None), None)
    rejection = rejection or scenario.out_of_bounds()
    return ReclaimResult(rejection is None, () if rejection is None else (rejection,), tuple(scenario.taken))


def is_protected(
    shares: QueueShares, reclaimer: Reclaimer, victim: Victims, resource: ResourceName, options: QueueOptions
) -> bool:
    """Return whether `reclaimable` rejects every reclaim that includes this victim, unless a closer victim holds `resource`.

    A victim is closer if its queue has more ancestors in common with the reclaiming queue. Its eviction lowers the
    saturation on the reclaiming side. In all other respects, further victims only make the checks stricter.
    """
    refusal = reclaimable(shares, reclaimer, (victim,), options).refusal
    return refusal is not None and (refusal.rule is not QueueRule.SATURATION or refusal.resource is resource)


def _get_reclaimer_share(shares: QueueShares, queue_name: str) -> QueueShare:
    if (share := shares.get(queue_name)) is None:
        raise BadInputError(
            f"the reclaimer's queue {queue_name!r} does not exist", hint="use a queue that exists in the snapshot"
        )
    return share

"""The complete reclaim decision for one job: the three reclaim checks, and the detection of take-backs.

A take-back is a reclaim that the evicted jobs could immediately reverse. To detect one, the reverse reclaim is
simulated for each victim, and then for all victims of a queue together.

KAI's design document argues that in-quota reclaim by queue priority never loops. That is true only if all victims are
evicted under that strategy, and the reclaiming queue's limit is at least its quota.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from pinfold.parts.queues.rules.charge import charge_shares
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import minus, summed
from pinfold.parts.queues.rules.reclaim import (
    Reclaimer,
    ReclaimResult,
    Strategy,
    Victims,
    can_reclaim,
    explain,
    keeps_victim,
    reclaimable,
)
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.values import ZERO, QueueShare, QueueShares, ResourceQuantities


class TakeBackKind(StrEnum):
    """The reason why the evicted jobs could immediately reverse a reclaim.

    If all victims were evicted under the InQuotaQueuePriority strategy, the reason is always LIMIT_BELOW_QUOTA.
    """

    # the scenario mixes victims of the in-quota strategy with victims of another strategy
    MIXED_STRATEGIES = "mixed-strategies"
    PRIORITY_BOUNCE = "priority-bounce"  # other strategies pushed a higher-priority queue below its quota
    # other strategies allow a reclaim in both directions, for example between departments with fair share 0
    WITHOUT_PRIORITY = "without-priority"
    LIMIT_BELOW_QUOTA = "limit-below-quota"  # the reclaimer's allocatable share is capped below its quota


@dataclass(frozen=True, slots=True)
class TakeBack:
    """A reversible reclaim: the evicted jobs of `queue` could immediately reclaim `resources` again."""

    kind: TakeBackKind
    queue: str
    resources: ResourceQuantities
    # released_by: the strategies of the original reclaim; by: those of the reverse reclaim
    released_by: tuple[Strategy, ...]
    by: tuple[Strategy, ...]


def after_reclaim(shares: QueueShares, reclaimer: Reclaimer, victims: Sequence[Victims]) -> dict[str, QueueShare]:
    """Return the queue shares after the victims are evicted and the reclaiming job starts.

    Only allocations change. Requests and fair shares stay the same.
    """
    after = dict(shares)
    for group in victims:
        for resources in group.resources:
            charge_shares(after, group.queue, minus(ZERO, resources))
    fixed = ZERO if reclaimer.preemptible else reclaimer.resources
    charge_shares(after, reclaimer.queue, reclaimer.resources, fixed)
    return after


def take_backs(
    shares: QueueShares, reclaimer: Reclaimer, victims: Sequence[Victims], verdict: ReclaimResult, options: QueueOptions
) -> Iterator[TakeBack]:
    """Yield the ways in which the evicted jobs could immediately reverse an accepted reclaim.

    verdict: the result of `reclaimable` for these victims.

    Yields nothing if the reclaiming job is non-preemptible.
    """
    if not reclaimer.preemptible:
        return
    queues = {reclaimer.queue, *(group.queue for group in victims)}
    touched = {share.queue.name: share for queue in queues for share in ancestry(shares, queue)}
    after = after_reclaim(touched, reclaimer, victims)
    gain = [Victims(reclaimer.queue, (reclaimer.resources,))]
    mixed = any(taken.strategy is Strategy.IN_QUOTA_QUEUE_PRIORITY for taken in verdict.taken)
    taken = iter(verdict.taken)
    for group in victims:
        released = tuple(next(taken).strategy for _ in group.resources)
        for resources, strategies in _list_reverse_reclaims(group, released):
            back = Reclaimer(group.queue, resources)
            if (
                not can_reclaim(after, back, options).allowed
                or not keeps_victim(after, back, reclaimer.queue, options).allowed
            ):
                continue
            answer = reclaimable(after, back, gain, options)
            if answer.allowed:
                by = answer.by_strategy(reclaimer.queue)
                yield TakeBack(
                    _classify_reversible_reclaim(strategies, by, mixes_strategies=mixed),
                    group.queue,
                    resources,
                    strategies,
                    by,
                )


def _list_reverse_reclaims(
    victims: Victims, eviction_strategies: tuple[Strategy, ...]
) -> Iterator[tuple[ResourceQuantities, tuple[Strategy, ...]]]:
    """Yield the requests with which a queue's victims could reclaim resources: one per victim, then their sum."""
    for resources, strategy in zip(victims.resources, eviction_strategies, strict=True):
        yield resources, (strategy,)
    if len(victims.resources) > 1:
        yield summed(victims.resources), eviction_strategies


def _classify_reversible_reclaim(
    original_strategies: tuple[Strategy, ...], reverse_strategies: tuple[Strategy, ...], *, mixes_strategies: bool
) -> TakeBackKind:
    if all(strategy is Strategy.IN_QUOTA_QUEUE_PRIORITY for strategy in original_strategies):
        return TakeBackKind.LIMIT_BELOW_QUOTA
    if mixes_strategies:
        return TakeBackKind.MIXED_STRATEGIES
    return (
        TakeBackKind.PRIORITY_BOUNCE
        if Strategy.IN_QUOTA_QUEUE_PRIORITY in reverse_strategies
        else TakeBackKind.WITHOUT_PRIORITY
    )


@dataclass(frozen=True, slots=True)
class ReclaimDecision:
    """The decision on whether the reclaiming job may evict exactly these victims."""

    allowed: bool
    steps: tuple[QueueStep, ...]  # every rule that was checked; the last one decided
    gate: ReclaimResult
    filtered: Mapping[str, ReclaimResult]
    scenario: ReclaimResult | None = None  # None if the eligibility check or the victim filter failed
    take_backs: tuple[TakeBack, ...] = ()  # informational unless `forbid_take_back` is set


def filter_victims(
    shares: QueueShares, reclaimer: Reclaimer, queues: Iterable[str], options: QueueOptions
) -> dict[str, ReclaimResult]:
    """Return, for each of these queues, whether its pods are candidates for reclaim and why."""
    return {queue: keeps_victim(shares, reclaimer, queue, options) for queue in queues}


def decide_reclaim(
    shares: QueueShares,
    reclaimer: Reclaimer,
    victims: Sequence[Victims],
    options: QueueOptions,
    whole: Reclaimer | None = None,
) -> ReclaimDecision:
    """Decide whether a pending job may reclaim resources by evicting these victims.

    The job must be eligible to reclaim, and each victim must be in a queue that the job may reclaim from. The combined
    evictions must also satisfy the fair-share and quota rules. With `forbid_take_back`, a reclaim that the victims could
    immediately reverse is rejected.

    whole: the entire job, if `reclaimer` covers only some of its pods. The entire job's request then determines
        which queues are candidates for reclaim.
    """
    gate = can_reclaim(shares, reclaimer, options)
    filtered = filter_victims(shares, whole or reclaimer, (group.queue for group in victims), options)
    if not gate.allowed:
        return ReclaimDecision(False, gate.steps, gate, filtered)
    rejected = next((verdict for verdict in filtered.values() if not verdict.allowed), None)
    if rejected is not None:
        return ReclaimDecision(False, gate.steps + rejected.steps, gate, filtered)
    scenario = reclaimable(shares, reclaimer, victims, options)
    steps = gate.steps + tuple(explain(taken, options) for taken in scenario.taken) + scenario.steps
    if not scenario.allowed:
        return ReclaimDecision(False, steps, gate, filtered, scenario)
    found = tuple(take_backs(shares, reclaimer, victims, scenario, options))
    if found and options.forbid_take_back:
        steps += tuple(map(_explain_reversible_reclaim, found))
        return ReclaimDecision(False, steps, gate, filtered, scenario, found)
    return ReclaimDecision(True, steps, gate, filtered, scenario, found)


def _explain_reversible_reclaim(take_back: TakeBack) -> QueueStep:
    values = (("way", take_back.kind.value), ("by", ", ".join(dict.fromkeys(take_back.by))))
    return QueueStep(QueueRule.NO_TAKE_BACK, take_back.queue, False, values=values)

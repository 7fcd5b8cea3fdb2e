"""The division of the cluster's CPU, memory and GPUs into fair shares, level by level through the queue hierarchy.

Suppose that two queues each request their quota of 6 GPUs in a cluster of 8. KAI-Scheduler gives both a fair share of 6. With
`quota_by_priority`, pinfold gives the queue of lower priority only 2. That queue cannot reclaim beyond 2 GPUs. Its quota still
protects its running pods, unless in-quota reclaim is enabled too. The check of resizes does not change.

Source: KAI-Scheduler plugins/proportion/resource_division. Upstream iterates over hash maps. Here siblings are
processed in name order, so results are deterministic; upstream's differ only in the last bits of float sums.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from math import floor
from operator import add, itemgetter, sub

from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import requestable, summed
from pinfold.parts.queues.rules.tree import QueueTree
from pinfold.parts.queues.values import (
    RESOURCES,
    UNLIMITED,
    ZERO,
    QueueShare,
    QueueShares,
    ResourceName,
    ResourceQuantities,
)


@dataclass(frozen=True, slots=True)
class Division:
    """The division of one resource among sibling queues, in the order of `names`."""

    resource: ResourceName
    amount: float  # the total to divide
    names: tuple[str, ...]
    deserved: Sequence[float]  # each queue's share after the deserved quota phase
    left_over: Mapping[int, float]  # the rounding remainder assigned to each queue, by index in `names`
    fair_share: Sequence[float]  # the sum of all three phases
    unassigned: float  # the remainder; negative if the quotas alone exceed the amount
    # the indexes of the queues that were assigned less than their quota under `quota_by_priority`
    reduced: Collection[int] = ()
    usage: Sequence[float] = ()  # past usage, as a fraction of the cluster's capacity


@dataclass(frozen=True, slots=True)
class FairShares:
    """The fair share of every queue, and how each parent's share was divided among its children.

    divisions: the division of each resource among a queue's children, by queue name. The key "" is the whole cluster.
    """

    shares: Mapping[str, ResourceQuantities]
    divisions: Mapping[str, tuple[Division, Division, Division]]

    def derivation(self, tree: QueueTree, name: str) -> tuple[QueueStep, ...]:
        """Return the steps that explain how a queue's fair share was computed.

        Each level of the hierarchy, starting at the root, has a quota step, an over-quota step and a rounding step.
        """
        path = reversed(tree.path(name))
        return tuple(*phases for queue in path for phases in self.phases(tree, queue.name))

    def phases(self, tree: QueueTree, name: str) -> tuple[tuple[QueueStep, QueueStep, QueueStep], ...]:
        """Return the three parts of a queue's fair share of each resource: quota, over-quota share and rounding remainder."""
        return tuple(_build_derivation_steps(division, name) for division in self.divisions[tree.queues[name].parent])


def divide_cluster(
    tree: QueueTree,
    shares: QueueShares,
    total: ResourceQuantities,
    options: QueueOptions,
    *,
    before: FairShares | None = None,
    changed: Collection[str] = (),
) -> FairShares:
    """Compute the fair share of every queue in the tree.

    Each resource is divided among the top-level queues, and then recursively among their children. The fair shares
    of siblings can add up to more than the total, because quotas that exceed the capacity are not reduced unless
    `options.quota_by_priority` is set.

    shares: each queue's requested resources (allocated plus pending, including children) and past usage.
    options: the scheduler's settings. If `past_usage` is set, it overrides the usage in `shares`.
    before: an earlier result for the same options and tree structure, whose unchanged parts are reused.
    changed: the names of the queues whose entry in `shares` has changed since that earlier result.
    """
    result = {} if before is None else dict(before.shares)
    divisions = {} if before is None else dict(before.divisions)
    due = _find_parents_to_recompute(tree, total, before, changed)
    usage = _aggregate_usage(tree, options.past_usage) if options.past_usage else {}
    for parent in ("", *tree.queues):  # parents before children
        if parent not in due or not (names := tree.children.get(parent)):
            continue
        amounts = result[parent] if parent else total
        group = [replace(shares[name], usage=usage[name]) if usage else shares[name] for name in names]
        levels = _group_by_priority(group)
        cpu, memory, gpu = (
            _divide_resource(resource, position, amount, names, group, levels, options)
            for position, (resource, amount) in enumerate(zip(RESOURCES, amounts, strict=True))
        )
        divisions[parent] = (cpu, memory, gpu)
        for name, *given in zip(names, cpu.fair_share, memory.fair_share, gpu.fair_share, strict=True):
            fair_share = ResourceQuantities(*given)
            if result.get(name) != fair_share:
                result[name] = fair_share
                due.add(name)
    return FairShares(result, divisions)


def with_fair_shares(
    tree: QueueTree, shares: QueueShares, total: ResourceQuantities, options: QueueOptions
) -> QueueShares:
    """Return the queues with the fair shares that `divide_cluster` computes."""
    fair = divide_cluster(tree, shares, total, options).shares
    return {name: replace(each, fair_share=fair[name]) for name, each in shares.items()}


def _aggregate_usage(
    tree: QueueTree, reported_usage: Mapping[str, ResourceQuantities]
) -> dict[str, ResourceQuantities]:
    """Return the past usage of every queue. For a queue without an entry, the usage of its children is summed.

    KAI reads one time series per queue, and the series of a parent includes the usage of its descendants.
    """
    usage = dict.fromkeys(tree.queues, ZERO)
    for name in reversed(usage):  # children before parents
        usage[name] = (
            reported_usage[name]
            if name in reported_usage
            else summed(usage[child] for child in tree.children.get(name, ()))
        )
    return usage


def _find_parents_to_recompute(
    tree: QueueTree, total: ResourceQuantities, previous_result: FairShares | None, changed_queues: Collection[str]
) -> set[str]:
    """Return the parent queues whose share must be divided again because a child queue or the cluster capacity changed."""
    if previous_result is None:
        return {""}
    due = {tree.queues[name].parent for name in changed_queues}
    top = previous_result.divisions.get("")
    if top is not None and tuple(division.amount for division in top) != total:
        due.add("")
    return due


def _group_by_priority(siblings: Sequence[QueueShare]) -> list[list[int]]:
    """Return the indexes of the sibling queues, grouped by queue priority with the highest priority first."""
    by_priority: dict[int, list[int]] = {}
    for position, share in enumerate(siblings):
        by_priority.setdefault(share.queue.priority, []).append(position)
    return [by_priority[priority] for priority in sorted(by_priority, reverse=True)]


def _divide_resource(
    resource: ResourceName,
    resource_index: int,
    amount: float,
    queue_names: tuple[str, ...],
    siblings: Sequence[QueueShare],
    priority_levels: Sequence[Sequence[int]],
    options: QueueOptions,
) -> Division:
    """Divide one resource among sibling queues: first the quotas, then the surplus by priority, then rounding remainders."""
    most = [requestable(share.request[resource_index], share.queue.limit[resource_index]) for share in siblings]
    quota = [share.queue.deserved[resource_index] for share in siblings]
    fair = [
        want if want < due else due
        for want, due in zip(most, (amount if q == UNLIMITED else q for q in quota), strict=True)
    ]
    remainder = reduce(sub, fair, amount)
    reduced = frozenset[int]()
    if options.quota_by_priority and remainder < 0:
        granted = _assign_quotas_by_priority(amount, fair, priority_levels)
        reduced = frozenset(position for position, due in enumerate(fair) if granted[position] < due)
        fair, remainder = granted, 0.0
    deserved = tuple(fair)
    left_over: dict[int, float] = {}
    usage = [share.usage[resource_index] for share in siblings]
    if remainder > 0:
        weights = [share.queue.over_quota_weight[resource_index] for share in siblings]
        # for each priority level: queue index -> the fraction of a unit lost to rounding down
        owed: list[dict[int, float]] = []
        for level in priority_levels:
            remainder, fractions = _distribute_over_quota(remainder, level, most, weights, usage, fair, options.k_value)
            if options.profile is Profile.MAIN:
                remainder = _distribute_remainder(remainder, fractions, siblings, fair, left_over)
            else:
                owed.append(fractions)
            if remainder <= 0:
                break
        for fractions in owed:
            remainder = _distribute_remainder(remainder, fractions, siblings, fair, left_over)
    return Division(resource, amount, queue_names, deserved, left_over, fair, remainder, reduced, usage)


def _assign_quotas_by_priority(
    amount: float, deserved_quotas: Sequence[float], priority_levels: Sequence[Sequence[int]]
) -> list[float]:
    """Assign deserved quotas in priority order when their sum exceeds `amount`.

    Queues at the priority level where the amount runs out share the rest in proportion to their deserved quotas.
    Source: KAI-Scheduler's design of priority-based in-quota reclaim, section 2. KAI does not implement it.
    """
    granted, remainder = [0.0] * len(deserved_quotas), max(amount, 0.0)
    for level in priority_levels:
        wanted = reduce(add, (deserved_quotas[position] for position in level))
        for position in level:
            granted[position] = (
                deserved_quotas[position] if wanted <= remainder else deserved_quotas[position] * remainder / wanted
            )
        remainder = max(remainder - wanted, 0.0)
    return granted


def _distribute_over_quota(
    surplus: float,
    queue_indexes: Sequence[int],
    capped_requests: Sequence[float],
    weights: Sequence[float],
    past_usage: Sequence[float],
    fair_shares: list[float],
    k_value: float,
) -> tuple[float, dict[int, float]]:
    """Distribute surplus resources by over-quota weight among the unsatisfied queues of one priority level.

    fair_shares: the queues' fair shares, which are increased in place.

    Returns the undistributed amount, and the fraction that each queue lost to rounding down.
    """
    fractions: dict[int, float] = {}
    unsatisfied = [position for position in queue_indexes if capped_requests[position] > fair_shares[position]]
    another = True
    while another and unsatisfied and surplus != 0:
        another = False
        total_weight = reduce(add, [weights[position] for position in unsatisfied])
        if total_weight == 0:
            break
        adjusted_weights = [
            adjusted
            if (adjusted := (n := weights[position] / total_weight) + k_value * (n - past_usage[position])) > 0
            else 0.0
            for position in unsatisfied
        ]
        # Avoid sum(): it compensates for rounding errors, so its result would differ from KAI's.
        total_adjusted = reduce(add, adjusted_weights)
        if total_adjusted == 0:
            break
        pool = surplus
        for position, adjusted in zip(unsatisfied, adjusted_weights, strict=True):
            if weights[position] == 0:
                continue
            portion = pool * (adjusted / total_adjusted)
            wanted = capped_requests[position] - fair_shares[position]
            if wanted <= portion:
                fractions.pop(position, None)
                give = wanted
                another = another or wanted < portion
            else:
                give = floor(portion) if portion >= 1 else 0
                if portion > give:
                    fractions[position] = portion - give
            fair_shares[position] += give
            surplus -= give
            if surplus == 0:
                break
        unsatisfied = [position for position in unsatisfied if capped_requests[position] > fair_shares[position]]
    return surplus, fractions


def _distribute_remainder(
    remainder: float,
    lost_fractions: Mapping[int, float],
    siblings: Sequence[QueueShare],
    fair_shares: list[float],
    assigned_remainders: dict[int, float],
) -> float:
    """Distribute the rounding remainder, up to one unit per queue whose share was rounded down. Return what is left.

    The queue that lost the largest fraction goes first. Ties are broken by age (oldest first), then by name.
    """
    if remainder <= 0 or not lost_fractions:
        return remainder
    # queue indexes are already sorted by name
    order = sorted(
        (-fraction, siblings[position].queue.created, position) for position, fraction in lost_fractions.items()
    )
    for position in map(itemgetter(2), order):
        if remainder <= 0:
            break
        give = remainder if remainder < 1 else 1.0
        fair_shares[position] += give
        assigned_remainders[position] = assigned_remainders.get(position, 0.0) + give
        remainder -= give
    return remainder


def _build_derivation_steps(division: Division, queue_name: str) -> tuple[QueueStep, QueueStep, QueueStep]:
    position = division.names.index(queue_name)
    deserved, fair = division.deserved[position], division.fair_share[position]
    left_over = division.left_over.get(position, 0.0)
    over_quota = fair - deserved - left_over

    usage = division.usage[position] if division.usage else 0.0

    def build_step(rule: QueueRule, assigned_amount: float, *values: tuple[str, float]) -> QueueStep:
        amounts = (("given", assigned_amount), ("of", division.amount), ("fair share", fair))
        return QueueStep(rule, queue_name, assigned_amount > 0, division.resource, amounts, values)

    return (
        build_step(QueueRule.DESERVED_BY_PRIORITY if position in division.reduced else QueueRule.DESERVED, deserved),
        build_step(QueueRule.OVER_QUOTA, over_quota, *([("past usage", usage)] if usage else [])),
        build_step(QueueRule.LEFT_OVER, left_over),
    )

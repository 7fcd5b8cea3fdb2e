"""Applies the reclaim rules to the choices of victims for one reclaimer, and says which queue should lose a pod next."""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import groupby
from math import inf
from typing import Any

from pinfold.parts.queues.host.branches import ROUNDING, Branch, Candidate
from pinfold.parts.queues.host.deficits import Deficit
from pinfold.parts.queues.rules.charge import charge_shares
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.order import Contender, standing
from pinfold.parts.queues.rules.quantities import allocatable_share, fits, minus, plus, summed
from pinfold.parts.queues.rules.reclaim import Reclaimer, Victims, can_reclaim, keeps_victim, reclaimable
from pinfold.parts.queues.rules.reclaim_decision import ReclaimDecision, after_reclaim, decide_reclaim
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.values import ZERO, QueueShares, ResourceQuantities

type Choice = tuple[Candidate, ...]


class ReclaimJudge:
    """The rules for one reclaimer.

    total: the capacity that the queues share.
    branches: those from which it may take at all.
    evictable: the candidates of all queues, including its own.
    """

    def __init__(
        self,
        shares: QueueShares,
        total: ResourceQuantities,
        options: QueueOptions,
        reclaimer: Reclaimer,
        branches: Sequence[Branch],
        evictable: Mapping[str, Sequence[Candidate]],
    ) -> None:
        self.branches = branches
        self._shares = shares
        self._total = total
        self._options = options
        self._reclaimer = reclaimer
        self._evictable = evictable
        self._standings: dict[tuple[str, ResourceQuantities], tuple[Any, ...]] = {}

    def could_cover(self, deficit: Deficit) -> bool:
        """Return False if the branches cannot lose enough for a deficit. This does not look at each candidate again."""
        most = sum(branch.bound(deficit.holdings) for branch in self.branches)
        return most >= deficit.size * (1 - ROUNDING)

    def split(self, victims: Iterable[Candidate]) -> dict[Branch, list[Candidate]]:
        """Return the victims of every branch."""
        found: dict[Branch, list[Candidate]] = {branch: [] for branch in self.branches}
        for victim in victims:
            found[self._branch_of[victim.queue]].append(victim)
        return found

    def summarize(self, victims: Iterable[Candidate]) -> list[tuple[Branch, list[tuple[float, float]]]]:
        """Return `Branch.summarize` for each branch that has victims."""
        return [(branch, branch.summarize(own)) for branch, own in self.split(victims).items() if own]

    def count_by_priority(self, victims: Choice) -> float:
        """Return the fewest of these victims that need the priority rule; infinity if no rule allows some of them."""
        total = 0
        for branch, own in self.split(victims).items():
            count = branch.arrange(own)[1]
            if count and not branch.yields_to_priority:
                return inf
            total += count
        return total

    def arrange(self, victims: Choice) -> Choice:
        """Return the victims in the order to which `count_by_priority` refers."""
        return tuple(*branch.arrange(own)[0] for branch, own in self.split(victims).items())

    def decide(self, victims: Choice) -> ReclaimDecision:
        """Apply all rules to the victims, in this order."""
        runs = groupby(victims, key=lambda victim: victim.queue)
        groups = [Victims(queue, tuple(victim.resources for victim in run)) for queue, run in runs]
        return decide_reclaim(self._shares, self._reclaimer, groups, self._options)

    def describe(self, victim: Candidate) -> Hashable:
        """Return a value that is equal for two candidates between which the rules do not distinguish."""
        if self._exceeds_fair_share or self._options.forbid_take_back:
            return victim.queue, victim.resources
        return victim.queue, tuple(victim.resources[index] for index in self._branch_of[victim.queue].excess)

    def is_too_saturated(self, victims: Choice) -> bool:
        """Return whether the saturation rule forbids these victims, whichever others are added."""
        if not victims or not self._exceeds_fair_share:
            return False
        taken = [
            Victims(branch.name, (summed(victim.resources for victim in own),))
            for branch, own in self.split(victims).items()
            if own
        ]
        return not reclaimable(self._relieved_shares, self._reclaimer, taken, self._options).allowed

    def count_relieved_queues(self, victim: Candidate) -> int:
        """Return how many of the reclaimer's ancestors are less saturated without this victim; 0 if that rule cannot matter."""
        if not self._exceeds_fair_share:
            return 0
        return len(ancestry(self._shares, self._branch_of[victim.queue].name)) - 1

    def order_queues(self, victims: Choice) -> dict[str, tuple[Any, ...]]:
        """Return a sort key for each queue with candidates, after the eviction of these victims. The smallest loses next."""
        taken: dict[str, ResourceQuantities] = {}
        for queue, lost in _sum_by_queue(victims).items():
            for name in self._paths[queue]:
                taken[name] = plus(taken.get(name, ZERO), lost)
        return {
            queue: tuple(self._find_standing(name, taken.get(name, ZERO)) for name in path)
            for queue, path in self._paths.items()
        }

    def list_reclaimers(self, victims: Choice) -> list[str]:
        """Return the UIDs of the victims that the rules would then allow to reclaim from a queue that still has candidates."""
        groups = [Victims(queue, (lost,)) for queue, lost in _sum_by_queue(victims).items()]
        after, options = after_reclaim(self._shares, self._reclaimer, groups), self._options
        gone = {victim.uid for victim in victims}
        left = {queue: [pod for pod in pods if pod.uid not in gone] for queue, pods in self._evictable.items()}
        smallest = [Victims(queue, (min(pod.resources for pod in pods),)) for queue, pods in left.items() if pods]

        def may_take(back: Reclaimer, other: Victims) -> bool:
            if other.queue == back.queue or not keeps_victim(after, back, other.queue, options).allowed:
                return False
            return reclaimable(after, back, [other], options).allowed

        uids = []
        for victim in victims:
            back = Reclaimer(victim.queue, victim.resources)
            may_reclaim = not victim.is_deleted and can_reclaim(after, back, options).allowed
            if may_reclaim and any(may_take(back, other) for other in smallest):
                uids.append(victim.uid)
        return uids

    def _find_standing(self, name: str, taken: ResourceQuantities) -> tuple[Any, ...]:
        """Return a queue's sort key: work over the fair share, then work over the quota, and then the reverse queue order."""
        if (name, taken) not in self._standings:
            share, tolerance = self._shares[name], self._options.profile.tolerance
            share = replace(share, allocated=minus(share.allocated, taken))
            is_within_share = fits(share.allocated, allocatable_share(share), tolerance)
            is_within_quota = is_within_share and fits(share.allocated, share.queue.deserved, tolerance)
            # Priorities are compared only between siblings, and a distant branch could lose to a near one's victim.
            depth = len(ancestry(self._shares, name))
            values = standing(Contender(share), self._total, self._options).values
            key = (is_within_share, is_within_quota, depth, [-value for value in values], -share.queue.created, name)
            self._standings[name, taken] = key
        return self._standings[name, taken]

    @cached_property
    def _branch_of(self) -> Mapping[str, Branch]:
        return {victim.queue: branch for branch in self.branches for victim in branch.candidates}

    @cached_property
    def _paths(self) -> Mapping[str, Sequence[str]]:
        """For each queue with candidates: the queues from its branch down to itself."""
        paths = {}
        for queue, branch in self._branch_of.items():
            names = [share.queue.name for share in reversed(ancestry(self._shares, queue))]
            paths[queue] = names[names.index(branch.name) :]
        return paths

    @cached_property
    def _exceeds_fair_share(self) -> bool:
        """Whether the reclaimer can take an ancestor over its fair share. Only then does the saturation rule matter."""
        path, request = ancestry(self._shares, self._reclaimer.queue), self._reclaimer.resources
        return not all(fits(plus(share.allocated, request), share.fair_share, 0.0) for share in path)

    @cached_property
    def _relieved_shares(self) -> QueueShares:
        """The shares if the reclaimer's ancestors lost all their candidates, which is the best case for their saturation."""
        shares = dict(self._shares)
        for branch in self.branches:
            lost = summed(victim.resources for victim in branch.candidates)
            charge_shares(shares, self._shares[branch.name].parent, minus(ZERO, lost))
        return shares


def _sum_by_queue(victims: Choice) -> dict[str, ResourceQuantities]:
    sums: dict[str, ResourceQuantities] = {}
    for victim in victims:
        sums[victim.queue] = plus(sums.get(victim.queue, ZERO), victim.resources)
    return sums

"""How much one reclaimer may take from each other branch of the queue tree, and by which rule.

The reclaim rules judge each victim by what its branch has left at that moment. The last victim may therefore take the branch
below its bound, and a set of victims needs the priority rule least often if the smallest ones go first.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from math import gcd, inf
from typing import NamedTuple

from pinfold.parts.queues.host.deficits import Holdings
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import allocatable_share
from pinfold.parts.queues.rules.reclaim import QueueLevel
from pinfold.parts.queues.values import UNLIMITED, ResourceQuantities

ROUNDING = 1e-9  # relative; the shares of a core and of a GPU are fractions


class Candidate(NamedTuple):
    """A pod that may be evicted if the rules allow it."""

    uid: str
    queue: str
    resources: ResourceQuantities
    rank: int  # within a queue, the lowest goes first
    is_deleted: bool = False  # only its processes are left


@dataclass(frozen=True, slots=True, eq=False)
class Branch:
    """The victims' side of a `QueueLevel`."""

    name: str
    candidates: Sequence[Candidate]
    excess: dict[int, float]  # by the index of a resource: how far the branch is above the bound that protects it
    yields_to_priority: bool  # the priority rule allows victims below that bound
    _bounds: dict[Holdings, tuple[float, float]] = field(default_factory=dict)

    @classmethod
    def of(
        cls, level: QueueLevel, candidates: Sequence[Candidate], options: QueueOptions, *, is_under_quota: bool
    ) -> Branch:
        """Build a branch.

        is_under_quota: whether the reclaimer's side stays within its quota.
        """
        theirs = level.victim_side
        bounds = [allocatable_share(theirs), *([theirs.queue.deserved] if is_under_quota else [])]
        excess = {}
        for index, held in enumerate(theirs.allocated):
            lowest = min((bound[index] for bound in bounds if bound[index] != UNLIMITED), default=inf)
            if held - lowest > options.profile.tolerance:
                excess[index] = held - lowest - options.profile.tolerance
        has_priority = level.reclaimer_side.queue.priority > theirs.queue.priority
        yields = options.queue_priority_in_quota_reclaim and is_under_quota and has_priority
        return cls(theirs.queue.name, candidates, excess, yields)

    def without(self, uids: Collection[str]) -> Branch:
        """Return the branch without these candidates."""
        if not uids:
            return self
        rest = [victim for victim in self.candidates if victim.uid not in uids]
        return Branch(self.name, rest, self.excess, self.yields_to_priority)

    def arrange(self, victims: Sequence[Candidate]) -> tuple[Sequence[Candidate], int]:
        """Return the victims in an order in which the fewest need the priority rule, and how many of them do."""
        best, most = victims, 0
        for index, excess in self.excess.items():
            for order in (victims, sorted(victims, key=lambda victim: victim.resources[index])):
                taken, allowed = 0.0, 0
                while allowed < len(order) and taken < excess:
                    taken += order[allowed].resources[index]
                    allowed += 1
                if allowed > most:
                    best, most = order, allowed
        return best, len(victims) - most

    def summarize(self, victims: Iterable[Candidate]) -> list[tuple[float, float]]:
        """Return the victims' sum and their largest amount of each resource in `excess`."""
        sizes = [victim.resources for victim in victims]
        columns = ([size[index] for size in sizes] for index in self.excess)
        return [(sum(column), max(column, default=0.0)) for column in columns]

    def has_excess_for(self, chosen: Sequence[tuple[float, float]], more: Sequence[tuple[float, float]]) -> bool:
        """Return whether two sets of victims together need no priority rule. Both are results of `summarize`."""
        for excess, (taken, largest), (added, largest_added) in zip(self.excess.values(), chosen, more, strict=True):
            if taken + added - max(largest, largest_added) < excess:
                return True
        return False

    def bound(self, holdings: Holdings, *, by_priority: bool = True) -> float:
        """Return an upper bound on what the branch's victims can free.

        by_priority: whether that includes the victims of the priority rule.
        """
        if holdings not in self._bounds:
            holders = [victim for victim in self.candidates if victim.uid in holdings.shares]
            most = 0.0
            for index, excess in self.excess.items():
                items = [(holdings.shares[victim.uid], victim.resources[index]) for victim in holders]
                most = max(most, _bound_gain(items, excess))
            self._bounds[holdings] = most, sum(holdings.shares[victim.uid] for victim in holders)
        most, total = self._bounds[holdings]
        return total if by_priority and self.yields_to_priority else most


def _bound_gain(items: Sequence[tuple[float, float]], capacity: float) -> float:
    """Bound the gain of (gain, size) items, of which all but one are smaller than `capacity` together.

    This is the fractional knapsack, plus the one item.
    """
    gains = [gain for gain, _ in items]
    total = max(gains, default=0.0)
    for gain, size in sorted(items, key=lambda item: item[1] / item[0]):
        if size >= capacity:
            total += gain * capacity / size * (1 - ROUNDING)  # they are strictly smaller than the capacity
            break
        total += gain
        capacity -= size
    if gains and all(gain == int(gain) for gain in gains):
        total -= total % gcd(*map(int, gains))
    return min(total, sum(gains))

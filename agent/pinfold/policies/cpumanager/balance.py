"""Computes how many CPUs each NUMA node contributes to a distributed request: `best_split`.

The kubelet (cm/cpumanager/cpu_assignment.go, takeByTopologyNUMADistributed) tries every combination of `width` nodes.
Each member contributes an even share of whole groups. The remainder is assigned round-robin, one group per node, for
every subset of the members that have a spare group: large subsets first, and in lexicographic order within a size.
The split with the lowest standard deviation of the remaining free CPUs wins; on a tie, the first one found.

This module finds the same result by branch and bound. `_NUMACombinationSearch` visits the combinations in the same order
and prunes those that cannot win, and `_RemainderDistributionSearch` does the same for the remainder.
Adjacent nodes with equal counts are interchangeable, so only the first is tried.
The result is exact unless the search exceeds MAX_WORK steps. Machines of up to 12 nodes never reach that limit, and
larger ones reach it only with very irregular free counts. Beyond the limit, the result is the best split found so
far, which is at least as good as that of the `width` nodes with the most free CPUs.

There are two differences from the kubelet. It stores its best combination in a buffer that it keeps overwriting, so
with four members, or six to eight, it may use a different combination than the one it found; this module uses the
one found. It also loops forever on a subset whose leftover CPUs add up to a group (kubernetes/kubernetes#140730);
this module skips such a subset.

The cost of a split is the change in the sum of squares of the nodes' free CPUs, divided by the group size.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from heapq import heapify, heapreplace
from math import isqrt

# The limit on search steps, about 0.1 s. 12 NUMA nodes need at most 250,000 (792 combinations of 7 nodes at 252 steps
# each, plus the bounds).
MAX_WORK = 500_000
_NEVER = 1 << 62  # the cost of an impossible split; far above any real cost


def best_split(counts: Sequence[int], width: int, groups: int, group_size: int) -> tuple[int, ...] | None:
    """Split a CPU request evenly over NUMA nodes, and return the number of CPU groups to take from each node.

    Returns None if no even split exists. Each chosen node contributes at least `groups // width` groups.

    counts: the number of free CPUs on each NUMA node, in selection order. The result has the same order.
    width: the number of NUMA nodes to use.
    groups: the number of CPU groups requested, each of `group_size` CPUs.
    """
    share, left = divmod(groups, width)
    able = [node for node, count in enumerate(counts) if count >= share * group_size]
    if len(able) < width or sum(sorted(count // group_size for count in counts)[-width:]) < groups:
        return None
    scale = _BalanceScoreConverter(
        len(counts), group_size, sum(c * c for c in counts), sum(counts) - groups * group_size
    )
    split = [0] * len(counts)
    for index, extra in (
        _NUMACombinationSearch([counts[node] for node in able], width, share, left, scale).run().items()
    ):
        split[able[index]] = share + extra
    return tuple(split)


@dataclass(frozen=True)
class _BalanceScoreConverter:
    """A converter between the two measures of a CPU distribution's NUMA imbalance: pinfold's cost and the kubelet's score.

    The score is the standard deviation of the NUMA nodes' free CPUs, in thousandths, rounded half away from zero.
    The cost is the change in the sum of squares of the free counts, divided by the group size. Both order distributions
    the same way, but the score is coarser: rounding creates ties, and the first distribution found wins a tie.
    """

    nodes: int
    group_size: int
    squares: int  # the sum of the squared free CPU counts before the allocation
    free_after: int  # the total number of free CPUs after the allocation

    @cached_property
    def _baseline_squared_deviation(self) -> int:
        # the mean is rounded to thousandths before it is used
        mean = (2000 * self.free_after + self.nodes) // (2 * self.nodes)
        return 1_000_000 * self.squares - 2000 * mean * self.free_after + self.nodes * mean**2

    def cost_to_score(self, cost: int) -> int:
        deviations = self._baseline_squared_deviation + 1_000_000 * self.group_size * cost
        return (isqrt(4 * deviations // self.nodes) + 1) // 2

    def max_cost_for_score(self, score: int) -> int:
        """Return the largest distribution cost whose rounded balance score is at most `score`.

        If `score` is negative, the result is lower than any real cost.
        """
        if score < 0:
            return -_NEVER
        deviations = (self.nodes * (2 * score + 1) ** 2 - 1) // 4
        return (deviations - self._baseline_squared_deviation) // (1_000_000 * self.group_size)

    def max_cost_with_same_score(self, cost: int) -> int:
        """Return the largest distribution cost that rounds to the same balance score as `cost`."""
        return self.max_cost_for_score(self.cost_to_score(cost))


class _NUMACombinationSearch:
    """A branch-and-bound search for the NUMA nodes to allocate from so that the remaining free CPUs are best balanced.

    Combinations of `node_count` nodes are tried in lexicographic order.
    """

    def __init__(
        self,
        free_cpu_counts: list[int],
        node_count: int,
        groups_per_node: int,
        leftover_groups: int,
        score_converter: _BalanceScoreConverter,
    ) -> None:
        self._counts = free_cpu_counts
        self._width = node_count
        self._share = groups_per_node
        self._left = leftover_groups
        self._scale = score_converter
        self._size = score_converter.group_size
        self._largest = [sorted(free_cpu_counts[start:], reverse=True) for start in range(len(free_cpu_counts) + 1)]
        self._best: Sequence[int] = ()
        self._best_cost = self._limit = 0
        self._work = 0

    def run(self) -> Mapping[int, int]:
        """Run the search, and return how many CPU groups each chosen NUMA node provides on top of the even share."""
        by_count = sorted(range(len(self._counts)), key=lambda index: -self._counts[index])
        self._best = sorted(by_count[: self._width])
        self._best_cost = self._min_combination_cost(self._best)
        self._limit = self._scale.max_cost_with_same_score(self._best_cost)  # an earlier combination wins a tie
        self._search_combinations(0, [])
        extras = self._assign_remaining_cpu_groups(self._best, self._best_cost)
        return {index: extras.get(index, 0) for index in self._best}

    def _search_combinations(self, start_index: int, chosen_nodes: list[int]) -> None:
        missing = self._width - len(chosen_nodes)
        if not missing:
            cost = self._min_combination_cost(chosen_nodes)
            if cost <= self._limit:
                self._best, self._best_cost = chosen_nodes, cost
                self._limit = self._scale.max_cost_for_score(self._scale.cost_to_score(cost) - 1)
            return
        prefix = [self._counts[index] for index in chosen_nodes]
        before = None
        for index in range(start_index, len(self._counts) - missing + 1):
            count = self._counts[index]
            if count == before:
                continue  # equivalent to the previous node, which wins the tie
            before = count
            if self._work > MAX_WORK:
                return
            self._work += self._width
            if self._cost_lower_bound([*prefix, count, *self._largest[index + 1][: missing - 1]]) <= self._limit:
                self._search_combinations(index + 1, [*chosen_nodes, index])

    def _even_split_cost(self, free_cpu_counts: Sequence[int]) -> int:
        """Return the balance cost of an even split across NUMA nodes, computed from each node's number of free CPUs."""
        return self._share * (self._width * self._size * self._share - 2 * sum(free_cpu_counts))

    def _cost_lower_bound(self, free_cpu_counts: Sequence[int]) -> int:
        """Return a lower bound for the balance cost of any distribution over NUMA nodes with these free CPU counts."""
        taken = self._share * self._size
        return self._even_split_cost(free_cpu_counts) + _remainder_cost_lower_bound(
            [count - taken for count in free_cpu_counts], self._left, self._size
        )

    def _create_remainder_search(self, chosen_nodes: Sequence[int]) -> tuple[list[int], _RemainderDistributionSearch]:
        """Return the NUMA nodes that can provide more than the even share, and a search that assigns the remainder to them."""
        taken = self._share * self._size
        able = [index for index in chosen_nodes if self._counts[index] - taken >= self._size]
        return able, _RemainderDistributionSearch(
            [self._counts[index] - taken for index in able], self._left, self._size
        )

    def _min_combination_cost(self, chosen_nodes: Sequence[int]) -> int:
        """Return the lowest balance cost of distributing the CPUs over these NUMA nodes.

        Costs that round to the same kubelet balance score are treated as equal.
        """
        counts = [self._counts[index] for index in chosen_nodes]
        if not self._left:
            return self._even_split_cost(counts)
        base = self._even_split_cost(counts)
        _, remainder = self._create_remainder_search(chosen_nodes)
        self._work += remainder.work
        return base + remainder.lowest_cost(self._scale.max_cost_with_same_score(self._cost_lower_bound(counts)) - base)

    def _assign_remaining_cpu_groups(self, chosen_nodes: Sequence[int], cost: int) -> Mapping[int, int]:
        """Distribute the remainder of the even split, and return the extra CPU groups per NUMA node.

        Of the assignments whose cost rounds to the same kubelet balance score as `cost`, the first is used.
        """
        if not self._left:
            return {}
        able, remainder = self._create_remainder_search(chosen_nodes)
        base = self._even_split_cost([self._counts[index] for index in chosen_nodes])
        return dict(zip(able, remainder.first(self._scale.max_cost_with_same_score(cost) - base), strict=True))


def _remainder_cost_lower_bound(spare: Sequence[int], left: int, group_size: int) -> int:
    """Return a lower bound for the cost of distributing the CPUs left over after an even split.

    The bound is greedy: it takes each CPU group from the NUMA node with the most free CPUs.
    """
    if not left:
        return 0
    heap = [-cpus for cpus in spare]  # heapq keeps the smallest first
    heapify(heap)
    cost = 0
    for _ in range(left):
        most = -heap[0]
        if most < group_size:
            return _NEVER
        cost += group_size - 2 * most
        heapreplace(heap, group_size - most)
    return cost


class _RemainderDistributionSearch:
    """A search for the most balanced way to assign the CPU groups left over after an even split across NUMA nodes.

    spare: the free CPU count of each NUMA node that still has a whole CPU group, in selection order.
    left: the number of CPU groups left over. It must be at least 1, and must fit on these nodes.
    """

    def __init__(self, spare: Sequence[int], left: int, group_size: int) -> None:
        self._spare = spare
        self._left = left
        self._size = group_size
        self._groups = [cpus // group_size for cpus in spare]
        self._lowest_by_rounds = cache(self._min_round_robin_cost)
        self._cached_subset_cost = cache(self._min_node_subset_cost)

    @property
    def work(self) -> int:
        """The maximum number of search steps in one call of `lowest_cost`."""
        return len(self._spare) * self._left * len(self._round_robin_pass_counts)

    def lowest_cost(self, enough: int) -> int:
        """Return the lowest balance cost of distributing the leftover CPUs over any subset of the NUMA nodes.

        enough: the search stops as soon as it finds a cost at or below this value.
        """
        cost = _NEVER
        if len(self._spare) >= self._left:
            cost = self._left * self._size - 2 * sum(sorted(self._spare)[-self._left :])
        for rounds in self._round_robin_pass_counts:
            if cost <= enough:
                break
            cost = min(cost, self._lowest_by_rounds(rounds))
        return cost

    def first(self, limit: int) -> Sequence[int]:
        """Return the first distribution of the leftover CPUs that costs at most `limit`, as CPU groups per NUMA node.

        The caller must ensure that such a distribution exists.
        """
        givers = self._find_single_pass_distribution(limit)
        if givers is not None:
            return givers
        for members in range(min(len(self._spare), self._left - 1), 0, -1):
            given = self._find_distribution_by_node_count(members, limit)
            if given is not None:
                return given
        raise AssertionError(
            f"cannot distribute {self._left} groups of {self._size} CPUs across NUMA nodes with an imbalance cost of "
            f"at most {limit} (free CPUs per node: {self._spare})"
        )

    @property
    def _round_robin_pass_counts(self) -> range:
        return range(1, min(self._left, max(self._groups)) + 1)

    def _find_single_pass_distribution(self, max_cost: int) -> Sequence[int] | None:
        """Find the first distribution that takes at most one CPU group per NUMA node and costs at most `max_cost`.

        Returns the number of CPU groups for each node, or None if there is no such distribution.

        Distributions that use only the earliest nodes are tried first. This matches the kubelet, which tries large node
        subsets first and takes one group from each of a subset's first nodes.
        """
        left = self._left
        wanted = -((max_cost - left * self._size) // 2)  # the total spare CPUs that the contributing nodes need
        for reach in range(left, len(self._spare) + 1):
            spare = self._spare[:reach]
            if sum(sorted(spare)[-left:]) >= wanted:
                break
        else:
            return None
        given = [0] * len(self._spare)
        for place, cpus in enumerate(spare):
            behind = sorted(spare[place + 1 :], reverse=True)[: left - 1]
            if len(behind) == left - 1 and cpus + sum(behind) >= wanted:
                given[place] = 1
                wanted -= cpus
                left -= 1
                if not left:
                    break
        return given

    def _possible_cpu_group_counts(
        self, node_index: int, rounds: int, in_partial_round: bool
    ) -> list[tuple[int, bool]]:
        """Return the possible numbers of CPU groups that one NUMA node contributes when groups are assigned round-robin.

        The last round may end before it reaches every node. Each item is (number of groups, whether the last round
        continues to the next node).
        """
        groups = self._groups[node_index]
        if groups <= rounds:
            return [(groups, in_partial_round)]
        return [(rounds + 1, True), (rounds, False)] if in_partial_round else [(rounds, False)]

    def _node_balance_cost(self, node_index: int, group_count: int) -> int:
        return group_count * (self._size * group_count - 2 * self._spare[node_index])

    def _min_round_robin_cost(self, rounds: int) -> int:
        """Return the lowest balance cost of a round-robin distribution with `rounds` full rounds and one partial round.

        Uses dynamic programming from the last NUMA node to the first. Two tables map a CPU group count to its cost:
        `going_on` for nodes within the partial round, and `ended` for nodes after it.
        """
        going_on = ended = [0] + [_NEVER] * self._left
        for place in reversed(range(len(self._spare))):
            groups = min(self._groups[place], rounds)
            cost = self._node_balance_cost(place, groups)
            taken = [min(skip, take + cost) for skip, take in zip(ended[groups:], ended, strict=False)]
            if self._groups[place] > rounds:
                one_more = self._node_balance_cost(place, groups + 1)
                best = [
                    min(skip, take + one_more) for skip, take in zip(going_on[groups + 1 :], going_on, strict=False)
                ]
                going_on = going_on[: groups + 1] + best
                going_on[groups:] = map(min, going_on[groups:], taken, strict=False)
            else:
                best = [min(skip, take + cost) for skip, take in zip(going_on[groups:], going_on, strict=False)]
                going_on = going_on[:groups] + best
            ended = ended[:groups] + taken
        return going_on[self._left]

    def _min_node_subset_cost(
        self, start_index: int, node_count: int, leftover_groups: int, rounds: int, in_partial_round: bool
    ) -> int:
        """Return the lowest balance cost of taking `leftover_groups` CPU groups from exactly `node_count` NUMA nodes.

        start_index: the index of the first NUMA node that may be used.
        """
        if not node_count:
            return _NEVER if leftover_groups else 0
        if len(self._spare) - start_index < node_count or not node_count <= leftover_groups <= node_count * (
            rounds + 1
        ):
            return _NEVER
        cost = self._cached_subset_cost(start_index + 1, node_count, leftover_groups, rounds, in_partial_round)
        for groups, goes_on in self._possible_cpu_group_counts(start_index, rounds, in_partial_round):
            rest = self._cached_subset_cost(start_index + 1, node_count - 1, leftover_groups - groups, rounds, goes_on)
            cost = min(cost, rest + self._node_balance_cost(start_index, groups))
        return cost

    def _find_distribution_by_node_count(self, node_count: int, max_cost: int) -> Sequence[int] | None:
        """Find the first assignment that uses exactly `node_count` NUMA nodes and costs at most `max_cost`.

        Returns the CPU groups per node, or None. `node_count` must be less than the number of remaining groups.
        """
        alive = [
            _RemainderSearchState(node_count, self._left, rounds, True, max_cost, ())
            for rounds in self._round_robin_pass_counts
            if self._lowest_by_rounds(rounds) <= max_cost
            and self._cached_subset_cost(0, node_count, self._left, rounds, True) <= max_cost
        ]
        if not alive:
            return None
        for place in range(len(self._spare)):
            taking = []
            for state in alive:
                for groups, goes_on in self._possible_cpu_group_counts(place, state.rounds, state.more):
                    allowed = state.allowed - self._node_balance_cost(place, groups)
                    rest = (state.members - 1, state.left - groups, state.rounds, goes_on)
                    if self._cached_subset_cost(place + 1, *rest) <= allowed:
                        taking.append(_RemainderSearchState(*rest, allowed, (*state.given, groups)))
            alive = taking or [
                replace(state, given=(*state.given, 0))
                for state in alive
                if self._cached_subset_cost(place + 1, state.members, state.left, state.rounds, state.more)
                <= state.allowed
            ]
        return alive[0].given


@dataclass(frozen=True, slots=True)
class _RemainderSearchState:
    """A state of the search that distributes leftover CPUs: the NUMA nodes chosen so far, and what remains to assign."""

    members: int  # the number of NUMA nodes still to choose
    left: int  # the number of CPU groups still to distribute
    rounds: int  # the number of full round-robin passes over the subset
    more: bool  # whether the final partial pass continues to the next node
    allowed: int  # the cost limit for the remaining nodes
    given: tuple[int, ...]  # the CPU groups assigned to each node so far

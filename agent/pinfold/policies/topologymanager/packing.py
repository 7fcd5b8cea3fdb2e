"""Finds intersections of topology hints by bin packing, without enumerating the hints.

A resource's slack is its spare capacity beyond the request. The resource's hint can exclude NUMA nodes until the slack
is used up. A set of nodes is a possible intersection if each remaining node can be excluded by some resource.
Bin packing is hard in theory, but fast on machines with similar nodes.
The result is exact unless the search budget runs out, in which case it is marked as inexact.

`Packing.lowest` finds the intersection of a given size with the lowest mask value.
`closest` finds the one whose nodes are closest together (prefer-closest-numa-nodes).
"""

from bisect import insort
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, pairwise, product
from operator import add, mul, sub

from pinfold.model.cpuset import NodeMask, node_ids
from pinfold.policies.topologymanager.distances import NUMADistances, nearest
from pinfold.policies.topologymanager.hints import SearchResult

BUDGET_STEPS = 10_000  # a step is one or two microseconds of Python
BEAMS = (8, 64)  # the beam widths to try: how many assignments of excluded nodes are tracked at once
MOST_KINDS = 5  # the maximum number of equidistant node groups (usually sockets) for which the exact bound is computed
_WEIGHT_SCALE = 1 << 64  # the scale of the integer weights; far larger than any machine's memory size in bytes
type Room = tuple[int, ...]  # the remaining slack for each requirement


@dataclass(frozen=True, slots=True)
class Slack:
    """A resource's spare capacity, and how much of it is lost if a given NUMA node is excluded."""

    limits: tuple[int, ...]  # for each requirement, the amount that may be excluded
    # NUMA node -> the spare capacity lost by excluding it; unlisted nodes cannot be excluded
    costs: Mapping[int, tuple[int, ...]]


@dataclass(slots=True)
class Budget:
    """The number of steps that a topology hint search may still take."""

    steps: int = BUDGET_STEPS

    def spend(self, steps: int) -> None:
        self.steps -= steps
        if self.steps < 0:
            raise BudgetExhaustedError


class BudgetExhaustedError(Exception):
    """Raised when a hint search reaches its step limit. The search catches it and marks its result as inexact."""


@dataclass(frozen=True, slots=True)
class Rooms:
    """The states of the beam search. Each holds the spare capacity of every resource once some NUMA nodes are excluded."""

    each: list[Room]
    complete: bool = True  # False if `each` was truncated to the beam width


def best_of_size(
    packing: Packing, size: int, distances: NUMADistances | None, beat: NodeMask | None = None
) -> SearchResult:
    """Return the best set of `size` NUMA nodes that is an intersection of the resources' topology hints.

    distances: the NUMA distances. If given, the nodes that are closest together win. If None, the lowest bitmask wins.
    beat: the best NUMA node mask found so far; used only with `distances`.
    """
    return packing.lowest(size) if distances is None else closest(packing, size, distances, beat)


class Packing:
    """A bin-packing search for intersections of topology hints.

    nodes: the NUMA nodes that can be in the intersection.
    slacks: the spare capacity of each resource, which limits how many NUMA nodes its hint can exclude.
    """

    def __init__(self, nodes: NodeMask, slacks: Sequence[Slack], budget: Budget) -> None:
        self.nodes, self.slacks, self.budget = nodes, slacks, budget
        self.ids = node_ids(nodes)
        self.room: Room = tuple(*slack.limits for slack in slacks)
        self._index_ranges_by_resource = _index_ranges_by_resource(slacks)
        self._identical_families = [
            [span for span, other in zip(self._index_ranges_by_resource, slacks, strict=True) if other is slack]
            for rank, slack in enumerate(slacks)
            if slack in slacks[rank + 1 :] and slack not in slacks[:rank]
        ]
        self._charges = [self._capacity_lost_without_node(node) for node in self.ids]
        self.start(BEAMS[0])

    def start(self, beam: int) -> None:
        """Prepare a new beam search that tracks at most `beam` states at once.

        This clears `doubtful`, which the search sets if the beam limit may have made it miss a solution.
        """
        self._beam, self.doubtful = beam, False

    def _capacity_lost_without_node(self, node_id: int) -> list[Room]:
        """Return the spare capacity that each resource would lose if its hint excluded this NUMA node.

        If a resource can exclude the node without any loss, only that resource's entry is returned.
        """
        ways = []
        for slack, span in zip(self.slacks, self._index_ranges_by_resource, strict=True):
            if node_id in slack.costs:
                way = [0] * len(self.room)
                way[span] = slack.costs[node_id]
                ways.append(tuple(way))
        free = [way for way in ways if not any(way)]
        return free[:1] or ways

    def lowest(self, size: int) -> SearchResult:
        """Return the topology hint intersection that has exactly `size` NUMA nodes and the lowest bitmask."""
        best = None
        for beam in BEAMS:
            self.start(beam)
            try:
                found = self._search_lowest_mask(len(self.ids), len(self.ids) - size, 0, Rooms([self.room]))
            except BudgetExhaustedError:
                return SearchResult(best, False)
            if found is not None and (best is None or found < best):
                best = found
            if not self.doubtful:
                return SearchResult(best)
        return SearchResult(best, False)

    def _search_lowest_mask(
        self, undecided_count: int, exclude_count: int, chosen_nodes: NodeMask, search_states: Rooms
    ) -> NodeMask | None:
        """Find the lowest NUMA node mask by depth-first search, trying to exclude the highest-numbered nodes first."""
        if self._can_one_resource_exclude_nodes(undecided_count, exclude_count, search_states):
            return chosen_nodes | sum(1 << node for node in self.ids[: undecided_count - exclude_count])
        search_states = self.promising(undecided_count, exclude_count, chosen_nodes, search_states)
        if not search_states.each:
            return None
        found = self._search_lowest_mask(
            undecided_count - 1, exclude_count - 1, chosen_nodes, self.charge(undecided_count - 1, search_states)
        )
        if found is not None:
            return found
        return self._search_lowest_mask(
            undecided_count - 1, exclude_count, chosen_nodes | 1 << self.ids[undecided_count - 1], search_states
        )

    def allows(self, mask: NodeMask) -> bool:
        """Return whether the mask can be formed by intersecting one hint per resource.

        The beam search is approximate, so false negatives are possible.
        """
        if any(_has_enough_spare_capacity(self.room, load) for load in self._capacity_lost_outside_mask(mask)):
            return True
        rooms = Rooms([self.room])
        for index, node in enumerate(self.ids):
            if not mask >> node & 1:
                rooms = self.charge(index, rooms)
        return bool(rooms.each)

    def _capacity_lost_outside_mask(self, mask: NodeMask) -> Iterator[Room]:
        """Yield the spare capacity that each resource would lose if all NUMA nodes outside the mask were excluded."""
        outside = [rank for rank, node in enumerate(self.ids) if not mask >> node & 1]
        for sums, stuck in self._cumulative_capacity_loss:
            if all(stuck[rank + 1] == stuck[rank] for rank in outside):
                loads = [tuple(map(sub, sums[rank + 1], sums[rank], strict=True)) for rank in outside]
                yield tuple(map(sum, zip(*loads, strict=True))) if loads else (0,) * len(self.room)

    def charge(self, index: int, rooms: Rooms) -> Rooms:
        """Exclude the NUMA node at `index` from the intersection, and return the resulting search states.

        No states are returned if every resource needs that node.
        """
        ways = self._charges[index]
        self.budget.spend(len(rooms.each) * len(ways) + 1)
        left = {
            rest
            for room in rooms.each
            for way in ways
            if min(rest := tuple(map(sub, room, way, strict=True)), default=0) >= 0
        }
        if len(left) <= self._beam:
            return Rooms(list(left), rooms.complete)
        best = _drop_dominated_search_states(
            sorted({self._normalize_search_state(room) for room in left}, reverse=True), self.budget
        )
        if len(best) <= self._beam:
            return Rooms(best, rooms.complete)
        return Rooms([best[rank * len(best) // self._beam] for rank in range(self._beam)], complete=False)

    def _normalize_search_state(self, search_state: Room) -> Room:
        """Normalize a search state so that equivalent states compare equal.

        Resources with identical hints are interchangeable, so their spare capacities are sorted.
        """
        if not self._identical_families:
            return search_state
        result = list(search_state)
        for spans in self._identical_families:
            for span, part in zip(spans, sorted((search_state[span] for span in spans), reverse=True), strict=True):
                result[span] = part
        return tuple(result)

    def _can_one_resource_exclude_nodes(self, undecided_count: int, exclude_count: int, search_states: Rooms) -> bool:
        """Return whether a single resource has enough spare capacity to exclude several NUMA nodes.

        The nodes to exclude are the last `exclude_count` of the first `undecided_count` NUMA nodes.
        """
        if exclude_count > undecided_count or not search_states.each:
            return False
        if exclude_count == 0:
            return True
        self.budget.spend(1)
        return any(
            _has_enough_spare_capacity(
                room, tuple(map(sub, sums[undecided_count], sums[undecided_count - exclude_count], strict=True))
            )
            for sums, stuck in self._cumulative_capacity_loss
            if stuck[undecided_count] == stuck[undecided_count - exclude_count]
            for room in search_states.each
        )

    @cached_property
    def _cumulative_capacity_loss(self) -> list[tuple[list[Room], list[int]]]:
        """For each resource, the running totals that give the effect of excluding a range of NUMA nodes.

        One total is the spare capacity that would be lost. The other is the number of nodes that cannot be excluded.
        """
        result = []
        for slack, span in zip(self.slacks, self._index_ranges_by_resource, strict=True):
            total = [0] * len(self.room)
            sums, stuck = [tuple(total)], [0]
            for node, ways in zip(self.ids, self._charges, strict=True):
                free = bool(ways) and not any(ways[0])
                if not free and node in slack.costs:
                    total[span] = map(add, total[span], slack.costs[node], strict=True)
                sums.append(tuple(total))
                stuck.append(stuck[-1] + (not free and node not in slack.costs))
            result.append((sums, stuck))
        return result

    def promising(self, index: int, drops: int, kept: NodeMask, rooms: Rooms) -> Rooms:
        """Prune the search states that have too little spare capacity to exclude `drops` more NUMA nodes.

        Sets `doubtful` if no state remains and the beam limit may have discarded a valid state.

        index: the number of NUMA nodes that are still undecided.
        kept: the already decided NUMA nodes that stay in the intersection.
        """
        each = rooms.each
        self.budget.spend(len(each) + 1)
        for weights, _, cheapest in self._pruning_bounds:
            if drops >= len(cheapest[index]):
                return Rooms([])
            least = cheapest[index][drops]
            each = [room for room in each if sum(map(mul, weights, room, strict=True)) >= least]
        if not each and not rooms.complete and not self.doubtful:
            self.doubtful = not self._exceeds_total_spare_capacity(index, drops, kept)
        return Rooms(each, rooms.complete)

    def _exceeds_total_spare_capacity(self, undecided_count: int, exclude_count: int, chosen_nodes: NodeMask) -> bool:
        """Return whether excluding `exclude_count` more NUMA nodes would exceed the combined spare capacity of all resources."""
        out = [rank for rank in range(undecided_count, len(self.ids)) if not chosen_nodes >> self.ids[rank] & 1]
        self.budget.spend(len(out))
        return any(
            sum(costs[rank] for rank in out) + cheapest[undecided_count][exclude_count]
            > sum(map(mul, weights, self.room, strict=True))
            for weights, costs, cheapest in self._pruning_bounds
        )

    @cached_property
    def _pruning_bounds(self) -> list[tuple[Room, list[int], list[list[int]]]]:
        """Lower bounds on the cost of excluding NUMA nodes, used to prune the search.

        A search state is pruned if a bound exceeds its weighted spare capacity. Each bound is (weights, costs, cheapest).

        weights: the factors that scale the resources' spare capacities to a common unit. If a resource has several
            capacity requirements, only one has a non-zero weight.
        costs: the minimum weighted cost of excluding each NUMA node.
        cheapest: `cheapest[i][k]` is the minimum total cost of excluding k of the first i nodes.
        """
        result = []
        for chosen in list(
            product(
                *(range(span.start, span.stop) for span in self._index_ranges_by_resource if span.start < span.stop)
            )
        )[:8]:
            weights = tuple(
                _WEIGHT_SCALE // max(limit, 1) if need in chosen else 0 for need, limit in enumerate(self.room)
            )
            costs = [
                min((sum(map(mul, weights, way, strict=True)) for way in ways), default=0) for ways in self._charges
            ]
            cheapest = [[0]]
            movable: list[int] = []
            for cost, ways in zip(costs, self._charges, strict=True):
                if ways:
                    insort(movable, cost)
                cheapest.append(list(accumulate(movable, initial=0)))
            result.append((weights, costs, cheapest))
        return result


def _index_ranges_by_resource(spare_capacities: Sequence[Slack]) -> list[slice]:
    """Return the slice that each resource occupies in the flat tuple of all resources' spare capacities."""
    ends = list(accumulate((len(slack.limits) for slack in spare_capacities), initial=0))
    return [slice(start, end) for start, end in pairwise(ends)]


def _has_enough_spare_capacity(spare_capacity: Room, capacity_loss: Room) -> bool:
    return min(map(sub, spare_capacity, capacity_loss, strict=True), default=0) >= 0


def _drop_dominated_search_states(search_states: list[Room], budget: Budget) -> list[Room]:
    """Return the Pareto-optimal search states, dropping any state that another matches or beats in every resource.

    `search_states` must be sorted, largest first.
    """
    best: list[Room] = []
    for room in search_states:
        budget.spend(len(best) // 4 + 1)
        if not any(_has_enough_spare_capacity(other, room) for other in best):
            best.append(room)
    return best


def closest(packing: Packing, size: int, distances: NUMADistances, beat: NodeMask | None = None) -> SearchResult:
    """Return the hint intersection of `size` NUMA nodes with the shortest total distance. Ties go to the lowest bitmask.

    beat: the best NUMA node mask found so far. If no intersection is better, the result's mask is None.
    """
    search = _ClosestNodesSearch(packing, size, distances, beat)
    for beam in BEAMS:
        packing.start(beam)
        try:
            search.run()
        except BudgetExhaustedError:
            return SearchResult(search.best, False)
        if not packing.doubtful:
            return SearchResult(search.best)
    return SearchResult(search.best, False)


class _ClosestNodesSearch:
    """A branch-and-bound search for the hint intersection whose NUMA nodes are closest together.

    The search tracks the nodes chosen so far, and a lower bound on the distance that the remaining nodes will add. Lower
    mask values are visited first. Distances are doubled so that they stay integers.
    """

    def __init__(
        self, packing: Packing, node_count: int, distances: NUMADistances, mask_to_beat: NodeMask | None
    ) -> None:
        self._packing, self._size, self._distances = packing, node_count, distances
        self._ids = packing.ids
        ranks = [rank for rank, node in enumerate(distances.nodes) if packing.nodes >> node & 1]
        self._pair = [[distances.pair[one][other] for other in ranks] for one in ranks]
        self._own = [2 * distances.own[rank] for rank in ranks]
        self._near = {len(ranks): distances.near} if len(ranks) == len(distances.nodes) else {}
        self._kinds = _EquidistantNodeGroups.from_distances(self._ids, self._own, self._pair, node_count)
        self.best: NodeMask | None = None
        self._bound = None if mask_to_beat is None else (2 * distances.total(mask_to_beat), mask_to_beat)

    def run(self) -> None:
        """Run the search, and store the NUMA node mask with the shortest total distance in `best`."""
        index, rooms = len(self._ids), Rooms([self._packing.room])
        cross = [0] * index
        near = self._cumulative_neighbour_distances(index)
        promising = sorted(range(index), key=lambda seed: (self._own[seed] + near[seed][self._size - 1], seed))
        for seed in promising:
            if not self._can_improve_best_mask(index, 0, 0, cross, self._size):
                return
            order = sorted(range(index), key=lambda other: (other != seed, self._pair[seed][other], other))
            self._update_best_mask_if_closer(sum(1 << self._ids[other] for other in order[: self._size]))
        self._branch_on_next_numa_node(index, 0, 0, cross, rooms)

    def _update_best_mask_if_closer(self, mask: NodeMask) -> None:
        self._packing.budget.spend(self._size)
        found = (2 * self._distances.total(mask), mask)
        if (self._bound is None or found < self._bound) and self._packing.allows(mask):
            self.best, self._bound = mask, found

    def _branch_on_next_numa_node(
        self,
        undecided_count: int,
        chosen_nodes: NodeMask,
        chosen_distance: int,
        distances_to_chosen: list[int],
        search_states: Rooms,
    ) -> None:
        """Search recursively, first without and then with the next undecided NUMA node.

        undecided_count: the number of NUMA nodes that are still undecided.
        chosen_nodes: the NUMA nodes chosen so far.
        chosen_distance: the total distance between the chosen nodes.
        distances_to_chosen: each node's total distance to the chosen nodes.
        """
        wanted = self._size - chosen_nodes.bit_count()
        if wanted > undecided_count or not self._can_improve_best_mask(
            undecided_count, chosen_nodes, chosen_distance, distances_to_chosen, wanted
        ):
            return
        search_states = self._packing.promising(undecided_count, undecided_count - wanted, chosen_nodes, search_states)
        if not search_states.each:
            return
        if wanted == undecided_count:
            mask = chosen_nodes | sum(1 << node for node in self._ids[:undecided_count])
            found = (2 * self._distances.total(mask), mask)
            if self._bound is None or found < self._bound:
                self.best, self._bound = mask, found
            return
        node = undecided_count - 1
        self._branch_on_next_numa_node(
            node, chosen_nodes, chosen_distance, distances_to_chosen, self._packing.charge(node, search_states)
        )
        if wanted:
            nearer = [
                so_far + 2 * more for so_far, more in zip(distances_to_chosen[:node], self._pair[node], strict=False)
            ]
            self._branch_on_next_numa_node(
                node,
                chosen_nodes | 1 << self._ids[node],
                chosen_distance + self._own[node] + distances_to_chosen[node],
                nearer,
                search_states,
            )

    def _can_improve_best_mask(
        self,
        undecided_count: int,
        chosen_nodes: NodeMask,
        chosen_distance: int,
        distances_to_chosen: list[int],
        nodes_needed: int,
    ) -> bool:
        """Return whether this branch of the search can still find a better NUMA node mask than the best so far."""
        if self._bound is None:
            return True
        total, mask = self._bound
        self._packing.budget.spend(undecided_count // 4 + 1)
        if self._kinds is not None:
            least = self._kinds.min_total_distance(undecided_count, chosen_nodes)
        else:
            least = chosen_distance + self._min_added_distance(undecided_count, distances_to_chosen, nodes_needed)
        if least != total:
            return least < total
        return chosen_nodes | sum(1 << node for node in self._ids[:nodes_needed]) < mask

    def _min_added_distance(self, undecided_count: int, distances_to_chosen: list[int], nodes_needed: int) -> int:
        """Return a lower bound on the distance added by choosing `nodes_needed` more of the undecided NUMA nodes.

        The bound assumes that each node is chosen together with its nearest neighbours.
        """
        if nodes_needed == 0:
            return 0
        near = self._cumulative_neighbour_distances(undecided_count)
        each = [
            own + so_far + sums[nodes_needed - 1]
            for own, so_far, sums in zip(self._own[:undecided_count], distances_to_chosen, near, strict=False)
        ]
        return sum(sorted(each)[:nodes_needed])

    def _cumulative_neighbour_distances(self, undecided_count: int) -> Sequence[Sequence[int]]:
        """Return a table in which entry [i][k] is the total distance from NUMA node i to its k nearest neighbours.

        Only the first `undecided_count` nodes are considered. The result is cached.
        """
        if undecided_count not in self._near:
            self._packing.budget.spend(4 * undecided_count)
            self._near[undecided_count] = nearest([row[:undecided_count] for row in self._pair[:undecided_count]])
        return self._near[undecided_count]


@dataclass
class _EquidistantNodeGroups:
    """Groups of NUMA nodes whose members have equal distances to all other nodes.

    Only the number of nodes from each group affects the total distance. All distances are doubled.
    """

    size: int  # the number of nodes in the mask to find
    ids: Sequence[int]  # the ids of all NUMA nodes, in ascending order
    masks: Sequence[NodeMask]  # group -> its NUMA nodes
    own: Sequence[int]  # group -> the distance of a node to itself
    within: Sequence[int]  # group -> the distance between two of its nodes
    between: Sequence[Sequence[int]]  # group -> group -> the distance between a node of each
    _cache: dict[tuple[int, ...], int] = field(default_factory=dict)

    @classmethod
    def from_distances(
        cls,
        numa_ids: Sequence[int],
        self_distances: Sequence[int],
        pair_distances: Sequence[Sequence[int]],
        node_count: int,
    ) -> _EquidistantNodeGroups | None:
        """Group the NUMA nodes by their distances.

        Returns None if there are too many groups, or if nodes are closer to another group than to their own.
        """
        groups: list[list[int]] = []
        for rank in range(len(numa_ids)):
            for group in groups:
                twin = group[0]
                others = (k for k in range(len(numa_ids)) if k not in (rank, twin))
                if self_distances[rank] == self_distances[twin] and all(
                    pair_distances[rank][other] == pair_distances[twin][other] for other in others
                ):
                    group.append(rank)
                    break
            else:
                groups.append([rank])
            if len(groups) > MOST_KINDS:
                return None
        within = [2 * pair_distances[group[0]][group[1]] if len(group) > 1 else 0 for group in groups]
        between = [[2 * pair_distances[one[0]][other[0]] for other in groups] for one in groups]
        ranks = range(len(groups))
        if any(within[one] + within[other] > 2 * between[one][other] for one in ranks for other in range(one)):
            return None
        masks = [sum(1 << numa_ids[rank] for rank in group) for group in groups]
        return cls(node_count, numa_ids, masks, [self_distances[group[0]] for group in groups], within, between)

    def min_total_distance(self, undecided_count: int, chosen_nodes: NodeMask) -> int:
        """Return the smallest total distance achievable by adding undecided NUMA nodes to `chosen_nodes`.

        Nodes are closest to others of their own group. The best choice therefore adds all or none of each group's nodes,
        except for at most one group. Only such choices are tried.
        """
        least = [(chosen_nodes & mask).bit_count() for mask in self.masks]
        key = (undecided_count, *least)
        if key not in self._cache:
            below = sum(1 << node for node in self.ids[:undecided_count])
            most = [count + (below & mask).bit_count() for count, mask in zip(least, self.masks, strict=True)]
            totals = []
            for between in range(len(least)):
                choices = [
                    (None,) if kind == between else {low, high}
                    for kind, (low, high) in enumerate(zip(least, most, strict=True))
                ]
                for chosen in product(*choices):
                    rest = self.size - sum(count for count in chosen if count is not None)
                    if least[between] <= rest <= most[between]:
                        totals.append(self._total_distance([rest if count is None else count for count in chosen]))
            self._cache[key] = min(totals)
        return self._cache[key]

    def _total_distance(self, nodes_per_group: Sequence[int]) -> int:
        result = 0
        for kind, count in enumerate(nodes_per_group):
            result += count * self.own[kind] + count * (count - 1) // 2 * self.within[kind]
            result += sum(count * nodes_per_group[other] * self.between[kind][other] for other in range(kind))
        return result

"""Searches for the best NUMA node mask common to several resources' hints, and the narrowest mask of one resource.

Machines of up to TABLE_NODES nodes are searched with tables (hint_tables.py), and larger ones by bin packing (packing.py).
Bin packing has a step limit, and `SearchResult.exact` reports whether its result is known to be optimal. An inexact
search is repeated with tables if the machine has at most MOST_TABLE_NODES nodes.
`pinfold.policies.topologymanager.distances.fittest` defines which mask is best. Parameters named `offers` contain one
`MergeHints` per resource.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations

from pinfold.model.cpuset import NodeMask, bits
from pinfold.policies.topologymanager import hint_tables
from pinfold.policies.topologymanager.distances import NUMADistances, fittest
from pinfold.policies.topologymanager.hint_tables import MOST_TABLE_NODES, TABLE_NODES, TableSearch, Universe
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, MergeHints, Requirement, SearchResult
from pinfold.policies.topologymanager.packing import Budget, BudgetExhaustedError, Packing, Slack, best_of_size

MOST_LISTED = 64  # with more explicitly listed masks than this, tables are faster than packing
MOST_WAYS = 4096  # the maximum number of combinations of explicitly listed masks to consider per resource
LAST_STEPS = 500  # extra steps to find a mask of the target size after the budget is exhausted


class CommonMasks:
    """A search for the best NUMA node mask that the topology hints of several resources have in common.

    Uses lookup tables or bin packing.

    default: the mask of all NUMA nodes of the machine.
    """

    def __init__(self, offers: Sequence[MergeHints], default: NodeMask, distances: NUMADistances | None) -> None:
        self._offers, self._default, self._distances = offers, default, distances
        nodes = _numa_nodes_in_any_hint(offers, default)
        long_lists = any(len(offer.listed) > MOST_LISTED for offer in offers)
        self._tables_first = long_lists or nodes.bit_count() <= TABLE_NODES
        fits = nodes.bit_count() <= MOST_TABLE_NODES
        self._tables = TableSearch(offers, default, nodes, distances) if fits else None

    def best_preferred(self) -> SearchResult:
        """Return the best NUMA node mask that is a preferred hint of every resource."""
        if self._tables is not None and self._tables_first:
            return self._tables.best_preferred()
        found = best_preferred(self._offers, self._default, self._distances)
        return found if found.exact or self._tables is None else self._tables.best_preferred()

    def best_intersection(self) -> SearchResult:
        """Return the best NUMA node mask that is an intersection of one topology hint per resource."""
        if self._tables is not None and self._tables_first:
            return self._tables.best_intersection()
        found = best_intersection(self._offers, self._default, self._distances)
        return found if found.exact or self._tables is None else self._tables.best_intersection()


def narrowest(hints: CapacityHints, containing: NodeMask) -> SearchResult:
    """Return the hint with the fewest NUMA nodes that includes all nodes in `containing`. Ties go to the lowest bitmask."""
    nodes = _numa_nodes_in_any_hint([MergeHints(hints)], containing)
    if nodes.bit_count() <= TABLE_NODES:
        return SearchResult(hint_tables.narrowest(hints, containing, nodes))
    found = search_narrowest(hints, containing)
    if not found.exact and nodes.bit_count() <= MOST_TABLE_NODES:
        return SearchResult(hint_tables.narrowest(hints, containing, nodes))
    return found


def narrowest_size(hints: CapacityHints) -> tuple[int, bool]:
    """Return the number of nodes in the narrowest hint (0 if there is none), and whether that number is exact."""
    size, exact = _search_min_numa_node_count(hints, Budget())
    nodes = _numa_nodes_in_any_hint([MergeHints(hints)], 0)
    if not exact and nodes.bit_count() <= MOST_TABLE_NODES:
        universe = Universe.of(nodes)
        return hint_tables.narrowest_size(hint_tables.hint_table(hints, universe), universe), True
    return size, exact


def _numa_nodes_in_any_hint(hints_per_resource: Sequence[MergeHints], extra_nodes: NodeMask) -> NodeMask:
    nodes = extra_nodes
    for offer in hints_per_resource:
        if isinstance(offer.hints, CapacityHints):
            nodes |= offer.hints.nodes
        for mask in offer.listed:
            nodes |= mask
    return nodes


def search_narrowest(hints: CapacityHints, containing: NodeMask) -> SearchResult:
    """Use bin packing to find the hint with the fewest NUMA nodes that includes all nodes in `containing`.

    On a tie, the lowest mask value wins.
    """
    listed = fittest((mask for mask in hints.others if not containing & ~mask), 1, None)
    ruled = _find_narrowest_fitting_mask(hints, containing, Budget())
    return SearchResult(fittest([mask for mask in (listed, ruled.mask) if mask is not None], 1, None), ruled.exact)


def _find_narrowest_fitting_mask(hints: CapacityHints, required_nodes: NodeMask, budget: Budget) -> SearchResult:
    slack = _compute_spare_capacity((hints,), hints.nodes, required_nodes)
    if slack is None:
        return SearchResult(None)
    some = _select_numa_nodes_greedily(hints, required_nodes)
    packing = Packing(hints.nodes, (slack,), budget)
    exact = True
    for size in range(max(least_size(hints), (hints.required | required_nodes).bit_count(), 1), some.bit_count() + 1):
        found = packing.lowest(size)
        exact &= found.exact
        if found.mask is not None:
            return SearchResult(found.mask, exact)
    return SearchResult(some, exact)


def _search_min_numa_node_count(hints: CapacityHints, budget: Budget) -> tuple[int, bool]:
    """Use bin packing to find the minimum NUMA node count of any hint. Return that count and whether it is exact.

    The count is 0 if there are no hints.
    """
    listed = min((mask.bit_count() for mask in hints.others), default=0)
    if not hints.is_open():
        return listed, True
    least = max(least_size(hints), hints.required.bit_count(), 1)
    most = _select_numa_nodes_greedily(hints, 0).bit_count()
    most = min(most, listed) if listed else most
    if least >= most:
        return most, True
    slack = _compute_spare_capacity((hints,), hints.nodes)
    packing = Packing(hints.nodes, (slack,) if slack is not None else (), budget)
    exact = True
    for size in range(least, most):
        found = packing.lowest(size)
        if found.mask is not None:
            return size, exact
        exact &= found.exact
    return most, exact


def _select_numa_nodes_greedily(hints: CapacityHints, required_nodes: NodeMask) -> NodeMask:
    """Choose a small set of NUMA nodes with enough capacity, adding the nodes that cover most of the request first.

    The caller must ensure that such a set exists.
    """
    staying = hints.required | required_nodes

    def fraction_of_request_on_node(node: int) -> float:
        return sum(need.amounts.get(node, 0) / need.at_least for need in hints.needs if need.at_least > 0)

    mask = staying
    have = [sum(need.amounts.get(node, 0) for node in bits(staying)) for need in hints.needs]
    for node in sorted(bits(hints.nodes & ~staying), key=fraction_of_request_on_node, reverse=True):
        if mask and all(total >= need.at_least for total, need in zip(have, hints.needs, strict=True)):
            break
        mask |= 1 << node
        have = [total + need.amounts.get(node, 0) for total, need in zip(have, hints.needs, strict=True)]
    return mask


def least_size(hints: CapacityHints) -> int:
    """Return a lower bound for the number of NUMA nodes needed to satisfy the request, checking each requirement separately."""
    least = 0
    for need in hints.needs:
        total = count = 0
        for amount in sorted((need.amounts.get(node, 0) for node in bits(hints.nodes)), reverse=True):
            if total >= need.at_least:
                break
            total, count = total + amount, count + 1
        least = max(least, count)
    return least


def _compute_spare_capacity(families: Iterable[CapacityHints], nodes: NodeMask, staying: NodeMask = 0) -> Slack | None:
    """Return how much capacity these NUMA nodes have beyond the requests; None if they have too little.

    families: the hints of each resource, which contain its request and its capacity per NUMA node.
    staying: the NUMA nodes that must not be excluded.
    """
    needs: list[Requirement] = []
    for family in families:
        if family.required & ~nodes:
            return None
        staying |= family.required
        needs += family.needs
    limits = tuple(sum(need.amounts.get(node, 0) for node in bits(nodes)) - need.at_least for need in needs)
    if not nodes or staying & ~nodes or min(limits, default=0) < 0:
        return None
    costs = {node: tuple(need.amounts.get(node, 0) for need in needs) for node in bits(nodes & ~staying)}
    return Slack(limits, costs)


# (the intersection of the explicitly listed masks, the indices of the other resources' capacity-based hints)
type _Combination = tuple[NodeMask, tuple[int, ...]]


def best_intersection(offers: Sequence[MergeHints], default: NodeMask, distances: NUMADistances | None) -> SearchResult:
    """Return the best intersection of one topology hint per resource.

    Each resource needs a minimum number of NUMA nodes. The search aims for the largest of these numbers.

    default: all NUMA nodes of the machine.
    """
    return _HintIntersectionSearch(offers, default, distances).run()


@dataclass(frozen=True, slots=True)
class _CandidateNUMANodes:
    """One part of the search space: the hint intersections that use only the NUMA nodes in `nodes`."""

    nodes: NodeMask
    slacks: tuple[Slack, ...]  # the spare capacity of each resource, which limits the nodes that its hints can exclude

    @property
    def node_count(self) -> int:
        return self.nodes.bit_count()

    def mask_of_first_n_nodes(self, node_count: int) -> NodeMask:
        """Return the mask of the `node_count` lowest-numbered NUMA nodes in `nodes`."""
        rest = self.nodes
        for _ in range(node_count):
            rest &= rest - 1
        return self.nodes ^ rest


class _HintIntersectionSearch:
    """A search for the best intersection of one topology hint per resource.

    A resource's hints are either listed explicitly or derived from its capacity. Hint combinations with the same
    intersection are searched only once.
    """

    def __init__(
        self, hints_per_resource: Sequence[MergeHints], all_nodes: NodeMask, distances: NUMADistances | None
    ) -> None:
        self._offers, self._default, self._distances = hints_per_resource, all_nodes, distances
        self._budget = Budget()
        self._exact = True

    def run(self) -> SearchResult:
        target = max(map(self._min_node_count, self._offers))
        parts = self._split_search_space()
        best = self._best_mask_with_node_count(parts, target)
        if best is None and not self._exact:
            best = self._find_fallback_mask(parts, target)
        if best is None:
            best = self._best_mask_near_target_size(parts, target)
        return SearchResult(best, self._exact)

    def _min_node_count(self, resource_hints: MergeHints) -> int:
        if not isinstance(resource_hints.hints, CapacityHints):
            return min(mask.bit_count() for mask in resource_hints.listed)
        size, exact = _search_min_numa_node_count(resource_hints.hints, self._budget)
        self._exact &= exact
        return size

    def _split_search_space(self) -> list[_CandidateNUMANodes]:
        """Split the search for a hint intersection into independent subproblems.

        In each subproblem, some resources use one of their explicitly listed hints. The other resources may use any hint
        derived from their capacity.
        """
        ways: dict[_Combination, None] = {(self._default, ()): None}
        rules: list[CapacityHints] = []
        for offer in self._offers:
            masks = {*offer.listed, self._default} if offer.anywhere else set(offer.listed)
            most = max(MOST_WAYS // max(len(ways), 1), 1)
            if len(masks) > most:  # keep the widest masks, which restrict the other resources least
                self._exact = False
                masks = set(sorted(masks, key=lambda mask: (-mask.bit_count(), mask))[:most])
            longer: dict[_Combination, None] = {
                (nodes & mask, chosen): None for nodes, chosen in ways for mask in masks if nodes & mask
            }
            if isinstance(offer.hints, CapacityHints) and offer.hints.is_open():
                rule = next((rank for rank, known in enumerate(rules) if known is offer.hints), len(rules))
                if rule == len(rules):
                    rules.append(offer.hints)
                for nodes, chosen in ways:
                    if nodes & offer.hints.nodes:
                        longer[nodes & offer.hints.nodes, tuple(sorted((*chosen, rule)))] = None
            ways = longer
        slacks = [_compute_spare_capacity((rule,), rule.nodes) for rule in rules]
        return [
            _CandidateNUMANodes(nodes, tuple(slack for rank in chosen if (slack := slacks[rank]) is not None))
            for nodes, chosen in ways
        ]

    def _best_mask_with_node_count(
        self, subproblems: Sequence[_CandidateNUMANodes], node_count: int
    ) -> NodeMask | None:
        if node_count < 1:
            return None
        best = fittest(
            (part.nodes for part in subproblems if part.node_count == node_count), node_count, self._distances
        )
        wider = [part for part in subproblems if part.node_count > node_count and part.slacks]
        for part in sorted(wider, key=lambda part: part.mask_of_first_n_nodes(node_count)):
            if best is not None and self._distances is None and part.mask_of_first_n_nodes(node_count) >= best:
                break
            found = best_of_size(Packing(part.nodes, part.slacks, self._budget), node_count, self._distances, best)
            self._exact &= found.exact
            if found.mask is not None:
                best = fittest([found.mask] if best is None else [found.mask, best], node_count, self._distances)
        return best

    def _find_fallback_mask(self, subproblems: Sequence[_CandidateNUMANodes], node_count: int) -> NodeMask | None:
        """Find a fallback mask of `node_count` NUMA nodes after the search budget runs out, trying one resource at a time."""
        for part in subproblems:
            for slack in part.slacks if part.node_count >= node_count else ():
                found = Packing(part.nodes, (slack,), Budget(LAST_STEPS)).lowest(node_count)
                if found.mask is not None:
                    return found.mask
        return None

    def _best_mask_near_target_size(
        self, subproblems: Sequence[_CandidateNUMANodes], target_size: int
    ) -> NodeMask | None:
        """Return the best hint intersection when none has exactly `target_size` NUMA nodes.

        The largest intersection below the target is preferred. If there is none, the smallest one above it is returned.
        """
        # each part's full node set is itself an intersection, so the smaller sizes need no search
        smaller = [part.nodes for part in subproblems if part.node_count < target_size]
        if smaller:
            return fittest(smaller, target_size, self._distances)
        for size in range(target_size + 1, max((part.node_count for part in subproblems), default=0) + 1):
            best = self._best_mask_with_node_count(subproblems, size)
            if best is not None:
                return best
        return None


def best_preferred(offers: Sequence[MergeHints], default: NodeMask, distances: NUMADistances | None) -> SearchResult:
    """Return the best NUMA node mask that is a preferred hint of every resource.

    default: the mask of all NUMA nodes of the machine.
    """
    return _PreferredHintSearch(offers, default, distances).run()


class _PreferredHintSearch:
    """A search for the best NUMA node mask that is a preferred hint of every resource."""

    def __init__(
        self, hints_per_resource: Sequence[MergeHints], all_nodes: NodeMask, distances: NUMADistances | None
    ) -> None:
        self._offers, self._default, self._distances = hints_per_resource, all_nodes, distances
        self._budget = Budget()
        self._exact = True
        self._preferred = [_preferred_masks(offer.hints) for offer in hints_per_resource]

    def run(self) -> SearchResult:
        listed = {mask for offer in self._offers for mask in offer.listed if self._is_preferred_by_all_resources(mask)}
        best = self._select_best_numa_mask([mask & self._default for mask in listed if mask & self._default])
        # a resource that also accepts any node does not restrict the others
        strict = [offer.hints for offer in self._offers if not offer.anywhere_preferred]
        families = [hints for hints in strict if isinstance(hints, CapacityHints)]
        if families and len(families) == len(strict):
            try:
                best = self._find_preferred_mask_by_capacity(families, best)
            except BudgetExhaustedError:
                self._exact = False
        return SearchResult(best, self._exact)

    def _is_preferred_by_all_resources(self, mask: NodeMask) -> bool:
        named = False
        for offer, preferred in zip(self._offers, self._preferred, strict=True):
            if isinstance(offer.hints, CapacityHints):
                prefers = offer.hints.prefers(mask) and offer.hints.admits(mask)
            else:
                prefers = mask in preferred
            if not prefers and not offer.anywhere_preferred:
                return False
            named |= prefers
        return named

    def _select_best_numa_mask(self, masks: Iterable[NodeMask]) -> NodeMask | None:
        return fittest(masks, 1, self._distances)

    def _find_preferred_mask_by_capacity(
        self, hints_per_resource: list[CapacityHints], best_so_far: NodeMask | None
    ) -> NodeMask | None:
        nodes = self._default
        for family in hints_per_resource:
            nodes &= family.nodes
        fixed = {family.preferred_size for family in hints_per_resource if not family.sockets}
        if len(fixed) > 1:
            return best_so_far
        least = max(map(least_size, hints_per_resource))
        most = nodes.bit_count() if best_so_far is None else best_so_far.bit_count()
        for size in fixed or range(max(least, 1), most + 1):
            found = self._best_mask_with_node_count(hints_per_resource, nodes, size)
            if found is not None:
                return found if best_so_far is None else self._select_best_numa_mask([found, best_so_far])
        return best_so_far

    def _best_mask_with_node_count(
        self, hints_per_resource: list[CapacityHints], nodes: NodeMask, node_count: int
    ) -> NodeMask | None:
        by_socket = [family for family in hints_per_resource if family.sockets and family.preferred_size != node_count]
        found = []
        for part, touching in _socket_combinations(by_socket, nodes):
            self._budget.spend(part.bit_count())
            slack = _compute_spare_capacity([*hints_per_resource, *touching], part)
            if slack is not None and node_count <= part.bit_count():
                found.append(best_of_size(Packing(part, (slack,), self._budget), node_count, self._distances))
        self._exact &= all(result.exact for result in found)
        return self._select_best_numa_mask(result.mask for result in found if result.mask is not None)


def _preferred_masks(hints: CapacityHints | tuple[Hint, ...]) -> frozenset[NodeMask | None]:
    """Return the masks of the explicitly listed preferred hints."""
    if isinstance(hints, CapacityHints):
        return frozenset()
    return frozenset(hint.affinity for hint in hints if hint.preferred)


def _socket_combinations(
    socket_aligned_hints: list[CapacityHints], nodes: NodeMask
) -> Iterable[tuple[NodeMask, list[CapacityHints]]]:
    """Yield each set of sockets that a preferred hint can span with align-by-socket.

    Each item is (the NUMA nodes of those sockets, hints that require at least one node from each socket).
    """
    if not socket_aligned_hints:
        yield nodes, []
        return
    sockets, count = (
        socket_aligned_hints[0].sockets,
        socket_aligned_hints[0].socket_count,
    )  # only the CPU hints use align-by-socket
    every = 0
    for node in bits(nodes):
        every |= sockets.get(node, 0)
    for chosen in combinations(bits(every), count):
        within = sum(1 << socket for socket in chosen)
        part = sum(1 << node for node in bits(nodes) if not sockets.get(node, 0) & ~within)
        touched = tuple(
            Requirement({node: 1 for node in bits(part) if sockets.get(node, 0) >> socket & 1}, 1) for socket in chosen
        )
        yield part, [CapacityHints(part, touched, 0)]

"""Represents hints as tables over all 2^n sets of NUMA nodes. This is exact, and is used for up to TABLE_NODES nodes.

A table is one large integer with a byte for each set: byte i is 1 if set i is a hint. Set i contains the k-th lowest
node if bit k of i is set, so the sets are ordered by mask value, with or without gaps in the node ids.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, reduce
from operator import or_

from pinfold.model.cpuset import NodeMask, bits, node_ids
from pinfold.policies.topologymanager.distances import NUMADistances, fittest
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, MergeHints, SearchResult

TABLE_NODES = 8  # 256 sets: microseconds per resource; packing is faster above this
MOST_TABLE_NODES = 12  # 4096 sets: a few milliseconds; used if packing cannot prove its result
type Table = int


@dataclass(frozen=True, slots=True)
class Universe:
    """The NUMA nodes that a hint table covers, in ascending order."""

    nodes: tuple[int, ...]

    @classmethod
    def of(cls, mask: NodeMask) -> Universe:
        return cls(node_ids(mask))

    @property
    def size(self) -> int:
        """The number of node sets, including the empty set."""
        return 1 << len(self.nodes)

    def number(self, mask: NodeMask) -> int:
        """Return the table index of a NUMA node mask. The mask must contain only nodes that the table covers."""
        if self.nodes[-1:] == (len(self.nodes) - 1,):
            return mask
        return sum(1 << self.nodes.index(node) for node in bits(mask))

    def mask(self, number: int) -> NodeMask:
        """Return the NUMA node mask for a table index."""
        if self.nodes[-1:] == (len(self.nodes) - 1,):
            return number
        return sum(1 << self.nodes[position] for position in bits(number))


def numbers(table: Table, universe: Universe) -> list[int]:
    """Return the indices of the NUMA node sets in a hint table, in ascending order."""
    return [number for number, inside in enumerate(table.to_bytes(universe.size, "little")) if inside]


def table_of(masks: Iterable[NodeMask], universe: Universe) -> Table:
    """Build the hint table that contains exactly these NUMA node masks."""
    content = bytearray(universe.size)
    for mask in masks:
        content[universe.number(mask)] = 1
    return int.from_bytes(content, "little")


def hint_table(hints: CapacityHints | Sequence[Hint], universe: Universe) -> Table:
    """Build a lookup table that marks which NUMA node sets are among these hints. Hints without NUMA affinity are omitted."""
    if not isinstance(hints, CapacityHints):
        return table_of((hint.affinity for hint in hints if hint.affinity is not None), universe)
    table = _build_node_subsets_table(universe, hints.nodes, hints.required)
    for need in hints.needs:
        have = [0]
        for node in universe.nodes:
            amount = need.amounts.get(node, 0)
            have += [so_far + amount for so_far in have]
        least = need.at_least
        table &= int.from_bytes(bytes([total >= least for total in have]), "little")
    return table | table_of(hints.others, universe)


def preferred_sizes(hints: CapacityHints, universe: Universe) -> Table:
    """Build the table of the NUMA node sets that count as preferred, whether or not they have enough capacity."""
    preferred = of_size(hints.preferred_size, len(universe.nodes))
    if hints.sockets:
        spans = [0]
        for node in universe.nodes:
            sockets = hints.sockets.get(node, 0)
            spans += [so_far | sockets for so_far in spans]
        count = hints.socket_count
        preferred |= int.from_bytes(bytes([spanned.bit_count() == count for spanned in spans]), "little")
    return preferred


def _build_node_subsets_table(universe: Universe, nodes: NodeMask, required: NodeMask) -> Table:
    """Build the table of the non-empty subsets of `nodes` that contain `required`.

    `nodes` must be among the table's NUMA nodes.
    """
    inside = b"\1"
    for node in universe.nodes:
        without = bytes(len(inside)) if required >> node & 1 else inside
        inside = without + (inside if nodes >> node & 1 else bytes(len(inside)))
    return 0 if required & ~nodes else int.from_bytes(inside, "little") & ~1


@cache
def sizes(nodes: int) -> bytes:
    """Return the size of every set of NUMA nodes, by table index.

    nodes: the number of NUMA nodes that the table covers.
    """
    return bytes(number.bit_count() for number in range(1 << nodes))


@cache
def of_size(size: int, nodes: int) -> Table:
    """Build the hint table of all sets of exactly `size` NUMA nodes."""
    return int.from_bytes(bytes(count == size for count in sizes(nodes)), "little")


def intersections(one: Table, other: Table, universe: Universe) -> Table:
    """Build the table of all pairwise intersections of the NUMA node sets in two tables.

    First, count the supersets of each set S in each table. The product of the two counts is the number of pairs whose
    intersection contains S. Inclusion-exclusion then gives the number of pairs whose intersection equals S.
    """
    count = len(universe.nodes)
    ways = _count_supersets_per_node_set(one, universe)
    others = ways if one == other else _count_supersets_per_node_set(other, universe)
    pairs = int.from_bytes(
        struct.pack(f"<{universe.size}I", *[a * b for a, b in zip(ways, others, strict=True)]), "little"
    )
    for step in range(count):
        pairs -= (pairs >> _bit_shift_for_adding_node(step)) & _bitmask_of_sets_without_node(step, count)
    exactly = struct.unpack(f"<{universe.size}I", pairs.to_bytes(4 * universe.size, "little"))
    return int.from_bytes(bytes([ways != 0 for ways in exactly]), "little")


def _count_supersets_per_node_set(table: Table, universe: Universe) -> tuple[int, ...]:
    """Return, for every node set, the number of its supersets in the table."""
    members = table.to_bytes(universe.size, "little")
    lanes = int.from_bytes(struct.pack(f"<{universe.size}I", *members), "little")
    for step in range(len(universe.nodes)):
        lanes += (lanes >> _bit_shift_for_adding_node(step)) & _bitmask_of_sets_without_node(step, len(universe.nodes))
    return struct.unpack(f"<{universe.size}I", lanes.to_bytes(4 * universe.size, "little"))


def _bit_shift_for_adding_node(node_index: int) -> int:
    # Each node set has a 32-bit counter, enough for 4096 * 4096 pairs. Return the distance in bits from a set's counter
    # to that of the same set plus node `node_index`.
    return 32 << node_index


@cache
def _bitmask_of_sets_without_node(node_index: int, node_count: int) -> int:
    """Return a bitmask that selects the counters of all NUMA node sets that do not contain the given node.

    The mask applies to an integer that packs one 32-bit counter per node set.
    """
    lanes = b"".join(bytes(4) if number >> node_index & 1 else b"\xff" * 4 for number in range(1 << node_count))
    return int.from_bytes(lanes, "little")


class TableSearch:
    """A table-based search for the best masks that one or more resources' hints have in common.

    default: all NUMA nodes of the machine.
    nodes: all NUMA nodes that occur in any hint.
    """

    def __init__(
        self, offers: Sequence[MergeHints], default: NodeMask, nodes: NodeMask, distances: NUMADistances | None
    ) -> None:
        self._offers, self._default, self._distances = offers, default, distances
        self._universe = Universe.of(nodes)
        self._tables: dict[int, Table] = {}

    def best_preferred(self) -> SearchResult:
        """Return the best NUMA node mask that is a preferred hint of every resource."""
        preferred = [
            self._cached_hint_table(offer) & preferred_sizes(offer.hints, self._universe)
            if isinstance(offer.hints, CapacityHints)
            else hint_table([hint for hint in offer.hints if hint.preferred], self._universe)
            for offer in self._offers
        ]
        common = reduce(or_, preferred)
        for offer, table in zip(self._offers, preferred, strict=True):
            if not offer.anywhere_preferred:
                common &= table
        return SearchResult(self._select_best_numa_mask(common, 1))

    def best_intersection(self) -> SearchResult:
        """Return the best intersection of one topology hint per resource.

        Each resource needs a minimum number of NUMA nodes. The search aims for the largest of these numbers.
        """
        target = 0
        tables = []
        for offer in self._offers:
            table = self._cached_hint_table(offer)
            target = max(target, narrowest_size(table, self._universe))
            if offer.anywhere:
                table |= 1 << 8 * (self._universe.size - 1)
            tables.append(table)
        common = reduce(lambda one, other: intersections(one, other, self._universe), tables)
        return SearchResult(self._select_best_numa_mask(common, target))

    def _cached_hint_table(self, resource_hints: MergeHints) -> Table:
        key = id(resource_hints.hints)  # memory and hugepages share their hints
        if key not in self._tables:
            self._tables[key] = hint_table(resource_hints.hints, self._universe)
        return self._tables[key]

    def _select_best_numa_mask(self, table: Table, target_size: int) -> NodeMask | None:
        universe = self._universe
        if self._default.bit_count() < len(universe.nodes):
            masks = {universe.mask(number) & self._default for number in numbers(table, universe)}
            return fittest(masks - {0}, target_size, self._distances)
        count = len(universe.nodes)
        for size in sorted(range(1, count + 1), key=lambda size: (size > target_size, abs(size - target_size))):
            found = table & of_size(size, count)
            if found:
                masks = set(map(universe.mask, numbers(found, universe)))
                return min(masks) if self._distances is None else fittest(masks, size, self._distances)
        return None


def narrowest_size(table: Table, universe: Universe) -> int:
    """Return the number of NUMA nodes in the smallest set of a hint table; 0 if the table is empty."""
    count = len(universe.nodes)
    return next((size for size in range(count + 1) if table & of_size(size, count)), 0)


def narrowest(hints: CapacityHints, containing: NodeMask, nodes: NodeMask) -> NodeMask | None:
    """Return the hint with the fewest NUMA nodes that includes all nodes in `containing`. Ties go to the lowest bitmask."""
    universe = Universe.of(nodes)
    masks = map(universe.mask, numbers(hint_table(hints, universe), universe))
    return fittest((mask for mask in masks if not containing & ~mask), 1, None)

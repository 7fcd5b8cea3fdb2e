"""NUMA distances, for prefer-closest-numa-nodes (kubelet cm/topologymanager, NUMADistances)."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate

from pinfold.model.cpuset import NodeMask, node_ids

UNREACHABLE = 255  # ACPI 6.5, 5.2.17 (SLIT): no path between the two nodes


@dataclass(frozen=True, slots=True)
class NUMADistances:
    """The distances between a machine's NUMA nodes. Sequences are indexed by rank, a node's position in `nodes`."""

    nodes: tuple[int, ...]  # ascending
    own: tuple[int, ...]  # from each node to itself
    pair: tuple[tuple[int, ...], ...]  # the round-trip distance between two nodes
    near: tuple[tuple[int, ...], ...]  # the sum of the pair distances of a node to its 0, 1, 2, ... nearest other nodes

    def in_order(self, order: Sequence[int]) -> NUMADistances:
        """Return the distances of the same machine with its nodes renumbered, so that those of `order` ascend."""
        ranks = [self.nodes.index(node) for node in order]
        pair = tuple(tuple(self.pair[one][other] for other in ranks) for one in ranks)
        return NUMADistances(self.nodes, tuple(self.own[rank] for rank in ranks), pair, nearest(pair))

    def to_nearest(self, node: int, mask: NodeMask) -> int:
        """Return the round-trip distance from a node to the nearest node of the mask; 0 if it is in the mask."""
        row = self.pair[self.nodes.index(node)]
        return 0 if mask >> node & 1 else min(row[self.nodes.index(other)] for other in node_ids(mask))

    def total(self, mask: NodeMask) -> int:
        """Return the total distance between the mask's NUMA nodes, summed over all ordered pairs, including self-distances.

        The kubelet compares average distances instead. Totals give the same order, because only masks of equal size are
        compared.
        """
        ranks = [rank for rank, node in enumerate(self.nodes) if mask >> node & 1]
        result = 0
        for place, rank in enumerate(ranks):
            row = self.pair[rank]
            result += self.own[rank] + sum([row[other] for other in ranks[:place]])
        return result


def numa_distances(numa_nodes: NodeMask, distances: Mapping[int, tuple[int, ...]]) -> NUMADistances:
    """Build the distance tables of a machine.

    Linux writes one column per online node, in ascending id order. The kubelet uses the id as the column index, which is
    correct only if the ids have no gaps, and crashes if the column does not exist. Here, rows with exactly one column
    per node are read by position, and others by id. A missing distance counts as unreachable.

    distances: NUMA id -> row of the sysfs distance file.
    """
    return _build_distance_tables(numa_nodes, tuple(distances.get(node, ()) for node in node_ids(numa_nodes)))


@lru_cache(maxsize=8)
def _build_distance_tables(numa_nodes: NodeMask, rows: tuple[tuple[int, ...], ...]) -> NUMADistances:
    nodes = node_ids(numa_nodes)
    columns = range(len(nodes)) if all(len(row) == len(nodes) for row in rows) else nodes
    table = [[row[column] if column < len(row) else UNREACHABLE for column in columns] for row in rows]
    ranks = range(len(nodes))
    pair = tuple(tuple(table[one][other] + table[other][one] for other in ranks) for one in ranks)
    return NUMADistances(nodes, tuple(table[rank][rank] for rank in ranks), pair, nearest(pair))


def nearest(pair: Sequence[Sequence[int]]) -> tuple[tuple[int, ...], ...]:
    """Return a table in which entry [i][k] is the total distance from NUMA node i to its k nearest neighbours."""
    return tuple(tuple(accumulate(sorted([*row[:rank], *row[rank + 1 :]]), initial=0)) for rank, row in enumerate(pair))


def fittest(masks: Iterable[NodeMask], target: int, distances: NUMADistances | None) -> NodeMask | None:
    """Return the best NUMA node mask, or None if there are no masks.

    Masks are ranked by:
    1. Node count: exactly `target`, then fewer (largest first), then more (smallest first).
    2. Shortest total distance, if `distances` is given.
    3. Lowest mask value.

    This matches the kubelet's order for non-preferred hints. With `target` 1, it matches the order for preferred hints.
    """
    by_size: dict[int, list[NodeMask]] = {}
    for mask in masks:
        by_size.setdefault(mask.bit_count(), []).append(mask)
    if not by_size:
        return None
    best = by_size[min(by_size, key=lambda size: (size > target, abs(size - target)))]
    if distances is None:
        return min(best)
    return min(best, key=lambda mask: (distances.total(mask), mask))

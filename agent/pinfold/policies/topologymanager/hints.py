"""Topology hint types: `Hint` is a single hint, and `CapacityHints` describes all hints of a resource by a rule.

The kubelet checks all 2^n - 1 sets of NUMA nodes, and lists a hint for each set with enough capacity
(cm/topologymanager, TopologyHint). Whether a set has enough capacity follows from the capacity of each node, so
`CapacityHints` stores only those amounts.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import NodeMask, bits


@dataclass(frozen=True, slots=True)
class Hint:
    """A topology hint: a set of NUMA nodes that can satisfy a request."""

    affinity: NodeMask | None  # the NUMA nodes; None = any node, 0 = a mask without a node
    preferred: bool  # usually, whether no smaller set could satisfy the request on an empty machine


@dataclass(frozen=True, slots=True)
class Requirement:
    """A capacity requirement: the NUMA nodes of a hint must together provide `at_least` units of a resource."""

    amounts: Mapping[int, int]  # NUMA id -> the node's amount; 0 if missing
    at_least: int

    def met_by(self, mask: NodeMask) -> bool:
        return sum(self.amounts.get(node, 0) for node in bits(mask)) >= self.at_least


@dataclass(frozen=True, slots=True)
class CapacityHints:
    """All topology hints of one resource, described by a rule instead of a list.

    A mask is a hint if it is a subset of `nodes`, contains `required` and meets all `needs`. `others` lists extra hints.
    A hint is preferred if it has `preferred_size` nodes.
    With align-by-socket, a hint that spans exactly `socket_count` sockets is also preferred.
    """

    nodes: NodeMask
    needs: tuple[Requirement, ...]
    preferred_size: int
    required: NodeMask = 0
    others: tuple[NodeMask, ...] = ()  # additional hints that the rule does not cover
    sockets: Mapping[int, int] = frozendict()  # NUMA id -> bitmask of its sockets
    socket_count: int = 0
    exact: bool = True  # False if the search budget ran out, so that `preferred_size` is only a lower bound

    def is_open(self) -> bool:
        """Return whether any set of NUMA nodes has enough capacity. Only the largest set, `nodes`, needs to be tested."""
        return self.nodes != 0 and self.admits_within(self.nodes)

    def admits_within(self, mask: NodeMask) -> bool:
        """Return whether a non-empty NUMA node mask includes the required nodes and has enough capacity.

        Unlike `admits`, this ignores the explicitly listed hints (`others`).
        """
        return not mask & ~self.nodes and not self.required & ~mask and all(need.met_by(mask) for need in self.needs)

    def admits(self, mask: NodeMask) -> bool:
        """Return whether this NUMA node mask is a valid topology hint for the resource."""
        return mask != 0 and (mask in self.others or self.admits_within(mask))

    def prefers(self, mask: NodeMask) -> bool:
        """Return whether a hint with this mask would be preferred."""
        if mask.bit_count() == self.preferred_size:
            return True
        return bool(self.sockets) and span(self.sockets, mask) == self.socket_count


@dataclass(frozen=True, slots=True)
class MergeHints:
    """The topology hints of one resource, normalized for merging."""

    hints: CapacityHints | tuple[Hint, ...] = ()  # the hints that have a mask
    anywhere: bool = False  # whether there is also a hint without a mask, which accepts any node
    anywhere_preferred: bool = False

    @property
    def listed(self) -> tuple[NodeMask, ...]:
        """The NUMA node masks of the explicitly listed hints, as opposed to the hints derived from capacity."""
        if isinstance(self.hints, CapacityHints):
            return self.hints.others
        return tuple(hint.affinity for hint in self.hints if hint.affinity is not None)


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search for a NUMA node mask."""

    mask: NodeMask | None
    exact: bool = True  # False if the search budget ran out before the result was proven


# A provider's hints for one resource: None = no preference; an empty tuple = no placement is possible.
type ResourceHints = tuple[Hint, ...] | CapacityHints | None


# resource -> hints; None or an empty mapping means that the provider has no preference.
type ProviderHints = Mapping[str, ResourceHints] | None


def renumber(mask: NodeMask, new_ids: Mapping[int, int]) -> NodeMask:
    """Return a mask with its NUMA nodes renumbered. `new_ids` is a permutation."""
    return sum(1 << new_ids.get(node, node) for node in bits(mask))


def renumber_hints(hints: ResourceHints, new_ids: Mapping[int, int]) -> ResourceHints:
    """Return the same hints for a machine whose NUMA nodes are renumbered."""

    def by_new_id(values: Mapping[int, int]) -> dict[int, int]:
        return {new_ids.get(node, node): value for node, value in values.items()}

    if not isinstance(hints, CapacityHints):
        return hints and tuple(
            Hint(each.affinity and renumber(each.affinity, new_ids), each.preferred) for each in hints
        )
    return replace(
        hints,
        nodes=renumber(hints.nodes, new_ids),
        needs=tuple(Requirement(by_new_id(each.amounts), each.at_least) for each in hints.needs),
        required=renumber(hints.required, new_ids),
        others=tuple(renumber(each, new_ids) for each in hints.others),
        sockets=by_new_id(hints.sockets),
    )


def span(sockets: Mapping[int, int], mask: NodeMask) -> int:
    """Return the number of sockets that these NUMA nodes span."""
    result = 0
    for node in bits(mask):
        result |= sockets.get(node, 0)
    return result.bit_count()

"""Merges the hints of all providers into one, and decides whether the topology policy admits it: `merge`.

As in the kubelet, `best-effort` can reject a pod on emulated NUMA nodes although nearly all memory is free (kubernetes#138495);
the policy `none` admits it. With `best-effort`, hugepages also draw the CPUs of a pod without devices to their socket
(kubernetes#106270).

Source: kubelet cm/topologymanager, policies and HintMerger.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from math import comb

from pinfold.model.cpuset import NodeMask, bits, node_mask
from pinfold.policies.topologymanager.distances import NUMADistances, numa_distances
from pinfold.policies.topologymanager.hints import (
    CapacityHints,
    Hint,
    MergeHints,
    ProviderHints,
    ResourceHints,
    SearchResult,
    renumber,
    renumber_hints,
)
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from pinfold.policies.topologymanager.search import CommonMasks

_MAX_RANKED_SETS = 2000  # all sets of one size for up to 13 NUMA nodes, and all pairs for up to 63


@dataclass(frozen=True, slots=True)
class Considered:
    """One input of a topology hint merge: the hints of one provider for one resource."""

    provider: int  # its index in the provider order
    resource: str  # "" if the provider returned no hints
    hints: ResourceHints


@dataclass(frozen=True, slots=True)
class Merged:
    """The result of a hint merge: the best hint, and whether the topology policy admits it."""

    best: Hint
    admit: bool
    # False if the search budget ran out. The allocation is still valid, but the kubelet may have chosen other nodes, or
    # found a preferred hint that this search missed.
    exact: bool = True
    considered: tuple[Considered, ...] = ()


def merge(
    numa_nodes: NodeMask,
    distances: Mapping[int, tuple[int, ...]],
    policy: TopologyPolicy,
    providers: Sequence[ProviderHints],
    order: Sequence[int] = (),
    rank: Callable[[NodeMask], tuple[int, ...]] | None = None,
) -> Merged:
    """Merge the hints of all providers, and return the best hint and whether the policy admits it.

    Each candidate is the intersection of one hint per resource. It is preferred if those hints are all preferred and
    have the same NUMA nodes. The preferred candidate with the fewest nodes wins. If no candidate is preferred, the
    merge aims for as many NUMA nodes as the resource that needs the most.

    A resource without a NUMA preference accepts any node. A resource that fits nowhere also accepts any node, but makes
    the result non-preferred. With policy `none`, nothing is merged.

    numa_nodes: all NUMA nodes of the machine.
    distances: NUMA id -> row of the sysfs distance file.
    order: all NUMA nodes, in the order in which they win a tie. By default, the lowest ID wins, as in the kubelet.
    rank: breaks a tie before `order` does; the lowest wins. A result that is not preferred follows the ranks of single nodes.
    """
    considered = tuple(_flatten_provider_hints(providers))
    if policy.name is TopologyPolicyName.NONE:
        return Merged(Hint(None, False), True, considered=considered)
    single = policy.name is TopologyPolicyName.SINGLE_NUMA_NODE
    closest = numa_distances(numa_nodes, distances) if policy.prefer_closest_numa_nodes and not single else None
    hints = [item.hints for item in considered]
    tie_order = order or list(bits(numa_nodes))
    if rank is not None:
        order = sorted(tie_order, key=lambda node: rank(1 << node))
    # The searches break ties by the lowest ID, so the nodes are renumbered in the given order.
    new_ids = dict(zip(order, bits(numa_nodes), strict=True)) if order else {}
    if new_ids:
        hints, closest = [renumber_hints(each, new_ids) for each in hints], closest and closest.in_order(order)
    offers = list(map(_normalize_hints_for_merge, hints))
    best, exact = (
        (_best_single_node_hint(offers, numa_nodes), True) if single else _best_hint(offers, numa_nodes, closest)
    )
    if new_ids and best.affinity is not None:
        best = replace(best, affinity=renumber(best.affinity, {new: old for old, new in new_ids.items()}))
    if rank is not None and best.preferred and best.affinity and best.affinity.bit_count() > 1:
        if comb(len(order), best.affinity.bit_count()) <= _MAX_RANKED_SETS:
            apart = None if closest is None else numa_distances(numa_nodes, distances)
            equals = _list_equally_good_sets(considered, best.affinity, tie_order, apart)
            best = Hint(min(equals, key=rank, default=best.affinity), True)
        else:
            exact = False
    for item in considered:
        if isinstance(item.hints, CapacityHints):
            exact &= item.hints.exact
    if single and best.affinity == numa_nodes:
        best = replace(best, affinity=None)
    admit = policy.name is TopologyPolicyName.BEST_EFFORT or best.preferred
    return Merged(best, admit, exact, considered)


def _list_equally_good_sets(
    considered: Sequence[Considered], best: NodeMask, order: Sequence[int], distances: NUMADistances | None
) -> list[NodeMask]:
    """Return the preferred sets of NUMA nodes with the size and distance of `best`, in the order in which they win a tie."""
    offers = [_normalize_hints_for_merge(item.hints) for item in considered]
    equals = []
    # Reversed twice, so that the last node of a set counts most, as the highest bit of a mask does.
    for nodes in map(node_mask, combinations(reversed(order), best.bit_count())):
        is_preferred = all(offer.anywhere_preferred or _has_preferred_hint(offer, nodes) for offer in offers)
        if is_preferred and (distances is None or distances.total(nodes) == distances.total(best)):
            equals.append(nodes)
    return equals[::-1]


def _flatten_provider_hints(providers: Sequence[ProviderHints]) -> list[Considered]:
    considered = []
    for rank, provider in enumerate(providers):
        if provider:
            considered += [Considered(rank, resource, hints) for resource, hints in provider.items()]
        else:
            considered.append(Considered(rank, "", None))
    return considered


def _normalize_hints_for_merge(hints: ResourceHints) -> MergeHints:
    if hints is None:
        return MergeHints(anywhere=True, anywhere_preferred=True)
    if isinstance(hints, CapacityHints):
        return MergeHints(hints)
    if not hints:
        return MergeHints(anywhere=True)
    return MergeHints(
        hints=tuple(hint for hint in hints if hint.affinity is not None),
        anywhere=any(hint.affinity is None for hint in hints),
        anywhere_preferred=any(hint.affinity is None and hint.preferred for hint in hints),
    )


def _best_hint(
    hints_per_resource: Sequence[MergeHints], numa_nodes: NodeMask, distances: NUMADistances | None
) -> tuple[Hint, bool]:
    named = [offer for offer in hints_per_resource if offer.hints]
    exact = True
    search = CommonMasks(named, numa_nodes, distances)
    if named and all(offer.hints or offer.anywhere_preferred for offer in hints_per_resource):
        found = search.best_preferred()
        exact = found.exact
        if found.mask is not None:
            return Hint(found.mask, True), exact
    if all(offer.anywhere_preferred for offer in hints_per_resource):
        return Hint(numa_nodes, True), exact
    found = search.best_intersection() if named else SearchResult(numa_nodes)
    return Hint(numa_nodes if found.mask is None else found.mask, False), exact and found.exact


def _best_single_node_hint(hints_per_resource: Sequence[MergeHints], numa_nodes: NodeMask) -> Hint:
    """Return the best hint for the single-numa-node policy: the lowest NUMA node that is acceptable to every resource."""
    for node in bits(numa_nodes):
        having = [_has_preferred_hint(offer, 1 << node) for offer in hints_per_resource]
        if any(having) and all(
            has or offer.anywhere_preferred for has, offer in zip(having, hints_per_resource, strict=True)
        ):
            return Hint(1 << node, True)
    return Hint(numa_nodes, all(offer.anywhere_preferred for offer in hints_per_resource))


def _has_preferred_hint(resource_hints: MergeHints, nodes: NodeMask) -> bool:
    if isinstance(resource_hints.hints, CapacityHints):
        return resource_hints.hints.prefers(nodes) and resource_hints.hints.admits(nodes)
    return any(hint.preferred and hint.affinity == nodes for hint in resource_hints.hints)


def deciding(merged: Merged, numa_nodes: NodeMask, policy: TopologyPolicy) -> tuple[Considered, ...]:
    """Return the resources that prevent a preferred NUMA alignment; () if the result is preferred or the policy is none.

    A resource prevents alignment if it has no preferred hint. With single-numa-node, that hint must have one node.
    If the resources only conflict with each other, all resources with a NUMA preference are returned.
    """
    if merged.best.preferred or policy.name is TopologyPolicyName.NONE:
        return ()
    restricting = [
        (item, offer)
        for item in merged.considered
        if not (offer := _normalize_hints_for_merge(item.hints)).anywhere_preferred
    ]
    if policy.name is TopologyPolicyName.SINGLE_NUMA_NODE:
        able = [any(_has_preferred_hint(offer, 1 << node) for node in bits(numa_nodes)) for _, offer in restricting]
    else:
        able = [
            bool(offer.hints) and CommonMasks([offer], numa_nodes, None).best_preferred().mask is not None
            for _, offer in restricting
        ]
    alone = tuple(item for (item, _), can in zip(restricting, able, strict=True) if not can)
    return alone or tuple(item for item, _ in restricting)

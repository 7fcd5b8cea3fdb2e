"""Topology constraints: the sets of nodes on which a gang may start, in the order in which they are tried.

A domain, such as a rack, is a set of nodes that share the label values of a topology level and all wider levels.
Domains of the preferred level come first, then those of each wider level up to the required one. Within a level, the
fullest domain comes first.
Source: KAI-Scheduler plugins/topology.
"""

from collections.abc import Collection, Iterator, Sequence

from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.simulator.room import WHOLE, Among, JobPod, Room
from pinfold.parts.queues.values import ResourceQuantities

type _Domain = Sequence[str]

_LACKING = 1000.0  # as in KAI: the utilization score of a domain that has none of a requested resource free
_RANKS = 10  # as in KAI: the number of distinct ranks that nodes can receive from their topology domain


def domains(
    room: Room,
    required: Sequence[str],
    preferred: Sequence[str],
    pods: Sequence[JobPod],
    among: Among | None,
    beside: Collection[str],
) -> Iterator[Among]:
    """Yield the sets of nodes (topology domains) on which a gang's pods may start, most preferred first.

    required: the node label keys of the topology levels, from the widest level down to the required one.
    preferred: the node label keys of the topology levels, from the widest level down to the preferred one.
    beside: the nodes on which the gang is already running.
    """
    if WHOLE in room.free:
        yield {WHOLE: 0}
        return
    wanted = summed(pod.amounts for pod in pods)
    levels: list[list[_Domain]] = [[list(room.free if among is None else among)]]
    for label in max(required, preferred, key=len):
        levels.append([*_split_into_subdomains(room, outer, label, wanted) for outer in levels[-1]])
    ranks = {  # a gang that needs several preferred domains begins with the emptiest
        node: -(_RANKS * place // len(levels[-1])) if preferred else (among or {}).get(node, 0)
        for place, domain in enumerate(levels[-1], 1)
        for node in domain
    }
    if required and beside:
        near = {*domain for domain in levels[len(required)] if not set(domain).isdisjoint(beside)}
        ranks = {node: rank for node, rank in ranks.items() if node in near}
    for level in reversed(levels[len(required) :]):
        for domain in level:
            if nodes := {node: ranks[node] for node in domain if node in ranks}:
                yield nodes


def _split_into_subdomains(
    room: Room, parent_domain: _Domain, label_key: str, requested: ResourceQuantities
) -> list[_Domain]:
    """Split a topology domain into its subdomains, fullest first. Nodes without the next level's label are excluded."""
    inner: dict[str, list[str]] = {}
    for node in parent_domain:
        if value := room.labels.get(node, {}).get(label_key):
            inner.setdefault(value, []).append(node)

    def request_to_free_ratio(label_value: str) -> float:
        pairs = zip(requested, summed(room.free[node] for node in inner[label_value]), strict=True)
        return max((want / free if free > 0 else _LACKING for want, free in pairs if want > 0), default=0.0)

    return [inner[value] for value in sorted(inner, key=lambda value: (-request_to_free_ratio(value), value))]

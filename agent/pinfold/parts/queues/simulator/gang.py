"""Gang scheduling: which pods of a job start together, which are evicted together, and which are never evicted.

A job may have nested subgroups, and pods belong to the leaves. A leaf needs a minimum number of pods, and every
other level a minimum number of subgroups. The job starts with the pods needed to reach all these minimums. It then
grows by one pod, or by the pods that one more subgroup needs. In a semi-preemptible job, the pods within the
minimums form its non-preemptible core.
Source: KAI-Scheduler pkg/scheduler/api/podgroup_info (allocation_info.go, eviction_info.go), plugins/subgrouporder.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from pinfold.parts.queues.simulator.domains import domains
from pinfold.parts.queues.simulator.room import Among, JobPod, Room
from pinfold.parts.queues.values import PodGroup, Subgroup


@dataclass(frozen=True, slots=True)
class Gang:
    """The gang scheduling constraints of a job or of one of its subgroups."""

    name: str  # the subgroup name, or "" for the whole job
    least: int  # the minimum number of pods, or of subgroups if it has any
    parts: tuple[Gang, ...] = ()
    core: int = 0  # the number of non-preemptible pods or subgroups, if the job is semi-preemptible
    topology: tuple[str, ...] = ()  # node labels whose values all its pods must share, widest level first
    preferred: tuple[str, ...] = ()  # node labels whose values its pods should share, if capacity allows

    def leaves(self) -> Iterator[Gang]:
        """Yield the leaf subgroups, which contain the pods."""
        if not self.parts:
            yield self
        for part in self.parts:
            yield from part.leaves()

    def all_parts(self) -> Iterator[Gang]:
        """Yield this gang and all its nested subgroups."""
        yield self
        for part in self.parts:
            yield from part.all_parts()


type Levels = Callable[[str, str], tuple[str, ...]]  # the node labels down to a level of a topology


def gang_of(group: PodGroup, levels: Levels = lambda _, level: (level,) if level else ()) -> Gang:
    """Build the gang scheduling constraints of a pod group, including those of its subgroups."""
    topology = levels(group.topology, group.topology_level), levels(group.topology, group.preferred_level)
    if not group.subgroups:
        return _build_gang("", group.min_member, (), group.min_non_preemptible, topology)
    below: dict[str, list[Subgroup]] = {}
    for each in group.subgroups:
        below.setdefault(each.parent, []).append(each)

    def build_subgroup(subgroup: Subgroup, depth: int) -> Gang:
        parts = tuple(
            build_subgroup(child, depth + 1) for child in below.get(subgroup.name, ()) if depth < len(group.subgroups)
        )
        least = subgroup.min_member or 0
        if parts:
            least = len(parts) if subgroup.min_subgroups is None else subgroup.min_subgroups
        named = subgroup.topology or group.topology
        own = levels(named, subgroup.topology_level), levels(named, subgroup.preferred_level)
        return _build_gang(subgroup.name, least, parts, subgroup.min_non_preemptible, own)

    parts = tuple(build_subgroup(each, 1) for each in below.get("", ()))
    least = len(parts) if group.min_subgroups is None else group.min_subgroups
    return _build_gang("", least, parts, group.min_non_preemptible, topology)


def _build_gang(
    name: str,
    min_size: int,
    subgroups: tuple[Gang, ...],
    min_non_preemptible: int | None,
    topology_levels: Sequence[tuple[str, ...]],
) -> Gang:
    return Gang(
        name,
        min_size,
        subgroups,
        min_size if min_non_preemptible is None else max(min_non_preemptible, min_size),
        *topology_levels,
    )


def is_met(gang: Gang, pods: Sequence[JobPod]) -> bool:
    """Return whether these pods are enough to reach the gang's minimum size."""
    if not gang.parts:
        return len(pods) >= gang.least
    return sum(is_met(part, _pods_of_subgroup(part, pods)) for part in gang.parts) >= gang.least


def beyond_minimum(gang: Gang, pods: Sequence[JobPod]) -> int:
    """Compare the number of pods in each subgroup of a gang with that subgroup's minimum size.

    Returns -1 if any subgroup has too few pods, 0 if all have exactly enough, and 1 otherwise.
    """
    if not gang.parts and not gang.name:
        return (len(pods) > gang.least) - (len(pods) < gang.least)
    more = [len(_pods_of_subgroup(leaf, pods)) - leaf.least for leaf in gang.leaves()]
    return -1 if min(more) < 0 else int(max(more) > 0)


def next_to_start(gang: Gang, held: Sequence[JobPod], waiting: Sequence[JobPod]) -> Sequence[JobPod]:
    """Return the pending pods that start next, or nothing if too few are pending to reach the gang's minimum size."""
    if not gang.parts:
        wanted = max(gang.least - len(held), 1)
        return waiting[:wanted] if len(waiting) >= wanted else ()
    parts = [
        (part, _pods_of_subgroup(part, held), _pods_of_subgroup(part, waiting))
        for part in _subgroups_in_scheduling_order(gang, held)
    ]
    missing = gang.least - sum(is_met(part, runs) for part, runs, _ in parts)
    if missing <= 0:
        return next((found for part in parts if (found := next_to_start(*part))), ())
    # Start up to the minimum number of subgroups, even if other subgroups are already satisfied.
    lacking = [
        found for part, runs, waits in parts if not is_met(part, runs) and (found := next_to_start(part, runs, waits))
    ]
    return [*found for found in lacking[: gang.least]] if len(lacking) >= missing else ()


def next_to_go(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """Return the gang's next pods to evict.

    Pods and subgroups in excess of the gang's minimum size are evicted first, one at a time. After that, all remaining
    pods are evicted together.
    """
    return next_surplus(gang, held) or tuple(held)


def next_surplus(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """Return the next pods that can be evicted without taking the gang below its minimum size: one pod or one subgroup."""
    if not gang.parts:
        return (held[-1],) if len(held) > gang.least else ()
    parts = [(part, _pods_of_subgroup(part, held)) for part in reversed(_subgroups_in_scheduling_order(gang, held))]
    for part, pods in parts:
        if found := next_surplus(part, pods):
            return found
    if sum(is_met(*each) for each in parts) > gang.least:
        return next((tuple(pods) for _, pods in parts if pods), ())
    return ()


def next_elastic(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """Return the next preemptible pods to evict from a semi-preemptible job, or nothing if none are running."""
    return next_surplus(_with_non_preemptible_minimums(gang), held)


def core_of(gang: Gang, held: Sequence[JobPod]) -> Sequence[JobPod]:
    """Return the non-preemptible running pods of a semi-preemptible job.

    The pods are taken first from subgroups that have reached their minimum size. Ties are broken by subgroup name, so
    that the result is stable.
    """
    if not gang.parts:
        return held[: gang.core]
    parts = sorted(
        ((part, _pods_of_subgroup(part, held)) for part in gang.parts),
        key=lambda each: (not is_met(*each), each[0].name),
    )
    return [*core_of(part, pods) for part, pods in parts[: gang.core]]


def place(
    gang: Gang, room: Room, pods: Sequence[JobPod], held: Sequence[JobPod], among: Among | None = None
) -> tuple[str, ...] | None:
    """Allocate node capacity to all of the pods and return their nodes. If any does not fit, allocate nothing and return None.

    held: the gang's running pods. With topology constraints, the new pods go into the same topology domain.
    """
    if not (gang.topology or gang.preferred or gang.parts):
        return room.place(pods, among)
    found = _place_gang_recursively(gang, room, pods, held, among) if room.may_hold(pods) else None
    return None if found is None else tuple(found[pod.name] for pod in pods)


def _place_gang_recursively(
    gang: Gang, room: Room, pods: Sequence[JobPod], running_pods: Sequence[JobPod], candidate_nodes: Among | None
) -> dict[str, str] | None:
    """Assign a gang's pods to nodes, subgroup by subgroup. Return the node by pod name, or None if the pods do not fit."""
    if not pods:
        return {}
    beside = [pod.node for pod in running_pods if pod.node is not None]
    is_bound = gang.topology or gang.preferred
    for nodes in (
        domains(room, gang.topology, gang.preferred, pods, candidate_nodes, beside) if is_bound else [candidate_nodes]
    ):
        if not gang.parts:
            if (placed := room.place(pods, nodes)) is not None:
                return {pod.name: node for pod, node in zip(pods, placed, strict=True)}
            continue
        found: dict[str, str] = {}
        for part in _subgroups_in_scheduling_order(gang, running_pods):
            inside = _place_gang_recursively(
                part, room, _pods_of_subgroup(part, pods), _pods_of_subgroup(part, running_pods), nodes
            )
            if inside is None:
                for pod in pods:
                    if pod.name in found:
                        room.give_back(pod._replace(node=found[pod.name]))
                break
            found |= inside
        else:
            return found
    return None


def _with_non_preemptible_minimums(gang: Gang) -> Gang:
    """Return a copy of the gang whose minimum sizes cover only its non-preemptible pods and subgroups."""
    return replace(gang, least=gang.core, parts=tuple(map(_with_non_preemptible_minimums, gang.parts)))


def _subgroups_in_scheduling_order(gang: Gang, running_pods: Sequence[JobPod]) -> list[Gang]:
    """Return the subgroups in scheduling order.

    Subgroups below their minimum size come first. The others are sorted by the ratio of their size to their minimum.
    """

    def subgroup_sort_key(subgroup: Gang) -> tuple[bool, bool, float, str]:
        pods = _pods_of_subgroup(subgroup, running_pods)
        has = (
            sum(is_met(each, _pods_of_subgroup(each, pods)) for each in subgroup.parts) if subgroup.parts else len(pods)
        )
        met = has >= subgroup.least
        return met, met and not subgroup.least, has / (subgroup.least or 1) if met else 0.0, subgroup.name

    return sorted(gang.parts, key=subgroup_sort_key)


def _pods_of_subgroup(subgroup: Gang, pods: Sequence[JobPod]) -> Sequence[JobPod]:
    """Return the pods that belong to a subgroup."""
    if not subgroup.name:
        return pods
    names = {leaf.name for leaf in subgroup.leaves()}
    return [pod for pod in pods if pod.part in names]

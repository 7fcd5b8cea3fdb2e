"""Gangs: which pods of a job start together, which go together, and which are never taken.

A job may have subgroups, in several levels. Pods belong to the lowest ones. Such a leaf needs a number of pods, every part above
it a number of parts. The job starts with what all of these minimums lack. After that it grows by one pod, or by what one more
part needs. Of a semi-preemptible job the pods of these minimums are its core, which is not preemptible.
Source: KAI-Scheduler pkg/scheduler/api/podgroup_info (allocation_info.go, eviction_info.go), plugins/subgrouporder.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from agent.model.queue import PodGroup, Subgroup
from agent.queues.scheduler.domains import domains
from agent.queues.scheduler.room import Among, JobPod, Room


@dataclass(frozen=True, slots=True)
class Gang:
    """A job, or a part of it."""

    name: str  # "" is the job
    least: int  # pods that it needs, or parts where it has some
    parts: tuple[Gang, ...] = ()
    core: int = 0  # so many of its pods or parts are not preemptible, where the job is semi-preemptible
    topology: tuple[str, ...] = ()  # node labels of which all of its pods need the same values, the widest first
    preferred: tuple[str, ...] = ()  # the same, as far as there is room

    def leaves(self) -> Iterator[Gang]:
        """The parts that have pods."""
        if not self.parts:
            yield self
        for part in self.parts:
            yield from part.leaves()

    def all_parts(self) -> Iterator[Gang]:
        """The gang and everything in it."""
        yield self
        for part in self.parts:
            yield from part.all_parts()


Levels: TypeAlias = Callable[[str, str], tuple[str, ...]]  # the node labels down to a level of a topology


def gang_of(group: PodGroup, levels: Levels = lambda _, level: (level,) if level else ()) -> Gang:
    """The gang of a pod group."""
    topology = levels(group.topology, group.topology_level), levels(group.topology, group.preferred_level)
    if not group.subgroups:
        return _with_core("", group.min_member, (), group.min_non_preemptible, topology)
    below: dict[str, list[Subgroup]] = {}
    for each in group.subgroups:
        below.setdefault(each.parent, []).append(each)

    def part(each: Subgroup, depth: int) -> Gang:
        parts = tuple(part(child, depth + 1) for child in below.get(each.name, ()) if depth < len(group.subgroups))
        least = each.min_member or 0
        if parts:
            least = len(parts) if each.min_subgroups is None else each.min_subgroups
        named = each.topology or group.topology
        own = levels(named, each.topology_level), levels(named, each.preferred_level)
        return _with_core(each.name, least, parts, each.min_non_preemptible, own)

    parts = tuple(part(each, 1) for each in below.get("", ()))
    least = len(parts) if group.min_subgroups is None else group.min_subgroups
    return _with_core("", least, parts, group.min_non_preemptible, topology)


def _with_core(
    name: str, least: int, parts: tuple[Gang, ...], core: int | None, levels: Sequence[tuple[str, ...]]
) -> Gang:
    return Gang(name, least, parts, least if core is None else max(core, least), *levels)


def is_met(gang: Gang, pods: Sequence[JobPod]) -> bool:
    """Whether these pods are enough for the gang's minimum."""
    if not gang.parts:
        return len(pods) >= gang.least
    return sum(is_met(part, _of(part, pods)) for part in gang.parts) >= gang.least


def beyond_minimum(gang: Gang, pods: Sequence[JobPod]) -> int:
    """-1 where a leaf lacks its minimum, 0 where all have just that, 1 where one has more."""
    more = [len(_of(leaf, pods)) - leaf.least for leaf in gang.leaves()]
    return -1 if min(more) < 0 else int(max(more) > 0)


def next_to_start(gang: Gang, held: Sequence[JobPod], waiting: Sequence[JobPod]) -> Sequence[JobPod]:
    """The waiting pods that start next. Empty where none waits, or too few for the minimum."""
    if not gang.parts:
        wanted = max(gang.least - len(held), 1)
        return waiting[:wanted] if len(waiting) >= wanted else ()
    parts = [(part, _of(part, held), _of(part, waiting)) for part in _in_order(gang, held)]
    missing = gang.least - sum(is_met(part, runs) for part, runs, _ in parts)
    if missing <= 0:
        return next((found for part in parts if (found := next_to_start(*part))), ())
    # As many parts as the minimum has, however many of others have theirs already.
    lacking = [
        found for part, runs, waits in parts if not is_met(part, runs) and (found := next_to_start(part, runs, waits))
    ]
    return [pod for found in lacking[: gang.least] for pod in found] if len(lacking) >= missing else ()


def next_to_go(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """The running pods that are taken next: one beyond a minimum, else a part beyond one, else all of them."""
    return next_surplus(gang, held) or tuple(held)


def next_surplus(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """The same without all of them: empty where there is nothing beyond the minimum."""
    if not gang.parts:
        return (held[-1],) if len(held) > gang.least else ()
    parts = [(part, _of(part, held)) for part in reversed(_in_order(gang, held))]
    for part, pods in parts:
        if found := next_surplus(part, pods):
            return found
    if sum(is_met(*each) for each in parts) > gang.least:
        return next((tuple(pods) for _, pods in parts if pods), ())
    return ()


def next_elastic(gang: Gang, held: Sequence[JobPod]) -> tuple[JobPod, ...]:
    """The same of a semi-preemptible job: what is beyond its core; empty where nothing is."""
    return next_surplus(_firm(gang), held)


def core_of(gang: Gang, held: Sequence[JobPod]) -> Sequence[JobPod]:
    """The running pods of a semi-preemptible job that are not preemptible.

    Parts that have their minimum come first, then by name, so that the core does not move.
    """
    if not gang.parts:
        return held[: gang.core]
    parts = sorted(((part, _of(part, held)) for part in gang.parts), key=lambda each: (not is_met(*each), each[0].name))
    return [pod for part, pods in parts[: gang.core] for pod in core_of(part, pods)]


def place(
    gang: Gang, room: Room, pods: Sequence[JobPod], held: Sequence[JobPod], among: Among | None = None
) -> tuple[str, ...] | None:
    """Take room for all of the pods, and say where; None, and nothing is taken, where that cannot be.

    held: the pods of the gang that run, beside which topology constraints put the others.
    """
    if not (gang.topology or gang.preferred or gang.parts):
        return room.place(pods, among)
    found = _place(gang, room, pods, held, among) if room.may_hold(pods) else None
    return None if found is None else tuple(found[pod.name] for pod in pods)


def _place(
    gang: Gang, room: Room, pods: Sequence[JobPod], held: Sequence[JobPod], among: Among | None
) -> dict[str, str] | None:
    """By pod, its node."""
    if not pods:
        return {}
    beside = [pod.node for pod in held if pod.node is not None]
    is_bound = gang.topology or gang.preferred
    for nodes in domains(room, gang.topology, gang.preferred, pods, among, beside) if is_bound else [among]:
        if not gang.parts:
            if (placed := room.place(pods, nodes)) is not None:
                return {pod.name: node for pod, node in zip(pods, placed, strict=True)}
            continue
        found: dict[str, str] = {}
        for part in _in_order(gang, held):
            inside = _place(part, room, _of(part, pods), _of(part, held), nodes)
            if inside is None:
                for pod in pods:
                    if pod.name in found:
                        room.give_back(pod._replace(node=found[pod.name]))
                break
            found |= inside
        else:
            return found
    return None


def _firm(gang: Gang) -> Gang:
    """With the core as the minimum."""
    return replace(gang, least=gang.core, parts=tuple(map(_firm, gang.parts)))


def _in_order(gang: Gang, held: Sequence[JobPod]) -> list[Gang]:
    """The parts of a gang, first to be served first: those that lack their minimum, then those that have least beyond it."""

    def rank(part: Gang) -> tuple[bool, bool, float, str]:
        pods = _of(part, held)
        has = sum(is_met(each, _of(each, pods)) for each in part.parts) if part.parts else len(pods)
        met = has >= part.least
        return met, met and not part.least, has / (part.least or 1) if met else 0.0, part.name

    return sorted(gang.parts, key=rank)


def _of(part: Gang, pods: Sequence[JobPod]) -> Sequence[JobPod]:
    """The pods of a part."""
    if not part.name:
        return pods
    names = {leaf.name for leaf in part.leaves()}
    return [pod for pod in pods if pod.part in names]

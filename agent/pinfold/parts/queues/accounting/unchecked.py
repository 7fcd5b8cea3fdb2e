"""Decides whether a resize can be checked. One that cannot be checked follows `queues.failOpen`.

Input that is not understood is never treated as absent: an invalid Queue could have a limit, and an invalid pod could use
quota. Such an object affects only the resizes whose result it could change.

| input | growth cannot be checked in |
| --- | --- |
| an invalid or rejected Queue | that queue, its descendants, and the queues that share a bounded ancestor with it |
| an invalid PodGroup or bound pod | its queue, and those that share a bounded ancestor; all bounded queues if it is unknown |
| an invalid PriorityClass | all bounded queues |
| KAI's Config is invalid, or listing it fails with a status other than 404 | all queues |

A queue is bounded if it has a limit or quota that applies to the resize. Checks also stop while the accountant recovers from a
stalled watch for more than 5 seconds. It detects a stall within 20 seconds.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.parts.queues.accounting.known_objects import KnownObjects
from pinfold.parts.queues.formats.invalid_objects import InvalidObject
from pinfold.parts.queues.formats.queue_warnings import BoundsEffect
from pinfold.parts.queues.rules.resize_admission import ResizeAnswer, ResizeReason
from pinfold.parts.queues.rules.tree import QueueRefusal
from pinfold.parts.queues.rules.workloads import GroupKey

# Results that depend on queue usage and reservations, which only the leader knows in full.
LEADER_ONLY_REASONS = frozenset({ResizeReason.FITS, ResizeReason.REJECTED, ResizeReason.LEDGER_FULL})
_NEVER_CHECKED = (ResizeReason.NOT_ALLOCATED, ResizeReason.NO_POD_GROUP, ResizeReason.NO_GROWTH)


@dataclass(frozen=True, slots=True)
class UnknownInput:
    """The effects of the objects that are not understood. Each value is the reason, for the user who resizes a pod."""

    settings: str = ""  # KAI's Config is unknown
    all_usage: str = ""  # the usage of any queue may be too low
    queues: Mapping[str, str] = frozendict()  # queues whose own bounds, or those above them, are unknown
    usage: Mapping[str, str] = frozendict()  # queues whose usage may be too low
    groups: Mapping[GroupKey, str] = frozendict()  # pod groups whose queue or priority is unknown
    # queues that are checked as they are written, but that may have lost a bound through a mistake
    doubtful: Mapping[str, str] = frozendict()

    def affecting(self, pod: Pod, answer: ResizeAnswer) -> str:
        """Return why this result of a resize check cannot be relied on; "" if it can. A rejection always stands."""
        name = pod.annotations.get(POD_GROUP_ANNOTATION)
        if not (answer.allowed and answer.delta and answer.pod_allocated and name) or answer.reason in _NEVER_CHECKED:
            return ""
        if self.settings or answer.reason in (ResizeReason.NOT_MANAGED, ResizeReason.VALIDATION_OFF):
            return self.settings
        own = self.groups.get((pod.namespace, name)) or (answer.group and self.queues.get(answer.group.queue))
        compared = (self.usage.get(step.queue) or self.all_usage for step in answer.steps)
        return own or next(filter(None, compared), "")


def find_unknown_input(known: KnownObjects, queue_label: str, scheduler_name: str) -> UnknownInput:
    """Return the effects of the invalid objects, the rejected queues, and the mistakes that can remove a bound."""
    invalid = [each for each in known.objects.invalid if each.usable is None]
    warnings = (*known.objects.unknown_keys, *known.objects.warnings)
    doubtful = {warning.name: warning.text for warning in warnings if warning.effect is BoundsEffect.DOUBTFUL}
    unbounded = {warning.name: warning.text for warning in warnings if warning.effect is BoundsEffect.UNKNOWN}
    if not (invalid or known.refused or doubtful or unbounded):
        return UnknownInput()
    parents: dict[str, str | None] = {queue.name: queue.parent for queue in reversed(known.objects.queues)}
    queues = {each.queue: f"queue {each.queue} is rejected: {each.message}" for each in known.refused}
    for each in known.refused:
        if each.refusal is QueueRefusal.DUPLICATE and each.queue in known.tree.queues:
            queues.pop(each.queue, None)
    for given in known.objects.queues:
        used = known.tree.queues.get(given.name, given)
        if (used.parent, used.deserved, used.limit) != (given.parent, given.deserved, given.limit):
            doubtful[given.name] = f"queue {given.name} is defined more than once, with different bounds"
    lacking: list[tuple[str | None, str]] = [(parents[name], why) for name, why in queues.items()]
    queues |= unbounded
    settings, groups = "", dict[GroupKey, str]()
    for found in invalid:
        if found.kind == "Config":
            settings = "KAI-Scheduler's Config cannot be read"
        elif found.kind == "PriorityClass":
            lacking.append((None, f"PriorityClass {found.name} is invalid"))
        elif found.kind == "Queue":
            queues[found.name] = why = f"Queue {found.name} is invalid"
            lacking.append((found.owner if found.name else None, why))
        elif found.kind == "PodGroup":
            groups[found.namespace, found.name] = f"PodGroup {found.name} is invalid"
            lacking.append((found.owner, "a PodGroup that may count against the queue is invalid"))
        elif found.kind == "Pod" and found.is_placed:
            queue = _queue_of_pod(found, known, queue_label, scheduler_name)
            lacking.append((queue, "a pod that may count against the queue cannot be decoded"))
    # the last valid version of an invalid queue is still in the tree, with its descendants; parents come first
    for name, valid in known.tree.queues.items():
        if valid.parent in queues:
            queues.setdefault(name, queues[valid.parent])
    usage = {each: why for name, why in lacking if name for each in _path(parents, name)}
    all_usage = next((why for name, why in lacking if name is None), "")
    return UnknownInput(settings, all_usage, queues, usage, groups, doubtful)


def _queue_of_pod(pod: InvalidObject, known: KnownObjects, queue_label: str, scheduler_name: str) -> str | None:
    """Return the queue of an invalid pod, as `queue_of` does; None if it is unknown."""
    if pod.owner is None:
        return None
    group = known.directory.pod_groups.get((pod.namespace, pod.owner))
    labelled = pod.labels.get(queue_label, "") if pod.scheduler in ("", scheduler_name) else ""
    return group.queue if group is not None and group.queue else labelled


def _path(parents: Mapping[str, str | None], name: str | None) -> Iterable[str]:
    """Return a queue and its ancestors, including rejected ones."""
    path: dict[str, None] = {}
    while name and name not in path:
        path[name] = None
        name = parents.get(name)
    return path


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaFacts:
    """What limits one replica's check of one resize. Each string is a reason, or "" if it does not apply."""

    standby: str = ""  # it is not the leader, or has not caught up yet
    forwards: bool = False  # it can forward the review to the leader
    pod_unknown: str = ""  # its watch has not shown the pod, and `webhook.knownPodsOnly` is set
    unready: str = ""  # its data is incomplete for this resize


class Obstacle(NamedTuple):
    """The reason why a replica cannot check a resize."""

    cause: str
    needs_leader: bool  # the leader may be able to check it


def find_obstacle(answer: ResizeAnswer, replica: ReplicaFacts) -> Obstacle | None:
    """Return why this replica cannot check a resize for which it has computed `answer`; None if the answer stands."""
    needs_usage = answer.reason in LEADER_ONLY_REASONS
    # the leader may know a pod group that this replica has not seen yet
    lacks_group = answer.reason is ResizeReason.POD_GROUP_NOT_FOUND and bool(answer.delta)
    if replica.standby and (needs_usage or (replica.forwards and (lacks_group or replica.unready))):
        return Obstacle(replica.standby, needs_leader=True)
    if replica.pod_unknown and (needs_usage or lacks_group):
        return Obstacle(replica.pod_unknown, needs_leader=False)
    return Obstacle(replica.unready, needs_leader=False) if replica.unready else None

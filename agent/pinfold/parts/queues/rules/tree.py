"""The queue tree. As in KAI-Scheduler, invalid queues are rejected together with their descendants.

A queue is invalid if it has a missing parent, a cycle of parents or an invalid number.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from pinfold.parts.queues.values import MAX_AMOUNT, RESOURCES, UNLIMITED, Queue


class QueueRefusal(StrEnum):
    """The reason why a queue is excluded from the tree."""

    DUPLICATE = "duplicate"
    NAMELESS = "nameless"
    NUMBER = "number"
    CYCLE = "cycle"
    MISSING_PARENT = "missing-parent"
    REFUSED_PARENT = "refused-parent"


@dataclass(frozen=True, slots=True)
class QueueProblem:
    """A rejected queue, with the reason and a hint on how to fix it."""

    queue: str
    refusal: QueueRefusal
    message: str
    hint: str
    files: tuple[str, ...] = ()  # those that define it, if they are known

    def __str__(self) -> str:
        return f"queue {self.queue}: {self.message}"


@dataclass(frozen=True, slots=True)
class QueueTree:
    """The hierarchy of valid queues.

    queues: the queues by name, parents before children.
    children: the sorted child names by parent; the key "" has the top-level queues.
    """

    queues: Mapping[str, Queue]
    children: Mapping[str, tuple[str, ...]]

    def path(self, name: str) -> tuple[Queue, ...]:
        """Return the queue and its ancestors from leaf to root, or an empty tuple if the queue does not exist."""
        return tuple(ancestry(self.queues, name))

    def is_leaf(self, name: str) -> bool:
        """Return whether the queue has no children."""
        return not self.children.get(name)


class _HasParent(Protocol):
    @property
    def parent(self) -> str: ...


def ancestry[Q: _HasParent](queues: Mapping[str, Q], name: str) -> list[Q]:
    """Return the named entry of `queues` and its ancestors from leaf to root, stopping at a missing parent or a cycle.

    The result is empty for an unknown name.
    """
    path: dict[str, Q] = {}
    while name not in path and (queue := queues.get(name)) is not None:
        path[name] = queue
        name = queue.parent
    return list(path.values())


def build(queues: Iterable[Queue], unreadable: Collection[str] = ()) -> tuple[QueueTree, tuple[QueueProblem, ...]]:
    """Build the queue tree, and return it with the rejected queues in input order.

    unreadable: the names of the queues that are missing from `queues` because they could not be decoded.

    For a duplicate name, the first queue wins. A queue is rejected if it has an empty name, an invalid number or a
    missing parent, is part of a cycle, or descends from a rejected queue.
    """
    accepted: dict[str, Queue] = {}
    problems: list[QueueProblem] = []
    bad_numbers: dict[str, str] = {}
    for queue in queues:
        if not queue.name:
            problems.append(_build_queue_problem(queue, QueueRefusal.NAMELESS, "has no name", "set metadata.name"))
        elif queue.name in accepted:
            problems.append(
                _build_queue_problem(
                    queue,
                    QueueRefusal.DUPLICATE,
                    "is defined more than once; the first definition is used",
                    "remove the duplicate Queue",
                )
            )
        else:
            accepted[queue.name] = queue
            if (reason := _find_invalid_number(queue)) is not None:
                bad_numbers[queue.name] = reason
    rejected = dict.fromkeys(bad_numbers, QueueRefusal.NUMBER)
    rooted: set[str] = set()
    for name in accepted:
        _classify_ancestry(name, accepted, rejected, rooted)
    for name, queue in accepted.items():
        if name in rejected:
            why = QueueRefusal.REFUSED_PARENT if queue.parent in unreadable else rejected[name]
            problems.append(_explain_rejection(queue, why, bad_numbers.get(name, "")))
    return _build_sorted_tree({name: queue for name, queue in accepted.items() if name not in rejected}), tuple(
        problems
    )


def _classify_ancestry(
    queue_name: str, queues: Mapping[str, Queue], rejected_queues: dict[str, QueueRefusal], connected_to_root: set[str]
) -> None:
    """Follow a queue's parents, and record each visited queue as either connected to the root or rejected."""
    walked: dict[str, int] = {}
    while (
        queue_name
        and queue_name not in connected_to_root
        and queue_name not in rejected_queues
        and queue_name in queues
        and queue_name not in walked
    ):
        walked[queue_name] = len(walked)
        queue_name = queues[queue_name].parent
    if not queue_name or queue_name in connected_to_root:
        connected_to_root.update(walked)
        return
    chain = list(walked)
    if queue_name in walked:
        for member in chain[walked[queue_name] :]:
            rejected_queues[member] = QueueRefusal.CYCLE
    elif queue_name not in queues:
        rejected_queues[chain[-1]] = QueueRefusal.MISSING_PARENT
    for member in chain:
        rejected_queues.setdefault(member, QueueRefusal.REFUSED_PARENT)


def _find_invalid_number(queue: Queue) -> str | None:
    for kind, amounts in (
        ("quota", queue.deserved),
        ("limit", queue.limit),
        ("overQuotaWeight", queue.over_quota_weight),
    ):
        for resource, amount in zip(RESOURCES, amounts, strict=True):
            if not math.isfinite(amount) or abs(amount) >= MAX_AMOUNT:
                return f"{resource} {kind} {amount} is not a valid number"
            if amount < 0 and kind == "overQuotaWeight":
                return f"{resource} overQuotaWeight {amount:g} is negative"
    return None


def _build_queue_problem(queue: Queue, rejection: QueueRefusal, message: str, hint: str) -> QueueProblem:
    return QueueProblem(queue.name, rejection, message, hint)


def _explain_rejection(queue: Queue, rejection: QueueRefusal, invalid_number_message: str) -> QueueProblem:
    match rejection:
        case QueueRefusal.NUMBER:
            return _build_queue_problem(
                queue,
                rejection,
                invalid_number_message,
                f"use a finite number, or {UNLIMITED:g} for an unlimited quota or limit",
            )
        case QueueRefusal.CYCLE:
            return _build_queue_problem(
                queue,
                rejection,
                f"is its own ancestor through parent {queue.parent}",
                "change parentQueue on one of the queues in the cycle",
            )
        case QueueRefusal.MISSING_PARENT:
            return _build_queue_problem(
                queue, rejection, f"parent {queue.parent} does not exist", "create the parent or correct parentQueue"
            )
        case _:
            return _build_queue_problem(
                queue, rejection, f"parent {queue.parent} was rejected", "fix the parent queue first"
            )


def _build_sorted_tree(queues: Mapping[str, Queue]) -> QueueTree:
    children: dict[str, list[str]] = {}
    for name in sorted(queues):
        children.setdefault(queues[name].parent, []).append(name)
    return QueueTree(
        {name: queues[name] for name in _walk_breadth_first(children)},
        {parent: tuple(names) for parent, names in children.items()},
    )


def _walk_breadth_first(children: Mapping[str, Iterable[str]]) -> Iterator[str]:
    """Yield all queue names, parents before children."""
    level = list(children.get("", ()))
    while level:
        yield from level
        level = [*children.get(name, ()) for name in level]

"""The reservation ledger: growth that was admitted and that no report shows yet. So two resizes cannot use one headroom.

A reservation says up to which size a pod may grow. It holds the difference to the size at which the pod was last seen. So it
shrinks as reports show the growth, and ends when all of it is there, when the pod is gone, or at its time.

An admitted growth may never come: another webhook or a ResourceQuota refuses it, the node cannot grant it, or it is taken back.
The API server's pod says so. Once that pod has the reservation's generation, its own sizes count instead of those admitted. When
it does not get that generation in the time that an API server takes for a request, the growth was refused.

What reservations hold is summed up for each queue and its ancestors, and kept up to date with every change.

Nothing here reads a clock or changes in place: every function returns the next ledger.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf

from agent.model.pod import Pod
from agent.model.queue import PodGroup, Queue
from agent.policy.pods.requests import RESIZE_PENDING
from agent.queues.rules.charge import occupies
from agent.queues.rules.resize_admission import (
    NOTHING,
    CPUMemory,
    QueueCharge,
    ResizeAnswer,
    ResizeOptions,
    ResizeReason,
    decide_resize,
    growth,
)
from agent.queues.rules.tree import ancestry
from agent.queues.rules.workloads import Directory, is_preemptible, pod_group_of, uid_of

MAX_RESERVATIONS = 4096  # pods whose resize is under way at one time; beyond it no further growth is admitted
# an API server takes at most 34 s for a request (k8s.io/apiserver endpoints/handlers), and its watchers learn of it at once
STORE_SECONDS = 35.0
SHOW_SECONDS = 5.0  # until every pod that it has is known here
REPORT_SECONDS = 60.0  # until nodes have reported it


@dataclass(frozen=True, slots=True)
class Reservation:
    """The growth of one pod."""

    pod: str  # "namespace/name"
    queue: str
    preemptible: bool
    target: CPUMemory  # the size it may reach, 0 where the resource does not grow
    seen: CPUMemory  # its size as charged now
    expires: float  # when it ends by time, on the caller's clock
    generation: int = 0  # of the pod's spec with this growth; 0 where the API server does not count generations
    # the pod was charged for another size than it had: what its node reports next may still be from before this growth
    behind: bool = False

    @property
    def held(self) -> CPUMemory:
        """What is still to come."""
        return _minus(self.target, self.seen)


@dataclass(frozen=True, slots=True)
class Reserved:
    """What reservations hold in each queue."""

    queues: Mapping[str, Queue]  # the tree that is summed up in, by name
    # by queue, descendants included: of all work, and of work that cannot be preempted; only queues that exist
    amounts: Mapping[str, tuple[CPUMemory, CPUMemory]] = field(default_factory=dict)

    def changed(self, ended: Iterable[Reservation], begun: Iterable[Reservation]) -> Reserved:
        """Without the ended reservations, and with those that begin."""
        amounts = dict(self.amounts)
        for sign, reservations in ((-1, ended), (1, begun)):
            for each in reservations:
                held = CPUMemory(sign * each.held.cpu_millis, sign * each.held.memory_bytes)
                for queue in ancestry(self.queues, each.queue):
                    work, fixed = amounts.get(queue.name, (NOTHING, NOTHING))
                    amounts[queue.name] = _plus(work, held), fixed if each.preemptible else _plus(fixed, held)
        return Reserved(self.queues, amounts)

    def added_to(
        self, charges: Mapping[str, QueueCharge], wanted: Collection[str] | None = None
    ) -> dict[str, QueueCharge]:
        """The charges with what is reserved. wanted: the only queues that matter; None: all."""
        result = dict(charges)
        for name in self.amounts.keys() if wanted is None else self.amounts.keys() & wanted:
            work, fixed = self.amounts[name]
            if work != NOTHING or fixed != NOTHING:
                result[name] = replace(result.get(name, QueueCharge()), reserved=work, reserved_non_preemptible=fixed)
        return result


@dataclass(frozen=True, slots=True)
class Ledger:
    """Reservations by pod UID, at most one for each pod."""

    reservations: Mapping[str, Reservation] = field(default_factory=dict)
    none_ends_before: float = field(default=0.0, compare=False, repr=False)  # a time; no reservation ends before it
    # what they hold by queue, in the tree that was asked for last; None: to be found out
    sums: Reserved | None = field(default=None, compare=False, repr=False)

    def coming(self) -> Mapping[str, Reservation]:
        """The reservations that hold something."""
        return {uid: each for uid, each in self.reservations.items() if each.held != NOTHING}

    def reserved(self, directory: Directory) -> Reserved:
        """What the reservations hold in every queue of these, descendants included."""
        sums = self.sums
        if sums is None or sums.queues is not directory.queues:
            sums = Reserved(directory.queues).changed((), self.reservations.values())
            object.__setattr__(self, "sums", sums)  # follows from the rest, so the value stays the same
        return sums

    def changed(self, changes: Mapping[str, Reservation | None]) -> Ledger:
        """With other reservations for these pods; None: without one."""
        reservations = {uid: each for uid, each in self.reservations.items() if uid not in changes}
        ended = [self.reservations[uid] for uid in changes if uid in self.reservations]
        begun = {uid: each for uid, each in changes.items() if each is not None}
        ends = min([self.none_ends_before, *(each.expires for each in begun.values())])
        sums = None if self.sums is None else self.sums.changed(ended, begun.values())
        return Ledger(reservations | begun, ends, sums)


@dataclass(frozen=True, slots=True)
class LedgerOptions:
    """Bounds of the ledger."""

    ttl_seconds: float = 600.0  # how long a growth may take to show
    capacity: int = MAX_RESERVATIONS  # how many reservations are kept


def admit(
    ledger: Ledger,
    old: Pod,
    new: Pod,
    directory: Directory,
    options: ResizeOptions,
    limits: LedgerOptions,
    charges: Mapping[str, QueueCharge],
    seen: CPUMemory,
    now: float,
) -> tuple[ResizeAnswer, Ledger]:
    """Decide a resize with everything reserved counted in, and reserve its growth where it is admitted.

    charges: by queue, without reservations. seen: what the pod is charged for in them. With a full ledger, growth that
    would need a reservation is rejected.
    """
    ledger = expire(ledger, now)
    delta = growth(old, new, pod_level=options.pod_level)
    more = CPUMemory.of(delta)
    uid, reservation = uid_of(old), _reservation(ledger, old, new, directory, more, seen, now + limits.ttl_seconds)
    reserved = dict(charges)
    if reservation is not None:
        # The check adds the growth itself: of this pod's own reservation only what goes beyond that counts here.
        before = ledger.reservations.get(uid)
        rest = replace(reservation, target=_minus(reservation.target, more))
        path = {queue.name for queue in ancestry(directory.queues, reservation.queue)}
        reserved = ledger.reserved(directory).changed([before] if before else [], [rest]).added_to(charges, path)
    answer = decide_resize(old, new, directory, options, reserved, delta)
    if answer.reason is not ResizeReason.FITS or answer.group is None or reservation is None or more == NOTHING:
        return answer, ledger
    if uid not in ledger.reservations and len(ledger.reservations) >= limits.capacity:
        return _full(answer, old, answer.group, limits.capacity), ledger
    return answer, ledger.changed({uid: reservation})


def _reservation(
    ledger: Ledger, old: Pod, new: Pod, directory: Directory, more: CPUMemory, seen: CPUMemory, expires: float
) -> Reservation | None:
    """The pod's reservation if this growth is admitted: up to what it occupies plus the growth, or what was let grow
    before.
    """
    if (group := pod_group_of(old, directory)) is None:
        return None
    before = ledger.reservations.get(uid_of(old))
    occupied, earlier = occupies(old), before.target if before is not None else NOTHING
    target = CPUMemory(
        max(earlier.cpu_millis, occupied.cpu_millis + more.cpu_millis if more.cpu_millis else 0),
        max(earlier.memory_bytes, occupied.memory_bytes + more.memory_bytes if more.memory_bytes else 0),
    )
    generation = max(new.generation, 0 if before is None else before.generation)
    preemptible = is_preemptible(group, directory)
    behind = seen != occupied or (before is not None and before.behind)
    return Reservation(old.namespaced_name, group.queue, preemptible, target, seen, expires, generation, behind)


def _full(answer: ResizeAnswer, pod: Pod, group: PodGroup, capacity: int) -> ResizeAnswer:
    message = (
        f"resize rejected: pod {pod.namespaced_name} (PodGroup {group.name}), queue {group.queue}: {capacity} admitted resizes "
        "are under way, the reservation ledger is full; try again when some of them have finished"
    )
    return replace(answer, allowed=False, reason=ResizeReason.LEDGER_FULL, message=message)


def settle(
    ledger: Ledger,
    occupied: Mapping[str, CPUMemory],
    gone: Collection[str] = (),
    decided: Mapping[str, CPUMemory] | None = None,
    kept: Collection[str] = (),
) -> Ledger:
    """Take in what pods are charged for (`occupied`, by UID), and pods that are gone. Ends every reservation that is used up.

    decided: sizes of the API server's pods whose growth was decided; they replace what was admitted. kept: pods that may be
    charged for a size from before their growth, so that an equal one does not end their reservations.
    """
    concerned = ledger.reservations.keys() & (occupied.keys() | set(gone))
    if not concerned:
        return ledger
    changes: dict[str, Reservation | None] = {}
    for uid in concerned:
        before = ledger.reservations[uid]
        target = (decided or {}).get(uid, before.target)
        reservation = replace(before, seen=occupied.get(uid, NOTHING), target=target)
        changes[uid] = None if uid in gone or (reservation.held == NOTHING and uid not in kept) else reservation
    return ledger.changed(changes)


def decided_size(reservation: Reservation, pod: Pod) -> CPUMemory | None:
    """What the API server's pod may come to occupy; None while it says nothing of the growth: it has an earlier generation.

    "Infeasible" about an earlier generation says nothing about what the spec asks for now.
    """
    if not reservation.generation or pod.generation < reservation.generation:
        return None
    word = next((each for each in pod.status.conditions if each.type == RESIZE_PENDING), None)
    if word is not None and 0 < word.observed_generation < reservation.generation:
        pod = replace(pod, status=replace(pod.status, conditions=()))
    return occupies(pod)


def end_unstored(ledger: Ledger, generations: Mapping[str, int], seen: float, limits: LedgerOptions) -> Ledger:
    """End reservations whose growth the API server has not stored in time or has shown for long, or whose pod does not exist.

    generations: by UID, of the pods that existed at the time `seen`.
    """

    def is_void(uid: str, each: Reservation) -> bool:
        generation, passed = generations.get(uid), seen - (each.expires - limits.ttl_seconds)
        if generation is None:
            return passed >= SHOW_SECONDS
        if generation < each.generation:
            return passed >= STORE_SECONDS
        return passed >= REPORT_SECONDS and each.held == NOTHING

    ended = [uid for uid, each in ledger.reservations.items() if is_void(uid, each)]
    return ledger.changed(dict.fromkeys(ended)) if ended else ledger


def expire(ledger: Ledger, now: float) -> Ledger:
    """End every reservation whose time has come."""
    if now < ledger.none_ends_before:
        return ledger
    left = ledger.changed({uid: None for uid, each in ledger.reservations.items() if each.expires <= now})
    return replace(left, none_ends_before=min((each.expires for each in left.reservations.values()), default=inf))


def follow(ledger: Ledger, charged: Mapping[str, tuple[str, bool]]) -> Ledger:
    """Growth goes where its pod goes. charged: by UID, the queue that a pod is charged to now, and whether it is preemptible."""
    changes: dict[str, Reservation | None] = {}
    for uid, (queue, preemptible) in charged.items():
        held = ledger.reservations[uid]
        if (held.queue, held.preemptible) != (queue, preemptible):
            changes[uid] = replace(held, queue=queue, preemptible=preemptible)
    return ledger.changed(changes) if changes else ledger


def rebuild(ledger: Ledger, wanted: Mapping[str, Reservation]) -> Ledger:
    """The ledger with reservations that it may lack, conservatively: every pod whose API object asks for more than it is
    charged for.

    wanted: by pod UID, `target` what the API server's pod would occupy, `seen` what it is charged for. Of a pod that has
    a reservation the larger target and the later end count. None is left out, however many there are: what is under way
    is held, and no more is admitted until there is room in the ledger.
    """
    changes: dict[str, Reservation | None] = {}
    for uid, new in wanted.items():
        before = ledger.reservations.get(uid, new)
        target = CPUMemory(*map(max, before.target, new.target))
        found = replace(new, target=target, expires=max(before.expires, new.expires))
        if found.held != NOTHING and found != ledger.reservations.get(uid):
            changes[uid] = found
    return ledger.changed(changes) if changes else ledger


def with_reserved(charges: Mapping[str, QueueCharge], ledger: Ledger, directory: Directory) -> dict[str, QueueCharge]:
    """The charges with what is reserved below each queue."""
    return ledger.reserved(directory).added_to(charges)


def _plus(a: CPUMemory, b: CPUMemory) -> CPUMemory:
    return CPUMemory(a.cpu_millis + b.cpu_millis, a.memory_bytes + b.memory_bytes)


def _minus(a: CPUMemory, b: CPUMemory) -> CPUMemory:
    """a - b, not below 0."""
    return CPUMemory(max(0, a.cpu_millis - b.cpu_millis), max(0, a.memory_bytes - b.memory_bytes))

"""The reservation ledger, which prevents concurrent resizes from claiming the same quota.

A reservation records a pod's admitted new size, and reserves the difference from the pod's last observed size. The
reserved amount decreases as node reports show the pod's larger size. The reservation is released when the resize is
complete, the pod is deleted or the reservation expires.

An admitted resize may never happen: another webhook or a ResourceQuota rejects it, the node cannot fit it, or the user
reverts it. The Pod object is used to detect these cases. Once the pod's `metadata.generation` reaches the generation in
the reservation, and the node has answered that spec, the sizes in the Pod object replace the admitted sizes. If that
generation is not reached within the API server's request timeout, the resize is treated as rejected.

Two rules keep any sequence of resizes within the bounds. Every total that the node may apply is checked
(`measure_growth`), and what a pod counts for does not fall until its node has answered the latest spec (`awaits_node`).

Reserved amounts are summed for each queue and its ancestors, and updated with every change. All functions are pure:
they read no clock and return a new ledger.

Without these rules, as in KAI-Scheduler, two sequences exceed a limit although no requests overlap:

* Up to Kubernetes 1.36, both sides of an unfinished move count as the pod's size. Under a limit of 8Gi, two containers go from
  6Gi + 2Gi to 2Gi + 6Gi. Until the node has applied that, 6Gi + 6Gi is admitted. Here, growth is the new total minus the largest
  of the desired, allocated and actual totals, so a decrease, a move and a return to the allocated size are always admitted.
* A resource is not checked if its total is unchanged. A resize to 8 CPUs and 320Gi is infeasible, another pod takes the queue's
  free CPUs, and a resize to 8 CPUs and 32Gi is then admitted. Here, that resize must fit with both its CPU and its memory.

Without the ledger, the accountant gives KAI-Scheduler's answers, as `pinfold queues check-resize` does for a file. The metric
`pinfold_queue_over_bound` shows any excess.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.text.plurals import format_count
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.rules.charge import occupies
from pinfold.parts.queues.rules.resize_admission import (
    NOTHING,
    CPUMemory,
    QueueCharge,
    ResizeAnswer,
    ResizeOptions,
    ResizeReason,
    decide_resize,
)
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.rules.workloads import Directory, is_preemptible, pod_group_of, uid_of
from pinfold.parts.queues.values import PodGroup, Queue
from pinfold.policies.pods.requests import (
    RESIZE_PENDING,
    SizingOptions,
    aggregate_container_requests,
    held_requests,
    pod_requests,
    resize_infeasible,
)

MAX_RESERVATIONS = 4096  # pods with a resize in progress; beyond this, further growth is rejected
# An API server request takes at most 34 s (k8s.io/apiserver endpoints/handlers), and watchers are notified at once.
STORE_SECONDS = 35.0
SHOW_SECONDS = 5.0  # time for an existing pod to appear in the accountant's watch
REPORT_SECONDS = 60.0  # time for a node to report a resize
# The other rule counts both sides of a move between containers, which no check has allowed the pod to have at once.
SIZE_RULE = ResizeRule.LARGEST_TOTAL


@dataclass(frozen=True, slots=True)
class Reservation:
    """The queue capacity that is reserved for one pod's admitted upsize."""

    pod: str  # "namespace/name"
    queue: str
    preemptible: bool
    target: CPUMemory  # the admitted size; 0 for a resource that does not grow
    seen: CPUMemory  # the size that the pod is currently charged for
    expires: float  # the expiry time, on the caller's clock
    generation: int = 0  # the pod's generation with this resize; 0 if the API server does not track generations
    # At admission, the pod's charge differed from its size, or its last resize was infeasible. The node's next report,
    # or an Infeasible condition without a generation, may therefore predate this resize.
    behind: bool = False

    @property
    def held(self) -> CPUMemory:
        """The amount that is still reserved: the pod's admitted size minus the size that its queue already counts."""
        return _subtract_clamped(self.target, self.seen)


@dataclass(frozen=True, slots=True)
class Reserved:
    """The reserved amounts of each queue."""

    queues: Mapping[str, Queue]  # the queue tree that the sums are based on, by name
    # by existing queue, including descendants: the total, and the non-preemptible part
    amounts: Mapping[str, tuple[CPUMemory, CPUMemory]] = frozendict()

    def changed(self, ended: Iterable[Reservation], begun: Iterable[Reservation]) -> Reserved:
        """Return the reserved amounts by queue after removing and adding reservations.

        ended: the reservations to subtract.
        begun: the reservations to add.
        """
        amounts = dict(self.amounts)
        for sign, reservations in ((-1, ended), (1, begun)):
            for each in reservations:
                held = CPUMemory(sign * each.held.cpu_millis, sign * each.held.memory_bytes)
                for queue in ancestry(self.queues, each.queue):
                    work, fixed = amounts.get(queue.name, (NOTHING, NOTHING))
                    amounts[queue.name] = (
                        _add_amounts(work, held),
                        fixed if each.preemptible else _add_amounts(fixed, held),
                    )
        return Reserved(self.queues, amounts)

    def added_to(
        self, charges: Mapping[str, QueueCharge], wanted: Collection[str] | None = None
    ) -> dict[str, QueueCharge]:
        """Return a copy of `charges` (the usage of each queue) with the reserved amounts filled in.

        wanted: the queues to update, or None for all.
        """
        result = dict(charges)
        for name in self.amounts.keys() if wanted is None else self.amounts.keys() & wanted:
            work, fixed = self.amounts[name]
            if work != NOTHING or fixed != NOTHING:
                result[name] = replace(result.get(name, QueueCharge()), reserved=work, reserved_non_preemptible=fixed)
        return result


@dataclass(frozen=True, slots=True)
class Ledger:
    """Reservations by pod UID, at most one for each pod."""

    reservations: Mapping[str, Reservation] = frozendict()
    none_ends_before: float = field(default=0.0, compare=False, repr=False)  # a lower bound on all expiry times
    # cached sums for the most recently used queue tree; None until computed
    sums: Reserved | None = field(default=None, compare=False, repr=False)

    def coming(self) -> Mapping[str, Reservation]:
        """Return the reservations for upsizes that the nodes have not yet reported as complete."""
        return {uid: each for uid, each in self.reservations.items() if each.held != NOTHING}

    def reserved(self, directory: Directory) -> Reserved:
        """Return the reserved amounts of every known queue. A queue's amounts include those of its descendants."""
        sums = self.sums
        if sums is None or sums.queues is not directory.queues:
            sums = Reserved(directory.queues).changed((), self.reservations.values())
            object.__setattr__(self, "sums", sums)  # only a cache, so the value of the ledger is unchanged
        return sums

    def changed(self, changes: Mapping[str, Reservation | None]) -> Ledger:
        """Return a ledger with these pods' reservations replaced. A value of None removes the pod's reservation."""
        reservations = {uid: each for uid, each in self.reservations.items() if uid not in changes}
        ended = [self.reservations[uid] for uid in changes if uid in self.reservations]
        begun = {uid: each for uid, each in changes.items() if each is not None}
        ends = min([self.none_ends_before, *(each.expires for each in begun.values())])
        sums = None if self.sums is None else self.sums.changed(ended, begun.values())
        return Ledger(reservations | begun, ends, sums)


@dataclass(frozen=True, slots=True)
class LedgerOptions:
    """The capacity and timeout settings of the reservation ledger."""

    ttl_seconds: float = 600.0  # how long a reservation lasts if the growth is not reported
    capacity: int = MAX_RESERVATIONS  # the maximum number of reservations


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
    """Decide whether to admit a pod resize and, if so, reserve the added resources in the ledger.

    Existing reservations count against limits and quotas. If the ledger is full, a resize that needs a new
    reservation is rejected.

    charges: the resource usage of each queue, excluding reservations, and with this pod's size by `SIZE_RULE`.
    seen: the CPU and memory that this pod currently counts against its queue.
    """
    ledger = expire(ledger, now)
    uid = uid_of(old)
    before = ledger.reservations.get(uid)
    delta = measure_growth(old, new, pod_level=options.pod_level)
    reservation = _build_reservation(before, old, new, directory, CPUMemory.of(delta), seen, now + limits.ttl_seconds)
    unchecked = _without_reserved_growth(delta, before, old, new)
    reserved = dict(charges)
    if reservation is not None:
        # The resize check adds the new growth itself, so count only the rest of this pod's reservation.
        rest = replace(reservation, target=_subtract_clamped(reservation.target, CPUMemory.of(unchecked)))
        path = {queue.name for queue in ancestry(directory.queues, reservation.queue)}
        reserved = ledger.reserved(directory).changed([before] if before else [], [rest]).added_to(charges, path)
    answer = decide_resize(old, new, directory, options, reserved, unchecked)
    if not answer.allowed and resize_infeasible(old):
        note = "the pod's last resize was infeasible, so growth is measured from its allocated size; lower this request"
        return replace(answer, message=f"{answer.message}; {note}"), ledger
    is_checked = answer.reason in (ResizeReason.FITS, ResizeReason.NO_GROWTH)
    if not is_checked or not delta or answer.group is None or reservation is None:
        return answer, ledger
    if uid not in ledger.reservations and len(ledger.reservations) >= limits.capacity:
        return _reject_for_full_ledger(answer, old, answer.group, limits.capacity), ledger
    return answer, ledger.changed({uid: reservation})


def measure_growth(old: Pod, new: Pod, *, pod_level: bool) -> dict[str, Quantity]:
    """Return by how much the new CPU and memory requests exceed the largest total that the pod has, or may already get.

    Unlike KAI-Scheduler's `growth`, this includes a resource whose request is unchanged: after an infeasible resize, any
    edit of the resources can let the node apply all of them.

    pod_level: whether pod-level requests count.
    """
    if (old.containers, old.resources, old.generation) == (new.containers, new.resources, new.generation):
        return {}
    requested = (pod_requests if pod_level else aggregate_container_requests)(new, SizingOptions())
    held = held_requests(old, SIZE_RULE, pod_level=pod_level)
    increases = {name: requested.get(name, ZERO) - held.get(name, ZERO) for name in (CPU, MEMORY)}
    return {name: more for name, more in increases.items() if more > ZERO}


def _without_reserved_growth(
    delta: Mapping[str, Quantity], before: Reservation | None, old: Pod, new: Pod
) -> Mapping[str, Quantity]:
    """Return the growth without the resources whose request does not increase, and is reserved already.

    Such a request looks like growth while the pod still has the Infeasible condition of an earlier resize.
    """
    if before is None:
        return delta
    was, wanted = (CPUMemory.of(pod_requests(pod, SizingOptions())) for pod in (old, new))
    is_reserved = {
        CPU: wanted.cpu_millis <= min(was.cpu_millis, before.target.cpu_millis),
        MEMORY: wanted.memory_bytes <= min(was.memory_bytes, before.target.memory_bytes),
    }
    return {name: more for name, more in delta.items() if not is_reserved[name]}


def _build_reservation(
    before: Reservation | None,
    old_pod: Pod,
    new_pod: Pod,
    directory: Directory,
    increase: CPUMemory,
    counted_size: CPUMemory,
    expires_at: float,
) -> Reservation | None:
    """Build the reservation for a pod's upsize, or return None if the pod has no pod group.

    The target size is the pod's new size or the size of an earlier admitted resize, whichever is larger.
    """
    if (group := pod_group_of(old_pod, directory)) is None:
        return None
    occupied, earlier = occupies(old_pod, SIZE_RULE), before.target if before is not None else NOTHING
    target = CPUMemory(
        max(earlier.cpu_millis, occupied.cpu_millis + increase.cpu_millis if increase.cpu_millis else 0),
        max(earlier.memory_bytes, occupied.memory_bytes + increase.memory_bytes if increase.memory_bytes else 0),
    )
    generation = max(new_pod.generation, 0 if before is None else before.generation)
    preemptible = is_preemptible(group, directory)
    behind = counted_size != occupied or resize_infeasible(old_pod) or (before is not None and before.behind)
    return Reservation(
        old_pod.namespaced_name, group.queue, preemptible, target, counted_size, expires_at, generation, behind
    )


def _reject_for_full_ledger(decision: ResizeAnswer, pod: Pod, group: PodGroup, max_reservations: int) -> ResizeAnswer:
    message = (
        f"resize rejected: pod {pod.namespaced_name} (PodGroup {group.name}), queue {group.queue}: the reservation ledger is "
        f"full, with {format_count(max_reservations, 'admitted resize')} in progress; try again when some resizes have finished"
    )
    return replace(decision, allowed=False, reason=ResizeReason.LEDGER_FULL, message=message)


def settle(
    ledger: Ledger,
    occupied: Mapping[str, CPUMemory],
    gone: Collection[str] = (),
    decided: Mapping[str, CPUMemory] | None = None,
    kept: Collection[str] = (),
) -> Ledger:
    """Update reservations from the pods' current sizes. Release the reservations of completed resizes and deleted pods.

    occupied: the CPU and memory that each pod counts against its queue, by UID.
    gone: the UIDs of deleted pods.
    decided: the target size that the API server stored for each pod, by UID. It replaces the admitted target size.
    kept: the UIDs of pods whose size in `occupied` may predate the resize. Their resizes are not treated as completed.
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


def decided_size(reservation: Reservation, pod: Pod, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> CPUMemory | None:
    """Return the size that a pod may reach after its resize, or None until the resize is stored and the node has answered."""
    if not reservation.generation or pod.generation < reservation.generation or awaits_node(pod):
        return None
    if (about := _find_infeasible_generation(pod)) is not None:
        is_inherited = about < reservation.generation if about else reservation.behind
        if is_inherited:
            return None
    return occupies(pod, rule)


def awaits_node(pod: Pod) -> bool:
    """Return whether the pod's status is about an earlier spec.

    The node may then have allocated any spec since, and an Infeasible condition says nothing about the current one.
    """
    answered = max(pod.status.observed_generation, _find_infeasible_generation(pod) or 0)
    return 0 < answered < pod.generation


def _find_infeasible_generation(pod: Pod) -> int | None:
    """Return the generation that the node calls infeasible: 0 if it names none, or None without such a condition."""
    if not resize_infeasible(pod):
        return None
    return next(each.observed_generation for each in pod.status.conditions if each.type == RESIZE_PENDING)


def end_unstored(ledger: Ledger, generations: Mapping[str, int], seen: float, limits: LedgerOptions) -> Ledger:
    """Return the ledger without the reservations that are obsolete according to the API server's pods.

    A reservation is obsolete in three cases: its pod does not exist, the API server did not store the resize in
    time, or the resize completed long ago.

    generations: the `metadata.generation` of each existing pod, by UID.
    seen: the time at which `generations` was last known to be current.
    """

    def is_obsolete(uid: str, each: Reservation) -> bool:
        generation, passed = generations.get(uid), seen - (each.expires - limits.ttl_seconds)
        if generation is None:
            return passed >= SHOW_SECONDS
        if generation < each.generation:
            return passed >= STORE_SECONDS
        return passed >= REPORT_SECONDS and each.held == NOTHING

    ended = [uid for uid, each in ledger.reservations.items() if is_obsolete(uid, each)]
    return ledger.changed(dict.fromkeys(ended)) if ended else ledger


def expire(ledger: Ledger, now: float) -> Ledger:
    """Return the ledger without its expired reservations."""
    if now < ledger.none_ends_before:
        return ledger
    left = ledger.changed({uid: None for uid, each in ledger.reservations.items() if each.expires <= now})
    return replace(left, none_ends_before=min((each.expires for each in left.reservations.values()), default=inf))


def follow(ledger: Ledger, charged: Mapping[str, tuple[str, bool]]) -> Ledger:
    """Return a copy of the ledger with each reservation updated to its pod's current queue and preemptibility.

    charged: the queue and preemptibility by pod UID.
    """
    changes: dict[str, Reservation | None] = {}
    for uid, (queue, preemptible) in charged.items():
        held = ledger.reservations[uid]
        if (held.queue, held.preemptible) != (queue, preemptible):
            changes[uid] = replace(held, queue=queue, preemptible=preemptible)
    return ledger.changed(changes) if changes else ledger


def rebuild(ledger: Ledger, wanted: Mapping[str, Reservation]) -> Ledger:
    """Return a ledger that also reserves the part of each pod's requests that its queue does not count yet.

    If a pod already has a reservation, the larger target size and the later expiry and generation are used. The result
    may exceed the ledger's capacity. New upsizes are then rejected until the ledger has space again.

    wanted: the new reservations by pod UID, each with the pod's requested size (`target`) and counted size (`seen`).
    """
    changes: dict[str, Reservation | None] = {}
    for uid, new in wanted.items():
        before = ledger.reservations.get(uid, new)
        target = CPUMemory(*map(max, before.target, new.target, strict=True))
        expires, generation = max(before.expires, new.expires), max(before.generation, new.generation)
        found = replace(new, target=target, expires=expires, generation=generation, behind=before.behind)
        if found.held != NOTHING and found != ledger.reservations.get(uid):
            changes[uid] = found
    return ledger.changed(changes) if changes else ledger


def with_reserved(charges: Mapping[str, QueueCharge], ledger: Ledger, directory: Directory) -> dict[str, QueueCharge]:
    """Return the usage of each queue with its reserved amounts filled in, including those of its descendants."""
    return ledger.reserved(directory).added_to(charges)


def _add_amounts(a: CPUMemory, b: CPUMemory) -> CPUMemory:
    return CPUMemory(a.cpu_millis + b.cpu_millis, a.memory_bytes + b.memory_bytes)


def _subtract_clamped(a: CPUMemory, b: CPUMemory) -> CPUMemory:
    """Return `a` minus `b` for CPU and for memory. A negative result becomes 0."""
    return CPUMemory(max(0, a.cpu_millis - b.cpu_millis), max(0, a.memory_bytes - b.memory_bytes))

"""A greedy search that explains a failed reclaim: it finds the allowed victims and the resources that are still missing.

Victims are added in reverse scheduling order until the job fits on the nodes and within the limits of its queue and
ancestors. Victims that turn out to be unnecessary are then restored. The scheduler's actual choice of victims is in
`solver`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf

from pinfold.parts.queues.rules.capacity import CapacityAnswer, job_over_capacity
from pinfold.parts.queues.rules.derivation import QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import minus, plus, summed
from pinfold.parts.queues.rules.reclaim import (
    Reclaimer,
    ReclaimResult,
    ReclaimScenario,
    Victims,
    can_reclaim,
    keeps_victim,
)
from pinfold.parts.queues.rules.reclaim_decision import ReclaimDecision, decide_reclaim
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.simulator.gang import place
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.room import JobPod, Room
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.values import ZERO, QueueShares, ResourceQuantities


@dataclass(frozen=True, slots=True)
class VictimPiece:
    """A unit of eviction: either one pod above a job's minimum gang size, or all the pods within that minimum."""

    job: Job
    resources: ResourceQuantities
    pods: tuple[JobPod, ...] = ()

    @classmethod
    def of(cls, job: Job, pods: tuple[JobPod, ...]) -> VictimPiece:
        """Build a unit of eviction from these pods of a job."""
        return cls(job, summed(pod.amounts for pod in pods), pods)


@dataclass(frozen=True, slots=True)
class ReclaimProposal:
    """A proposed reclaim for a job, with its victims and the decision on them."""

    reclaimer: Reclaimer
    candidates: Mapping[str, ReclaimResult]  # the victim filter's result for every queue that was checked
    pieces: tuple[VictimPiece, ...]  # the proposed victims, in order
    lacking: ResourceQuantities  # the remaining shortage after all evictions; 0 if they suffice
    decision: ReclaimDecision  # the decision on exactly these victims
    nodes: tuple[str, ...] | None = None  # the node of each pod; None if the job does not fit
    capacity: CapacityAnswer | None = None  # the limit and quota check after evicting the victims
    refusals: Mapping[str, QueueStep] = frozendict()  # why no more can be reclaimed from a queue

    @property
    def possible(self) -> bool:
        """Whether the reclaim would start the job."""
        return self.decision.allowed and self.nodes is not None


class Trial:
    """A scratch copy of the cluster with some victims removed, used to test whether a job fits."""

    def __init__(self, work: Work, shares: QueueShares, room: Room, options: QueueOptions) -> None:
        self.pods = work.next_pods()
        self.request = summed(pod.amounts for pod in self.pods)
        self.taken: list[VictimPiece] = []
        self._is_bounded: bool | None = None  # cached: whether a limit or a quota blocks the job
        self._bounded = summed(pod.bounded or pod.amounts for pod in self.pods)
        self._work, self._options = work, options
        self._all_shares, self._room = shares, room.copy()
        # the job's queue and ancestors
        self._shares = {share.queue.name: share for share in ancestry(shares, work.job.queue)}

    def capacity(self) -> CapacityAnswer:
        """Check the job against the limits and quotas of its queues."""
        queue, preemptible = self._work.job.queue, self._work.preemptible
        return job_over_capacity(self._shares, queue, self._bounded, preemptible=preemptible, options=self._options)

    def nodes(self) -> tuple[str, ...] | None:
        """Return the nodes for the job's pods, or None if they do not fit or exceed a limit or quota."""
        if not self.capacity().schedulable:
            return None
        placed = place(self._work.job.gang, self._room, self.pods, self._work.held)
        for pod, node in zip(self.pods, placed or (), strict=False):
            self._room.give_back(pod._replace(node=node))
        return placed

    def lacking(self) -> ResourceQuantities:
        """Return the resources that the job lacks on the node where it comes closest to fitting."""
        return self._room.shortage(self.pods)

    def may_help(self, pods: Iterable[JobPod]) -> bool:
        """Return whether evicting any of these pods could help the job start.

        Eviction can help if a limit or quota blocks the job, or if a pod uses a resource that the job lacks on the pod's node.
        """
        if self._is_bounded is None:
            self._is_bounded = not self.capacity().schedulable
        return self._is_bounded or any(self._room.lacks(self.request, pod) for pod in pods)

    def could_use(self, victim: Work) -> bool:
        """Return whether evicting any running pod of the victim could help the job."""
        return self.may_help(victim.held)

    def take(self, piece: VictimPiece) -> None:
        """Simulate the eviction of a victim, releasing its resources in the scratch copy of the cluster."""
        self.taken.append(piece)
        self._remove_or_restore_victim(piece, -1)

    def spare(self) -> None:
        """Undo the simulated evictions that the job does not need in order to fit, starting with the most recent one."""
        needed: set[str] = set()
        kept: list[VictimPiece] = []
        for piece in reversed(self.taken):
            if piece.job.name not in needed:
                self._remove_or_restore_victim(piece, 1)
                if self.nodes() is not None:
                    continue
                self._remove_or_restore_victim(piece, -1)
                needed.add(piece.job.name)
            kept.append(piece)
        self.taken = kept[::-1]

    def _remove_or_restore_victim(self, victim: VictimPiece, sign: int) -> None:
        self._is_bounded = None
        for above in ancestry(self._all_shares, victim.job.queue):
            if (share := self._shares.get(above.queue.name)) is not None:
                held = (plus if sign > 0 else minus)(share.allocated, victim.resources)
                self._shares[above.queue.name] = replace(share, allocated=held)
        for pod in victim.pods:
            if sign < 0:
                self._room.give_back(pod)
            elif pod.node is not None:
                self._room.take(pod, pod.node)


def may_stop(victim: Job, reclaimer_queue: str, shares: QueueShares, now: float, options: QueueOptions) -> bool:
    """Return whether a job has run for its minimum runtime. Until then, it cannot be evicted below its minimum size.

    The minimum runtime comes from the nearest queue that sets one, searching towards the root. For preemption, the search
    starts at the job's queue. For reclaim, it starts just below the lowest common ancestor of the two jobs' queues, so a
    team's setting protects the team from its siblings.
    Source: KAI-Scheduler plugin minruntime.
    """
    if victim.started is None:
        return True
    path = ancestry(shares, victim.queue)
    if victim.queue == reclaimer_queue:
        values, usual = [share.queue.preempt_min_runtime for share in path], options.preempt_min_runtime
    else:
        above = {share.queue.name for share in ancestry(shares, reclaimer_queue)}
        first = next((n for n, share in enumerate(path) if share.queue.name in above), len(path))
        if options.reclaim_resolve == "lca":
            path = path[max(0, first - 1) :]
        values, usual = [share.queue.reclaim_min_runtime for share in path], options.reclaim_min_runtime
    least = next((each for each in values if each is not None), usual)
    return now >= victim.started + least


def victim_order(works: Iterable[Work], shares: QueueShares, total: ResourceQuantities, options: QueueOptions) -> Turns:
    """Return the running jobs that have evictable pods, in eviction order."""
    return Turns(filter(can_give, works), shares, total, options, last_first=True)


def can_give(work: Work) -> bool:
    """Return whether a job has evictable pods."""
    if work.job.semi_preemptible:
        return bool(work.next_piece())
    return work.job.preemptible and bool(work.held)


def search_reclaim(
    work: Work,
    order: Turns,
    shares: QueueShares,
    room: Room,
    options: QueueOptions,
    now: float = inf,
) -> ReclaimProposal:
    """Select victims in other queues for a pending job.

    The search stops using a queue as soon as no reclaim strategy allows that queue's next victim.

    order: the running jobs that may be evicted, in eviction order.
    """
    trial = Trial(work, shares, room, options)
    reclaimer = Reclaimer(work.job.queue, trial.request, work.preemptible)
    givers = Givers(shares, reclaimer, options)
    nodes = trial.nodes()
    if nodes is None and can_reclaim(shares, reclaimer, options).allowed:
        scenario, turns = ReclaimScenario(shares, reclaimer, options), order.fork(givers.may_give, reclaimer.queue)
        while nodes is None and (victim := turns.next(trial.could_use)) is not None:
            queue = victim.job.queue
            if not (pods := victim.next_piece(whole=may_stop(victim.job, work.job.queue, shares, now, options))):
                turns.done()
                continue
            piece = VictimPiece.of(victim.job, pods)
            if not trial.may_help(pods):
                turns.done(victim.without(pods))
                continue
            if (rejection := scenario.add(Victims(queue, (piece.resources,)))) is not None:
                givers.refusals[queue] = rejection
                turns.done()
                continue
            trial.take(piece)
            nodes = trial.nodes()
            turns.done(victim.without(pods), piece.resources)
        if nodes is not None:
            _drop_unneeded_victims(trial, shares, reclaimer, options)
            nodes = trial.nodes()
    decision = decide_reclaim(shares, reclaimer, grouped(trial.taken), options)
    lacking = ZERO if nodes is not None else trial.lacking()
    return ReclaimProposal(
        reclaimer, givers.asked, tuple(trial.taken), lacking, decision, nodes, trial.capacity(), givers.refusals
    )


class Givers:
    """A cache of the queues from which one pending job may reclaim resources.

    Only the siblings of the job's queue and of its ancestors are checked. Each result also applies to that sibling's
    descendants.
    """

    def __init__(self, shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> None:
        self.asked: dict[str, ReclaimResult] = {}
        self.refusals: dict[str, QueueStep] = {}  # why no more can be reclaimed from a queue
        self._shares, self._reclaimer, self._options = shares, reclaimer, options
        self._path = {share.queue.name for share in ancestry(shares, reclaimer.queue)}

    def includes(self, queue: str) -> bool:
        """Return whether a queue and all its ancestors are candidates for reclaim."""
        if (share := self._shares.get(queue)) is None:
            return False
        return (share.parent not in self._shares or self.includes(share.parent)) and self.may_give(queue)

    def may_give(self, queue: str) -> bool:
        """Return whether a queue is a candidate for reclaim. A parent queue must be checked before its children."""
        if queue in self._path:
            return queue != self._reclaimer.queue
        parent = self._shares[queue].parent
        if parent and parent not in self._path:
            return queue not in self.refusals
        if queue not in self.asked:
            self.asked[queue] = keeps_victim(self._shares, self._reclaimer, queue, self._options)
        return self.asked[queue].allowed and queue not in self.refusals


def candidates(
    works: Iterable[Work], shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions
) -> dict[str, ReclaimResult]:
    """Return, for every other queue with evictable pods, whether the job may reclaim resources from that queue."""
    queues = dict.fromkeys(each.job.queue for each in works if can_give(each) and each.job.queue in shares)
    return {name: keeps_victim(shares, reclaimer, name, options) for name in queues if name != reclaimer.queue}


def _drop_unneeded_victims(trial: Trial, shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> None:
    """Remove the victims that the job does not need, unless the reclaim rules reject the smaller set of victims."""
    before = trial.taken
    trial.spare()
    if len(trial.taken) < len(before) and not decide_reclaim(shares, reclaimer, grouped(trial.taken), options).allowed:
        kept = set(map(id, trial.taken))
        for piece in before:
            if id(piece) not in kept:
                trial.take(piece)


def grouped(pieces: Sequence[VictimPiece]) -> list[Victims]:
    """Group victims by queue, in the order of each queue's first victim."""
    groups: dict[str, list[ResourceQuantities]] = {}
    for piece in pieces:
        groups.setdefault(piece.job.queue, []).append(piece.resources)
    return [Victims(name, tuple(resources)) for name, resources in groups.items()]

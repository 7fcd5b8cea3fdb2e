"""What the rules of reclaim let other queues give to a waiting job, and what it would still lack: the reasons behind a "no".

Victims go one after the other, from the end of the scheduler's order, until the job fits: limits on every level hold without
them, and nodes have room. Those that turn out not to be needed stay. Which victims the scheduler picks: `solver`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from agent.model.queue import ZERO, QueueShares, ResourceQuantities
from agent.queues.rules.capacity import CapacityAnswer, job_over_capacity
from agent.queues.rules.derivation import QueueStep
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.quantities import minus, plus, summed
from agent.queues.rules.reclaim import Reclaimer, ReclaimResult, ReclaimScenario, Victims, can_reclaim, keeps_victim
from agent.queues.rules.reclaim_decision import ReclaimDecision, decide_reclaim
from agent.queues.rules.tree import ancestry
from agent.queues.scheduler.gang import place
from agent.queues.scheduler.jobs import Job
from agent.queues.scheduler.room import JobPod, Room
from agent.queues.scheduler.turns import Turns, Work


@dataclass(frozen=True, slots=True)
class VictimPiece:
    """A piece of a running job: an elastic pod, or the core of a gang."""

    job: Job
    resources: ResourceQuantities
    pods: tuple[JobPod, ...] = ()

    @classmethod
    def of(cls, job: Job, pods: tuple[JobPod, ...]) -> VictimPiece:
        """These pods of a job."""
        return cls(job, summed(pod.amounts for pod in pods), pods)


@dataclass(frozen=True, slots=True)
class ReclaimProposal:
    """What reclaim could do for a job."""

    reclaimer: Reclaimer
    candidates: Mapping[str, ReclaimResult]  # the filter's answer for every queue that was asked
    pieces: tuple[VictimPiece, ...]  # the victims proposed, in order
    lacking: ResourceQuantities  # what would still be missing after all of them (0 where it is enough)
    decision: ReclaimDecision  # on exactly these victims
    nodes: tuple[str, ...] | None = None  # where the pods go, one for each; None: the job does not fit
    capacity: CapacityAnswer | None = None  # the limits and quotas on its queues, without the victims
    refusals: Mapping[str, QueueStep] = field(default_factory=dict)  # why a queue gives no more

    @property
    def possible(self) -> bool:
        """Whether the job would start."""
        return self.decision.allowed and self.nodes is not None


class Trial:
    """The cluster without some victims, to see whether a job fits."""

    def __init__(self, work: Work, shares: QueueShares, room: Room, options: QueueOptions) -> None:
        self.pods = work.next_pods()
        self.request = summed(pod.amounts for pod in self.pods)
        self.taken: list[VictimPiece] = []
        self._is_bounded: bool | None = None  # whether a limit or a quota stops the job now; None: to be found out
        self._bounded = summed(pod.bounded or pod.amounts for pod in self.pods)
        self._work, self._options = work, options
        self._all_shares, self._room = shares, room.copy()
        self._shares = {share.queue.name: share for share in ancestry(shares, work.job.queue)}  # all that bound the job

    def capacity(self) -> CapacityAnswer:
        """Whether the limits and quotas of the job's queues let it start."""
        queue, preemptible = self._work.job.queue, self._work.preemptible
        return job_over_capacity(self._shares, queue, self._bounded, preemptible=preemptible, options=self._options)

    def nodes(self) -> tuple[str, ...] | None:
        """Where the job's pods would go; None where they do not fit, or a bound forbids them."""
        if not self.capacity().schedulable:
            return None
        placed = place(self._work.job.gang, self._room, self.pods, self._work.held)
        for pod, node in zip(self.pods, placed or (), strict=False):
            self._room.give_back(pod._replace(node=node))
        return placed

    def lacking(self) -> ResourceQuantities:
        """What is missing on the node that lacks least."""
        return self._room.shortage(self.pods)

    def may_help(self, pods: Iterable[JobPod]) -> bool:
        """Whether the job could need what one of these pods holds: it lacks that on the pod's node, or a bound stops it."""
        if self._is_bounded is None:
            self._is_bounded = not self.capacity().schedulable
        return self._is_bounded or any(self._room.lacks(self.request, pod) for pod in pods)

    def could_use(self, victim: Work) -> bool:
        """The same of all pods of a job."""
        return self.may_help(victim.held)

    def take(self, piece: VictimPiece) -> None:
        """Without this victim too."""
        self.taken.append(piece)
        self._move(piece, -1)

    def spare(self) -> None:
        """Put back the victims that the job does not need, the most important first; a gang before what is beyond it."""
        needed: set[str] = set()
        kept: list[VictimPiece] = []
        for piece in reversed(self.taken):
            if piece.job.name not in needed:
                self._move(piece, 1)
                if self.nodes() is not None:
                    continue
                self._move(piece, -1)
                needed.add(piece.job.name)
            kept.append(piece)
        self.taken = kept[::-1]

    def _move(self, piece: VictimPiece, sign: int) -> None:
        self._is_bounded = None
        for above in ancestry(self._all_shares, piece.job.queue):
            if (share := self._shares.get(above.queue.name)) is not None:
                held = (plus if sign > 0 else minus)(share.allocated, piece.resources)
                self._shares[above.queue.name] = replace(share, allocated=held)
        for pod in piece.pods:
            if sign < 0:
                self._room.give_back(pod)
            elif pod.node is not None:
                self._room.take(pod, pod.node)


def may_stop(victim: Job, reclaimer_queue: str, shares: QueueShares, now: float, options: QueueOptions) -> bool:
    """Whether a running job has run for its minimum runtime. Before that, others take only what it has beyond its minimum.

    In the job's own queue the nearest value counts, from the queue up to the root. For other queues the search begins below the
    lowest common ancestor, so a team's value protects it from its siblings. Source: KAI-Scheduler plugin minruntime.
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
    """The running jobs that can give something, first to go first."""
    return Turns(filter(can_give, works), shares, total, options, last_first=True)


def can_give(work: Work) -> bool:
    """Whether something of a job can be taken."""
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
    """Victims of other queues for a waiting job. A queue whose next piece no strategy allows gives no more.

    order: that of all victims.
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
            if (refusal := scenario.add(Victims(queue, (piece.resources,)))) is not None:
                givers.refusals[queue] = refusal
                turns.done()
                continue
            trial.take(piece)
            nodes = trial.nodes()
            turns.done(victim.without(pods), piece.resources)
        if nodes is not None:
            _spare(trial, shares, reclaimer, options)
            nodes = trial.nodes()
    decision = decide_reclaim(shares, reclaimer, grouped(trial.taken), options)
    lacking = ZERO if nodes is not None else trial.lacking()
    return ReclaimProposal(
        reclaimer, givers.asked, tuple(trial.taken), lacking, decision, nodes, trial.capacity(), givers.refusals
    )


class Givers:
    """Which queues may give something to a reclaimer. All queues below a sibling of its own or of one above have one answer."""

    def __init__(self, shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> None:
        self.asked: dict[str, ReclaimResult] = {}
        self.refusals: dict[str, QueueStep] = {}  # why a queue gives no more
        self._shares, self._reclaimer, self._options = shares, reclaimer, options
        self._path = {share.queue.name for share in ancestry(shares, reclaimer.queue)}

    def includes(self, queue: str) -> bool:
        """Whether a queue and all above it may give."""
        path = ancestry(self._shares, queue)
        return bool(path) and all(self.may_give(share.queue.name) for share in reversed(path))

    def may_give(self, queue: str) -> bool:
        """Ask for a queue, parents before children."""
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
    """The filter's answer for every queue with victims, in the order of `works`."""
    queues = dict.fromkeys(each.job.queue for each in works if can_give(each) and each.job.queue in shares)
    return {name: keeps_victim(shares, reclaimer, name, options) for name in queues if name != reclaimer.queue}


def _spare(trial: Trial, shares: QueueShares, reclaimer: Reclaimer, options: QueueOptions) -> None:
    """Fewer victims, if the scenario is still valid with them."""
    before = trial.taken
    trial.spare()
    if len(trial.taken) < len(before) and not decide_reclaim(shares, reclaimer, grouped(trial.taken), options).allowed:
        kept = set(map(id, trial.taken))
        for piece in before:
            if id(piece) not in kept:
                trial.take(piece)


def grouped(pieces: Sequence[VictimPiece]) -> list[Victims]:
    """The pieces by queue, queues in the order of their first piece."""
    groups: dict[str, list[ResourceQuantities]] = {}
    for piece in pieces:
        groups.setdefault(piece.job.queue, []).append(piece.resources)
    return [Victims(name, tuple(resources)) for name, resources in groups.items()]

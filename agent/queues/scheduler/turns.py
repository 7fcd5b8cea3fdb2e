"""Whose turn it is: from the root down the queue that is served first, and in it the job that comes first.

A job comes before others by its priority, then if it lacks its minimum, before one that has just that, before one that has more,
then by age, then by name. Victims are taken from the end of the same order. Source: KAI-Scheduler
pkg/scheduler/actions/utils/job_order_by_queue.go.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from copy import copy
from heapq import heapify, heappop, heappush

from agent.model.queue import ZERO, QueueShare, QueueShares, ResourceQuantities
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.order import Contender, Standing, comes_first, standing
from agent.queues.rules.quantities import plus, summed
from agent.queues.rules.tree import ancestry
from agent.queues.scheduler.gang import beyond_minimum, next_elastic, next_surplus, next_to_go, next_to_start
from agent.queues.scheduler.jobs import Job
from agent.queues.scheduler.room import JobPod


class Work:
    """A job while the scheduler decides about it. Changes in place. Pods that are being deleted belong to it no more."""

    __slots__ = ("_first", "evicted", "held", "job", "promised", "waiting")

    def __init__(self, job: Job) -> None:
        self.job = job
        self.held = [pod for pod in job.pods if pod.node is not None and not pod.leaving]
        self.waiting = [pod for pod in job.pods if pod.node is None and not pod.leaving]
        self.evicted: tuple[JobPod, ...] = ()  # in this cycle; they wait from the next one on
        self.promised: tuple[str, ...] = ()  # pods of `held` that start once others have left their room
        self._first: Sequence[JobPod] = ()

    def first(self, count: int) -> Work:
        """The job as if only so many of its next pods had to start."""
        part = copy(self)
        part._first = self.next_pods()[:count]
        return part

    def unplaced(self, names: Container[str]) -> Work:
        """The job as if these running pods waited."""
        other = copy(self)
        other.held = [pod for pod in self.held if pod.name not in names]
        other.waiting = [*(pod.unplaced() for pod in self.held if pod.name in names), *self.waiting]
        return other

    def allocated(self) -> ResourceQuantities:
        """What its pods hold that have started."""
        promised = set(self.promised)
        return summed(pod.amounts for pod in self.held if pod.name not in promised)

    def next_pods(self) -> Sequence[JobPod]:
        """The pods that start next: all that the minimum lacks, else one. Empty where none waits, or too few are there."""
        if self._first:
            return self._first
        gang = self.job.gang
        if not gang.parts and gang.least <= 1:
            return self.waiting[:1]
        return next_to_start(gang, self.held, self.waiting) if self.waiting else ()

    @property
    def preemptible(self) -> bool:
        """Whether the pods that start next can be preempted later."""
        if not self.job.semi_preemptible:
            return self.job.preemptible
        pods = self.next_pods()
        return not {pod.name for pod in pods} & {pod.name for pod in self.job.core([*self.held, *pods])}

    def next_piece(self, *, whole: bool = True) -> tuple[JobPod, ...]:
        """What is taken of it next: a pod beyond the minimum, else all that is left. Empty where nothing can be taken.

        whole: False leaves the minimum alone.
        """
        if self.job.semi_preemptible:
            return next_elastic(self.job.gang, self.held)
        if not self.job.preemptible or not self.held:
            return ()
        return next_to_go(self.job.gang, self.held) if whole else next_surplus(self.job.gang, self.held)

    def is_on(self, node: str) -> bool:
        """Whether one of its pods runs there."""
        return any(pod.node == node for pod in self.held)

    def next_piece_on(self, node: str, *, whole: bool = True) -> tuple[JobPod, ...]:
        """What is taken of it next to make room on a node: a pod there beyond the minimum, else as `next_piece`."""
        if not self.next_piece(whole=False):
            return self.next_piece(whole=whole)
        there = next((pod for pod in reversed(self.held) if pod.node == node), None)
        core = self.job.core(self.held)
        return () if there is None or there in core else (there,)

    def without(self, pods: Iterable[JobPod]) -> Work | None:
        """What is left of a victim when these pods are gone; None where nothing runs any more."""
        left, gone = copy(self), {pod.name for pod in pods}
        left.held = [pod for pod in self.held if pod.name not in gone]
        return left if left.held else None

    def now(self) -> Job:
        """The job as it is now."""
        return self.job.with_pods(
            (*self.held, *(pod for pod in self.job.pods if pod.leaving), *self.evicted, *self.waiting)
        )

    def rank(self) -> tuple[int, int, int, str]:
        """The smallest comes first in its queue."""
        job = self.job
        return -job.priority, beyond_minimum(job.gang, self.held), job.created, job.name


class _JobTurn:
    __slots__ = ("last_first", "rank", "version", "work")

    def __init__(self, work: Work, version: int, *, last_first: bool) -> None:
        self.work, self.rank, self.version, self.last_first = work, work.rank(), version, last_first

    def __lt__(self, other: _JobTurn) -> bool:
        return other.rank < self.rank if self.last_first else self.rank < other.rank


class _QueueTurn:
    __slots__ = ("name", "standing", "turns", "version")

    def __init__(self, name: str, standing: Standing, version: int, turns: Turns) -> None:
        self.name, self.standing, self.version, self.turns = name, standing, version, turns

    def __lt__(self, other: _QueueTurn) -> bool:
        return self.turns.precedes(self.standing, other.standing)


class Turns:
    """Gives one job after the other. last_first: the order of victims.

    Heaps, in which an entry counts while its version is the newest of its queue or job. So a change costs what lies on the way to
    the root, and a `fork` copies the heaps that it touches.
    """

    def __init__(
        self,
        works: Iterable[Work],
        shares: QueueShares,
        total: ResourceQuantities,
        options: QueueOptions,
        *,
        last_first: bool = False,
        enters: Callable[[QueueShare, ResourceQuantities], bool] | None = None,
    ) -> None:
        """enters: whether a job may reclaim by steady shares, which puts its queue before others."""
        self._shares, self._total, self._options, self._last_first = shares, total, options, last_first
        self._enters = enters
        self._base: Turns | None = None
        self._jobs: dict[str, list[_JobTurn]] = {}  # by queue
        self._queues: dict[str, list[_QueueTurn]] = {}  # by parent
        self._versions: dict[tuple[str, str], int] = {}  # of queues and jobs
        self._taken: dict[str, ResourceQuantities] = {}  # by queue, what its victims so far held
        self._counts: Callable[[str], bool] | None = None
        self._outdated = 0  # about how many entries of queues count no more
        self._path: list[str] = []  # to the queue of the job that was given last, leaf to root
        for work in works:
            if work.job.queue in shares:
                self._jobs.setdefault(work.job.queue, []).append(_JobTurn(work, 0, last_first=last_first))
        for jobs in self._jobs.values():
            heapify(jobs)
        paths = [[share.queue.name for share in ancestry(shares, name)] for name in self._jobs]
        depth = {name: len(path) - place for path in paths for place, name in enumerate(path)}
        for name in sorted(depth, key=lambda each: -depth[each]):  # children before parents
            heapify(self._queues.get(name, []))
            self._queues.setdefault(shares[name].parent, []).append(_QueueTurn(name, self._standing(name), 0, self))
        heapify(self._queues.get("", []))

    def fork(self, counts: Callable[[str], bool] | None = None, beside: str = "") -> Turns:
        """The same order, to try something.

        counts: whether a queue has turns. One that has none loses its place, with all queues below it. beside: a queue of whose
        ancestors only some children count.
        """
        fork = Turns((), self._shares, self._total, self._options, last_first=self._last_first)
        fork._base, fork._counts = self, counts or self._counts
        if self._base is None and self._outdated > len(self._versions) / 4:
            self._clean()
        fork._compare([share.queue.name for share in ancestry(self._shares, beside)])
        return fork

    def _clean(self) -> None:
        """Drop the entries that count no more, which each fork would have to pass over."""
        self._outdated = 0
        for turns in self._queues.values():
            turns[:] = [each for each in turns if each.version == self._version("queue", each.name)]
            heapify(turns)

    def precedes(self, left: Standing, right: Standing) -> bool:
        """Whether the left queue has its turn first."""
        if self._last_first:
            left, right = right, left
        return comes_first(left, right, self._options)

    def next(self, useful: Callable[[Work], bool] | None = None) -> Work | None:
        """The job whose turn it is; None at the end. `done` is to be called before the next one.

        useful: whether a job has a turn.
        """
        while True:
            parent, self._path = "", []
            while (turns := self._queues_of(parent)) and self._current(turns):
                parent = heappop(turns).name
                self._path.insert(0, parent)
            if not self._path:
                return None
            jobs = self._jobs_of(parent)
            while jobs and useful is not None and not useful(jobs[0].work):
                heappop(jobs)
                jobs = self._jobs_of(parent)
            if jobs:
                work = heappop(jobs).work
                self._renew("job", work.job.name)  # entries of it that are older count no more
                return work
            self.done()

    def done(self, again: Work | None = None, taken: ResourceQuantities | None = None) -> None:
        """The job has had its turn. again: it comes back into the order. taken: of a victim, what was taken."""
        if taken is not None:
            self._taken[self._path[0]] = plus(self._taken.get(self._path[0], ZERO), taken)
        if again is not None:
            self._put(again)
        self._compare(self._path)

    def changed(self, work: Work, *, belongs: bool) -> None:
        """A job and the shares of its queues are others now. belongs: it has a place in this order."""
        if work.job.queue in self._shares:
            self._renew("job", work.job.name)
            if belongs:
                self._put(work)
            self._compare([share.queue.name for share in ancestry(self._shares, work.job.queue)])

    def _put(self, work: Work) -> None:
        version = self._version("job", work.job.name)
        jobs = self._jobs_of(work.job.queue)
        heappush(jobs, _JobTurn(work, version, last_first=self._last_first))

    def _compare(self, path: Sequence[str]) -> None:
        """Give the queues of a path the places that they have now. path: leaf to root."""
        for name in path:
            version = self._renew("queue", name)
            self._outdated += 1
            if self._jobs_of(name) or self._current(self._queues_of(name)):
                turn = _QueueTurn(name, self._standing(name), version, self)
                heappush(self._queues_of(self._shares[name].parent), turn)

    def _version(self, kind: str, name: str) -> int:
        found = self._versions.get((kind, name))
        if found is None:
            return 0 if self._base is None else self._base._version(kind, name)
        return found

    def _renew(self, kind: str, name: str) -> int:
        version = self._versions[kind, name] = self._version(kind, name) + 1
        return version

    def _jobs_of(self, queue: str) -> list[_JobTurn]:
        """The jobs of a queue, the first of which is a current one."""
        jobs = self._jobs.get(queue)
        if jobs is None:
            jobs = self._jobs[queue] = [] if self._base is None else list(self._base._jobs_of(queue))
        while jobs and jobs[0].version != self._version("job", jobs[0].work.job.name):
            heappop(jobs)
        return jobs

    def _queues_of(self, parent: str) -> list[_QueueTurn]:
        turns = self._queues.get(parent)
        if turns is None:
            turns = self._queues[parent] = [] if self._base is None else list(self._base._queues_of(parent))
        return turns

    def _current(self, turns: list[_QueueTurn]) -> bool:
        """Whether a queue has a turn; entries that count no more are dropped."""
        while turns and (
            turns[0].version != self._version("queue", turns[0].name)
            or (self._counts is not None and not self._counts(turns[0].name))
        ):
            heappop(turns)
        return bool(turns)

    def _standing(self, name: str) -> Standing:
        share, leaf = self._shares[name], name
        while not self._jobs_of(leaf):
            if not self._current(below := self._queues_of(leaf)):
                return standing(Contender(share), self._total, self._options)
            leaf = below[0].name
        if self._last_first:  # a queue stands as it would without its next victim
            victims = self._taken.get(leaf, ZERO), self._jobs_of(leaf)[0].work.allocated()
            return standing(Contender(share, ZERO, victims), self._total, self._options)
        job = summed(pod.amounts for pod in self._jobs_of(leaf)[0].work.next_pods())
        found = standing(Contender(share, job), self._total, self._options)
        if self._enters is None or not job.gpu:
            return found
        return found._replace(enters=self._enters(self._shares[leaf], job))

"""The scheduling order of jobs: descend from the root into the first queue at each level, then take its first job.

Within a queue, jobs are ordered by priority, then by whether they are below, at or above their minimum size, then by
age, then by name. Victims are selected in the reverse order.
Source: KAI-Scheduler pkg/scheduler/actions/utils/job_order_by_queue.go.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from copy import copy
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.order import Contender, Standing, comes_first, standing
from pinfold.parts.queues.rules.quantities import plus, summed
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.simulator.gang import beyond_minimum, next_elastic, next_surplus, next_to_go, next_to_start
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.room import JobPod
from pinfold.parts.queues.values import ZERO, QueueShare, QueueShares, ResourceQuantities


class Work:
    """The mutable state of a job during scheduling. Terminating pods are excluded."""

    __slots__ = ("_first", "evicted", "held", "job", "promised", "waiting")

    def __init__(self, job: Job) -> None:
        self.job = job
        self.held = [pod for pod in job.pods if pod.node is not None and not pod.leaving]
        self.waiting = [pod for pod in job.pods if pod.node is None and not pod.leaving]
        self.evicted: tuple[JobPod, ...] = ()  # evicted in this cycle; pending again from the next one
        self.promised: tuple[str, ...] = ()  # pods in `held` that start once terminating pods have exited
        self._first: Sequence[JobPod] = ()

    def __copy__(self) -> Work:
        other = object.__new__(Work)
        other.job, other.held, other.waiting = self.job, self.held, self.waiting
        other.evicted, other.promised, other._first = self.evicted, self.promised, self._first
        return other

    def first(self, count: int) -> Work:
        """Return a copy of the job that starts only the first `count` of its next pending pods."""
        part = copy(self)
        part._first = self.next_pods()[:count]
        return part

    def unplaced(self, names: Container[str]) -> Work:
        """Return a copy of the job in which the named running pods are set back to pending."""
        other = copy(self)
        other.held = [pod for pod in self.held if pod.name not in names]
        other.waiting = [*(pod.unplaced() for pod in self.held if pod.name in names), *self.waiting]
        return other

    def allocated(self) -> ResourceQuantities:
        """Return the resources of the job's pods that have actually started."""
        if len(self.held) == 1 and not self.promised:
            return self.held[0].amounts
        promised = set(self.promised)
        return summed(pod.amounts for pod in self.held if pod.name not in promised)

    def next_pods(self) -> Sequence[JobPod]:
        """Return the pods that start next: enough to reach the job's minimum size, or one pod once that size is reached.

        The result is empty if too few pods are pending.
        """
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
        """Return the job's next pods to evict, or an empty tuple if none can be evicted.

        Pods above the gang's minimum size are evicted first. The remaining pods are then evicted together.

        whole: whether the pods within the gang's minimum size may be evicted.
        """
        if self.job.semi_preemptible:
            return next_elastic(self.job.gang, self.held)
        if not self.job.preemptible or not self.held:
            return ()
        return next_to_go(self.job.gang, self.held) if whole else next_surplus(self.job.gang, self.held)

    def is_on(self, node: str) -> bool:
        """Return whether any of the job's pods is running on the node."""
        return any(pod.node == node for pod in self.held)

    def without(self, pods: Iterable[JobPod]) -> Work | None:
        """Return a copy of the job without these running pods, or None if no running pods remain."""
        gone = {pod.name for pod in pods}
        if not (held := [pod for pod in self.held if pod.name not in gone]):
            return None
        left = copy(self)
        left.held = held
        return left

    def now(self) -> Job:
        """Return a Job that reflects which pods are currently running, terminating and pending."""
        return self.job.with_pods(
            (*self.held, *(pod for pod in self.job.pods if pod.leaving), *self.evicted, *self.waiting)
        )

    def rank(self) -> tuple[int, int, int, str]:
        """Return the job's sort key within its queue; the smallest key is scheduled first."""
        job = self.job
        return -job.priority, beyond_minimum(job.gang, self.held), job.created, job.name


class _JobHeapEntry:
    __slots__ = ("last_first", "rank", "version", "work")

    def __init__(self, work: Work, version: int, *, last_first: bool) -> None:
        self.work, self.rank, self.version, self.last_first = work, work.rank(), version, last_first

    def __lt__(self, other: _JobHeapEntry) -> bool:
        return other.rank < self.rank if self.last_first else self.rank < other.rank


class _OrderRules(NamedTuple):
    total: ResourceQuantities
    options: QueueOptions
    last_first: bool


class _QueueHeapEntry:
    """A queue in its parent's heap. Its sort key is computed for the first comparison, which an only child never has."""

    __slots__ = ("_contender", "_enters", "_rules", "_standing", "name", "version")

    def __init__(self, contender: Contender, enters: bool | None, version: int, rules: _OrderRules) -> None:
        self.name, self.version = contender.share.queue.name, version
        self._contender, self._enters, self._rules = contender, enters, rules
        self._standing: Standing | None = None

    def _compute_standing(self) -> Standing:
        found = standing(self._contender, self._rules.total, self._rules.options)
        self._standing = found if self._enters is None else found._replace(enters=self._enters)
        return self._standing

    def __lt__(self, other: _QueueHeapEntry) -> bool:
        left, right = self._standing or self._compute_standing(), other._standing or other._compute_standing()
        if self._rules.last_first:
            left, right = right, left
        return comes_first(left, right, self._rules.options)


class Turns:
    """A priority queue of jobs in scheduling order, or in eviction order if `last_first` is set.

    Each scheduler queue has its own heaps, so an update touches only that queue and its ancestors. Outdated heap
    entries are detected by a version number and deleted lazily.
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
        """Sort these jobs into scheduling order, or into eviction order if `last_first` is set.

        enters: a function that returns whether a job may reclaim GPUs under `steadyFairShareReclaim`. The queue of
            such a job is ordered ahead of other queues.
        """
        self._shares, self._rules = shares, _OrderRules(total, options, last_first)
        self._enters = enters
        self._base: Turns | None = None
        self._jobs: dict[str, list[_JobHeapEntry]] = {}  # by queue
        self._queues: dict[str, list[_QueueHeapEntry]] = {}  # by parent
        self._versions: dict[tuple[str, str], int] = {}  # by queue and by job
        self._taken: dict[str, ResourceQuantities] = {}  # the resources of the victims so far, by queue
        self._counts: Callable[[str], bool] | None = None
        self._outdated = 0  # the approximate number of outdated queue entries
        self._path: list[str] = []  # the queues of the most recently returned job, from leaf to root
        for work in works:
            if work.job.queue in shares:
                self._jobs.setdefault(work.job.queue, []).append(_JobHeapEntry(work, 0, last_first=last_first))
        for jobs in self._jobs.values():
            heapify(jobs)
        paths = [[share.queue.name for share in ancestry(shares, name)] for name in self._jobs]
        depth = {name: len(path) - place for path in paths for place, name in enumerate(path)}
        for name in sorted(depth, key=lambda each: -depth[each]):  # children before parents
            heapify(self._queues.get(name, []))
            self._queues.setdefault(shares[name].parent, []).append(self._build_queue_entry(name, 0))
        heapify(self._queues.get("", []))

    def fork(self, counts: Callable[[str], bool] | None = None, beside: str = "") -> Turns:
        """Return a copy-on-write copy of this job order, which a search can consume without changing the original.

        counts: a function that returns whether to include a queue. Excluding a queue also excludes its descendants.
        beside: the name of a queue whose ancestors must be sorted again, because some of their children are excluded.
        """
        total, options, last_first = self._rules
        fork = Turns((), self._shares, total, options, last_first=last_first)
        fork._base, fork._counts = self, counts or self._counts
        if self._base is None and self._outdated > len(self._versions) / 4:
            self._drop_outdated_entries()
        fork._reinsert_queues([share.queue.name for share in ancestry(self._shares, beside)])
        return fork

    def _drop_outdated_entries(self) -> None:
        """Remove outdated entries from the queue heaps, so that copies made by `fork` need not skip them."""
        self._outdated = 0
        for turns in self._queues.values():
            turns[:] = [each for each in turns if each.version == self._get_entry_version("queue", each.name)]
            heapify(turns)

    def next(self, useful: Callable[[Work], bool] | None = None) -> Work | None:
        """Remove and return the next job, or None if no jobs remain. Call `done` before calling this method again.

        useful: a filter function. Jobs for which it returns False are skipped.
        """
        while True:
            parent, self._path = "", []
            while (turns := self._get_child_queue_heap(parent)) and self._has_valid_entry(turns):
                parent = heappop(turns).name
                self._path.insert(0, parent)
            if not self._path:
                return None
            jobs = self._get_job_heap(parent)
            while jobs and useful is not None and not useful(jobs[0].work):
                heappop(jobs)
                jobs = self._get_job_heap(parent)
            if jobs:
                work = heappop(jobs).work
                self._increment_entry_version("job", work.job.name)  # invalidates the job's older entries
                return work
            self.done()

    def done(self, again: Work | None = None, taken: ResourceQuantities | None = None) -> None:
        """Finish processing the job that `next` returned, and reorder its queues.

        again: the job to put back into the order, or None to drop it.
        taken: the resources evicted from the job, if it was a victim.
        """
        if taken is not None:
            self._taken[self._path[0]] = plus(self._taken.get(self._path[0], ZERO), taken)
        if again is not None:
            self._push_job(again)
        self._reinsert_queues(self._path)

    def changed(self, work: Work, *, belongs: bool) -> None:
        """Reorder a job and its queues after the job's pods and the queues' allocations have changed.

        belongs: whether the job stays in the order. If False, the job is removed.
        """
        if work.job.queue in self._shares:
            self._increment_entry_version("job", work.job.name)
            if belongs:
                self._push_job(work)
            self._reinsert_queues([share.queue.name for share in ancestry(self._shares, work.job.queue)])

    def _push_job(self, work: Work) -> None:
        version = self._get_entry_version("job", work.job.name)
        jobs = self._get_job_heap(work.job.queue)
        heappush(jobs, _JobHeapEntry(work, version, last_first=self._rules.last_first))

    def _reinsert_queues(self, path: Sequence[str]) -> None:
        """Reinsert the queues of a leaf-to-root path with updated sort keys."""
        for name in path:
            version = self._increment_entry_version("queue", name)
            self._outdated += 1
            if self._get_job_heap(name) or self._has_valid_entry(self._get_child_queue_heap(name)):
                turn = self._build_queue_entry(name, version)
                heappush(self._get_child_queue_heap(self._shares[name].parent), turn)

    def _get_entry_version(self, entry_kind: str, name: str) -> int:
        found = self._versions.get((entry_kind, name))
        if found is None:
            return 0 if self._base is None else self._base._get_entry_version(entry_kind, name)
        return found

    def _increment_entry_version(self, entry_kind: str, name: str) -> int:
        version = self._versions[entry_kind, name] = self._get_entry_version(entry_kind, name) + 1
        return version

    def _get_job_heap(self, queue: str) -> list[_JobHeapEntry]:
        """Return the job heap of a queue, after dropping outdated entries from its top."""
        jobs = self._jobs.get(queue)
        if jobs is None:
            jobs = self._jobs[queue] = [] if self._base is None else list(self._base._get_job_heap(queue))
        while jobs and jobs[0].version != self._get_entry_version("job", jobs[0].work.job.name):
            heappop(jobs)
        return jobs

    def _get_child_queue_heap(self, parent_queue: str) -> list[_QueueHeapEntry]:
        turns = self._queues.get(parent_queue)
        if turns is None:
            turns = self._queues[parent_queue] = (
                [] if self._base is None else list(self._base._get_child_queue_heap(parent_queue))
            )
        return turns

    def _has_valid_entry(self, queue_heap: list[_QueueHeapEntry]) -> bool:
        """Drop outdated and excluded entries from the top of a queue heap, and return whether any entry remains."""
        while queue_heap and (
            queue_heap[0].version != self._get_entry_version("queue", queue_heap[0].name)
            or (self._counts is not None and not self._counts(queue_heap[0].name))
        ):
            heappop(queue_heap)
        return bool(queue_heap)

    def _build_queue_entry(self, queue_name: str, version: int) -> _QueueHeapEntry:
        share, leaf = self._shares[queue_name], queue_name
        while not (jobs := self._get_job_heap(leaf)):
            if not self._has_valid_entry(below := self._get_child_queue_heap(leaf)):
                return _QueueHeapEntry(Contender(share), None, version, self._rules)
            leaf = below[0].name
        if self._rules.last_first:  # rank a queue as if its next victim were already evicted
            victims = self._taken.get(leaf, ZERO), jobs[0].work.allocated()
            return _QueueHeapEntry(Contender(share, ZERO, victims), None, version, self._rules)
        job = summed(pod.amounts for pod in jobs[0].work.next_pods())
        enters = self._enters(self._shares[leaf], job) if self._enters is not None and job.gpu else None
        return _QueueHeapEntry(Contender(share, job), enters, version, self._rules)

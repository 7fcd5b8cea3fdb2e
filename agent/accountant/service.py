"""The accountant that threads share: one lock, one clock, and what must be on disk before a resize is answered.

The lock is held briefly, except for the first list and a change of KAI's settings, which charge all pods.
Decoding, comparing, writing, fair shares and pages happen outside it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

from agent.accountant.store import SLOW_SECONDS, AccountantStore, Kept, LedgerJournal, StoreError
from agent.bounded_calls import BoundedCalls
from agent.formats.queue_objects import QueueObjects
from agent.log import say
from agent.model.pod import Pod
from agent.model.queue import ResourceQuantities
from agent.queues.accounting.accountant import Accountant, AccountantOptions
from agent.queues.accounting.known_objects import PodChanges, compare, in_steps
from agent.queues.accounting.ledger import Reservation
from agent.queues.accounting.node_report import NodeReport
from agent.queues.accounting.resize_check import Unready, decide, is_known, refuse_growth
from agent.queues.accounting.sources import Taken
from agent.queues.accounting.view import AccountantView, capture, captured_jobs, jobs_of_capture, view_of
from agent.queues.rules.resize_admission import ResizeAnswer
from agent.queues.rules.workloads import uid_of
from agent.queues.scheduler.jobs import Job
from agent.queues.scheduler.shards import Part

log = logging.getLogger(__name__)

Clock = Callable[[], float]
_STEP = 50  # pods or pod groups that are applied under one hold of the lock
_YIELD_SECONDS = 0.0001  # Python's locks are not fair: without a pause the next step would overtake a waiting review


@dataclass(frozen=True, slots=True)
class ReviewResult:
    """What was decided about a resize."""

    answer: ResizeAnswer
    unready: Unready | None  # why the answer may be another one once more is known


class AccountantService:
    """clock: Unix seconds, since reservations outlive a restart. store: None keeps nothing.

    total: what there is to divide, instead of what the nodes have.
    """

    def __init__(
        self,
        options: AccountantOptions,
        clock: Clock,
        store: AccountantStore | None = None,
        total: ResourceQuantities | None = None,
    ) -> None:
        self._clock = clock
        self._store = store
        self._total = total
        self._lock = threading.Lock()
        self._taking = threading.Lock()  # objects are read one after another
        self._accountant = Accountant(options, clock())
        self._keeping = threading.Lock()
        self._calls = BoundedCalls(SLOW_SECONDS)  # a disk that hangs must not take the threads that answer
        self._changes = 0
        self._viewing = threading.Lock()
        self._views: dict[str | None, tuple[int, AccountantView]] = {}  # by the shard that was asked for
        self._journal: LedgerJournal | None = None
        self._report_problem = ""  # why a node's report could not be kept
        self._unsaved: dict[str, None] = {}  # nodes whose file is outdated, least recently tried first
        if store is not None:
            self._resume(store)

    @property
    def options(self) -> AccountantOptions:
        """What it was started with."""
        return self._accountant.options

    @property
    def store_problem(self) -> str:
        """Why something cannot be stored; "" while all is well."""
        return (self._journal.problem if self._journal is not None else "") or self._report_problem

    @property
    def has_objects(self) -> bool:
        """Whether queues and pod groups were read ever."""
        return self._accountant.has_objects

    def close(self) -> None:
        """Write what is still to be written. Nothing is reserved any more after it."""
        if self._journal is not None:
            self._journal.stop()

    def _resume(self, store: AccountantStore) -> None:
        now = self._clock()
        if self.options.ledger is not None:
            self._accountant.ledger, kept = store.load_ledger()
            if kept is not Kept.WHOLE:
                self._accountant.rebuild_ledger(now)
            self._accountant.ledger_watch.unreadable_at = now - store.seconds_since_loss()
            if kept is Kept.NONE:
                self._accountant.ledger_watch.begin_empty()
            self._journal = LedgerJournal(store)
            self._journal.start()
        for report in store.load_reports():  # which may end a reservation
            self._accountant.resume(report, now)

    def take_over(self) -> bool:
        """Another replica has answered until now, and this one does from here on: a Lease has come to it.

        Whatever the API server's pods ask for beyond what reports show is reserved anew. False: those pods are not known, and
        growth cannot be judged until they are or every reservation has ended.
        """
        with self._lock:
            done = self._accountant.rebuild_ledger(self._clock())
            self._changed()
        return done

    def inherit(self, reservations: Mapping[str, Reservation]) -> None:
        """Add the reservations of the previous Lease holder."""
        with self._lock:
            self._accountant.ledger_watch.inherit(reservations, self._clock())
            self._changed()

    def complete_reservations(self) -> Mapping[str, Reservation] | None:
        """Return all reservations; None if some may have been lost."""
        with self._lock:
            lost = self._accountant.ledger_watch.is_lost(self._clock())
            return None if lost else self._accountant.ledger.reservations

    def can_answer(self) -> bool:
        """Return whether the objects are current and reservations can be stored. Never blocks."""
        in_sync = self._accountant.objects_seen is not None and not self._accountant.is_outdated(self._clock())
        return in_sync and not self.store_problem

    def is_known(self, pod: Pod) -> bool:
        """Return whether the API server has this pod."""
        with self._lock:
            return is_known(self._accountant, pod)

    def take_objects(self, objects: QueueObjects | None, pods: PodChanges | None = None) -> None:
        """Apply the current objects, None if they are unchanged. pods: the changes of an API server's pods."""
        with self._taking:
            known = self._accountant.known  # which only this method sets
            changes = compare(known, known.objects if objects is None else objects)
            # The first list is one step: a part of it would pass for the whole cluster.
            for step, some in in_steps(changes, pods, _STEP) if self.has_objects else [(changes, pods)]:
                with self._lock:
                    gone = self._accountant.take_objects(step, self._clock(), some)
                    self._changed()
                for node in gone:
                    self._keep_node(node)
                time.sleep(_YIELD_SECONDS)

    def mark_objects_seen(self, silent_seconds: float) -> None:
        """The API server's objects were known so many seconds ago; what was known then has been taken."""
        with self._lock:
            self._accountant.objects_seen = self._clock() - silent_seconds

    def take_report(self, report: NodeReport) -> Taken:
        """A node's report. An accepted report is on disk before the answer."""
        with self._lock:
            was_stale = self._accountant.accounting.is_stale(report.node)
            taken = self._accountant.take_report(report, self._clock())
            if was_stale or taken is Taken.APPLIED:
                self._changed()
        if taken is Taken.APPLIED:
            self._keep_node(report.node)
        return taken

    def heartbeat_seconds(self) -> float:
        """Return the heartbeat interval to ask of agents. Never blocks."""
        return self._accountant.heartbeat_seconds()

    def take_heartbeat(self, report: NodeReport) -> bool:
        """Accept a report that only repeats a live node's last one. Never blocks; after False, call `take_report`."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            known = self._accountant.report_of(report.node)
            if known is None or known.stamp != report.stamp or self._accountant.accounting.is_stale(report.node):
                return False
            self._accountant.mark_alive(report.node, self._clock())
            return True
        finally:
            self._lock.release()

    def mark_alive(self, node: str) -> None:
        """The node lives, though it has nothing new to say."""
        with self._lock:
            self._accountant.mark_alive(node, self._clock())

    def release(self, node: str) -> bool:
        """The node is gone for good. False where it is not known."""
        with self._lock:
            known = self._accountant.release(node, self._clock())
            self._changed()
        self._keep_node(node)
        return known

    def _keep_node(self, node: str) -> bool:
        """Save the node's current report, or remove it. Return whether that succeeded; `tick` retries if not."""
        with self._keeping:  # serialized, or an older report could overwrite a newer one
            with self._lock:
                whole = self._accountant.report_of(node)
            self._keep(lambda store: store.forget(node) if whole is None else store.save_report(whole))
            self._unsaved.pop(node, None)
            if self._report_problem:
                self._unsaved[node] = None
            return not self._report_problem

    def node_counts(self) -> tuple[int, int, int]:
        """Return the numbers of counted, stale and missing nodes."""
        with self._lock:
            accounting = self._accountant.accounting
            return len(accounting.nodes()), len(accounting.stale()), len(self._accountant.missing_nodes())

    def tick(self) -> int:
        """To be called every few seconds; says how many pods are kept."""
        with self._lock:
            gone = self._accountant.tick(self._clock())
            self._changed()
            done = self._journal.write_ledger(self._accountant.ledger.reservations) if self._journal else None
            pods = len(self._accountant.groups)
        if done is not None:
            with suppress(StoreError, TimeoutError):  # which the journal reports
                done.result(SLOW_SECONDS)
        for node in gone:
            self._keep_node(node)
        for node in self._unsaved.copy():
            if not self._keep_node(node):
                break
        return pods

    def begin_resize(self, old: Pod, new: Pod, *, reserve: bool = True) -> tuple[ReviewResult, Future[None] | None]:
        """May the pod be resized; and, with a ledger, what to wait for before the answer: the growth is reserved, not yet
        durably, and is written once `commit` is called. Where that fails, with StoreError, the reservation is taken back and the
        resize must be refused. Resizes that are written together share what they wait for.
        """
        with self._lock:
            accountant = self._accountant
            before = accountant.ledger
            answer, unready, ledger = decide(accountant, old, new, self._clock(), reserve=reserve)
            verdict = ReviewResult(answer, unready)
            if ledger is before:
                return verdict, None
            accountant.ledger = ledger
            self._changed()
            uid = uid_of(old)
            reservation = ledger.reservations.get(uid)
            if self._journal is None or reservation is None or reservation is before.reservations.get(uid):
                return verdict, None  # some that have ended, which `tick` writes
            done = self._journal.write({uid: reservation}, wake=False)
        kept, written = before.reservations.get(uid), reservation
        done.add_done_callback(lambda future: self._written(future, uid, written, kept))
        return verdict, done

    def commit(self) -> None:
        """Let what resizes have reserved so far be written."""
        if self._journal is not None:
            self._journal.wake()

    def _written(self, done: Future[None], uid: str, reservation: Reservation, before: Reservation | None) -> None:
        """Where it was not, the growth was not admitted after all. What was decided meanwhile counted it in: too careful only."""
        if done.exception() is None:
            return
        with self._lock:
            ledger = self._accountant.ledger
            if ledger.reservations.get(uid) is reservation:
                self._accountant.ledger = ledger.changed({uid: before})
                self._changed()

    def resize(self, old: Pod, new: Pod, *, reserve: bool = True) -> ReviewResult:
        """`begin_resize`, and wait until the reservation is on disk. Raises StoreError."""
        verdict, done = self.begin_resize(old, new, reserve=reserve)
        if done is not None:
            self.commit()
            done.result()
        return verdict

    def refuse_growth(self, resizes: Iterable[tuple[Pod, Pod]]) -> Mapping[str, str]:
        """Which pods of the agent's own manifests may not grow, and why, by "namespace/name"."""
        with self._lock:
            return refuse_growth(self._accountant, resizes, self._clock())

    def view(self, shard: str | None = "") -> AccountantView:
        """Everything at this moment, as the scheduler of one shard sees it; None: the cluster as one. Raises ShardError."""
        with self._viewing:  # one computes, the others wait and share
            number, before = self._views.get(shard, (-1, None))
            with self._lock:
                if before is not None and number == self._changes:
                    return before
                number, taken = self._changes, capture(self._accountant, self._clock())
            view = view_of(taken, self._total, before, shard)
            self._views[shard] = (number, view)
        return view

    def views(self) -> tuple[AccountantView, ...]:
        """The whole cluster, and where it has several shards also each of them."""
        first = self.view()
        if first.part.shard is None or (not first.part.others and len(first.shares) == len(first.part.whole.queues)):
            return (first,)
        return (self.view(None), first, *(self.view(name) for name in first.part.others))

    def jobs(self, part: Part | None = None, queue: str | None = None) -> list[Job]:
        """Return the pod groups with what they hold and wait for: all, or those of one shard or one queue."""
        with self._lock:
            taken = captured_jobs(self._accountant, queue)
        return jobs_of_capture(taken, part)

    def pod(self, namespace: str, name: str) -> Pod | None:
        """A pod of the objects; None where only reports have it."""
        with self._lock:
            return self._accountant.observed.named(namespace, name)

    def _changed(self) -> None:
        self._changes += 1

    def _keep(self, write: Callable[[AccountantStore], None]) -> None:
        """Write what a lost write of would only cost a full report."""
        store, problem = self._store, ""
        if store is None:
            return
        try:
            self._calls.run("nodes", lambda: write(store))
        except StoreError as error:
            problem = str(error)
        except TimeoutError:
            problem = f"{store.directory}: the disk has not answered yet"
        if problem and problem != self._report_problem:
            say(log, logging.ERROR, "node report not saved", error=problem)
        elif self._report_problem and not problem:
            log.info("reports of nodes are kept again")
        self._report_problem = problem


def steady_clock(
    wall: Callable[[], float] = time.time,
    elapsed: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME),
) -> Callable[[], float]:
    """A clock in Unix seconds, set by `wall` now and driven by `elapsed` from here on; the time a machine sleeps counts."""
    began = wall() - elapsed()
    return lambda: began + elapsed()

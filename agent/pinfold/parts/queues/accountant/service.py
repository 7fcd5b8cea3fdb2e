"""The thread-safe wrapper of the accountant, which adds locking, a clock and persistence.

The lock is normally held only briefly. Decoding, comparing, disk writes, fair share calculation and page rendering happen
outside it. The lock is held longer for the initial list and after a change of KAI's settings, because both
recompute the quota usage of every pod.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.queue import PriorityClass
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accountant.lease import seconds_since_boot
from pinfold.parts.queues.accountant.store import (
    SLOW_SECONDS,
    AccountantStore,
    JournalStatus,
    LedgerJournal,
    StoreError,
)
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.activity import Activity, capture_activity, find_activity
from pinfold.parts.queues.accounting.known_objects import PodChanges, compare, split_into_batches
from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.accounting.node_report import NodeReport
from pinfold.parts.queues.accounting.resize_check import Unready, decide, is_pod_known, review_manifest_resizes
from pinfold.parts.queues.accounting.sources import Taken
from pinfold.parts.queues.accounting.view import AccountantView, capture, captured_jobs, jobs_of_capture, view_of
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.host.claims import answer_claims
from pinfold.parts.queues.host.gate import HostQueues
from pinfold.parts.queues.rules.resize_admission import ResizeAnswer
from pinfold.parts.queues.rules.tree import QueueProblem
from pinfold.parts.queues.rules.workloads import uid_of
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.reconcile.queue_gate import QueueVerdict
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls

log = logging.getLogger(__name__)

type Clock = Callable[[], float]
_BATCH_SIZE = 50  # pods or pod groups applied per lock acquisition
# Python's locks are not fair, so pause between batches to let a waiting review acquire the lock.
_YIELD_SECONDS = 0.0001


@dataclass(frozen=True, slots=True)
class ReviewResult:
    """The result of a resize review."""

    answer: ResizeAnswer
    unready: Unready | None  # set if the result is based on incomplete state
    detail: str = ""  # the object that makes it incomplete, if there is one

    @property
    def why_unready(self) -> str:
        """Why the result is based on incomplete state; "" if it is not."""
        return self.detail or self.unready or ""


class AccountantService:
    """The accountant state that all server threads share.

    clock: returns Unix seconds, so that the timestamps of saved reservations remain valid after a restart.
    store: persists reservations and node reports; None disables persistence.
    total_capacity: the cluster capacity to use instead of the sum of the nodes' capacities.
    local_node: the node of the agent that hosts the accountant, if any.
    """

    def __init__(
        self,
        options: AccountantOptions,
        clock: Clock,
        store: AccountantStore | None = None,
        total_capacity: ResourceQuantities | None = None,
        local_node: str = "",
    ) -> None:
        self._clock = clock
        self._store = store
        self._total = total_capacity
        self._lock = threading.Lock()
        self._objects_lock = threading.Lock()  # serializes object updates
        self._accountant = Accountant(options, clock())
        self._accountant.local_node = local_node
        self._host: tuple[int, HostQueues] | None = None
        self._save_lock = threading.Lock()
        self._calls = BoundedCalls(SLOW_SECONDS)  # a hung disk must not block the request threads
        self._changes = 0
        self._view_lock = threading.Lock()
        self._views: dict[str | None, tuple[int, AccountantView]] = {}  # by requested shard
        self._journal: LedgerJournal | None = None
        self._report_problem = ""  # why the last node report could not be saved
        self._unsaved: dict[str, None] = {}  # nodes whose file is outdated, least recently tried first
        if store is not None:
            self._restore_from_store(store)

    @property
    def options(self) -> AccountantOptions:
        """The options that the accountant was started with."""
        return self._accountant.options

    @property
    def storage_error(self) -> str:
        """The current storage error, or "" if there is none."""
        return self.ledger_error or self._report_problem

    @property
    def ledger_error(self) -> str:
        """Why reservations cannot be stored, or "". A node report that is not saved matters less: its node sends it again."""
        return self._journal.write_error if self._journal is not None else ""

    @property
    def rejected_queues(self) -> tuple[QueueProblem, ...]:
        """The queues that are decoded but are not part of the queue tree."""
        return self._accountant.known.refused

    @property
    def file_error(self) -> AgentError | None:
        """Why the object files cannot be read at present."""
        return self._accountant.file_error

    @property
    def has_loaded_objects(self) -> bool:
        """Whether queues and pod groups have been loaded at least once."""
        return self._accountant.has_objects

    def close(self) -> None:
        """Flush the journal and stop its writer. No reservations can be made afterwards."""
        if self._journal is not None:
            self._journal.stop()

    def _restore_from_store(self, store: AccountantStore) -> None:
        now = self._clock()
        if self.options.ledger is not None:
            self._accountant.ledger, kept = store.load_ledger()
            if kept is not JournalStatus.WHOLE:
                self._accountant.rebuild_ledger(now)
            self._accountant.ledger_watch.unreadable_at = now - store.seconds_since_ledger_loss()
            if kept is JournalStatus.NONE:
                self._accountant.ledger_watch.begin_empty()
            self._journal = LedgerJournal(store)
            self._journal.start()
        for report in store.load_reports():  # a report may release a reservation
            self._accountant.resume(report, now)

    def rebuild_ledger_as_leader(self) -> bool:
        """Rebuild the reservation ledger after this replica becomes the leader.

        If a pod requests more than its node reports as allocated, quota is reserved for the difference.

        Returns False if the initial pod list is incomplete. In that case, upsize checks are suspended until the list is
        complete or all earlier reservations have expired.
        """
        with self._lock:
            done = self._accountant.rebuild_ledger(self._clock())
            self._mark_changed()
        return done

    def import_reservations(self, reservations: Mapping[str, Reservation]) -> None:
        """Add the reservations of the previous Lease holder."""
        with self._lock:
            self._accountant.ledger_watch.import_reservations(reservations, self._clock())
            self._mark_changed()

    def reservations_if_complete(self) -> Mapping[str, Reservation] | None:
        """Return all reservations, or None if the ledger may be incomplete."""
        with self._lock:
            lost = self._accountant.ledger_watch.is_lost(self._clock())
            return None if lost else self._accountant.ledger.reservations

    def can_lead(self) -> bool:
        """Return whether this replica can lead: its objects are up to date and it can store reservations. Never blocks."""
        in_sync = self._accountant.objects_seen is not None and not self._accountant.is_outdated(self._clock())
        return in_sync and not self.ledger_error

    def is_pod_known(self, pod: Pod) -> bool:
        """Return whether the API server has this pod."""
        with self._lock:
            return is_pod_known(self._accountant, pod)

    def apply_object_changes(self, objects: QueueObjects | None, pods: PodChanges | None = None) -> None:
        """Apply changes to objects and pods.

        objects: all current objects, or None if they are unchanged.
        pods: the pod changes from the API server.
        """
        with self._objects_lock:
            known = self._accountant.known  # only this method modifies it
            changes = compare(known, known.objects if objects is None else objects)
            # Apply the initial list in one step, or a part of it would be mistaken for the whole cluster.
            for step, some in (
                split_into_batches(changes, pods, _BATCH_SIZE) if self.has_loaded_objects else [(changes, pods)]
            ):
                with self._lock:
                    gone = self._accountant.take_objects(step, self._clock(), some)
                    self._mark_changed()
                for node in gone:
                    self._save_node_report(node)
                time.sleep(_YIELD_SECONDS)

    def record_file_error(self, error: AgentError | None) -> None:
        """Record why the object files cannot be read; None once they can."""
        with self._lock:
            self._accountant.file_error = error
            self._mark_changed()

    def record_objects_synced(self, seconds_since_sync: float, *, is_stalled: bool = False) -> None:
        """Record when the cached objects were last in sync with the API server."""
        with self._lock:
            self._accountant.objects_seen = self._clock() - seconds_since_sync
            self._accountant.is_stalled = is_stalled

    def apply_node_report(self, report: NodeReport) -> Taken:
        """Apply a node report. An accepted report is saved to disk before this returns."""
        return self.answer_node_report(report)[0]

    def answer_node_report(
        self, report: NodeReport, *, dry_run: bool = False
    ) -> tuple[Taken, Mapping[str, QueueVerdict]]:
        """Apply a node report like `apply_node_report`, and also return the verdict on each of its claims, in queue order."""
        verdicts: Mapping[str, QueueVerdict] = {}
        with self._lock:
            was_stale, again = self._accountant.accounting.is_stale(report.node), False
            stored = self._accountant.report_of(report.node)
            if report.claims and (dry_run or stored is None or report.stamp >= stored.stamp):
                report, verdicts = answer_claims(self._accountant, report, self._total, self._clock())
                again = stored is not None and stored.pods != report.pods
            if dry_run:
                return Taken.OLD, verdicts
            taken = self._accountant.take_report(report, self._clock(), again=again)
            if was_stale or taken is Taken.APPLIED:
                self._mark_changed()
        if taken is Taken.APPLIED:
            self._save_node_report(report.node)
        return taken, verdicts

    @property
    def priority_classes(self) -> Mapping[str, PriorityClass]:
        """The classes of the queue objects. Never blocks."""
        return self._accountant.directory.priority_classes

    def heartbeat_seconds(self) -> float:
        """Return the heartbeat interval that agents should use. Never blocks."""
        return self._accountant.heartbeat_seconds()

    def record_heartbeat(self, report: NodeReport) -> bool:
        """Record a node report as a heartbeat if it repeats the node's last report. Never blocks.

        Returns False if the report is new or has claims, the node is stale or the lock is busy.
        Call `apply_node_report` in that case.
        """
        if report.claims or not self._lock.acquire(blocking=False):
            return False
        try:
            known = self._accountant.report_of(report.node)
            if known is None or known.stamp != report.stamp or self._accountant.accounting.is_stale(report.node):
                return False
            self._accountant.mark_alive(report.node, self._clock())
            return True
        finally:
            self._lock.release()

    def mark_node_alive(self, node: str) -> None:
        """Record a heartbeat from the node."""
        with self._lock:
            self._accountant.mark_alive(node, self._clock())

    def remove_node(self, node: str) -> bool:
        """Stop accounting for a permanently removed node. Return False if the node is unknown."""
        with self._lock:
            known = self._accountant.release(node, self._clock())
            self._mark_changed()
        self._save_node_report(node)
        return known

    def _save_node_report(self, node: str) -> bool:
        """Save the node's current report, or delete the saved file if the node has no report.

        Returns whether the write succeeded. `run_periodic_tasks` retries failed writes.
        """
        with self._save_lock:  # serialized, or an older report could overwrite a newer one
            with self._lock:
                whole = self._accountant.report_of(node)
            self._write_node_file(
                lambda store: store.delete_node_report(node) if whole is None else store.save_report(whole)
            )
            self._unsaved.pop(node, None)
            if self._report_problem:
                self._unsaved[node] = None
            return not self._report_problem

    def node_counts(self) -> tuple[int, int, int]:
        """Return three node counts: nodes included in accounting, stale nodes, and nodes that have not reported."""
        with self._lock:
            accounting = self._accountant.accounting
            return len(accounting.nodes()), len(accounting.stale()), len(self._accountant.missing_nodes())

    def run_periodic_tasks(self) -> int:
        """Expire outdated entries, save unsaved changes, and return the number of tracked pods. Call this every few seconds."""
        with self._lock:
            gone = self._accountant.tick(self._clock())
            self._mark_changed()
            done = self._journal.sync_reservations(self._accountant.ledger.reservations) if self._journal else None
            pods = len(self._accountant.groups)
        if done is not None:
            with suppress(StoreError, TimeoutError):  # the journal reports these errors
                done.result(SLOW_SECONDS)
        for node in gone:
            self._save_node_report(node)
        for node in self._unsaved.copy():
            if not self._save_node_report(node):
                break
        return pods

    def begin_resize_review(
        self, old: Pod, new: Pod, *, reserve: bool = True
    ) -> tuple[ReviewResult, Future[None] | None]:
        """Admit or reject a resize. Return the result, and a future for the ledger write if one is needed.

        The additional quota is reserved in memory immediately, and is written to disk after `start_ledger_write`. Resizes
        that are written together share one future.

        Wait for the future before responding. If it raises StoreError, the reservation is rolled back, and the caller must
        reject the resize.
        """
        with self._lock:
            accountant = self._accountant
            before = accountant.ledger
            answer, unready, ledger = decide(accountant, old, new, self._clock(), reserve=reserve)
            detail = accountant.unknown.affecting(old, answer) if unready is Unready.INVALID_INPUT else ""
            verdict = ReviewResult(answer, unready, detail)
            if ledger is before:
                return verdict, None
            accountant.ledger = ledger
            self._mark_changed()
            uid = uid_of(old)
            reservation = ledger.reservations.get(uid)
            if self._journal is None or reservation is None or reservation is before.reservations.get(uid):
                return verdict, None  # only expired reservations changed; `run_periodic_tasks` writes those
            done = self._journal.write({uid: reservation}, wake=False)
        kept, written = before.reservations.get(uid), reservation
        done.add_done_callback(lambda future: self._on_write_done(future, uid, written, kept))
        return verdict, done

    def start_ledger_write(self) -> None:
        """Start writing the pending reservations to disk."""
        if self._journal is not None:
            self._journal.wake_writer()

    def _on_write_done(
        self, write_future: Future[None], uid: str, reservation: Reservation, previous_reservation: Reservation | None
    ) -> None:
        """Roll back a reservation if its ledger write failed.

        Until the rollback, the extra reservation may cause other resizes to be rejected. It never lets a queue exceed its quota.
        """
        if write_future.exception() is None:
            return
        with self._lock:
            ledger = self._accountant.ledger
            if ledger.reservations.get(uid) is reservation:
                self._accountant.ledger = ledger.changed({uid: previous_reservation})
                self._mark_changed()

    def review_resize(self, old: Pod, new: Pod, *, reserve: bool = True) -> ReviewResult:
        """Admit or reject a resize, and wait until any reservation is on disk. Raises StoreError if the write fails."""
        verdict, done = self.begin_resize_review(old, new, reserve=reserve)
        if done is not None:
            self.start_ledger_write()
            done.result()
        return verdict

    def host_queues(self, queue_label: str, resize_rule: ResizeRule = ResizeRule.PER_CONTAINER) -> HostQueues:
        """Return the queues for the agent that hosts the accountant. The result is the same object until something changes."""
        with self._lock:
            if self._host is None or self._host[0] != self._changes or self._host[1].resize_rule is not resize_rule:
                queues = HostQueues.of(self._accountant, queue_label, self._total, self._clock(), resize_rule)
                self._host = self._changes, queues if self._host is None else queues.following(self._host[1])
            return self._host[1]

    def review_manifest_resize(self, old: Pod, new: Pod) -> ReviewResult:
        """Predict whether the agent that hosts the accountant would allow this edit of a manifest."""
        with self._lock:
            answer, why = next(review_manifest_resizes(self._accountant, [(old, new)], self._clock()))
        return ReviewResult(answer, Unready.INVALID_INPUT if why else None, why)

    def get_shard_view(self, shard: str | None = "") -> AccountantView:
        """Return a snapshot of the cluster, limited to one SchedulingShard.

        shard: the shard name, or None for the whole cluster.

        Raises ShardError if the shard is unknown.
        """
        with self._view_lock:  # one thread computes the view; the others wait and reuse it
            number, before = self._views.get(shard, (-1, None))
            with self._lock:
                if before is not None and number == self._changes:
                    return before
                number, taken = self._changes, capture(self._accountant, self._clock())
            view = view_of(taken, self._total, before, shard)
            self._views[shard] = (number, view)
        return view

    def list_shard_views(self) -> tuple[AccountantView, ...]:
        """Return a snapshot of the whole cluster. If the cluster has several shards, also return a snapshot of each shard."""
        first = self.get_shard_view()
        if first.part.shard is None or (not first.part.others and len(first.shares) == len(first.part.whole.queues)):
            return (first,)
        return (self.get_shard_view(None), first, *(self.get_shard_view(name) for name in first.part.others))

    def list_jobs(self, shard: Part | None = None, queue: str | None = None) -> list[Job]:
        """Return the jobs with their running and pending pods, optionally limited to one shard or queue."""
        with self._lock:
            taken = captured_jobs(self._accountant, queue)
        return jobs_of_capture(taken, shard)

    def get_activity(self, shard: Part | None = None) -> Activity:
        """Return the pending jobs of one shard, and the pods that are being resized."""
        with self._lock:
            taken = capture_activity(self._accountant)
        return find_activity(taken, shard)

    def find_pod(self, namespace: str, name: str) -> Pod | None:
        """Return a pod from the files or the API server, or None if it is unknown or appears only in node reports."""
        with self._lock:
            return self._accountant.observed.named(namespace, name)

    def _mark_changed(self) -> None:
        self._changes += 1

    def _write_node_file(self, write: Callable[[AccountantStore], None]) -> None:
        """Write a node's report file and record any error. If a write is lost, the node resends a full report."""
        store, problem = self._store, ""
        if store is None:
            return
        try:
            self._calls.run("nodes", lambda: write(store))
        except StoreError as error:
            problem = str(error)
        except TimeoutError:
            problem = f"{store.directory}: timed out waiting for the disk"
        if problem and problem != self._report_problem:
            log_event(log, logging.ERROR, "node report not saved", error=problem)
        elif self._report_problem and not problem:
            log.info("reports of nodes are kept again")
        self._report_problem = problem


def monotonic_unix_clock(
    wall_clock: Callable[[], float] = time.time,
    boot_clock: Callable[[], float] = seconds_since_boot,
) -> Callable[[], float]:
    """Return a clock of Unix seconds that never goes backward and keeps counting during a suspend.

    wall_clock: provides the initial time.
    boot_clock: measures the time that has passed since then.
    """
    began = wall_clock() - boot_clock()
    return lambda: began + boot_clock()

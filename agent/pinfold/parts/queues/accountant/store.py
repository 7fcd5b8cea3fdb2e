"""The accountant's state directory, which stores the reservations and the last report of every node.

`ledger.jsonl` is a journal with one line for each reservation that is made or released. A reservation is synced to disk
before its resize is admitted. A single thread writes the entries in batches, so a hundred concurrent resizes need
only a few fsyncs.

`nodes/` has one file per node. These files are replaced without fsync: if one is lost, the node resends a full report.

Only one process at a time can lock the directory.
"""

import contextlib
import fcntl
import hashlib
import logging
import os
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from pathlib import Path
from types import TracebackType
from typing import Self

from pinfold.errors import AgentError
from pinfold.parts.queues.accounting.ledger import Ledger, Reservation
from pinfold.parts.queues.accounting.ledger_file import SCHEMA, encode_head, encode_line, read_journal
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportError, decode_report, encode_report
from pinfold.support.file_types import exists
from pinfold.support.log import log_event
from pinfold.support.process.worker import Worker

log = logging.getLogger(__name__)

_MAX_JOURNAL = 64 * 1024 * 1024
_MAX_LOGGED_DAMAGE = 3  # damaged lines listed in the log
_RETRY_SECONDS = 5.0  # delay after a failed write
SLOW_SECONDS = 5.0  # write timeout, after which waiting reviews are rejected; the API server waits 10 seconds
_MIN_LINES = 1000  # a shorter journal is never compacted
type Entries = Mapping[str, Reservation | None]  # by pod UID; None releases the reservation


class StoreError(AgentError):
    """The accountant's state directory cannot be used."""

    def __init__(
        self, path: Path, error: OSError | str, hint: str = "check that the directory is writable and has free space"
    ) -> None:
        why = error if isinstance(error, str) else error.strerror
        super().__init__(f"{path}: {why}", hint=hint)


class JournalStatus(StrEnum):
    """The status of the ledger's journal file at startup. A last line truncated by a crash does not count as DAMAGED."""

    WHOLE = "whole"
    DAMAGED = "damaged"
    NEWER = "newer"  # written by a later version
    NONE = "none"


class AccountantStore:
    """The accountant's state directory, as a context manager that locks it.

    Entering the context raises StoreError if another process holds the lock.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._journal = directory / "ledger.jsonl"
        self._nodes = directory / "nodes"
        self._lock_path = directory / "lock"
        self._lock = -1
        self._descriptor = -1
        self._lines = 0
        self._compact_threshold = _MIN_LINES  # the journal is compacted above this length
        self._written: dict[str, Reservation] = {}

    def __enter__(self) -> Self:
        self._acquire_lock()
        return self

    def _acquire_lock(self) -> None:
        """Create and lock the directory. Raises StoreError on failure."""
        lock = -1
        try:
            self._nodes.mkdir(mode=0o750, parents=True, exist_ok=True)
            lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)  # a reader can lock it too
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if lock >= 0:
                os.close(lock)
            if isinstance(error, BlockingIOError):
                hint = "run only one accountant if the reservation ledger is enabled; otherwise, give each its own directory"
                raise StoreError(self.directory, "the directory is in use by another accountant", hint) from error
            raise StoreError(self.directory, error) from error
        if self._lock >= 0:
            os.close(self._lock)
        self._lock = lock

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for descriptor in (self._descriptor, self._lock):
            if descriptor >= 0:
                os.close(descriptor)

    def load_ledger(self) -> tuple[Ledger, JournalStatus]:
        """Load the ledger and return it with the status of its journal file. Raises StoreError on an I/O error."""
        found, damage, kept = dict[str, Reservation](), list[str](), JournalStatus.NONE
        try:
            if exists(self._journal):
                with self._journal.open("rb") as stream:
                    data = stream.read(_MAX_JOURNAL + 1)
                content = read_journal(data[:_MAX_JOURNAL])
                found, damage = dict(content.found), list(content.damage)
                if len(data) > _MAX_JOURNAL:
                    damage.append(f"the file is larger than {_MAX_JOURNAL} bytes")
                kept = (
                    JournalStatus.NEWER
                    if content.newer_schema
                    else JournalStatus.DAMAGED
                    if damage
                    else JournalStatus.WHOLE
                )
                if content.torn and not damage:  # a write truncated by a crash was never acknowledged
                    log_event(log, logging.WARNING, "truncated last ledger line ignored", file=self._journal)
            if kept is JournalStatus.NEWER:
                aside = self._journal.rename(self._backup_path(kept))
                facts = {"schema": content.newer_schema, "supported": SCHEMA, "kept_as": aside}
                hint = (
                    "upsizes cannot be checked until the reservations in this ledger have expired; see queues.failOpen"
                )
                log_event(
                    log, logging.ERROR, "ledger written by a newer version", file=self._journal, **facts, hint=hint
                )
            elif damage:
                aside = self._journal.rename(self._backup_path(kept))
                more = f", and {len(damage) - _MAX_LOGGED_DAMAGE} more" if len(damage) > _MAX_LOGGED_DAMAGE else ""
                log_event(
                    log,
                    logging.ERROR,
                    "ledger damaged",
                    file=self._journal,
                    error="; ".join(damage[:_MAX_LOGGED_DAMAGE]) + more,
                    kept_as=aside,
                )
            self._written = dict(found)
            self._replace_journal_file()
        except OSError as error:
            raise StoreError(self._journal, error) from error
        return Ledger(found), kept

    def seconds_since_ledger_loss(self) -> float:
        """Return the seconds since an unreadable journal was last moved to a backup file, or infinity if none was.

        Backups made by earlier processes count too.
        """
        times = [-inf]
        for kept in (JournalStatus.DAMAGED, JournalStatus.NEWER):
            with contextlib.suppress(FileNotFoundError):
                times.append(self._backup_path(kept).stat().st_ctime)  # set by the rename
        return max(0.0, time.time() - max(times))

    def _backup_path(self, status: JournalStatus) -> Path:
        return self._journal.with_name(f"ledger.jsonl.{status}")

    @property
    def saved_reservations(self) -> Mapping[str, Reservation]:
        """The reservations that have been written to disk."""
        return self._written

    def save_reservations(self, changes: Mapping[str, Reservation | None]) -> None:
        """Append and sync a batch of reservation changes. Raises StoreError, in which case none of them is saved."""
        if not changes:
            return
        self.restore_journal_if_missing()
        try:
            text = b"".join(encode_line(uid, each) for uid, each in changes.items())
            before = os.fstat(self._descriptor).st_size
            try:
                if os.write(self._descriptor, text) != len(text):
                    raise StoreError(self._journal, "short write: the disk is full")
                os.fdatasync(self._descriptor)
            except OSError, StoreError:
                with contextlib.suppress(OSError):
                    os.ftruncate(self._descriptor, before)  # otherwise the next line would follow a partial one
                raise
        except OSError as error:
            raise StoreError(self._journal, error) from error
        self._lines += len(changes)
        for uid, each in changes.items():
            if each is None:
                self._written.pop(uid, None)
            else:
                self._written[uid] = each
        if self._lines > self._compact_threshold:
            self._compact_journal()

    def restore_journal_if_missing(self) -> None:
        """Rewrite the journal if its file was removed or replaced. Raises StoreError if the directory is unusable."""
        if not _is_same_file(self._lock_path, self._lock):
            self._acquire_lock()
        if _is_same_file(self._journal, self._descriptor):
            return
        self.rewrite_journal()
        log_event(log, logging.ERROR, "ledger removed or replaced while in use, and rewritten", file=self._journal)

    def rewrite_journal(self) -> None:
        """Rewrite the journal. Raises StoreError, in which case the previous file stays in use."""
        try:
            self._replace_journal_file()
        except OSError as error:
            raise StoreError(self._journal, error) from error

    def _compact_journal(self) -> None:
        """Compact the journal. A failure is logged, and compaction is retried after more lines are written."""
        try:
            self._replace_journal_file()
        except OSError as error:
            self._compact_threshold = self._lines + _MIN_LINES
            log_event(log, logging.WARNING, "ledger not compacted", file=self._journal, error=error.strerror)

    def _replace_journal_file(self) -> None:
        new = self._journal.with_name("ledger.jsonl.new")
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o640)
        try:
            with open(descriptor, "wb", closefd=False) as stream:
                stream.write(encode_head(len(self._written)))
                stream.writelines(encode_line(uid, each) for uid, each in self._written.items())
            os.fsync(descriptor)
            new.rename(self._journal)
            _sync_directory(self.directory)
        except OSError:
            os.close(descriptor)
            _remove_partial_file(new)
            raise
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor, self._lines = descriptor, len(self._written)
        self._compact_threshold = _MIN_LINES + 4 * self._lines

    def save_report(self, report: NodeReport) -> None:
        """Save a node's full report. Raises StoreError on failure."""
        path = self._report_path(report.node)
        new = path.with_suffix(".new")
        try:
            self._nodes.mkdir(mode=0o750, exist_ok=True)  # its files are expendable, so it may have been removed
            new.write_bytes(encode_report(report))
            new.rename(path)
        except OSError as error:
            _remove_partial_file(new)
            raise StoreError(path, error) from error

    def delete_node_report(self, node: str) -> None:
        """Delete a node's saved report. Raises StoreError on failure."""
        try:
            self._report_path(node).unlink(missing_ok=True)
        except OSError as error:
            raise StoreError(self._report_path(node), error) from error

    def load_reports(self) -> Iterator[NodeReport]:
        """Yield the saved node reports. Unreadable ones are logged and skipped; their nodes resend a full report."""
        for path in sorted(self._nodes.glob("*.json")):
            try:
                yield decode_report(path.read_bytes())
            except (OSError, ReportError) as error:
                log_event(log, logging.WARNING, "saved node report ignored", file=path, error=error)

    def _report_path(self, node: str) -> Path:
        """Return the path of a node's report file. The node name is hashed to prevent path traversal."""
        return self._nodes / f"{hashlib.sha256(node.encode()).hexdigest()[:32]}.json"


def _remove_partial_file(path: Path) -> None:
    """Remove a partially written file, so that its disk space is available to the ledger."""
    with contextlib.suppress(OSError):
        path.unlink()


def _is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether the descriptor refers to the file that is currently at this path."""
    try:
        return descriptor >= 0 and os.path.samestat(path.stat(), os.fstat(descriptor))
    except OSError:
        return False


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@dataclass(frozen=True, slots=True)
class _WriteBatch:
    """A batch of journal entries that are written together, and the future that their callers wait for."""

    entries: dict[str, Reservation | None] = field(default_factory=dict)
    done: Future[None] = field(default_factory=Future)


class LedgerJournal:
    """The only writer of the reservation journal. It writes in a background thread.

    A write error and the recovery from it are each logged once. Failed writes are retried on a timer, because after a
    failover this replica receives no admission reviews that would trigger another write.
    """

    def __init__(self, store: AccountantStore) -> None:
        self._store = store
        self._guard = threading.RLock()  # reentrant because `sync_reservations` calls `write`
        self._batch: _WriteBatch | None = None  # the next batch to write
        self._wakeup = threading.Event()
        # the contents of the journal once all queued entries are written
        self._expected: dict[str, Reservation] = dict(store.saved_reservations)
        self._stopping = False
        self._problem = ""
        self._writing_since: float | None = None
        self._worker = Worker("ledger", self._run, self._wakeup.set)

    @property
    def write_error(self) -> str:
        """The current write error or timeout, or "" if there is none."""
        since = self._writing_since
        slow = since is not None and time.monotonic() - since > SLOW_SECONDS
        return self._problem or (f"{self._store.directory}: timed out waiting for the disk" if slow else "")

    def start(self) -> None:
        """Start the writer thread."""
        self._worker.start()

    def stop(self) -> None:
        """Flush the queued entries and stop the writer, waiting at most SLOW_SECONDS for a hung disk."""
        with self._guard:
            self._stopping = True
        self._worker.stop(SLOW_SECONDS)

    def write(self, entries: Entries, *, wake: bool = True) -> Future[None]:
        """Queue entries, and return a future that completes when they are on disk or fails with StoreError.

        A later entry for a pod replaces an earlier one. All entries of a batch share one future.

        wake: False defers the write until `wake_writer` is called, so that more entries can join the batch.
        """
        with self._guard:
            if self._stopping:
                failed: Future[None] = Future()
                failed.set_exception(StoreError(self._store.directory, "the accountant is shutting down"))
                return failed
            for uid, each in entries.items():
                if each is None:
                    self._expected.pop(uid, None)
                else:
                    self._expected[uid] = each
            if (batch := self._batch) is None:
                batch = self._batch = _WriteBatch()
                batch.done.set_running_or_notify_cancel()  # a caller that disconnects must not cancel the write
            batch.entries.update(entries)
        if wake:
            self.wake_writer()
        return batch.done

    def wake_writer(self) -> None:
        """Start writing all queued entries."""
        self._wakeup.set()

    def sync_reservations(self, reservations: Mapping[str, Reservation]) -> Future[None] | None:
        """Queue the entries needed to sync the journal with these reservations. Return None if it is already in sync."""
        with self._guard:
            changed: dict[str, Reservation | None] = {
                uid: each for uid, each in reservations.items() if self._expected.get(uid) is not each
            }
            changed.update(dict.fromkeys(self._expected.keys() - reservations.keys()))
            return self.write(changed) if changed else None

    def _run(self) -> None:
        while (batch := self._wait_for_next_batch()) is not None:
            self._writing_since = time.monotonic()
            try:
                self._store.save_reservations(batch.entries)
            except Exception as error:  # noqa: BLE001 - waiting reviews must be notified of any failure
                with self._guard:
                    self._expected = dict(
                        self._store.saved_reservations
                    )  # the next `sync_reservations` adds the lost entries
                self._record_write_error(str(error))
                batch.done.set_exception(error)
            else:
                self._record_write_error("")
                batch.done.set_result(None)
            self._writing_since = None

    def _record_write_error(self, message: str) -> None:
        if message and not self._problem:
            log_event(log, logging.ERROR, "reservations cannot be stored, so no pod may grow", error=message)
        elif self._problem and not message:
            log.info("reservations are stored again")
        self._problem = message

    def _retry_after_write_error(self) -> None:
        """Try to recover from a write error by rewriting the journal."""
        with contextlib.suppress(StoreError):
            self._store.restore_journal_if_missing()
            self._store.rewrite_journal()
            self._record_write_error("")

    def _wait_for_next_batch(self) -> _WriteBatch | None:
        """Wait for a wakeup and return the next batch, or None at shutdown."""
        while True:
            if not self._wakeup.wait(_RETRY_SECONDS if self._problem else None):
                self._retry_after_write_error()
                continue
            with self._guard:
                if not self._stopping:
                    self._wakeup.clear()
                if (batch := self._batch) is not None or self._stopping:
                    self._batch = None
                    return batch

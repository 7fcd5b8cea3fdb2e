"""What an accountant keeps on disk: its reservations, and the last report of every node.

`ledger.jsonl` is a journal: a line for each reservation or its end, on disk before the resize is answered. One thread writes it.
All that is entered while it writes is its next write, so a hundred racing resizes cost a handful of fsyncs. `nodes/` has a file
for each node. It is replaced as a whole without fsync, since a lost one costs its node one full report. One process at a time
uses the directory.
"""

from __future__ import annotations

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

from agent.errors import AgentError
from agent.log import say
from agent.queues.accounting.ledger import Ledger, Reservation
from agent.queues.accounting.ledger_file import SCHEMA, encode_head, encode_line, read_journal
from agent.queues.accounting.node_report import NodeReport, ReportError, decode_report, encode_report
from agent.worker import Worker

log = logging.getLogger(__name__)

_MAX_JOURNAL = 64 * 1024 * 1024
_TOLD = 3  # damaged lines that are named
_AGAIN_SECONDS = 5.0  # after a write that failed
SLOW_SECONDS = 5.0  # for a write to end; then reviews that wait for it are refused: an API server waits for 10 seconds
_MIN_LINES = 1000  # a journal shorter than this is never written anew
Entries = Mapping[str, Reservation | None]  # by pod UID; None: it has ended


class StoreError(AgentError):
    """The accountant's directory cannot be used."""

    def __init__(self, path: Path, error: OSError | str, hint: str = "make the directory writable, with room") -> None:
        why = error if isinstance(error, str) else error.strerror
        super().__init__(f"{path}: {why}", hint=hint)


class Kept(StrEnum):
    """What was found of a journal. DAMAGED: other than by a last line that a crash has cut short."""

    WHOLE = "whole"
    DAMAGED = "damaged"
    NEWER = "newer"  # written by a later version
    NONE = "none"


class AccountantStore:
    """One directory. Use as a context manager; raises StoreError where another process has it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._journal = directory / "ledger.jsonl"
        self._nodes = directory / "nodes"
        self._lock_path = directory / "lock"
        self._lock = -1
        self._descriptor = -1
        self._lines = 0
        self._most_lines = _MIN_LINES  # the journal is written anew beyond them
        self._written: dict[str, Reservation] = {}

    def __enter__(self) -> Self:
        self._hold()
        return self

    def _hold(self) -> None:
        """Make the directory and take its lock. Raises StoreError."""
        lock = -1
        try:
            self._nodes.mkdir(mode=0o750, parents=True, exist_ok=True)
            lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if lock >= 0:
                os.close(lock)
            if isinstance(error, BlockingIOError):
                hint = "with the reservation ledger one accountant answers; give each its own directory only without it"
                raise StoreError(self.directory, "another accountant has this directory", hint) from error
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

    def load_ledger(self) -> tuple[Ledger, Kept]:
        """The reservations, and whether they are all. Raises StoreError where the journal cannot be read or written."""
        found, damage, kept = dict[str, Reservation](), list[str](), Kept.NONE
        try:
            if self._journal.exists():
                with self._journal.open("rb") as stream:
                    data = stream.read(_MAX_JOURNAL + 1)
                content = read_journal(data[:_MAX_JOURNAL])
                found, damage = dict(content.found), list(content.damage)
                if len(data) > _MAX_JOURNAL:
                    damage.append(f"there is more than {_MAX_JOURNAL} bytes")
                kept = Kept.NEWER if content.newer_schema else Kept.DAMAGED if damage else Kept.WHOLE
                if content.torn and not damage:  # the write that a crash cut short was never confirmed
                    say(log, logging.WARNING, "truncated last ledger line ignored", file=self._journal)
            if kept is Kept.NEWER:
                aside = self._journal.rename(self._aside(kept))
                facts = {"schema": content.newer_schema, "supported": SCHEMA, "kept_as": aside}
                hint = "its reservations are unknown, so growth is not checked until they have ended; see failOpen"
                say(log, logging.ERROR, "ledger written by a newer version", file=self._journal, **facts, hint=hint)
            elif damage:
                aside = self._journal.rename(self._aside(kept))
                more = f", and {len(damage) - _TOLD} more" if len(damage) > _TOLD else ""
                say(
                    log,
                    logging.ERROR,
                    "ledger damaged",
                    file=self._journal,
                    error="; ".join(damage[:_TOLD]) + more,
                    kept_as=aside,
                )
            self._written = dict(found)
            self._rewrite()
        except OSError as error:
            raise StoreError(self._journal, error) from error
        return Ledger(found), kept

    def seconds_since_loss(self) -> float:
        """Return the time since an unreadable journal was last set aside, also by an earlier process; infinity if never."""
        times = [-inf]
        for kept in (Kept.DAMAGED, Kept.NEWER):
            with contextlib.suppress(FileNotFoundError):
                times.append(self._aside(kept).stat().st_ctime)  # which the rename has set
        return max(0.0, time.time() - max(times))

    def _aside(self, kept: Kept) -> Path:
        return self._journal.with_name(f"ledger.jsonl.{kept}")

    @property
    def reservations(self) -> Mapping[str, Reservation]:
        """What is on disk."""
        return self._written

    def save(self, changed: Mapping[str, Reservation | None]) -> None:
        """Make reservations, or the end of some, durable together. Raises StoreError; then none of them is on disk."""
        if not changed:
            return
        self.mend()
        try:
            text = b"".join(encode_line(uid, each) for uid, each in changed.items())
            before = os.fstat(self._descriptor).st_size
            try:
                if os.write(self._descriptor, text) != len(text):
                    raise StoreError(self._journal, "cut short: the disk is full")
                os.fdatasync(self._descriptor)
            except (OSError, StoreError):
                with contextlib.suppress(OSError):
                    os.ftruncate(self._descriptor, before)  # or the next line would be glued to half of this one
                raise
        except OSError as error:
            raise StoreError(self._journal, error) from error
        self._lines += len(changed)
        for uid, each in changed.items():
            if each is None:
                self._written.pop(uid, None)
            else:
                self._written[uid] = each
        if self._lines > self._most_lines:
            self._shorten()

    def mend(self) -> None:
        """Write the journal anew if its file was removed or replaced. Raises StoreError if the directory cannot be used."""
        if not _is_open(self._lock_path, self._lock):
            self._hold()
        if _is_open(self._journal, self._descriptor):
            return
        self.rewrite()
        say(log, logging.ERROR, "ledger removed or replaced while in use, and rewritten", file=self._journal)

    def rewrite(self) -> None:
        """Write the journal anew. Raises StoreError; then the one before stays in use."""
        try:
            self._rewrite()
        except OSError as error:
            raise StoreError(self._journal, error) from error

    def _shorten(self) -> None:
        """Write the journal anew. It need not be shorter: where that fails it is tried again after some more lines."""
        try:
            self._rewrite()
        except OSError as error:
            self._most_lines = self._lines + _MIN_LINES
            say(log, logging.WARNING, "ledger not compacted", file=self._journal, error=error.strerror)

    def _rewrite(self) -> None:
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
            _discard(new)
            raise
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor, self._lines = descriptor, len(self._written)
        self._most_lines = _MIN_LINES + 4 * self._lines

    def save_report(self, report: NodeReport) -> None:
        """Keep a node's full report. Raises StoreError."""
        path = self._path(report.node)
        new = path.with_suffix(".new")
        try:
            new.write_bytes(encode_report(report))
            new.rename(path)
        except OSError as error:
            _discard(new)
            raise StoreError(path, error) from error

    def forget(self, node: str) -> None:
        """The node is gone. Raises StoreError."""
        try:
            self._path(node).unlink(missing_ok=True)
        except OSError as error:
            raise StoreError(self._path(node), error) from error

    def load_reports(self) -> Iterator[NodeReport]:
        """Every node's report that can be read; the others are logged, their nodes will send full ones."""
        for path in sorted(self._nodes.glob("*.json")):
            try:
                yield decode_report(path.read_bytes())
            except (OSError, ReportError) as error:
                say(log, logging.WARNING, "saved node report ignored", file=path, error=error)

    def _path(self, node: str) -> Path:
        """A node's name never becomes a path."""
        return self._nodes / f"{hashlib.sha256(node.encode()).hexdigest()[:32]}.json"


def _discard(partial: Path) -> None:
    """Free the space of a failed write: the ledger needs it for its next line."""
    with contextlib.suppress(OSError):
        partial.unlink()


def _is_open(path: Path, descriptor: int) -> bool:
    """Whether the descriptor is of the file that has this path now."""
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
class _Batch:
    """What goes to the disk together, and the future of those who wait for it."""

    entries: dict[str, Reservation | None] = field(default_factory=dict)
    done: Future[None] = field(default_factory=Future)


class LedgerJournal:
    """The only writer of a store's journal between `start` and `stop`.

    problem: why nothing can be written now, "" while all is well. It is logged when it begins and when it ends. The journal tries
    again by itself, since reviews may have gone to another replica meanwhile.
    """

    def __init__(self, store: AccountantStore) -> None:
        self._store = store
        self._guard = threading.RLock()  # `write_ledger` writes
        self._batch: _Batch | None = None  # the next one
        self._wanted = threading.Event()
        # what is on disk once all that is entered is written
        self._kept: dict[str, Reservation] = dict(store.reservations)
        self._stopping = False
        self._problem = ""
        self._writing_since: float | None = None
        self._worker = Worker("ledger", self._run, self._wanted.set)

    @property
    def problem(self) -> str:
        """As above; also of a write that has not ended."""
        since = self._writing_since
        slow = since is not None and time.monotonic() - since > SLOW_SECONDS
        return self._problem or (f"{self._store.directory}: the disk has not answered yet" if slow else "")

    def start(self) -> None:
        """Begin to write."""
        self._worker.start()

    def stop(self) -> None:
        """Write what is entered and end. A disk that hangs is not waited for without end."""
        with self._guard:
            self._stopping = True
        self._worker.stop(SLOW_SECONDS)

    def write(self, entries: Entries, *, wake: bool = True) -> Future[None]:
        """Done once the entries are on disk; fails with StoreError where they are not. Later entries of a pod win.

        Those of one write share one future. wake: False leaves the writer asleep until `wake`, as more may come.
        """
        with self._guard:
            if self._stopping:
                refused: Future[None] = Future()
                refused.set_exception(StoreError(self._store.directory, "the accountant is ending"))
                return refused
            for uid, each in entries.items():
                if each is None:
                    self._kept.pop(uid, None)
                else:
                    self._kept[uid] = each
            if (batch := self._batch) is None:
                batch = self._batch = _Batch()
                batch.done.set_running_or_notify_cancel()  # who waits may be gone, and cannot take the write back
            batch.entries.update(entries)
        if wake:
            self.wake()
        return batch.done

    def wake(self) -> None:
        """Let everything be written that was entered so far."""
        self._wanted.set()

    def write_ledger(self, reservations: Mapping[str, Reservation]) -> Future[None] | None:
        """Whatever is different from this ledger; None where nothing is."""
        with self._guard:
            changed: dict[str, Reservation | None] = {
                uid: each for uid, each in reservations.items() if self._kept.get(uid) is not each
            }
            changed.update(dict.fromkeys(self._kept.keys() - reservations.keys()))
            return self.write(changed) if changed else None

    def _run(self) -> None:
        while (batch := self._next()) is not None:
            self._writing_since = time.monotonic()
            try:
                self._store.save(batch.entries)
            except Exception as error:  # noqa: BLE001 - reviews wait for the result, whatever failed
                with self._guard:
                    self._kept = dict(self._store.reservations)  # the next whole ledger brings what is missing
                self._report(str(error))
                batch.done.set_exception(error)
            else:
                self._report("")
                batch.done.set_result(None)
            self._writing_since = None

    def _report(self, problem: str) -> None:
        if problem and not self._problem:
            say(log, logging.ERROR, "reservations cannot be stored, so no pod may grow", error=problem)
        elif self._problem and not problem:
            log.info("reservations are stored again")
        self._problem = problem

    def _try_again(self) -> None:
        """While nothing can be written: whether a whole new journal can."""
        with contextlib.suppress(StoreError):
            self._store.mend()
            self._store.rewrite()
            self._report("")

    def _next(self) -> _Batch | None:
        """Everything that is entered, once it is wanted; None at the end."""
        while True:
            if not self._wanted.wait(_AGAIN_SECONDS if self._problem else None):
                self._try_again()
                continue
            with self._guard:
                if not self._stopping:
                    self._wanted.clear()
                if (batch := self._batch) is not None or self._stopping:
                    self._batch = None
                    return batch

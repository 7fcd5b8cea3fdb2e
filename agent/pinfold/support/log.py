"""The daemon's logging: plain text on a terminal, text with priorities for the journal, and JSON lines otherwise.

Each line is an event name followed by key=value fields. One line is logged for each significant decision.
"""

import json
import logging
import os
import queue
import select
import threading
from datetime import UTC, datetime
from typing import NamedTuple

from pinfold.model.text.safe_text import visible
from pinfold.support.display.table import Tone, toned

STDERR = 2  # the file descriptor
ERROR_PREFIX = "<3>"  # sd-daemon(3): the priority of a line, for the journal
_DROPPED = "log lines dropped: their reader had stopped"
_LOST = "log lines lost: they could not be written"
_TONES = frozendict({logging.WARNING: Tone.WARNING, logging.ERROR: Tone.BAD, logging.CRITICAL: Tone.BAD})
_PRIORITIES = frozendict({logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2})


class ForPrograms(NamedTuple):
    """A field's value for JSON and the journal. A terminal shows `for_people` instead, or omits the field if that is empty."""

    text: str
    for_people: str = ""
    is_json: bool = False  # the journal then shows `for_people` too, because it would escape every quote


def log_event(logger: logging.Logger, level: int, event: str, **fields: object) -> None:
    """Log an event with structured fields. Fields that are None or empty are omitted."""
    facts: dict[str, object] = {}
    for_people, for_journal = {}, {}
    for key, value in fields.items():
        if isinstance(value, ForPrograms):
            facts[key], for_people[key] = value.text, value.for_people
            if value.is_json:
                for_journal[key] = value.for_people
        else:
            facts[key] = value
    extra = {"facts": _without_empty_fields(facts), "for_people": for_people, "for_journal": for_journal}
    logger.log(level, event, extra=extra)


def _without_empty_fields(fields: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in fields.items() if value not in (None, "")}


def _record_fields(record: logging.LogRecord, replacements: str = "") -> dict[str, object]:
    """Return a record's fields. `replacements` names the attribute that has other values for this reader."""
    return _without_empty_fields(getattr(record, "facts", {}) | getattr(record, replacements, {}))


def _format_value(value: object) -> str:
    text = visible(str(value))
    return json.dumps(text) if " " in text or '"' in text or "=" in text else text


class PlainFormatter(logging.Formatter):
    """Formats a record as `event key=value ...`, prefixed with its priority if the output is the journal."""

    def __init__(self, *, journal: bool) -> None:
        super().__init__()
        self._journal = journal
        self._colored = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"

    def format(self, record: logging.LogRecord) -> str:
        fields = _record_fields(record, "for_journal" if self._journal else "for_people")
        text = " ".join(
            [
                visible(record.getMessage()),
                *(f"{key}={_format_value(value)}" for key, value in fields.items()),
            ]
        )
        if record.exc_info:
            text = f"{text}\n{self.formatException(record.exc_info)}"
        if not self._journal:
            tone = _TONES.get(record.levelno, Tone.PLAIN) if self._colored else Tone.PLAIN
            level = toned(f"{record.levelname.lower():7}", tone)
            return f"{datetime.now(UTC).astimezone():%H:%M:%S} {level} {text}"
        prefix = f"<{_PRIORITIES.get(record.levelno, 6)}>"
        return "\n".join(prefix + line for line in text.splitlines())


class JSONFormatter(logging.Formatter):
    """Formats a record as one line of JSON: time, level, event, and the structured fields."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname.lower(),
            "event": record.getMessage(),
            **{key: str(value) for key, value in _record_fields(record).items()},
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line)


def is_journal_stream(descriptor: int) -> bool:
    """Return whether the file descriptor is connected to the journal.

    JOURNAL_STREAM identifies that stream by device and inode (systemd.exec(5)). Checking only that the variable is
    set is not enough, because a shell started by a service inherits it.
    """
    try:
        facts = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{facts.st_dev}:{facts.st_ino}"


def _is_not_grpc_disconnect(record: logging.LogRecord) -> bool:
    """Return False for the harmless traceback that gRPC logs when a client disconnects early, and True otherwise.

    See _handle_exceptions in grpcio's _cygrpc/aio/server.pyx.pxi. The exception is matched by name, because most
    commands never import grpc.
    """
    kind = record.exc_info[0] if record.exc_info else None
    return kind is None or kind.__name__ != "ExecuteBatchError"


class NonBlockingHandler(logging.Handler):
    """A log handler that writes from a background thread, so that a stalled reader never blocks the agent.

    Lines are buffered in a bounded queue. Lines that overflow it or cannot be written (full disk) are dropped, and
    their number is logged once writing resumes.
    """

    def __init__(self, descriptor: int, max_queued_lines: int = 10_000, flush_timeout_seconds: float = 0.5) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._flush_timeout_seconds = flush_timeout_seconds  # how long `flush` waits for the reader at exit
        self._lines: queue.Queue[bytes] = queue.Queue(max_queued_lines)
        self._dropped = 0
        self._written = threading.Condition()
        self._waiting = 0
        threading.Thread(target=self._run_writer_thread, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        if self._dropped and not self._lines.full():
            dropped, self._dropped = self._dropped, 0
            self._enqueue(self._encode_lost_lines_warning(_DROPPED, dropped))
        self._enqueue(self._encode_record(record))

    def _encode_lost_lines_warning(self, message: str, line_count: int) -> bytes:
        facts = {"facts": {"lines": line_count}}
        return self._encode_record(
            logging.makeLogRecord({"levelno": logging.WARNING, "levelname": "WARNING", "msg": message, **facts})
        )

    def _encode_record(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(errors="backslashreplace")

    def _enqueue(self, line: bytes) -> None:
        with self._written:
            self._waiting += 1
        try:
            self._lines.put_nowait(line)
        except queue.Full:
            self._dropped += 1
            self._decrement_pending_lines()

    def _run_writer_thread(self) -> None:
        lost, begun = 0, b""
        while True:
            line = self._lines.get()
            if lost:  # terminate a partly written line first, so that the warning starts on a new line
                line = begun + self._encode_lost_lines_warning(_LOST, lost) + line
            left = self._write_line(line)
            if left:  # the reader has closed the stream, or the disk is full
                lost, begun = lost + 1, b"\n" if begun or len(left) < len(line) else b""
            else:
                lost, begun = 0, b""
            self._decrement_pending_lines()

    def _write_line(self, line: bytes) -> bytes:
        """Write a log line and return any remainder that could not be written."""
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]
            except BlockingIOError:
                select.select([], [self._descriptor], [])
            except OSError, MemoryError:
                break
        return line

    def _decrement_pending_lines(self) -> None:
        with self._written:
            self._waiting -= 1
            self._written.notify_all()

    def flush(self) -> None:
        """Wait until all queued lines are written, for at most `flush_timeout_seconds`."""
        with self._written:
            self._written.wait_for(lambda: not self._waiting, self._flush_timeout_seconds)


def configure_logging(*, verbose: bool = False) -> None:
    """Configure logging to standard error, in journal, terminal or JSON format depending on the type of that stream."""
    handler = NonBlockingHandler(STDERR)
    if is_journal_stream(STDERR):
        handler.setFormatter(PlainFormatter(journal=True))
    elif os.isatty(STDERR):
        handler.setFormatter(PlainFormatter(journal=False))
    else:
        handler.setFormatter(JSONFormatter())
    if not verbose:
        handler.addFilter(_is_not_grpc_disconnect)
    logging.basicConfig(handlers=[handler], level=logging.DEBUG if verbose else logging.INFO, force=True)

"""Logs the daemon's recent decisions to two rotating files, for `pinfold gather` and `pinfold replay`.

The log is only for troubleshooting, and the daemon never reads it. A failed write is reported and has no other effect.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, write_all
from pinfold.reconcile.decision_log.rounds import DecisionRound, RoundEncoder
from pinfold.topology.machine import Machine

CURRENT = file_names.DECISIONS
PREVIOUS = file_names.PREVIOUS_DECISIONS
_TAIL_BYTES = 4 << 20  # the maximum size of a record
_MODE = 0o600  # pod names must not be world-readable


class DecisionLog:
    """The writer of the decision log. After a restart it appends to the same file.

    max_bytes: the combined size limit of both files. Each file can be replayed on its own.
    problem: the error of the last write; "" if it succeeded.
    """

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self._directory = directory
        self._max_file = max_bytes // 2
        self._encoder = RoundEncoder()
        self._last: tuple[Machine, str] | None = None  # the machine and ID of the record that the next one may follow
        self._written = 0
        self._known = False  # whether `_written` matches the file; false after a start or a failed write
        self.problem = ""

    def record(self, rounds: Sequence[DecisionRound]) -> None:
        """Log these rounds of decisions."""
        try:
            if not self._known or self._read_size() != self._written:  # someone may have removed or emptied the file
                self._truncate_partial_line()
            self._known = False  # after any error, the encoder may be ahead of the file
            for each in rounds:
                data = self._encode(each)
                if self._written and self._written + len(data) > self._max_file:
                    self._rotate()
                    data = self._encode(each)
                self._append(data)
        except OSError as error:
            self.problem = f"{self._directory / CURRENT}: {error.strerror}"
        else:
            self.problem, self._known = "", True

    def _read_size(self) -> int:
        try:
            return (self._directory / CURRENT).stat().st_size
        except FileNotFoundError:
            return 0

    def _encode(self, made: DecisionRound) -> bytes:
        machine, after = made.managers.machine, made.plan.state
        record_id = f"{after.epoch}/{after.generation}"
        if after is made.state:  # rejections do not change the state's generation
            record_id += f"/{self._written}"
        follows = self._last[1] if self._last is not None and self._last[0] is machine else ""
        self._last = machine, record_id
        return "".join(line + "\n" for line in self._encoder.encode(made, record_id, follows)).encode()

    def _truncate_partial_line(self) -> None:
        """Remove a partially written last line from the log.

        The next record is then self-contained: it includes the topology and the full state.
        """
        path = self._directory / CURRENT
        self._written, self._last = 0, None
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as stream:
            size = stream.seek(0, os.SEEK_END)
            stream.seek(max(size - _TAIL_BYTES, 0))
            tail = stream.read()
            self._written = size - len(tail) + tail.rfind(b"\n") + 1 if b"\n" in tail or size <= _TAIL_BYTES else 0
            stream.truncate(self._written)

    def _rotate(self) -> None:
        current = self._directory / CURRENT
        if current.exists():
            current.replace(self._directory / PREVIOUS)
        self._written, self._last = 0, None

    def _append(self, data: bytes) -> None:
        descriptor = os.open(
            self._directory / CURRENT, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, _MODE
        )
        try:
            write_all(FileOps(), descriptor, data)
        finally:
            os.close(descriptor)
        self._written += len(data)

"""Logs the daemon's recent decisions to two rotating files, for `pinfold gather` and `pinfold replay`.

The log is only for troubleshooting, and the daemon never reads it. A failed write is reported and has no other effect.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, write_all
from pinfold.model.state import State
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decision_log.records import (
    SnapshotEncoder,
    can_follow,
    decision_record,
    find_pods_with_changed_records,
    is_complete,
    topology_record,
)
from pinfold.reconcile.observation import Decision
from pinfold.support.parsing.json_text import compact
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
        self._machine: tuple[Machine, str] | None = None  # written to the current file
        # the last record, which the next record may refer to
        self._last: tuple[State, Managers, NodeCapacity, str] | None = None
        self._snapshots = SnapshotEncoder()
        self._written = 0
        self._known = False  # whether `_written` matches the file; false after a start or a failed write
        self.problem = ""

    def record(
        self, before: State, after: State, decisions: Sequence[Decision], managers: Managers, capacity: NodeCapacity
    ) -> None:
        """Log the decisions of one reconcile iteration, which changed the state from `before` to `after`."""
        if not can_follow(decisions):
            self._last = None
            return
        ident = f"{after.epoch}/{after.generation}"
        if after is before:  # rejections do not change the state's generation
            ident += f"/{self._written}"
        try:
            if not self._known:
                self._truncate_partial_line()
            if self._written >= self._max_file:
                self._rotate()
            lines = self._encode_records(ident, before, after, decisions, managers, capacity)
            if lines:
                self._append(lines)
                can_be_followed = is_complete(before, after, decisions, managers.resize_rule)
                self._last = (after, managers, capacity, ident) if can_be_followed else None
        except OSError as error:
            self.problem = f"{self._directory / CURRENT}: {error.strerror}"
            self._known = False
        else:
            self.problem = ""

    def _encode_records(
        self,
        record_id: str,
        before: State,
        after: State,
        decisions: Sequence[Decision],
        managers: Managers,
        capacity: NodeCapacity,
    ) -> list[str]:
        lines, machine = [], self._machine
        if machine is None or machine[0] is not managers.machine:
            topology = topology_record(managers.machine)
            lines.append(compact(topology))
            machine, self._last = (managers.machine, str(topology["id"])), None
        follows = self._preceding_record_id(before, managers, capacity)
        record = decision_record(record_id, machine[1], managers.config, capacity, follows, after, decisions)
        if record is None:
            return []
        self._machine = machine
        return [*lines, compact(record) if follows else self._snapshots.encode(record, before, managers.resize_rule)]

    def _preceding_record_id(self, state_before: State, managers: Managers, capacity: NodeCapacity) -> str:
        """Return the ID of the last logged record if its resulting state equals `state_before`. Otherwise return ""."""
        if self._last is None:
            return ""
        state, last_managers, last_node, ident = self._last
        same = last_managers is managers and last_node == capacity and state.grants == state_before.grants
        return ident if same and not find_pods_with_changed_records(state, state_before, managers.resize_rule) else ""

    def _truncate_partial_line(self) -> None:
        """Remove a partially written last line from the log.

        The next record is then self-contained: it includes the topology and the full state.
        """
        path = self._directory / CURRENT
        self._written, self._machine, self._last = 0, None, None
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as stream:
            size = stream.seek(0, os.SEEK_END)
            stream.seek(max(size - _TAIL_BYTES, 0))
            tail = stream.read()
            self._written = size - len(tail) + tail.rfind(b"\n") + 1 if b"\n" in tail or size <= _TAIL_BYTES else 0
            stream.truncate(self._written)
        self._known = True

    def _rotate(self) -> None:
        current = self._directory / CURRENT
        if current.exists():
            current.replace(self._directory / PREVIOUS)
        self._written, self._machine, self._last = 0, None, None

    def _append(self, lines: Sequence[str]) -> None:
        data = "".join(line + "\n" for line in lines).encode()
        descriptor = os.open(
            self._directory / CURRENT, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, _MODE
        )
        try:
            write_all(FileOps(), descriptor, data)
        finally:
            os.close(descriptor)
        self._written += len(data)

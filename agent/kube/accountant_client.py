"""Pushes occupancy reports to a queue accountant: the changes since the last acknowledged report, or a whole report after a gap.

The client keeps two reports, the newest and the one acknowledged last, however long the accountant is away. The accountant
counts a report once, also when it is sent again after a break. Every `beat_seconds` the last report is repeated, so that the
accountant can tell a quiet node from a silent one. The accountant of a large cluster asks for a longer interval.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from agent.errors import AgentError
from agent.formats.occupancy import encode_changes, encode_occupancy
from agent.kube.access import AccessError
from agent.kube.client import Server, StatusError
from agent.kube.newest_report import NewestReport
from agent.model.occupancy import Occupancy
from agent.worker import Worker, backoff

PATH = "/v1/reports"
_MAX_ANSWER = 64 << 10
_LONGEST_BEAT_SECONDS = 3600
_FIRST_WAIT, _LONGEST_WAIT = 0.5, 30.0  # seconds after a failure


class AccountantClient:
    """Pushes from a thread of its own, `worker`, which calls `failed` or `delivered` after each attempt."""

    def __init__(
        self,
        server: Server,
        failed: Callable[[AgentError], None],
        delivered: Callable[[], None],
        beat_seconds: float = 20.0,
    ) -> None:
        self._server = server
        self._failed = failed
        self._delivered = delivered
        self._beat_seconds = beat_seconds
        self._asked_seconds = 0  # the interval that the accountant asked for last
        self._reports = NewestReport()
        self._acknowledged: Occupancy | None = None
        self.worker = Worker("accountant", self._run, self._wake)

    def show(self, report: Occupancy) -> None:
        """Replace the report that is to be sent. Never waits."""
        self._reports.show(report)

    def _wake(self) -> None:
        """End all waits. A report that is on its way may arrive or not."""
        self._reports.stop()
        self._server.abort()

    def _run(self) -> None:
        wait, failures = 0.0, 0
        self._acknowledged = None  # after a crash, start with a full report
        quiet: float | None = None
        while (report := self._reports.next(self._acknowledged, wait=wait, quiet=quiet)) is not None:
            try:
                if not self._push(report):
                    self._acknowledged = None  # it lacks the base: the whole report is next
                    self._push(report)
            except AccessError as error:
                self._failed(error)
                asked = error.retry_after if isinstance(error, StatusError) else None
                wait = backoff(failures, None, asked, _LONGEST_WAIT, _FIRST_WAIT)
                failures += 1
                continue
            if self._acknowledged is not report:
                self._acknowledged = report
                self._delivered()
            wait, failures, quiet = 0.0, 0, max(self._beat_seconds, self._asked_seconds)

    def _push(self, report: Occupancy) -> bool:
        """Send the report; whether it was taken. Raises AccessError."""
        base = self._acknowledged
        text = encode_occupancy(report) if base is None else encode_changes(base, report)
        body = self._server.send("POST", PATH, text.encode(), "application/json", limit=_MAX_ANSWER)
        try:
            answer = json.loads(body)
            taken, self._asked_seconds = answer["taken"], min(int(answer.get("beatSeconds", 0)), _LONGEST_BEAT_SECONDS)
        except (ValueError, KeyError, TypeError, OverflowError) as error:
            raise AccessError(f"{PATH}: not the answer of an accountant") from error
        return bool(taken != "gap")

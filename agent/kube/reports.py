"""Writes the newest occupancy report into Kubernetes, from a thread of its own.

The parts of a report, the node's NodeResourceTopology object and the placement annotations of its pods, are written each by
itself: an error of one holds up the other not at all. A part looks at what is there at the start and now and then; in between it
knows what it has written, and sends only differences.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from math import inf

from agent.errors import AgentError
from agent.kube.access import AccessError
from agent.kube.client import Server, StatusError
from agent.kube.newest_report import NewestReport
from agent.kube.placements import NOT_PINNED, PLACEMENT, STATUS, PodAnnotations
from agent.kube.report_parts import WriterOptions
from agent.kube.topology_object import TopologyObject
from agent.model.occupancy import Occupancy
from agent.worker import Worker, backoff

_BACKOFF_SECONDS = (1.0, 60.0)  # first and longest wait after a failure
_LASTING_SECONDS = 600.0  # longest wait after a failure that ends when a right or a definition is added


@dataclass(slots=True)
class _Part:
    """A part, and when it is tried."""

    content: TopologyObject | PodAnnotations
    check_at: float = -inf
    failures: int = 0  # consecutive
    error: str = ""  # the last of them
    due: float = inf  # when there is something to do without a new report


class ReportWriter:
    """`worker` writes; it calls `failed` or `written` after each attempt.

    omitted: called with the reason why no object is written for this machine. foreign: called, in place of `failed`, where
    another program owns what would be written; it is tried again later.
    rewritten: called when the object was changed, and written again.
    stalled: returns why the agent no longer produces reports, for the heartbeat.
    """

    def __init__(
        self,
        server: Server,
        options: WriterOptions,
        failed: Callable[[AgentError], None],
        written: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
        omitted: Callable[[AgentError], None] = lambda reason: None,
        foreign: Callable[[AgentError], None] | None = None,
        rewritten: Callable[[AgentError], None] = lambda what: None,
        stalled: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._server = server
        self._failed = failed
        self._written = written
        self._clock = clock
        self._reports = reports = NewestReport()
        foreign = foreign or failed
        self._parts: list[_Part] = []
        if options.topology:
            parts = TopologyObject(
                server,
                options,
                reports,
                clock,
                omitted=omitted,
                foreign=foreign,
                rewritten=rewritten,
                outdated=self._outdated,
            )
            self._parts.append(_Part(parts))
        for annotation, enabled in ((PLACEMENT, options.placement), (NOT_PINNED, options.unplaced)):
            if enabled:
                self._parts.append(_Part(PodAnnotations(annotation, server, options, reports, clock, foreign)))
        self._stalled = stalled
        self._pod_statuses = PodAnnotations(STATUS, server, options, reports, clock, foreign)
        self._status_part = _Part(self._pod_statuses)
        if options.status:
            self._parts.append(self._status_part)
        self.worker = Worker("report-writer", self._run, self._wake)

    def show(self, report: Occupancy) -> None:
        """Replace the report that is to be delivered. Never waits."""
        self._reports.show(report)

    def _outdated(self) -> tuple[str, ...]:
        """Return why the published status may be outdated."""
        error = self._status_part.error or self._pod_statuses.denial
        return (*self._stalled(), *([f"cannot annotate pods: {error}"] if error else []))

    def _wake(self) -> None:
        """End all waits. What was not written stays unwritten."""
        self._reports.stop()
        self._server.abort()

    def _run(self) -> None:
        for part in self._parts:
            part.check_at = -inf  # after a crash, what was written is uncertain
        seen: Occupancy | None = None
        delivered: Occupancy | None = None
        while (report := self._reports.next(seen, quiet=self._quiet(seen))) is not None:
            seen = report
            results = [self._attempt(part, report) for part in self._parts]
            if all(results) and report is not delivered:
                delivered = report
                self._written()

    def _quiet(self, seen: Occupancy | None) -> float | None:
        """Seconds until there is something to do without a new report, None for never."""
        due = min(
            (part.due if part.failures else min(part.due, part.content.again_at()) for part in self._parts), default=inf
        )
        return max(due - self._clock(), 0.0) if seen is not None and due < inf else None

    def _attempt(self, part: _Part, report: Occupancy) -> bool:
        """Write a part of the report, unless it waits after an error. Whether the API server has it."""
        if part.failures and self._clock() < part.due:
            return False
        try:
            if self._clock() >= part.check_at:
                part.content.check(report.node)
                # the nodes of a cluster do not all ask at once
                part.check_at = self._clock() + part.content.check_seconds * random.uniform(0.9, 1.0)
            part.content.write(report)
        except AccessError as error:
            if self.worker.stopping.is_set():  # the end of the agent broke it off
                return False
            self._failed(error)
            lasting = isinstance(error, StatusError) and error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
            asked = error.retry_after if isinstance(error, StatusError) else None
            first, longest = _BACKOFF_SECONDS
            longest = _LASTING_SECONDS if lasting else longest
            part.due = self._clock() + backoff(part.failures, None, asked, longest, first)
            part.failures, part.error = part.failures + 1, str(error)
            return False
        part.failures, part.error, part.due = 0, "", part.check_at
        return True

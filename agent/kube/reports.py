"""Writes the newest occupancy report to Kubernetes from a background thread.

The NodeResourceTopology object and the pod annotations have independent writers, so an error in one does not delay the
others. Each writer reads the current objects at startup and periodically. Between reads, it tracks what it has written
and sends only changes. The pod watch shows which annotations another program has changed.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Any

from agent.errors import AgentError
from agent.kube.access import AccessError
from agent.kube.client import HTTPClient, StatusError
from agent.kube.newest_report import ReportMailbox
from agent.kube.placements import NOT_PINNED, PLACEMENT, SHORTAGE, STATUS, PodAnnotationWriter
from agent.kube.report_parts import WriterOptions
from agent.kube.topology_object import TopologyObjectWriter
from agent.model.occupancy import Occupancy
from agent.process.worker import Worker, backoff_seconds

_BACKOFF_SECONDS = (1.0, 60.0)  # first and longest wait after a failure
_PERSISTENT_BACKOFF_SECONDS = 600.0  # maximum backoff after a failure caused by a missing RBAC permission or CRD


@dataclass(slots=True)
class _ReportPart:
    """One independently written part of the report (the topology object or a pod annotation), with its retry state."""

    content: TopologyObjectWriter | PodAnnotationWriter
    check_at: float = -inf
    failures: int = 0  # consecutive
    error: str = ""  # the last error
    due: float = inf  # when the next retry or resync is due


class ReportWriter:
    """Writes occupancy reports to the API server from a background thread, `worker`.

    on_failure, on_written: called in that thread after a failed or a successful write.
    on_skipped: called with the reason why no NodeResourceTopology object is written for this machine.
    on_conflict: called instead of `on_failure` if another program owns the object; the write is retried later.
    on_restored: called when the object was restored after someone else changed it.
    on_obstacle: called after each round of writes with the reason why a part is left out, or None.
    get_stall_reasons: returns the reasons why the agent has stopped producing reports, for the heartbeat.
    """

    def __init__(
        self,
        server: HTTPClient,
        options: WriterOptions,
        on_failure: Callable[[AgentError], None],
        on_written: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
        on_skipped: Callable[[AgentError], None] = lambda reason: None,
        on_conflict: Callable[[AgentError], None] | None = None,
        on_restored: Callable[[AgentError], None] = lambda what: None,
        get_stall_reasons: Callable[[], Iterable[str]] = tuple,
        on_obstacle: Callable[[AgentError | None], None] = lambda error: None,
    ) -> None:
        self._on_obstacle = on_obstacle
        self._server = server
        self._on_failure = on_failure
        self._on_written = on_written
        self._clock = clock
        self._reports = reports = ReportMailbox()
        on_conflict = on_conflict or on_failure
        self._parts: list[_ReportPart] = []
        if options.topology:
            parts = TopologyObjectWriter(
                server,
                options,
                reports,
                clock,
                on_skipped=on_skipped,
                on_conflict=on_conflict,
                on_restored=on_restored,
                get_staleness_reasons=lambda: tuple(get_stall_reasons()),
                get_pod_problem=self._find_pod_problem,
            )
            self._parts.append(_ReportPart(parts))
        for annotation, enabled in (
            (PLACEMENT, options.placement),
            (NOT_PINNED, options.unplaced),
            (SHORTAGE, options.unplaced),
        ):
            if enabled:
                self._parts.append(
                    _ReportPart(PodAnnotationWriter(annotation, server, options, reports, clock, on_conflict))
                )
        self._pod_statuses = PodAnnotationWriter(STATUS, server, options, reports, clock, on_conflict)
        self._status_part = _ReportPart(self._pod_statuses)
        if options.status:
            self._parts.append(self._status_part)
        self.worker = Worker("report-writer", self._run, self._interrupt_worker)

    def submit(self, report: Occupancy) -> None:
        """Set the report to write next, replacing any unwritten one. Never blocks."""
        self._reports.submit(report)

    def observe_pod(self, pod: Mapping[str, Any], is_deleted: bool) -> None:
        """Note the annotations of a Pod object that the pod watch has received. Never blocks."""
        for part in self._parts:
            if isinstance(part.content, PodAnnotationWriter):
                part.content.observe_pod(pod, is_deleted=is_deleted)

    def _find_pod_problem(self) -> str:
        """Return why the status annotations of pods may be outdated; "" if they are current."""
        error = self._status_part.error or self._pod_statuses.policy_denial_message
        return error and f"cannot annotate pods: {error}"

    def _interrupt_worker(self) -> None:
        """Interrupt the worker for shutdown. Pending writes are dropped."""
        self._reports.stop()
        self._server.abort()

    def _run(self) -> None:
        for part in self._parts:
            part.check_at = -inf  # after a crash, what was written is uncertain
        seen: Occupancy | None = None
        delivered: Occupancy | None = None
        while (
            report := self._reports.wait_for_report(seen, timeout_seconds=self._seconds_until_due(seen))
        ) is not None:
            seen = report
            results = [self._try_write_part(part, report) for part in self._parts]
            self._on_obstacle(next(filter(None, (part.content.obstacle for part in self._parts)), None))
            if all(results) and report is not delivered:
                self._on_written()
            delivered = report if all(results) else None

    def _seconds_until_due(self, last_report: Occupancy | None) -> float | None:
        """Return the seconds until the next retry or resync; None if none is scheduled."""
        due = min(
            (part.due if part.failures else min(part.due, part.content.next_retry_at()) for part in self._parts),
            default=inf,
        )
        return max(due - self._clock(), 0.0) if last_report is not None and due < inf else None

    def _try_write_part(self, part: _ReportPart, report: Occupancy) -> bool:
        """Write one part of a report, unless its retry backoff is still running. Return whether the part is up to date."""
        if part.failures and self._clock() < part.due:
            return False
        try:
            if self._clock() >= part.check_at:
                part.content.resync_with_server(report.node)
                # jitter, so that the nodes of a cluster do not all resync at once
                part.check_at = self._clock() + part.content.check_seconds * random.uniform(0.9, 1.0)
            part.content.write(report)
        except AccessError as error:
            if self.worker.stopping.is_set():  # the request was aborted by shutdown
                return False
            error.replace_default_hint("check that the API server is reachable and healthy; the agent retries")
            self._on_failure(error)
            lasting = isinstance(error, StatusError) and error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
            retry_after_seconds = error.retry_after if isinstance(error, StatusError) else None
            first, longest = _BACKOFF_SECONDS
            longest = _PERSISTENT_BACKOFF_SECONDS if lasting else longest
            part.due = self._clock() + backoff_seconds(part.failures, None, retry_after_seconds, longest, first)
            part.failures, part.error = part.failures + 1, str(error)
            return False
        part.failures, part.error, part.due = 0, "", part.check_at
        return True

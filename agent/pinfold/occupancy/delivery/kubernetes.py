"""Writes the newest occupancy report to Kubernetes from background threads.

The NodeResourceTopology object, which has the heartbeat, has its own thread and connection, because an admission webhook can
make each update of a pod take seconds. The pod annotations take turns in a second thread. An error in one part does not
delay the others.

Each writer reads the current objects at startup and periodically. Between reads, it tracks what it has written
and sends only changes. The pod watch shows which annotations another program has changed.

The object is updated at most five times a second. A pod whose update is denied does not hold up the others. Annotations that
are more than a minute behind are a problem, and `kubectl pinfold pods` does not trust late status annotations until they have
caught up.
"""

import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from math import inf
from typing import Any

from pinfold.errors import AgentError
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.occupancy.delivery.pod_annotations import NOT_PINNED, PLACEMENT, SHORTAGE, STATUS, PodAnnotationWriter
from pinfold.occupancy.delivery.topology_object import TopologyObjectWriter
from pinfold.occupancy.rules.values import Occupancy
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.process.worker import Worker, backoff_seconds

_BACKOFF_SECONDS = (1.0, 60.0)  # first and longest wait after a failure
_PERSISTENT_BACKOFF_SECONDS = 600.0  # maximum backoff after a failure caused by a missing RBAC permission or CRD
_LATE_SECONDS = 60.0  # a healthy API server takes all annotations of 250 pods in a quarter of this time
_LATE = AgentError(
    f"the annotations of pods are more than {_LATE_SECONDS:.0f} s behind, because updates of pods are slow",
    hint="look for a slow admission webhook for pods, or for throttling by the API server",
)


@dataclass(slots=True)
class _ReportPart:
    """One independently written part of the report (the topology object or a pod annotation), with its retry state."""

    content: TopologyObjectWriter | PodAnnotationWriter
    check_at: float = -inf
    failures: int = 0  # consecutive
    due: float = inf  # when the next retry or resync is due
    behind_since: float = inf  # when its backlog began
    # Both threads read the following fields.
    written: int = 0  # the number of the last report that is completely written; 0 after a failure
    outdated: AgentError | None = None  # why updates fail or are late
    obstacle: AgentError | None = None


@dataclass(slots=True)
class _Channel:
    """The parts that share a thread and a connection."""

    server: HTTPClient
    reports: ReportMailbox = field(default_factory=ReportMailbox)
    parts: list[_ReportPart] = field(default_factory=list)
    is_stopping: bool = False

    def interrupt(self) -> None:
        """Interrupt the thread for shutdown. Pending writes are dropped."""
        self.is_stopping = True
        self.reports.stop()
        self.server.abort()


class ReportWriter:
    """Writes occupancy reports to the API server from background threads, `workers`, which also call these functions.

    on_failure: called after a failed write.
    on_written: called when all parts of a report are written.
    on_skipped: called with the reason why no NodeResourceTopology object is written for this machine.
    on_conflict: called instead of `on_failure` if another program owns the object; the write is retried later.
    on_restored: called when the object was restored after someone else changed it.
    on_obstacle: called after the writes of each part with the reason why a part is left out or late, or None.
    get_stall_reasons: returns the reasons why the agent has stopped producing reports, for the heartbeat.
    """

    def __init__(
        self,
        settings: ConnectionSettings,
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
        self._on_failure = on_failure
        self._on_written = on_written
        self._clock = clock
        self._newest: tuple[int, Occupancy] | None = None  # with its number, which starts at 1
        self._lock = threading.Lock()  # orders the results of the two threads
        self._written = 0  # the number of the last report of which all parts are written
        self._status_part: _ReportPart | None = None
        on_conflict = on_conflict or on_failure
        node, pods = _Channel(HTTPClient(settings)), _Channel(HTTPClient(settings))
        if options.topology:
            topology = TopologyObjectWriter(
                node.server,
                options,
                node.reports,
                clock,
                on_skipped=on_skipped,
                on_conflict=on_conflict,
                on_restored=on_restored,
                get_staleness_reasons=lambda: tuple(get_stall_reasons()),
                get_pod_problem=self._find_pod_problem,
            )
            node.parts.append(_ReportPart(topology))
        shared = pods.server, options, pods.reports, clock, on_conflict
        status = PodAnnotationWriter(STATUS, *shared) if options.status else None
        if options.placement:
            pods.parts.append(_ReportPart(PodAnnotationWriter(PLACEMENT, *shared, passenger=status)))
        if options.unplaced:
            pods.parts += [_ReportPart(PodAnnotationWriter(each, *shared)) for each in (NOT_PINNED, SHORTAGE)]
        if status is not None:
            self._status_part = _ReportPart(status)
            pods.parts.append(self._status_part)
        self._channels = node, pods
        self._parts = [*node.parts, *pods.parts]
        self.workers = [
            Worker(name, partial(self._run, channel), channel.interrupt)
            for name, channel in (("report-writer", node), ("pod-annotations", pods))
            if channel.parts
        ]

    def submit(self, report: Occupancy) -> None:
        """Set the report to write next, replacing any unwritten one. Never blocks."""
        self._newest = 1 if self._newest is None else self._newest[0] + 1, report
        for channel in self._channels:
            channel.reports.submit(report)

    def observe_pod(self, pod: Mapping[str, Any], is_deleted: bool) -> None:
        """Note the annotations of a Pod object that the pod watch has received. Never blocks."""
        for part in self._parts:
            if isinstance(part.content, PodAnnotationWriter):
                part.content.observe_pod(pod, is_deleted=is_deleted)

    def _find_pod_problem(self) -> str:
        """Return why the status annotations of pods may be outdated; "" if they are current."""
        error = self._status_part and self._status_part.outdated
        return f"cannot annotate pods: {error}" if error else ""

    def _run(self, channel: _Channel) -> None:
        for part in channel.parts:
            part.check_at = -inf  # after a crash, what was written is uncertain
        seen: Occupancy | None = None
        while True:
            seen = channel.reports.wait_for_report(seen, timeout_seconds=self._seconds_until_due(channel, seen))
            if seen is None:
                return
            for part in channel.parts:
                if not channel.is_stopping and (not part.failures or self._clock() >= part.due):
                    self._write_part(channel, part)

    def _seconds_until_due(self, channel: _Channel, last_report: Occupancy | None) -> float | None:
        """Return the seconds until the next turn, retry or resync; None if none is scheduled."""
        due = min(part.due if part.failures else min(part.due, part.content.next_retry_at()) for part in channel.parts)
        return max(due - self._clock(), 0.0) if last_report is not None and due < inf else None

    def _write_part(self, channel: _Channel, part: _ReportPart) -> None:
        """Give one part its turn with the newest report, and pass on the result."""
        assert self._newest is not None
        number, report = self._newest
        try:
            if self._clock() >= part.check_at:
                part.content.resync_with_server(report.node)
                # jitter, so that the nodes of a cluster do not all resync at once
                part.check_at = self._clock() + part.content.check_seconds * random.uniform(0.9, 1.0)
            part.content.write(report)
        except AccessError as error:
            if not channel.is_stopping:  # otherwise, the request was aborted by shutdown
                self._record_failure(part, error)
        else:
            self._record_turn(part, number)

    def _record_failure(self, part: _ReportPart, error: AccessError) -> None:
        error.replace_default_hint("check that the API server is reachable and healthy; the agent retries")
        lasting = isinstance(error, StatusError) and error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
        retry_after_seconds = error.retry_after if isinstance(error, StatusError) else None
        first, longest = _BACKOFF_SECONDS
        longest = _PERSISTENT_BACKOFF_SECONDS if lasting else longest
        part.due = self._clock() + backoff_seconds(part.failures, None, retry_after_seconds, longest, first)
        part.failures += 1
        with self._lock:
            part.outdated, part.written, self._written = error, 0, 0
            self._on_failure(error)

    def _record_turn(self, part: _ReportPart, number: int) -> None:
        """Record a turn without a failure. number: that of the report."""
        content, now = part.content, self._clock()
        has_backlog, denial = False, None
        if isinstance(content, PodAnnotationWriter):
            has_backlog, denial = content.has_backlog, content.denial
        part.failures, part.due = 0, part.check_at
        part.behind_since = min(part.behind_since, now) if has_backlog else inf
        late = _LATE if now - part.behind_since > _LATE_SECONDS else None
        with self._lock:
            part.outdated, part.obstacle = denial or late, content.obstacle or late
            if not has_backlog:
                part.written = number
            self._on_obstacle(next(filter(None, (each.obstacle for each in self._parts)), None))
            before, self._written = self._written, min(each.written for each in self._parts)
            if self._written > before:
                self._on_written()

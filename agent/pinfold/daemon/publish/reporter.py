"""Builds and delivers occupancy reports after the state is saved and enforced.

`Publisher` assigns each report its epoch and generation.

Changes of shared pods without devices are reported in batches, up to a second later. Resizes are reported at once.

A pod's queue, group, preemptibility and GPU fraction follow its labels and annotations. With `sources.apiserver`, they are the
API server's, because the kubelet's copy can lag. While that source is unreachable, they stay as they were.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

from pinfold.config.resolve.sources import node_name
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.occupancy import BoundPod
from pinfold.model.problems import Problem, ProblemKind
from pinfold.occupancy.formats.report import OccupancyEncoder
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.status.node_view import NodeView
from pinfold.status.series import Counters
from pinfold.support.log import log_event
lazy from pinfold.occupancy.annotations.publish import StatusBuilder
lazy from pinfold.occupancy.delivery.accountant_client import AccountantClient
lazy from pinfold.occupancy.delivery.kubernetes import ReportWriter
lazy from pinfold.occupancy.delivery.spool import ReportSpool
lazy from pinfold.support.process.worker import Worker

_log = logging.getLogger("pinfold")
KUBERNETES_SINK = "kubernetes"


class ReportSink(Protocol):
    """A destination to which every occupancy report is delivered."""

    @property
    def name(self) -> str: ...

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        """Deliver or queue a report. Return True if it was delivered, and False if it was only queued.

        observed_at: the monotonic time at which the reported change was observed.
        Raises AgentError if the delivery fails. The caller then retries.
        """


class SpoolSink:
    """A report sink that writes each report to a file in a directory."""

    name = "spool"

    def __init__(self, spool: ReportSpool) -> None:
        self._spool = spool
        self._encoder = OccupancyEncoder()

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        name, text = f"{report.epoch}-{report.generation:012d}", self._encoder.encode(report)
        self._spool.put(name, f"{text}\n".encode())
        return True


class DeliveryStatus:
    """Tracks the report deliveries to one target, for the log, the metrics and the status. A repeated error is logged once.

    The reconcile loop calls `record_queued`. The threads that deliver the reports call the other methods.

    on_change: called when `problem` changes.
    """

    def __init__(
        self,
        name: str,
        counters: Counters,
        clock: Callable[[], float] = time.monotonic,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self._on_change = on_change
        self._failure: AgentError | None = None
        self._obstacle: AgentError | None = None
        self._counters = counters
        self._clock = clock
        self._logged = ""
        self._since: deque[float] = deque(maxlen=1)  # when the oldest undelivered change was observed

    def record_queued(self, observed_at: float) -> None:
        """Record that a report was queued. Delivery latency is measured from `observed_at` of the oldest undelivered report."""
        if not self._since:
            self._since.append(observed_at)

    def record_failure(self, error: AgentError) -> None:
        """Record a failed or partial delivery."""
        self._counters.add("pinfold_report_failures_total", target=self.name)
        # The hint identifies the cause. A message can change with every retry, and each change is published.
        if self._failure is None or self._failure.hint != error.hint:
            self._failure = error
            self._on_change()
        if self._logged != str(error):
            self._logged = str(error)
            log_event(_log, logging.ERROR, "report not delivered", target=self.name, error=error, hint=error.hint)

    def record_skipped_write(self, error: AgentError) -> None:
        """Record that part of a report was not written, because of a conflicting writer or an admission policy denial."""
        self._counters.add("pinfold_report_failures_total", target=self.name)
        log_event(_log, logging.ERROR, "report not delivered", target=self.name, error=error, hint=error.hint)

    def record_obstacle(self, error: AgentError | None) -> None:
        """Record why a part of the reports is not written, although the rest is; None if no part is left out."""
        if error is not self._obstacle:
            self._obstacle = error
            self._on_change()

    @property
    def problem(self) -> Problem | None:
        """Why reports do not arrive, and what to do; None if they do."""
        error = self._failure or self._obstacle
        if error is None:
            return None
        return Problem(
            f"reports are not delivered to reports.{self.name}: {error}", ProblemKind.REPORTS, remedy=error.hint
        )

    def record_delivery(self) -> None:
        """Record a successful delivery."""
        if self._logged:
            self._logged, self._failure = "", None
            self._on_change()
            log_event(_log, logging.INFO, "reports are delivered again", target=self.name)
        self._counters.add("pinfold_reports_total", target=self.name)
        if self._since:
            self._counters.observe("pinfold_report_delay_seconds", self._clock() - self._since.pop(), target=self.name)

    @property
    def is_failing(self) -> bool:
        return bool(self._logged)


class RemoteSink:
    """Sends reports to the Kubernetes API server or to a remote queue accountant, from the sender's `workers`."""

    def __init__(
        self, status: DeliveryStatus, sender: ReportWriter | AccountantClient, workers: Sequence[Worker]
    ) -> None:
        self.name = status.name
        self.sender = sender
        self.workers = workers
        self.status = status

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        self.status.record_queued(observed_at)
        self.sender.submit(report)
        return False


class Reporter:
    """Builds an occupancy report for every change and delivers it to each target.

    clock: returns monotonic time in seconds.
    unix_clock: returns Unix time in seconds.
    status_builder: adds the status annotations to the reports for the API server; None if they are disabled.
    on_problems_changed: called when `problems` changes because of a target that is written synchronously.
    """

    def __init__(
        self,
        node_identity: NodeIdentity,
        targets: tuple[ReportSink, ...],
        counters: Counters,
        *,
        clock: Callable[[], float] = time.monotonic,
        unix_clock: Callable[[], float] = time.time,
        status_builder: StatusBuilder | None = None,
        on_problems_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._status_builder = status_builder
        self._annotated: tuple[NodeView, Occupancy] | None = None
        self._maker = OccupancyMaker(node_identity)
        self._targets = targets
        self._unix_clock = unix_clock
        self._statuses = {
            target.name: DeliveryStatus(target.name, counters, clock, on_problems_changed) for target in targets
        }
        self.report: Occupancy | None = None

    def problems(self) -> tuple[Problem, ...]:
        """Return one message for each destination that does not receive the reports."""
        remote = (target.status for target in self._targets if isinstance(target, RemoteSink))
        return tuple(filter(None, (each.problem for each in (*self._statuses.values(), *remote))))

    def update(self, view: NodeView, bound_pods: tuple[BoundPod, ...], observed_at: float) -> None:
        """Deliver the node's occupancy report if it has changed. Otherwise, retry any failed deliveries.

        bound_pods: the pods that an API server has bound to this node.
        observed_at: the monotonic time at which the change was observed.
        """
        if not self._targets:
            return  # a first report of 250 pods takes tens of milliseconds; the node service builds its own on demand
        previous = self.report
        if self.report is None or self.report.stamp != view.report_stamp:
            self.report = view.build_report(self._maker, self._unix_clock(), bound_pods)
        status_changed = self._update_status_annotations(view, self.report)
        for target in self._targets:
            report, changed = self.report, self.report is not previous
            if target.name == KUBERNETES_SINK and self._annotated is not None:
                report, changed = self._annotated[1], changed or status_changed
            if changed or self._statuses[target.name].is_failing:
                self._deliver(target, report, observed_at)

    def _update_status_annotations(self, view: NodeView, report: Occupancy) -> bool:
        """Refresh the status annotations on a copy of the report; return whether any annotation changed."""
        before = self._annotated
        if self._status_builder is None or (before is not None and view.is_same_as(before[0])):
            return False
        status = self._status_builder.build_annotations(view.external_state, view.managers, view, report.totals)
        self._annotated = view, replace(report, status=status)
        return before is None or before[1].status != status

    def _deliver(self, target: ReportSink, report: Occupancy, observed_at: float) -> None:
        try:
            arrived = target.deliver(report, observed_at)
        except AgentError as error:
            self._statuses[target.name].record_failure(error)
            return
        if arrived:
            self._statuses[target.name].record_queued(observed_at)
            self._statuses[target.name].record_delivery()


# Clients are imported only if configured: they are a large part of the start-up time.


def build_node_identity(config: Config) -> NodeIdentity:
    """Return the node name and queue label to use in occupancy reports."""
    return NodeIdentity(node_name(config), config.reports.queueLabel, config.queues.reclaim)

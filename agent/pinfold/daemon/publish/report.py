"""Builds and delivers occupancy reports after the state is saved and enforced.

`Publisher` assigns each report its epoch and generation.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, cast

from pinfold.config.schema import Config, KubernetesReportsSection
from pinfold.config.setup.sources import node_name, resolve_accountant_connection, resolve_apiserver_connection
from pinfold.errors import AgentError
from pinfold.model.occupancy import BoundPod, Occupancy
from pinfold.model.problems import Problem, ProblemKind
from pinfold.occupancy.formats.report import OccupancyEncoder
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.status.node_view import NodeView
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.servers.health import HealthChecks

if TYPE_CHECKING:
    from pinfold.daemon.publish.event_writer import EventWriter
    from pinfold.occupancy.annotations.publish import StatusBuilder
    from pinfold.occupancy.delivery.accountant_client import AccountantClient
    from pinfold.occupancy.delivery.kubernetes import ReportWriter
    from pinfold.occupancy.delivery.spool import ReportSpool
    from pinfold.parts.queues.accountant.server import QueueServer
    from pinfold.pods.sources.source import PodSourceRunner
    from pinfold.support.process.worker import Worker

_log = logging.getLogger("pinfold")
_KUBERNETES = "kubernetes"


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
            if target.name == _KUBERNETES and self._annotated is not None:
                report, changed = self._annotated[1], changed or status_changed
            if changed or self._statuses[target.name].is_failing:
                self._deliver(target, report, observed_at)

    def _update_status_annotations(self, view: NodeView, report: Occupancy) -> bool:
        """Refresh the status annotations on a copy of the report; return whether any annotation changed."""
        before = self._annotated
        if self._status_builder is None or (before is not None and view.is_same_as(before[0])):
            return False
        status = self._status_builder.build_annotations(view.published_state, view.managers, view, report.totals)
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


def build_reporter(
    config: Config,
    counters: Counters,
    remote_sinks: Sequence[RemoteSink],
    accountant: QueueServer | None,
    on_problems_changed: Callable[[], None] = lambda: None,
) -> Reporter:
    """Build the reporter and its targets, which include the in-process queue accountant if one is running."""
    targets: list[ReportSink] = []
    if accountant is not None:
        from pinfold.parts.queues.accountant.server import EmbeddedAccountantSink

        targets.append(EmbeddedAccountantSink(accountant))
    if (spool := config.reports.spool) is not None:
        from pinfold.occupancy.delivery.spool import ReportSpool

        dropped = partial(counters.add, "pinfold_reports_dropped_total", target=SpoolSink.name)
        targets.append(SpoolSink(ReportSpool(Path(spool.directory), spool.keep, on_dropped=dropped)))
    targets += remote_sinks
    status_builder = None
    if config.reports.kubernetes is not None and config.reports.kubernetes.status:
        from pinfold.occupancy.annotations.publish import StatusBuilder

        namespace, _ = own_pod_name() or ("", "")
        status_builder = StatusBuilder(in_pod="KUBERNETES_SERVICE_HOST" in os.environ, namespace=namespace)
    node = build_node_identity(config)
    return Reporter(
        node, tuple(targets), counters, status_builder=status_builder, on_problems_changed=on_problems_changed
    )


def build_remote_sinks(
    config: Config,
    counters: Counters,
    health_checks: HealthChecks,
    on_problems_changed: Callable[[], None] = lambda: None,
) -> Sequence[RemoteSink]:
    """Build the report sinks for the API server and the accountant. Raises ConfigError if no API server is configured.

    on_problems_changed: also called when the accountant has answered about a pod.
    """
    found: list[RemoteSink] = []
    if (kubernetes := config.reports.kubernetes) is not None:
        status = DeliveryStatus(_KUBERNETES, counters, on_change=on_problems_changed)
        writer = _build_report_writer(config, kubernetes, status, health_checks)
        found.append(RemoteSink(status, writer, writer.workers))
    if (accountant := config.reports.accountant) is not None:
        from pinfold.occupancy.delivery.accountant_client import AccountantClient
        from pinfold.support.kube.client import HTTPClient

        status = DeliveryStatus("accountant", counters, on_change=on_problems_changed)
        client = AccountantClient(
            HTTPClient(resolve_accountant_connection(accountant)),
            status.record_failure,
            status.record_delivery,
            accountant.beatSeconds,
            fail_open=config.queues.failOpen,
            on_answers=on_problems_changed,
        )
        found.append(RemoteSink(status, client, [client.worker]))
    return found


def show_pods_to_writer(sources: Sequence[PodSourceRunner], sinks: Sequence[RemoteSink]) -> None:
    """Let the writer of pod annotations see the Pod objects that the sources receive, so that it can correct them."""
    for sink in sinks:
        if sink.name == _KUBERNETES:
            for source in sources:
                source.on_pod = cast("ReportWriter", sink.sender).observe_pod


def start_event_writer(config: Config, stack: ExitStack) -> EventWriter | None:
    """Start the writer of Kubernetes Events, unless they are disabled."""
    section = config.reports.kubernetes
    if section is None or not section.events:
        return None
    from pinfold.daemon.publish.event_writer import EventWriter
    from pinfold.support.kube.client import HTTPClient

    logged: list[str] = [""]

    def log_error_once(error: AgentError | None) -> None:
        text = str(error) if error is not None else ""
        if text and text != logged[0]:
            log_event(
                _log, logging.WARNING, "event not written", error=text, hint=error.hint if error is not None else ""
            )
        logged[0] = text

    writer = EventWriter(HTTPClient(resolve_apiserver_connection(config)), node_name(config), log_error_once)
    writer.worker.start()
    stack.callback(writer.worker.stop)
    return writer


def build_node_identity(config: Config) -> NodeIdentity:
    """Return the node name and queue label to use in occupancy reports."""
    return NodeIdentity(node_name(config), config.reports.queueLabel, config.queues.reclaim)


def _build_report_writer(
    config: Config, section: KubernetesReportsSection, status: DeliveryStatus, health_checks: HealthChecks
) -> ReportWriter:
    """Build the Kubernetes report writer. Raises ConfigError if no API server is configured."""
    from pinfold.occupancy.delivery.kubernetes import ReportWriter
    from pinfold.occupancy.delivery.options import WriterOptions

    options = WriterOptions(
        topology=section.nodeResourceTopology,
        placement=section.placementAnnotations,
        unplaced=section.unplacedAnnotations,
        status=section.status,
        pods_fingerprint=section.podsFingerprint,
        running_pods_only=section.informerMode == "Shared",
        sparse_numa_ids=section.sparseNUMAIds,
        force=section.force,
        resync_seconds=section.resyncSeconds,
    )

    def log_object_skipped(reason: AgentError) -> None:
        log_event(_log, logging.WARNING, "topology object not written", reason=reason, hint=reason.hint)

    def log_object_restored(reason: AgentError) -> None:
        log_event(_log, logging.WARNING, "topology object written again", why=reason, hint=reason.hint)

    return ReportWriter(
        resolve_apiserver_connection(config),
        options,
        status.record_failure,
        status.record_delivery,
        on_skipped=log_object_skipped,
        on_conflict=status.record_skipped_write,
        on_restored=log_object_restored,
        on_obstacle=status.record_obstacle,
        get_stall_reasons=lambda: [check.reason for check in health_checks.liveness_results().values() if not check.ok],
    )

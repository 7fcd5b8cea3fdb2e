"""Builds the targets of the occupancy reports and the writer of Events from the configuration."""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import cast

from pinfold.config.resolve.sources import node_name, resolve_accountant_connection, resolve_apiserver_connection
from pinfold.config.schema import Config, KubernetesReportsSection
from pinfold.daemon.publish.reporter import (
    KUBERNETES_SINK,
    DeliveryStatus,
    RemoteSink,
    Reporter,
    ReportSink,
    SpoolSink,
    build_node_identity,
)
from pinfold.errors import AgentError
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.servers.health import HealthChecks
lazy from pinfold.daemon.publish.event_writer import EventWriter
lazy from pinfold.occupancy.annotations.publish import StatusBuilder
lazy from pinfold.occupancy.delivery.accountant_client import AccountantClient
lazy from pinfold.occupancy.delivery.kubernetes import ReportWriter
lazy from pinfold.occupancy.delivery.options import WriterOptions
lazy from pinfold.occupancy.delivery.spool import ReportSpool
lazy from pinfold.parts.queues.accountant.server import EmbeddedAccountantSink, QueueServer
lazy from pinfold.pods.sources.source import PodSourceRunner
lazy from pinfold.support.kube.client import HTTPClient

_log = logging.getLogger("pinfold")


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
        targets.append(EmbeddedAccountantSink(accountant))
    if (spool := config.reports.spool) is not None:
        dropped = partial(counters.add, "pinfold_reports_dropped_total", target=SpoolSink.name)
        targets.append(SpoolSink(ReportSpool(Path(spool.directory), spool.keep, on_dropped=dropped)))
    targets += remote_sinks
    status_builder = None
    if config.reports.kubernetes is not None and config.reports.kubernetes.status:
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
        status = DeliveryStatus(KUBERNETES_SINK, counters, on_change=on_problems_changed)
        writer = _build_report_writer(config, kubernetes, status, health_checks)
        found.append(RemoteSink(status, writer, writer.workers))
    if (accountant := config.reports.accountant) is not None:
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
        if sink.name == KUBERNETES_SINK:
            for source in sources:
                source.on_pod = cast("ReportWriter", sink.sender).observe_pod


def start_event_writer(config: Config, stack: ExitStack) -> EventWriter | None:
    """Start the writer of Kubernetes Events, unless they are disabled."""
    section = config.reports.kubernetes
    if section is None or not section.events:
        return None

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


def _build_report_writer(
    config: Config, section: KubernetesReportsSection, status: DeliveryStatus, health_checks: HealthChecks
) -> ReportWriter:
    """Build the Kubernetes report writer. Raises ConfigError if no API server is configured."""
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

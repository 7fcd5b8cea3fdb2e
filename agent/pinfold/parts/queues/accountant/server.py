"""Startup of the queue accountant: its servers, and one thread that polls objects and runs periodic work.

`pinfold queues serve` runs the accountant as a separate process. An agent can also embed the accountant, and then
delivers its node reports directly.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from types import TracebackType
from typing import Self

from pinfold.config.load import ConfigError
from pinfold.config.schema import QueuesAPISection, QueuesGRPCSection, QueuesSection, QueuesWebhookSection
from pinfold.model.eviction import Eviction
from pinfold.model.quantity import QuantityError
from pinfold.occupancy.delivery.accountant_client import PATH as REPORTS_PATH
from pinfold.occupancy.rules.values import Occupancy
from pinfold.parts.queues.accountant.access_reviews import AccessReviewClient
from pinfold.parts.queues.accountant.api import QueueAPI, convert_errors_to_responses
from pinfold.parts.queues.accountant.auth import PROBES, Authorizer
from pinfold.parts.queues.accountant.forwarding import LEDGER_PATH, REVIEW_PATH, Forward, Forwarder
from pinfold.parts.queues.accountant.grpc import QueueGRPCServer
from pinfold.parts.queues.accountant.lease import LeaseCandidate
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache, QueueObjectPoller
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.replica import Replica
from pinfold.parts.queues.accountant.service import AccountantService, Clock, monotonic_unix_clock
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accountant.webhook import PATH as WEBHOOK_PATH
from pinfold.parts.queues.accountant.webhook import WEBHOOK_LIMITS, ResizeWebhook, ReviewForwarder
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.ledger_file import encode_handover
from pinfold.parts.queues.accounting.node_report import MAX_BYTES as MAX_REPORT_BYTES
from pinfold.parts.queues.accounting.node_report import NodeReport, report_of_occupancy
from pinfold.parts.queues.accounting.what_if import FindLocalPod
from pinfold.parts.queues.host.job_answer import FindLocalWait
from pinfold.parts.queues.rules.options import HOST_ACTIONS, Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import parse_total
from pinfold.parts.queues.rules.resize_admission import ResizeOptions
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.status.series import Counters
from pinfold.support.process.worker import Worker
from pinfold.support.servers.connections import QUEUE_API, QUEUE_REPORTS
from pinfold.support.servers.health import HealthCheckResult, HealthChecks, check_workers
from pinfold.support.servers.http import HTTPLimits, HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.routes import (
    AsyncPostRoute,
    InlineRoute,
    PooledRoute,
    PostRoute,
    Request,
    Response,
    Route,
    health_routes,
)
from pinfold.support.servers.sockets import SocketAccess, parse_group
from pinfold.support.servers.supervisor import ServerSupervisor
from pinfold.support.servers.tls import GRPCCertificates, ServerTLS

_log = logging.getLogger("pinfold")
TICK_SECONDS = 5.0
_BATCH_SECONDS = 0.02  # pod events are applied at most this often
# Agents keep their connection between reports. Some bearer tokens have several kilobytes.
API_LIMITS = HTTPLimits(head_bytes=16384, connections=QUEUE_API, idle_seconds=300.0)


def options_from_config(section: QueuesSection) -> AccountantOptions:
    """Convert the `queues` configuration section to accountant options."""
    return AccountantOptions(
        QueueOptions(
            section.kValue,
            section.relcaimerSaturationMultiplier,
            section.queuePriorityInQuotaReclaim,
            Profile.parse(section.profile),
            section.forbidTakeBack,
            actions=HOST_ACTIONS if section.reclaim else QueueOptions().actions,
            quota_by_priority=section.quotaByPriority,
            k_value_given="kValue" in section.model_fields_set,
        ),
        ResizeOptions(
            section.schedulerName,
            section.validateQuota,
            section.blockUpsizeOnBoundedQueues,
            section.podLevelRequests,
        ),
        LedgerOptions(section.ledgerSeconds) if section.ledger else None,
        section.queueLabel,
        section.silentSeconds,
        section.settleSeconds,
        section.patienceSeconds,
        frozenset("queueLabelKey" if name == "queueLabel" else name for name in section.model_fields_set),
        untrusted_reports=section.accepts_remote_reports,
        fail_open=section.failOpen,
        reclaim=section.reclaim,
    )


def configured_total_capacity(config: QueuesSection) -> ResourceQuantities | None:
    """Return the configured cluster capacity, or None if it is unset and the sum of the nodes' capacities applies.

    Raises ConfigError if the value is invalid.
    """
    try:
        return parse_total(config.total) if config.total else None
    except (ValueError, QuantityError) as error:
        raise ConfigError(f"queues.total: {error}") from error


def check_api_authentication(section: QueuesSection) -> None:
    """Raise ConfigError if the API would serve other machines without authenticating them."""
    api = section.api
    if api.port and api.certificate and not section.accepts_remote_reports and api.address not in ("127.0.0.1", "::1"):
        raise ConfigError(
            "queues.api: a non-loopback address requires client authentication: set clientCA or auth.kubernetes"
        )


class QueueServer:
    """The accountant with all its servers, as a context manager.

    clock: returns Unix seconds.
    cluster: the API server watches, used in addition to the object files.
    lease: the election candidate, if there are several replicas.
    on_tick: called every few seconds with the number of tracked pods.
    review_client: the access review client for `auth.kubernetes`.
    forwarder: the forwarding client for `lease.forward`.
    local_node, find_local_pod, find_local_wait, get_evictions: the node, pods and evictions of the hosting agent.
    on_objects_changed: called when the object files or `object_problems` have changed.
    waits_for_ports: run without a listener while its port is in use, and list that in `port_problems`.

    Entering the context raises AgentError if a component cannot be started.
    """

    def __init__(
        self,
        config: QueuesSection,
        loop: ServingLoop,
        clock: Clock | None = None,
        *,
        cluster: ClusterObjectCache | None = None,
        lease: LeaseCandidate | None = None,
        on_tick: Callable[[int], None] | None = None,
        review_client: AccessReviewClient | None = None,
        forwarder: Forwarder | None = None,
        find_local_pod: FindLocalPod = lambda name: None,
        find_local_wait: FindLocalWait = lambda name: None,
        local_node: str = "",
        get_evictions: Callable[[], tuple[Eviction, ...]] = tuple,
        node_page: str = "",
        on_objects_changed: Callable[[], None] = lambda: None,
        waits_for_ports: bool = False,
    ) -> None:
        self._node_page = node_page
        self.health_checks = HealthChecks()
        self.counters = Counters(QUEUE_SERIES)
        self.webhook: HTTPServer | None = None
        self.api: HTTPServer | None = None
        self.grpc: QueueGRPCServer | None = None
        self._section = config
        self._loop = loop
        self._clock = clock or monotonic_unix_clock()
        self._cluster = cluster
        self._lease = lease
        self._on_tick = on_tick
        self._reviews = review_client
        self._forwarder = forwarder
        self._find_local_pod = find_local_pod
        self._find_local_wait = find_local_wait
        self._authorizer = Authorizer(config.auth, review_client)
        self._stack = ExitStack()
        self._supervisor = ServerSupervisor()
        self._waits_for_ports = waits_for_ports
        self.port_problems = self._supervisor.problems
        self._local_node = local_node
        self._get_evictions = get_evictions
        self._on_objects_changed = on_objects_changed

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def _start(self) -> None:
        section = self._section
        store = None
        if section.stateDirectory:
            store = self._stack.enter_context(AccountantStore(Path(section.stateDirectory)))
        self.service = AccountantService(
            options_from_config(section), self._clock, store, configured_total_capacity(section), self._local_node
        )
        self._stack.callback(self.service.close)
        paths = [Path(each) for each in section.objects]
        poller = QueueObjectPoller(paths, self._cluster, self.service, self.health_checks, self._on_objects_changed)
        self.object_problems = poller.problems
        if self._cluster is not None:
            self._cluster.start()
            self._stack.callback(self._cluster.stop)
        poller.poll()
        self._update_nodes_health_check()
        self.health_checks.register_probe("workers", check_workers)
        self.health_checks.register_probe(
            "store", lambda: HealthCheckResult(not self.service.ledger_error, self.service.storage_error)
        )
        if (reviews := self._reviews) is not None:
            self._stack.callback(reviews.close)
            self.health_checks.register_probe("access-reviews", lambda: HealthCheckResult(True, reviews.problem))
        forward = self._start_replica(poller)
        self.health_checks.set("sockets", HealthCheckResult(False, "the servers are starting"))
        self._start_servers(forward)
        self.health_checks.set("sockets", HealthCheckResult(True))
        self._update_grpc_health()
        self._due = threading.Event() if self._cluster is None else self._cluster.pod_events
        self._worker = Worker("queues", lambda: self._run_poll_loop(poller), self._due.set)
        self._worker.start()
        self._stack.callback(self._worker.stop, math.inf)

    def prepare_shutdown(self) -> None:
        """Prepare for shutdown: release the Lease, and forward requests until this replica leaves the Service's endpoints.

        Does nothing unless `lease.forward` is set.
        """
        if (lease := self._section.lease) is not None and lease.forward is not None:
            self._replica.step_down()
            for server in filter(None, (self.webhook, self.api)):
                server.drain()
            time.sleep(lease.forward.drainSeconds)

    def _start_replica(self, poller: QueueObjectPoller) -> Forward | None:
        forwarder = self._forwarder
        fetch = None if forwarder is None else forwarder.fetch_ledger
        self._replica = replica = Replica(self.service, self._lease, intake=poller, fetch_ledger=fetch)
        replica.start()
        self._stack.callback(replica.stop)  # runs after all listeners have stopped
        if self._lease is not None:
            self.health_checks.register_probe("lease", replica.check_readiness)
        if forwarder is None:
            return None
        self.health_checks.register_probe("forwarding", lambda: HealthCheckResult(True, forwarder.problem))
        return lambda request, deadline, timeout: forwarder.forward(request, replica.standby_reason, deadline, timeout)

    def _start_servers(self, forward: Forward | None) -> None:
        section, standby = self._section, self._replica.standby_reason
        queries = QueueQueries(self.service, standby, self._find_local_pod, self._find_local_wait)
        api = QueueAPI(queries, self.service, self.counters, forward, self._get_evictions, self._node_page)
        self._stack.callback(api.close)
        health = health_routes(self.health_checks)
        self._serve_webhook(section.webhook, health, forward)
        metrics = QueueMetrics(self.service, self.counters, standby, section.metricsNamespace).handle_scrape
        routes: dict[str, Route] = {**api.read_routes(), **health, "/metrics": PooledRoute(metrics, api.reads)}
        # A separate event loop, so that reports from thousands of nodes do not delay the webhook.
        loop = self._stack.enter_context(ServingLoop(self._loop.budget))
        self._serve_api(loop, section.api, routes, api)
        if section.socket:
            access = SocketAccess(Path(section.socket), int(section.socketMode, 8), parse_group(section.socketGroup))
            posts = {**api.query_routes(), **api.write_routes()}
            self._start_server(HTTPServer(loop, "", 0, routes, API_LIMITS, posts=posts, socket=access))
        self._serve_grpc(section.grpc, queries, forward)

    def _create_review_route(self, forwarder: ReviewForwarder | None = None) -> AsyncPostRoute:
        """Return an admission review handler for use on a single event loop."""
        return ResizeWebhook(
            self.service,
            self.counters,
            fail_open=self._section.failOpen,
            standby_reason=self._replica.standby_reason,
            forward_review=None if forwarder is None else forwarder.send_to_leader,
            known_pods_only=self._section.checks_known_pods_only,
        ).build_post_route()

    def _serve_webhook(
        self, config: QueuesWebhookSection, probe_routes: Mapping[str, Route], forward: Forward | None
    ) -> None:
        if not config.port:
            return
        holder = None if forward is None else ReviewForwarder(forward)
        if holder is not None:
            self._stack.callback(holder.threads.shutdown, cancel_futures=True)
        tls = ServerTLS(Path(config.certificate), Path(config.key), _optional_path(config.clientCA))
        self.health_checks.register_probe("webhook-certificate", lambda: HealthCheckResult(True, tls.reload_error))
        posts = {WEBHOOK_PATH: self._create_review_route(holder)}
        self.webhook = HTTPServer(
            self._loop,
            config.address,
            config.port,
            probe_routes,
            WEBHOOK_LIMITS,
            posts=posts,
            tls=tls,
            open_paths=PROBES,
        )
        self._start_server(self.webhook, "queues.webhook.port")

    def _serve_api(
        self, loop: ServingLoop, config: QueuesAPISection, routes: Mapping[str, Route], api: QueueAPI
    ) -> None:
        if not config.port:
            return
        check_api_authentication(self._section)
        tls: ServerTLS | None = None
        posts: dict[str, PostRoute | AsyncPostRoute] = dict(api.query_routes())
        limits, guard = API_LIMITS, None
        if config.certificate:
            tls = files = ServerTLS(Path(config.certificate), Path(config.key), _optional_path(config.clientCA))
            self.health_checks.register_probe("api-certificate", lambda: HealthCheckResult(True, files.reload_error))
            if self._section.accepts_remote_reports:
                posts |= api.write_routes()
                limits, guard = replace(limits, connections=QUEUE_REPORTS), self._authorizer.authorize_request
        posts.setdefault(REPORTS_PATH, PostRoute(_reject_unauthenticated_report, MAX_REPORT_BYTES))
        if self._forwarder is not None:
            posts[REVIEW_PATH] = self._create_review_route()
            ledger = convert_errors_to_responses(lambda _: Response(encode_handover(self._replica.export_ledger())))
            routes = {**routes, LEDGER_PATH: InlineRoute(ledger)}
        self.api = HTTPServer(loop, config.address, config.port, routes, limits, posts=posts, tls=tls, guard=guard)
        self._start_server(self.api, "queues.api.port")

    def _serve_grpc(self, config: QueuesGRPCSection, queries: QueueQueries, forward: Forward | None) -> None:
        if not config.socket and not config.port:
            return
        access = tls = None
        if config.socket:
            access = SocketAccess(Path(config.socket), int(config.socketMode, 8), parse_group(config.socketGroup))
        if config.certificate:
            tls = files = GRPCCertificates(Path(config.certificate), Path(config.key), _optional_path(config.clientCA))
            self.health_checks.register_probe("grpc-certificate", lambda: HealthCheckResult(True, files.reload_error))
        authorizer = None if self._section.auth is None else self._authorizer
        self.grpc = QueueGRPCServer(self._loop, queries, access, config.address, config.port, tls, authorizer, forward)
        self._start_server(self.grpc, "queues.grpc.port")

    def _start_server(self, server: HTTPServer | QueueGRPCServer, port_key: str = "") -> None:
        self._supervisor.start(server, port_key if self._waits_for_ports else "")
        self._stack.callback(server.stop)

    def apply_local_report(self, report: NodeReport) -> None:
        """Apply a full node report from the agent that embeds this accountant. That agent's node is never marked stale."""
        self._local_node = report.node
        self.service.apply_node_report(report)

    def _run_poll_loop(self, poller: QueueObjectPoller) -> None:
        due = time.monotonic() + TICK_SECONDS
        period, polled = min(self._section.objectsPeriodSeconds, TICK_SECONDS), time.monotonic()
        while not self._worker.stopping.wait(min(_BATCH_SECONDS, period) if self._due.is_set() else 0):
            if self._due.wait(polled + period - time.monotonic()) and time.monotonic() < polled + period:
                self._due.clear()
                self._run_and_log_errors(poller.poll_pods)
                continue
            polled = time.monotonic()
            self._run_and_log_errors(poller.poll)
            self._run_and_log_errors(self._update_nodes_health_check)
            self._run_and_log_errors(self._update_grpc_health)
            if time.monotonic() >= due:
                self._run_and_log_errors(self._run_periodic_tasks)
                self._run_and_log_errors(self._restart_missing_servers)
                due = time.monotonic() + TICK_SECONDS

    def _restart_missing_servers(self) -> None:
        error = self._supervisor.restart_missing()
        self.health_checks.set("sockets", HealthCheckResult(not error, error))

    def _update_grpc_health(self) -> None:
        """Update the status of the gRPC health service from the current readiness checks."""
        if self.grpc is not None:
            self.grpc.set_ready(ready=self.health_checks.is_ready())

    def _run_periodic_tasks(self) -> None:
        if self._local_node:
            self.service.mark_node_alive(self._local_node)
        pods = self.service.run_periodic_tasks()
        if self._on_tick is not None:
            self._on_tick(pods)

    def _run_and_log_errors(self, step: Callable[[], None]) -> None:
        try:
            step()
        except Exception as error:  # noqa: BLE001 - a bug in one step must not stop the others
            _log.error("queue accounting: a step failed; it is tried again")
            self._worker.record_crash(error, TICK_SECONDS)

    def _update_nodes_health_check(self) -> None:
        """Update the `nodes` health check with the node counts.

        The check always passes, because the webhook itself handles missing node reports.
        """
        counted, stale, missing = self.service.node_counts()
        self.health_checks.set(
            "nodes", HealthCheckResult(True, f"{counted} counted, {stale} of them stale, {missing} missing")
        )


def _reject_unauthenticated_report(_: Request) -> Response:
    text = "reports need an authenticated client: set queues.api.clientCA or queues.auth.kubernetes, or use queues.socket\n"
    return Response(text, status=HTTPStatus.METHOD_NOT_ALLOWED)


def _optional_path(text: str) -> Path | None:
    return Path(text) if text else None


class EmbeddedAccountantSink:
    """The report sink for an accountant embedded in the agent. Delivery is synchronous."""

    name = "queues"

    def __init__(self, server: QueueServer) -> None:
        self._server = server

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        self._server.apply_local_report(report_of_occupancy(report))
        return True

"""Starts the local servers: PodResources, node service, HTTP, control socket, device plugin.

Disabled servers are not imported, which saves start-up time and memory.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

lazy from prometheus_client import CollectorRegistry, ProcessCollector

from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.resolve.servers import (
    build_http_tls,
    node_service_socket_access,
    podresources_endpoints,
    queue_page_url,
)
from pinfold.config.resolve.sources import node_name
from pinfold.config.schema import Config
from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.inbox import Inbox
from pinfold.daemon.loop import Daemon
from pinfold.daemon.observe.devices import any_pod_awaits_devices, list_awaited_resources
from pinfold.daemon.publish.reporter import build_node_identity
from pinfold.model.problems import Problem
from pinfold.parts.device_plugin.feature import TokenAdvertiser
from pinfold.podresources.server import PodResourcesServer
from pinfold.reconcile.devices.assigned import requested_tokens
from pinfold.startup.kubelet_devices import upstream_socket
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.servers.health import HealthCheckResult, HealthChecks, SourceHealth
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.supervisor import ServerSupervisor
from pinfold.topology.hardware import Topology
from pinfold.topology.machine import Machine
from pinfold.topology.sysfs.reader import read_topology
lazy from pinfold.daemon.gate.plugin import StartGate
lazy from pinfold.podresources.upstream import UpstreamAccess, UpstreamPoller
lazy from pinfold.status.metrics import NodeCollector, NodeMetricsInput, metrics_route
lazy from pinfold.status.node_service import NodeService
lazy from pinfold.status.page_routes import StatusPage
lazy from pinfold.support.servers.http import HTTPServer
lazy from pinfold.support.servers.routes import Route, health_routes


class AgentServers:
    """The local servers of one agent.

    resources: the PodResources server, which the reconcile loop updates.
    views: the node snapshots that the reconcile loop publishes for the other servers.
    devices: the client of the upstream PodResources server, if one is configured.
    tokens: the device plugin, which is a feature of the reconcile loop.
    """

    def __init__(
        self,
        config: Config,
        loop: ServingLoop,
        get_snapshot: Callable[[], Snapshot],
        counters: Counters,
        health_checks: HealthChecks,
        inbox: Inbox,
        gate: StartGate | None,
        get_kubelet: Callable[[], Kubelet],
        has_startup_taint: Callable[[], bool] = lambda: False,
    ) -> None:
        self._config = config
        self._loop = loop
        self._snapshot = get_snapshot
        self._gate = gate
        self._has_startup_taint = has_startup_taint
        self._counters = counters
        self._health_checks = health_checks
        self._get_certificate_error: Callable[[], str] = lambda: ""
        self.resources = PodResourcesServer(loop, podresources_endpoints(config))
        self.devices = _build_upstream_client(config, loop, get_snapshot, inbox.notify, get_kubelet)
        self.views = NodeSnapshots()
        self.tokens = TokenAdvertiser(config, loop, inbox.notify, inbox.is_loop_stalled)
        self._supervisor = ServerSupervisor()

    def recreate_sockets(self) -> str:
        """Recreate the sockets whose file was removed, and retry the ports that were in use; return the error, if any."""
        return self._supervisor.restart_missing()

    def problems(self) -> tuple[Problem, ...]:
        """Return the servers' problems that do not affect readiness, one sentence each."""
        problems = self._supervisor.problems()
        if error := self._get_certificate_error():
            problems += (Problem(error, remedy="replace the files; the previous certificate stays in use"),)
        return problems

    def start(self, daemon: Daemon, stack: ExitStack) -> None:
        """Run the first reconcile iteration, then start all servers.

        stack: stops the servers when it is closed.
        """
        if self.devices is not None:  # first, so that the devices are usually known before any pod source responds
            self.devices.start()
            stack.callback(self.devices.stop)
        stack.callback(self.tokens.stop)
        self.resources.start(daemon.run_first_iteration())
        stack.callback(self.resources.stop)
        self._supervisor.add(self.resources)
        # Until every server listens, the probes fail. The node service starts last, because it reports the loop's view.
        self._health_checks.set("sockets", HealthCheckResult(False, "the servers are starting"))
        service = self._build_node_service()
        # Metrics and the status page are loaded at their first request: containers may be waiting for the agent's start.

        def lazy_metrics_routes(*, is_private: bool) -> Mapping[str, Route]:
            pod_names = is_private or self._config.metrics.podNames
            return _lazy_routes(
                ("/metrics",), partial(self._build_metrics_routes, daemon, service, pod_names=pod_names)
            )

        if self._config.http.port:
            # with TLS, the server may listen on any address and /metrics needs no client certificate
            self._start_http_server(daemon, lazy_metrics_routes(is_private=not self._config.http.certificate), stack)
        if self._config.metrics.port:
            self._start_metrics_server(lazy_metrics_routes(is_private=False), stack)
        control = stack.enter_context(ControlServer(Path(self._config.control.socket), daemon.call))
        self._supervisor.add(control)
        if service is not None:
            self._supervisor.start(service)
            stack.callback(service.stop)
        self._health_checks.set("sockets", HealthCheckResult(True))

    def _build_node_service(self) -> NodeService | None:
        config = self._config
        if not config.nodeService.socket:
            return None

        return NodeService(
            self._loop, node_service_socket_access(config), self.views, node_name(config), build_node_identity(config)
        )

    def _start_http_server(self, daemon: Daemon, metrics_routes: Mapping[str, Route], stack: ExitStack) -> None:
        """Serve probes, metrics and the status page."""
        config, health_checks = self._config, self._health_checks
        page = _lazy_routes(("/", "/live", "/explain"), partial(self._build_status_page_routes, daemon))
        routes = {**health_routes(health_checks), **metrics_routes, **page}
        tls = build_http_tls(config)
        if tls is not None:
            health_checks.register_probe("http-certificate", lambda: HealthCheckResult(True, tls.reload_error))
            self._get_certificate_error = lambda: tls.reload_error
        http = HTTPServer(
            self._loop,
            config.http.address,
            config.http.port,
            routes,
            tls=tls,
            open_paths=frozenset({"/metrics"}),
        )
        self._supervisor.start(http, "http.port")
        stack.callback(http.stop)

    def _start_metrics_server(self, metrics_routes: Mapping[str, Route], stack: ExitStack) -> None:
        """Serve probes and metrics on the `metrics_routes` port, without authentication."""
        section = self._config.metrics
        routes = {**health_routes(self._health_checks, reasons=False), **metrics_routes}
        http = HTTPServer(self._loop, section.address, section.port, routes, public=True)
        self._supervisor.start(http, "metrics.port")
        stack.callback(http.stop)

    def _build_metrics_routes(
        self, daemon: Daemon, service: NodeService | None, *, pod_names: bool
    ) -> Mapping[str, Route]:
        registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        observed, names = partial(self._collect_metrics_input, daemon, service), self._config.http.kubeletMetrics
        registry.register(
            NodeCollector(
                observed, self._counters, self.resources.call_counts, kubelet_names=names, pod_names=pod_names
            )
        )
        return {"/metrics": metrics_route(registry)}

    def _build_status_page_routes(self, daemon: Daemon) -> Mapping[str, Route]:
        machine = _cached_topology_reader(self._config, self._snapshot)
        queue_page = queue_page_url(self._config)
        return StatusPage(self.views, node_name(self._config), machine, daemon.interference, queue_page).routes()

    def _collect_metrics_input(self, daemon: Daemon, service: NodeService | None) -> NodeMetricsInput:
        """Return the current node data from which the Prometheus gauges are computed."""
        return replace(
            NodeMetricsInput.of(self.views.read()[1]),
            ready=self._health_checks.is_ready(),
            sources=self._source_health(daemon),
            watchers=service.watcher_count if service is not None else 0,
            nri_enabled=self._gate is not None,
            nri_connected=self._gate is not None and self._gate.is_connected,
            has_startup_taint=self._has_startup_taint(),
            interference=daemon.interference(),
        )

    def _source_health(self, daemon: Daemon) -> Mapping[str, SourceHealth]:
        """Return the health of every pod source and of the upstream PodResources server, by name."""
        if self.devices is None or not self.devices.is_enabled():
            return daemon.source_health()
        return {**daemon.source_health(), "podresources-upstream": self.devices.health()}


def _lazy_routes(paths: Iterable[str], build: Callable[[], Mapping[str, Route]]) -> Mapping[str, Route]:
    """Return routes that are built lazily, on the first request."""
    routes = cache(build)
    return dict.fromkeys(paths, lambda request: routes()[request.path](request))


def _build_upstream_client(
    config: Config,
    loop: ServingLoop,
    get_snapshot: Callable[[], Snapshot],
    on_change: Callable[[], None],
    get_kubelet: Callable[[], Kubelet],
) -> UpstreamPoller | None:
    """Return a client for the upstream PodResources server, the source of device data; None if there is none."""
    section = config.upstream
    if section is None:
        return None

    def locate() -> Path:
        return upstream_socket(config, get_kubelet())

    own = frozenset(each.access.path for each in podresources_endpoints(config))
    is_requested = config.podResources.upstream is not None or config.devicePlugin is not None
    has_token_requests = _watch_for_token_requests(get_snapshot)
    return UpstreamPoller(
        loop,
        UpstreamAccess(locate(), section.periodSeconds, section.timeoutSeconds, locate, own),
        lambda: frozenset(get_snapshot().state.pods),
        on_change,
        lambda: any_pod_awaits_devices(get_snapshot().state),
        lambda: get_snapshot().rules.managers.machine.numa_mask,
        # the topology policy can be reloaded
        lambda: is_requested or get_snapshot().rules.managers.aligned or has_token_requests(),
        get_awaited_resources=lambda: list_awaited_resources(get_snapshot().state),
    )


def _watch_for_token_requests(get_snapshot: Callable[[], Snapshot]) -> Callable[[], bool]:
    """Return a function that tells whether a pod requests CPU tokens. It reads the pods only after they have changed."""
    known: tuple[object, bool] = None, False

    def has_requests() -> bool:
        nonlocal known
        pods, last = get_snapshot().state.pods, known
        if last[0] is not pods:
            known = last = pods, any(requested_tokens(each.pod) for each in pods.values())
        return last[1]

    return has_requests


def _cached_topology_reader(config: Config, get_snapshot: Callable[[], Snapshot]) -> Callable[[], Topology]:
    """Return a function that reads the machine topology for the status page, and caches it until the hardware changes."""
    known: list[tuple[Machine, Topology]] = []

    def read_cached_topology() -> Topology:
        machine = get_snapshot().rules.managers.machine
        if not known or known[0][0] is not machine:
            known[:] = [(machine, read_topology(Path(config.node.root)))]
        return known[0][1]

    return read_cached_topology

"""The `pinfold scheduler-extender` command."""

import logging
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.config.resolve.sources import resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.parts.scheduler.api import extender_routes
from pinfold.parts.scheduler.cluster import LiveCluster
from pinfold.parts.scheduler.metrics import ExtenderMetrics
from pinfold.support.file_types import exists
from pinfold.support.kube.access import AccessConfigError, ConnectionSettings
from pinfold.support.kube.kubeconfig import read_kubeconfig
from pinfold.support.log import configure_logging, log_event
from pinfold.support.process.gc_freeze import GarbageCollectionPolicy
from pinfold.support.process.signals import handle_signals
from pinfold.support.servers.health import HealthCheckResult, HealthChecks, check_workers
from pinfold.support.servers.http import HTTPLimits, HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.routes import health_routes

_BIND_THREADS = 16
# The scheduler binds each pod on its own connection, and keeps idle ones for 90 s.
_LIMITS = HTTPLimits(idle_seconds=120.0, connections=512)
_COLLECT_SECONDS = 2.0
_log = logging.getLogger("pinfold")


def run_scheduler_extender(port: int, metrics_port: int | None, agent_namespace: str, verbose: bool) -> int:
    run_until_stopped()
    configure_logging(verbose=verbose)
    cluster, health, stopped = LiveCluster(_find_api_server(), agent_namespace), HealthChecks(), threading.Event()
    handle_signals({signal.SIGTERM: stopped.set, signal.SIGINT: stopped.set})
    health.register_probe("synced", lambda: HealthCheckResult(not (problem := cluster.problem), problem))
    health.register_probe("workers", check_workers)
    metrics, garbage = ExtenderMetrics(cluster), GarbageCollectionPolicy()
    with ExitStack() as stack:
        loop, binders = (
            stack.enter_context(ServingLoop()),
            stack.enter_context(ThreadPoolExecutor(_BIND_THREADS, "bind")),
        )
        routes = {**health_routes(health), "/metrics": metrics.serve}
        servers = [
            HTTPServer(loop, "127.0.0.1", port, routes, _LIMITS, posts=extender_routes(cluster, metrics, binders))
        ]
        if metrics_port is not None:
            servers.append(
                HTTPServer(loop, "::", metrics_port, routes | dict(health_routes(health, reasons=False)), public=True)
            )
        for server in servers:
            server.start()
            stack.callback(server.stop)
        cluster.start()
        stack.callback(cluster.stop)
        log_event(_log, logging.INFO, "scheduler extender started", address=f"127.0.0.1:{port}")
        while not stopped.wait(_COLLECT_SECONDS):
            garbage.collect(pod_count=0)
    return 0


def _find_api_server() -> ConnectionSettings:
    """Return the first existing file of $KUBECONFIG, or the in-cluster configuration. Raises BadInputError."""
    if paths := [Path(each) for each in os.environ.get("KUBECONFIG", "").split(os.pathsep) if each]:
        try:
            return read_kubeconfig(next(filter(exists, paths), paths[0]))
        except AccessConfigError as error:
            raise AccessConfigError(str(error), hint="set KUBECONFIG to a complete kubeconfig file") from error
    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        raise AccessConfigError("no API server is configured", hint="set KUBECONFIG, or run the extender in a pod")
    return resolve_apiserver_connection(Config())

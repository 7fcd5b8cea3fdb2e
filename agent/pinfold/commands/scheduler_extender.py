"""The `pinfold scheduler-extender` command."""

import os
import signal
import threading
from contextlib import ExitStack
from pathlib import Path
lazy import logging
lazy from concurrent.futures import ThreadPoolExecutor

import click

from pinfold.commands.common.lifetime import run_until_stopped
lazy from pinfold.config.resolve.sources import resolve_apiserver_connection
lazy from pinfold.config.schema import Config
lazy from pinfold.parts.scheduler.api import extender_routes
lazy from pinfold.parts.scheduler.cluster import LiveCluster
lazy from pinfold.parts.scheduler.metrics import ExtenderMetrics
lazy from pinfold.support.file_types import exists
lazy from pinfold.support.kube.access import AccessConfigError, ConnectionSettings
lazy from pinfold.support.kube.kubeconfig import read_kubeconfig
lazy from pinfold.support.log import configure_logging, log_event
lazy from pinfold.support.process.gc_freeze import GarbageCollectionPolicy
lazy from pinfold.support.process.signals import handle_signals
lazy from pinfold.support.servers.health import HealthCheckResult, HealthChecks, check_workers
lazy from pinfold.support.servers.http import HTTPLimits, HTTPServer
lazy from pinfold.support.servers.loop import ServingLoop
lazy from pinfold.support.servers.routes import health_routes

DEFAULT_PORT = 9561
_BIND_THREADS = 16
# The scheduler binds each pod on its own connection, and keeps idle ones for 90 s.
_IDLE_SECONDS = 120.0
_CONNECTIONS = 512
_COLLECT_SECONDS = 2.0


@click.command()
@click.option(
    "--port", type=click.IntRange(1, 65535), default=DEFAULT_PORT, show_default=True, help="The port on 127.0.0.1."
)
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Also serve metrics and health checks on this port of all addresses.",
)
@click.option(
    "--agent-namespace", default="", metavar="NAMESPACE", help="The namespace of the agents' pods.  [default: any]"
)
@click.option("-v", "--verbose", is_flag=True, help="Enable debug logging.")
def command(port: int, metrics_port: int | None, agent_namespace: str, verbose: bool) -> int:
    """Let kube-scheduler choose only nodes that can pin a pod.

    The extender serves filter, prioritize, preempt and bind. It runs the agent's admission on the reports that agents publish.
    It reads the cluster with $KUBECONFIG, or with the service account of its pod. See `pinfold docs scheduler`.

    The extender listens on loopback without authentication, so run it in the scheduler's pod. Copy the configuration from the
    chart's ConfigMap pinfold-scheduler, and keep the feature gate SchedulerPopFromBackoffQ enabled. Never add the extender to
    the default scheduler, which would then stop whenever the extender does.

    \b
    Examples:
      KUBECONFIG=~/.kube/config pinfold scheduler-extender
      pinfold scheduler-extender --port 8888
    """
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
        limits = HTTPLimits(idle_seconds=_IDLE_SECONDS, connections=_CONNECTIONS)
        servers = [
            HTTPServer(loop, "127.0.0.1", port, routes, limits, posts=extender_routes(cluster, metrics, binders))
        ]
        if metrics_port is not None:
            servers.append(
                HTTPServer(loop, "::", metrics_port, routes | dict(health_routes(health, reasons=False)), public=True)
            )
        run_until_stopped()
        for server in servers:
            server.start()
            stack.callback(server.stop)
        cluster.start()
        stack.callback(cluster.stop)
        log_event(logging.getLogger("pinfold"), logging.INFO, "scheduler extender started", address=f"127.0.0.1:{port}")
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

"""Runs the queue accountant as a separate process, for `pinfold queues serve`."""

import logging
import os
import signal
import sys
import threading
from pathlib import Path
from uuid import uuid4

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.config.load import ConfigError
from pinfold.config.resolve.servers import QUEUE_LISTENERS, check_distinct_ports
from pinfold.config.resolve.sources import build_connection_settings, read_pod_namespace, resolve_apiserver_connection
from pinfold.config.schema import Config, QueuesSection, ServerSource
from pinfold.parts.queues.accountant.access_reviews import AccessReviewClient
from pinfold.parts.queues.accountant.forwarding import Forwarder
from pinfold.parts.queues.accountant.grpc import QueueGRPCServer
from pinfold.parts.queues.accountant.lease import LeaseCandidate, LeaseName
from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache
from pinfold.parts.queues.accountant.server import QueueServer
from pinfold.parts.queues.accounting.election import ElectionOptions, address_from_identity, format_identity
from pinfold.startup.descriptors import accountant_connection_limits, reserve_descriptors
from pinfold.support.file_types import is_file
from pinfold.support.log import log_event
from pinfold.support.process.gc_freeze import GarbageCollectionPolicy
from pinfold.support.process.service_manager import from_environment
from pinfold.support.process.signals import handle_signals
from pinfold.support.servers.loop import SWITCH_SECONDS, ServingLoop

_log = logging.getLogger("pinfold")


def serve(config: Config) -> None:
    """Run the queue accountant until the process receives SIGTERM or SIGINT."""
    run_until_stopped()
    check_distinct_ports(config, QUEUE_LISTENERS)
    section = config.queues
    cluster = None
    if section.apiserver:
        cluster = ClusterObjectCache(
            resolve_apiserver_connection(config), pods=section.apiserverPods, queue_label=section.queueLabel
        )
    sys.setswitchinterval(SWITCH_SECONDS)
    stopped, service = threading.Event(), from_environment()
    handle_signals({signal.SIGTERM: stopped.set, signal.SIGINT: stopped.set, signal.SIGHUP: _log_sighup})
    on_tick = GarbageCollectionPolicy().collect
    reviews = AccessReviewClient(resolve_apiserver_connection(config)) if section.accepts_tokens else None
    candidate = build_lease_candidate(config)
    peers = None if candidate is None else _build_leader_forwarder(section, candidate)
    with (
        ServingLoop(reserve_descriptors(accountant_connection_limits(section))) as loop,
        QueueServer(
            section, loop, cluster=cluster, lease=candidate, on_tick=on_tick, review_client=reviews, forwarder=peers
        ) as server,
    ):
        log_event(
            _log,
            logging.INFO,
            "queue accounting started",
            webhook=None if server.webhook is None else f"{server.webhook.address}:{server.webhook.port}",
            api=None if server.api is None else f"{server.api.address}:{server.api.port}",
            socket=section.socket,
            grpc=None if server.grpc is None else _format_grpc_address(section.grpc.socket, server.grpc),
            ledger=bool(section.ledger),
        )
        service.notify_ready("queue accounting")
        wait = service.watchdog_seconds / 3 if service.watchdog_seconds is not None else None
        while not stopped.wait(wait):
            # notify the systemd watchdog from the admission review loop, so that a hung loop causes a restart
            loop.call_soon(service.notify_watchdog)
        service.notify_stopping()
        server.prepare_shutdown()
    log_event(_log, logging.INFO, "queue accounting stopped")


def _log_sighup() -> None:
    """Log that SIGHUP is ignored.

    Without this handler, SIGHUP would terminate the process, and systemd would treat that as a clean exit.
    """
    log_event(_log, logging.WARNING, "SIGHUP changes nothing here: restart it to apply a new configuration")


def _format_grpc_address(socket: str, service: QueueGRPCServer) -> str:
    """Return the gRPC service's socket path and TCP address, for logging."""
    address = f"{service.address}:{service.port}" if service.port else ""
    return ", ".join(filter(None, (socket, address)))


def build_lease_candidate(config: Config) -> LeaseCandidate | None:
    """Return the leader election candidate, or None if `queues.lease` is not set. Raises ConfigError."""
    section = config.queues.lease
    if section is None:
        return None
    name = LeaseName(section.namespace or read_pod_namespace(), section.name)
    # the identity is unique per process, so that a restarted container waits for the Lease like any other candidate
    identity = f"{os.uname().nodename}_{uuid4()}"
    if section.forward is not None:
        identity = format_identity(
            identity, _resolve_advertised_address(section.forward.address, config.queues.api.port)
        )
    options = ElectionOptions(identity, section.durationSeconds, section.renewDeadlineSeconds, section.retrySeconds)
    return LeaseCandidate(resolve_apiserver_connection(config), name, options)


def _resolve_advertised_address(configured_address: str, port: int) -> str:
    """Return the HOST:PORT at which other replicas reach this one. Raises ConfigError."""
    if not (host := configured_address or os.environ.get("POD_IP", "")):
        hint = "set queues.lease.forward.address, or set the environment variable POD_IP from status.podIP"
        raise ConfigError("queues.lease.forward.address: this replica's address is unknown", hint=hint)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _build_leader_forwarder(section: QueuesSection, candidate: LeaseCandidate) -> Forwarder | None:
    """Return the client that forwards requests to the leader, or None if `queues.lease.forward` is not set.

    Raises ConfigError if a configured file is missing.
    """
    if section.lease is None or (forward := section.lease.forward) is None:
        return None
    values = forward.model_dump(exclude={"address", "drainSeconds"})
    for key, name in values.items():
        if key.endswith("File") and name and not is_file(Path(name)):
            raise ConfigError(
                f"queues.lease.forward.{key}: {name}: no such file", hint="mount the file, or correct the path"
            )
    source = ServerSource(**{**values, "caFile": forward.caFile or section.api.certificate})
    return Forwarder(
        build_connection_settings(source, f"https://{address_from_identity(candidate.identity)}"), candidate
    )

"""Runs `pinfold`, and probes the agent each time that one of its servers has started.

Each probe writes a line to stdout: `probe`, the listeners that accept a connection, and those that report readiness, as JSON.
"""

import http.client
import json
import socket
import sys
from contextlib import closing, suppress
from pathlib import Path

import grpc
import yaml
from grpc_health.v1 import health_pb2, health_pb2_grpc

from pinfold.__main__ import main
from pinfold.daemon.control.server import ControlServer
from pinfold.status.node_service import NodeService
from pinfold.support.process.service_manager import ServiceManager
from pinfold.support.servers.http import HTTPServer


def probe(config, *ready):
    listening, ready = [], list(ready)
    for name in ("http", "metrics"):
        connection = http.client.HTTPConnection("127.0.0.1", config[name]["port"])
        with suppress(ConnectionRefusedError), closing(connection):
            connection.request("GET", "/readyz")
            listening.append(name)
            if connection.getresponse().status == 200:
                ready.append(name)
    for name in ("control", "nodeService", "podResources"):
        with socket.socket(socket.AF_UNIX) as client:
            if client.connect_ex(config[name]["socket"]) == 0:
                listening.append(name)
    if "nodeService" in listening:
        with grpc.insecure_channel(f"unix:{config['nodeService']['socket']}") as channel:
            response = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        if response.status == response.SERVING:
            ready.append("nodeService")
    sys.stdout.write(f"probe {json.dumps([listening, ready])}\n")
    sys.stdout.flush()


def probe_after(kind, method_name, config, *ready):
    method = getattr(kind, method_name)

    def call_and_probe(*arguments):
        method(*arguments)
        probe(config, *ready)

    setattr(kind, method_name, call_and_probe)


if __name__ == "__main__":
    settings = yaml.safe_load(Path(sys.argv[-1]).read_text())
    for server in (HTTPServer, ControlServer, NodeService):
        probe_after(server, "start", settings)
    probe_after(ServiceManager, "notify_ready", settings, "systemd")
    main()

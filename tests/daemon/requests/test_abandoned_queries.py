"""A real agent stops a query's searches when the client has gone, and pauses them while a container starts."""

import json
import socket
import threading
from contextlib import ExitStack

import grpc
import pytest

from pinfold.daemon.control.client import ControlClient
from pinfold.daemon.control.server import ControlServer
from pinfold.explain.rules.advice import AdmissionTrials
from pinfold.pods.formats.pods import encode_pod
from pinfold.proto.node_v1_pb2 import ExplainRequest
from pinfold.proto.node_v1_pb2_grpc import NodeStub
from pinfold.status.node_service import NodeService
from pinfold.status.page_routes import StatusPage
from pinfold.support.process import query_work
from pinfold.support.servers import http
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS
from tests.harness.start_gate import gated, request
from tests.harness.state_managers import rules
from tests.harness.waiting import wait_until
from tests.policies import nodes

LARGE = nodes.pod("large", cpu="17")
NAME = LARGE.namespaced_name
MANIFEST = json.dumps(encode_pod(nodes.pod("new", cpu="17")) | {"apiVersion": "v1", "kind": "Pod"})


@pytest.fixture
def agent(tmp_path):
    managers = nodes.managers(nodes.machine({0: "0-15", 1: "16-31"}), topology_policy="single-numa-node")
    with gated(tmp_path, rules(managers)) as running:
        running.list_pod(LARGE)
        yield running


@pytest.fixture
def servers(agent, tmp_path, monkeypatch):
    """Serve the agent on the sockets `control`, `node` and `page` in `tmp_path`."""
    monkeypatch.setattr(http, "_HALF_CLOSED_SECONDS", 0)
    views = agent.daemon._outputs.publisher.snapshots
    page = StatusPage(views, "n1", lambda: read_topology(TWO_SOCKETS))
    with ServingLoop() as loop, ExitStack() as stack:
        for server in (
            ControlServer(tmp_path / "control", agent.daemon.call),
            NodeService(loop, SocketAccess(tmp_path / "node"), views, "n1"),
            http.HTTPServer(loop, "", 0, page.routes(), socket=SocketAccess(tmp_path / "page")),
        ):
            server.start()
            stack.callback(server.stop)
        yield tmp_path


def begin_query(directory, server, query):
    """Send a query, and return the function that disconnects."""
    if server == "node":
        channel = grpc.insecure_channel(f"unix:{directory}/node")
        call = NodeStub(channel).Explain.future(ExplainRequest(**query))
        return lambda: (call.cancel(), channel.close())
    client = socket.socket(socket.AF_UNIX)
    client.connect(str(directory / server))
    text = f"GET {query} HTTP/1.1\r\nHost: localhost\r\n\r\n" if server == "page" else f"{json.dumps(query)}\n"
    client.sendall(text.encode())
    return client.close


@pytest.mark.parametrize(
    ("server", "query"),
    [
        ("control", {"method": "status"}),
        ("control", {"method": "explain", "params": {"pod": NAME}}),
        ("control", {"method": "explain", "params": {"manifest": MANIFEST}}),
        ("node", {"pod": NAME}),
        ("node", {"manifest": MANIFEST.encode()}),
        ("page", "/"),
        ("page", f"/explain?pod={NAME}"),
    ],
)
def test_no_trial_is_completed_after_the_client_has_gone(servers, monkeypatch, server, query):
    admit, has_begun, outcomes = AdmissionTrials.admit, threading.Event(), []

    def admit_once_client_has_gone(*arguments):
        has_begun.set()
        wait_until(query_work._is_client_gone.get())
        outcome = "stopped"
        try:
            result, outcome = admit(*arguments), "completed"
            return result
        finally:
            outcomes.append(outcome)

    with monkeypatch.context() as patch:
        patch.setattr(AdmissionTrials, "admit", admit_once_client_has_gone)
        disconnect = begin_query(servers, server, query)
        assert has_begun.wait(PATIENCE_SECONDS)
        disconnect()
        wait_until(lambda: outcomes)
    status = ControlClient(servers / "control").call("status", {})
    assert outcomes == ["stopped"]
    assert "request at most 16 CPUs" in str(status["pods"])
    assert not any("hint" in problem for problem in status["problems"])


def test_queries_are_paused_only_while_a_container_waits(agent, monkeypatch):
    agent.list_pod(nodes.pod("db"))
    agent.create_cgroup("db")
    write, is_urgent = agent.kernel.write, []

    def record_write(*arguments):
        if threading.current_thread().name == "calls":
            is_urgent.append(not query_work._nothing_is_urgent.is_set())
        write(*arguments)

    monkeypatch.setattr(agent.kernel, "write", record_write)
    agent.runtime.call("StartContainer", request("db", 2))
    assert any(is_urgent)
    assert query_work._nothing_is_urgent.is_set()

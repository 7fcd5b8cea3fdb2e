"""Client connections cannot exhaust the file descriptors that the agent and the accountant need to save their state."""

import asyncio
import selectors
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.store import NAME
from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.support.servers.connections import RESERVED, compute_connection_budget
from pinfold.support.servers.http import HTTPLimits, HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.tls import ServerTLS
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.harness.ports import reserve_port
from tests.harness.waiting import TIMEOUT_SECONDS
from tests.parts.queues.accountant.clusters import report, upsize
from tests.parts.queues.accountant.processes import CLUSTER, serving, write_objects

LIMIT = 200
CLIENTS = 60  # for each socket; within the smallest listen backlog


@pytest.fixture(scope="module")
def pairs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Pair, Pair]:
    directory = tmp_path_factory.mktemp("tls")
    ca = make_ca(directory)
    return ca, make_pair(ca, directory, "server", "pinfold")


def launcher_with_fd_limits(soft: int, hard: int) -> tuple[str, str]:
    """Python arguments that run pinfold with these descriptor limits."""
    limit = f"resource.setrlimit(resource.RLIMIT_NOFILE, {soft, hard})"
    return "-c", f"import resource, pinfold.commands.cli; {limit}; pinfold.commands.cli.main()"


@contextmanager
def idle_clients(*addresses: Path | int, each: int = CLIENTS) -> Iterator[list[socket.socket]]:
    """Connections that send nothing, to unix sockets and loopback ports."""
    with ExitStack() as stack:
        clients = []
        for address in addresses:
            for _ in range(each):
                is_path = isinstance(address, Path)
                client = stack.enter_context(socket.socket(socket.AF_UNIX if is_path else socket.AF_INET))
                client.settimeout(TIMEOUT_SECONDS)
                client.connect(str(address) if is_path else ("127.0.0.1", address))
                clients.append(client)
        yield clients


@given(st.lists(st.integers(1, 2000), max_size=30), st.integers(256, 20_000))
def test_connection_limits_fit_within_file_descriptor_budget(listeners: list[int], descriptors: int) -> None:
    allowed = [compute_connection_budget(listeners, descriptors).scale_limit(usual) for usual in listeners]
    assert sum(allowed) + len(listeners) + RESERVED <= descriptors
    assert all(1 <= limit <= usual for limit, usual in zip(allowed, listeners, strict=True))


@pytest.mark.long
def test_agent_saves_state_during_connection_flood(tmp_path: Path, pairs: tuple[Pair, Pair]) -> None:
    port, group, queues = reserve_port(), tmp_path / "group.sock", tmp_path / "q.sock"
    agent = Agent(tmp_path, launcher=launcher_with_fd_limits(LIMIT, LIMIT))
    agent.config = {
        "node": {"root": str(TWO_SOCKETS)},
        "podResources": {"socket": str(agent.socket), "clients": {"group": {"socket": str(group)}}},
        "http": {"port": port, "certificate": str(pairs[1].certificate), "key": str(pairs[1].key)},
        "queues": {"enabled": True, "socket": str(queues), "stateDirectory": str(tmp_path / "queues"), "objects": []},
    }
    with launched(agent), idle_clients(port, agent.socket, group, tmp_path / "node.sock", queues):
        agent.manifest("db", pod_text("db", "2", uid="uid-of-db"))
        agent.until_pod("db")
        assert agent.process is not None
        assert psutil.Process(agent.process.pid).num_fds() < LIMIT - RESERVED // 2
        assert "uid-of-db" in (agent.state / NAME).read_text()
        agent.until_logged("connection limits reduced")
        assert "Too many open files" not in agent.log()


@pytest.mark.long
def test_accountant_saves_ledger_during_connection_flood(tmp_path: Path, pairs: tuple[Pair, Pair]) -> None:
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    path, port = tmp_path / "grpc.sock", reserve_port()
    with (
        serving(
            tmp_path, *pairs, launcher=launcher_with_fd_limits(LIMIT, LIMIT), grpc={"socket": str(path), "port": port}
        ) as served,
        idle_clients(path, port, served.api_port, tmp_path / "q.sock", served.webhook_port),
    ):
        assert served.send(encode_report(report(1, {"p1": 4.0, "p2": 4.0}))) == "applied"
        assert served.admits(upsize("p1", "4", "6"))
        assert psutil.Process(served.process.pid).num_fds() < LIMIT - RESERVED // 2
    with serving(tmp_path, *pairs) as served:
        assert served.get("/v1/reservations")["byQueue"]["leaf"]["cpu"] == 2000


@pytest.mark.long
def test_agent_raises_soft_file_descriptor_limit_to_fit_all_connections(tmp_path: Path) -> None:
    config = {"node": {"root": str(TWO_SOCKETS)}}
    with launched(Agent(tmp_path, config, launcher=launcher_with_fd_limits(LIMIT, 1024))) as agent:
        with idle_clients(agent.socket, each=320) as clients:
            assert all(client.recv(1) for client in clients)
        agent.until_logged("started")
        assert "connection limits reduced" not in agent.log()


@pytest.mark.long
def test_agent_rejects_file_descriptor_limit_below_minimum(tmp_path: Path) -> None:
    config = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}}).write_config()
    command = [sys.executable, *launcher_with_fd_limits(64, 64), "run", "--config", str(config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert done.returncode == 3
    assert "the limit of 64 open files is too low" in done.stderr
    assert "LimitNOFILE" in done.stderr


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "before the TLS handshake"])
def test_http_connection_limit_applies_to_simultaneous_connections(
    loop: ServingLoop, pairs: tuple[Pair, Pair], secure: bool
) -> None:
    tls = ServerTLS(pairs[1].certificate, pairs[1].key) if secure else None
    server = HTTPServer(
        loop, "127.0.0.1", 0, {}, HTTPLimits(connections=8, request_seconds=300, idle_seconds=300), tls=tls
    )
    server.start()
    with ExitStack() as stack:
        stack.callback(server.stop)

        async def burst() -> list[socket.socket]:  # on the server's loop, which accepts nothing meanwhile
            return stack.enter_context(idle_clients(server.port, each=8))

        older = loop.run(burst())
        loop.run(asyncio.sleep(0.01))
        newer = loop.run(burst())
        assert [client.recv(1) for client in older] == [b""] * 8
        with selectors.DefaultSelector() as closed:
            for client in newer:
                closed.register(client, selectors.EVENT_READ)
            assert closed.select(0) == []

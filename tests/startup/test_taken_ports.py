"""Any local user can listen on one of the agent's ports. That must not keep the agent from pinning."""

import socket
from pathlib import Path
from typing import Any

import pytest

from pinfold.model.cpuset import CPUSet
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.ports import reserve_port

LIGHT = pytest.mark.long(light=True)


def configure(listener: str, port: int) -> dict[str, Any]:
    section, _, part = listener.partition(".")
    settings = {"enabled": True, "api": {"port": 0}, part: {"port": port}} if part else {"port": port}
    return {section: settings, "node": {"root": str(TWO_SOCKETS)}}


@pytest.mark.parametrize(
    ("listener", "pod"),
    [
        ("http", ""),
        pytest.param("metrics", "", marks=LIGHT),
        pytest.param("http", "pinfold-x", marks=LIGHT, id="in a pod"),
        pytest.param("queues.api", "", marks=pytest.mark.long),
        pytest.param("queues.grpc", "", marks=pytest.mark.long),
    ],
)
def test_agent_pins_while_a_port_is_taken_and_listens_once_it_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, listener: str, pod: str
) -> None:
    monkeypatch.setenv("PINFOLD_POD", pod)
    port = reserve_port()
    config = configure(listener, port) | {"enforcement": {"backend": "none", "periodSeconds": 0.05}}
    with socket.create_server(("127.0.0.1", port)) as other, running(tmp_path, **config) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        assert len(CPUSet.parse(agent.cpus()["db"])) == 2
        status = agent.status()
        (problem,) = (each for each in status["problems"] if "port" in each.split())
        assert status["ready"]
        assert problem.startswith(f"{listener}.port: 127.0.0.1 port {port}: Address already in use")

        other.close()
        agent.until(lambda status: problem not in status["problems"])
        socket.create_connection(("127.0.0.1", port)).close()
        assert agent.log().count("waiting for a port") == 1
        assert agent.stop() == 0


@LIGHT
def test_the_first_status_has_the_problem(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        config = configure("http", other.getsockname()[1]) | {"enforcement": {"backend": "none", "periodSeconds": 3600}}
        with running(tmp_path, **config) as agent:
            assert "Address already in use" in str(agent.status()["problems"])

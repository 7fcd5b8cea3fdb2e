"""The CPUs that a program sees at startup, with a real containerd with NRI, a fake kubelet and the agent."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.daemon.gated_node import Node, gated_node, until_connected
from tests.node.cgroups.containerd import Containerd, private_containerd

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def runtime() -> Iterator[Containerd]:
    with private_containerd(nri=True) as found:
        yield found


@pytest.fixture
def node(runtime: Containerd, tmp_path: Path) -> Iterator[Node]:
    with gated_node(runtime, tmp_path) as node:
        yield node


def test_program_starts_on_its_exclusive_cpu(node: Node) -> None:
    assert node.start("db", 1) == "1"
    assert node.start("web") == "0"


def test_exclusive_cpu_stays_allocated_until_pod_is_deleted(node: Node) -> None:
    assert node.start("db", 1) == "1"
    assert node.start("db", 1, attempt=1) == "1"
    assert node.start("next", 1) == "0", "there is no second exclusive CPU here: it runs unplaced"
    node.stop("db")
    node.agent.until(lambda status: node.agent.cpus() == {"next": "1"})


def test_concurrent_pods_start_on_correct_cpus_despite_agent_restart(node: Node) -> None:
    assert node.start("db", 1) == "1"
    with ThreadPoolExecutor(10) as starting:
        restarted = starting.submit(node.start, "db", 1, 1)
        printed = [starting.submit(node.start, f"web{number}") for number in range(19)]
        assert restarted.result() == "1"
        assert {each.result() for each in printed} == {"0"}
        node.agent.kill()
        printed = [starting.submit(node.start, f"more{number}") for number in range(5)]
        node.agent.start()
        until_connected(node.agent)
        assert {each.result() for each in printed} == {"0"}
    assert node.start("db", 1, attempt=2) == "1"
    assert node.agent.cpus() == {"db": "1"}


def test_gate_reconnects_after_agent_or_runtime_restart(node: Node) -> None:
    node.agent.kill()
    assert node.start("db", 1) in ("0-1", "0", "1")
    node.agent.start()
    until_connected(node.agent)
    node.agent.until(lambda status: node.agent.cpus() == {"db": "1"})
    node.runtime.kill()
    node.agent.until(lambda status: any("NRI" in problem for problem in status["problems"]))
    node.runtime.start()
    until_connected(node.agent)
    assert node.start("db", 1, attempt=1) == "1"


def test_cri_backend_creates_containers_on_allocated_cpus(runtime: Containerd, tmp_path: Path) -> None:
    with gated_node(runtime, tmp_path, backend="cri") as node:
        assert node.start("db", 1) == "1"
        assert node.start("web") == "0"
        assert node.start("db", 1, attempt=1) == "1"

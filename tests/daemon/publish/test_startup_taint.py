"""A node keeps its startup taint until its agent can pin new pods, and the agent says why."""

from __future__ import annotations

from contextlib import ExitStack
from urllib.request import urlopen

import pytest

from agent.config.schema import Config
from agent.daemon.enforce.backends import build_no_op_enforcement
from agent.daemon.enforce.gate import StartGate
from agent.daemon.enforce.specs import GateOptions
from agent.daemon.publish.startup_taint import StartupTaint
from agent.serve.health import HealthChecks
from agent.serve.series import Counters
from tests.kube.servers import served
from tests.kube.tainted_node import DEDICATED, STARTUP, TaintedNode
from tests.node.nri_runtime import FakeRuntime
from tests.support.agents import PATIENCE_SECONDS, TWO_SOCKETS, running
from tests.support.ports import reserve_port
from tests.support.start_gate import loop_access
from tests.support.state_managers import started
from tests.support.waiting import wait_for_value, wait_until


@pytest.fixture
def state_manager(tmp_path):
    with started(tmp_path / "state") as found:
        yield found


def test_taint_stays_until_nri_is_connected(tmp_path, state_manager):
    node, options = TaintedNode([STARTUP]), GateOptions(socket=tmp_path / "nri.sock", wait_seconds=1)
    gate = StartGate(options, loop_access(state_manager, build_no_op_enforcement()), Counters())
    with served(node.answer) as server, ExitStack() as stack:
        sources = {"apiserver": {"url": server.url}}
        config = Config.model_validate({"node": {"name": "n1"}, "sources": sources, "reports": {"kubernetes": {}}})
        taint = StartupTaint(config, lambda: state_manager.snapshot, HealthChecks(), gate, lambda: None)
        gate.start()
        stack.callback(gate.stop)
        taint.start(stack)
        (problem,) = wait_until(taint.problems)
        assert "because NRI is not connected" in problem
        assert node.taints == [STARTUP]

        runtime = FakeRuntime(options.socket)
        stack.callback(runtime.close)
        runtime.shake_hands()
        wait_for_value(lambda: (node.taints, taint.problems()), ([], ()))


@pytest.mark.long
def test_agent_without_nri_removes_the_taint_only_while_it_is_ready_and_not_paused(tmp_path, monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-x7k2p")
    node, port, unavailable = TaintedNode([STARTUP, DEDICATED]), reserve_port(), {"/api/v1/pods"}

    def answer(asked, to):
        return to.json({}, 503) if asked.path in unavailable else node.answer(asked, to)

    def assert_stays(why):
        agent.until(lambda status: any(f"off the node, because {why}" in each for each in status["problems"]))
        assert STARTUP in node.taints
        assert "\npinfold_startup_taint 1" in metrics()

    def assert_removed():
        agent.until(lambda status: not any("startup taint" in each for each in status["problems"]))
        assert node.taints == [DEDICATED]
        assert "\npinfold_startup_taint 0" in metrics()

    def metrics():
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=PATIENCE_SECONDS) as response:
            return response.read().decode()

    own = {"name": "n1", "root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    with (
        served(answer) as server,
        running(
            tmp_path, node=own, sources={"manifests": None, "apiserver": {"url": server.url}}, http={"port": port}
        ) as agent,
    ):
        assert_stays("the agent is not ready")
        unavailable.clear()
        assert_removed()

        agent.control.call("pause", {"on": True})
        node.add(STARTUP)
        assert_stays("the node is paused")
        agent.control.call("release", {"apply": True})
        assert_stays("the node is released")
        agent.control.call("pause", {"on": False})
        assert_removed()

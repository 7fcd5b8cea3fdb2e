"""A node keeps its startup taint until its agent can pin new pods, and the agent says why."""

from contextlib import ExitStack
from urllib.request import urlopen

import pytest

from pinfold.config.schema import Config
from pinfold.daemon.gate.plugin import StartGate
from pinfold.daemon.gate.specs import GateOptions
from pinfold.daemon.publish.taint_readiness import StartupTaint
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.status.series import Counters
from pinfold.support.servers.health import HealthChecks
from tests.daemon.publish.tainted_node import DEDICATED, STARTUP, TaintedNode
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, running
from tests.harness.ports import reserve_port
from tests.harness.start_gate import loop_access
from tests.harness.state_managers import started
from tests.harness.waiting import wait_for_value, wait_until
from tests.support.kube.servers import served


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

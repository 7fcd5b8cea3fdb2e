"""`pinfold config reload`, which is also what `systemctl reload` runs."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.harness.agents import Agent, pod_text, running
from tests.harness.forked import run_pinfold
from tests.mistakes.queue_host import queue_object


def reload(agent: Agent) -> subprocess.CompletedProcess[str]:
    return run_pinfold("config", "reload", "--socket", agent.directory / "control.sock")


def test_reload_returns_once_the_new_configuration_is_in_effect(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["topologyManagerPolicy"] = "restricted"
        agent.write_config()
        done = reload(agent)
        assert (done.returncode, done.stdout, done.stderr) == (0, "applied: topologyManagerPolicy\n", "")
        assert agent.status()["policy"]["topologyManagerPolicy"] == "restricted"


@pytest.mark.long
def test_reload_with_invalid_configuration_fails_and_keeps_the_previous_configuration(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["reservedSystemCPUs"] = "77"
        agent.write_config()
        for _ in range(2):
            done = reload(agent)
            assert done.returncode == 2
            assert "unknown CPU ID: 77" in done.stderr
            assert "is not ready until a reload succeeds" in done.stderr
        status = agent.status()
        assert status["cpus"]["reserved"] == "0"
        assert not status["ready"]


@pytest.mark.long(light=True)
def test_reload_says_what_it_has_not_applied(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "1"))
        agent.until_pod("db")
        assert reload(agent).stdout.startswith("nothing changed: ")
        (tmp_path / "config.d").mkdir()
        (tmp_path / "config.d/a.txt").write_text("resize: {exclusive: true}")
        agent.config |= {"reservedSystemCPUs": "0,16", "metrics": {"podNames": True}, "systemReserved": {"cpus": "1"}}
        agent.write_config()
        done = reload(agent)
        expected = [
            "applied: reservedSystemCPUs, systemReserved",
            "needs a restart: metrics.podNames (restart the agent",
            f"warning: {tmp_path}/config.d/a.txt: its settings have no effect",
            "problem: a setting is ignored: ",
            "pod default/db is degraded: ",
        ]
        lines = done.stdout.splitlines()
        assert [start for start in expected if not any(line.startswith(start) for line in lines)] == [], lines
        assert (done.returncode, "differ" in done.stdout) == (0, False)


@pytest.mark.long(light=True)
def test_reload_says_that_the_agent_is_not_ready(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["sources"] = {"manifests": {"path": str(tmp_path / "missing")}}
        agent.write_config()
        done = reload(agent)
        assert (done.returncode, "the agent is not ready\nproblem: " in done.stdout) == (0, True), done.stdout
        assert f"{tmp_path}/missing" in done.stdout


def test_reload_fails_without_an_agent(tmp_path: Path) -> None:
    done = reload(Agent(tmp_path))
    assert done.returncode == 3
    assert "no agent is listening" in done.stderr


@pytest.mark.long(light=True)
def test_reload_names_a_mistake_in_a_queue_once(tmp_path: Path) -> None:
    path = tmp_path / "teams.yaml"
    path.write_text(json.dumps(queue_object("team", quota=12)))
    with running(tmp_path, queues={"enabled": True, "api": {"port": 0}, "objects": [str(path)]}) as agent:
        agent.until(lambda status: status["problems"])
        assert reload(agent).stdout.count("12 is in millicores") == 1
        path.write_text(json.dumps(queue_object("team", quota=13)))
        assert "warning: " not in reload(agent).stdout, "the loop's thread reads no queue file"

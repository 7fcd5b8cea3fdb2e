"""`pinfold config reload`, which is also what `systemctl reload` runs."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.agents import Agent, running
from tests.support.forked import run_pinfold


def reload(agent: Agent) -> subprocess.CompletedProcess[str]:
    return run_pinfold("config", "reload", "--socket", agent.directory / "control.sock")


def test_reload_returns_once_the_new_configuration_is_in_effect(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["topologyManagerPolicy"] = "restricted"
        agent.write_config()
        done = reload(agent)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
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
            assert "hint:" in done.stderr
        status = agent.status()
        assert status["cpus"]["reserved"] == "0"
        assert not status["ready"]


def test_reload_fails_without_an_agent(tmp_path: Path) -> None:
    done = reload(Agent(tmp_path))
    assert done.returncode == 3
    assert "no agent is listening" in done.stderr

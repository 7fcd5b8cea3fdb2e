"""A forked `pinfold` must behave like one that was started in a new interpreter."""

import os
import signal
import subprocess
from contextlib import closing

import psutil
import pytest

from tests.harness.agents import running
from tests.harness.forked import PINFOLD, SERVER, ForkedProcess, ForkServer, run_pinfold


@pytest.fixture(autouse=True)
def _in_the_checkout(monkeypatch, request):
    monkeypatch.chdir(request.config.rootpath)


@pytest.mark.parametrize("arguments", [("help",), ("no-such-command", "caf\u00e9")])
def test_forked_command_has_the_status_and_output_of_a_new_interpreter(arguments):
    assert SERVER.can_fork(PINFOLD, os.environ)
    forked = run_pinfold(*arguments)
    started = subprocess.run([*PINFOLD, *arguments], capture_output=True, text=True, check=False)
    assert (forked.returncode, forked.stdout, forked.stderr) == (started.returncode, started.stdout, started.stderr)


def test_forked_agent_reports_its_signal_and_restarts_from_another_interpreter(tmp_path):
    with running(tmp_path) as agent:
        assert isinstance(agent.process, ForkedProcess)
        server = psutil.Process(agent.process.pid).parent().ppid()
        with pytest.raises(subprocess.TimeoutExpired):
            agent.process.wait(0.01)
        agent.kill()
        assert agent.process.poll() == -signal.SIGKILL
        assert not psutil.pid_exists(agent.process.pid)
        agent.start(wait=False)
        assert psutil.Process(agent.process.pid).parent().ppid() != server


def test_borrower_forks_from_the_server_of_the_lender(tmp_path, monkeypatch):
    def find_server():
        with running(tmp_path) as agent:
            return psutil.Process(agent.process.pid).parent().ppid()

    own, borrower = find_server(), ForkServer()
    borrower.enabled = True
    borrower.lender = str(tmp_path / "lender")
    with SERVER.lend(tmp_path / "lender"), closing(borrower):
        monkeypatch.setattr("tests.harness.forked.SERVER", borrower)
        assert find_server() == own


def test_command_is_not_forked_with_other_startup_variables_or_another_directory(monkeypatch, tmp_path):
    assert SERVER.can_fork(PINFOLD, {**os.environ, "KUBECONFIG": "other"})
    assert not SERVER.can_fork(PINFOLD, {**os.environ, "PYTHONPATH": str(tmp_path)})
    monkeypatch.chdir(tmp_path)
    assert not SERVER.can_fork(PINFOLD, os.environ)

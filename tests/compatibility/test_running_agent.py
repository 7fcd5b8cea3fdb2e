"""Between an upgrade and the agent's restart, commands say to restart it. Those that start workloads or unpin them work."""

import json
import os
import subprocess
import sys
import tarfile

import pytest

from pinfold import __version__
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text
from tests.harness.forked import run_pinfold
from tests.release.earlier import PREVIOUS, extract_release, find_import_root

pytestmark = pytest.mark.real  # for the git history
MISMATCH = f"but this command is version {__version__}"
RESTART = "restart the agent (`systemctl restart pinfold`)"


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """The environment in which `python -P` runs the previous release."""
    tree = extract_release(PREVIOUS, tmp_path_factory.mktemp("source"), "agent")
    return {"PYTHONPATH": str(find_import_root(tree)), "PYTHONDONTWRITEBYTECODE": ""}


def build_agent(directory, **options):
    return Agent(directory, {"node": {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")}}, **options)


@pytest.fixture(scope="module")
def earlier(tmp_path_factory, environment):
    """A running agent of the previous release, with a pinned pod."""
    agent = build_agent(tmp_path_factory.mktemp("node"), launcher=("-P", "-m", "pinfold"), environment=environment)
    with launched(agent):
        agent.manifest("db", pod_text("db", "2"))
        agent.until(lambda status: status["ready"] and status["pods"])
        agent.until_logged('"admitted"')
        yield agent


def run(agent, *arguments):
    selection = {"PINFOLD_SOCKET": str(agent.directory / "control.sock")}
    arguments = [each.replace("DIR", str(agent.directory)) for each in arguments]
    return run_pinfold(*arguments, environment={**os.environ, **selection})


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "status -o json",
        "explain db",
        "explain DIR/manifests/db.yaml",
        "pause",
        "config reload",
        "pin --container web --cpu 1",
        "unpin --container db",
        "checkpoint repair --apply --config DIR/config.yaml",
    ],
)
def test_command_says_to_restart_the_agent_and_changes_nothing(earlier, command):
    before, log = earlier.status(), earlier.log()
    done = run(earlier, *command.split())
    assert (done.returncode, done.stdout) == (3, ""), done.stderr
    assert MISMATCH in done.stderr
    assert RESTART in done.stderr
    after = earlier.status()
    assert (after["generation"], after["paused"], earlier.log()) == (before["generation"], False, log)
    assert [each.name for each in earlier.manifests.iterdir()] == ["db.yaml"]


def test_doctor_warns(earlier):
    done = run(earlier, "doctor", "--config=DIR/config.yaml", "-ojson")
    (finding,) = (each for each in json.loads(done.stdout)["findings"] if MISMATCH in each["text"])
    assert (done.returncode, finding["level"]) == (0, "warning"), done.stdout
    assert RESTART in finding["hint"]


def test_exec_reaches_the_agent(earlier):
    """Only the agent knows that it has no cgroups."""
    assert "enforcement.backend is none" in run(earlier, "exec", "db", "main", "--", "true").stderr


def test_gather_saves_the_status(earlier, tmp_path):
    run(earlier, "gather", "--config=DIR/config.yaml", f"--output={tmp_path}/bundle.tar.gz")
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        (name,) = (each for each in bundle.getnames() if each.endswith("status.json"))
        assert len(json.load(bundle.extractfile(name))["pods"]) == 1


def test_release_works_and_the_restarted_agent_resumes_with_the_same_cpus(tmp_path, environment):
    with launched(build_agent(tmp_path, launcher=("-P", "-m", "pinfold"), environment=environment)) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        before = agent.cpus()
        done = run(agent, "release", "--apply")
        assert (done.returncode, agent.status()["released"]) == (0, True), done.stderr
    with launched(build_agent(tmp_path)) as agent:
        agent.until_pod("db")
        assert run(agent, "pause", "--off").returncode == 0
        assert (agent.cpus(), agent.status()["released"]) == (before, False)


def test_pin_of_the_previous_release_does_not_skip_its_checks_beside_this_agent(tmp_path, environment):
    with launched(build_agent(tmp_path)) as agent:
        command = [sys.executable, "-P", "-m", "pinfold", "pin", "--container", "web", "--cpu=1"]
        selection = {"PINFOLD_SOCKET": str(tmp_path / "control.sock")}
        done = subprocess.run(command, env=environment | selection, capture_output=True, text=True, check=False)
        assert f"but this command is version {PREVIOUS}" in done.stderr
        assert list(agent.manifests.iterdir()) == []

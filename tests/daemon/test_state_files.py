"""The agent as a process with various state files: older, newer, saved under another policy, or imported from a kubelet."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from pinfold.checkpoints.formats.kubelet.allocated_pods import read_allocated_pods
from pinfold.checkpoints.formats.kubelet.checksum import ChecksumResult
from pinfold.checkpoints.formats.kubelet.cpu_manager import (
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from pinfold.checkpoints.formats.kubelet.handover import ALLOCATED_FILE, CPU_FILE, MEMORY_FILE
from pinfold.checkpoints.formats.kubelet.memory_manager import MemoryVersion, read_memory_checkpoint
from pinfold.checkpoints.formats.state import SCHEMA, decode
from pinfold.daemon.control.client import RemoteError
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState
from tests.daemon.state_files import newer_copy
from tests.harness.agents import TWO_SOCKETS, Agent, pod_text, running
from tests.harness.shared import SHARED

pytestmark = pytest.mark.long(light=True)

CHECKPOINTS = Path(__file__).parents[2] / "checkpoints"


def pinfold(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pinfold", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def cpus_by_uid(agent: Agent) -> dict[str, dict[str, str]]:
    entries = decode((agent.state / "pinfold_state").read_bytes()).grants.cpu.entries
    return {uid: {name: str(cpus) for name, cpus in sets.items()} for uid, sets in entries.items()}


# --- older and newer programs ---


@pytest.mark.parametrize("schema", range(1, SCHEMA + 1))
def test_loads_state_of_every_past_schema_version(tmp_path: Path, schema: int) -> None:
    old = CHECKPOINTS / "pinfold_state" / str(schema) / "pinfold_state"
    before = decode(old.read_bytes())
    agent_directory = tmp_path / "agent"
    (agent_directory / "state").mkdir(parents=True)
    shutil.copy(old, agent_directory / "state")
    with running(agent_directory, sources={"manifests": None}) as agent:
        status = agent.status()
        assert {pod["uid"] for pod in status["pods"]} == set(before.pods)
        after = decode((agent.state / "pinfold_state").read_bytes())
        assert after.grants.cpu.entries == before.grants.cpu.entries
        assert (after.epoch, after.generation > before.generation) == (before.epoch, True)
        assert (agent.state / "pinfold_state.previous").read_bytes() == old.read_bytes()


@pytest.mark.parametrize("understood", [True, False])
def test_agent_does_not_modify_state_file_from_newer_version(tmp_path: Path, understood: bool) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        held = agent.until_pod("a")["pods"]
        agent.kill()
        newer = newer_copy(agent.state / "pinfold_state", understood=understood)
        (agent.state / "pinfold_state").write_bytes(newer)
        previous = (agent.state / "pinfold_state.previous").read_bytes()
        agent.remove("a")
        agent.manifest("b", pod_text("b", "2"))
        agent.start()
        status = agent.until(lambda status: not status["ready"])
        assert status["pods"] == (held if understood else [])
        assert f"schema {SCHEMA + 1}" in status["problems"][0]
        assert "install the pinfold version that wrote the file" in status["problems"][0]
        for method, params in (
            ("exec-prepare", {"pod": "a", "container": "main"}),
            ("repair", {"directory": str(agent.state.resolve()), "apply": True}),
        ):
            with pytest.raises(RemoteError, match="schema"):
                agent.control.call(method, params)
        agent.control.call("look", {})
        agent.stop()
        assert (agent.state / "pinfold_state").read_bytes() == newer
        assert (agent.state / "pinfold_state.previous").read_bytes() == previous
        assert not list(agent.state.glob("*.damaged-*"))


# --- another configuration, and `repair` over the control socket ---


def test_toggling_policy_with_running_pods_keeps_allocations(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.manifest("b", pod_text("b", "3"))
        agent.until(lambda status: len(status["pods"]) == 2)
        before = cpus_by_uid(agent)
        agent.stop()
        agent.config["cpuManagerPolicy"] = "none"
        agent.start()
        status = agent.until(lambda status: not status["ready"])
        assert "default/a (1,17)" in status["problems"][0]
        assert "pinfold checkpoint repair --apply" in status["problems"][0]
        assert cpus_by_uid(agent) == before
        agent.stop()
        agent.config["cpuManagerPolicy"] = "static"
        agent.start()
        agent.until(lambda status: bool(status["ready"]))
        assert cpus_by_uid(agent) == before


def test_repair_is_applied_by_running_agent(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        agent.stop()
        agent.config["reservedSystemCPUs"] = "0-1"
        agent.start()
        agent.until(lambda status: not status["ready"])
        config = ("--config", agent.directory / "config.yaml")
        planned = pinfold("checkpoint", "repair", "--plan", *config)
        assert planned.returncode == 1
        assert "waits reserved-held: CPU 1 of pod default/a is now reserved" in planned.stdout
        assert agent.cpus() == {"a": "1,17"}
        applied = pinfold("checkpoint", "repair", "--apply", "-o", "json", *config)
        assert applied.returncode == 0
        assert [step["rule"] for step in json.loads(applied.stdout)["steps"] if not step["safe"]] == ["reserved-held"]
        agent.until(lambda status: bool(status["ready"]))
        assert agent.cpus() == {"a": "16-17"}
        assert pinfold("checkpoint", "repair", *config).stdout == "nothing to repair\n"
        other = pinfold("checkpoint", "repair", *config, "--set", f"state.directory={tmp_path / 'nowhere'}")
        assert other.returncode == 2
        assert "nowhere" in other.stderr, "not the running agent's state: looked for in its file"


def test_planning_a_repair_does_not_affect_running_agent(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        config = ("--config", agent.directory / "config.yaml")
        before = (agent.state / "pinfold_state").read_bytes()
        planned = pinfold("checkpoint", "repair", "--plan", *config, "--set", "reservedSystemCPUs=0-1")
        assert planned.returncode == 1, planned.stderr
        assert "waits reserved-held: CPU 1 of pod default/a is now reserved" in planned.stdout
        applied = pinfold("checkpoint", "repair", "--apply", *config, "--set", "reservedSystemCPUs=0-1")
        assert applied.returncode == 2
        assert "pinfold config reload" in applied.stderr
        assert pinfold("checkpoint", "repair", *config).stdout == "nothing to repair\n"
        assert (agent.state / "pinfold_state").read_bytes() == before


def test_pod_keeps_cpus_that_become_reserved_on_reload(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        agent.config["reservedSystemCPUs"] = "0-1"
        agent.write_config()
        agent.hang_up()
        status = agent.until(lambda status: not status["ready"])
        assert "reserved-held" in status["problems"][0]
        assert agent.cpus() == {"a": "1,17"}
        assert "is now reserved" in status["pods"][0]["degraded"]
        agent.remove("a")
        agent.until(lambda status: status["ready"] and not status["pods"])


# --- the kubelet's files ---


def test_kubelet_format_files_are_written_but_never_read(tmp_path: Path) -> None:
    directory = tmp_path / "agent" / "state"
    with running(tmp_path / "agent", state={"directory": str(directory), "kubeletFiles": True}) as agent:
        for name in ("a", "b"):
            agent.manifest(name, pod_text(name, "2"))
            agent.until_pod(name)
            agent.control.call("look", {})
            assert cpu_checkpoint_matches_state(agent)
        agent.remove("a")
        agent.until(lambda status: len(status["pods"]) == 1)
        assert cpu_checkpoint_matches_state(agent)
        agent.kill()
        (directory / CPU_FILE).write_text("nonsense")
        agent.start()
        agent.control.call("look", {})
        assert cpu_checkpoint_matches_state(agent)
        memory = read_memory_checkpoint((directory / MEMORY_FILE).read_bytes())
        allocated = read_allocated_pods((directory / ALLOCATED_FILE).read_bytes())
        assert (memory.verdict, memory.version) == (ChecksumResult.VALID, MemoryVersion.V3)
        assert allocated.verdict is ChecksumResult.VALID
        assert pinfold("checkpoint", "verify", directory).returncode == 0


def cpu_checkpoint_matches_state(agent: Agent) -> bool:
    reading = read_cpu_checkpoint((agent.state / CPU_FILE).read_bytes())
    assert (reading.verdict, reading.version) == (ChecksumResult.VALID, CPUVersion.V4)
    return cpu_state(reading) == decode((agent.state / "pinfold_state").read_bytes()).grants.cpu


def test_failure_to_write_kubelet_format_files_does_not_reject_pods(tmp_path: Path) -> None:
    directory = tmp_path / "agent" / "state"
    (directory / CPU_FILE).mkdir(parents=True)
    with running(tmp_path / "agent", state={"directory": str(directory), "kubeletFiles": True}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        assert agent.until_pod("a")["ready"]
        agent.until_logged("the kubelet's files are not up to date")


def kubelet_pod(uid: str, cpu: str) -> dict[str, Any]:
    """Return a static pod on node n1, as GET /pods lists it."""
    amounts = {"cpu": cpu, "memory": "64Mi"}
    return {
        "metadata": {
            "name": f"{uid}-n1",
            "namespace": "default",
            "uid": uid,
            "annotations": {"kubernetes.io/config.source": "file"},
            "creationTimestamp": "2025-01-01T00:00:00Z",
        },
        "spec": {
            "nodeName": "n1",
            "containers": [{"name": "main", "resources": {"limits": amounts, "requests": amounts}}],
        },
    }


@pytest.mark.parametrize(
    ("version", "last"),
    [
        (CPUVersion.V2, "0,3-15"),  # the file of a machine with 16 CPUs (kubernetes#79823)
        (CPUVersion.V3, "0,3-31"),
        (CPUVersion.V4, "0,3-31"),
        pytest.param(CPUVersion.V2, "0,3-31", marks=pytest.mark.exhaustive),
        pytest.param(CPUVersion.V3, "0,3-15", marks=pytest.mark.exhaustive),
        pytest.param(CPUVersion.V4, "0,3-15", marks=pytest.mark.exhaustive),
    ],
)
def test_node_is_migrated_from_kubelet_and_rolled_back(tmp_path: Path, version: CPUVersion, last: str) -> None:
    kubelet, back, directory = tmp_path / "kubelet", tmp_path / "back", tmp_path / "agent"
    for folder in (kubelet, back, directory):
        folder.mkdir()
    state = CPUState(CPUSet.parse(last), {"web": {"main": CPUSet.parse("1-2")}})
    (kubelet / CPU_FILE).write_bytes(write_cpu_checkpoint("static", state, version))
    (tmp_path / "pods.json").write_text(json.dumps({"items": [kubelet_pod("web", "2")]}))
    agent = Agent(directory, {"node": {"root": str(TWO_SOCKETS)}})
    config = agent.write_config()
    imported = pinfold("checkpoint", "import", kubelet, "--pods", tmp_path / "pods.json", "--config", config, "--apply")
    assert imported.returncode == 0, imported.stderr
    with running(directory) as agent:  # its manifest is not there yet: the pod would be ended, so it is put there first
        pass
    agent.manifest("web", pod_text("web", "2"))
    pinfold("checkpoint", "import", kubelet, "--pods", tmp_path / "pods.json", "--config", config, "--apply")
    with running(directory) as agent:
        agent.until_pod("web")
        assert cpus_by_uid(agent) == {"web": {"main": "1-2"}}, "not the 1,17 that a new pod would get"
        agent.manifest("new", pod_text("new", "2"))
        status = agent.until_pod("new")
        assert status["cpus"]["shared"] == "0,4-18,20-31"
        agent.stop()
    exported = pinfold("checkpoint", "export", "--kubelet-version", "1.37", "--state", agent.state, "--to", back)
    assert exported.returncode == 0, exported.stderr
    reading = read_cpu_checkpoint((back / CPU_FILE).read_bytes())
    assert reading.verdict is ChecksumResult.VALID
    assert cpu_state(reading).entries["web"] == {"main": CPUSet.parse("1-2")}
    assert pinfold("checkpoint", "verify", back).returncode == 0


def test_imported_allocations_are_kept_without_pod_list(tmp_path: Path) -> None:
    kubelet, directory = tmp_path / "kubelet", tmp_path / "agent"
    kubelet.mkdir()
    directory.mkdir()
    state = CPUState(CPUSet.parse("0,3-31"), {"web": {"main": CPUSet.parse("1-2")}})
    (kubelet / CPU_FILE).write_bytes(write_cpu_checkpoint("static", state, CPUVersion.V4))
    config = Agent(directory, {"node": {"root": str(TWO_SOCKETS)}}).write_config()
    assert pinfold("checkpoint", "import", kubelet, "--config", config, "--apply").returncode == 0
    with running(directory) as agent:
        agent.manifest("new", pod_text("new", "2"))
        agent.until_pod("new")
        assert cpus_by_uid(agent)["web"] == {"main": "1-2"}
        agent.manifest("web", pod_text("web", "2", uid="web"))
        agent.until_pod("web")
        assert cpus_by_uid(agent)["web"] == {"main": "1-2"}
        assert agent.status()["ready"]


@pytest.mark.shared
def test_running_agent_imports_real_kubelet_checkpoints(tmp_path: Path) -> None:
    kubelet = SHARED / "samples" / "kubelet" / "vm-v2-2numa-smt"
    directory = tmp_path / "agent"
    directory.mkdir()
    config = Agent(directory, {"node": {"root": str(TWO_SOCKETS)}, "sources": {"manifests": None}}).write_config()
    pods = ("--pods", kubelet / "pods.json")
    pinfold("checkpoint", "import", kubelet, *pods, "--config", config, "--apply")
    before = cpu_state(read_cpu_checkpoint((kubelet / CPU_FILE).read_bytes())).entries
    with running(directory, sources={"manifests": None}) as agent:
        assert {pod["name"] for pod in agent.status()["pods"]} == {"gu-2cpu", "gu-two"}
        found = decode((agent.state / "pinfold_state").read_bytes()).grants.cpu.entries
        assert found == before

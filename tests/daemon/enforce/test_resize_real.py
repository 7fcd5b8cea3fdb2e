"""Resize with real cgroups: processes keep running while their CPUs and limits change."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

import pytest
import yaml

from pinfold.checkpoints.store import StateStore
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import State
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, Managers, policy_in_force, start
from pinfold.reconcile.observation import DecisionKind, Observation
from pinfold.topology.discovery import policy_machine
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.agents import PATIENCE_SECONDS, Agent, affinity, pod_text
from tests.harness.enforcing_agent import ROOT, agent
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.states import EPOCH
from tests.harness.waiting import wait_until
from tests.reconcile.resizing import capacity, sizes

__all__ = ["agent"]
pytestmark = pytest.mark.real


def real_managers() -> Managers:
    """Return static-policy managers for this machine. It may have only two CPUs, so none is reserved (unlike a kubelet)."""
    machine = policy_machine(read_topology(Path("/")))
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet.parse("0"),
        feature_gates={"InPlacePodVerticalScalingExclusiveCPUs": True},
    )
    managers = start(machine, config)
    assert managers.cpu is not None
    return replace(managers, cpu=replace(managers.cpu, reserved=CPUSet(), reserved_physical=CPUSet()))


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    running = subprocess.Popen(["sh", "-c", "while :; do :; done"])
    yield running
    running.kill()
    running.wait()


def test_process_affinity_is_updated_when_container_is_resized(
    agent: Agent, tmp_path: Path, process: subprocess.Popen[bytes]
) -> None:
    """The fixture's agent only provides its cgroup; this test decides, saves and applies the resize itself."""
    agent.stop()  # it would remove the test's cgroup while that is empty
    managers = real_managers()
    parent = PurePosixPath(f"pinfold-test-daemon-{os.getpid()}") / "resize"
    hierarchy = detect_hierarchy(ROOT)
    cgroups = ExecCgroups(hierarchy, parent)
    cgroups.ensure_parent_cgroup()
    enforcement = Enforcement(enforcer=CgroupEnforcer(hierarchy, cgroups.find, time.monotonic), exec_cgroups=cgroups)
    pod = named("p", guaranteed("1", "64Mi"))
    with StateStore(tmp_path / "own") as store:
        store.load(datetime.now(UTC))
        policy = policy_in_force(managers, ManagerConfig(cpu_policy="static"))
        rules = NodeRules(managers, capacity("cpu=64 memory=64Gi"), policy)
        state_manager = StateManager(store, rules, State(EPOCH, policy=policy, grants=fresh(managers)))

        def want(desired: Pod) -> list[DecisionKind]:
            done = [each.event for each in state_manager.reconcile(Observation([DesiredPod(desired)]))]
            outcome = enforcement.apply(EnforcementTarget(state_manager.state, managers.machine))
            assert not outcome.faults
            return [*done, *(each.event for each in state_manager.save_resize_results(outcome.actuation))]

        want(pod)
        first = set(state_manager.state.grants.cpu.entries["p"]["app"])
        target = EnforcementTarget(state_manager.state, managers.machine)
        _, groups = enforcement.own.prepare_exec_cgroup(
            target, enforcement.get_intents(target), ContainerCgroup("p", "app")
        )
        for group in groups:
            (group / "cgroup.procs").write_text(str(process.pid))
        assert affinity(process.pid) == first

        grown = want(sizes(pod, "cpu=2 memory=96Mi"))
        assert grown == [DecisionKind.RESIZE_REQUESTED, DecisionKind.RESIZE_STARTED, DecisionKind.RESIZE_COMPLETED]
        second = affinity(process.pid)
        assert first < second
        assert len(second) == 2

        want(pod)
        assert affinity(process.pid) == first
        assert process.poll() is None, "it ran through all of it"
        process.kill()
        process.wait()
        assert state_manager.reconcile(Observation([])) is not None
        enforcement.apply(EnforcementTarget(state_manager.state, managers.machine))


def burstable_manifest(memory: str, cpu: str = "200m") -> str:
    manifest = yaml.safe_load(pod_text("b"))
    manifest["spec"]["containers"][0]["resources"] = {
        "requests": {"cpu": "100m", "memory": "8Mi"},
        "limits": {"cpu": cpu, "memory": memory},
    }
    return yaml.safe_dump(manifest)


def read_memory_limit(pid: int) -> int:
    """Return the memory limit of the process's cgroup, in bytes."""
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        base = ROOT / "memory" if "memory" in controllers.split(",") else ROOT if not controllers else None
        for name in ("memory.max", "memory.limit_in_bytes"):
            if base is not None and (file := base / group.lstrip("/") / name).exists():
                return int(file.read_text())
    pytest.skip("no memory controller")


def test_memory_limit_decrease_waits_for_usage_to_drop(agent: Agent, tmp_path: Path) -> None:
    agent.manifest("b", burstable_manifest("128Mi"))
    agent.until_pod("b")
    release, script = tmp_path / "release", tmp_path / "hold.py"
    script.write_text(
        "import pathlib, sys, time\n"
        "held = bytearray(48 << 20)\n"
        "while not pathlib.Path(sys.argv[1]).exists():\n"
        "    time.sleep(0.02)\n"
        "del held\n"
        "time.sleep(120)\n"
    )
    process, pid = agent.run_in("b", f"exec {sys.executable} {script} {release}")
    assert read_memory_limit(pid) == 128 << 20
    wait_until(lambda: int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") >= 48 << 20)
    agent.manifest("b", burstable_manifest("32Mi", cpu="100m"))
    status = agent.until(lambda status: status["pods"][0]["resize"] == "error")
    (condition,) = status["pods"][0]["conditions"]
    assert (condition["type"], condition["reason"]) == ("PodResizeInProgress", "Error")
    assert condition["message"].startswith("cannot decrease memory limits: attempting to set ")
    assert read_memory_limit(pid) == 128 << 20
    assert process.poll() is None
    release.touch()
    agent.until(lambda status: status["pods"][0]["resize"] == "none")
    assert read_memory_limit(pid) == 32 << 20
    agent.until_logged("resize-completed")
    process.terminate()
    process.wait(PATIENCE_SECONDS)

"""Imports kubelet checkpoints and checks that running pods get their allocations back before free resources are counted."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError
from pinfold.checkpoints.formats.kubelet.cpu_manager import CPUVersion, write_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.handover import read_files, record_pods
from pinfold.checkpoints.repair.apply import plan_repair
from pinfold.checkpoints.repair.plan import Change
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.model.pod import Pod
from pinfold.model.state import CPUState, Epoch, Grants, MemoryBlock, MemoryState, State
from pinfold.policies.memorymanager.static import fresh_machine_state
from pinfold.policies.memorymanager.tables import count
from tests.daemon.state_files import put
from tests.harness.state_managers import T8, reconcile, rules, started
from tests.policies.nodes import GIB, cpus, machine, managers, pod

CHECKPOINTS = Path(__file__).parents[2] / "checkpoints"
T4, T6 = machine({0: "0-3"}), machine({0: "0-5"})
POD_LEVEL = pod("a", cpu="2", pod_level={"cpu": "2", "memory": "1Gi"})


def imported_state(directory: Path, under: NodeRules, grants: Grants, *pods: Pod) -> None:
    """Return the state that an import writes."""
    found = read_files({"cpu_manager_state": write_cpu_checkpoint("static", grants.cpu, CPUVersion.V4)})
    found = replace(found, grants=grants)
    records, uids = record_pods(found, pods)
    plan = plan_repair(under.managers, grants, records, Change(None, under.policy))
    put(directory, State(Epoch(1, "0" * 16), 1, "", under.policy, plan.safe, records, uids))


@pytest.mark.parametrize(
    ("under", "state", "running", "default"),
    [
        pytest.param(
            rules(managers(T4, scope="pod", topology_policy="restricted")),
            cpus("0,3", {"a": "1-2"}, a={"app": "1-2"}),
            POD_LEVEL,
            "0,3",
            id="a pod-level allocation on a full machine (kubernetes#140989)",
        ),
        pytest.param(
            rules(managers(T6, scope="pod", topology_policy="restricted")),
            cpus("0,3-5", {"a": "1-2"}, a={"app": "1-2"}),
            POD_LEVEL,
            "0,3-5",
            id="a pod-level allocation with room elsewhere (kubernetes#140989)",
        ),
        pytest.param(
            rules(managers(T4, options={"full-pcpus-only": "true"})),
            cpus("0,3", a={"app": "1-2"}),
            pod("a"),
            "0,3",
            id="full cores only, none free (kubernetes#129078)",
        ),
        pytest.param(
            rules(managers(T8)),
            cpus("0-7", a={"app": "1-2"}),
            pod("a"),
            "0,3-7",
            id="cut off between two writes: in both (kubernetes#136604)",
        ),
        pytest.param(
            rules(managers(T8)),
            cpus("0,3-7"),
            None,
            "0-7",
            id="cut off between two writes: in none (kubernetes#136604)",
        ),
        pytest.param(rules(managers(T8)), cpus("0-3"), None, "0-7", id="more CPUs, nothing held (kubernetes#79823)"),
        pytest.param(
            rules(managers(T8)),
            cpus("0-1", a={"app": "2-3"}),
            pod("a"),
            "0-1,4-7",
            id="more CPUs, a pod (kubernetes#79823)",
        ),
    ],
)
def test_running_pod_is_unchanged_after_repeated_restarts(
    tmp_path: Path, under: NodeRules, state: CPUState, running: Pod | None, default: str
) -> None:
    pods = [running] if running is not None else []
    imported_state(tmp_path, under, Grants(state), *pods)
    for _ in range(2):
        with started(tmp_path, under) as state_manager:
            decisions = reconcile(state_manager, *pods)
            cpu = state_manager.state.grants.cpu
            assert (cpu.entries, cpu.pod_entries, str(cpu.default)) == (state.entries, state.pod_entries, default)
            assert not state_manager.repair.waiting
            assert [each.pod.uid for each in decisions] == []


def test_pod_level_memory_allocation_with_two_containers_is_restored(tmp_path: Path) -> None:
    """kubernetes#141069: a container's memory blocks do not determine its pod's request."""
    nodes = machine({0: "0-3", 1: "4-7"})
    kept: Mapping[int, Mapping[str, int]] = {0: {"memory": GIB}, 1: {"memory": GIB}}
    on = managers(nodes, memory_policy="Static", reserved_memory=kept, scope="pod", topology_policy="restricted")
    assert on.memory is not None
    blocks = (MemoryBlock("memory", GIB, 1),)
    held = MemoryState({}, {"c": {"app": blocks, "b": blocks}}, {"c": (MemoryBlock("memory", 2 * GIB, 1),)})
    held = replace(held, machine=count(fresh_machine_state(on.memory), held).machine)
    running = pod("c", cpu="1", b="1", pod_level={"cpu": "2", "memory": "2Gi"})
    imported_state(tmp_path, rules(on), Grants(cpus("0-3,4-7"), held), running)
    for _ in range(2):
        with started(tmp_path, rules(on)) as state_manager:
            assert reconcile(state_manager, running) == ()
            assert state_manager.state.grants.memory == held
            assert not state_manager.rejected


@pytest.mark.parametrize("version", list(CPUVersion))
def test_bad_checksum_is_detected_in_every_checkpoint_version(version: CPUVersion) -> None:
    """kubernetes#86676: the error names the file, the version and the remedy."""
    state = cpus("0,3-7", a={"app": "1-2"})
    folder = CHECKPOINTS / "cpu_manager" / str(version)
    data = (folder / "cpu_manager_state").read_bytes()
    containers = {"c1": ("a", "app")} if version is CPUVersion.V1 else None
    if version is not CPUVersion.V1:
        data = write_cpu_checkpoint("static", state, version)
        assert read_files({"cpu_manager_state": data}, containers).grants.cpu == state
    damaged = (folder / "cpu_manager_state.damaged").read_bytes()
    with pytest.raises(CheckpointError, match=rf"cpu_manager_state \(version {version[:2]}\): damaged") as caught:
        read_files({"cpu_manager_state": damaged}, containers)
    assert "pinfold checkpoint verify" in caught.value.hint

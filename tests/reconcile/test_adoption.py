"""Tests of adoption: unknown containers keep an allocation that their cgroups prove, and otherwise stay shared."""

from collections.abc import Mapping

import pytest

from pinfold.checkpoints.repair.plan import RepairRule
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, Grants, MemoryBlock, State
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.adoption import EffectiveCpuset, Running, RunningPod, adopt, recover
from pinfold.reconcile.observation import Observation
from tests.policies.nodes import GIB, machine, managers, pod

NODE = machine({0: "0-3", 1: "4-7"})
NOW = managers(NODE)


def running(of: Pod, **containers: str) -> RunningPod:
    return RunningPod(of, {name: EffectiveCpuset(CPUSet.parse(text), 0b11) for name, text in containers.items()})


def run_adoption(
    now: Managers, *pods: RunningPod, before: Grants | None = None
) -> tuple[Grants, list[tuple[RepairRule, str]]]:
    found, steps = adopt(now, before or fresh(now), {each.pod.uid: each for each in pods})
    return found, [(step.rule, str(step.cpus)) for step in steps]


def cpus_by_pod_and_container(found: Grants) -> Mapping[str, Mapping[str, str]]:
    return {uid: {name: str(cpus) for name, cpus in sets.items()} for uid, sets in found.cpu.entries.items()}


def test_running_container_with_exclusive_cpuset_is_adopted() -> None:
    found, steps = run_adoption(NOW, running(pod("a"), app="1-2"), running(pod("b", cpu="500m"), app="0,3-7"))
    assert cpus_by_pod_and_container(found) == {"a": {"app": "1-2"}}
    assert str(found.cpu.default) == "0,3-7"
    assert steps == [(RepairRule.ADOPTED, "1-2")]


@pytest.mark.parametrize(
    ("mine", "other"),
    [
        pytest.param("1-2", "0,2-7", id="another pod may run on one of them"),
        pytest.param("1-3", "0,4-7", id="more than the pod is entitled to"),
        pytest.param("1", "0,2-7", id="fewer"),
        pytest.param("0-1", "2-7", id="one is reserved"),
        pytest.param("0-7", "0-7", id="the shared pool"),
        pytest.param("", "0-7", id="nothing"),
    ],
)
def test_pod_with_unrecoverable_cpuset_is_reported_and_not_adopted(mine: str, other: str) -> None:
    found, steps = run_adoption(NOW, running(pod("a"), app=mine), running(pod("b", cpu="500m"), app=other))
    assert found == fresh(NOW)
    assert steps == [(RepairRule.NOT_PROVEN, "")]


def test_unpinned_container_does_not_prevent_adoption() -> None:
    found, steps = run_adoption(NOW, running(pod("a"), app="5-6"), running(pod("agent", cpu="500m"), app="0-7"))
    assert cpus_by_pod_and_container(found) == {"a": {"app": "5-6"}}
    assert steps == [(RepairRule.ADOPTED, "5-6")]


def test_pinned_pod_is_adopted_while_kubelet_is_unreachable() -> None:
    sets = {"a": "5-6", "web": "0-4,7", "agent": "0-7"}
    seen = Running({uid: {"app": EffectiveCpuset(CPUSet.parse(text), 0b11)} for uid, text in sets.items()})
    silent = Observation((), frozenset({"kubelet"}))
    state, _ = recover(NOW, NodeCapacity({}, {}), State(Epoch(0, "0" * 16), grants=fresh(NOW)), silent, seen, {})
    assert cpus_by_pod_and_container(state.grants) == {"a": {"app": "5-6"}}


def test_adoption_silently_skips_shared_pods() -> None:
    assert run_adoption(NOW, running(pod("b", cpu="500m"), app="0-7")) == (fresh(NOW), [])


def test_pod_already_in_state_is_skipped() -> None:
    before, _ = run_adoption(NOW, running(pod("a"), app="1-2"))
    assert run_adoption(NOW, running(pod("a"), app="3-4"), before=before) == (before, [])


def test_two_pods_on_same_cpus_are_not_adopted() -> None:
    _, steps = run_adoption(NOW, running(pod("a"), app="1-2"), running(pod("b"), app="1-2"))
    assert steps == [(RepairRule.NOT_PROVEN, ""), (RepairRule.NOT_PROVEN, "")]


def test_containers_of_one_pod_are_adopted_individually() -> None:
    found, _ = run_adoption(NOW, running(pod("a", log="1"), app="1-2", log="3"))
    assert cpus_by_pod_and_container(found) == {"a": {"app": "1-2", "log": "3"}}


def test_pod_level_allocation_is_adopted_as_a_whole() -> None:
    now = managers(NODE, scope="pod", topology_policy="best-effort")
    mine = pod("a", pod_level={"cpu": "4", "memory": "2Gi"}, log="500m")
    found, steps = run_adoption(now, running(mine, app="4-5", log="6-7"), running(pod("b", cpu="500m"), app="0-3"))
    assert found.cpu.pod_entries == {"a": CPUSet.parse("4-7")}
    assert cpus_by_pod_and_container(found) == {"a": {"app": "4-5", "log": "6-7"}}
    assert steps == [(RepairRule.ADOPTED, "4-7")]
    found, steps = run_adoption(now, running(mine, app="4-5", log="6"))
    assert steps == [(RepairRule.NOT_PROVEN, "")]


def test_memory_is_adopted_only_from_numa_bound_containers() -> None:
    now = managers(NODE, memory_policy="Static")
    bound = RunningPod(pod("a"), {"app": EffectiveCpuset(CPUSet.parse("4-5"), 0b10)})
    loose = RunningPod(pod("b"), {"app": EffectiveCpuset(CPUSet.parse("1-2"), 0b11)})
    found, _ = adopt(now, fresh(now), {"a": bound, "b": loose})
    assert found.memory.entries == {"a": {"app": (MemoryBlock("memory", GIB, 0b10),)}}
    assert found.memory.machine[1].memory["memory"].reserved == GIB
    assert set(found.cpu.entries) == {"a", "b"}


@pytest.mark.parametrize(
    ("app_nodes", "log_nodes", "proven"),
    [
        pytest.param(0b10, 0b10, 0b10, id="all of it on one node"),
        pytest.param(0b10, 0b01, None, id="all nodes together prove nothing"),
        pytest.param(0b11, 0b10, None, id="one container is unbound"),
    ],
)
def test_adopted_pod_level_memory_spans_numa_nodes_of_all_containers(
    app_nodes: int, log_nodes: int, proven: int | None
) -> None:
    now = managers(NODE, scope="pod", topology_policy="best-effort", memory_policy="Static")
    mine = pod("a", pod_level={"cpu": "4", "memory": "2Gi"}, log="500m")
    seen = {
        "app": EffectiveCpuset(CPUSet.parse("4-5"), app_nodes),
        "log": EffectiveCpuset(CPUSet.parse("6-7"), log_nodes),
    }
    found, _ = adopt(now, fresh(now), {"a": RunningPod(mine, seen)})
    assert found.cpu.pod_entries == {"a": CPUSet.parse("4-7")}
    held = {"a": (MemoryBlock("memory", 2 * GIB, proven),)} if proven is not None else {}
    assert found.memory.pod_entries == held
    assert found.memory.machine[1].memory["memory"].reserved == (0 if proven is None else 2 * GIB)


def test_memory_is_always_adopted_on_single_numa_node_machine() -> None:
    now = managers(machine({0: "0-7"}), memory_policy="Static")
    found, _ = adopt(now, fresh(now), {"a": RunningPod(pod("a"), {"app": EffectiveCpuset(CPUSet.parse("1-2"), 1)})})
    assert found.memory.entries == {"a": {"app": (MemoryBlock("memory", GIB, 1),)}}


def test_nothing_is_adopted_when_resource_managers_are_disabled() -> None:
    off = managers(NODE, cpu_policy="none")
    assert run_adoption(off, running(pod("a"), app="1-2")) == (Grants(), [])

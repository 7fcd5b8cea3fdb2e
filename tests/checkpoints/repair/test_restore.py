"""Tests of grants across a restart: allocations are kept, and pools and tables are rebuilt around them."""

from typing import Any

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import Grants
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import container_started, fresh, refit, remove
from pinfold.policies.managers import ManagerConfig, Managers, start
from pinfold.policies.memorymanager.static import MachineState
from pinfold.topology.machine import Machine
from tests.harness.nodes import GIB, PODS_ON, admitted, cpus_of, memory_of, named, node
from tests.harness.pods import app, guaranteed, init, sized
from tests.policies.cpu_machines import regular

T8 = regular(8, numa=2)
ONE = "cpu=1 memory=3Gi"


def grants_of_running_pods(managers: Managers) -> Grants:
    """Return two pods: one with CPUs and memory, and one whose init container has terminated."""
    pods = (named("a", guaranteed("2", "1Gi")), named("b", init(ONE, ONE), guaranteed("1", "2Gi")))
    return container_started(admitted(managers, *pods), pods[1], "app")


def static_policy_managers(**config: Any) -> Managers:
    return node(T8, **{"memory_policy": "Static", "topology_policy": "best-effort", **config})


def test_restart_with_same_config_changes_nothing() -> None:
    grants = grants_of_running_pods(static_policy_managers())
    assert refit(static_policy_managers(), grants) == grants


@pytest.mark.parametrize(
    ("config", "shared"),
    [
        pytest.param({"cpu_options": {"strict-cpu-reservation": "true"}}, "4-7", id="reserved CPUs leave the pool"),
        pytest.param({"reserved": "0,7"}, "0,4-7", id="more are reserved: they stay shared"),
        pytest.param({"reserved": "1"}, "0,4-7", id="a newly reserved CPU stays with its pod"),
        pytest.param({"topology_policy": "single-numa-node"}, "0,4-7", id="a stricter policy moves no pod"),
    ],
)
def test_restored_shared_pool_contains_all_unallocated_cpus(config: dict[str, Any], shared: str) -> None:
    grants = grants_of_running_pods(static_policy_managers())
    after = refit(static_policy_managers(**config), grants)
    assert str(after.cpu.default) == shared
    assert after.cpu.entries == grants.cpu.entries
    assert after.memory.entries == grants.memory.entries


def test_new_cpus_join_shared_pool() -> None:
    grants = admitted(node(regular(4)), named("h", guaranteed("2")))
    assert cpus_of(refit(node(regular(8)), grants)) == "h/app=1-2 shared=0,3-7"


def test_running_pods_keep_allocations_while_policy_is_disabled() -> None:
    before = static_policy_managers()
    grants = grants_of_running_pods(before)
    off = start(before.machine, ManagerConfig())
    without = refit(off, grants)
    assert cpus_of(without) == "a/app=1-2 b/init=3 b/app=3 shared="
    assert memory_of(without, "b") == "app=2@0"
    assert without.memory.machine == {}
    ended = remove(off, without, "a")
    assert cpus_of(ended) == "b/init=3 b/app=3 shared="
    assert refit(before, without) == grants
    assert refit(before, ended) == remove(before, grants, "a")


def test_pod_level_allocation_is_kept_while_policy_is_disabled() -> None:
    before = static_policy_managers(memory_gib=8, topology_scope="pod", feature_gates=PODS_ON)
    pod = named("b", guaranteed("1"), app(name="side"), resources=sized("cpu=3 memory=4Gi", "cpu=3 memory=4Gi"))
    grants = admitted(before, pod)
    without = refit(start(before.machine, ManagerConfig()), grants)
    assert (without.cpu.pod_entries, without.memory.pod_entries) == (grants.cpu.pod_entries, grants.memory.pod_entries)
    assert refit(before, without) == grants


def test_newly_added_hugepage_size_starts_fully_free() -> None:
    grants = grants_of_running_pods(static_policy_managers())
    more = node(T8, hugepages={"2Mi": 1}, memory_policy="Static", topology_policy="best-effort")
    table = refit(more, grants).memory.machine[0].memory["hugepages-2Mi"]
    assert (table.reserved, table.free, table.allocatable) == (0, GIB, GIB)


def test_memory_shortage_is_reported_after_numa_node_shrinks() -> None:
    before = static_policy_managers(memory_gib=8)
    grants = admitted(before, named("a", guaranteed("1", "6Gi")))
    machine = Machine(T8, {0: {"memory": 4 * GIB}, 1: {"memory": 9 * GIB}}, {})
    after = refit(start(machine, config_of(before)), grants)
    assert oversubscribed_tables(after.memory.machine) == [(0, "memory", 3 * GIB)]
    assert after.memory.machine[0].memory["memory"].free == 0
    assert after.memory.machine[1].memory["memory"].free == 9 * GIB
    assert oversubscribed_tables(grants.memory.machine) == []


def oversubscribed_tables(machine: MachineState) -> list[tuple[int, str, int]]:
    """Return (NUMA node, resource, bytes) for every table with more allocated than allocatable memory."""
    return [
        (node, resource, table.reserved - table.allocatable)
        for node, state in sorted(machine.items())
        for resource, table in sorted(state.memory.items())
        if table.reserved > table.allocatable
    ]


def config_of(managers: Managers) -> ManagerConfig:
    assert managers.cpu is not None
    return ManagerConfig(
        cpu_policy="static",
        reserved_cpus=managers.cpu.reserved,
        memory_policy="Static",
        reserved_memory={0: {"memory": GIB}},
    )


def test_restore_preserves_reserved_memory_per_numa_node() -> None:
    """kubernetes#113130: the per-node amounts depend on history, so they are saved and not recomputed."""
    managers = static_policy_managers(memory_gib=22)
    grants = admitted(managers, named("p1", guaranteed("1", "24Gi")), named("p2", guaranteed("1", "2Gi")))
    grants = admitted(managers, named("p3", guaranteed("1", "1Gi")), grants=remove(managers, grants, "p2"))
    reserved = {node: row.memory["memory"].reserved for node, row in grants.memory.machine.items()}
    again = refit(managers, grants)
    assert {node: row.memory["memory"].reserved for node, row in again.memory.machine.items()} == reserved
    assert sum(reserved.values()) == 25 * GIB


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_pod_with_pod_level_memory_is_readmitted_unchanged(policy: str) -> None:
    """kubernetes#141069: one container's blocks are not compared with the whole pod's request."""
    managers = static_policy_managers(memory_gib=8, topology_policy=policy, topology_scope="pod", feature_gates=PODS_ON)
    pod = named(
        "c",
        guaranteed("1", name="a"),
        guaranteed("1", name="b"),
        resources=sized("cpu=2 memory=2Gi", "cpu=2 memory=2Gi"),
    )
    grants = admitted(managers, pod)
    assert memory_of(grants, "c") == "a=1@0 b=1@0"
    verdict = admit(managers, refit(managers, grants), pod)
    assert verdict.admitted
    assert verdict.grants == grants


def test_readmitted_shared_pod_gets_no_allocation() -> None:
    managers = static_policy_managers()
    pod = named("s", app("cpu=1", ""))
    assert admit(managers, refit(managers, fresh(managers)), pod).grants == fresh(managers)


def test_allocated_cpus_include_container_and_pod_level_allocations() -> None:
    managers = node(regular(8), topology_policy="restricted", topology_scope="pod", feature_gates=PODS_ON)
    pod_cpus = named("b", guaranteed("1"), resources=sized("cpu=3 memory=2Gi", "cpu=3 memory=2Gi"))
    grants = admitted(managers, pod_cpus, named("a", guaranteed("2")))
    assert grants.cpu.held == CPUSet.parse("1-5")

"""Tests of each container's CPUs, memory nodes, isolation level and CFS quota (KEP-5526, KEP-2625)."""

from pinfold.model.isolation import Isolation
from pinfold.model.pod import Pod
from pinfold.policies.allocation.container_resources import Placement, placements
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers
from tests.harness.nodes import GIB, PODS_ON, admitted, named, node
from tests.harness.pods import app, guaranteed, sized
from tests.policies.cpu_machines import regular

BUDGET = sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi")


def placements_by_container(managers: Managers, pod: Pod, gates: FeatureGates | None = None) -> dict[str, Placement]:
    grants = admitted(managers, pod)
    return {each.container: each for each in placements(grants, pod, gates or managers.gates)}


def test_only_exclusive_container_has_quota_disabled() -> None:
    found = placements_by_container(
        node(regular(8)), named("p", guaranteed("2"), app("cpu=500m memory=1Gi", "cpu=500m memory=1Gi", "b"))
    )
    own, shared = found["app"], found["b"]
    assert (str(own.cpus), own.isolation, own.quota_disabled) == ("1-2", Isolation.CONTAINER, True)
    assert (shared.assigned, str(shared.cpus), shared.isolation) == (None, "0,3-7", Isolation.HOST)
    assert not shared.quota_disabled


def test_exclusive_container_keeps_quota_when_feature_gate_is_off() -> None:
    gates = FeatureGates.of({"DisableCPUQuotaWithExclusiveCPUs": False})
    assert not placements_by_container(node(regular(8)), named("p", guaranteed("2")), gates)["app"].quota_disabled


def test_containers_in_pod_shared_pool_keep_their_quota() -> None:
    """Kubelet 1.36 removes the quota, although these containers share their CPUs with each other."""
    managers = node(regular(8), topology_policy="restricted", topology_scope="pod", feature_gates=PODS_ON)
    found = placements_by_container(
        managers, named("p", guaranteed("2", name="main"), app(name="side"), resources=BUDGET)
    )
    assert (found["main"].isolation, found["main"].quota_disabled) == (Isolation.CONTAINER, True)
    side = found["side"]
    assert (str(side.assigned), side.isolation, side.quota_disabled) == ("3-4", Isolation.POD, False)


def test_container_scope_runs_shared_containers_in_node_shared_pool() -> None:
    managers = node(regular(8), topology_policy="restricted", feature_gates=PODS_ON)
    found = placements_by_container(
        managers, named("p", guaranteed("2", name="main"), app(name="side"), resources=BUDGET)
    )
    assert (found["side"].isolation, str(found["side"].cpus)) == (Isolation.HOST, "0,3-7")


def test_cpuset_mems_covers_numa_nodes_of_all_memory_blocks() -> None:
    managers = node(regular(8, numa=2), memory_policy="Static", memory_gib=4)
    found = placements_by_container(managers, named("p", guaranteed("1", "6Gi")))
    assert found["app"].mems == 0b11
    assert [block.size for block in found["app"].memory] == [6 * GIB]
    assert placements_by_container(node(regular(8)), named("p", guaranteed("1")))["app"].mems is None

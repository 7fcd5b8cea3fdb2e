"""CPU and memory placements that users have questioned upstream, and the settings or requests that change them."""

from dataclasses import replace

import pytest

from pinfold.explain.rules.advice import advised
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import EMPTY_STATE
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, Managers, start
from pinfold.topology.machine import Machine
from tests.harness.nodes import GIB, admitted, cpus_of, memory_of, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import drawn, regular

MIB = 2**20


def with_memory(topology: str, memory: dict[int, dict[str, int]], policy: str, reserved: dict[int, int]) -> Managers:
    """Return a node with both static policies.

    memory, reserved: bytes by NUMA node.
    """
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet.parse("0"),
        memory_policy="Static",
        reserved_memory={numa: {"memory": size} for numa, size in reserved.items()},
        topology_policy=policy,
    )
    return start(Machine(drawn(topology), memory, {}), config)


@pytest.mark.parametrize(("policy", "given"), [("none", "3-8"), ("best-effort", "8-13")])
def test_align_by_socket_option_has_no_effect_without_topology_policy(policy: str, given: str) -> None:
    managers = node(
        regular(16, sockets=2, numa=2),
        topology_policy=policy,
        cpu_options={"align-by-socket": "true"},
        feature_gates={"CPUManagerPolicyAlphaOptions": True},
    )
    grants = admitted(managers, named("first", guaranteed("2")), named("second", guaranteed("6")))
    assert str(grants.cpu.held_by("second")) == given


def test_best_effort_policy_can_reject_pod_on_emulated_numa_nodes() -> None:
    """kubernetes#138495: `numa=fake=8` leaves all CPUs on node 0, where a small pod already has memory."""
    small, large = named("small", guaranteed("1", "100Mi")), named("large", guaranteed("1", "600Mi"))
    outcomes = {}
    for policy in ("best-effort", "none"):
        managers = with_memory("0 1 2 3", {numa: {"memory": 1000 * MIB} for numa in range(8)}, policy, {0: 400 * MIB})
        state = replace(EMPTY_STATE, grants=admitted(managers, small))
        outcomes[policy] = advised(snapshot_of(managers, None, state), large, admit(managers, state.grants, large))
    assert "preferred hint violates NUMA node allocation" in outcomes["best-effort"].message
    assert "topologyManagerPolicy: none" in outcomes["best-effort"].hint
    assert memory_of(outcomes["none"].grants, "large") == f"app={600 / 1024:g}@1"


def test_best_effort_policy_prefers_hugepages_locality_over_free_cpus() -> None:
    """kubernetes#106270, with 1 GiB hugepages instead of a device."""
    memory = {0: {"memory": 8 * GIB, "hugepages-1Gi": 4 * GIB}, 1: {"memory": 8 * GIB, "hugepages-1Gi": 0}}
    managers = with_memory("0 1 2 3 4 5 6 7 |; 8 9 10 11 12 13 14 15", memory, "best-effort", {0: GIB})
    amounts = "cpu=6 memory=512Mi hugepages-1Gi=1Gi"
    first = admitted(managers, named("first", app(amounts, amounts)))
    assert cpus_of(admitted(managers, named("card", app(amounts, amounts)), grants=first)) == (
        "card/app=7-12 first/app=1-6 shared=0,13-15"
    )
    assert str(admitted(managers, named("plain", guaranteed("6")), grants=first).cpu.held_by("plain")) == "8-13"


def test_memory_of_cpuless_numa_node_is_allocatable_unless_reserved() -> None:
    """kubernetes/enhancements#5726: node 2 has memory and no CPUs."""
    memory = {numa: {"memory": 8 * GIB} for numa in range(3)}
    large = [named(name, guaranteed("1", "6Gi")) for name in ("first", "second")]
    late = named("late", guaranteed("1500m", "4Gi"))
    managers = with_memory("0 1 |; 2 3", memory, "best-effort", {0: GIB})
    assert memory_of(admitted(managers, *large, late), "late") == "app=4@2"
    managers = with_memory("0 1 |; 2 3", memory, "best-effort", {0: GIB, 2: 8 * GIB})
    assert not admit(managers, admitted(managers, *large), late).admitted
    assert memory_of(admitted(managers, late), "late") == "app=4@0"
    assert not fresh(managers).memory.machine[2].memory["memory"].free

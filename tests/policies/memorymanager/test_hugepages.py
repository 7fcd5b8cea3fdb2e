"""Tests of hugepages that are in use although they are not allocated to any pod."""

import pytest

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import (
    FreeHugepages,
    FreeHugepagesRule,
    asks_for_hugepages,
    missing_hugepages,
)
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import DecisionKind, Observation, Plan
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed, init
from tests.policies.cpu_machines import regular

HUGE = "cpu=1 memory=1Gi hugepages-2Mi=512Mi"
MIB = 2**20
ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "hugepages-2Mi", "pods")})


def machine(memory_policy: str = "Static") -> Managers:
    return node(
        regular(8, numa=2), hugepages={"2Mi": 1}, memory_policy=memory_policy, topology_policy="single-numa-node"
    )


def hugepages_pod(name: str = "p") -> Pod:
    return named(name, app(HUGE, HUGE))


def free_hugepages_by_node(*mib: int) -> dict[int, dict[str, int]]:
    return {index: {"hugepages-2Mi": amount * MIB} for index, amount in enumerate(mib)}


@pytest.mark.parametrize(
    ("there", "expected"),
    [
        pytest.param(free_hugepages_by_node(1024, 0), [], id="only the pod's own node counts"),
        pytest.param(free_hugepages_by_node(512, 0), [], id="just enough"),
        pytest.param(
            free_hugepages_by_node(510, 1024),
            ["hugepages-2Mi: requested=536870912, actually free=534773760 on NUMA nodes 0"],
            id="another node does not help",
        ),
        pytest.param(
            {0: {}, 1: {}},
            ["hugepages-2Mi: requested=536870912, actually free=0 on NUMA nodes 0"],
            id="a size the kernel does not count has none free",
        ),
        pytest.param({1: {}}, [], id="an unreported node is not checked"),
    ],
)
def test_free_hugepages_are_checked_on_numa_nodes_of_pod(there: dict[int, dict[str, int]], expected: list[str]) -> None:
    managers = machine()
    grants = admit(managers, fresh(managers), hugepages_pod()).grants
    assert [str(each) for each in missing_hugepages(grants, hugepages_pod(), there)] == expected


def test_hugepages_reused_from_init_container_are_counted_once() -> None:
    managers = machine()
    pod = named("p", init(HUGE, HUGE), app(HUGE, HUGE))
    grants = admit(managers, fresh(managers), pod).grants
    assert missing_hugepages(grants, pod, free_hugepages_by_node(512, 0)) == ()


def test_free_hugepages_are_summed_across_nodes_when_memory_manager_is_off() -> None:
    managers = machine("None")
    grants = admit(managers, fresh(managers), hugepages_pod()).grants
    assert missing_hugepages(grants, hugepages_pod(), free_hugepages_by_node(256, 256)) == ()
    assert [each.free for each in missing_hugepages(grants, hugepages_pod(), free_hugepages_by_node(256, 255))] == [
        511 * MIB
    ]


def test_detects_pods_that_request_hugepages() -> None:
    assert asks_for_hugepages(hugepages_pod())
    assert not asks_for_hugepages(named("p", guaranteed("1")))
    assert not asks_for_hugepages(named("p", app("hugepages-2Mi=0", "hugepages-2Mi=0")))


def reconcile(rule: FreeHugepagesRule | None, *mib: int) -> Plan:
    managers = machine()
    facts = None if rule is None else FreeHugepages(rule, free_hugepages_by_node(*mib))
    state = State(Epoch(0, "0" * 16), grants=fresh(managers))
    return decide(managers, ROOM, state, Observation([DesiredPod(hugepages_pod())], hugepages=facts), {})


def test_hugepage_shortage_is_handled_according_to_free_hugepages_setting() -> None:
    [silent] = reconcile(None).decisions
    assert (silent.event, silent.reason) == (DecisionKind.ADMITTED, "")
    [ignored] = reconcile(FreeHugepagesRule.IGNORE, 0, 1024).decisions
    assert (ignored.event, ignored.reason, ignored.message) == (DecisionKind.ADMITTED, "", "")
    [warned] = reconcile(FreeHugepagesRule.WARN, 0, 1024).decisions
    assert (warned.event, warned.reason) == (DecisionKind.ADMITTED, "HugepagesInUse")
    assert "requested=536870912, actually free=0 on NUMA nodes 0" in warned.message
    plan = reconcile(FreeHugepagesRule.REFUSE, 0, 1024)
    [refused] = plan.decisions
    assert (refused.event, refused.reason) == (DecisionKind.REFUSED, "UnexpectedAdmissionError")
    assert refused.message == (
        "Allocate failed due to not enough free hugepages, hugepages-2Mi: requested=536870912, actually free=0 "
        "on NUMA nodes 0, which is unexpected"
    )
    assert "free_hugepages" in refused.hint
    assert plan.state.grants == fresh(machine())


def test_no_warning_when_enough_hugepages_are_free() -> None:
    for rule in FreeHugepagesRule:
        [decision] = reconcile(rule, GIB // MIB, 0).decisions
        assert (decision.event, decision.reason) == (DecisionKind.ADMITTED, "")

"""After a reboot, free CPUs and NUMA nodes replace those that are gone."""

from dataclasses import replace

import pytest

from pinfold.enforcement.rules.verification import APPLIED, mark_lost_allocations
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.policies.host_units.avoidance import with_confined_cpus
from pinfold.policies.host_units.conflicts import AFFINITY, Confinement
from tests.harness.state_managers import reconcile, rules, started
from tests.policies.nodes import machine, managers, pod

A, B, C = pod("a", cpu="3"), pod("b", cpu="2"), pod("c", cpu="2")


def boot(directory, nodes, name="next-boot", **settings):
    return started(directory, rules(managers(machine(nodes), **settings), boot_id=name))


def cpus(manager):
    return {uid: str(manager.state.grants.cpu.held_by(uid)) for uid in manager.state.pods}


def reason(manager, uid):
    key = ContainerCgroup(uid, "app")
    return mark_lost_allocations({key: APPLIED}, manager.state, manager.managers.machine)[key].reason


@pytest.fixture
def full(tmp_path):
    """The state directory of a full node: a has CPUs 1-3, b has 4-5, and c has 6-7."""
    with boot(tmp_path, {0: "0-7"}, "first-boot") as manager:
        reconcile(manager, A, B, C)
    return tmp_path


def test_a_lost_cpu_is_replaced_when_one_becomes_free_even_after_a_restart(full):
    with boot(full, {0: "0-6"}) as manager:
        reconcile(manager, A, B, C)
        assert cpus(manager) == {"a": "1-3", "b": "4-5", "c": "6-7"}
        assert reason(manager, "c").startswith("allocated CPU 7 is offline; the agent replaces")
    with boot(full, {0: "0-6"}) as manager:
        reconcile(manager, A, B, C)
        reconcile(manager, A, C, pod("new", cpu="2"))
        assert cpus(manager) == {"a": "1-3", "c": "4,6"}, "c keeps CPU 6, and comes before a new pod"
        assert (manager.repair.waiting, manager.state.pods["c"].degraded, reason(manager, "c")) == ((), None, "")


@pytest.mark.parametrize(
    ("nodes", "units", "expected"),
    [
        pytest.param({0: "0-6"}, [], "1,6", id="no unit"),
        pytest.param({0: "0-6"}, ["1-2"], "3,6", id="a unit keeps all of its CPUs"),
        pytest.param({0: "0-6"}, ["1", "2-3", "4-5"], "2,6", id="or at least one"),
        pytest.param({0: "0-6"}, ["1", "2", "3", "4", "5"], "1,6", id="a conflict is better than no CPU"),
        pytest.param({0: "0-4", 1: "5-6"}, ["5"], "5-6", id="and than another NUMA node"),
    ],
)
def test_a_replacement_avoids_the_cpus_of_host_units(full, nodes, units, expected):
    confined = [Confinement("system.slice/a.service", AFFINITY, CPUSet.parse(each)) for each in units]
    with started(full, rules(with_confined_cpus(managers(machine(nodes)), confined), boot_id="next-boot")) as manager:
        reconcile(manager, C)
        assert cpus(manager) == {"c": expected}


def test_cpus_that_return_before_a_replacement_are_kept(full):
    with boot(full, {0: "0-6"}) as manager:
        reconcile(manager, A, B, C)
        manager.apply_rules(rules(managers(machine({0: "0-7"})), boot_id="next-boot"))
        reconcile(manager, C)
        assert (cpus(manager), manager.state.pods["c"].degraded) == ({"c": "6-7"}, None)


def test_a_running_pod_gets_the_free_cpus_before_a_stopped_one(full):
    with boot(full, {0: "0-3"}) as manager:
        reconcile(manager, B, C, alive=[("c", "app")])
        assert cpus(manager) == {"b": "4-5", "c": "1-2"}


@pytest.mark.parametrize(("name", "paused"), [("first-boot", False), ("", False), ("next-boot", True)])
def test_nothing_moves_without_a_known_reboot_or_while_paused(full, name, paused):
    with boot(full, {0: "0-6"}, name) as manager:
        reconcile(manager, C, paused=paused)
        assert cpus(manager) == {"c": "6-7"}


def test_a_kubelets_pod_is_not_applied_until_a_repair_or_a_reboot(tmp_path):
    for nodes, name in (({0: "0-7"}, "first-boot"), ({0: "0,2-7"}, "first-boot")):
        with boot(tmp_path, nodes, name) as manager:
            reconcile(manager, wanted=[DesiredPod(B, "kubelet")])
    assert (cpus(manager), reason(manager, "b").endswith("repair --apply`")) == ({"b": "1-2"}, True)
    with boot(tmp_path, {0: "0,2-7"}) as manager:
        reconcile(manager, wanted=[DesiredPod(B, "kubelet")])
    assert (cpus(manager), reason(manager, "b")) == ({"b": "2-3"}, "")


@pytest.mark.parametrize("uid", ["pin.c", "c"])
def test_a_pod_that_a_repair_left_short_is_not_applied_and_gets_the_rest_later(tmp_path, uid):
    short = replace(C, uid=uid)
    with boot(tmp_path, {0: "0-7"}) as manager:
        reconcile(manager, A, B, short)
    with boot(tmp_path, {0: "0-6"}) as manager:
        reconcile(manager, A, B, short)
        manager.apply_repair()
        assert (cpus(manager)[uid], reason(manager, uid).startswith("exclusive CPUs were lost")) == ("6", True)
        reconcile(manager, A, short)
        assert (cpus(manager)[uid], reason(manager, uid)) == ("4,6", "")


def test_cpus_and_memory_move_together_when_a_numa_node_is_gone(tmp_path):
    settings = {"memory_policy": "Static", "topology_policy": "single-numa-node"}
    with boot(tmp_path, {0: "0-3", 1: "4-7"}, "first-boot", **settings) as manager:
        reconcile(manager, A, B)
        assert cpus(manager) == {"a": "1-3", "b": "4-5"}
    with boot(tmp_path, {0: "0-3"}, **settings) as manager:
        reconcile(manager, A, B)
        assert cpus(manager) == {"a": "1-3", "b": "4-5"}
        reconcile(manager, B)
        memory = manager.state.grants.memory
        assert (cpus(manager), nodes_of(memory.entries["b"]["app"]), manager.repair.waiting) == ({"b": "1-2"}, 1, ())
        assert memory.machine[0].memory["memory"].reserved == 1 << 30


def test_a_replacement_obeys_the_topology_policy(tmp_path):
    with boot(tmp_path, {0: "0-3", 1: "4-7"}, "first-boot", topology_policy="single-numa-node") as manager:
        reconcile(manager, A)
    with boot(tmp_path, {0: "0-2", 1: "4-7"}, topology_policy="single-numa-node") as manager:
        reconcile(manager, A)
        assert cpus(manager) == {"a": "4-6"}


def test_only_as_many_abandoned_pins_as_necessary_give_way(full):
    with boot(full, {0: "0-7"}) as manager:
        reconcile(manager, A, B, C, abandoned=("b", "c"))
        assert list(cpus(manager)) == ["a", "b", "c"]
        reconcile(manager, A, B, C, replace(B, uid="new", name="new"), abandoned=("b", "c"))
        assert cpus(manager) == {"a": "1-3", "b": "4-5", "new": "6-7"}


def test_an_abandoned_pin_on_a_numa_node_that_is_gone_does_not_block_readiness(tmp_path):
    settings = {"memory_policy": "Static", "topology_policy": "single-numa-node"}
    with boot(tmp_path, {0: "0-3", 1: "4-7"}, "first-boot", **settings) as manager:
        reconcile(manager, A, B)
    with boot(tmp_path, {0: "0-3"}, **settings) as manager:
        reconcile(manager, A, B, abandoned=("b",))
        assert (cpus(manager), manager.repair.waiting) == ({"a": "1-3"}, ())

"""`restricted` does not count reserved CPUs as room. In most tests, each NUMA node has 8 CPUs, and 2 are reserved."""

from collections import Counter
from functools import partial

import pytest

from pinfold.explain.rules.derivation import Nearest, derive
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.state import State
from pinfold.parts.scheduler.rules.room import NUMARoom
from pinfold.parts.scheduler.rules.shapes import Amount, Needs
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh, remove
from pinfold.policies.resize.shortfall import required_numa_nodes
from pinfold.reconcile.tokens.cpu_tokens import decide_tokens
from pinfold.reconcile.tokens.device_choice import DeviceInventory
from tests.harness.nodes import admitted, named, node, outcome
from tests.harness.pods import guaranteed, init
from tests.harness.states import EPOCH
from tests.occupancy.cluster.agents import Worker
from tests.policies.cpu_machines import regular
from tests.policies.kubelet_rules import kubelet_rules
from tests.reconcile.granted_node import Node
from tests.tools.kubectl.rules.fitting import fit_on_node, spec

TWO, RESERVED = regular(16, sockets=2, numa=2), "0-1,8-9"
RESTRICTED = node(TWO, RESERVED, topology_policy="restricted")


def admit_alone(managers, count):
    return admit(managers, fresh(managers), named("a", guaranteed(count)))


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_restricted_adds_the_numa_node_that_reserved_cpus_make_necessary(scope):
    managers = node(TWO, RESERVED, topology_policy="restricted", topology_scope=scope)
    assert [count for count in range(1, 14) if not admit_alone(managers, count).admitted] == [13]
    assert outcome(admit_alone(managers, 6)) == "a/app=2-7 shared=0-1,8-15"
    assert outcome(admit_alone(managers, 8)) == "a/app=2-7,10-11 shared=0-1,8-9,12-15"


def test_request_is_not_split_if_another_empty_numa_node_could_hold_it():
    managers = node(TWO, "0-1", topology_policy="restricted")
    grants = admitted(managers, named("a", guaranteed(7)))
    assert admit(managers, grants, named("b", guaranteed(7))).reason == "TopologyAffinityError"


@pytest.mark.parametrize("policy", ["best-effort", "single-numa-node"])
def test_other_policies_decide_as_the_kubelet_does(policy):
    managers = node(TWO, RESERVED, topology_policy=policy)
    with kubelet_rules():
        expected = admit_alone(managers, 8)
    assert admit_alone(managers, 8) == expected


def test_align_by_socket_keeps_a_request_on_the_socket_that_can_hold_it():
    """Each of two sockets has two NUMA nodes. Only the pair 2 and 3, or a pair across the sockets, has room."""
    options = {"topology_policy": "restricted", "cpu_options": {"align-by-socket": "true"}}
    gates = {"CPUManagerPolicyAlphaOptions": True}
    managers = node(regular(32, sockets=2, numa=4), "0-1,8-9,16-17,24-25", feature_gates=gates, **options)
    grants = admitted(managers, named("a", guaranteed(6)), named("b", guaranteed(8)))
    assert grants.cpu.held_by("b") <= CPUSet.parse("16-31")


def test_init_container_that_needs_two_numa_nodes_is_served_last():
    """In the kubelet's order, the app container would have to stay on both."""
    size = "cpu=8 memory=1Gi"
    grants = admitted(RESTRICTED, named("a", init(size, size, "setup"), guaranteed(4)))
    assert {name: str(cpus) for name, cpus in grants.cpu.entries["a"].items()} == {"setup": "2-7,10-11", "app": "2-5"}


def test_resize_adds_that_numa_node_too():
    here = Node("restricted", TWO, reserved=RESERVED)
    for count in (6, 8, 9, 7, 6):
        here.put("a", count)
        assert (here.mark("a"), len(here.state.grants.cpu.held_by("a"))) == ("", count)


def test_waiting_resize_reserves_cpus_on_that_numa_node():
    assert required_numa_nodes(RESTRICTED, fresh(RESTRICTED).cpu.default, 0b01, 8) == 0b11


def test_explain_finds_a_smaller_size_that_needs_both_numa_nodes():
    """Each NUMA node has 4 free CPUs, so 5 and 6 are rejected, but 7 and 8 are not."""
    others = [named(name, guaranteed(count)) for name, count in (("a", 2), ("filler", 4), ("b", 2))]
    grants = remove(RESTRICTED, admitted(RESTRICTED, *others), "filler")
    pod, judge = named("c", guaranteed(11)), partial(admit, RESTRICTED)
    assert derive(RESTRICTED, grants, pod, judge(grants, pod), {}, judge).nearest == Nearest("app", "cpu", 11, 8)


def test_fit_and_the_extender_accept_the_size():
    assert str(fit_on_node(Worker(RESTRICTED), spec("8")).cpus) == "2-7,10-11"
    room = NUMARoom(RESTRICTED, fresh(RESTRICTED), DeviceInventory())
    assert room.estimate(Needs(Amount(8, 0), Amount(8, 0))).reason == ""


def test_cpu_tokens_do_not_make_a_numa_node_seem_large_enough_to_the_kubelet():
    devices = NodeDevices({}, {}, True, has_tokens=True)
    tokens = decide_tokens(RESTRICTED, State(EPOCH, grants=fresh(RESTRICTED)), devices)
    assert Counter(token.numa_node for token in tokens if token.numa_node is not None) == {0: 6, 1: 6}

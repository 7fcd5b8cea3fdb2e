"""Pods without devices leave room beside the devices."""

import random
from itertools import permutations

import pytest

from pinfold.model.cpuset import node_ids, node_mask
from pinfold.model.devices import PodDevices
from pinfold.model.state import State
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.grants import fresh
from pinfold.policies.topologymanager.hints import CapacityHints, Requirement
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from pinfold.policies.topologymanager.providers import enumerate_hints
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.policies.nodes import pod

GPU = "example.com/gpu"


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize(
    ("policy", "gpus", "cpus", "expected"),
    [
        pytest.param("single-numa-node", (1, 2, 4, 8), 2, (3,), id="the highest ID"),
        pytest.param("best-effort", (1, 8), 2, (2,), id="a node without devices before a higher ID"),
        pytest.param("restricted", (4, 8), 12, (0, 1), id="several nodes without devices"),
        pytest.param("restricted", (2, 4, 8), 12, (0, 3), id="then the highest with devices"),
        pytest.param("single-numa-node", (0, 0), 2, (0,), id="devices without a NUMA node"),
        pytest.param("single-numa-node", (15,), 2, (0,), id="a device that is local to every node"),
        pytest.param("none", (1, 2, 4, 8), 2, (0,), id="no topology policy"),
    ],
)
def test_pod_without_devices_gets_the_numa_nodes_that_devices_need_last(policy, gpus, cpus, expected, scope):
    memory = "Static" if cpus <= 8 else "None"  # memory that prefers one node leaves no preferred hint with two
    managers = node(regular(32, numa=4), topology_policy=policy, topology_scope=scope, memory_policy=memory)
    state, devices = State(EPOCH, grants=fresh(managers)), PodDevices({}, {GPU: gpus})
    verdict = admit_pod(snapshot_of(managers, None, state), named("a", guaranteed(cpus)), devices=devices)
    assert node_ids(numa_nodes_of(managers.machine.topology, verdict.grants.cpu.held_by("a"))) == expected


def test_containers_that_fit_only_in_the_kubelets_order_get_it():
    managers = node(regular(16, numa=2), topology_policy="single-numa-node")
    state = State(EPOCH, grants=fresh(managers))
    verdict = admit_pod(
        snapshot_of(managers, None, state), pod("a", cpu="2", large="8"), devices=PodDevices({}, {GPU: (1, 2)})
    )
    assert {name: node_ids(hint.affinity) for name, hint in verdict.affinities.items()} == {"app": (0,), "large": (1,)}


@pytest.mark.parametrize("closest", [False, True])
def test_order_only_breaks_ties_between_preferred_hints(closest):
    chance, nodes = random.Random(1), (0, 1, 2, 5)
    policy, every = TopologyPolicy(TopologyPolicyName.RESTRICTED, closest), node_mask(nodes)
    for order in permutations(nodes):
        apart = {(a, b): 10 if a == b else chance.choice((12, 20)) for a in nodes for b in nodes}
        distances = {a: tuple(apart[a, b] for b in nodes) for a in nodes}
        free = {each: chance.randint(0, 4) for each in nodes}
        hints = CapacityHints(every, (Requirement(free, 5),), 2, required=chance.choice((0, 0, 1 << 5)))

        def rank(mask, apart=apart, order=order):
            total = sum(apart[a, b] for a in node_ids(mask) for b in node_ids(mask))
            return total if closest else 0, sum(1 << order.index(each) for each in node_ids(mask))

        preferred = [each.affinity for each in enumerate_hints(hints) if each.preferred]
        merged = merge(every, distances, policy, [{"cpu": hints}], order)
        assert merged.admit == bool(preferred)
        assert not preferred or merged.best.affinity == min(preferred, key=rank)

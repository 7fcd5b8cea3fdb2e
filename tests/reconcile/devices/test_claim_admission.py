"""Seeded pods with claimed devices, under every topology policy and scope, compared with the same pods without claims."""

import random
from collections import Counter
from dataclasses import replace
from itertools import product

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.reconcile.decide import decide
from pinfold.reconcile.devices.assigned import DEVICES_AWAITED, DEVICES_ELSEWHERE, DEVICES_UNKNOWN, misaligned
from pinfold.reconcile.observation import Observation
from tests.harness.claims import DRIVER
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.kubelet_node import ASKS, CAPACITY, GPU, Node, assert_replays

POLICIES = ("best-effort", "restricted", "single-numa-node")
CLAIMABLE = {DRIVER: (0b01, 0b10)}


def claiming(*nodes, containers=("app",), **fields):
    """Return the devices of a node on which pod `a` has claimed one on each of these NUMA nodes."""
    devices = tuple(ClaimedDevice(DRIVER, f"gpu-{n}", at, containers) for n, at in enumerate(nodes))
    return NodeDevices(allocatable={}, claims={"a": PodClaims(devices, **fields)}, claimable=CLAIMABLE)


def make_node(policy="single-numa-node", scope="container", memory="None", numa=2):
    gates = {"PodLevelResources": True, "PodLevelResourceManagers": True}
    settings = {"topology_policy": policy, "topology_scope": scope, "memory_policy": memory, "feature_gates": gates}
    return Node(node(regular(8 * numa, numa=numa), memory_gib=16, **settings))


def numa_nodes(here, uid, container):
    grants = here.plan.state.grants
    cpus = grants.cpu.entries.get(uid, {}).get(container) or grants.cpu.pod_entries.get(uid, CPUSet())
    blocks = grants.memory.entries.get(uid, {}).get(container) or grants.memory.pod_entries.get(uid, ())
    return (numa_nodes_of(here.managers.machine.topology, cpus) or 0) | nodes_of(blocks)


def draw_pod(chance, uid, scope):
    """Return a pod, and the most CPUs and GiB that it can need."""
    if scope == "pod" and chance.random() < 0.3:
        cpus = chance.randint(1, 5)
        amounts = f"cpu={cpus} memory=2Gi"
        return named(uid, app(name="c0"), app(name="c1"), resources=sized(amounts, amounts)), cpus, 2
    kinds = chance.choices([ContainerKind.INIT, ContainerKind.SIDECAR], k=chance.choice((0, 0, 1, 2)))
    kinds += [ContainerKind.APP] * chance.choice((1, 1, 2))
    sizes = [(chance.randint(1, 3), chance.choice((1, 1, 5))) for _ in kinds]
    containers = [
        replace(guaranteed(str(cpus), f"{gib}Gi", f"c{n}"), kind=kinds[n]) for n, (cpus, gib) in enumerate(sizes)
    ]
    return named(uid, *containers), *map(sum, zip(*sizes, strict=True))


def has_room(here, numa, cpus, gib):
    grants = here.plan.state.grants
    free = (grants.cpu.default - here.managers.cpu.reserved).mask & here.managers.machine.topology.numa_masks[numa]
    if here.managers.memory is not None:
        table = grants.memory.machine[numa]
        if table.memory["memory"].free < gib << 30 or (table.assignments and table.cells != 1 << numa):
            return False
    return free.bit_count() >= cpus


def run_churn(seed, policy, scope, memory, rounds):
    chance, numa_count, seen = random.Random(seed), 2 + seed % 2, Counter()
    here, pods, claims = make_node(policy, scope, memory, numa_count), [], {}
    claimable = {DRIVER: tuple(1 << numa for numa in range(numa_count))}
    for uid in map(str, range(rounds)):
        pods = [pod for pod in pods if here.plan.state.pods[pod.uid].unplaced is None and chance.random() < 0.75]
        here.reconcile(NodeDevices({}, {}, claims=claims, claimable=claimable), *pods)
        pod, cpus, gib = draw_pod(chance, uid, scope)
        lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
        users = tuple(chance.sample(lasting, chance.randint(0, len(lasting))))
        nodes = chance.choices([*range(numa_count), None], k=chance.choice((0, 1, 1, 1, 2)))
        claims[uid] = PodClaims(tuple(ClaimedDevice(DRIVER, f"d{n}", at, users) for n, at in enumerate(nodes)))
        wanted = set(nodes) - {None}
        fits_beside = len(wanted) == 1 and has_room(here, min(wanted), cpus, gib)
        pods.append(pod)

        before = here.plan.state
        listed = [DesiredPod(pod, "kubelet") for pod in pods]
        blind, steered = (
            decide(here.managers, CAPACITY, before, Observation(listed, devices=devices), {}).state
            for devices in (NodeDevices({}, {}), NodeDevices({}, {}, claimable=claimable))
        )
        here.reconcile(NodeDevices({}, {}, claims=claims, claimable=claimable), *pods)
        after, case = here.plan.state, (seed, uid, pod, claims[uid])
        assert after.pods[uid].unplaced is None or blind.pods[uid].unplaced is not None, case
        assert all(after.grants.cpu.held_by(other) == before.grants.cpu.held_by(other) for other in before.pods), case
        if not wanted:
            assert (after.grants, uid in here.plan.misaligned) == (steered.grants, False), case
        elif len(wanted) == 1 and after.pods[uid].unplaced is None:
            is_aligned = all(numa_nodes(here, uid, name) == 1 << min(wanted) for name in users or lasting)
            assert is_aligned or not fits_beside, case
            if cpus <= 7 and gib <= 15:  # a larger pod may span NUMA nodes without a mark
                assert is_aligned != (uid in here.plan.misaligned), case
            seen[is_aligned] += 1
        if chance.random() < 0.3:
            assert_replays(here)
    return seen


CONFIGURATIONS = list(product(POLICIES, ("container", "pod"), ("None", "Static")))


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 4), marks=pytest.mark.long)])
def test_a_pod_is_beside_its_devices_if_there_is_room_and_is_never_rejected_for_them(seeds):
    seen = Counter()
    for seed, (number, configuration) in product(seeds, enumerate(CONFIGURATIONS)):
        seen += run_churn(100 * seed + number, *configuration, rounds=10)
    assert min(seen[True], seen[False]) > 5


def test_a_container_without_devices_leaves_the_room_beside_them_to_the_one_that_has_them():
    here = make_node()
    here.reconcile(claiming(0), named("a", guaranteed("5", name="other"), guaranteed("5")))
    assert (numa_nodes(here, "a", "other"), numa_nodes(here, "a", "app")) == (0b10, 0b01)


def test_memory_away_from_the_device_is_marked_although_the_cpus_are_beside_it():
    here, devices = make_node("best-effort", memory="Static"), claiming(1)
    here.reconcile(devices, pod := named("a", guaranteed("2")))
    grants = here.plan.state.grants
    (block,) = grants.memory.entries["a"]["app"]
    moved = replace(grants, memory=replace(grants.memory, entries={"a": {"app": (replace(block, nodes=0b01),)}}))
    marks = misaligned(here.managers, replace(here.plan.state, grants=moved), devices)
    assert (here.plan.misaligned, marks[pod.uid].message.count("memory on NUMA node 0")) == ({}, 1)


@pytest.mark.parametrize("policy", POLICIES)
def test_each_container_follows_its_own_claim(policy):
    devices = (ClaimedDevice(DRIVER, "x", 1, ("first",)), ClaimedDevice("nic.example.com", "y", 0, ("app",)))
    here = make_node(policy, memory="Static")
    here.reconcile(
        NodeDevices(claims={"a": PodClaims(devices)}), named("a", guaranteed("2", name="first"), guaranteed("2"))
    )
    assert (numa_nodes(here, "a", "first"), numa_nodes(here, "a", "app"), here.plan.misaligned) == (0b10, 0b01, {})


@pytest.mark.parametrize(
    ("policy", "options", "cpus", "expected"),
    [
        ("best-effort", {"distribute-cpus-across-numa": "true"}, "4", 0b11),
        ("restricted", {}, "12", 0b11),
        ("best-effort", {}, "4", 0b11),
        ("single-numa-node", {}, "4", 0b10),
    ],
)
def test_a_container_with_devices_on_two_numa_nodes_is_marked_unless_it_has_cpus_on_both(
    policy, options, cpus, expected
):
    here = Node(node(regular(16, numa=2), topology_policy=policy, cpu_options=options))
    here.reconcile(replace(claiming(0, 1), claimable={DRIVER: (1, 1, 2, 2)}), named("a", guaranteed(cpus)))
    assert (numa_nodes(here, "a", "app"), bool(here.plan.misaligned)) == (expected, expected != 0b11)


@pytest.mark.parametrize("policy", POLICIES[1:])
@pytest.mark.parametrize(("claimed", "reasons"), [(1, []), (0, [DEVICES_ELSEWHERE])])
def test_a_device_plugin_takes_precedence_over_a_claim_under_a_strict_policy(policy, claimed, reasons):
    here = make_node(policy)
    devices = replace(claiming(claimed), pods={"a": {"app": {GPU: (0b10,)}}}, allocatable={GPU: (0b01, 0b10)})
    here.reconcile(devices, named("a", app(ASKS, ASKS)))
    assert (numa_nodes(here, "a", "app"), [mark.reason for mark in here.plan.misaligned.values()]) == (0b10, reasons)


def test_an_extended_resource_from_a_claim_is_not_awaited_from_the_kubelet():
    here = make_node()
    devices = replace(claiming(1, resources=frozenset([GPU])), allocatable={GPU: ()}, answering=True, wait_seconds=5)
    here.reconcile(devices, named("a", app(ASKS, ASKS)))
    assert (numa_nodes(here, "a", "app"), here.plan.misaligned) == (0b10, {})


def test_a_pod_waits_only_while_its_claims_are_awaited():
    here, pod = make_node(), named("a", guaranteed("2"))
    here.reconcile(claiming(unknown="slow", is_awaited=True), pod)
    assert here.plan.state.pods["a"].unplaced.reason == DEVICES_AWAITED
    here.reconcile(claiming(unknown="slow"), pod)
    assert (len(here.cpus), here.plan.misaligned["a"].reason) == (2, DEVICES_UNKNOWN)


def test_pods_without_devices_leave_room_beside_claimable_ones_unless_they_then_do_not_fit():
    here, devices = make_node(), NodeDevices({}, {}, claimable={DRIVER: (0b01,)})
    here.reconcile(devices, named("a", guaranteed("2")))
    assert numa_nodes(here, "a", "app") == 0b10
    here = make_node()
    here.reconcile(devices, named("a", guaranteed("7", name="first"), guaranteed("8")))
    assert len(here.cpus) == 8


@pytest.mark.parametrize("claimable", [{}, {DRIVER: (0b01,)}])
def test_pod_without_devices_that_fits_only_in_the_kubelets_order_is_placed(claimable):
    here, devices = make_node(), NodeDevices({}, {"example.com/nic": (0b01, 0b10)}, claimable=claimable)
    here.reconcile(devices, named("a", guaranteed("2", name="first"), guaranteed("8")))
    assert (numa_nodes(here, "a", "first"), numa_nodes(here, "a", "app")) == (0b01, 0b10)


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize(("taken", "expected"), [("1", 0b10), ("8", 0b01)])
def test_a_resize_pins_a_container_beside_its_device_or_else_anywhere(policy, taken, expected):
    here, devices = make_node(policy), claiming(1, containers=("app",))
    other = named("b", guaranteed(taken))
    for cpus in ("500m", "2", "4", "1"):
        here.reconcile(devices, other, named("a", guaranteed("1", name="pinned"), guaranteed(cpus)))
        assert cpus == "500m" or (len(here.cpus), numa_nodes(here, "a", "app")) == (int(cpus), expected)

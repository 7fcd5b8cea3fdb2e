"""Tests of the hints for kubelet-allocated devices, compared with enumeration and used in admission."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, node_ids, node_mask
from pinfold.model.devices import PodDevices
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.topologymanager.devices import DeviceHints, device_hints
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ProviderHints
from pinfold.policies.topologymanager.providers import enumerate_hints
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular

GPU, NIC = "example.com/gpu", "example.com/nic"


def format_hints(hints: ProviderHints, resource: str = GPU) -> str:
    """Format a resource's hints like "0 0-1? 1", where "?" marks those that are not preferred."""
    if hints is None or hints[resource] is None:
        return "no preference"
    listed = enumerate_hints(hints[resource])
    return " ".join(f"{CPUSet(each.affinity or 0)}{'' if each.preferred else '?'}" for each in listed)


def pod_devices(*masks: int, among: Sequence[int] = (), container: str = "app") -> PodDevices:
    return PodDevices({container: {GPU: masks}}, {GPU: tuple(among)} if among else {})


@pytest.mark.parametrize(
    ("nodes", "held", "existing", "hints"),
    [
        pytest.param(0b11, (0b10,), (0b01, 0b10), "1 0-1?", id="one device on one node"),
        pytest.param(0b11, (0b10,), (), "1 0-1?", id="unknown inventory: allocated devices count"),
        pytest.param(0b11, (0b01, 0b10), (), "0-1", id="two nodes are the minimum"),
        pytest.param(0b11, (0b01, 0b10), (0b01, 0b01, 0b10), "0-1?", id="one node has enough devices"),
        pytest.param(0b11, (0b11,), (0b11,), "0 1 0-1?", id="a device local to two nodes"),
        pytest.param(0b111, (0b011, 0b110), (), "1 0-1? 0-2? 1-2? 0,2?", id="one node local to both devices"),
        pytest.param(0b11, (0,), (0,), "no preference", id="the plugin reports no node"),
        pytest.param(0b11, (0, 0b01), (0, 0b01), "no preference", id="one device has no node"),
        pytest.param(0b11, (0b100,), (0b100,), "no preference", id="local to a nonexistent node"),
    ],
)
def test_allocated_devices_produce_expected_hints(
    nodes: int, held: tuple[int, ...], existing: tuple[int, ...], hints: str
) -> None:
    told = device_hints(nodes, pod_devices(*held, among=existing)).containers.get("app")
    assert sorted(format_hints(told).split()) == sorted(hints.split())


def enumerate_device_hints(nodes: int, held: Sequence[int], existing: Sequence[int]) -> set[Hint]:
    """Enumerate every set of NUMA nodes, as the kubelet's device manager does."""
    masks = [mask for mask in range(1, nodes + 1) if not mask & ~nodes]
    enough = [mask for mask in masks if sum(bool(each & mask) for each in existing) >= len(held)]
    fewest = min((mask.bit_count() for mask in enough), default=nodes.bit_count())
    fitting = [mask for mask in masks if all(each & mask for each in held)]
    return {Hint(mask, mask.bit_count() == fewest) for mask in fitting}


@given(st.data())
def test_device_hints_match_brute_force_result(data: st.DataObject) -> None:
    nodes = node_mask(data.draw(st.sets(st.integers(0, 6), min_size=1, max_size=5)))
    near = st.sets(st.sampled_from(node_ids(nodes)), min_size=1).map(node_mask)
    existing = data.draw(st.lists(near, min_size=1, max_size=6))
    held = data.draw(st.lists(st.sampled_from(range(len(existing))), min_size=1, unique=True))
    masks = [existing[index] for index in held]
    told = device_hints(nodes, pod_devices(*masks, among=existing)).containers["app"]
    assert told is not None
    assert set(enumerate_hints(told[GPU])) == enumerate_device_hints(nodes, masks, existing)


def test_hints_are_inexact_for_multi_node_devices_on_large_machine() -> None:
    nodes = (1 << 40) - 1
    existing = [0b11 << node for node in range(39)]
    told = device_hints(nodes, pod_devices(*existing, among=existing)).containers["app"]
    assert told is not None
    hints = told[GPU]
    assert isinstance(hints, CapacityHints)
    assert (hints.exact, hints.preferred_size <= 20) == (False, True)
    assert hints.is_open()


def test_pod_hints_combine_devices_of_all_containers() -> None:
    devices = PodDevices({"a": {GPU: (0b01,)}, "b": {GPU: (0b10,), NIC: (0b10,)}}, {GPU: (0b01, 0b10)})
    hints = device_hints(0b11, devices)
    assert [format_hints(hints.containers[name]) for name in ("a", "b")] == ["0 0-1?", "1 0-1?"]
    assert (format_hints(hints.pod), format_hints(hints.pod, NIC)) == ("0-1", "1 0-1?")


def test_unknown_devices_give_no_preference() -> None:
    assert device_hints(0b11, None) == DeviceHints()


def test_devices_without_numa_node_give_no_preference() -> None:
    assert device_hints(0b11, pod_devices(0)) == DeviceHints()


@pytest.mark.parametrize(
    ("nodes", "existing", "size"),
    [
        pytest.param(0b111, (0b001, 0b010, 0b100), 3, id="each near to one node"),
        pytest.param(0b111, (0b011, 0b110), 1, id="near to several"),
        pytest.param(0b11, (0b11, 0b01, 0b10), 2, id="every node is needed"),
        pytest.param((1 << 40) - 1, tuple(1 << node for node in range(20)), 20, id="each near to one of many nodes"),
    ],
)
def test_hints_for_single_node_devices_are_exact(nodes: int, existing: tuple[int, ...], size: int) -> None:
    told = device_hints(nodes, pod_devices(*existing)).containers["app"]
    assert told is not None
    hints = told[GPU]
    assert isinstance(hints, CapacityHints)
    assert (hints.exact, hints.preferred_size) == (True, size)


def test_cpus_are_allocated_on_numa_node_of_device() -> None:
    managers = node(regular(16, numa=2), topology_policy="single-numa-node")
    hints = device_hints(managers.machine.numa_mask, pod_devices(0b10))
    verdict = admit(managers, fresh(managers), named("p", guaranteed("2")), hints)
    assert verdict.grants.cpu.entries["p"]["app"] <= CPUSet.parse("8-15")


def test_pod_scope_aligns_whole_pod_with_device() -> None:
    managers = node(regular(16, numa=2), topology_policy="restricted", topology_scope="pod")
    pod = named("p", guaranteed("2", name="a"), guaranteed("2", name="b"))
    hints = device_hints(managers.machine.numa_mask, pod_devices(0b10, container="b"))
    granted = admit(managers, fresh(managers), pod, hints).grants.cpu.entries["p"]
    assert granted["a"] | granted["b"] <= CPUSet.parse("8-15")


def test_strict_policy_rejects_pod_when_device_node_has_no_free_cpus() -> None:
    managers = node(regular(16, numa=2), topology_policy="single-numa-node")
    grants = admit(
        managers,
        fresh(managers),
        named("a", guaranteed("8")),
        device_hints(managers.machine.numa_mask, pod_devices(0b10)),
    ).grants
    verdict = admit(
        managers, grants, named("b", guaranteed("2")), device_hints(managers.machine.numa_mask, pod_devices(0b10))
    )
    assert verdict.reason == "TopologyAffinityError"
    assert verdict.rule.endswith("example.com/gpu and cpu have no preferred hint in common")


@given(st.data())
def test_allocation_with_devices_stays_within_merged_affinity(data: st.DataObject) -> None:
    """With these policies, every device is also local to a node of the affinity."""
    policy = data.draw(st.sampled_from(["restricted", "single-numa-node"]))
    scope = data.draw(st.sampled_from(["container", "pod"]))
    managers = node(regular(32, numa=4), topology_policy=policy, topology_scope=scope)
    masks = managers.machine.topology.numa_masks
    names = ["a", "b"]
    grants = fresh(managers)
    for number in range(data.draw(st.integers(1, 4))):
        counts = [data.draw(st.integers(1, 8)) for _ in names]
        pod = named(f"p{number}", *(guaranteed(str(c), name=name) for c, name in zip(counts, names, strict=True)))
        near = st.sets(st.integers(0, 3), min_size=1, max_size=2).map(node_mask)
        held = {name: {GPU: tuple(data.draw(st.lists(near, min_size=1, max_size=2)))} for name in names}
        hints = device_hints(managers.machine.numa_mask, PodDevices(held))
        verdict = admit(managers, grants, pod, hints)
        grants = verdict.grants
        for name, cpus in grants.cpu.entries.get(pod.uid, {}).items():
            affinity = verdict.affinities[name].affinity
            assert affinity is not None
            within = CPUSet()
            for each in node_ids(affinity):
                within |= CPUSet(masks[each])
            assert cpus <= within
            assert all(mask & affinity for mask in held[name][GPU])

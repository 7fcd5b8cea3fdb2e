"""Tests of the occupancy report: amounts per pod and zone, during resizes, and their totals."""

import itertools
from dataclasses import replace
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import given

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodRecord, Resize, ResizeState, State
from pinfold.occupancy.formats.node_resource_topology import encode_node_resource_topology
from pinfold.occupancy.rules.report import OccupancyMaker
from pinfold.occupancy.rules.values import Amounts, Occupancy, Pinning
from pinfold.policies.grants import fresh
from pinfold.policies.memorymanager.tables import pod_splits
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import effective_requests
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed, sized, spelt
from tests.harness.resize_histories import ORIGIN, histories, report_of
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.policies.nodes import machine, managers
from tests.reconcile.resizing import EXCLUSIVE, Node, capacity, sizes


def format_allocation(report: Occupancy, uid: str) -> str:
    """Format one pod's allocation like "node-0: cpus 1-2 memory 1Gi"."""
    return " ".join(
        f"{zone}:{each.cpus}" + "".join(f"+{size / GIB:g}Gi" for size in each.memory.values())
        for zone, each in report.pods[uid].held.items()
    )


@pytest.mark.parametrize(
    ("spec", "allocated", "actual", "state", "expected"),
    [
        (4, 8, 8, ResizeState.IN_PROGRESS, 8),
        (16, 8, 8, ResizeState.INFEASIBLE, 8),
        (16, 8, 8, ResizeState.DEFERRED, 16),
        (8, 8, 4, ResizeState.IN_PROGRESS, 8),
        (32, 16, 8, ResizeState.INFEASIBLE, 16),
        (4, 4, 8, ResizeState.IN_PROGRESS, 8),
    ],
)
def test_effective_request_depends_on_resize_state(
    spec: int, allocated: int, actual: int, state: ResizeState, expected: int
) -> None:
    """The effective request counts the right sizes in each state of a resize (kubernetes#117765)."""

    def of(cpus: int) -> Pod:
        return named("p", app(f"cpu={cpus}", f"cpu={cpus}"))

    record = PodRecord(of(allocated), resize=Resize(state, desired=of(spec), actual=of(actual)))
    assert spelt(effective_requests(record)) == f"cpu={expected}"


def test_container_has_its_own_amount_for_each_term_during_a_resize() -> None:
    desired, allocated, actual = (named("p", app(f"cpu={cpus}")) for cpus in (6, 2, 4))
    record = PodRecord(allocated, resize=Resize(ResizeState.DEFERRED, desired=desired, actual=actual))
    policies = node(regular(8))
    state = State(EPOCH, grants=fresh(policies), pods={"p": record})
    (container,) = OccupancyMaker(ORIGIN).report(state, policies, capacity("cpu=7"), 1.5).pods["p"].containers
    terms = container.terms
    assert (spelt(terms.allocated), spelt(terms.actual), spelt(terms.effective)) == ("cpu=2", "cpu=4", "cpu=6")


def test_occupancy_report_lists_its_pods() -> None:
    """Every report lists all pods, so that a client can resync after missing a report."""
    node_ = Node(node(regular(9)), capacity("cpu=8 memory=64Gi"))
    y, x = named("y", guaranteed("2")), named("x", guaranteed("4"))
    node_.want(y)
    first = report_of(node_)
    node_.end("y")
    node_.want(x)
    last = report_of(node_)
    assert (list(first.pods), list(last.pods)) == (["y"], ["x"])
    assert first.stamp < last.stamp
    assert (spelt(first.totals), spelt(last.totals)) == ("cpu=2 memory=1Gi", "cpu=4 memory=1Gi")
    assert format_allocation(last, "x") == "0:1-4"


def test_node_without_pinning_reports_policies_as_none() -> None:
    """Without policies, schedulers ignore the NUMA zones. While the agent is paused, the zones have nothing available."""
    node_ = Node(node(regular(8), topology_policy="single-numa-node"), capacity("cpu=7 memory=64Gi"))
    found = {}
    for pinning in Pinning:
        report = OccupancyMaker(ORIGIN).report(node_.state, node_.managers, node_.node, 1.5, pinning=pinning)
        found[pinning] = (report.policies.topology, report.policies.cpu, report.zones[0].resources["cpu"].available)
    assert found == {
        Pinning.ON: ("single-numa-node", "static", 7),
        Pinning.PAUSED: ("single-numa-node", "static", 0),
        Pinning.OFF: ("none", "none", 7),
    }
    report = OccupancyMaker(ORIGIN).report(
        node_.state, node_.managers, capacity("memory=1Gi"), 1.5, pinning=Pinning.OFF
    )
    assert report.zones[0].resources["memory"].available == 1 << 30


def test_pod_level_allocation_is_counted_once() -> None:
    """KEP-5526: the pod counts as four CPUs, however its containers share them."""
    managers = node(
        regular(8),
        topology_policy="best-effort",
        topology_scope="pod",
        feature_gates={"PodLevelResourceManagers": True},
    )
    node_ = Node(managers, capacity("cpu=7 memory=64Gi"))
    whole = "cpu=4 memory=4Gi"
    node_.want(named("b", guaranteed("2", name="main"), app(name="s1"), app(name="s2"), resources=sized(whole, whole)))
    report = report_of(node_)
    assert format_allocation(report, "b") == "0:1-4"
    assert [(each.name, dict(each.held)) for each in report.pods["b"].containers if each.held] == [
        ("main", report.pods["b"].containers[0].held)
    ]
    assert report.pods["b"].containers[0].held[0].cpus == CPUSet.parse("1-2")
    assert report.zones[0].resources["cpu"].held == 4


def test_report_shows_sizes_and_shortfall_of_deferred_resize() -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, topology_policy="single-numa-node")
    node_ = Node(managers, capacity("cpu=15 memory=64Gi"))
    p, q = named("p", guaranteed("3")), named("q", guaranteed("3"))
    node_.want(p, q)
    node_.want(sizes(p, "cpu=6 memory=1Gi"))
    pod = report_of(node_).pods["p"]
    assert [
        spelt(each) for each in (pod.terms.desired, pod.terms.allocated, pod.terms.actual, pod.terms.effective)
    ] == [
        "cpu=6 memory=1Gi",
        "cpu=3 memory=1Gi",
        "cpu=3 memory=1Gi",
        "cpu=6 memory=1Gi",
    ]
    assert (pod.resize.state, pod.resize.shortfall[0].amount) == (ResizeState.DEFERRED, 2000)


def test_reported_memory_per_numa_node_matches_memory_manager_tables() -> None:
    """The per-node memory split depends on allocation order, so the report must follow the memory tables."""
    managers = node(regular(8, numa=2), memory_policy="Static", topology_policy="best-effort", memory_gib=23)
    node_ = Node(managers, capacity("cpu=7 memory=64Gi"))
    node_.want(named("p1", guaranteed("1", "24Gi")), named("p2", guaranteed("1", "2Gi")))
    report = report_of(node_)
    assert format_allocation(report, "p1") == "0:1+22Gi 1:+2Gi"
    assert format_allocation(report, "p2") == "0:2 1:+2Gi"
    assert [zone.resources["memory"].held // GIB for zone in report.zones] == [22, 4]


# --- properties -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
@given(histories())
def test_cached_report_equals_fresh_report(history: list[tuple[Node, Occupancy]]) -> None:
    maker = OccupancyMaker(ORIGIN)
    for node_, made_anew in history:
        assert maker.report(node_.state, node_.managers, node_.node, 1.5) == made_anew


def test_unchanged_pod_entry_is_reused() -> None:
    node_, maker = Node(node(regular(9)), capacity("cpu=8 memory=64Gi")), OccupancyMaker(ORIGIN)
    node_.want(named("x", guaranteed("2")))
    first = maker.report(node_.state, node_.managers, node_.node, 1.5)
    node_.want(named("y", guaranteed("2")))
    second = maker.report(node_.state, node_.managers, node_.node, 2.5)
    node_.want(sizes(named("x", guaranteed("2")), "cpu=3 memory=1Gi"))
    third = maker.report(node_.state, node_.managers, node_.node, 3.5)
    assert second.pods["x"] is first.pods["x"]
    assert third.pods["x"] is not second.pods["x"]
    assert third.pods["y"] is second.pods["y"]


def expected_effective_requests(record: PodRecord) -> dict[str, Fraction]:
    """An independent model of effective requests: max(desired, allocated, actual) per container, then the pod's peak."""
    resize = record.resize
    terms = [record.pod, resize.actual or record.pod]
    if resize.state is not ResizeState.INFEASIBLE and resize.desired is not None:
        terms.append(resize.desired)
    totals: dict[str, Fraction] = {}
    for resource in ("cpu", "memory"):
        together = sidecars = peak = Fraction(0)
        for container in record.pod.containers:
            sized_as = [next(each for each in term.containers if each.name == container.name) for term in terms]
            if container.kind is ContainerKind.INIT:
                sized_as = [
                    next(each for each in (resize.desired or record.pod).containers if each.name == container.name)
                ]
            largest = max(
                (each.resources.requests[resource].number if resource in each.resources.requests else Fraction(0))
                for each in sized_as
            )
            if container.kind is ContainerKind.INIT:
                peak = max(peak, sidecars + largest)
            else:
                together += largest
                if container.kind is ContainerKind.SIDECAR:
                    sidecars += largest
                    peak = max(peak, sidecars)
        totals[resource] = max(together, peak)
        if record.pod.resources is not None:
            totals[resource] = max(
                term.resources.requests[resource].number for term in terms if term.resources is not None
            )
    return totals


@given(histories())
def test_report_always_matches_state_it_was_built_from(history: list[tuple[Node, Occupancy]]) -> None:
    for node_, report in history:
        state = node_.state
        assert (report.epoch, report.generation) == state.stamp
        assert list(report.pods) == list(state.pods)
        for resource in ("cpu", "memory"):
            parts = [expected_effective_requests(record)[resource] for record in state.pods.values()]
            total = report.totals.get(resource)
            assert (total.number if total is not None else 0) == sum(parts)
        for uid, record in state.pods.items():
            pod = report.pods[uid]
            assert pod.terms.allocated["cpu"] <= pod.terms.effective["cpu"]
            assert pod.resize.state is record.resize.state


@pytest.mark.long
@given(histories())
def test_zone_totals_equal_sum_of_pod_allocations(history: list[tuple[Node, Occupancy]]) -> None:
    for _, report in history:
        for zone in report.zones:
            here = [pod.held[zone.node] for pod in report.pods.values() if zone.node in pod.held]
            assert zone.resources["cpu"].held == sum(len(each.cpus) for each in here)
            assert zone.exclusive == CPUSet.of(cpu for each in here for cpu in each.cpus)
            for kind, amounts in zone.resources.items():
                if kind != "cpu":
                    assert amounts.held == sum(each.memory.get(kind, 0) for each in here)
                assert amounts.free >= 0
                assert amounts.held + amounts.free <= amounts.allocatable or kind == "cpu"
        for pod in report.pods.values():
            for container in pod.containers:
                for node_id, each in container.held.items():
                    assert each.cpus <= pod.held[node_id].cpus
                    assert all(size <= pod.held[node_id].memory[kind] for kind, size in each.memory.items())


@pytest.mark.long
@given(histories())
def test_totals_do_not_drop_before_scale_down_is_applied(history: list[tuple[Node, Occupancy]]) -> None:
    """A pod's charge falls only when it terminates, its resize is withdrawn or infeasible, or a scale-down is applied."""
    for (before, first), (after, second) in itertools.pairwise(history):
        for uid in set(first.pods) & set(second.pods):
            old, new = before.state.pods[uid].resize, after.state.pods[uid].resize
            wish_gone = old.desired is not None and (new.desired != old.desired or new.state is not old.state)
            in_force = old.actual is not None and new.actual is None
            if not (wish_gone or in_force):
                was, now = first.pods[uid].terms.effective, second.pods[uid].terms.effective
                assert all(amount <= now[name] for name, amount in was.items())


@pytest.mark.long
@given(histories())
def test_pod_memory_adds_up_to_numa_node_totals(history: list[tuple[Node, Occupancy]]) -> None:
    for node_, _ in history:
        memory = node_.state.grants.memory
        summed: dict[tuple[int, str], int] = {}
        for splits in pod_splits(memory, node_.state.pods).values():
            for split in splits.values():
                for numa, tables in split.items():
                    for kind, size in tables.items():
                        summed[numa, kind] = summed.get((numa, kind), 0) + size
        for numa, state in memory.machine.items():
            for kind, table in state.memory.items():
                assert summed.get((numa, kind), 0) == table.reserved


def test_zones_show_machine_memory_without_memory_manager() -> None:
    node_ = Node(node(regular(4, numa=2), memory_gib=8), NodeCapacity({}, {}))
    assert [zone.resources["memory"].free for zone in report_of(node_).zones] == [8 * GIB, 8 * GIB]


def test_reserved_amount_equals_capacity_minus_allocatable() -> None:
    full, left = capacity("cpu=8 memory=8Gi").capacity, capacity("cpu=7500m memory=7Gi").capacity
    node_ = Node(node(regular(8)), NodeCapacity(full, left))
    report: Any = report_of(node_)
    assert spelt(report.reserved) == "cpu=500m memory=1Gi"


def test_zones_list_their_local_devices():
    two = managers(machine({0: "0-3", 1: "4-7"}))
    state, room = State(EPOCH, grants=fresh(two)), capacity("cpu=8 memory=16Gi")
    devices = NodeDevices(
        pods={"a": {"app": {"gpu": (0b01,)}}}, allocatable={"gpu": (0b01, 0b01, 0b10), "nic": (0b11,), "fpga": (0,)}
    )
    report = OccupancyMaker(ORIGIN).report(state, two, room, 1.5, devices=devices)
    assert [zone.devices for zone in report.zones] == [
        {"gpu": Amounts(2, 2, 1, 1), "nic": Amounts(1, 1, 0, 1)},
        {"gpu": Amounts(1, 1, 0, 1), "nic": Amounts(1, 1, 0, 1)},
    ]
    (first, *_) = encode_node_resource_topology(report)["zones"]
    assert {"name": "gpu", "capacity": "2", "allocatable": "2", "available": "1"} in first["resources"]


@pytest.mark.parametrize("cpu_policy", ["none", "static"])
@pytest.mark.parametrize("memory_policy", ["None", "Static"])
def test_standalone_node_offers_nothing_that_its_pods_have_requested(cpu_policy: str, memory_policy: str) -> None:
    policies = node(
        regular(8, numa=2), cpu_policy=cpu_policy, memory_policy=memory_policy, memory_gib=8, hugepages={"2Mi": 2}
    )
    allocatable = capacity("cpu=7 memory=11Gi hugepages-2Mi=4Gi")
    state = State(EPOCH, grants=fresh(policies))
    state = replace(state, policy=replace(state.policy, reserved_cpus=policies.config.reserved_cpus))
    for zone in OccupancyMaker(ORIGIN).report(state, policies, allocatable, 1.5).zones:
        assert all(amounts.available == amounts.free for amounts in zone.resources.values())

    burstable = named("db", app("cpu=4500m memory=8Gi hugepages-2Mi=3Gi", "hugepages-2Mi=3Gi"))
    state = replace(state, pods={"db": PodRecord(burstable)})
    report = OccupancyMaker(ORIGIN).report(state, policies, allocatable, 1.5)
    left = {"cpu": 2, "memory": 3 * GIB, "hugepages-2Mi": GIB}
    for zone in report.zones:
        assert {kind: amounts.available for kind, amounts in zone.resources.items()} == left
    for encoded in encode_node_resource_topology(report)["zones"]:
        assert {entry["name"]: Quantity.parse(entry["available"]).value() for entry in encoded["resources"]} == left

"""Tests of pods that wait until their devices are known, and of pods whose devices are on other NUMA nodes."""

from dataclasses import replace

import pytest

from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.explain.rules.findings import PodFacts
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import Container, Pod
from pinfold.model.state import CPUState, Grants, MemoryBlock, MemoryState, PodPhase, PodProblem, State
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.decide import decide
from pinfold.reconcile.devices.assigned import (
    DEVICES_AWAITED,
    DEVICES_ELSEWHERE,
    DEVICES_UNKNOWN,
    advance_waits,
    misaligned,
)
from pinfold.reconcile.observation import Decision, DecisionKind, Observation
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, init
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.kubelet_node import ASKS, BOTH, CAPACITY, GPU, Node


def reported_devices(
    at: int | None = None, *, uid: str = "a", wait: float = 5.0, answering: bool = True
) -> NodeDevices:
    """Return the reported devices: none, or one on this NUMA node for the pod's container app."""
    pods = {} if at is None else {uid: {"app": {GPU: (1 << at,)}}}
    return NodeDevices(pods, BOTH, answering, wait)


def pod_with_device(*more: Container) -> Pod:
    return named("a", *more, app(ASKS, ASKS))


def test_a_pod_is_placed_once_its_devices_are_known() -> None:
    here = Node()
    assert here.reconcile(reported_devices(), pod_with_device()) == [DecisionKind.WAITING]
    mark = here.plan.state.pods["a"].unplaced
    assert mark is not None
    assert (mark.reason, mark.message) == (
        DEVICES_AWAITED,
        f"waiting for the kubelet to report the pod's devices: {GPU}",
    )
    assert here.plan.decisions == (Decision(DecisionKind.WAITING, pod_with_device(), mark.reason, mark.message),)
    before = here.plan.state
    assert here.reconcile(reported_devices(), pod_with_device(), now=101.0) == []
    assert here.plan.state is before
    assert here.reconcile(reported_devices(1), pod_with_device(), now=102.0) == [DecisionKind.PLACED]
    assert here.cpus <= CPUSet.parse("8-15")
    assert PodEvents(here.managers, before).update(here.managers, here.plan.state) == []


@pytest.mark.parametrize(
    ("devices", "pod", "policy", "source"),
    [
        pytest.param(
            reported_devices(wait=0.0), pod_with_device(), "single-numa-node", "kubelet", id="waiting is disabled"
        ),
        pytest.param(
            reported_devices(answering=False),
            pod_with_device(),
            "single-numa-node",
            "kubelet",
            id="the kubelet is unreachable",
        ),
        pytest.param(reported_devices(), pod_with_device(), "none", "kubelet", id="nothing is aligned"),
        pytest.param(
            reported_devices(), pod_with_device(), "single-numa-node", "manifests", id="not managed by a kubelet"
        ),
        pytest.param(
            replace(reported_devices(), allocatable={}),
            pod_with_device(),
            "single-numa-node",
            "kubelet",
            id="no plugin has such devices",
        ),
        pytest.param(
            reported_devices(),
            named("a", app(f"memory=1Gi {GPU}=1", f"{GPU}=1")),
            "restricted",
            "kubelet",
            id="no exclusive request",
        ),
        pytest.param(
            reported_devices(),
            named("a", init(ASKS, ASKS), app("cpu=2 memory=1Gi", "cpu=2 memory=1Gi")),
            "restricted",
            "kubelet",
            id="init containers are not listed",
        ),
        pytest.param(
            replace(reported_devices(), allocatable=None),
            named("a", app("cpu=2 memory=1Gi hugepages-2Mi=2Mi", "cpu=2 memory=1Gi hugepages-2Mi=2Mi")),
            "restricted",
            "kubelet",
            id="hugepages are not devices",
        ),
        pytest.param(
            reported_devices(),
            named("a", app(f"cpu=2 memory=1Gi {GPU}=0", f"cpu=2 memory=1Gi {GPU}=0")),
            "restricted",
            "kubelet",
            id="zero devices requested",
        ),
    ],
)
def test_pod_is_placed_immediately_when_no_devices_are_awaited(
    devices: NodeDevices, pod: Pod, policy: str, source: str
) -> None:
    here = Node(node(regular(16, numa=2), topology_policy=policy))
    assert DecisionKind.WAITING not in here.reconcile(devices, pod, source=source)
    assert here.plan.state.pods.keys() <= {"a"}


def test_new_pod_waits_for_fresh_device_query() -> None:
    before = replace(reported_devices(), allocatable={}, asked=frozenset({"other"}))
    here = Node()
    assert here.reconcile(before, pod_with_device()) == [DecisionKind.WAITING]
    assert here.reconcile(replace(before, asked=frozenset({"other", "a"})), pod_with_device(), now=101.0) == [
        DecisionKind.PLACED
    ]


@pytest.mark.parametrize(("memory_policy", "waits"), [("Static", True), ("None", False)])
def test_pod_with_only_pinned_memory_waits_for_devices(memory_policy: str, *, waits: bool) -> None:
    here = Node(node(regular(16, numa=2), memory_policy=memory_policy, topology_policy="single-numa-node"))
    asks = f"cpu=500m memory=1Gi {GPU}=1"
    assert (here.reconcile(reported_devices(), named("a", app(asks, asks))) == [DecisionKind.WAITING]) is waits


@pytest.mark.parametrize("later", [pytest.param(105.0, id="at the timeout"), pytest.param(50.0, id="a clock set back")])
def test_wait_for_devices_times_out(later: float) -> None:
    here = Node()
    here.reconcile(reported_devices(), pod_with_device())
    assert here.reconcile(reported_devices(), pod_with_device(), now=later) == [DecisionKind.PLACED]
    assert len(here.cpus) == 2


def test_pod_waiting_for_devices_does_not_block_others() -> None:
    here = Node()
    pods = (pod_with_device(), replace(pod_with_device(), name="b", uid="b"))
    assert here.reconcile(reported_devices(), *pods) == [DecisionKind.WAITING, DecisionKind.WAITING]
    assert here.reconcile(reported_devices(1, uid="b"), *pods, now=101.0) == [DecisionKind.PLACED]
    assert list(here.plan.state.grants.cpu.entries) == ["b"]


def test_pod_stays_unplaced_if_device_numa_node_is_full() -> None:
    here = Node()
    here.reconcile(
        reported_devices(1, uid="other"), replace(named("other", app("cpu=8 memory=1Gi", "cpu=8 memory=1Gi")))
    )
    first = here.plan.state
    other = named("other", app("cpu=8 memory=1Gi", "cpu=8 memory=1Gi"))
    here.reconcile(reported_devices(), other, pod_with_device())
    assert here.reconcile(reported_devices(1), other, pod_with_device()) == [DecisionKind.UNPLACED]
    (unplaced,) = here.plan.decisions
    mark = here.plan.state.pods["a"].unplaced
    assert mark is not None
    assert (unplaced.pod.uid, unplaced.reason, mark.reason) == ("a", "TopologyAffinityError", "TopologyAffinityError")
    assert mark.message == f"{unplaced.message} ({unplaced.hint})"
    running = {uid: replace(record, phase=PodPhase.RUNNING) for uid, record in here.plan.state.pods.items()}
    assert [
        event.reason
        for event in PodEvents(here.managers, first).update(here.managers, replace(here.plan.state, pods=running))
    ] == ["Unplaced"]
    assert here.reconcile(reported_devices(1), pod_with_device()) == [DecisionKind.RELEASED, DecisionKind.PLACED]


def test_misaligned_devices_are_reported_without_moving_pod() -> None:
    here = Node()
    here.reconcile(reported_devices(wait=0.0), pod_with_device())
    before = here.cpus
    assert here.plan.misaligned["a"].reason == DEVICES_UNKNOWN
    assert here.reconcile(reported_devices(1, wait=0.0), pod_with_device()) == []
    mark = here.plan.misaligned["a"]
    assert (mark.reason, mark.message) == (
        DEVICES_ELSEWHERE,
        f"container app has 1 {GPU} on NUMA node 1, but is allocated CPUs on NUMA node 0",
    )
    assert here.cpus == before
    events, facts = PodEvents(here.managers, here.plan.state), PodFacts(misaligned=here.plan.misaligned)
    (event,) = events.update(here.managers, here.plan.state, facts)
    assert (event.reason, event.warning) == (DEVICES_ELSEWHERE, True)
    unknown = PodFacts(misaligned={"a": PodProblem(DEVICES_UNKNOWN, "the kubelet does not answer")})
    for later in (unknown, facts):
        assert events.update(here.managers, here.plan.state, later) == []
    (event,) = events.update(here.managers, here.plan.state)
    assert (event.reason, event.warning) == ("DevicesNear", False)


@pytest.mark.parametrize(
    ("held", "marked"),
    [
        pytest.param((0b01,), False, id="near"),
        pytest.param((0b11,), False, id="local to both nodes"),
        pytest.param((0b01, 0b10), True, id="one of two is remote"),
        pytest.param((0,), False, id="nowhere"),
        pytest.param((0b100,), False, id="on a nonexistent node"),
    ],
)
def test_device_on_different_numa_node_than_container_cpus_is_misaligned(
    held: tuple[int, ...], *, marked: bool
) -> None:
    here = Node()
    here.reconcile(reported_devices(0), pod_with_device())
    devices = NodeDevices({"a": {"app": {GPU: held}}})
    assert bool(misaligned(here.managers, here.plan.state, devices)) is marked


@pytest.mark.parametrize(
    ("cpus", "held", "marked"),
    [("6-9", (0b01,), True), ("6-9", (0b01, 0b10), False), ("6-9", (0b11,), False), ("1-9", (0b01,), False)],
)
def test_cpus_on_both_numa_nodes_are_misaligned_if_the_devices_node_could_hold_them(cpus, held, marked):
    here = Node()
    here.reconcile(reported_devices(0), pod_with_device())
    state = replace(here.plan.state, grants=Grants(CPUState(entries={"a": {"app": CPUSet.parse(cpus)}})))
    marks = misaligned(here.managers, state, NodeDevices({"a": {"app": {GPU: held}}}))
    expected = f"container app has 1 {GPU} on NUMA node 0, but is allocated CPUs on NUMA node 0-1"
    assert [each.message for each in marks.values()] == [expected] * marked


def test_shared_containers_are_never_misaligned() -> None:
    here = Node()
    here.reconcile(reported_devices(), named("a", app("cpu=1500m memory=1Gi", "cpu=1500m memory=1Gi")))
    assert misaligned(here.managers, here.plan.state, reported_devices(1)) == {}


def test_device_alignment_uses_memory_nodes_when_container_has_no_exclusive_cpus() -> None:
    managers = node(regular(16, numa=2), memory_policy="Static", topology_policy="single-numa-node")
    here = Node(managers)
    asks = f"cpu=500m memory=1Gi {GPU}=1"
    here.reconcile(reported_devices(wait=0.0), named("a", app(asks, asks)))
    (mark,) = misaligned(here.managers, here.plan.state, reported_devices(1)).values()
    assert "on NUMA node 1, but is allocated memory on NUMA node 0" in mark.message


@pytest.mark.parametrize(
    ("held", "where"),
    [
        pytest.param(
            Grants(CPUState(pod_entries={"a": CPUSet.parse("8-15")})), "but is allocated CPUs on NUMA node 1", id="CPUs"
        ),
        pytest.param(
            Grants(CPUState(CPUSet.parse("0-15")), MemoryState(pod_entries={"a": (MemoryBlock("memory", 1, 0b10),)})),
            "but is allocated memory on NUMA node 1",
            id="memory",
        ),
    ],
)
def test_device_alignment_of_shared_container_uses_pod_level_allocation(held: Grants, where: str) -> None:
    here = Node()
    here.reconcile(reported_devices(), pod_with_device())
    state = replace(here.plan.state, grants=held, pods={"a": replace(here.plan.state.pods["a"], unplaced=None)})
    (mark,) = misaligned(here.managers, state, reported_devices(0)).values()
    assert f"on NUMA node 0, {where}" in mark.message
    assert misaligned(here.managers, state, reported_devices(1)) == {}


def test_device_is_aligned_if_on_any_numa_node_of_container_memory() -> None:
    here = Node()
    here.reconcile(reported_devices(), pod_with_device())
    blocks = (MemoryBlock("memory", 1, 0b10), MemoryBlock("hugepages-2Mi", 1, 0b01))
    held = Grants(CPUState(CPUSet.parse("0-15")), MemoryState(entries={"a": {"app": blocks}}))
    state = replace(here.plan.state, grants=held, pods={"a": replace(here.plan.state.pods["a"], unplaced=None)})
    assert misaligned(here.managers, state, reported_devices(1)) == {}


def test_misalignment_is_detected_in_any_pod_order() -> None:
    here = Node()
    here.reconcile(reported_devices(1), pod_with_device())
    held = {uid: {"app": {GPU: (0b01,)}} for uid in ("unheard", "a")}
    marked = misaligned(here.managers, here.plan.state, NodeDevices(held))
    assert {uid: mark.message for uid, mark in marked.items()} == {
        "a": f"container app has 1 {GPU} on NUMA node 0, but is allocated CPUs on NUMA node 1"
    }


@pytest.mark.parametrize(
    ("source", "starting", "is_kubelet_down", "waits"),
    [
        pytest.param("apiserver", (), False, True, id="the kubelet has not seen the pod"),
        pytest.param("kubelet", (), True, True, id="the kubelet is down"),
        pytest.param("kubelet", (), False, False, id="the kubelet has the pod"),
        pytest.param("apiserver", ("a",), True, False, id="the runtime is creating its container"),
    ],
)
def test_timeout_runs_only_while_the_kubelet_can_assign_the_devices(source, starting, is_kubelet_down, waits):
    here, devices = Node(), reported_devices()
    for now in (100.0, 101.0, 200.0):
        began = advance_waits(
            devices.wait_began, here.plan.state, devices, starting, now, is_kubelet_down=is_kubelet_down
        )
        devices = replace(devices, wait_began=began)
        here.reconcile(devices, pod_with_device(), now=now, source=source)
    assert bool(here.cpus) is not waits
    assert ("a" in here.plan.misaligned) is not waits


def test_restarted_agent_does_not_place_an_unplaced_pod_before_it_knows_the_devices():
    here, pods = Node(), (named("big", guaranteed(8)), pod_with_device())
    here.reconcile(reported_devices(1), *pods)
    assert f"container app has 1 {GPU} on NUMA node 1" in here.plan.state.pods["a"].unplaced.message
    events, started = PodEvents(here.managers, State(EPOCH)), frozenset("a")
    assert [each.reason for each in events.update(here.managers, here.plan.state, created=started)] == ["Unplaced"]

    unknown = NodeDevices(answering=True, wait_seconds=5.0, error="no response yet")
    unknown = replace(unknown, wait_began=advance_waits({}, here.plan.state, unknown, (), 900.0, is_kubelet_down=False))
    seen = Observation([DesiredPod(pod, "kubelet") for pod in pods], now_seconds=900.0, devices=unknown)
    here.plan = decide(here.managers, CAPACITY, here.plan.state, seen, {}, retry=True)
    assert (here.cpus, events.update(here.managers, here.plan.state, created=started)) == (CPUSet(), [])
    here.reconcile(reported_devices(1), *pods, now=901.0)
    assert (here.cpus, events.update(here.managers, here.plan.state, created=started)) == (CPUSet(), [])


def test_nothing_is_reported_about_unknown_devices_on_a_machine_with_one_numa_node():
    here = Node(node(regular(16, numa=1), topology_policy="best-effort"))
    here.reconcile(NodeDevices(error="cannot read"), pod_with_device())
    assert (len(here.cpus), here.plan.misaligned) == (2, {})


@pytest.mark.parametrize(
    ("cpus", "nics_per_node", "is_marked"),
    [
        pytest.param(8, 2, True, id="one NUMA node is large enough"),
        pytest.param(9, 2, False, id="no NUMA node has enough CPUs"),
        pytest.param(8, 1, False, id="no NUMA node has enough devices"),
    ],
)
def test_pod_with_nics_and_cpus_on_two_numa_nodes_is_marked_if_one_would_do(cpus, nics_per_node, is_marked):
    nic = "example.com/nic"
    here, asks = Node(node(regular(16, numa=2), topology_policy="best-effort")), f"cpu={cpus} memory=1Gi {nic}=2"
    devices = NodeDevices({"a": {"app": {nic: (0b01, 0b10)}}}, {nic: (0b01,) * nics_per_node + (0b10,) * nics_per_node})
    other = named("other", guaranteed(2))
    here.reconcile(devices, other)
    here.reconcile(devices, other, named("a", app(asks, asks)))
    assert all(here.cpus.mask & mask for mask in here.managers.machine.topology.numa_masks.values())
    expected = f"container app has 2 {nic} on NUMA node 0 and 1, but is allocated CPUs on NUMA node 0-1"
    expected += " (only GPUs divide a container's CPUs: request devices of one NUMA node)"
    assert [each.message for each in misaligned(here.managers, here.plan.state, devices).values()] == [
        expected
    ] * is_marked

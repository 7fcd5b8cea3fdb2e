"""What KAI-Scheduler's `numa` plugin derives from the topology object and the pod annotations is true."""

import json
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import QOSClass
from pinfold.model.quantity import Quantity
from pinfold.model.state import MemoryBlock, PodPhase, PodProblem
from pinfold.occupancy.formats.node_resource_topology import encode_node_resource_topology
from pinfold.occupancy.formats.report import encode_kai_annotations, encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.policies.memorymanager.tables import count
from pinfold.reconcile.devices.assigned import awaiting
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.resize_histories import histories
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity

GPU, NIC = "example.com/gpu", "example.com/nic"


def report_of(here, devices=None, maker=None):
    maker = maker or OccupancyMaker(NodeIdentity("worker-1"))
    return maker.report(here.state, here.managers, here.node, 1.5, devices=devices or NodeDevices())


def two_numa_nodes(memory_policy="Static"):
    managers = node(regular(8, numa=2), memory_policy=memory_policy, topology_policy="best-effort", memory_gib=23)
    return Node(managers, capacity("cpu=7 memory=64Gi"))


def amounts(texts):
    return {name: Quantity.parse(text).value() for name, text in texts.items()}


@st.composite
def assigned_devices(draw, here):
    """Draw devices with one NUMA node, all of them or none, and assign some to the node's containers."""
    masks = st.sampled_from(
        [0, here.managers.machine.numa_mask, *(1 << each for each in here.managers.machine.numa_nodes)]
    )
    owners = [(uid, each.name) for uid, record in here.state.pods.items() for each in record.pod.containers]
    pods, allocatable = {}, {}
    for name, mask, owner in draw(
        st.lists(st.tuples(st.sampled_from([GPU, NIC]), masks, st.sampled_from([None, *owners])), max_size=8)
    ):
        allocatable.setdefault(name, []).append(mask)
        if owner is not None:
            pods.setdefault(owner[0], {}).setdefault(owner[1], {}).setdefault(name, []).append(mask)
    return NodeDevices(pods, allocatable)


def find_free(here, devices, numa):
    """Return what is free on a NUMA node, from the managers' tables and the kubelet's devices."""
    grants, own = here.state.grants, CPUSet(here.managers.machine.topology.numa_masks.get(numa, 0))
    free = Counter(cpu=len((own & grants.cpu.default) - here.managers.cpu.reserved))
    if here.managers.memory is not None:
        free.update({name: table.free for name, table in grants.memory.machine[numa].memory.items()})
    free.update(name for name, masks in devices.allocatable.items() for mask in masks if mask >> numa & 1)
    for resources in (each for containers in devices.pods.values() for each in containers.values()):
        free.subtract(name for name, masks in resources.items() for mask in masks if mask >> numa & 1)
    return free


@pytest.mark.long
@given(histories(), st.data())
def test_allocatable_minus_the_annotations_is_free_for_every_resource(history, data):
    maker = OccupancyMaker(NodeIdentity("worker-1"))
    for here, _ in history:
        devices = data.draw(assigned_devices(here))
        report = report_of(here, devices, maker)
        zones = encode_node_resource_topology(report)["zones"]
        allocatable = {
            zone["name"]: amounts({each["name"]: each["allocatable"] for each in zone["resources"]}) for zone in zones
        }
        free = {f"node-{numa}": find_free(here, devices, numa) for numa in here.managers.machine.numa_nodes}
        left, groups = {name: Counter(each) for name, each in allocatable.items()}, {}
        for uid, pod in report.pods.items():
            placement, memory_groups = encode_kai_annotations(report, uid)
            for each in json.loads(placement or "[]"):
                left[each["zone"]].subtract(amounts(each["amount"]))
            assert memory_groups or pod.qos is not QOSClass.GUARANTEED or pod.phase is PodPhase.TERMINAL
            for each in json.loads(memory_groups or "[]"):
                groups.setdefault(tuple(each["memoryNodes"]), Counter()).update(amounts(each["amount"]))

        kinds = {name for each in allocatable.values() for name in each} - {"cpu", GPU, NIC}
        if here.managers.memory is None:  # no memory is held
            assert not groups
            free = {zone: Counter({**free[zone], **{kind: allocatable[zone][kind] for kind in kinds}}) for zone in free}
        assert left == free
        grouped = [zone for group in groups for zone in group]
        assert len(grouped) == len(set(grouped)), "KAI rejects groups that overlap"
        for group in (*groups, *((zone,) for zone in free if zone not in grouped)):
            for kind in kinds:
                held = groups.get(group, {}).get(kind, 0)
                assert sum(allocatable[zone][kind] for zone in group) - held == sum(free[zone][kind] for zone in group)


def test_annotations_have_the_format_of_kais_exporter():
    here = two_numa_nodes()
    here.want(named("wide", guaranteed("1", "24Gi")), named("web", app("cpu=100m")), named("idle", app("cpu=100m")))
    devices = NodeDevices({"wide": {"app": {GPU: (0b10,)}}, "web": {"app": {GPU: (0b01, 0b01), NIC: (0,)}}})
    report = report_of(here, devices)
    assert encode_kai_annotations(report, "wide") == (
        (
            '[{"zone":"node-0","amount":{"cpu":"1","memory":"23622320128"}},'
            '{"zone":"node-1","amount":{"example.com/gpu":"1","memory":"2147483648"}}]'
        ),
        '[{"memoryNodes":["node-0","node-1"],"amount":{"memory":"24Gi"}}]',
    )
    assert encode_kai_annotations(report, "web") == ('[{"zone":"node-0","amount":{"example.com/gpu":"2"}}]', None)
    assert encode_kai_annotations(report, "idle") == (None, None)
    assert json.loads(encode_occupancy(report))["pods"] == json.loads(encode_occupancy(report_of(here)))["pods"]


@pytest.mark.parametrize(
    ("pod_group", "unplaced", "expected"),
    [
        pytest.param("", None, (None, "[]"), id="its memory groups are known to be none"),
        pytest.param("job", None, ('[{"zone":"node-0","amount":{}}]', "[]"), id="KAI's prediction is replaced"),
        pytest.param(
            "job", PodProblem("Full", "no room"), (None, "[]"), id="the room that it waits for stays predicted"
        ),
        pytest.param("job", awaiting((GPU,)), (None, None), id="the prediction holds until its devices are known"),
    ],
)
def test_guaranteed_pod_that_holds_nothing(pod_group, unplaced, expected):
    here = two_numa_nodes("None")
    here.want(replace(named("db", guaranteed("1500m")), annotations={"pod-group-name": pod_group}))
    here.state = replace(here.state, pods={"db": replace(here.state.pods["db"], unplaced=unplaced)})
    assert encode_kai_annotations(report_of(here), "db") == expected


def test_overlapping_blocks_of_an_adopted_state_form_one_group():
    here, maker = two_numa_nodes(), OccupancyMaker(NodeIdentity("worker-1"))
    empty = here.state.grants.memory.machine
    here.want(named("narrow", guaranteed("1")), named("wide", guaranteed("1")))
    assert '["node-0"]' in encode_kai_annotations(report_of(here, maker=maker), "narrow")[1]
    memory = here.state.grants.memory
    memory = replace(memory, entries={**memory.entries, "wide": {"app": (MemoryBlock("memory", GIB, 0b11),)}})
    memory = replace(memory, machine=count(empty, memory).machine)
    here.state = replace(here.state, grants=replace(here.state.grants, memory=memory))
    report, both = report_of(here, maker=maker), '[{"memoryNodes":["node-0","node-1"],"amount":{"memory":"1Gi"}}]'
    assert [encode_kai_annotations(report, uid)[1] for uid in ("narrow", "wide")] == [both, both]

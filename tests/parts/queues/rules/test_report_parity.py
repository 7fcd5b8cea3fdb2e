"""Tests that a pod has the same charge whether it comes from a node report or from the API server."""

from dataclasses import replace
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod, PodStatus, ResourceList
from pinfold.model.quantity import Quantity
from pinfold.model.queue import Preemptibility
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.occupancy.formats.report import encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.parts.queues.accounting.node_report import (
    NodeReport,
    charge_of_reported,
    decode_report,
    report_of_occupancy,
)
from pinfold.parts.queues.rules.charge import NANO, ChargeOptions, PodCharge, pod_charge
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.values import PodGroup
from pinfold.policies.grants import fresh
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.kai import pod_preemptibility
from tests.harness.nodes import node
from tests.harness.pods import app
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular

MANAGERS = node(regular(4))
ROOM: ResourceList = {"cpu": Quantity(Fraction(64))}
GROUPS = [
    PodGroup("prod", "held", "leaf", preemptibility=Preemptibility.NON_PREEMPTIBLE),
    PodGroup("prod", "low", "leaf"),
]


def reported(*pods: Pod) -> tuple[NodeReport, NodeReport]:
    """Return an agent's report for these pods twice: decoded from the wire format, and as passed in-process."""
    records = {pod.uid: PodRecord(pod, PodPhase.RUNNING) for pod in pods}
    state = State(EPOCH, grants=fresh(MANAGERS), pods=records)
    report = OccupancyMaker(NodeIdentity("n1")).report(state, MANAGERS, NodeCapacity(ROOM, ROOM), 1.5)
    return decode_report(encode_occupancy(report).encode()), report_of_occupancy(report)


def charges(pod: Pod, memory: int | None) -> tuple[PodCharge, PodCharge, PodCharge | None]:
    """Return the pod's charge from the pushed report, from the in-process report and from the API server."""
    pushed, local = reported(pod)
    directory = Directory.of((), GROUPS)
    seen = pod_charge(pod, directory, ChargeOptions({} if memory is None else {"n1": memory}))
    return (
        charge_of_reported(pushed.pods[pod.uid], directory, memory),
        charge_of_reported(local.pods[pod.uid], directory, memory),
        seen,
    )


def running(requests: str = "cpu=1", **changes: object) -> Pod:
    pod = Pod("u1", "web", "prod", containers=(app(requests),), node_name="n1", status=PodStatus("Running"))
    return replace(pod, **changes)  # type: ignore[arg-type]


fraction_texts = st.sampled_from(["0.5", "0.333", "0.99", "1.5", "nonsense", "0"])
pod_annotations = st.fixed_dictionaries(
    {},
    optional={
        "pod-group-name": st.sampled_from(["held", "low", "unknown"]),
        "gpu-fraction": fraction_texts,
        "gpu-memory": st.sampled_from(["5120", "1", "100000000000000000", "much"]),
        "gpu-fraction-num-devices": st.sampled_from(["1", "3", "0", "x"]),
    },
)
pod_labels = st.fixed_dictionaries(
    {},
    optional={
        "kai.scheduler/queue": st.sampled_from(["leaf", "other"]),
        "kai.scheduler/preemptibility": st.sampled_from(["preemptible", "non-preemptible", "semi-preemptible", ""]),
        "priorityClassName": st.sampled_from(["train", "build"]),
    },
)
asked_for = st.sampled_from(
    [
        "",
        "cpu=1",
        "cpu=1500m memory=1Gi",
        "cpu=1 nvidia.com/gpu=2",
        "nvidia.com/mig-2g.10gb=3",
        "amd.com/gpu=1 memory=1n",
    ]
)
classes = st.sampled_from([("", None), ("train", 50), ("build", 100), ("build", None), ("high", 2_000_000_000)])


@given(pod_annotations, pod_labels, asked_for, classes, st.sampled_from([None, 16384, 81920]))
def test_pod_charge_is_same_from_node_report_and_api_server(
    notes: dict[str, str], marks: dict[str, str], asked: str, named: tuple[str, int | None], memory: int | None
) -> None:
    pod = running(asked, annotations=notes, labels=marks, priority_class_name=named[0], priority=named[1])
    pushed, local, seen = charges(pod, memory)
    assert pushed == local == seen


def test_huge_annotations_do_not_invalidate_node_report() -> None:
    absurd = {"gpu-fraction-num-devices": "9" * 18}
    for notes in ({"gpu-fraction": "0.5"}, {"gpu-memory": "9" * 18}):
        pushed, _, _ = charges(running(annotations={**notes, **absurd}), 1)
        assert pushed.allocated.gpu > 10**17


@pytest.mark.parametrize(
    ("notes", "memory", "gpus"),
    [
        ({"gpu-fraction": "0.5"}, None, 0.5),
        ({"gpu-fraction": "0.25", "gpu-fraction-num-devices": "2"}, None, 0.5),
        ({"gpu-memory": "5120"}, 40960, 0.13),
        ({"gpu-memory": "5120"}, None, 0),
        ({}, None, 2),
    ],
)
def test_node_report_is_sufficient_to_charge_gpus(notes: dict[str, str], memory: int | None, gpus: float) -> None:
    pushed, _, _ = charges(running("nvidia.com/gpu=2", annotations=notes), memory)
    assert pushed.allocated.gpu == round(gpus * NANO)


@pytest.mark.parametrize(
    ("marks", "named", "priority", "preemptible"),
    [
        pytest.param(
            {"kai.scheduler/preemptibility": "non-preemptible"}, "train", 50, False, id="the label counts first"
        ),
        pytest.param(
            {"kai.scheduler/preemptibility": "preemptible"}, "build", 100, True, id="also for the opposite value"
        ),
        pytest.param({"kai.scheduler/preemptibility": "perhaps"}, "build", 100, False, id="unknown label value"),
        pytest.param({}, "build", 100, False, id="then the priority"),
        pytest.param({}, "train", 99, True, id="below 100 is preemptible"),
        pytest.param({}, "", 0, None, id="unknown without a priority class"),
        pytest.param({"priorityClassName": "build"}, "train", 50, None, id="unknown for a class other than the pod's"),
        pytest.param({"priorityClassName": "build"}, "build", 100, False, id="the same class"),
    ],
)
def test_preemptibility_is_derived_from_pod(
    marks: dict[str, str], named: str, priority: int | None, preemptible: bool | None
) -> None:
    pod = running(labels=marks, priority_class_name=named, priority=priority)
    assert pod_preemptibility(pod) is preemptible
    assert reported(pod)[0].pods["u1"].preemptible is preemptible


def test_pod_group_preemptibility_overrides_reported_value() -> None:
    pod = running(labels={"kai.scheduler/preemptibility": "preemptible"}, annotations={"pod-group-name": "held"})
    assert [each.preemptible for each in charges(pod, None) if each is not None] == [False] * 3

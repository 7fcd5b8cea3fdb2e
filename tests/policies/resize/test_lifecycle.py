"""Tests of the resize lifecycle on a standalone node: the kubelet's results, order and messages, and restarts."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pinfold.model.pod import Pod, PodCondition
from pinfold.model.state import PodRecord, Resize, ResizeState, Shortfall
from pinfold.pods.formats.pods import decode_pod
from pinfold.policies.resize.decide import retry_order
from pinfold.policies.resize.state import effective_requests
from pinfold.reconcile.observation import DecisionKind
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed, init, sized, spelt
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity, exclusive_node, said, sizes

SMALL = "cpu=1500m memory=8Gi"


def shared_node(allocatable: str = SMALL, **config: Any) -> Node:
    return Node(node(regular(4), **config), capacity(allocatable))


def burstable(name: str, requests: str, limits: str) -> Pod:
    return named(name, app(requests, limits))


BU = burstable("bu", "cpu=100m memory=32Mi", "cpu=300m memory=64Mi")
OUT_OF_CPU = "Node didn't have enough resource: cpu, requested: 1000, used: 1200, capacity: 1500"
BY_CPU_MANAGER = 'Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static"'


def test_feasible_resize_is_allocated_and_then_completes() -> None:
    node = shared_node()
    node.want(BU)
    decisions = node.want(sizes(BU, "cpu=150m memory=32Mi", "cpu=400m memory=64Mi"))
    assert said(decisions) == ["resize-requested", "resize-started"]
    assert decisions[0].before == BU
    sizes_text = (
        '{"containers":[{"name":"app","resources":{"limits":{"cpu":"400m","memory":"64Mi"},'
        '"requests":{"cpu":"150m","memory":"32Mi"}}}],"generation":2}'
    )
    assert decisions[1].message == f"Pod resize started: {sizes_text}"
    assert node.conditions("bu") == [PodCondition("PodResizeInProgress", "True")]
    assert spelt(effective_requests(node.record("bu"))) == "cpu=150m memory=32Mi"
    assert node.kernel(unsettled="bu") == []
    generation = node.state.generation
    (done,) = node.kernel()
    assert (done.event, done.message) == (DecisionKind.RESIZE_COMPLETED, f"Pod resize completed: {sizes_text}")
    assert done.pod == node.record("bu").pod
    assert node.state.generation == generation + 1
    assert node.conditions("bu") == []
    assert node.reconcile() == []


def test_deferred_resize_proceeds_when_another_pod_terminates() -> None:
    node = shared_node()
    other, small = burstable("gu", "cpu=1 memory=64Mi", "cpu=2 memory=64Mi"), burstable("x", "cpu=200m", "cpu=200m")
    node.want(BU, other, small)
    decisions = node.want(sizes(BU, "cpu=1 memory=32Mi", "cpu=1200m memory=64Mi"))
    assert said(decisions) == ["resize-requested", "resize-deferred"]
    assert decisions[1].reason == "OutOfcpu"
    assert decisions[1].message.startswith('Pod resize OutOfcpu: {"containers":')
    told = json.loads(decisions[1].message.partition(": ")[2])
    assert (told["error"], told["generation"]) == (OUT_OF_CPU, 2)
    assert node.conditions("bu") == [PodCondition("PodResizePending", "True", "Deferred", OUT_OF_CPU)]
    assert node.record("bu").resize.shortfall == (Shortfall("cpu", 700),)
    assert node.record("bu").resize.since_seconds == node.now
    assert spelt(effective_requests(node.record("bu"))) == "cpu=1 memory=32Mi", "charged at its target"
    assert node.reconcile() == []
    decisions = node.end("gu")
    assert said(decisions) == ["released", "resize-started"]
    assert decisions[1].reason == "pod_terminated"


@pytest.mark.parametrize(
    ("allocated", "desired", "config", "reason", "message"),
    [
        pytest.param(
            named("p", guaranteed("1")),
            "cpu=1200m memory=1Gi",
            {},
            "guaranteed_pod_cpu_manager_static_policy",
            BY_CPU_MANAGER,
            id="CPUs of a pinned pod",
        ),
        pytest.param(
            named("p", guaranteed("150m")),
            "cpu=200m memory=1Gi",
            {},
            "guaranteed_pod_cpu_manager_static_policy",
            BY_CPU_MANAGER,
            id="CPUs of any Guaranteed pod under the static policy",
        ),
        pytest.param(
            named("p", guaranteed("1")),
            "cpu=1 memory=2Gi",
            {"memory_policy": "Static"},
            "guaranteed_pod_memory_manager_static_policy",
            'Resize is infeasible for Guaranteed Pods alongside Memory Manager policy "Static"',
            id="memory under the Static memory policy",
        ),
        pytest.param(
            named("p", app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi")),
            "cpu=2000m memory=9Gi; cpu=9 memory=9Gi",
            {},
            "insufficient_node_allocatable",
            "Node didn't have enough capacity: memory, requested: 9663676416, capacity: 8589934592",
            id="more than the node has, memory named first",
        ),
        pytest.param(
            named("p", app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi")),
            "cpu=5 memory=1Gi; cpu=9 memory=1Gi",
            {},
            "insufficient_node_allocatable",
            "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000",
            id="more CPUs than the node has",
        ),
        pytest.param(
            named("p", app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi")),
            "cpu=2 memory=1Gi; cpu=2 memory=1Gi",
            {},
            "invalid",
            'spec: Invalid value: "Guaranteed": Pod QOS Class may not change as a result of resizing',
            id="a different QoS class",
        ),
        pytest.param(
            named("p", app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi")),
            "cpu=1 memory=1Gi; cpu=2",
            {},
            "invalid",
            "spec.containers[0].resources.limits: resource limits cannot be removed",
            id="a removed limit",
        ),
        pytest.param(
            named("p", app("cpu=1", "cpu=2")),
            "cpu=1500m; cpu=2",
            {"feature_gates": {"InPlacePodVerticalScaling": False}},
            "feature_gate_off",
            "InPlacePodVerticalScaling is disabled",
            id="the gate is off",
        ),
    ],
)
def test_resize_that_can_never_fit_is_infeasible(
    allocated: Pod, desired: str, config: dict[str, Any], reason: str, message: str
) -> None:
    node = shared_node("cpu=4 memory=8Gi", **config)
    node.want(allocated)
    before = node.state.grants
    requests, _, limits = desired.partition(";")
    decisions = node.want(sizes(allocated, requests, limits or requests))
    assert said(decisions) == ["resize-requested", "resize-infeasible"]
    assert (decisions[1].reason, node.record("p").resize.message) == (reason, message)
    assert decisions[1].message.startswith('Pod resize Infeasible: {"containers":')
    assert node.conditions("p") == [PodCondition("PodResizePending", "True", "Infeasible", message)]
    assert node.state.grants == before
    assert node.record("p").pod.containers == allocated.containers


def test_pinned_pod_can_resize_memory_without_memory_manager() -> None:
    """KEP-5554."""
    node = shared_node("cpu=4 memory=8Gi")
    pod = named("p", guaranteed("2"))
    node.want(pod)
    assert said(node.want(sizes(pod, "cpu=2 memory=2Gi"))) == ["resize-requested", "resize-started"]
    assert node.cpus("p") == "1-2"


def test_infeasible_resize_state_survives_restart() -> None:
    node = shared_node("cpu=4 memory=8Gi")
    pod = named("p", guaranteed("1"))
    node.want(pod)
    node.want(sizes(pod, "cpu=2 memory=1Gi"))
    before = node.state
    assert node.restart() == []
    assert node.state is before
    assert spelt(effective_requests(node.record("p"))) == "cpu=1 memory=1Gi", "an Infeasible target is not charged"
    (withdrawn,) = node.want(pod)
    assert withdrawn.event is DecisionKind.RESIZE_WITHDRAWN
    assert withdrawn.message == "the manifest matches the allocated resources again"
    assert node.record("p").resize.state is ResizeState.NONE
    assert node.record("p").resize.generation == 3


def test_non_sidecar_init_containers_cannot_be_resized() -> None:
    node = shared_node("cpu=4 memory=8Gi")
    pod = named("p", init("cpu=1", "cpu=1"), app("cpu=1", "cpu=2"))
    node.want(pod)
    node.want(sizes(pod, "cpu=2", container="init"))
    assert "resources for non-sidecar init containers are immutable" in node.record("p").resize.message


def test_second_resize_is_pending_while_first_is_in_progress() -> None:
    """kubernetes#117765: spec 32, allocated 16, actual 8, Infeasible while 16 is in progress."""
    node = shared_node("cpu=20 memory=8Gi")
    pod = burstable("p", "cpu=8 memory=1Gi", "cpu=64 memory=1Gi")
    node.want(pod)
    node.want(sizes(pod, "cpu=16 memory=1Gi", "cpu=64 memory=1Gi"))
    node.want(sizes(pod, "cpu=32 memory=1Gi", "cpu=64 memory=1Gi"))
    assert [(each.type, each.reason) for each in node.conditions("p")] == [
        ("PodResizePending", "Infeasible"),
        ("PodResizeInProgress", ""),
    ]
    assert spelt(effective_requests(node.record("p"))) == "cpu=16 memory=1Gi"
    assert said(node.kernel()) == ["resize-completed"]
    assert [each.type for each in node.conditions("p")] == ["PodResizePending"]


def test_old_requests_are_counted_until_scale_down_is_applied() -> None:
    node = shared_node("cpu=20 memory=8Gi")
    pod = burstable("p", "cpu=8 memory=1Gi", "cpu=64 memory=1Gi")
    node.want(pod)
    node.want(sizes(pod, "cpu=4 memory=512Mi", "cpu=64 memory=1Gi"))
    assert spelt(effective_requests(node.record("p"))) == "cpu=8 memory=1Gi"
    (error,) = node.kernel({"p": "cannot decrease memory limits"})
    assert (error.event, error.pod) == (DecisionKind.RESIZE_ERROR, node.record("p").pod)
    told = json.loads(error.message.partition(": ")[2])
    assert error.message.startswith("Pod resize error: ")
    assert (told["error"], told["generation"]) == ("cannot decrease memory limits", 2)
    assert node.kernel({"p": "cannot decrease memory limits"}) == []
    assert node.conditions("p") == [
        PodCondition("PodResizeInProgress", "True", "Error", "cannot decrease memory limits")
    ]
    node.kernel()
    assert spelt(effective_requests(node.record("p"))) == "cpu=4 memory=512Mi"


def test_resize_error_is_reported_once_despite_other_pod_changes() -> None:
    node = shared_node("cpu=20 memory=8Gi")
    one, two = burstable("one", "cpu=2", "cpu=64"), burstable("two", "cpu=2", "cpu=64")
    node.want(one, two)
    node.want(sizes(one, "cpu=3", "cpu=64"), sizes(two, "cpu=3", "cpu=64"))
    assert said(node.kernel({"one": "no"}, unsettled="two")) == ["resize-error"]
    assert said(node.kernel({"one": "no"})) == ["resize-completed"]


def test_resizes_are_retried_in_kubelet_order() -> None:
    def waiting(pod: Pod, cpu: str, state: ResizeState = ResizeState.DEFERRED, since: float = 1.0) -> PodRecord:
        return PodRecord(pod, resize=Resize(state, desired=sizes(pod, f"cpu={cpu}", "cpu=9"), since_seconds=since))

    sure = replace(named("sure", guaranteed("1500m")))
    records = [
        waiting(burstable("new", "cpu=1", "cpu=9"), "2", ResizeState.PENDING, 0.0),
        waiting(burstable("later", "cpu=1", "cpu=9"), "2", since=5.0),
        waiting(burstable("earlier", "cpu=1", "cpu=9"), "2", since=3.0),
        PodRecord(
            sure, resize=Resize(ResizeState.DEFERRED, desired=sizes(sure, "cpu=2 memory=1Gi"), since_seconds=9.0)
        ),
        waiting(replace(burstable("important", "cpu=1", "cpu=9"), priority=10), "2", since=9.0),
        waiting(burstable("smaller", "cpu=2", "cpu=9"), "1", since=9.0),
        PodRecord(burstable("settled", "cpu=1", "cpu=9")),
    ]
    order = [record.pod.name for record in retry_order(records, pod_level_resources=True)]
    assert order == ["smaller", "important", "sure", "earlier", "later", "new"]


def test_deferred_resize_proceeds_when_another_pod_shrinks() -> None:
    node = shared_node("cpu=10 memory=8Gi")
    one, two = burstable("one", "cpu=6", "cpu=64"), burstable("two", "cpu=3", "cpu=64")
    node.want(one, two)
    assert said(node.want(sizes(two, "cpu=6", "cpu=64")))[-1] == "resize-deferred"
    decisions = node.want(sizes(one, "cpu=4", "cpu=64"))
    assert [(str(each.event), each.pod.name, each.reason) for each in decisions[1:]] == [
        ("resize-started", "one", ""),
        ("resize-started", "two", "pod_resized"),
    ]


def node_of_shared_pods() -> Any:
    """Return a node without a static policy, on which Guaranteed pods can be resized too."""
    return node(regular(64), cpu_policy="none")


def test_guaranteed_pods_can_be_resized_without_static_policy() -> None:
    node = Node(node_of_shared_pods(), capacity("cpu=10 memory=64Gi"))
    pod = named("p", guaranteed("2"))
    node.want(pod)
    assert said(node.want(sizes(pod, "cpu=3 memory=2Gi"))) == ["resize-requested", "resize-started"]


def test_resize_of_pod_level_allocation_is_infeasible_by_default() -> None:
    """The kubelet checks only containers, and would leave the pod-level allocation unchanged."""
    managers = node(
        regular(8),
        topology_policy="best-effort",
        topology_scope="pod",
        feature_gates={"PodLevelResourceManagers": True},
    )
    node_ = Node(managers, capacity("cpu=7 memory=64Gi"))
    whole = "cpu=4 memory=4Gi"
    pod = named("p", guaranteed("2"), app(name="side"), resources=sized(whole, whole))
    node_.want(pod)
    bigger = "cpu=5 memory=4Gi"
    node_.want(replace(pod, resources=sized(bigger, bigger)))
    assert node_.record("p").resize.message == BY_CPU_MANAGER


def test_resize_matches_recorded_kubelet_run() -> None:
    """The same edits in the same order give the same conditions and the same events, word for word."""
    folder = Path(__file__).resolve().parents[3] / "fixtures" / "kubelet" / "resize-1.36"
    stages = {path.name[:2]: decode_pod(json.loads(path.read_text())) for path in sorted(folder.glob("[01]*.json"))}
    wanted = {stage: replace(pod, status=type(pod.status)()) for stage, pod in stages.items()}
    node_ = Node(node(regular(2)), capacity("cpu=1500m memory=3Gi"))
    events = []
    for stage in ("01", "02", "03", "04"):
        node_.want(wanted[stage])

    def step(stage: str, error: str = "") -> None:
        events.extend(node_.want(wanted[stage]))
        events.extend(node_.kernel({stages[stage].uid: error} if error else {}))
        assert node_.conditions(stages[stage].name) == [
            replace(each, observed_generation=0)  # a manifest has no generation
            for each in stages[stage].status.conditions
            if "Resize" in each.type
        ], stage

    for stage in ("05", "06", "08", "09", "10", "11"):
        step(stage)
    events.extend(node_.want(wanted["12"]))
    step("13", next(each.message for each in stages["13"].status.conditions if each.type == "PodResizeInProgress"))
    step("14")
    events.extend(node_.want(wanted["15"]))
    events.extend(node_.end("gu"))
    events.extend(node_.kernel())
    assert node_.conditions("bu") == []
    ours = {(_event_name(each.event), each.pod.name, _normalize_event_message(each.message)) for each in events}
    theirs = {
        (each["reason"], each["involvedObject"]["name"], _normalize_event_message(each["message"]))
        for each in json.loads((folder / "events.json").read_text())
        if each["reason"].startswith("Resize")
    }
    assert len(theirs) == 12
    assert theirs <= ours


def _event_name(event: DecisionKind) -> str:
    return "".join(part.capitalize() for part in event.split("-"))


def _normalize_event_message(message: str) -> str:
    """Normalize an Event message by removing its generation, and the sizes from an error.

    In errors, the recorded kubelet reported the sizes of the previous edit.
    """
    kind, _, body = message.partition(": {")
    parsed = json.loads("{" + body) if body else {}
    parsed.pop("generation", None)
    if kind.endswith("error"):
        parsed.pop("containers")
    return f"{kind} {json.dumps(parsed)}"


def test_memory_increase_waits_until_shrinking_pod_releases_memory() -> None:
    node = exclusive_node(regular(8, numa=2), memory_policy="Static", memory_gib=8, topology_policy="single-numa-node")
    db, web = named("db", guaranteed("1")), named("web", guaranteed("1"))
    node.want(db, web)
    node.want(sizes(db, "cpu=1 memory=6Gi"))
    node.kernel()
    node.want(db)
    node.kernel({"db": "memory in use"})
    grown = sizes(web, "cpu=1 memory=5Gi")
    assert said(node.want(grown)) == ["resize-requested", "resize-deferred"]
    assert node.record("web").resize.shortfall == (Shortfall("memory", 4 * GIB, 1),)
    node.kernel()
    assert said(node.reconcile(retry=True)) == ["resize-started"]
    table = node.state.grants.memory.machine[0].memory["memory"]
    assert (table.reserved, table.free) == (6 * GIB, table.allocatable - 6 * GIB)

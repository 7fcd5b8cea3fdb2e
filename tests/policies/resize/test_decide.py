"""Tests of one resize decision: the order of the checks, the shortfall, and the resulting allocation."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import Affinity, FirstGrant, Grants, PodRecord, ResizeState, Shortfall
from pinfold.policies.grants import refit
from pinfold.policies.managers import Managers
from pinfold.policies.resize.decide import ResizeResult, decide_resize, describe
from tests.harness.nodes import GIB, admitted, cpus_of, named, node
from tests.harness.pods import app, guaranteed, sidecar, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, capacity, cpu, sizes

SINGLE: dict[str, Any] = {"topology_policy": "single-numa-node"}


def managers_with_exclusive_resize(numa: int = 1, **config: Any) -> Managers:
    return node(regular(8, numa=numa), feature_gates=EXCLUSIVE, **config)


def decide_on_node(
    managers: Managers,
    allocated: Pod,
    desired: Pod,
    *others: Pod,
    room: str = "cpu=7 memory=64Gi",
) -> tuple[ResizeResult, Grants]:
    """Return the resize result, and the grants before it.

    others: the other running pods.
    """
    pods = (allocated, *others)
    held = admitted(managers, *pods)
    record = PodRecord(allocated, first=FirstGrant.of(held, allocated.uid))
    records = {each.uid: PodRecord(each) for each in others} | {allocated.uid: record}
    return decide_resize(managers, capacity(room), held, records, record, desired), held


P = named("p", guaranteed("2"))
Q = named("q", guaranteed("4"))
BURST = named("p", app("cpu=1", "cpu=64"))
WIDE = named("s", app("cpu=4", "cpu=9"))
WHOLE = named("p", guaranteed("2"), app(name="side"), resources=sized(cpu(4, "2Gi"), cpu(4, "2Gi")))


@pytest.mark.parametrize(
    ("managers", "allocated", "desired", "others", "state", "reason", "shortfall"),
    [
        pytest.param(
            managers_with_exclusive_resize(),
            WHOLE,
            replace(WHOLE, resources=sized("cpu=4", "cpu=4")),
            (),
            "infeasible",
            "invalid",
            (),
            id="invalid for the API server",
        ),
        pytest.param(
            managers_with_exclusive_resize(),
            BURST,
            sizes(BURST, "cpu=9", "cpu=64"),
            (),
            "infeasible",
            "insufficient_node_allocatable",
            (Shortfall("cpu", 2000),),
            id="more than the node has",
        ),
        pytest.param(
            managers_with_exclusive_resize(),
            P,
            sizes(P, cpu(2, "65Gi")),
            (),
            "infeasible",
            "insufficient_node_allocatable",
            (Shortfall("memory", GIB),),
            id="more memory than it has",
        ),
        pytest.param(
            managers_with_exclusive_resize(2, **SINGLE),
            P,
            sizes(P, cpu(5)),
            (),
            "infeasible",
            "TopologyAffinityError",
            (Shortfall("cpu", 2000, 0b1),),
            id="too large for an empty node",
        ),
        pytest.param(
            managers_with_exclusive_resize(),
            P,
            sizes(P, cpu(4)),
            (Q,),
            "deferred",
            "OutOfcpu",
            (Shortfall("cpu", 1000), Shortfall("cpu", 1000)),
            id="too little capacity and too few CPUs",
        ),
        pytest.param(
            managers_with_exclusive_resize(),
            P,
            sizes(P, cpu(4)),
            (WIDE,),
            "deferred",
            "OutOfcpu",
            (Shortfall("cpu", 1000),),
            id="room lacks",
        ),
        pytest.param(
            managers_with_exclusive_resize(2, **SINGLE),
            P,
            sizes(P, cpu(3)),
            (named("q", guaranteed("1")),),
            "deferred",
            "TopologyAffinityError",
            (Shortfall("cpu", 1000, 0b1),),
            id="too few CPUs on its NUMA node",
        ),
    ],
)
def test_rejected_resize_changes_nothing_and_reports_shortfall(
    managers: Managers,
    allocated: Pod,
    desired: Pod,
    others: tuple[Pod, ...],
    state: str,
    reason: str,
    shortfall: tuple[Shortfall, ...],
) -> None:
    verdict, held = decide_on_node(managers, allocated, desired, *others)
    assert (str(verdict.state), verdict.reason, verdict.shortfall) == (state, reason, shortfall)
    assert verdict.grants is held
    pinned = reason == "TopologyAffinityError"
    assert ("; lacks " in verdict.message) is pinned


NO_CPU_GATE = {**EXCLUSIVE, "InPlacePodVerticalScalingExclusiveCPUs": False}
NO_MEMORY_GATE = {**EXCLUSIVE, "InPlacePodVerticalScalingExclusiveMemory": False}
NO_POD_LEVEL = {**EXCLUSIVE, "InPlacePodLevelResourcesVerticalScaling": False}
STATIC: dict[str, Any] = {"memory_policy": "Static"}
POD: dict[str, Any] = {"topology_policy": "best-effort", "topology_scope": "pod"}
SIDE = named("p", sidecar(cpu(1), cpu(1)), guaranteed("2"))


def with_pod_level_resources(cpus: int, memory: str = "2Gi") -> Pod:
    """Return the pod with different pod-level resources."""
    return replace(WHOLE, resources=sized(cpu(cpus, memory), cpu(cpus, memory)))


@pytest.mark.parametrize(
    ("gates", "config", "allocated", "desired", "reason"),
    [
        pytest.param({"InPlacePodVerticalScaling": False}, {}, P, sizes(P, cpu(3)), "feature_gate_off", id="none"),
        pytest.param(
            NO_POD_LEVEL, POD, WHOLE, with_pod_level_resources(5), "plr_feature_gate_off", id="pod-level gate is off"
        ),
        pytest.param(
            NO_CPU_GATE, {}, P, sizes(P, cpu(3)), "guaranteed_pod_cpu_manager_static_policy", id="exclusive CPUs"
        ),
        pytest.param(
            NO_CPU_GATE,
            {},
            SIDE,
            sizes(SIDE, cpu(2), container="sidecar"),
            "guaranteed_pod_cpu_manager_static_policy",
            id="exclusive CPUs of a sidecar",
        ),
        pytest.param(
            NO_MEMORY_GATE,
            STATIC,
            P,
            sizes(P, cpu(2, "2Gi")),
            "guaranteed_pod_memory_manager_static_policy",
            id="exclusive memory",
        ),
        pytest.param(
            NO_CPU_GATE,
            POD,
            WHOLE,
            with_pod_level_resources(5),
            "guaranteed_pod_cpu_manager_static_policy",
            id="CPUs of a pod-level allocation",
        ),
        pytest.param(
            NO_MEMORY_GATE,
            {**POD, **STATIC},
            WHOLE,
            with_pod_level_resources(4, "3Gi"),
            "guaranteed_pod_memory_manager_static_policy",
            id="memory of a pod-level allocation",
        ),
        pytest.param(
            NO_MEMORY_GATE,
            {**POD, **STATIC, "cpu_policy": "none"},
            WHOLE,
            with_pod_level_resources(4, "3Gi"),
            "guaranteed_pod_memory_manager_static_policy",
            id="memory of a pod-level allocation without CPUs",
        ),
    ],
)
def test_resize_is_infeasible_when_feature_gate_is_off(
    gates: dict[str, bool], config: dict[str, Any], allocated: Pod, desired: Pod, reason: str
) -> None:
    verdict, held = decide_on_node(node(regular(8), feature_gates=gates, **config), allocated, desired)
    assert (verdict.state, verdict.reason, verdict.shortfall) == (ResizeState.INFEASIBLE, reason, ())
    assert verdict.grants is held
    assert "disabled" in verdict.message or verdict.message.startswith("Resize is infeasible for Guaranteed Pods")


@pytest.mark.parametrize(
    ("gates", "config", "allocated", "desired"),
    [
        pytest.param(NO_POD_LEVEL, {}, P, sizes(P, cpu(3)), id="containers without the pod-level gate"),
        pytest.param(NO_CPU_GATE, STATIC, P, sizes(P, cpu(2, "2Gi")), id="memory without the gate of CPUs"),
        pytest.param(NO_MEMORY_GATE, STATIC, P, sizes(P, cpu(3)), id="CPUs without the gate of memory"),
        pytest.param(
            NO_MEMORY_GATE, {**POD, **STATIC}, WHOLE, with_pod_level_resources(5), id="CPUs of a pod-level allocation"
        ),
        pytest.param(
            NO_CPU_GATE,
            {**POD, **STATIC},
            WHOLE,
            with_pod_level_resources(4, "3Gi"),
            id="memory of a pod-level allocation",
        ),
    ],
)
def test_each_feature_gate_affects_only_its_own_resource(
    gates: dict[str, bool], config: dict[str, Any], allocated: Pod, desired: Pod
) -> None:
    verdict, _ = decide_on_node(node(regular(8), feature_gates=gates, **config), allocated, desired)
    assert verdict.state is ResizeState.IN_PROGRESS, verdict.message


def test_pod_level_scale_up_is_infeasible_after_feature_gates_are_disabled() -> None:
    """The pod is Burstable by then, so it would be resized like a shared pod if its allocation were ignored."""
    gates = ("PodLevelResources", "PodLevelResourceManagers", "InPlacePodLevelResourcesVerticalScaling")
    now = node(regular(8), feature_gates={**EXCLUSIVE, **dict.fromkeys(gates, False)}, **POD)
    held = refit(now, admitted(managers_with_exclusive_resize(**POD), WHOLE))
    record = PodRecord(WHOLE, first=FirstGrant.of(held, "p"))
    verdict = decide_resize(now, capacity("cpu=7 memory=64Gi"), held, {"p": record}, record, sizes(WHOLE, cpu(3)))
    assert verdict.state is ResizeState.INFEASIBLE
    assert verdict.grants is held


def test_resize_result_includes_numa_affinity_of_grown_containers() -> None:
    verdict, _ = decide_on_node(managers_with_exclusive_resize(2, topology_policy="best-effort"), P, sizes(P, cpu(3)))
    assert verdict.state is ResizeState.IN_PROGRESS
    assert cpus_of(verdict.grants) == "p/app=1-3 shared=0,4-7"
    assert verdict.affinities == {"app": Affinity(0b1, preferred=True)}


def test_node_without_allocatable_cpu_has_zero_capacity() -> None:
    verdict, _ = decide_on_node(
        managers_with_exclusive_resize(), BURST, sizes(BURST, "cpu=2", "cpu=64"), room="memory=8Gi"
    )
    assert verdict.message == "Node didn't have enough capacity: cpu, requested: 2000, capacity: 0"


def test_shortfall_is_formatted_for_display() -> None:
    lacks = (
        Shortfall("cpu", 1000),
        Shortfall("cpu", 1500, 0b1),
        Shortfall("memory", 7, 0b1010),
        Shortfall("hugepages-2Mi", 2),
    )
    assert describe(lacks) == (
        "lacks 1 CPU, 1.5 CPUs on NUMA node 0, 7 bytes of memory on NUMA nodes 1,3, 2 bytes of hugepages-2Mi"
    )

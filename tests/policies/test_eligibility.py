"""Tests of which pods and containers are eligible for exclusive CPUs and pinned memory."""

import pytest

from pinfold.model.pod import Pod, PodStatus, QOSClass, ResourceRequirements
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.requests import pod_level_resources_set
from tests.harness.nodes import GIB
from tests.harness.pods import app, guaranteed, init, pod, sidecar, sized

OFF = FeatureGates()
ON = FeatureGates.of({"PodLevelResourceManagers": True})
BUDGET = sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi")
HALF = "cpu=1500m memory=1Gi"


@pytest.mark.parametrize(
    ("what", "gates", "cpus", "memory"),
    [
        pytest.param(pod(guaranteed("2")), OFF, {"app": 2}, {"app": GIB}, id="Guaranteed with integer CPUs"),
        pytest.param(pod(app(HALF, HALF)), OFF, {}, {"app": GIB}, id="fractional CPU gets only memory"),
        pytest.param(pod(app("cpu=2 memory=1Gi", "cpu=3 memory=1Gi")), OFF, {}, {}, id="Burstable has nothing"),
        pytest.param(pod(app()), OFF, {}, {}, id="BestEffort has nothing"),
        pytest.param(
            pod(init("cpu=1 memory=1Gi", "cpu=1 memory=1Gi"), sidecar(HALF, HALF), guaranteed("2")),
            OFF,
            {"init": 1, "app": 2},
            {"init": GIB, "sidecar": GIB, "app": GIB},
            id="every kind of container",
        ),
        pytest.param(pod(guaranteed("2"), resources=BUDGET), OFF, {}, {}, id="pod level with the managers gate off"),
        pytest.param(
            pod(guaranteed("2"), app("cpu=1", "cpu=1", "b"), resources=BUDGET),
            ON,
            {"app": 2},
            {"app": GIB},
            id="pod level: requests must equal limits",
        ),
        pytest.param(
            pod(guaranteed("2"), resources=sized("cpu=4", "cpu=4")), ON, {}, {}, id="partial pod-level resources"
        ),
    ],
)
def test_only_guaranteed_pods_are_eligible_for_cpu_and_memory_pinning(
    what: Pod, gates: FeatureGates, cpus: dict[str, int], memory: dict[str, int]
) -> None:
    asked = exclusive_requests(what, gates)
    assert (asked.qos is QOSClass.GUARANTEED) or not (cpus or memory)
    assert asked.cpus == cpus
    assert {name: request["memory"] for name, request in asked.memory.items()} == memory


def test_qos_class_in_status_overrides_spec() -> None:
    asked = exclusive_requests(pod(guaranteed("2"), status=PodStatus(qos_class="Burstable")), OFF)
    assert (asked.qos, asked.cpus) == (QOSClass.BURSTABLE, {})


def test_pod_level_cpu_allocation_requires_integer_request() -> None:
    asked = exclusive_requests(pod(guaranteed("2"), resources=BUDGET), ON)
    assert (asked.pod_level, asked.pod_cpus, asked.pod_memory) == (True, 4, {"memory": 4 * GIB})
    assert asked.qos is QOSClass.GUARANTEED
    half = exclusive_requests(pod(guaranteed("2"), resources=sized("cpu=3500m memory=4Gi", "cpu=3500m memory=4Gi")), ON)
    assert (half.pod_cpus, half.pod_memory) == (0, {"memory": 4 * GIB})


def test_pod_level_resources_without_cpu_memory_or_hugepages_are_ignored() -> None:
    devices = sized("example.com/device=1", "example.com/device=1")
    asked = exclusive_requests(pod(guaranteed("2"), resources=devices, status=PodStatus(qos_class="Guaranteed")), ON)
    assert (asked.pod_level, asked.pod_cpus, asked.pod_memory) == (False, 0, None)
    assert asked.cpus == {"app": 2}


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        (None, False),
        (ResourceRequirements(), False),
        (sized("cpu=1"), True),
        (sized("", "memory=1Gi"), True),
        (sized("hugepages-2Mi=2Mi"), True),
        (sized("example.com/device=1"), False),
    ],
)
def test_detects_whether_pod_sets_pod_level_resources(resources: ResourceRequirements | None, expected: bool) -> None:
    assert pod_level_resources_set(pod(app(), resources=resources)) is expected

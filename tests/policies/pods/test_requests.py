"""Tests of a pod's total requests: aggregation, pod-level resources, overhead, and the status during a resize.

The cases capture the behavior of Kubernetes 1.36, including its surprises; the recorded vectors are run in tests/tools/replay.
"""

import pytest
from hypothesis import given

from pinfold.model.pod import ContainerStatus, Pod, PodCondition, PodStatus, PodStatusResources, StatusList, add
from pinfold.policies.pods.requests import (
    SizingOptions,
    aggregate_container_limits,
    aggregate_container_requests,
    pod_level_limits_set,
    pod_level_requests_set,
    pod_level_resources_set,
    pod_limits,
    pod_requests,
    resize_deferred,
    resize_infeasible,
)
from tests.harness.pods import amounts, app, init, pod, pods, sidecar, sized, spelt

SPEC = SizingOptions()
STATUS = SizingOptions(use_status_resources=True)
POD_STATUS = SizingOptions(use_status_resources=True, in_place_pod_level_resources=True)
INFEASIBLE = PodCondition("PodResizePending", "True", "Infeasible")
DEFERRED = PodCondition("PodResizePending", "True", "Deferred")


def container_status(name: str, allocated: str | None, requests: str, limits: str = "") -> ContainerStatus:
    return ContainerStatus(name, None if allocated is None else amounts(allocated), sized(requests, limits))


def test_overhead_is_added_to_requests_and_to_nonzero_limits() -> None:
    web = pod(app("cpu=1", "cpu=0 memory=1Gi"), overhead="cpu=250m memory=128Mi")
    assert spelt(pod_requests(web, SPEC)) == "cpu=1250m memory=128Mi"
    assert spelt(pod_limits(web, SPEC)) == "cpu=0 memory=1152Mi"
    bare = SizingOptions(exclude_overhead=True)
    assert spelt(pod_requests(web, bare)) == "cpu=1"
    assert spelt(pod_limits(web, bare)) == "cpu=0 memory=1Gi"


def test_pod_level_resources_override_only_listed_resource_types() -> None:
    web = pod(app("cpu=1 memory=1Gi", "memory=2Gi"), resources=sized("cpu=4", "cpu=8"))
    assert spelt(pod_requests(web, SPEC)) == "cpu=4 memory=1Gi"
    assert spelt(pod_limits(web, SPEC)) == "cpu=8 memory=2Gi"
    skipping = SizingOptions(skip_pod_level_resources=True)
    assert spelt(pod_requests(web, skipping)) == "cpu=1 memory=1Gi"
    assert spelt(pod_limits(web, skipping)) == "memory=2Gi"


def test_unsupported_pod_level_resources_are_ignored() -> None:
    web = pod(app("ephemeral-storage=1Gi"), resources=sized("cpu=1 ephemeral-storage=9Gi"))
    assert spelt(pod_requests(web, SPEC)) == "cpu=1 ephemeral-storage=1Gi"


def test_option_to_skip_container_resources_does_not_affect_limits() -> None:
    web = pod(app("cpu=1 memory=1Gi", "cpu=1"), resources=sized("cpu=4"))
    alone = SizingOptions(skip_container_level_resources=True)
    assert spelt(pod_requests(web, alone)) == "cpu=4"
    assert spelt(pod_limits(web, alone)) == "cpu=1"


def test_missing_container_requests_can_be_defaulted() -> None:
    filled = SizingOptions(non_missing_container_requests=amounts("cpu=100m memory=200Mi"))
    web = pod(app("cpu=0"), app("memory=1Gi", name="b"))
    assert spelt(aggregate_container_requests(web, filled)) == "cpu=100m memory=1224Mi"
    assert aggregate_container_limits(web, filled) == {}


@pytest.mark.parametrize(
    ("status", "requests", "limits"),
    [
        pytest.param(None, "cpu=2 memory=1Gi", "cpu=2", id="no status: the spec"),
        pytest.param(
            container_status("app", "cpu=3", "cpu=1"), "cpu=3 memory=1Gi", "cpu=2", id="the largest of the three"
        ),
        pytest.param(
            container_status("app", "cpu=1", "cpu=4", "cpu=5"),
            "cpu=4 memory=1Gi",
            "cpu=5",
            id="the actual size counts too",
        ),
        pytest.param(
            container_status("other", "cpu=9", "cpu=9"), "cpu=2 memory=1Gi", "cpu=2", id="another container's"
        ),
        pytest.param(
            ContainerStatus("app", amounts("cpu=9")),
            "cpu=2 memory=1Gi",
            "cpu=2",
            id="a status without resources is ignored",
        ),
        pytest.param(
            ContainerStatus("app", None, sized("cpu=9"), listed=StatusList.EPHEMERAL),
            "cpu=2 memory=1Gi",
            "cpu=2",
            id="ephemeral containers are ignored",
        ),
    ],
)
def test_resizing_pod_uses_maximum_of_spec_and_status_resources(
    status: ContainerStatus | None, requests: str, limits: str
) -> None:
    statuses = () if status is None else (status,)
    web = pod(app("cpu=2 memory=1Gi", "cpu=2"), status=PodStatus(container_statuses=statuses, conditions=(DEFERRED,)))
    assert spelt(pod_requests(web, STATUS)) == requests
    assert spelt(pod_limits(web, STATUS)) == limits
    assert spelt(pod_requests(web, SPEC)) == "cpu=2 memory=1Gi"


def test_infeasible_resize_ignores_spec() -> None:
    status = PodStatus(
        container_statuses=(container_status("app", "cpu=1", "cpu=2", "cpu=3"),), conditions=(INFEASIBLE,)
    )
    web = pod(app("cpu=8 memory=1Gi", "cpu=8"), status=status)
    assert spelt(pod_requests(web, STATUS)) == "cpu=2", "memory is only in the spec, so it is gone"
    assert spelt(pod_limits(web, STATUS)) == "cpu=3"


def test_status_resources_count_for_sidecars_but_not_init_containers() -> None:
    status = PodStatus(
        container_statuses=(container_status("init", "cpu=9", "cpu=9"), container_status("sidecar", "cpu=3", "cpu=1"))
    )
    web = pod(init("cpu=1"), sidecar("cpu=1"), app("cpu=1"), status=status)
    assert spelt(pod_requests(web, STATUS)) == "cpu=4"


@pytest.mark.parametrize(
    ("conditions", "infeasible", "deferred"),
    [
        pytest.param((), False, False, id="no condition"),
        pytest.param((INFEASIBLE,), True, False, id="infeasible"),
        pytest.param((DEFERRED,), False, True, id="deferred"),
        pytest.param(
            (PodCondition("PodResizePending", "False", "Infeasible"),), True, False, id="the status field is ignored"
        ),
        pytest.param((DEFERRED, INFEASIBLE), False, True, id="only the first counts"),
        pytest.param(
            (PodCondition("PodResizeInProgress", "True", "Infeasible"),), False, False, id="another condition"
        ),
    ],
)
def test_first_resize_pending_condition_decides_between_deferred_and_infeasible(
    conditions: tuple[PodCondition, ...], infeasible: bool, deferred: bool
) -> None:
    web = pod(status=PodStatus(conditions=conditions))
    assert (resize_infeasible(web), resize_deferred(web)) == (infeasible, deferred)


def test_pod_level_status_resources_are_used_when_gate_is_on() -> None:
    status = PodStatus(
        resources=PodStatusResources(amounts("cpu=2"), amounts("cpu=9")), allocated_resources=amounts("cpu=3")
    )
    web = pod(app("cpu=1"), resources=sized("cpu=1 memory=1Gi", "cpu=4"), status=status)
    assert spelt(pod_requests(web, POD_STATUS)) == "cpu=3 memory=1Gi"
    assert spelt(pod_limits(web, POD_STATUS)) == "cpu=9"
    assert spelt(pod_requests(web, STATUS)) == "cpu=1 memory=1Gi"


def test_missing_status_values_count_as_zero_during_infeasible_pod_resize() -> None:
    status = PodStatus(resources=PodStatusResources(amounts("cpu=2"), {}), conditions=(INFEASIBLE,))
    web = pod(app("memory=1Gi"), resources=sized("cpu=8 memory=8Gi", "cpu=8"), status=status)
    assert spelt(pod_requests(web, POD_STATUS)) == "cpu=2 memory=0"
    assert spelt(pod_limits(web, POD_STATUS)) == "cpu=0"


def test_limits_missing_from_status_fall_back_to_spec() -> None:
    status = PodStatus(resources=PodStatusResources(amounts("cpu=2"), None), conditions=(INFEASIBLE,))
    web = pod(app(), resources=sized("cpu=8", "cpu=8"), status=status)
    assert spelt(pod_limits(web, POD_STATUS)) == "cpu=8"


def test_pod_level_status_is_ignored_unless_actual_resources_are_reported() -> None:
    web = pod(app(), resources=sized("cpu=1"), status=PodStatus(allocated_resources=amounts("cpu=5")))
    assert spelt(pod_requests(web, POD_STATUS)) == "cpu=1"


@pytest.mark.parametrize(
    ("requests", "limits", "expected"),
    [
        ("cpu=1", "", (True, True, False)),
        ("", "hugepages-2Mi=2Mi", (True, False, True)),
        ("cpu=0", "memory=0", (True, True, True)),
        ("ephemeral-storage=1", "example.com/device=1", (False, False, False)),
        ("", "", (False, False, False)),
    ],
)
def test_pod_level_resources_are_detected_for_any_supported_resource(
    requests: str, limits: str, expected: tuple[bool, bool, bool]
) -> None:
    web = pod(resources=sized(requests, limits))
    assert (pod_level_resources_set(web), pod_level_requests_set(web), pod_level_limits_set(web)) == expected
    assert not pod_level_resources_set(pod())


@given(pods)
def test_requests_are_at_least_spec_values_unless_resize_is_infeasible(any_pod: Pod) -> None:
    if resize_infeasible(any_pod):
        return
    spec, status = pod_requests(any_pod, SPEC), pod_requests(any_pod, POD_STATUS)
    assert all(status[name] >= amount for name, amount in spec.items())


@given(pods)
def test_excluding_overhead_subtracts_only_overhead_from_requests(any_pod: Pod) -> None:
    without = pod_requests(any_pod, SizingOptions(exclude_overhead=True))
    assert pod_requests(any_pod, SPEC) == add(without, any_pod.overhead)

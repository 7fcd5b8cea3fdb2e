"""Tests of a pod's desired, allocated and actual sizes: their API representation, and their maximum during a resize."""

from dataclasses import replace

import pytest

from pinfold.model.pod import Pod, PodStatus, ResourceRequirements, StatusList
from pinfold.model.state import PodRecord, Resize, ResizeState
from pinfold.policies.pods.validation import resize_violations
from pinfold.policies.resize.decide import retry_order
from pinfold.policies.resize.state import as_status, conditions, effective_container_requests, headline, largest
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, init, sidecar, sized, spelt
from tests.reconcile.resizing import sizes


def pod(cpus: int, own: str = "") -> Pod:
    """Return a pod of three containers whose app has this many CPUs.

    own: the pod-level requests and limits.
    """
    containers = (init("cpu=1", "cpu=1"), sidecar("cpu=1", "cpu=2"), app(f"cpu={cpus}", f"cpu={cpus + 10}"))
    return named("p", *containers, resources=sized(own, own) if own else None)


def record_with_sizes(desired: int, allocated: int, actual: int, own: tuple[str, str, str] = ("", "", "")) -> PodRecord:
    resize = Resize(ResizeState.DEFERRED, desired=pod(desired, own[0]), actual=pod(actual, own[2]))
    return PodRecord(pod(allocated, own[1]), resize=resize)


def format_requests_and_limits(resources: ResourceRequirements | None) -> str:
    return "" if resources is None else f"{spelt(resources.requests)}; {spelt(resources.limits)}"


def test_pod_view_shows_desired_allocated_and_actual_resources() -> None:
    shown = as_status(record_with_sizes(8, 4, 2))
    assert shown.containers == pod(8).containers
    assert [
        (each.name, spelt(each.allocated_resources), format_requests_and_limits(each.resources), each.listed)
        for each in shown.status.container_statuses
    ] == [
        ("app", "cpu=4", "cpu=2; cpu=12", StatusList.APP),
        ("init", "cpu=1", "cpu=1; cpu=1", StatusList.INIT),
        ("sidecar", "cpu=1", "cpu=1; cpu=2", StatusList.INIT),
    ]
    assert (shown.resources, shown.status.allocated_resources, shown.status.resources) == (None, None, None)


def test_pod_level_sizes_are_shown_in_spec_and_status() -> None:
    shown = as_status(record_with_sizes(8, 4, 2, ("cpu=9", "cpu=6", "cpu=5")))
    assert format_requests_and_limits(shown.resources) == "cpu=9; cpu=9"
    assert spelt(shown.status.allocated_resources) == "cpu=6"
    assert shown.status.resources is not None
    assert (spelt(shown.status.resources.requests), spelt(shown.status.resources.limits)) == ("cpu=5", "cpu=5")


def test_unknown_resource_sizes_default_to_allocated_values() -> None:
    settled = as_status(PodRecord(pod(4, "cpu=6")))
    assert settled.containers == pod(4).containers
    assert format_requests_and_limits(settled.status.container_statuses[0].resources) == "cpu=4; cpu=14"
    assert settled.status.resources is not None
    assert spelt(settled.status.resources.requests) == "cpu=6"
    actual = replace(
        pod(2), containers=pod(2).containers[:1]
    )  # the sizes of two containers and of the pod level are unknown
    shown = as_status(PodRecord(pod(4, "cpu=6"), resize=Resize(ResizeState.IN_PROGRESS, actual=actual)))
    assert format_requests_and_limits(shown.status.container_statuses[0].resources) == "cpu=4; cpu=14"
    assert shown.status.resources is not None
    assert spelt(shown.status.resources.requests) == "cpu=6"


@pytest.mark.parametrize(
    ("state", "cpus"),
    [
        pytest.param(ResizeState.DEFERRED, 8, id="the maximum of the three"),
        pytest.param(ResizeState.INFEASIBLE, 4, id="an infeasible size does not count"),
    ],
)
def test_effective_container_requests_depend_on_resize_state(state: ResizeState, cpus: int) -> None:
    record = record_with_sizes(8, 4, 2)
    shown = as_status(replace(record, resize=replace(record.resize, state=state)))
    counted = {name: spelt(requests) for name, requests in effective_container_requests(shown).items()}
    assert counted == {"init": "cpu=1", "sidecar": "cpu=1", "app": f"cpu={cpus}"}
    assert (
        effective_container_requests(replace(pod(3), status=PodStatus()))["app"]
        == pod(3).containers[2].resources.requests
    )


# --- between two sizes --------------------------------------------------------------------------------------------------


def test_maximum_of_two_pod_sizes_is_computed_per_resource() -> None:
    one = named(
        "p", app("cpu=4 memory=1Gi", "cpu=5 memory=2Gi"), app("cpu=1", name="side"), resources=sized("cpu=6", "cpu=7")
    )
    two = named(
        "p", app("cpu=3 memory=2Gi", "cpu=6"), app("cpu=2", "cpu=2", name="side"), resources=sized("cpu=8", "cpu=6")
    )
    for first, then in ((one, two), (two, one)):
        most = largest(first, then)
        assert [format_requests_and_limits(each.resources) for each in most.containers] == [
            "cpu=4 memory=2Gi; cpu=6",
            "cpu=2; ",
        ]
        assert format_requests_and_limits(most.resources) == "cpu=8; cpu=7"
    assert largest(None, two) is two
    assert (
        format_requests_and_limits(largest(replace(one, containers=(), resources=None), two).resources)
        == "cpu=8; cpu=6"
    )
    assert largest(replace(one, containers=()), two).containers == two.containers
    assert largest(one, replace(two, resources=None)).resources is None


@pytest.mark.parametrize(
    ("actual", "error", "state"),
    [
        pytest.param(None, "", ResizeState.NONE, id="resize is complete"),
        pytest.param(pod(2), "", ResizeState.IN_PROGRESS, id="resize is in progress"),
        pytest.param(pod(2), "no", ResizeState.ERROR, id="resize failed to apply"),
    ],
)
def test_resize_progress_is_derived_from_actual_resources_and_error(
    actual: Pod | None, error: str, state: ResizeState
) -> None:
    assert headline(Resize(actual=actual, error=error)) is state


def test_undecided_resize_sets_no_pod_condition() -> None:
    assert conditions(Resize(ResizeState.PENDING, desired=pod(3))) == ()
    assert conditions(Resize(ResizeState.DEFERRED)) == ()


# --- order and validation -----------------------------------------------------------------------------------------------


def test_a_pod_without_a_priority_has_priority_0() -> None:
    def waiting(name: str, priority: int | None) -> PodRecord:
        allocated = replace(named(name, app("cpu=1", "cpu=9")), priority=priority)
        return PodRecord(allocated, resize=Resize(ResizeState.DEFERRED, desired=sizes(allocated, "cpu=2", "cpu=9")))

    records = [waiting("none", None), waiting("one", 1), waiting("minus", -1)]
    assert [each.pod.name for each in retry_order(records, pod_level_resources=True)] == ["one", "none", "minus"]


def test_pod_level_resources_determine_qos_class_for_retry_order() -> None:
    def waiting(name: str, allocated: Pod, desired: Pod) -> PodRecord:
        return PodRecord(allocated, resize=Resize(ResizeState.DEFERRED, desired=desired))

    own = [named("own", app(), resources=sized(f"cpu={n} memory=1Gi", f"cpu={n} memory=1Gi")) for n in (1, 2)]
    other = [named("other", app(f"cpu={n}", "cpu=9")) for n in (1, 2)]
    records = [waiting("other", *other), waiting("own", *own)]
    assert [each.pod.name for each in retry_order(records, pod_level_resources=True)] == ["own", "other"]
    assert [each.pod.name for each in retry_order(records, pod_level_resources=False)] == ["other", "own"]


WHOLE = named("p", app(), resources=sized("cpu=2 memory=1Gi", "cpu=2 memory=1Gi"))


@pytest.mark.parametrize(
    ("allocated", "desired", "pod_level", "expected"),
    [
        pytest.param(named("p", guaranteed("1")), named("p", guaranteed("2")), True, [], id="more"),
        pytest.param(
            named("p", init("cpu=1", "cpu=1"), app("cpu=1", "cpu=2")),
            named("p", init("cpu=2", "cpu=1"), app("cpu=1", "cpu=2")), True,
            [
                "spec.initContainers[0].resources.requests[cpu]: must be less than or equal to cpu limit of 1",
                "spec.initContainers[0].resources: resources for non-sidecar init containers are immutable",
            ],
            id="an init container",
        ),
        pytest.param(
            named("p", app("cpu=1", "memory=1Gi")), named("p", app("memory=1Gi", "memory=1Gi")), True,
            ["spec.containers[0].resources.requests: resource requests cannot be removed"], id="a request",
        ),
        pytest.param(
            WHOLE, replace(WHOLE, resources=sized("cpu=2 memory=1Gi", "memory=1Gi")), True,
            [
                "spec: Pod QOS Class may not change as a result of resizing",
                "spec.resources.limits: resource limits cannot be removed",
            ],
            id="a limit of the pod",
        ),
        pytest.param(
            WHOLE, replace(WHOLE, resources=sized("cpu=2 memory=1Gi", "memory=1Gi")), False, [], id="ignored with the gate off"
        ),
        pytest.param(
            named("p"), named("p", app("cpu=1", "cpu=2")), True,
            ["spec: Pod QOS Class may not change as a result of resizing"], id="a newly added container",
        ),
    ],
)  # fmt: skip
def test_resize_validation_matches_api_server(
    allocated: Pod, desired: Pod, *, pod_level: bool, expected: list[str]
) -> None:
    found = resize_violations(allocated, desired, pod_level_resources=pod_level)
    assert all(each.value == "" for each in found if "removed" in each.rule or "immutable" in each.rule)
    assert [str(each).replace(f' Invalid value: "{each.value}":', "") for each in found] == expected


def test_resized_containers_must_fit_pod_level_resources() -> None:
    larger = replace(WHOLE, containers=(app("cpu=3", "cpu=3"),))
    allocated = replace(WHOLE, containers=(app("cpu=1", "cpu=1"),))
    assert resize_violations(allocated, larger, pod_level_resources=True)
    assert resize_violations(allocated, larger, pod_level_resources=False) == ()

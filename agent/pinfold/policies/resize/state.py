"""The resize state machine in a pod's record, with its desired, allocated and actual sizes.

A resize is requested, and then either withdrawn, or decided and applied. Every transition returns the next record;
`pinfold.reconcile.decide` stores it in the state, so that it is persisted before it takes effect. The
conditions are the kubelet's (`PodResizePending`, `PodResizeInProgress`, KEP-1287).
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.model.pod import (
    Container,
    ContainerKind,
    ContainerStatus,
    Pod,
    PodCondition,
    PodStatusResources,
    ResourceRequirements,
    StatusList,
)
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodRecord, Resize, ResizeState, State
from pinfold.model.versions import ResizeRule
from pinfold.policies.pods.charge import largest, pod_with_effective_resources
from pinfold.policies.pods.requests import (
    RESIZE_PENDING,
    SizingOptions,
    container_requests,
    pod_requests,
    resize_infeasible,
)
lazy from pinfold.policies.resize.decide import ResizeResult

_RESIZE_IN_PROGRESS = "PodResizeInProgress"
_PENDING_REASONS = frozendict({ResizeState.DEFERRED: "Deferred", ResizeState.INFEASIBLE: "Infeasible"})


def conditions(resize: Resize) -> tuple[PodCondition, ...]:
    """Return the pod conditions for a resize: PodResizePending, PodResizeInProgress, both or neither.

    Both are set if one resize is in progress and the next one is deferred or infeasible.
    """
    result = []
    if resize.desired is not None and resize.state in _PENDING_REASONS:
        result.append(PodCondition(RESIZE_PENDING, "True", _PENDING_REASONS[resize.state], resize.message))
    if resize.actual is not None:
        result.append(PodCondition(_RESIZE_IN_PROGRESS, "True", "Error" if resize.error else "", resize.error))
    return tuple(result)


def headline(resize: Resize) -> ResizeState:
    """Return the state (none, in progress or error) of a pod's already allocated resize, ignoring any pending resize."""
    if resize.actual is None:
        return ResizeState.NONE
    return ResizeState.ERROR if resize.error else ResizeState.IN_PROGRESS


def as_status(record: PodRecord) -> Pod:
    """Return the pod as the API server would show it: desired sizes in the spec, allocated and actual ones in the status."""
    allocated, desired = record.pod, record.resize.desired or record.pod
    actual = record.resize.actual or allocated
    actual_resources = {container.name: container.resources for container in actual.containers}
    statuses = sorted(
        (
            _build_container_status(each, actual_resources.get(each.name, each.resources))
            for each in allocated.containers
        ),
        key=lambda status: status.listed is StatusList.INIT,
    )
    status = replace(record.pod.status, conditions=conditions(record.resize), container_statuses=tuple(statuses))
    if allocated.resources is not None:
        own = actual.resources or allocated.resources
        status = replace(
            status,
            allocated_resources=allocated.resources.requests,
            resources=PodStatusResources(own.requests, own.limits),
        )
    return replace(allocated, containers=desired.containers, resources=desired.resources, status=status)


def _build_container_status(container: Container, actual_resources: ResourceRequirements) -> ContainerStatus:
    listed = StatusList.APP if container.kind is ContainerKind.APP else StatusList.INIT
    return ContainerStatus(container.name, container.resources.requests, actual_resources, listed=listed)


def effective_requests(record: PodRecord, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> Mapping[str, Quantity]:
    """Return a pod's effective requests: the maximum of its desired, allocated and actual requests.

    The desired requests are ignored if the resize is Infeasible.
    """
    return pod_requests(pod_with_effective_resources(record, rule), SizingOptions())


def effective_container_requests(pod: Pod) -> Mapping[str, Mapping[str, Quantity]]:
    """Return the effective requests of each container, before aggregation.

    pod: the pod with its desired sizes in the spec and its allocated and actual sizes in the status (see `as_status`).
    """
    statuses = {status.name: status for status in pod.status.container_statuses}
    infeasible = resize_infeasible(pod)
    # the scheduler's helper ignores the status of init containers, although a kubelet can resize them
    resizable = (replace(each, kind=ContainerKind.APP) for each in pod.containers)
    return {each.name: container_requests(each, statuses.get(each.name), infeasible=infeasible) for each in resizable}


def same_sizes(one: Pod, other: Pod) -> bool:
    """Return whether two pods have the same requests and limits, both per container and at the pod level."""
    return _all_resource_requirements(one) == _all_resource_requirements(other)


def _all_resource_requirements(pod: Pod) -> object:
    return [(container.name, container.resources) for container in pod.containers], pod.resources


def edited(record: PodRecord, pod: Pod, now_seconds: float) -> PodRecord:
    """Return a copy of the pod record with the desired sizes of `pod`, or the same record if the sizes are unchanged."""
    resize = record.resize
    wanted = resize.desired if resize.desired is not None else record.pod
    if same_sizes(wanted, pod):
        return record
    generation = resize.generation + 1
    if same_sizes(record.pod, pod):
        return replace(record, resize=_clear_pending_resize(record, generation))
    # keep the start time, like the transition time of the kubelet's condition
    waits_already = resize.state is ResizeState.DEFERRED
    return replace(
        record,
        resize=replace(
            resize,
            state=ResizeState.PENDING,
            reason="",
            message="",
            desired=pod,
            since_seconds=resize.since_seconds if waits_already else now_seconds,
            generation=generation,
            shortfall=(),
        ),
    )


def _clear_pending_resize(record: PodRecord, generation: int) -> Resize:
    resize = record.resize
    return replace(
        resize,
        state=headline(resize),
        reason="",
        message="",
        desired=None,
        since_seconds=0.0,
        generation=generation,
        shortfall=(),
    )


def answered(record: PodRecord, verdict: ResizeResult) -> PodRecord:
    """Return the pod record, updated with the decision on its pending resize."""
    resize, desired = record.resize, record.resize.desired
    assert desired is not None
    if verdict.state is not ResizeState.IN_PROGRESS:
        return replace(
            record,
            resize=replace(
                resize,
                state=verdict.state,
                reason=verdict.reason,
                message=verdict.message,
                shortfall=verdict.shortfall,
            ),
        )
    started = replace(resize, actual=largest(resize.actual, record.pod), error="")
    allocated = replace(desired, status=record.pod.status)
    moved = replace(record, pod=allocated, resize=started, affinities={**record.affinities, **verdict.affinities})
    return replace(moved, resize=_clear_pending_resize(moved, resize.generation))


@dataclass(frozen=True, slots=True)
class Actuation:
    """The result of writing the pods' CPU and memory settings to their cgroups."""

    errors: Mapping[str, str] = frozendict()  # pod UID -> why its sizes are not applied
    unsettled: frozenset[str] = frozenset()  # pods whose new cgroup settings are not all written yet


def settled(record: PodRecord, done: Actuation) -> PodRecord:
    """Return the pod record with its resize status updated from the result of the cgroup writes (`done`).

    Returns the same record if no resize is in progress.
    """
    resize, uid = record.resize, record.pod.uid
    if resize.actual is None:
        return record
    if uid in done.errors:
        resize = replace(resize, error=done.errors[uid])
    elif uid not in done.unsettled:
        resize = replace(resize, actual=None, error="")
    if resize.desired is None:
        resize = replace(resize, state=headline(resize))
    return record if resize == record.resize else replace(record, resize=resize)


def in_progress(state: State) -> frozenset[str]:
    """Return the UIDs of the pods whose resize has been allocated but is not yet confirmed as applied."""
    return frozenset(uid for uid, record in state.pods.items() if record.resize.actual is not None)

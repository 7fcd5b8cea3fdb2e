"""A resize in a pod's record: desired, allocated and actual sizes, and how it goes on.

A resize is requested, withdrawn, answered, and then in force. Every step gives the next record;
`agent.policy.reconcile.decide` puts it in the state, so that each is on disk before anything follows. Conditions are
the kubelet's (`PodResizePending`, `PodResizeInProgress`, KEP-1287).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from agent.model.pod import (
    Container,
    ContainerKind,
    ContainerStatus,
    Pod,
    PodCondition,
    PodStatusResources,
    ResourceRequirements,
    StatusList,
)
from agent.model.quantity import Quantity
from agent.model.state import PodRecord, Resize, ResizeState, State
from agent.policy.pods.charge import effective, largest
from agent.policy.pods.requests import (
    RESIZE_PENDING,
    SizingOptions,
    container_requests,
    pod_requests,
    resize_infeasible,
)
from agent.policy.resize.decide import ResizeResult

_RESIZE_IN_PROGRESS = "PodResizeInProgress"
_PENDING_REASONS = {ResizeState.DEFERRED: "Deferred", ResizeState.INFEASIBLE: "Infeasible"}


def conditions(resize: Resize) -> tuple[PodCondition, ...]:
    """The kubelet's conditions for these terms. Both can be there: one resize in progress, the next one waiting."""
    result = []
    if resize.desired is not None and resize.state in _PENDING_REASONS:
        result.append(PodCondition(RESIZE_PENDING, "True", _PENDING_REASONS[resize.state], resize.message))
    if resize.actual is not None:
        result.append(PodCondition(_RESIZE_IN_PROGRESS, "True", "Error" if resize.error else "", resize.error))
    return tuple(result)


def headline(resize: Resize) -> ResizeState:
    """The state of a pod of which no resize waits."""
    if resize.actual is None:
        return ResizeState.NONE
    return ResizeState.ERROR if resize.error else ResizeState.IN_PROGRESS


def as_status(record: PodRecord) -> Pod:
    """The pod as an API server would show it: the spec as desired, allocated and actual sizes in the status."""
    allocated, desired = record.pod, record.resize.desired or record.pod
    actual = record.resize.actual or allocated
    in_force = {container.name: container.resources for container in actual.containers}
    statuses = sorted(
        (_container_status(each, in_force.get(each.name, each.resources)) for each in allocated.containers),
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


def _container_status(container: Container, in_force: ResourceRequirements) -> ContainerStatus:
    listed = StatusList.APP if container.kind is ContainerKind.APP else StatusList.INIT
    return ContainerStatus(container.name, container.resources.requests, in_force, listed=listed)


def effective_requests(record: PodRecord) -> Mapping[str, Quantity]:
    """What this pod counts for: the largest of desired, allocated and actual; not the desired one while it is Infeasible."""
    return pod_requests(effective(record), SizingOptions())


def effective_container_requests(pod: Pod) -> Mapping[str, Mapping[str, Quantity]]:
    """The same per container, before any aggregation. pod: as `as_status` gives it."""
    statuses = {status.name: status for status in pod.status.container_statuses}
    infeasible = resize_infeasible(pod)
    # the scheduler's helper ignores the status of init containers, although a kubelet can resize them
    resizable = (replace(each, kind=ContainerKind.APP) for each in pod.containers)
    return {each.name: container_requests(each, statuses.get(each.name), infeasible=infeasible) for each in resizable}


def same_sizes(one: Pod, other: Pod) -> bool:
    """Whether two pods differ in nothing that a resize changes."""
    return _sizes(one) == _sizes(other)


def _sizes(pod: Pod) -> object:
    return [(container.name, container.resources) for container in pod.containers], pod.resources


def edited(record: PodRecord, pod: Pod, now_seconds: float) -> PodRecord:
    """The record once its source wants the sizes of `pod`; the same one where it wanted these before."""
    resize = record.resize
    wanted = resize.desired if resize.desired is not None else record.pod
    if same_sizes(wanted, pod):
        return record
    generation = resize.generation + 1
    if same_sizes(record.pod, pod):
        return replace(record, resize=_nothing_waits(record, generation))
    waits_already = resize.state is ResizeState.DEFERRED  # as the transition time of the kubelet's condition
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


def _nothing_waits(record: PodRecord, generation: int) -> Resize:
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
    """The record after a verdict about its desired sizes."""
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
    return replace(moved, resize=_nothing_waits(moved, resize.generation))


@dataclass(frozen=True, slots=True)
class Actuation:
    """What became of the sizes in the kernel."""

    errors: Mapping[str, str] = field(default_factory=dict)  # pod UID -> why its sizes are not in force
    unsettled: frozenset[str] = frozenset()  # pods of which some cgroup does not have its settings yet


def settled(record: PodRecord, done: Actuation) -> PodRecord:
    """The record after its sizes were written, or could not be; the same one where nothing is on its way."""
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
    """The pods whose allocated sizes may not be in force."""
    return frozenset(uid for uid, record in state.pods.items() if record.resize.actual is not None)

"""Computes the resources counted for a pod during a resize, when desired, allocated and actual differ (KEP-1287)."""

from __future__ import annotations

from dataclasses import replace

from agent.model.pod import MEMORY, Pod, ResourceRequirements, maximum
from agent.model.state import PodRecord, ResizeState
from agent.policy.pods.requests import SizingOptions, pod_requests

_WITHOUT_OVERHEAD = SizingOptions(exclude_overhead=True)


def pod_with_admission_requests(record: PodRecord) -> Pod:
    """Return the pod with the requests that are counted against the node when another pod is admitted.

    If the pod has a deferred resize, its desired resources are counted too.
    """
    return (
        pod_with_effective_resources(record)
        if record.resize.state is ResizeState.DEFERRED
        else pod_with_resources_in_use(record)
    )


def pod_with_effective_resources(record: PodRecord) -> Pod:
    """Return the pod with its effective resources, as schedulers count them: max(desired, allocated, actual).

    The desired resources are ignored if the resize is infeasible.
    """
    resize = record.resize
    held = largest(resize.actual, record.pod)
    return held if resize.desired is None or resize.state is ResizeState.INFEASIBLE else largest(held, resize.desired)


def pod_with_resources_in_use(record: PodRecord) -> Pod:
    """Return the pod with the resources that it currently occupies: its allocation, plus memory not yet released.

    This size is used to check whether another pod's resize fits. Desired resources are ignored, so that two deferred
    resizes cannot block each other. A CPU decrease counts immediately, because CPU is compressible.
    """
    actual = record.resize.actual
    if actual is None:
        return record.pod
    containers = tuple(replace(each, resources=_keep_only_memory_request(each.resources)) for each in actual.containers)
    own = None if actual.resources is None else _keep_only_memory_request(actual.resources)
    return largest(replace(actual, containers=containers, resources=own), record.pod)


def _keep_only_memory_request(resources: ResourceRequirements) -> ResourceRequirements:
    return replace(resources, requests={name: size for name, size in resources.requests.items() if name == MEMORY})


def largest(one: Pod | None, other: Pod) -> Pod:
    """Combine two versions of a pod, taking the larger request and limit for each container and resource.

    A missing limit counts as unlimited.
    """
    if one is None:
        return other
    sizes = {container.name: container.resources for container in one.containers}
    containers = tuple(
        replace(each, resources=_max_requests_and_limits(sizes.get(each.name, each.resources), each.resources))
        for each in other.containers
    )
    return replace(other, containers=containers, resources=_max_pod_level_resources(one, other))


def _max_pod_level_resources(old_pod: Pod, new_pod: Pod) -> ResourceRequirements | None:
    """Return the maximum of the pod-level resources before and after a resize.

    If the pod had no pod-level resources before, the total requests of its containers are used instead.
    """
    if new_pod.resources is None:
        return None
    own = _max_requests_and_limits(old_pod.resources or new_pod.resources, new_pod.resources)
    totals = maximum(own.requests, pod_requests(old_pod, _WITHOUT_OVERHEAD), pod_requests(new_pod, _WITHOUT_OVERHEAD))
    return replace(own, requests={name: totals[name] for name in own.requests})


def _max_requests_and_limits(
    old_resources: ResourceRequirements, new_resources: ResourceRequirements
) -> ResourceRequirements:
    limits = maximum(old_resources.limits, new_resources.limits)
    return ResourceRequirements(
        maximum(old_resources.requests, new_resources.requests),
        {
            name: amount
            for name, amount in limits.items()
            if name in old_resources.limits and name in new_resources.limits
        },
    )

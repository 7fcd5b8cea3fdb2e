"""Computes the resources counted for a pod during a resize, when desired, allocated and actual differ (KEP-1287)."""

from dataclasses import replace

from pinfold.model.pod import MEMORY, Pod, ResourceRequirements, maximum
from pinfold.model.quantity import ZERO
from pinfold.model.state import PodRecord, ResizeState
from pinfold.model.versions import ResizeRule
from pinfold.policies.pods.requests import SizingOptions, pod_requests

_WITHOUT_OVERHEAD = SizingOptions(exclude_overhead=True)
_CONTAINERS_ONLY = SizingOptions(exclude_overhead=True, skip_pod_level_resources=True)


def pod_with_admission_requests(record: PodRecord, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> Pod:
    """Return the pod with the requests that are counted against the node when another pod is admitted.

    If the pod has a deferred resize, its desired resources are counted too.
    """
    return (
        pod_with_effective_resources(record, rule)
        if record.resize.state is ResizeState.DEFERRED
        else pod_with_resources_in_use(record, rule)
    )


def pod_with_effective_resources(record: PodRecord, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> Pod:
    """Return the pod with its effective resources, as schedulers count them: max(desired, allocated, actual).

    The desired resources are ignored if the resize is infeasible.
    """
    resize = record.resize
    held = combine_sizes(resize.actual, record.pod, rule)
    if resize.desired is None or resize.state is ResizeState.INFEASIBLE:
        return held
    return combine_sizes(held, resize.desired, rule)


def pod_with_resources_in_use(record: PodRecord, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> Pod:
    """Return the pod with the resources that it currently occupies: its allocation, plus memory not yet released.

    This size is used to check whether another pod's resize fits. Desired resources are ignored, so that two deferred
    resizes cannot block each other. A CPU decrease counts immediately, because CPU is compressible.
    """
    actual = record.resize.actual
    if actual is None:
        return record.pod
    containers = tuple(replace(each, resources=_keep_only_memory_request(each.resources)) for each in actual.containers)
    own = None if actual.resources is None else _keep_only_memory_request(actual.resources)
    return combine_sizes(replace(actual, containers=containers, resources=own), record.pod, rule)


def _keep_only_memory_request(resources: ResourceRequirements) -> ResourceRequirements:
    return replace(resources, requests={name: size for name, size in resources.requests.items() if name == MEMORY})


def combine_sizes(one: Pod | None, other: Pod, rule: ResizeRule) -> Pod:
    """Combine two versions of a pod into one whose total requests are those that `rule` counts.

    With LARGEST_TOTAL, the containers' requests for each resource are those of the version with the larger total.
    """
    combined = largest(one, other)
    if one is None or rule is ResizeRule.PER_CONTAINER:
        return combined
    before, after = pod_requests(one, _CONTAINERS_ONLY), pod_requests(other, _CONTAINERS_ONLY)
    shrinking = {name for name, amount in before.items() if amount > after.get(name, ZERO)}
    old_requests = {each.name: each.resources.requests for each in one.containers}
    containers = []
    for container, new in zip(combined.containers, other.containers, strict=True):
        old = old_requests.get(new.name, new.resources.requests)
        requests = {name: amount for name, amount in new.resources.requests.items() if name not in shrinking}
        requests |= {name: amount for name, amount in old.items() if name in shrinking}
        containers.append(replace(container, resources=replace(container.resources, requests=requests)))
    return replace(combined, containers=tuple(containers))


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

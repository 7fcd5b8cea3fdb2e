"""Computes a pod's total requests and limits from its containers, pod-level resources, overhead and resize status.

This is Kubernetes' own aggregation (component-helpers resource/helpers.go of 1.36), which the scheduler, quotas and
the kubelet share. A running pod has three sizes: desired (the spec), allocated (admitted by the node) and actual
(reported by the runtime). Until a resize completes, the largest counts, because any of them may be in effect. An
infeasible resize never takes effect, so the spec does not count in that case.

That aggregation takes the largest size per container. `held_requests` also has the rule of Kubernetes 1.37, and
`pinfold.policies.pods.charge` has both for the node's own records.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.model.pod import (
    Container,
    ContainerKind,
    ContainerStatus,
    Pod,
    ResourceList,
    StatusList,
    add,
    aggregate,
    is_pod_level_resource,
    maximum,
)
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.versions import ResizeRule

RESIZE_PENDING = "PodResizePending"


@dataclass(frozen=True, slots=True)
class SizingOptions:
    """Options for computing a pod's total resources (component-helpers, PodResourcesOptions)."""

    use_status_resources: bool = False  # include the sizes in the pod's status, if any
    skip_pod_level_resources: bool = False  # ignore `.spec.resources`
    skip_container_level_resources: bool = False  # ignore the containers; for requests only
    exclude_overhead: bool = False  # ignore `.spec.overhead`
    in_place_pod_level_resources: bool = False  # with use_status_resources: also include the pod-level status
    non_missing_container_requests: ResourceList = frozendict()  # defaults for unset requests


_SPEC = SizingOptions()
_EFFECTIVE = SizingOptions(use_status_resources=True, in_place_pod_level_resources=True)


def pod_requests(pod: Pod, options: SizingOptions) -> Mapping[str, Quantity]:
    """Return a pod's total requests, including its overhead.

    For each resource, the pod-level request is used if it is set, and otherwise the containers' total.
    """
    total = {} if options.skip_container_level_resources else aggregate_container_requests(pod, options)
    if pod.resources is not None and not options.skip_pod_level_resources:
        effective = _pod_level_requests(pod, options)
        total |= {name: effective.get(name, ZERO) for name in pod.resources.requests if is_pod_level_resource(name)}
    return total if options.exclude_overhead else add(total, pod.overhead)


def pod_limits(pod: Pod, options: SizingOptions) -> Mapping[str, Quantity]:
    """Return a pod's total limits, aggregated like `pod_requests`. Overhead is added only to non-zero limits."""
    total = aggregate_container_limits(pod, options)
    if pod.resources is not None and not options.skip_pod_level_resources:
        effective = _pod_level_limits(pod, options)
        total |= {name: effective.get(name, ZERO) for name in pod.resources.limits if is_pod_level_resource(name)}
    if not options.exclude_overhead:
        total |= {name: total[name] + more for name, more in pod.overhead.items() if total.get(name)}
    return total


def held_requests(pod: Pod, rule: ResizeRule, *, pod_level: bool = True) -> Mapping[str, Quantity]:
    """Return the requests that a running Pod object occupies, as the agent on a node with this rule reports them.

    pod_level: whether pod-level requests and the overhead count. Unlike in Kubernetes 1.36, the overhead counts only once.
    """
    if rule is ResizeRule.LARGEST_TOTAL and pod.status.container_statuses:
        total = _find_largest_container_total(pod)
    else:
        total = aggregate_container_requests(pod, _EFFECTIVE)
    if not pod_level:
        return total
    if pod.resources is not None:
        held = pod.resources.requests
        if pod.status.resources is not None:
            reported = maximum(pod.status.resources.requests, pod.status.allocated_resources or {})
            held = maximum({} if resize_infeasible(pod) else held, subtract_overhead(pod, reported))
        total |= {name: held.get(name, ZERO) for name in pod.resources.requests if is_pod_level_resource(name)}
    return add(total, pod.overhead)


def _find_largest_container_total(pod: Pod) -> dict[str, Quantity]:
    """Return the largest of the containers' desired, allocated and actual totals. The status of an init container counts too."""
    statuses = _container_statuses_by_name(pod, _EFFECTIVE)
    allocated, actual = [], []
    for container in pod.containers:
        status = statuses.get(container.name)
        if status is None or status.resources is None:
            allocated.append((container.kind, container.resources.requests))
            actual.append((container.kind, container.resources.requests))
        else:
            allocated.append((container.kind, status.allocated_resources or status.resources.requests))
            actual.append((container.kind, status.resources.requests))
    desired = {} if resize_infeasible(pod) else aggregate_container_requests(pod, _SPEC)
    return maximum(desired, aggregate(allocated), aggregate(actual))


def subtract_overhead(pod: Pod, reported: ResourceList) -> ResourceList:
    """Return pod-level amounts of the status without `.spec.overhead`, which the kubelet adds (kubelet_pods.go)."""
    return {
        name: amount - pod.overhead[name] if name in pod.overhead and amount >= pod.overhead[name] else amount
        for name, amount in reported.items()
    }


def _pod_level_requests(pod: Pod, options: SizingOptions) -> ResourceList:
    spec = pod.resources.requests if pod.resources is not None else {}
    actual = pod.status.resources
    if actual is None or not (options.in_place_pod_level_resources and options.use_status_resources):
        return spec
    allocated = pod.status.allocated_resources or {}
    return maximum({} if resize_infeasible(pod) else spec, actual.requests, allocated)


def _pod_level_limits(pod: Pod, options: SizingOptions) -> ResourceList:
    spec = pod.resources.limits if pod.resources is not None else {}
    actual = pod.status.resources
    if actual is None or not (options.in_place_pod_level_resources and options.use_status_resources):
        return spec
    if resize_infeasible(pod):
        return spec if actual.limits is None else actual.limits
    return maximum(spec, actual.limits or {})


def aggregate_container_requests(pod: Pod, options: SizingOptions) -> dict[str, Quantity]:
    """Return the peak total requests of the containers, without pod-level resources and overhead."""
    statuses, infeasible = _container_statuses_by_name(pod, options), resize_infeasible(pod)
    return aggregate(
        (
            container.kind,
            {
                **options.non_missing_container_requests,
                **container_requests(container, statuses.get(container.name), infeasible=infeasible),
            },
        )
        for container in pod.containers
    )


def aggregate_container_limits(pod: Pod, options: SizingOptions) -> dict[str, Quantity]:
    """Return the peak total limits of the containers, without pod-level resources and overhead."""
    statuses, infeasible = _container_statuses_by_name(pod, options), resize_infeasible(pod)
    return aggregate(
        (container.kind, container_limits(container, statuses.get(container.name), infeasible=infeasible))
        for container in pod.containers
    )


def container_requests(container: Container, status: ContainerStatus | None, *, infeasible: bool) -> ResourceList:
    """Return a container's effective requests: max(spec, allocated, actual).

    The spec is ignored if the resize is infeasible. Only the spec is used for a regular init container, or if the
    container's status reports no resources.
    """
    if status is None or status.resources is None or container.kind is ContainerKind.INIT:
        return container.resources.requests
    desired = {} if infeasible else container.resources.requests
    return maximum(desired, status.resources.requests, status.allocated_resources or {})


def container_limits(container: Container, status: ContainerStatus | None, *, infeasible: bool) -> ResourceList:
    """Return a container's effective limits: max(spec, actual). The spec is ignored if the resize is infeasible."""
    if status is None or status.resources is None or container.kind is ContainerKind.INIT:
        return container.resources.limits
    return maximum({} if infeasible else container.resources.limits, status.resources.limits)


def _container_statuses_by_name(pod: Pod, options: SizingOptions) -> Mapping[str, ContainerStatus]:
    if not options.use_status_resources:
        return {}
    return {each.name: each for each in pod.status.container_statuses if each.listed is not StatusList.EPHEMERAL}


def resize_infeasible(pod: Pod) -> bool:
    """Return whether the node has reported the pod's resize as Infeasible."""
    return _resize_pending_reason(pod) == "Infeasible"


def resize_deferred(pod: Pod) -> bool:
    """Return whether the node has reported the pod's resize as Deferred."""
    return _resize_pending_reason(pod) == "Deferred"


def _resize_pending_reason(pod: Pod) -> str:
    # As upstream, only the reason of the first such condition counts, regardless of its status field.
    return next((each.reason for each in pod.status.conditions if each.type == RESIZE_PENDING), "")


def pod_level_requests_set(pod: Pod) -> bool:
    """Return whether `.spec.resources` has a request for a supported pod-level resource."""
    return pod.resources is not None and any(map(is_pod_level_resource, pod.resources.requests))


def pod_level_limits_set(pod: Pod) -> bool:
    """Return whether `.spec.resources` has a limit for a supported pod-level resource."""
    return pod.resources is not None and any(map(is_pod_level_resource, pod.resources.limits))


def pod_level_resources_set(pod: Pod) -> bool:
    """Return whether the pod has pod-level requests or limits (KEP-5526)."""
    return pod_level_requests_set(pod) or pod_level_limits_set(pod)

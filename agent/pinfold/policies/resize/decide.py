"""Decides whether a running pod can be resized, with the kubelet's checks and retry order (KEP-1287).

A resize is allocated (`ResizeState.IN_PROGRESS` until it is applied), Deferred (it does not fit now), or Infeasible
(it can never fit on this node). Pinned pods are resized by `pinfold.policies.resize.pinned`. Without the gates
InPlacePodVerticalScalingExclusiveCPUs and ...ExclusiveMemory (`resize.exclusive: false`), only those of `pinfold pin` are.

Only the resources that increase must fit, so a pod on an overcommitted node can shrink. Another pod counts as its allocated size,
and for memory as the larger of its allocated and actual sizes. On a host with queues, a resize that its queue rejects is
infeasible (`OverQueue`), and is applied once the queue has room.
Source: kubelet allocation/allocation_manager.go (sortPendingResizes too) and pod_resizes_admit_handler.go of 1.36.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from pinfold.model.cpuset import node_ids
from pinfold.model.pod import ContainerKind, Pod, QOSClass, ResourceRequirements
from pinfold.model.quantity import ZERO
from pinfold.model.state import Affinity, Grants, PodRecord, ResizeState, Shortfall
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.marks import to_affinities
from pinfold.policies.node_fit import (
    NodeCapacity,
    OutOfResource,
    PodAmounts,
    amount,
    check_node_fit,
    in_words,
    pod_requests_as_integers,
)
from pinfold.policies.pods.charge import pod_with_resources_in_use
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.pods.validation import resize_violations
from pinfold.policies.resize.pinned import ResizeRejectionError, alone, resize_pinned
from pinfold.policies.resize.shortfall import node_shortfall, pinned_shortfall

_NEVER = ResizeState.INFEASIBLE


@dataclass(frozen=True, slots=True)
class ResizeResult:
    """The result of a resize decision."""

    state: ResizeState
    grants: Grants  # the allocations after the resize; unchanged if the resize is rejected
    reason: str = ""  # an identifier for Events and metrics; "" if the resize is allocated
    message: str = ""
    shortfall: tuple[Shortfall, ...] = ()
    affinities: Mapping[str, Affinity] = frozendict()  # the merged hints of the containers that grew
    hint: str = ""  # what to do about a rejection


def decide_resize(
    managers: Managers,
    node: NodeCapacity,
    grants: Grants,
    pods: Mapping[str, PodRecord],
    record: PodRecord,
    desired: Pod,
    amounts: PodAmounts | None = None,
) -> ResizeResult:
    """Decide whether a resize is allocated, deferred or infeasible.

    pods: all admitted pods. The others count with the resources that they currently occupy.
    amounts: a cache of the pods' requests, to reuse when deciding many resizes.
    """
    allocated = record.pod
    never = check_resize(managers, node, grants, allocated, desired)
    if never is not None:
        return never
    pinned = None
    rejection: ResizeRejectionError | None = None
    if holds(grants, desired.uid) or _is_guaranteed(managers, allocated):
        try:
            pinned = resize_pinned(managers, grants, record.first, allocated, desired)
        except ResizeRejectionError as error:
            rejection = error
    if rejection is not None and rejection.never:
        lacks = pinned_shortfall(managers, alone(managers, grants, desired.uid), desired)
        return ResizeResult(
            _NEVER, grants, rejection.reason, _append_shortfall_to_message(str(rejection), lacks), lacks
        )
    in_use = partial(pod_with_resources_in_use, rule=managers.resize_rule)
    others = (amounts or PodAmounts()).sum_requests(pods, in_use)
    others.subtract(pod_requests_as_integers(in_use(pods[desired.uid])))
    try:
        check_node_fit(node, len(pods) - 1, others, desired, allocated)
    except OutOfResource as error:
        lacks = (node_shortfall(error), *(pinned_shortfall(managers, grants, desired) if rejection is not None else ()))
        return ResizeResult(ResizeState.DEFERRED, grants, error.reason, str(error), lacks)
    if rejection is not None:
        lacks = pinned_shortfall(managers, grants, desired)
        return ResizeResult(
            ResizeState.DEFERRED, grants, rejection.reason, _append_shortfall_to_message(str(rejection), lacks), lacks
        )
    if pinned is None:
        return ResizeResult(ResizeState.IN_PROGRESS, grants)
    affinities = to_affinities(pinned.affinities)
    return ResizeResult(ResizeState.IN_PROGRESS, pinned.grants, affinities=affinities)


def _is_guaranteed(managers: Managers, pod: Pod) -> bool:
    return pod_qos(pod, pod_level_resources=managers.gates.pod_level_resources) is QOSClass.GUARANTEED


def check_resize(
    managers: Managers, node: NodeCapacity, grants: Grants, allocated: Pod, desired: Pod
) -> ResizeResult | None:
    """Return an Infeasible result if validation, the configuration or the node's capacity rules out the resize, or None."""
    gates = managers.gates
    if violations := resize_violations(allocated, desired, pod_level_resources=gates.pod_level_resources):
        return ResizeResult(_NEVER, grants, "invalid", "; ".join(map(str, violations)))
    if not gates.in_place_pod_vertical_scaling:
        return ResizeResult(_NEVER, grants, "feature_gate_off", "InPlacePodVerticalScaling is disabled")
    if desired.resources != allocated.resources and not gates.in_place_pod_level_resources_vertical_scaling:
        text = "InPlacePodLevelResourcesVerticalScaling is disabled"
        return ResizeResult(_NEVER, grants, "plr_feature_gate_off", text)
    if _is_guaranteed(managers, allocated) and not is_host_workload(desired.uid):
        off = not gates.in_place_pod_vertical_scaling_exclusive_cpus
        if off and managers.cpu is not None and _is_request_changed(grants, allocated, desired, "cpu"):
            text = 'Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static"'
            return ResizeResult(_NEVER, grants, "guaranteed_pod_cpu_manager_static_policy", text)
        off = not gates.in_place_pod_vertical_scaling_exclusive_memory
        if off and managers.memory is not None and _is_request_changed(grants, allocated, desired, "memory"):
            text = 'Resize is infeasible for Guaranteed Pods alongside Memory Manager policy "Static"'
            return ResizeResult(_NEVER, grants, "guaranteed_pod_memory_manager_static_policy", text)
    return _check_node_capacity(node, grants, allocated, desired)


def _is_request_changed(grants: Grants, allocated: Pod, desired: Pod, resource: str) -> bool:
    """Return whether the resize changes the request for this resource, in a container or in a pod-level allocation.

    Regular init containers are ignored. The kubelet differs: it checks only container requests, and leaves a pod-level
    allocation unchanged (docs/reference/differences.md).
    """
    before = {container.name: container.resources.requests.get(resource) for container in allocated.containers}
    if any(
        container.kind is not ContainerKind.INIT
        and container.resources.requests.get(resource) != before.get(container.name)
        for container in desired.containers
    ):
        return True
    held = grants.cpu.pod_entries if resource == "cpu" else grants.memory.pod_entries
    if desired.uid not in held:
        return False
    old, new = allocated.resources or ResourceRequirements(), desired.resources or ResourceRequirements()
    return old.requests.get(resource) != new.requests.get(resource)


def _check_node_capacity(node: NodeCapacity, grants: Grants, allocated: Pod, desired: Pod) -> ResizeResult | None:
    """Return an Infeasible result if an increase exceeds the node's allocatable resources. Memory is checked first."""
    had, asked = pod_requests(allocated, SizingOptions()), pod_requests(desired, SizingOptions())
    for resource in ("memory", "cpu"):
        requested = amount(resource, asked.get(resource, ZERO))
        capacity = amount(resource, node.allocatable.get(resource, ZERO))
        if requested > max(capacity, amount(resource, had.get(resource, ZERO))):
            text = f"Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
            lacks = (Shortfall(resource, requested - capacity),)
            return ResizeResult(_NEVER, grants, "insufficient_node_allocatable", text, lacks)
    return None


def _append_shortfall_to_message(message: str, shortfalls: tuple[Shortfall, ...]) -> str:
    return f"{message}; {describe(shortfalls)}" if shortfalls else message


def describe(lacks: Iterable[Shortfall]) -> str:
    """Format a shortfall for display: "lacks 2 CPUs on NUMA node 1"."""
    return "lacks " + ", ".join(map(_format_shortfall, lacks))


def _format_shortfall(shortfall: Shortfall) -> str:
    what = in_words(shortfall.resource, shortfall.amount / 1000 if shortfall.resource == "cpu" else shortfall.amount)
    if not shortfall.nodes:
        return what
    nodes = node_ids(shortfall.nodes)
    return f"{what} on NUMA node{'s' if len(nodes) > 1 else ''} {','.join(map(str, nodes))}"


def retry_order(records: Iterable[PodRecord], *, pod_level_resources: bool) -> list[PodRecord]:
    """Return the pod records that have a pending resize, in retry order.

    Resizes that do not increase any request come first. Ties go to the higher priority, then to Guaranteed pods, then to
    resizes that were already deferred, then to the longest wait.
    """

    def retry_sort_key(record: PodRecord) -> tuple[bool, int, bool, bool, float]:
        desired = record.resize.desired or record.pod
        return (
            _increases_requests(record.pod, desired),
            -(record.pod.priority or 0),
            pod_qos(record.pod, pod_level_resources=pod_level_resources) is not QOSClass.GUARANTEED,
            record.resize.state is not ResizeState.DEFERRED,
            record.resize.since_seconds,
        )

    return sorted((record for record in records if record.resize.desired is not None), key=retry_sort_key)


def _increases_requests(allocated: Pod, desired: Pod) -> bool:
    """Return whether the resize increases the pod's cpu or memory request."""
    before, after = pod_requests(allocated, SizingOptions()), pod_requests(desired, SizingOptions())
    return any(after.get(name, ZERO) > before.get(name, ZERO) for name in ("cpu", "memory"))

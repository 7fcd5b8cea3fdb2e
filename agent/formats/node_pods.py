"""Pods of this node as a kubelet or an API server shows them -> what decisions need: sizes, container ids, life.

Beside a kubelet a pod is admitted already, and has three sizes (KEP-1287): the spec is the desired one, `allocatedResources` the
one that the kubelet has accepted, `resources` of the status the one in force. The conditions say how far a resize is.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from agent.formats.pods import JSONObject, decode_pod
from agent.model.pod import (
    CPU,
    MEMORY,
    Container,
    ContainerKind,
    ContainerState,
    ContainerStatus,
    Pod,
    PodCondition,
    PodStatus,
    QOSClass,
    ResourceList,
    ResourceRequirements,
    StatusList,
)
from agent.model.quantity import ZERO, Quantity
from agent.model.state import Resize, ResizeState
from agent.policy.pods.read_back import limit_reads_as, request_reads_as
from agent.policy.pods.requests import RESIZE_PENDING

MIRROR = "kubernetes.io/config.mirror"  # on an API server's copy of a static pod: the UID that the kubelet knows it by
_CONFIG_HASH = re.compile(r"[0-9a-f]{32}", re.ASCII)
_LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"  # the whole manifest again; no decision reads it
_MAX_KIND = 63
_RESIZE_IN_PROGRESS = "PodResizeInProgress"
_PENDING_STATES = {"Deferred": ResizeState.DEFERRED, "Infeasible": ResizeState.INFEASIBLE}
_CONTAINER_ID = re.compile(r"[a-z0-9+.-]+://([0-9a-f]{64})", re.ASCII)


@dataclass(frozen=True, slots=True)
class NodePod:
    """A pod of this node."""

    pod: Pod  # with its allocated sizes; of its status only the QoS class
    terminal: bool = False  # phase Succeeded or Failed
    # the last container, in the order in which they start, that runs by its status; "" where none does
    running: str = ""
    instances: Mapping[str, str] = field(default_factory=dict)  # container id -> name
    controller: str = ""  # kind of the owner that manages it, "" for none
    # desired and actual sizes, where they differ from the allocated ones
    resize: Resize = field(default_factory=Resize)
    phase: str = ""  # of its status
    # containers ("" for the pod level) whose status has no sizes while a resize waits: `pod` has their desired sizes
    unconfirmed: tuple[str, ...] = ()
    restartable: tuple[str, ...] = ()  # containers that the kubelet starts again whatever their exit code
    running_containers: tuple[tuple[str, str], ...] = ()  # by its status: name, and id if it has a known form


def decode_node_pod(obj: JSONObject) -> NodePod:
    """Read a core/v1 Pod with its status. Raises PodError."""
    pod = decode_pod(obj)
    mirrored = pod.annotations.get(MIRROR, "")
    uid = mirrored if _CONFIG_HASH.fullmatch(mirrored) else pod.uid
    statuses = pod.status.container_statuses
    running = {each.name for each in statuses if each.state is ContainerState.RUNNING}
    allocated = _accepted(replace(pod, uid=uid))
    return NodePod(
        allocated,
        terminal=pod.terminal,
        running=next((each.name for each in reversed(pod.containers) if each.name in running), ""),
        instances={found: each.name for each in statuses if (found := container_id(each.container_id))},
        controller=_controller(obj),
        resize=_resize(pod, allocated),
        phase=pod.status.phase,
        unconfirmed=_without_sizes(pod) if _condition(pod, RESIZE_PENDING) or _is_unobserved(obj, pod) else (),
        restartable=_restartable(obj, pod),
        running_containers=tuple(
            (each.name, container_id(each.container_id)) for each in statuses if each.name in running
        ),
    )


def _restartable(obj: JSONObject, pod: Pod) -> tuple[str, ...]:
    """Sidecars, and app containers whose own restart policy (KEP-5307), or else the pod's, is Always."""
    spec = obj.get("spec")
    listed = spec.get("containers") if isinstance(spec, dict) else None
    own = {
        each.get("name"): each.get("restartPolicy")
        for each in (listed if isinstance(listed, list) else ())
        if isinstance(each, dict)
    }
    return tuple(
        each.name
        for each in pod.containers
        if each.kind is ContainerKind.SIDECAR
        or (each.kind is ContainerKind.APP and (own.get(each.name) or pod.restart_policy or "Always") == "Always")
    )


def _is_unobserved(obj: JSONObject, pod: Pod) -> bool:
    """Whether the status describes an earlier spec: the kubelet has not answered the last edit yet."""
    status = obj.get("status")
    observed = status.get("observedGeneration") if isinstance(status, dict) else None
    return isinstance(observed, int) and 0 < observed < pod.generation


def _without_sizes(pod: Pod) -> tuple[str, ...]:
    """The containers without `allocatedResources`, such as those not created yet; "" for the pod level."""
    reported = {name for name, status in _statuses(pod).items() if status.allocated_resources is not None}
    names = tuple(each.name for each in pod.containers if each.name not in reported)
    return (*names, "") if pod.resources is not None and pod.status.allocated_resources is None else names


def _controller(obj: JSONObject) -> str:
    """The kind of the one owner with `controller: true` (metav1.GetControllerOf)."""
    metadata = obj.get("metadata")
    owners = metadata.get("ownerReferences") if isinstance(metadata, dict) else None
    for owner in owners if isinstance(owners, list) else ():
        kind = owner.get("kind") if isinstance(owner, dict) and owner.get("controller") is True else None
        if isinstance(kind, str):
            return kind[:_MAX_KIND]
    return ""


def container_id(text: str) -> str:
    """The runtime's id in a status' "containerd://ID"; "" where it has none yet or is something else."""
    match = _CONTAINER_ID.fullmatch(text)
    return match[1] if match else ""


def _accepted(pod: Pod) -> Pod:
    """The pod with its allocated sizes (KEP-1287), as far as its status tells them, and with its QoS class.

    A resource whose allocated request differs from the spec's waits for its resize: then the limit in force counts. Otherwise
    the spec's sizes are the allocated ones.
    """
    statuses = _statuses(pod)
    containers = tuple(_accepted_container(pod, each, statuses.get(each.name)) for each in pod.containers)
    return replace(
        pod,
        containers=containers,
        resources=_accepted_pod_level(pod),
        annotations={key: text for key, text in pod.annotations.items() if key != _LAST_APPLIED},
        status=PodStatus(qos_class=pod.status.qos_class),
    )


def _statuses(pod: Pod) -> Mapping[str, ContainerStatus]:
    return {each.name: each for each in pod.status.container_statuses if each.listed is not StatusList.EPHEMERAL}


def _condition(pod: Pod, kind: str) -> PodCondition | None:
    return next((each for each in pod.status.conditions if each.type == kind and each.status != "False"), None)


def _accepted_container(pod: Pod, container: Container, status: ContainerStatus | None) -> Container:
    if status is None or status.allocated_resources is None:
        return container
    if _has_finished(container, status) and _condition(pod, RESIZE_PENDING) is None:
        return container
    limits = status.resources.limits if status.resources is not None else None
    return replace(container, resources=_allocated(pod, container.resources, status.allocated_resources, limits, {}))


def _has_finished(container: Container, status: ContainerStatus) -> bool:
    """The kubelet stops updating the status of a finished init container once the runtime has removed it."""
    return container.kind is ContainerKind.INIT and status.state is ContainerState.TERMINATED


def _accepted_pod_level(pod: Pod) -> ResourceRequirements | None:
    if pod.resources is None or pod.status.allocated_resources is None:
        return pod.resources
    limits = pod.status.resources.limits if pod.status.resources is not None else None
    return _allocated(pod, pod.resources, _without_overhead(pod, pod.status.allocated_resources), limits, pod.overhead)


def _without_overhead(pod: Pod, allocated: ResourceList) -> ResourceList:
    """The pod-level `allocatedResources` without `.spec.overhead`, which the kubelet adds (kubelet_pods.go)."""
    return {
        name: amount - pod.overhead[name] if name in pod.overhead and amount >= pod.overhead[name] else amount
        for name, amount in allocated.items()
    }


def _allocated(
    pod: Pod, spec: ResourceRequirements, allocated: ResourceList, reported: ResourceList | None, overhead: ResourceList
) -> ResourceRequirements:
    """The allocated sizes of a container or of the pod level. A status has no allocated limits, so these are inferred.

    reported: the actual limits; None if the status has none.
    overhead: what the actual limits may include.
    """
    pending = _condition(pod, RESIZE_PENDING) is not None
    addable = (CPU, MEMORY) if pending else ()  # if the status lacks one of these, the waiting resize adds it
    waiting = {name for name, amount in spec.requests.items() if allocated.get(name, amount) != amount}
    if not waiting and not pending:
        return spec
    requests = {
        name: allocated[name] if name in waiting else amount
        for name, amount in spec.requests.items()
        if name in allocated or name not in addable
    }
    if pod.status.qos_class == QOSClass.GUARANTEED and spec.requests == spec.limits:
        return ResourceRequirements(requests, requests)
    if reported is None:
        return ResourceRequirements(requests, spec.limits)
    if pending and (not waiting or _condition(pod, _RESIZE_IN_PROGRESS) is None):
        waiting = set(spec.limits)
    actual = _reported(spec.limits, reported, limit_reads_as, overhead)
    limits = {
        name: max(actual[name], requests.get(name, ZERO)) if name in waiting else amount
        for name, amount in spec.limits.items()
        if name in reported or name not in addable
    }
    return ResourceRequirements(requests, limits)


def _resize(pod: Pod, allocated: Pod) -> Resize:
    """The sizes beside the allocated ones, and how far the resize is, as the kubelet's status says."""
    pending, progress = _condition(pod, RESIZE_PENDING), _condition(pod, _RESIZE_IN_PROGRESS)
    desired = replace(allocated, containers=pod.containers, resources=pod.resources)
    actual = _actual(pod, allocated)
    waits = _sizes(desired) != _sizes(allocated) or (pending is not None and bool(_without_sizes(pod)))
    moves = progress is not None or _sizes(actual) != _sizes(allocated)
    error = progress.message if progress is not None and progress.reason == "Error" else ""
    state = ResizeState.NONE
    if waits:
        state = _PENDING_STATES.get(pending.reason if pending is not None else "", ResizeState.PENDING)
    elif moves:
        state = ResizeState.ERROR if error else ResizeState.IN_PROGRESS
    return Resize(
        state=state,
        message=pending.message if waits and pending is not None else "",
        desired=desired if waits else None,
        actual=actual if moves else None,
        error=error,
    )


def _sizes(pod: Pod) -> object:
    return [(container.name, container.resources) for container in pod.containers], pod.resources


def _actual(pod: Pod, allocated: Pod) -> Pod:
    """The pod with the sizes that the runtime reports; where it reports none, the allocated ones."""
    statuses = _statuses(pod)
    containers = tuple(_actual_container(each, statuses.get(each.name)) for each in allocated.containers)
    own, reported = allocated.resources, pod.status.resources
    # These values come from the pod's cgroup, which pinfold writes too: without the condition they are no sign of a resize.
    if own is not None and reported is not None and _condition(pod, _RESIZE_IN_PROGRESS) is not None:
        own = _actual_sizes(own, ResourceRequirements(reported.requests, reported.limits or {}), pod.overhead)
    return replace(allocated, containers=containers, resources=own)


def _actual_container(container: Container, status: ContainerStatus | None) -> Container:
    if status is None or status.resources is None or _has_finished(container, status):
        return container
    return replace(container, resources=_actual_sizes(container.resources, status.resources, {}))


def _actual_sizes(
    allocated: ResourceRequirements, reported: ResourceRequirements, overhead: ResourceList
) -> ResourceRequirements:
    return ResourceRequirements(
        _reported(allocated.requests, reported.requests, request_reads_as, overhead),
        _reported(allocated.limits, reported.limits, limit_reads_as, overhead),
    )


def _reported(
    expected: ResourceList,
    reported: ResourceList,
    reads_as: Callable[[str, Quantity, Quantity], bool],
    overhead: ResourceList,
) -> dict[str, Quantity]:
    """The reported amounts without overhead; the expected ones where the only difference is rounding."""
    found = dict(expected)
    for name, amount in expected.items():
        seen, extra = reported.get(name, amount), overhead.get(name, ZERO)
        if seen != amount and not reads_as(name, amount, seen) and not reads_as(name, amount + extra, seen):
            found[name] = seen - extra if seen > extra else seen
    return found

"""Decodes this node's pods from a kubelet or API server: their resources, container IDs and lifecycle state.

On a Kubernetes node, a pod is already admitted and has three sets of resources (KEP-1287). The spec has the desired
ones, `allocatedResources` has those that the kubelet accepted, and the status's `resources` has the actual ones.
The pod's conditions report the progress of a resize.
"""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

from pinfold.model.pod import (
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
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.resource_claims import ClaimReference
from pinfold.model.state import Resize, ResizeState
from pinfold.pods.formats.pods import JSONObject, decode_pod
from pinfold.pods.formats.read_back import limit_matches_after_rounding, request_matches_after_rounding
from pinfold.pods.formats.resource_claims import decode_claim_references
from pinfold.policies.pods.requests import RESIZE_PENDING, subtract_overhead
from pinfold.support.parsing.fields import FieldError

MIRROR = "kubernetes.io/config.mirror"  # on a mirror pod: the kubelet's UID for the static pod
_CONFIG_HASH = re.compile(r"[0-9a-f]{32}", re.ASCII)
_LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"  # a copy of the manifest; unused
_MAX_KIND = 63
_MAX_NAME = 253
_RESIZE_IN_PROGRESS = "PodResizeInProgress"
_PENDING_STATES = frozendict(Deferred=ResizeState.DEFERRED, Infeasible=ResizeState.INFEASIBLE)
_CONTAINER_ID = re.compile(r"[a-z0-9+.-]+://([0-9a-f]{64})", re.ASCII)


@dataclass(frozen=True, slots=True)
class NodePod:
    """A pod that is bound to this node."""

    pod: Pod  # with its allocated resources; its status has only the QoS class
    terminal: bool = False  # phase Succeeded or Failed
    # the last running container in start order, according to the status; "" if none is running
    running: str = ""
    instances: Mapping[str, str] = frozendict()  # container id -> name
    controller: str = ""  # the kind of its controlling owner; "" if it has none
    controller_name: str = ""
    # the desired and actual resources, if they differ from the allocated ones
    resize: Resize = field(default_factory=Resize)
    phase: str = ""  # status.phase
    # Containers whose status has no allocated resources while a resize is pending; "" stands for the pod level. For
    # these, `pod` contains the desired resources.
    unconfirmed: tuple[str, ...] = ()
    restartable: tuple[str, ...] = ()  # containers that the kubelet restarts regardless of their exit code
    running_containers: tuple[tuple[str, str], ...] = ()  # (name, ID); the ID is "" if its format is unknown
    claims: tuple[ClaimReference, ...] = ()
    is_finishing: bool = False  # its app containers have exited permanently; the terminal phase follows
    finished_init_containers: tuple[tuple[str, str], ...] = ()  # (name, ID) of those that are no sidecars
    awaits_restart: bool = False  # a container still has its old size, and its `resizePolicy` restarts it
    applied_generation: int | None = None  # `metadata.generation`, if the status shows that the kubelet has applied it


def uid_on_node(object_uid: str, annotations: Mapping[str, str]) -> str:
    """Return the kubelet's UID for a Pod object, which differs for a mirror pod."""
    mirrored = annotations.get(MIRROR, "")
    return mirrored if _CONFIG_HASH.fullmatch(mirrored) else object_uid


def decode_node_pod(obj: JSONObject) -> NodePod:
    """Decode a core/v1 Pod with its status. Raises PodError if it is invalid."""
    pod = _mark_claimed_cpu(decode_pod(obj), obj)
    uid = uid_on_node(pod.uid, pod.annotations)
    statuses = pod.status.container_statuses
    running_containers = list_running_containers(pod)
    running = dict(running_containers)
    allocated = _pod_with_allocated_resources(pod if uid == pod.uid else replace(pod, uid=uid))
    restartable = _find_restartable_containers(obj, pod)
    controller, controller_name = get_controller(obj)
    resize = _decode_resize(pod, allocated)
    is_applied = resize.state is ResizeState.NONE and not _is_status_outdated(pod)
    return NodePod(
        allocated,
        terminal=pod.terminal,
        running=next((each.name for each in reversed(pod.containers) if each.name in running), ""),
        instances={found: each.name for each in statuses if (found := container_id(each.container_id))},
        controller=controller,
        controller_name=controller_name,
        resize=resize,
        phase=pod.status.phase,
        unconfirmed=_containers_without_allocated_resources(pod)
        if _find_active_condition(pod, RESIZE_PENDING) or _is_status_outdated(pod)
        else (),
        restartable=restartable,
        running_containers=running_containers,
        claims=_decode_claims(obj),
        is_finishing=_is_finishing(pod, restartable),
        finished_init_containers=tuple(
            (status.name, container_id(status.container_id))
            for status in statuses
            if status.listed is StatusList.INIT
            and status.state is ContainerState.TERMINATED
            and status.name not in restartable
        ),
        awaits_restart=resize.actual is not None and _awaits_restart(obj, allocated, resize.actual, running),
        applied_generation=pod.generation if is_applied else None,
    )


def list_running_containers(pod: Pod) -> tuple[tuple[str, str], ...]:
    """Return the name and the ID of each container that the pod's status shows as running."""
    running = (each for each in pod.status.container_statuses if each.state is ContainerState.RUNNING)
    return tuple((each.name, container_id(each.container_id)) for each in running)


def find_resize(pod: Pod) -> Resize:
    """Return the resize that the status of a pod from `decode_pod` shows."""
    return _decode_resize(pod, _pod_with_allocated_resources(pod))


def without_details(finished: NodePod) -> NodePod:
    """Return a finished pod with only what identifies it. It holds nothing, and a node can have thousands of them."""
    pod = finished.pod
    static = {key: text for key, text in pod.annotations.items() if key.startswith("kubernetes.io/config.")}
    small = Pod(
        pod.uid,
        pod.name,
        pod.namespace,
        annotations=static,
        creation_timestamp=pod.creation_timestamp,
        deletion_timestamp=pod.deletion_timestamp,
    )
    return NodePod(small, terminal=True, instances=finished.instances, phase=finished.phase)


def _decode_claims(obj: JSONObject) -> tuple[ClaimReference, ...]:
    """Return the pod's resource claims. Invalid ones count as unknown, because they must not keep it from being pinned."""
    try:
        return decode_claim_references(obj)
    except FieldError:
        return (ClaimReference(""),)


def _mark_claimed_cpu(pod: Pod, obj: JSONObject) -> Pod:
    """Return the pod with the fact `has_claimed_cpu` if a claim in its status may add to its CPU limits."""
    status = obj.get("status")
    for key in ("nodeAllocatableResourceClaimStatuses", "additionalNodeAllocatableResources"):  # 1.37, and 1.38
        claims = status.get(key) if isinstance(status, dict) else None
        if isinstance(claims, list) and any(map(_may_provide_cpu, claims)):
            return replace(pod, facts=replace(pod.facts, has_claimed_cpu=True))
    return pod


def _may_provide_cpu(claim: object) -> bool:
    """Return whether a claim's status lists CPU, or lists no resource in the form of Kubernetes 1.37 (the API is alpha)."""
    names = []
    for key in ("mapping", "overhead"):
        amounts = claim.get(key) if isinstance(claim, dict) else None
        if isinstance(amounts, list):
            names += [amount.get("name") for amount in amounts if isinstance(amount, dict)]
    return CPU in names or not names


def _is_finishing(pod: Pod, restartable: tuple[str, ...]) -> bool:
    """Return whether every app container has exited, and the kubelet will not restart it."""
    statuses = _index_container_statuses(pod)
    return all(
        each.name not in restartable
        and (status := statuses.get(each.name)) is not None
        and status.state is ContainerState.TERMINATED
        and (pod.restart_policy == "Never" or not status.exit_code)
        for each in pod.containers
        if each.kind is ContainerKind.APP
    )


def _find_restartable_containers(obj: JSONObject, pod: Pod) -> tuple[str, ...]:
    """Return the names of the sidecars, and of the app containers whose restart policy is Always.

    A container's own restart policy (KEP-5307) overrides the pod's policy.
    """
    own = {each.get("name"): each.get("restartPolicy") for each in _list_objects(obj.get("spec"), "containers")}
    return tuple(
        each.name
        for each in pod.containers
        if each.kind is ContainerKind.SIDECAR
        or (each.kind is ContainerKind.APP and (own.get(each.name) or pod.restart_policy or "Always") == "Always")
    )


def _awaits_restart(obj: JSONObject, allocated: Pod, actual: Pod, running: Collection[str]) -> bool:
    """Return whether the kubelet applies the allocated size by restarting one of these running containers."""
    policies = _list_restarting_resources(obj)
    for new, old in zip(allocated.containers, actual.containers, strict=True):
        for resource in (CPU, MEMORY):
            has_changed = new.resources.limits.get(resource) != old.resources.limits.get(resource)
            if has_changed and new.name in running and (new.name, resource) in policies:
                return True
    return False


def _list_restarting_resources(obj: JSONObject) -> list[tuple[object, object]]:
    """Return the container and the resource of each `resizePolicy` that is RestartContainer."""
    spec = obj.get("spec")
    found = []
    for container in (*_list_objects(spec, "initContainers"), *_list_objects(spec, "containers")):
        found += [
            (container.get("name"), policy.get("resourceName"))
            for policy in _list_objects(container, "resizePolicy")
            if policy.get("restartPolicy") == "RestartContainer"
        ]
    return found


def _list_objects(parent: object, key: str) -> list[JSONObject]:
    """Return the objects in a list that `decode_pod` may not have validated."""
    listed = parent.get(key) if isinstance(parent, dict) else None
    return [each for each in listed if isinstance(each, dict)] if isinstance(listed, list) else []


def _is_status_outdated(pod: Pod) -> bool:
    """Return whether the pod's status is stale: `observedGeneration` is behind `generation`."""
    return 0 < pod.status.observed_generation < pod.generation


def _containers_without_allocated_resources(pod: Pod) -> tuple[str, ...]:
    """Return the names of the containers whose status has no `allocatedResources`, such as those not created yet.

    The result includes "" if the pod has pod-level resources and their `allocatedResources` is missing too.
    """
    reported = {
        name for name, status in _index_container_statuses(pod).items() if status.allocated_resources is not None
    }
    names = tuple(each.name for each in pod.containers if each.name not in reported)
    return (*names, "") if pod.resources is not None and pod.status.allocated_resources is None else names


def get_controller(obj: JSONObject) -> tuple[str, str]:
    """Return the kind and the name of the owner with `controller: true` (metav1.GetControllerOf); "" if there is none."""
    metadata = obj.get("metadata")
    owners = metadata.get("ownerReferences") if isinstance(metadata, dict) else None
    for owner in owners if isinstance(owners, list) else ():
        kind = owner.get("kind") if isinstance(owner, dict) and owner.get("controller") is True else None
        if isinstance(kind, str):
            return kind[:_MAX_KIND], str(owner.get("name", ""))[:_MAX_NAME]
    return "", ""


def container_id(text: str) -> str:
    """Return the ID from a container status's "containerd://ID", or "" if it is unset or has another format."""
    match = _CONTAINER_ID.fullmatch(text)
    return match[1] if match else ""


def _pod_with_allocated_resources(pod: Pod) -> Pod:
    """Return a copy of the pod whose spec has the resources that the kubelet allocated (KEP-1287).

    Normally the allocated resources equal the spec. During a pending resize, they are inferred from the allocated
    requests and the actual limits in the pod's status. The copy's status contains only the QoS class.
    """
    statuses = _index_container_statuses(pod)
    containers = tuple(
        _container_with_allocated_resources(pod, each, statuses.get(each.name)) for each in pod.containers
    )
    return replace(
        pod,
        containers=containers,
        resources=_get_allocated_pod_level_resources(pod),
        annotations={key: text for key, text in pod.annotations.items() if key != _LAST_APPLIED},
        status=PodStatus(qos_class=pod.status.qos_class),
    )


def _index_container_statuses(pod: Pod) -> Mapping[str, ContainerStatus]:
    return {each.name: each for each in pod.status.container_statuses if each.listed is not StatusList.EPHEMERAL}


def _find_active_condition(pod: Pod, condition_type: str) -> PodCondition | None:
    return next(
        (each for each in pod.status.conditions if each.type == condition_type and each.status != "False"), None
    )


def _container_with_allocated_resources(pod: Pod, container: Container, status: ContainerStatus | None) -> Container:
    if status is None or status.allocated_resources is None:
        return container
    if _is_completed_init_container(container, status) and _find_active_condition(pod, RESIZE_PENDING) is None:
        return container
    limits = status.resources.limits if status.resources is not None else None
    allocated = _infer_allocated_resources(pod, container.resources, status.allocated_resources, limits, {})
    return container if allocated is container.resources else replace(container, resources=allocated)


def _is_completed_init_container(container: Container, status: ContainerStatus) -> bool:
    """Return whether this is a completed init container.

    The resources in such a container's status may be stale, because the kubelet stops updating them once the container
    is removed.
    """
    return container.kind is ContainerKind.INIT and status.state is ContainerState.TERMINATED


def _get_allocated_pod_level_resources(pod: Pod) -> ResourceRequirements | None:
    if pod.resources is None or pod.status.allocated_resources is None:
        return pod.resources
    limits = pod.status.resources.limits if pod.status.resources is not None else None
    return _infer_allocated_resources(
        pod, pod.resources, subtract_overhead(pod, pod.status.allocated_resources), limits, pod.overhead
    )


def _infer_allocated_resources(
    pod: Pod,
    spec: ResourceRequirements,
    allocated_requests: ResourceList,
    actual_limits: ResourceList | None,
    overhead: ResourceList,
) -> ResourceRequirements:
    """Return the allocated requests and limits of a container or pod.

    The pod status reports only the allocated requests, so the limits are inferred.

    actual_limits: the actual limits, or None if the status has none.
    overhead: the pod overhead that the actual limits may include.
    """
    pending = _find_active_condition(pod, RESIZE_PENDING) is not None
    # a resource that is missing from the status is being added by the pending resize
    addable = (CPU, MEMORY) if pending else ()
    waiting = {name for name, amount in spec.requests.items() if allocated_requests.get(name, amount) != amount}
    if not waiting and not pending:
        return spec
    requests = {
        name: allocated_requests[name] if name in waiting else amount
        for name, amount in spec.requests.items()
        if name in allocated_requests or name not in addable
    }
    if pod.status.qos_class == QOSClass.GUARANTEED and spec.requests == spec.limits:
        return ResourceRequirements(requests, requests)
    if actual_limits is None:
        return ResourceRequirements(requests, spec.limits)
    if pending and (not waiting or _find_active_condition(pod, _RESIZE_IN_PROGRESS) is None):
        waiting = set(spec.limits)
    actual = _normalize_reported_amounts(spec.limits, actual_limits, limit_matches_after_rounding, overhead)
    limits = {
        name: max(actual[name], requests.get(name, ZERO)) if name in waiting else amount
        for name, amount in spec.limits.items()
        if name in actual_limits or name not in addable
    }
    return ResourceRequirements(requests, limits)


def _decode_resize(pod: Pod, allocated_pod: Pod) -> Resize:
    """Return the pod's resize state with its desired and actual resources, according to the kubelet's status."""
    pending, progress = _find_active_condition(pod, RESIZE_PENDING), _find_active_condition(pod, _RESIZE_IN_PROGRESS)
    desired = _with_resources(allocated_pod, pod.containers, pod.resources)
    actual = _pod_with_actual_resources(pod, allocated_pod)
    waits = desired is not allocated_pod or (pending is not None and bool(_containers_without_allocated_resources(pod)))
    moves = progress is not None or actual is not allocated_pod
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


def _with_resources(pod: Pod, containers: tuple[Container, ...], resources: ResourceRequirements | None) -> Pod:
    """Return the pod with other resources; the same object if they are equal."""
    is_equal = (containers, resources) == (pod.containers, pod.resources)
    return pod if is_equal else replace(pod, containers=containers, resources=resources)


def _pod_with_actual_resources(pod: Pod, allocated_pod: Pod) -> Pod:
    """Return the pod with its actual resources, as the runtime reports them.

    If the runtime reports none, the allocated resources are used instead.
    """
    statuses = _index_container_statuses(pod)
    containers = tuple(
        _container_with_actual_resources(each, statuses.get(each.name)) for each in allocated_pod.containers
    )
    own, reported = allocated_pod.resources, pod.status.resources
    # These values come from the pod's cgroup, which pinfold also writes. They indicate a resize only if the resize
    # condition is set.
    if own is not None and reported is not None and _find_active_condition(pod, _RESIZE_IN_PROGRESS) is not None:
        own = _normalize_actual_resources(
            own, ResourceRequirements(reported.requests, reported.limits or {}), pod.overhead
        )
    return _with_resources(allocated_pod, containers, own)


def _container_with_actual_resources(container: Container, status: ContainerStatus | None) -> Container:
    if status is None or status.resources is None or _is_completed_init_container(container, status):
        return container
    return replace(container, resources=_normalize_actual_resources(container.resources, status.resources, {}))


def _normalize_actual_resources(
    allocated: ResourceRequirements, reported: ResourceRequirements, overhead: ResourceList
) -> ResourceRequirements:
    return ResourceRequirements(
        _normalize_reported_amounts(allocated.requests, reported.requests, request_matches_after_rounding, overhead),
        _normalize_reported_amounts(allocated.limits, reported.limits, limit_matches_after_rounding, overhead),
    )


def _normalize_reported_amounts(
    expected: ResourceList,
    reported: ResourceList,
    matches_after_rounding: Callable[[str, Quantity, Quantity], bool],
    overhead: ResourceList,
) -> dict[str, Quantity]:
    """Return the resource amounts from a pod's status, minus the pod overhead.

    If a reported amount differs from the expected one only by rounding, the expected amount is returned.
    """
    found = dict(expected)
    for name, amount in expected.items():
        seen, extra = reported.get(name, amount), overhead.get(name, ZERO)
        if (
            seen != amount
            and not matches_after_rounding(name, amount, seen)
            and not matches_after_rounding(name, amount + extra, seen)
        ):
            found[name] = seen - extra if seen > extra else seen
    return found

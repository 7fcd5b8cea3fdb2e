"""Determines from Pod objects alone whether their running containers are pinned at the sizes in their specs.

A status annotation outlives what it describes: it still says `Pinned` after a resize, a restart or a reboot, until an agent
has acted. So it counts only for the generation of the spec, and the container IDs, that it names.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import inf

from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.pod import MEMORY, ContainerKind, Pod
from pinfold.model.state import ResizeState
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import ContainerPinning, PodPinning, decode_pod_status
from pinfold.pods.formats.node_pods import find_resize, list_running_containers
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.requests import RESIZE_PENDING
from pinfold.support.parsing.fields import FieldError
lazy from pinfold.explain.rules.sharing_reasons import find_sharing_reasons, main_sharing_reason
lazy from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests

_GATES = FeatureGates(pod_level_resources=True, pod_level_resource_managers=True)  # the most that a node can pin
# Kubernetes 1.33 does not say to which patch `Infeasible` refers. A kubelet answers a patch within a second.
KUBELET_ANSWER_SECONDS = 3.0


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a pod is not known to be pinned."""

    reason: str
    patience_seconds: float = inf  # how long waiting can help, unless the reason changes


FINISHED = Obstacle("the pod has finished", 0)


def find_obstacle(pod: Pod, *, needs_cpus: bool, may_be_replaced: bool = False) -> Obstacle | None:
    """Return None if the agent has verified the running containers at the size in the pod's spec.

    needs_cpus: whether the pod must have exclusive CPUs; otherwise, it must have pinned memory.
    may_be_replaced: whether a selector has chosen the pod. It matches a replacement too, so a terminating pod is waited out.
    """
    if pod.terminal:
        return FINISHED
    if pod.terminating:
        return Obstacle("the pod is terminating", inf if may_be_replaced else 0)
    requests = exclusive_requests(pod, _GATES)
    return (
        _check_requests(pod, requests, needs_cpus=needs_cpus)
        or _check_kubelet(pod)
        or _check_agent(pod, requests, needs_cpus=needs_cpus)
    )


def _list_lasting_containers(pod: Pod) -> set[str]:
    return {container.name for container in pod.containers if container.kind is not ContainerKind.INIT}


def _check_requests(pod: Pod, requests: ExclusiveRequests, *, needs_cpus: bool) -> Obstacle | None:
    lasting = _list_lasting_containers(pod)
    if needs_cpus and not requests.pod_cpus and lasting.isdisjoint(requests.cpus):
        reason = main_sharing_reason(pod, find_sharing_reasons(pod)) or "only an init container has whole CPUs"
        return Obstacle(f"the pod requests no exclusive CPUs: {reason}", 0)
    if not needs_cpus and not requests.pod_memory and lasting.isdisjoint(requests.memory):
        return Obstacle(f"the pod requests no pinned memory: QoS class {requests.qos}", 0)
    return None


def _check_kubelet(pod: Pod) -> Obstacle | None:
    """Return an obstacle unless the status is about the pod's spec, and shows that the spec is applied."""
    resize = find_resize(pod)
    conditions = {condition.type: condition for condition in pod.status.conditions}
    if 0 < pod.status.observed_generation < pod.generation:
        return Obstacle("the kubelet has not reported on the last change of the pod")
    if resize.state is ResizeState.INFEASIBLE:
        is_current = conditions[RESIZE_PENDING].observed_generation >= max(pod.generation, 1)
        return Obstacle(f"the resize is Infeasible: {resize.message}", 0 if is_current else KUBELET_ANSWER_SECONDS)
    if resize.state is not ResizeState.NONE:
        details = filter(None, (resize.state, resize.message, resize.error))
        return Obstacle(f"the kubelet has not applied the resize: {': '.join(details)}")
    # For a node that does not answer, as in a reboot, the node controller clears only `Ready`.
    ready, containers_ready = conditions.get("Ready"), conditions.get("ContainersReady")
    is_cleared = ready is not None and ready.status == "False" and ready.reason != "ReadinessGatesNotReady"
    if is_cleared and containers_ready is not None and containers_ready.status == "True":
        return Obstacle("the pod's node is not ready, so the pod's status may be outdated")
    return None


def _check_agent(pod: Pod, requests: ExclusiveRequests, *, needs_cpus: bool) -> Obstacle | None:
    """Return an obstacle unless the annotation is about the pod's spec and its running containers, and shows them pinned."""
    text = pod.annotations.get(STATUS_ANNOTATION)
    try:
        pinning = decode_pod_status(text, pod.uid) if text else None
    except FieldError as error:
        return Obstacle(f"annotation {STATUS_ANNOTATION}: {error}")
    if pinning is None:
        return Obstacle("no agent has reported the pod")
    lasting, running_ids = _list_lasting_containers(pod), dict(list_running_containers(pod))
    containers = [container for container in pinning.containers if container.name in lasting]
    stopped = _describe_stopped_container(containers, running_ids)
    if pinning.state is PodState.PENDING:  # not the pod's phase, which is Running after a crash
        return Obstacle(stopped or "the agent has not verified a running container of the pod")
    # Such a pod lacks only CPUs, which its node does not pin.
    has_only_memory = pinning.state is PodState.NOT_PINNED and pinning.verified is not None and not needs_cpus
    if pinning.state is not PodState.PINNED and not has_only_memory:
        return Obstacle(f"the pod is {pinning.state}: {pinning.reason}")
    if difference := next(_compare_sizes(requests, pinning, containers), ""):
        return Obstacle(f"the agent has not reported the new size: {difference}")
    if not any(container.cpus if needs_cpus else container.memory_nodes for container in containers):
        return Obstacle(f"the pod has no {'exclusive CPUs' if needs_cpus else 'pinned memory'} on its node")
    if pinning.verified is None:
        return Obstacle("the agent has not verified the pod's present spec; is it running, and as new as this plugin?")
    if pinning.verified.generation != pod.generation:
        return Obstacle("the agent has not verified the pod since its last change")
    reason = stopped or describe_unverified_start(pinning, running_ids)
    return Obstacle(reason) if reason else None


def _describe_stopped_container(containers: list[ContainerPinning], running_ids: Mapping[str, str]) -> str:
    """Name a container that has an allocation and is not running; "" if there is none."""
    for container in containers:
        if container.name not in running_ids and (container.cpus or container.memory_nodes):
            return f"container {container.name} is not running"
    return ""


def describe_unverified_start(pinning: PodPinning, running_ids: Mapping[str, str]) -> str:
    """Name a container that has started since the agent verified the pod; "" if there is none, or the agent does not say.

    A shared container counts too: until the agent has seen it, it may run on the exclusive CPUs of its pod.
    """
    for name in (container.name for container in pinning.containers if container.name in running_ids):
        if pinning.verified is not None and pinning.verified.container_ids.get(name) != running_ids[name]:
            return f"the agent has not verified container {name} since its last start"
    return ""


def _compare_sizes(
    requests: ExclusiveRequests, pinning: PodPinning, containers: list[ContainerPinning]
) -> Iterator[str]:
    if pinning.is_pod_level:
        if pinning.cpus and len(pinning.cpus) != requests.pod_cpus:
            yield f"the pod has CPUs {pinning.cpus}"
        if pinning.memory_nodes and pinning.memory_bytes != (requests.pod_memory or {}).get(MEMORY):
            yield f"the pod has {pinning.memory_bytes} bytes of pinned memory"
    for container in containers:
        name = container.name
        is_in_pod_shared_pool = pinning.is_pod_level and name not in requests.cpus
        needs_own_cpus = pinning.state is PodState.PINNED and not is_in_pod_shared_pool
        if needs_own_cpus and len(container.cpus) != requests.cpus.get(name, 0):
            yield f"container {name} has {f'CPUs {container.cpus}' if container.cpus else 'no exclusive CPUs'}"
        has_own_memory = bool(container.memory_nodes) and name in requests.memory
        if has_own_memory and container.memory_bytes != requests.memory[name].get(MEMORY):
            yield f"container {name} has {container.memory_bytes} bytes of pinned memory"

"""Determines from a Pod object alone whether the size in its spec is pinned.

Only the agent's statement about that size counts. After a resize, the status annotation says `Pinned` for the previous size
until the agent has acted, so the amounts are compared.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from agent.fleet.status import ContainerPinning, PodPinning, PodState, decode_pod_status
from agent.formats.parsing.fields import FieldError
from agent.formats.workloads.node_pods import decode_node_pod
from agent.formats.workloads.pods import JSONObject
from agent.model.occupancy import STATUS_ANNOTATION
from agent.model.pod import MEMORY, ContainerKind, Pod
from agent.policy.admission.sharing import find_sharing_reasons, main_sharing_reason
from agent.policy.cgroups.verification import EnforcementStatus
from agent.policy.eligibility import ExclusiveRequests, exclusive_requests
from agent.policy.feature_gates import FeatureGates

_GATES = FeatureGates(pod_level_resources=True, pod_level_resource_managers=True)  # the most that a node can pin


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a pod's size is not known to be pinned."""

    reason: str
    is_final: bool = False  # whether waiting cannot help


def find_obstacle(document: JSONObject, *, needs_cpus: bool) -> Obstacle | None:
    """Return None if the kubelet has applied the size in the pod's spec, and the agent has pinned it. Raises PodError.

    needs_cpus: whether the pod must have exclusive CPUs; otherwise, it must have pinned memory.
    """
    found = decode_node_pod(document)
    pod = found.resize.desired or found.pod
    requests = exclusive_requests(pod, _GATES)
    if found.terminal or pod.terminating:
        return Obstacle("the pod has finished, or is terminating", is_final=True)
    lasting = {container.name for container in pod.containers if container.kind is not ContainerKind.INIT}
    if needs_cpus and not requests.pod_cpus and lasting.isdisjoint(requests.cpus):
        reason = main_sharing_reason(pod, find_sharing_reasons(pod)) or "only an init container has whole CPUs"
        return Obstacle(f"the pod requests no exclusive CPUs: {reason}", is_final=True)
    if found.resize.desired is not None or found.resize.actual is not None:
        details = filter(None, (found.resize.state, found.resize.message, found.resize.error))
        return Obstacle(f"the kubelet has not applied the resize: {': '.join(details)}")
    pinning = _read_status(pod)
    if pinning is None:
        return Obstacle("no agent has reported the pod")
    if pinning.state is not PodState.PINNED:
        return Obstacle(f"the pod is {pinning.state}: {pinning.reason}")
    containers = [container for container in pinning.containers if container.name in lasting]
    if difference := next(_compare_sizes(requests, pinning, containers), ""):
        return Obstacle(f"the agent has not reported the new size: {difference}")
    if not any(container.cpus if needs_cpus else container.memory_nodes for container in containers):
        return Obstacle(f"the pod has no {'exclusive CPUs' if needs_cpus else 'pinned memory'} on its node")
    return None


def _read_status(pod: Pod) -> PodPinning | None:
    try:
        return decode_pod_status(pod.annotations.get(STATUS_ANNOTATION, ""), pod.uid)
    except FieldError:
        return None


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
        if len(container.cpus) != requests.cpus.get(name, 0) and not is_in_pod_shared_pool:
            yield f"container {name} has {f'CPUs {container.cpus}' if container.cpus else 'no exclusive CPUs'}"
        has_own_memory = bool(container.memory_nodes) and name in requests.memory
        if has_own_memory and container.memory_bytes != requests.memory[name].get(MEMORY):
            yield f"container {name} has {container.memory_bytes} bytes of pinned memory"
        if (container.cpus or container.memory_nodes) and container.enforcement != EnforcementStatus.APPLIED:
            yield f"container {name} is not running"

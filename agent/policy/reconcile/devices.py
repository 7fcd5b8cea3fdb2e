"""Tracks kubelet-allocated devices: pods that are waiting for devices, and NUMA misalignment of devices and CPUs.

The kubelet allocates devices, and pinfold never moves a pod because of them. A new pod waits briefly in the shared
pool until its devices are known. If they become known too late, any NUMA misalignment is reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from agent.model.cpuset import NodeMask, format_list
from agent.model.machine import Machine
from agent.model.pod import Container, ContainerKind, Pod
from agent.model.podresources import DeviceNodes, NodeDevices
from agent.model.state import Grants, PodProblem, PodRecord, State, nodes_of
from agent.policy.admission.eligibility import exclusive_requests_in_scope
from agent.policy.managers import Managers

DEVICES_AWAITED = "DevicesAwaited"  # the unplaced reason while the kubelet has not reported the pod's devices
DEVICES_ELSEWHERE = "DevicesElsewhere"
_NATIVE_PREFIX = "kubernetes.io/"  # the domain of native resources; devices use their vendor's domain


def awaited(managers: Managers, record: PodRecord, devices: NodeDevices, now_seconds: float) -> tuple[str, ...]:
    """Return the device resources that the kubelet must still report before the pod's CPUs and memory are allocated.

    Returns an empty tuple once the wait has timed out.
    """
    waited = now_seconds - record.admitted_seconds
    late = not 0 <= waited < devices.wait_seconds  # the wait also ends if the clock was set back
    if late or not devices.answering or not managers.aligned or not asks_for_a_place(managers, record.pod):
        return ()
    reported = devices.pods.get(record.pod.uid, {})
    missing = {
        resource
        for container in record.pod.containers
        for resource in _requested_device_resources(container)
        if _node_may_have_resource(devices, record.pod.uid, resource)
        and resource not in reported.get(container.name, {})
    }
    return tuple(sorted(missing))


def _node_may_have_resource(devices: NodeDevices, uid: str, resource: str) -> bool:
    """Return whether the node might provide this device resource.

    If the kubelet's last device report predates the pod, the result is True, because a device plugin may have
    registered since then.
    """
    if devices.allocatable is None or resource in devices.allocatable:
        return True
    return devices.asked is not None and uid not in devices.asked


def awaiting(resources: tuple[str, ...]) -> PodProblem:
    """Return the PodProblem for a pod that is unplaced until the kubelet reports its devices."""
    return PodProblem(DEVICES_AWAITED, f"waiting for the kubelet to report the pod's devices: {', '.join(resources)}")


def is_awaiting(mark: PodProblem | None) -> bool:
    """Return whether a pod is unplaced only because it is waiting for the kubelet to report its devices."""
    return mark is not None and mark.reason == DEVICES_AWAITED


def asks_for_a_place(managers: Managers, pod: Pod) -> bool:
    """Return whether this pod requests exclusive CPUs or pinned memory."""
    asked = exclusive_requests_in_scope(managers, pod)
    cpus = managers.cpu is not None and bool(asked.cpus or asked.pod_cpus)
    return cpus or (managers.memory is not None and bool(asked.memory or asked.pod_memory))


def _requested_device_resources(container: Container) -> Iterator[str]:
    """Yield the names of the extended resources that a container requests.

    Nothing is yielded for a non-sidecar init container, because the PodResources API does not list those.
    """
    if container.kind is ContainerKind.INIT:
        return
    for resource, amount in container.resources.limits.items():
        if "/" in resource and not resource.startswith(_NATIVE_PREFIX) and amount.number > 0:
            yield resource


def misaligned(managers: Managers, state: State, devices: NodeDevices) -> Mapping[str, PodProblem]:
    """Describe the devices that are not NUMA-aligned with their container's exclusive CPUs, by pod UID.

    If a container has no exclusive CPUs, its devices are compared with its pinned memory instead.
    """
    if not managers.aligned:
        return {}
    found: dict[str, PodProblem] = {}
    for uid, containers in devices.pods.items():
        record = state.pods.get(uid)
        if record is None or record.unplaced is not None:
            continue
        sentences = [
            text
            for name, held in sorted(containers.items())
            for text in _describe_misaligned_devices(managers.machine, state.grants, uid, name, held)
        ]
        if sentences:
            found[uid] = PodProblem(DEVICES_ELSEWHERE, "; ".join(sentences))
    return found


def _describe_misaligned_devices(
    machine: Machine, grants: Grants, uid: str, container: str, device_nodes: DeviceNodes
) -> Iterator[str]:
    what, nodes = _allocated_numa_nodes(machine, grants, uid, container)
    if not nodes:
        return
    for resource, masks in sorted(device_nodes.items()):
        far = [mask for mask in masks if mask & machine.numa_mask and not mask & nodes]
        if far:
            where = " and ".join(format_list(mask) for mask in sorted(set(far)))
            yield (
                f"container {container} has {len(far)} {resource} on NUMA node {where}, "
                f"but is allocated {what} on NUMA node {format_list(nodes)}"
            )


def _allocated_numa_nodes(machine: Machine, grants: Grants, uid: str, container: str) -> tuple[str, NodeMask]:
    """Return the NUMA nodes of a container's allocation, as (resource label, node mask).

    The nodes are those of its exclusive CPUs (label "CPUs") or, if it has none, of its pinned memory (label "memory").
    If the container has no allocation of its own, the pod-level allocation is used.
    """
    cpus = grants.cpu.entries.get(uid, {}).get(container) or grants.cpu.pod_entries.get(uid)
    if cpus:
        return "CPUs", sum(1 << node for node, mask in machine.topology.numa_masks.items() if mask & cpus.mask)
    blocks = grants.memory.entries.get(uid, {}).get(container) or grants.memory.pod_entries.get(uid, ())
    return "memory", nodes_of(blocks)

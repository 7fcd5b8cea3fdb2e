"""Admits a pod beside its claimed devices if it fits there, and otherwise as close to them as the topology policy allows.

The scheduler chooses such devices without knowing where CPUs are free, so they never keep a pod from getting its allocation.
Each attempt is an ordinary admission with other `PodDevices`.

Under a strict policy, a pod is admitted beside its devices only if all its containers fit beside theirs. A device from a
device plugin takes precedence over a claimed one. Aligned pods use other NUMA nodes than they would without their claims,
which can change which later pod finds no room.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from pinfold.model.devices import NodeDevices, PodDevices, UnpinnedCPUs
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.resource_claims import NO_CLAIMS, is_driver_name
from pinfold.policies.allocation.locality import find_gpu_nodes
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.unpinned_gpus import with_own_containers
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.devices import merge_container_devices, numa_nodes_of_devices
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.devices.assigned import (
    describe_misalignment,
    devices_for_admission,
    is_beside_devices,
    with_claimed_devices,
    with_local_devices,
    with_unpinned_cpus,
)
from pinfold.reconcile.devices.claimed import group_by_container

type Admit = Callable[[PodDevices | None], AdmissionResult]
_STAND_IN = "room-for-claims"  # an imaginary device, which steers a container that has no devices


def find_claim_hints(managers: Managers, pod: Pod, devices: NodeDevices) -> PodDevices | None:
    """Return the devices with which to try a pod first; None if none of its claimed devices has a NUMA node."""
    if not group_by_container(pod, devices.claims.get(pod.uid, NO_CLAIMS)):
        return None
    return with_claimed_devices(pod, devices, once=managers.effective_scope is TopologyScope.POD)


def list_device_choices(
    managers: Managers, pod: Pod, devices: NodeDevices, unpinned: UnpinnedCPUs | None = None
) -> list[PodDevices | None]:
    """Return the devices beside which to try an admitted pod in turn: with its claimed ones, if any, and then without."""
    from_plugins = devices_for_admission(pod, devices) if managers.aligned else None
    with_claims = find_claim_hints(managers, pod, devices)
    choices = [from_plugins]
    if with_claims is not None:
        choices = [with_claims, from_plugins and with_claimed_nodes(managers, pod, devices, from_plugins)]
    unpinned = with_own_containers(managers, pod, with_claimed_devices(pod, devices).containers, unpinned or {})
    return [with_unpinned_cpus(choice, unpinned) for choice in choices]


def admit_beside_claims(
    managers: Managers, pod: Pod, devices: NodeDevices, admit: Admit, unpinned: Mapping[int, int] | None = None
) -> AdmissionResult | None:
    """Return the admission of a pod beside all of its devices; None if it has no claimed ones, or does not fit there.

    Under `best-effort`, a pod that fits there only in part gets that part, as with the devices of a device plugin.

    unpinned: see `PodDevices.unpinned`.
    """
    if (hints := find_claim_hints(managers, pod, devices)) is None:
        return None
    from_plugins = devices.of(pod.uid) or PodDevices()
    local = [item for item in with_claimed_devices(pod, devices).containers.items() if numa_nodes_of_devices(item[1])]
    in_part = None
    for attempt in _list_attempts(managers, pod, replace(hints, unpinned=unpinned or {})):
        verdict = admit(attempt)
        if not verdict.has_room:
            continue
        if not verdict.admitted:
            return verdict
        is_beside_plugins = not describe_misalignment(managers, verdict.grants, pod.uid, from_plugins)
        if is_beside_plugins and all(is_beside_devices(managers, verdict.grants, pod.uid, *item) for item in local):
            return replace(verdict, devices=attempt)
        has_gpus = any(find_gpu_nodes(managers.machine, held) for _, held in local)
        if in_part is None and (is_beside_plugins or has_gpus):
            in_part = replace(verdict, devices=attempt)
    return in_part if managers.follows_devices and not managers.topology.name.is_strict else None


def with_claimed_nodes(managers: Managers, pod: Pod, devices: NodeDevices, own: PodDevices) -> PodDevices:
    """Return the input for `admit_without_claims`, with which the NUMA nodes nearest to the claimed devices win a tie."""
    claimed = merge_container_devices(group_by_container(pod, devices.claims.get(pod.uid, NO_CLAIMS)).values())
    return replace(own, claimed_nodes=find_gpu_nodes(managers.machine, claimed) or numa_nodes_of_devices(claimed))


def _list_attempts(managers: Managers, pod: Pod, hints: PodDevices) -> Iterator[PodDevices]:
    """Yield the pod's devices, and then the same with its other containers steered to or away from their NUMA nodes.

    In scope container, those may otherwise take the room beside the devices. An init container also draws the next
    containers to its own NUMA node, because they reuse its CPUs and memory.
    """
    yield hints
    nodes = {
        container.name: numa_nodes_of_devices(hints.containers.get(container.name, {})) for container in pod.containers
    }
    others = [container for container in pod.containers if not nodes[container.name]]
    if not others or managers.effective_scope is TopologyScope.POD:
        return
    near = next(filter(None, nodes.values()), 0)
    far = managers.machine.numa_mask & ~near
    tried = []
    for init_nodes, other_nodes in ((near, near), (near, far), (far, far), (far, near)):
        steered = {}
        for container in others:
            steered[container.name] = {
                _STAND_IN: (init_nodes if container.kind is ContainerKind.INIT else other_nodes,)
            }
        if steered not in tried:
            tried.append(steered)
            yield replace(hints, containers={**hints.containers, **steered})


def admit_without_claims(pod: Pod, devices: PodDevices | None, admit: Admit) -> AdmissionResult:
    """Admit a pod with the devices of device plugins. Without any, it leaves room beside devices, unless it then does not fit."""
    verdict = admit(devices)
    if not verdict.has_room and devices is not None and not devices.containers:
        for attempt in _list_weaker_steering(pod, devices):
            if (other := admit(attempt)).has_room:
                return replace(other, devices=attempt)
    return replace(verdict, devices=devices)


def _list_weaker_steering(pod: Pod, devices: PodDevices) -> Iterator[PodDevices | None]:
    """Yield the node's devices without the claimable ones, and then none at all, which results in the kubelet's order.

    The NUMA node to which one container is steered can be the only one on which the next container fits.
    """
    from_plugins = {name: masks for name, masks in devices.allocatable.items() if not is_driver_name(name)}
    plain = with_local_devices({}, from_plugins)
    if len(from_plugins) < len(devices.allocatable):
        yield plain
    if plain is not None and len(pod.containers) > 1:
        yield None

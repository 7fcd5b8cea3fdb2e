"""Finds the devices of a pod's resource claims (DRA), and their NUMA nodes. `devices` turns them into topology hints.

A device counts for the containers that name its claim. If no container names a claim, as is usual for a NIC, the devices count
for all sidecars and app containers.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from pinfold.model.cpuset import NodeMask
from pinfold.model.device_counts import CountedDevices
from pinfold.model.devices import DeviceNodes
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.resource_claims import (
    AllocatedDevice,
    ClaimedDevice,
    ClaimReference,
    DeviceID,
    PodClaims,
    ResourceSlice,
)

type ClaimResult = tuple[AllocatedDevice, ...] | str  # a claim's devices, or why they are unknown


@dataclass(frozen=True, slots=True)
class ClaimableDevices:
    """The devices in a node's ResourceSlices."""

    numa_nodes: Mapping[DeviceID, int | None] = frozendict()
    by_driver: DeviceNodes = frozendict()  # only devices with a NUMA node
    pools: frozenset[str] = frozenset()  # the pools whose devices must be in `numa_nodes`
    error: str = ""  # why devices may be missing from any pool


def index_slices(slices: Collection[ResourceSlice], numa_nodes: Collection[int], node_name: str) -> ClaimableDevices:
    """Locate the devices of a node's slices. A pool's older generations only supply devices that the newest one lacks.

    numa_nodes: the NUMA nodes that have CPUs. Any other, such as that of a GPU's own memory, counts as none.
    """
    ordered = sorted(slices, key=lambda part: part.generation)
    newest = {(part.driver, part.pool): part.generation for part in ordered}
    located: dict[DeviceID, int | None] = {}
    counts: dict[str, Counter[NodeMask]] = {}
    for part in ordered:
        for name, location in part.devices.items():
            node = next((node for node in location.numa_ids if node in numa_nodes), None)
            located[DeviceID(part.driver, part.pool, name)] = node
            if node is not None and part.generation == newest[part.driver, part.pool]:
                counts.setdefault(part.driver, Counter())[1 << node] += 1
    by_driver = {driver: CountedDevices(counts[driver]) for driver in sorted(counts)}
    # Drivers name a local pool after the node. A starting kubelet deletes their slices.
    return ClaimableDevices(located, by_driver, frozenset({node_name, *(part.pool for part in slices)}))


def resolve_claims(
    references: Sequence[ClaimReference], results: Mapping[str, ClaimResult], claimable: ClaimableDevices
) -> PodClaims:
    """Return a pod's devices. A device of another pool, such as one on the network, has no NUMA node.

    results: by the name of the claim; one that has not been read yet is missing.
    """
    users: dict[DeviceID, set[str]] = {}
    unknown = []
    for reference in references:
        if not reference.claim:
            unknown.append("the pod's status does not name all of its ResourceClaims")
        elif isinstance(result := results.get(reference.claim, "the API server has not responded"), str):
            unknown.append(result)
        else:
            for request, device in result:
                containers = users.setdefault(device, set())
                if reference.container and reference.request in ("", request, request.partition("/")[0]):
                    containers.add(reference.container)
    devices = []
    for device, containers in users.items():
        if device in claimable.numa_nodes or not (claimable.error or device.pool in claimable.pools):
            node = claimable.numa_nodes.get(device)
            devices.append(ClaimedDevice(device.driver, device.name, node, tuple(sorted(containers))))
        else:
            unknown.append(claimable.error or f"no ResourceSlice of this node lists {device.driver}/{device.name}")
    resources = frozenset(reference.resource for reference in references if reference.resource)
    return PodClaims(tuple(devices), resources, unknown[0] if unknown else "")


def group_by_container(pod: Pod, claims: PodClaims, *, once: bool = False) -> dict[str, DeviceNodes]:
    """Return the claimed devices that have a NUMA node, by container and driver.

    If no container names any of them, as is usual for a network interface, they belong to all sidecars and app containers.

    once: list a shared device only for its first container, so that the pod's total is right.
    """
    local = [device for device in claims.devices if device.numa_node is not None]
    owners: tuple[str, ...] = ()
    if not any(device.containers for device in local):
        owners = tuple(container.name for container in pod.containers if container.kind is not ContainerKind.INIT)
    masks: dict[str, dict[str, list[NodeMask]]] = {}
    for device in local:
        assert device.numa_node is not None
        for name in (device.containers or owners)[: 1 if once else None]:
            masks.setdefault(name, {}).setdefault(device.driver, []).append(1 << device.numa_node)
    return {name: {driver: tuple(sorted(own)) for driver, own in held.items()} for name, held in masks.items()}

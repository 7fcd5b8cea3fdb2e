"""The device hint provider: topology hints for the devices that a kubelet has already allocated to a pod.

The kubelet allocates devices before pinfold allocates CPUs, so these are the hints that its device manager regenerates
for a container that already has its devices. A set of NUMA nodes is a hint if every allocated device is local to one
of them. A hint is preferred if it has the fewest nodes that could provide the requested number of devices, counting
both free and allocated ones.
Source: kubelet cm/devicemanager/topology_hints.go, GetTopologyHints and generateDeviceTopologyHints.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from math import comb

from pinfold.model.cpuset import NodeMask, format_list, node_ids, node_mask, union_of
from pinfold.model.device_counts import CountedDevices, combine_devices, count_by_nodes, count_on_nodes
from pinfold.model.devices import DeviceNodes, PodDevices
from pinfold.policies.topologymanager.hints import CapacityHints, ProviderHints, Requirement, ResourceHints

_MAX_MASKS = 20_000  # the search limit for devices that are local to several nodes; real machines need dozens


@dataclass(frozen=True, slots=True)
class DeviceHints:
    """The topology hints for a pod's devices."""

    containers: Mapping[str, ProviderHints] = frozendict()  # container -> hints for its devices
    pod: ProviderHints = None  # hints for all devices together, for scope pod
    order: tuple[int, ...] = ()  # the NUMA nodes by preference, for a pod without devices; empty for ascending IDs
    # the input of these hints, for `pinfold.policies.allocation.locality`; None to allocate by the hints alone
    source: PodDevices | None = field(default=None, compare=False)


NO_HINTS = DeviceHints()


def device_hints(nodes: NodeMask, devices: PodDevices | None, *, last: NodeMask = 0) -> DeviceHints:
    """Return the topology hints for a pod's devices.

    nodes: the NUMA nodes of the machine.
    devices: the devices allocated to the pod; None if they are unknown, which results in no NUMA preference.
    last: the NUMA nodes that lack CPUs or memory. A pod without devices is not steered to them.
    """
    if devices is None:
        return NO_HINTS
    if not devices.containers:
        order = _order_away_from_devices(nodes, devices.allocatable, last)
        return DeviceHints(order=order, source=devices if order else None)
    containers = {
        name: hints
        for name, held in devices.containers.items()
        if (hints := _hints_by_device_resource(nodes, held, devices.allocatable)) is not None
    }
    return DeviceHints(
        containers,
        _hints_by_device_resource(nodes, merge_container_devices(devices.containers.values()), devices.allocatable),
        source=devices,
    )


def _order_away_from_devices(nodes: NodeMask, allocatable: DeviceNodes, last: NodeMask) -> tuple[int, ...]:
    """Return the NUMA nodes in the order in which pods without devices fill them; () if no device prefers a node.

    Nodes without devices come first, then the highest ID, because the kubelet assigns devices from the lowest ID upward.
    The nodes in `last` follow all others, in the same order.
    """
    local = union_of(
        mask & nodes for masks in allocatable.values() for mask in count_by_nodes(masks) if mask & nodes != nodes
    )
    if not local:
        return ()
    return tuple(sorted(node_ids(nodes), key=lambda node: (last >> node & 1, local >> node & 1, -node)))


def free_device_hints(
    nodes: NodeMask,
    free_devices: Sequence[NodeMask],
    all_devices: Sequence[NodeMask],
    count: int,
    reusable: Sequence[NodeMask] = (),
) -> ResourceHints:
    """Return the kubelet's hints for `count` devices of one resource that it has not assigned yet.

    reusable: those of the free devices that the pod's init containers have. A hint must include them all.
    """
    every = restrict_to_nodes(all_devices, nodes)
    if not any(every.counts):
        return None
    size, exact = _min_numa_node_count(nodes, every, count)
    amounts = {node: count_on_nodes(free_devices, 1 << node) for node in node_ids(nodes)}
    reused = [Requirement(dict.fromkeys(node_ids(mask), 1), 1) for mask in count_by_nodes(reusable) if mask]
    return CapacityHints(nodes, (Requirement(amounts, count), *reused), size, exact=exact)


def describe_devices(resource: str, masks: Sequence[NodeMask]) -> str:
    """Describe NUMA-local devices of one resource, as in "2 example.com/gpu on NUMA node 0 and 1"."""
    return f"{len(masks)} {resource} on NUMA node {' and '.join(map(format_list, sorted(count_by_nodes(masks))))}"


def numa_nodes_of_devices(device_nodes: DeviceNodes) -> NodeMask:
    """Return the NUMA nodes that have any of these devices."""
    return union_of(*count_by_nodes(masks) for masks in device_nodes.values())


def merge_container_devices(containers: Iterable[DeviceNodes]) -> DeviceNodes:
    """Return the devices of several containers together."""
    total: dict[str, CountedDevices] = {}
    for held in containers:
        for resource, masks in held.items():
            total[resource] = combine_devices((total.get(resource, ()), masks))
    return total


def _hints_by_device_resource(
    nodes: NodeMask, allocated_devices: DeviceNodes, allocatable: DeviceNodes
) -> ProviderHints:
    by_resource = {
        resource: _hints_for_device_resource(nodes, masks, allocatable.get(resource, ()))
        for resource, masks in allocated_devices.items()
    }
    return by_resource if any(hints is not None for hints in by_resource.values()) else None


def _hints_for_device_resource(
    nodes: NodeMask, allocated_devices: Sequence[NodeMask], all_devices: Sequence[NodeMask]
) -> ResourceHints:
    """Return the hints for one device resource; None (no preference) if a device has no NUMA affinity.

    The kubelet would treat such a request as unsatisfiable. pinfold accepts it, because the device is already allocated.
    """
    near = restrict_to_nodes(allocated_devices, nodes)
    if not near or not all(near.counts):
        return None
    every = restrict_to_nodes(all_devices, nodes)
    size, exact = _min_numa_node_count(nodes, every if len(every) >= len(near) else near, len(near))
    needs = tuple(Requirement(dict.fromkeys(node_ids(mask), 1), 1) for mask in near.counts)
    return CapacityHints(nodes, needs, size, exact=exact)


def _min_numa_node_count(nodes: NodeMask, all_devices: CountedDevices, device_count: int) -> tuple[int, bool]:
    """Return the minimum number of NUMA nodes that together have `device_count` devices, and whether that number is exact.

    An inexact number is a lower bound.
    """
    per_node = {node: count_on_nodes(all_devices, 1 << node) for node in node_ids(nodes)}
    total = size = 0
    # exact if no device is local to two nodes, otherwise a lower bound
    for amount in sorted(per_node.values(), reverse=True):
        if total >= device_count:
            break
        total, size = total + amount, size + 1
    if all(mask.bit_count() <= 1 for mask in all_devices.counts):
        return size, True
    everywhere = nodes.bit_count()
    visited = 0
    while size < everywhere:
        visited += comb(everywhere, size)
        if visited > _MAX_MASKS:
            return size, False
        if any(
            count_on_nodes(all_devices, node_mask(some)) >= device_count for some in combinations(node_ids(nodes), size)
        ):
            return size, True
        size += 1
    return everywhere, True


def restrict_to_nodes(devices: Sequence[NodeMask], nodes: NodeMask) -> CountedDevices:
    """Return the devices with their masks limited to these NUMA nodes."""
    return combine_devices(CountedDevices({mask & nodes: count}) for mask, count in count_by_nodes(devices).items())

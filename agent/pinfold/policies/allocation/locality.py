"""Finds the NUMA nodes on which the CPUs and memory of a pod with devices belong.

The kubelet merges hints first, and then chooses devices within the result. pinfold's devices are already fixed, so a merged hint
that is not preferred says nothing about them: it has the lowest IDs.
"""

from collections.abc import Sequence

from pinfold.model.accelerators import is_accelerator, select_accelerators
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, node_mask, union, union_of
from pinfold.model.device_counts import CountedDevices, combine_devices, count_by_nodes, select_devices
from pinfold.model.devices import DeviceNodes, PodDevices
from pinfold.model.state import NUMANodeState
from pinfold.policies.cpumanager.division import Division
from pinfold.policies.cpumanager.node_choice import Anchors
from pinfold.policies.cpumanager.static import cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.placement import best_memory_hint
from pinfold.policies.memorymanager.static import MachineState, Request, Reusable
from pinfold.policies.topologymanager.devices import merge_container_devices, numa_nodes_of_devices, restrict_to_nodes
from pinfold.policies.topologymanager.distances import numa_distances
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.policies.topologymanager.providers import memory_family
from pinfold.topology.machine import Machine


def find_followed_devices(managers: Managers, devices: PodDevices | None, container: str) -> DeviceNodes:
    """Return the devices that a container, or the pod (""), follows. In scope pod, one without any follows the pod's."""
    if devices is None or not managers.follows_devices:
        return {}
    nodes = managers.machine.numa_mask
    own = devices.containers.get(container, {})
    if not container or (managers.effective_scope is TopologyScope.POD and not numa_nodes_of_devices(own) & nodes):
        own = merge_container_devices(devices.containers.values())
    return {name: masks for name, masks in own.items() if _prefers_a_node(masks, nodes)}


def _prefers_a_node(masks: Sequence[NodeMask], nodes: NodeMask) -> bool:
    return any(mask & nodes not in (0, nodes) for mask in count_by_nodes(masks))


def find_gpu_nodes(machine: Machine, devices: DeviceNodes) -> NodeMask:
    """Return the NUMA nodes of the accelerators among these devices."""
    return union_of(select_accelerators(devices).counts) & machine.numa_mask


def rank_numa_nodes(machine: Machine, devices: DeviceNodes) -> dict[int, tuple[int, ...]]:
    """Return a key for each NUMA node, best first: those of the GPUs, those of the other devices, and then the nearest."""
    beside = numa_nodes_of_devices(devices) & machine.numa_mask
    ranks: dict[int, tuple[int, ...]] = {}
    for node, (lacks_cpus, *nearness) in rank_around(machine, find_gpu_nodes(machine, devices) or beside).items():
        ranks[node] = (lacks_cpus, not beside >> node & 1, *nearness)
    return dict(sorted(ranks.items(), key=lambda item: item[1]))


def rank_around(machine: Machine, center: NodeMask) -> dict[int, tuple[int, ...]]:
    """Return a key for each NUMA node: whether it lacks CPUs, its distance from `center`, and whether it is in another socket."""
    topology, center = machine.topology, center & machine.numa_mask
    center_cpus = union_of(topology.numa_masks.get(node, 0) for node in node_ids(center))
    sockets = union_of(mask for mask in topology.socket_masks.values() if mask & center_cpus)
    distances = numa_distances(machine.numa_mask, machine.distances)
    ranks: dict[int, tuple[int, ...]] = {}
    for node in machine.numa_nodes if center else ():
        cpus = topology.numa_masks.get(node, 0)
        ranks[node] = (not cpus, distances.to_nearest(node, center), not cpus & sockets)
    return ranks


def find_division(managers: Managers, devices: PodDevices | None, container: str) -> Division | None:
    """Return where the CPUs of a container, or of the pod (""), belong; None if no device prefers a NUMA node."""
    manager = managers.cpu
    own = find_followed_devices(managers, devices, container)
    if manager is None or not own:
        return None
    weights = select_accelerators(own).counts
    if manager.options.distribute_across_numa and len(weights) < 2:  # the option spreads over NICs too
        spanning = [masks for masks in own.values() if len(count_by_nodes(masks)) > 1]
        weights = combine_devices([select_accelerators(own), *spanning]).counts
    gpus: dict[CPUSet, int] = {}
    for mask in sorted(weights, key=int.bit_count):
        if region := cpus_of_numa_nodes(manager, mask) - union(gpus):
            gpus[region] = weights[mask]
    others: dict[tuple[int, ...], CPUSet] = {}
    for node, rank in rank_numa_nodes(managers.machine, own).items():
        if cpus := cpus_of_numa_nodes(manager, 1 << node) - union(gpus):
            others[rank] = others.get(rank, CPUSet()) | cpus
    machine = managers.machine
    other_devices = combine_devices(masks for name, masks in own.items() if not is_accelerator(name))
    if not gpus:  # a GPU on a NUMA node without CPUs draws them to the nearest one
        other_devices = combine_devices((other_devices, CountedDevices(weights)))
    anchors = Anchors(
        numa_distances(machine.numa_mask, machine.distances),
        {numa_nodes_of(manager.topology, region) or 0: count for region, count in gpus.items()},
        select_devices(restrict_to_nodes(other_devices, machine.numa_mask), -1).counts,
    )
    return Division(anchors, gpus, tuple(others.values()))


def without_devices(machine: Machine) -> Division:
    """Return the division of a cpuset that no device draws anywhere."""
    return Division(Anchors(numa_distances(machine.numa_mask, machine.distances)))


def list_memory_groups(memory: MachineState, request: Request, reusable: Reusable) -> tuple[NodeMask, ...]:
    """Return the largest sets of NUMA nodes with room for the request: each existing group, and the nodes that are in none."""
    family = memory_family(memory, request, reusable) if request else None
    if family is None:
        return ()
    with_memory = node_mask(node for node, state in memory.items() if _has_allocatable_memory(state))
    groups = (*family.others, family.nodes) if family.is_open() else family.others
    return tuple(group & with_memory for group in groups)


def _has_allocatable_memory(state: NUMANodeState) -> bool:
    """Unlike for `Machine.nodes_with_memory`, a NUMA node whose whole memory is reserved has none."""
    return any(table.allocatable for table in state.memory.values())


def find_memory_group(managers: Managers, devices: PodDevices, nodes: NodeMask) -> NodeMask:
    """Return `nodes` with those of each divided container of the pod that overlaps them.

    A NUMA node serves only one group of nodes, so a sidecar's memory on one of them would keep that container off the others.
    """
    machine = managers.machine
    accepted = machine.numa_mask
    if managers.cpu is not None:
        accepted = numa_nodes_of(machine.topology, managers.cpu.allocatable) or 0
    for own in devices.containers.values():
        group = find_gpu_nodes(machine, own) & accepted
        if group & nodes and len(select_accelerators(own).counts) > 1:
            nodes |= group
    return nodes


def order_for_memory(machine: Machine, devices: DeviceNodes, cpus: CPUSet) -> list[int]:
    """Return the NUMA nodes that have memory, best first: beside the GPUs, beside most of the CPUs, and then the nearest."""
    ranks = rank_numa_nodes(machine, devices)
    gpu_nodes, cpu_nodes = find_gpu_nodes(machine, devices), numa_nodes_of(machine.topology, cpus)
    distances = numa_distances(machine.numa_mask, machine.distances)

    def rank(node: int) -> tuple[int, ...]:
        count = (cpus.mask & machine.topology.numa_masks.get(node, 0)).bit_count()
        distance = distances.to_nearest(node, cpu_nodes) if cpu_nodes else 0
        return not (count and gpu_nodes >> node & 1), -count, distance, *ranks.get(node, ())

    return sorted(node_ids(machine.nodes_with_memory), key=rank)


def choose_memory_nodes(
    memory: MachineState, request: Request, reusable: Reusable, wanted: NodeMask, order: Sequence[int]
) -> NodeMask:
    """Return as many of the wanted NUMA nodes as can form a group, and then others in `order` until the request fits; else 0."""
    chosen = fitting = 0
    for node in sorted(order, key=lambda node: not wanted >> node & 1):
        if chosen and chosen == fitting and not wanted >> node & 1:
            break
        hint = best_memory_hint(memory, request, reusable, containing=chosen | 1 << node)
        if hint is not None:
            chosen |= 1 << node
            fitting = hint.affinity or 0
    return fitting


def rank_by_devices(
    managers: Managers, devices: PodDevices, shared_pool: CPUSet, nodes: NodeMask, count: int
) -> tuple[int, int]:
    """Return a key for equally good NUMA nodes: their distance from claimed devices, and the CPUs that unpinned pods would lack.

    count: the CPUs that the pod takes from the shared pool.
    """
    machine = managers.machine
    distance = lacking = 0
    if claimed := devices.claimed_nodes & machine.numa_mask:
        distances = numa_distances(machine.numa_mask, machine.distances)
        distance = sum(distances.to_nearest(node, claimed) for node in node_ids(nodes))
    if (manager := managers.cpu) is not None:
        free = spare = 0
        for node in node_ids(nodes):
            size = len((shared_pool - manager.reserved) & cpus_of_numa_nodes(manager, 1 << node))
            free += size
            spare += max(size - devices.unpinned.get(node, 0), 0)
        lacking = min(count, free) - min(count, spare)
    return distance, lacking


def sort_by_devices(
    managers: Managers, choices: Sequence[Managers], devices: PodDevices | None, shared_pool: CPUSet, count: int
) -> list[Managers]:
    """Sort the results of `restrict_managers`, so that the L3 cache or NUMA node beside most of the pod's GPUs is first."""
    if devices is None or not managers.follows_devices or len(choices) < 2:
        return list(choices)
    own = find_followed_devices(managers, devices, "")
    ranks = rank_numa_nodes(managers.machine, own)
    gpus = select_accelerators(own).counts

    def rank(choice: Managers) -> tuple[int, tuple[int, ...], tuple[int, int]]:
        assert choice.cpu is not None
        nodes = numa_nodes_of(choice.cpu.topology, choice.cpu.allocatable) or 0
        local_gpus = sum(number for mask, number in gpus.items() if mask & nodes)
        nearest = min((ranks.get(node, ()) for node in node_ids(nodes)), default=())
        return -local_gpus, nearest, rank_by_devices(managers, devices, shared_pool, nodes, count)

    return sorted(choices, key=rank)

"""The Static memory manager policy: tracks each NUMA node's memory, and allocates and releases memory blocks.

placement.py chooses the NUMA nodes of a block. Pods with pod-level resources in scope pod are admitted in
`pinfold.policies.allocation.pod_level`.
Source: kubelet cm/memorymanager/policy_static.go; KEP-1769.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from pinfold.errors import BadInputError
from pinfold.model.cpuset import NodeMask, node_ids
from pinfold.model.pod import Container, ContainerKind, Pod, ResourceList, is_memory, most_at_once
from pinfold.model.state import Blocks, MemoryBlock, MemoryTable, NUMANodeState
from pinfold.policies.go_text import print_bytes, quote
from pinfold.topology.machine import Machine

type MachineState = Mapping[int, NUMANodeState]
type Request = Mapping[str, int]  # "memory" or "hugepages-<size>" -> bytes
type Reusable = Mapping[NodeMask, Mapping[str, int]]  # NUMA nodes -> resource -> bytes of finished init containers


class MemoryReservationError(BadInputError):
    """reservedMemory does not match the machine or the node's reservations."""


@dataclass(frozen=True, slots=True)
class MemoryManager:
    """The Static memory manager policy, configured for one machine."""

    machine: Machine
    system_reserved: Mapping[int, Request]  # NUMA id -> resource -> bytes reserved for the system


def reserve(machine: Machine, reserved: Mapping[int, Request], node_allocatable: Request) -> MemoryManager:
    """Create the Static policy with the configured memory reservation.

    reserved: the `reservedMemory` setting, in bytes by NUMA node and resource.
    node_allocatable: the sum of kubeReserved, systemReserved and evictionHard, in bytes by resource.

    Raises MemoryReservationError if `reserved` is invalid, or does not add up to `node_allocatable`.
    """
    totals: dict[str, int] = {}
    for node in sorted(reserved):
        if node not in machine.numa_nodes:
            known = ", ".join(map(str, machine.numa_nodes))
            raise MemoryReservationError(
                f"the reserved memory configuration references a NUMA node {node} that does not exist on this machine",
                hint=f"in reservedMemory, use only the NUMA nodes of this machine: {known}",
            )
        for resource, amount in reserved[node].items():
            totals[resource] = totals.get(resource, 0) + amount
    for resource in sorted({*totals, *filter(is_memory, node_allocatable)}):
        total, wanted = totals.get(resource, 0), node_allocatable.get(resource, 0)
        if total != wanted:
            raise MemoryReservationError(
                f"the total amount {quote(print_bytes(total))} of type {quote(resource)} is not equal to the value "
                f"{quote(print_bytes(wanted))} determined by Node Allocatable feature",
                hint=f"make the {resource} limits of reservedMemory add up to {print_bytes(wanted)} (kubeReserved + "
                "systemReserved + evictionHard)",
            )
    if totals.get("memory", 0) <= 0:
        raise MemoryReservationError(
            "[memorymanager] you should specify the system reserved memory",
            hint="set reservedMemory with a memory limit for at least one NUMA node",
        )
    return MemoryManager(machine, {node: dict(amounts) for node, amounts in reserved.items()})


def fresh_machine_state(manager: MemoryManager) -> dict[int, NUMANodeState]:
    """Return the initial memory state of each NUMA node, before any memory is allocated.

    Allocatable memory is the total minus the reservation and pre-allocated hugepages, but never below zero. In the
    kubelet, this unsigned subtraction wraps around if the reservation exceeds the NUMA node's memory.
    """
    state = {}
    for node in manager.machine.numa_nodes:
        amounts = manager.machine.numa_memory.get(node, {})
        reserved = manager.system_reserved.get(node, {})
        hugepages = manager.machine.hugepage_bytes(node)
        tables = {}
        for resource, total in amounts.items():
            held = reserved.get(resource, 0) + (hugepages if resource == "memory" else 0)
            allocatable = max(total - held, 0)
            tables[resource] = MemoryTable(total, reserved.get(resource, 0), allocatable, 0, allocatable)
        state[node] = NUMANodeState(0, 1 << node, tables)
    return state


def requested(resources: ResourceList) -> dict[str, int]:
    """Return the memory and hugepages in a resource list, in bytes. Zero requests are included in the result."""
    return {name: quantity.value() for name, quantity in resources.items() if is_memory(name)}


def container_request(container: Container) -> dict[str, int]:
    """Return a container's memory and hugepages requests, in bytes by resource."""
    return requested(container.resources.requests)


def pod_request(pod: Pod) -> dict[str, int]:
    """Return the peak memory requests of a pod's containers, in bytes by resource, counting sidecars as in KEP-753."""
    requests = [(container.kind, container_request(container)) for container in pod.containers]
    resources = dict.fromkeys(*request for _, request in requests)
    return {
        resource: most_at_once((kind, request.get(resource, 0)) for kind, request in requests) for resource in resources
    }


def charge(state: MachineState, nodes: NodeMask, resource: str, size: int) -> dict[int, NUMANodeState]:
    """Return the machine state with one memory allocation added, using up the NUMA nodes' free memory in node id order.

    Each node's assignment count increases by one, and the nodes are recorded as one NUMA group.
    """
    result = dict(state)
    for node in node_ids(nodes):
        old = result[node]
        tables = old.memory
        table = tables.get(resource)
        if table is not None:
            part = max(min(size, table.free), 0)
            size -= part
            tables = {**tables, resource: replace(table, reserved=table.reserved + part, free=table.free - part)}
        result[node] = NUMANodeState(old.assignments + 1, nodes, tables)
    return result


def release(state: MachineState, blocks: Iterable[MemoryBlock]) -> dict[int, NUMANodeState]:
    """Return the machine state with these memory blocks released.

    As in the kubelet, a block that spans several NUMA nodes is subtracted from their allocated bytes in node id order.
    """
    result = dict(state)
    for block in blocks:
        size = block.size
        for node in node_ids(block.nodes):
            if node not in result:  # the NUMA node no longer exists
                continue
            old = result[node]
            tables = old.memory
            table = tables.get(block.type)
            if table is not None and (part := min(size, table.reserved)):
                size -= part
                kept = table.reserved - part  # can exceed what is allocatable if the machine has lost memory
                free = max(table.allocatable - kept, 0)
                tables = {**tables, block.type: replace(table, reserved=kept, free=free)}
            assignments = max(old.assignments - 1, 0)
            result[node] = NUMANodeState(assignments, old.cells if assignments else 1 << node, tables)
    return result


def blocks_on(nodes: NodeMask, amounts: Request) -> Blocks:
    """Create one memory block on these NUMA nodes for each resource in `amounts`, sorted by resource name."""
    return tuple(MemoryBlock(resource, amounts[resource], nodes) for resource in sorted(amounts))


def place(
    state: MachineState, request: Request, nodes: NodeMask, reusable: Reusable
) -> tuple[Blocks, dict[int, NUMANodeState]]:
    """Allocate a container's memory on these NUMA nodes, and return the blocks and the resulting machine state.

    Memory reused from init containers is not counted twice.
    """
    blocks = blocks_on(nodes, request)
    result = dict(state)
    spare = reusable.get(nodes, {})
    for block in blocks:
        result = charge(result, nodes, block.type, max(block.size - spare.get(block.type, 0), 0))
    return blocks, result


def reusable_after(kind: ContainerKind, reusable: Reusable, blocks: Blocks) -> dict[NodeMask, dict[str, int]]:
    """Return the init container memory that later containers can reuse, after a container has been allocated `blocks`.

    An init container adds its blocks to the reusable memory; other containers consume it.
    """
    result = {nodes: dict(amounts) for nodes, amounts in reusable.items()}
    for block in blocks:
        spare = result.setdefault(block.nodes, {})
        if kind is ContainerKind.INIT:
            spare[block.type] = max(spare.get(block.type, 0), block.size)
        else:
            spare[block.type] = max(spare.get(block.type, 0) - block.size, 0)
    return result


def shrink_init_blocks(
    containers: tuple[Container, ...], entries: Mapping[str, Blocks], container: Container, blocks: Blocks
) -> dict[str, Blocks]:
    """Subtract the memory that `container` reuses from the blocks of earlier init containers, stopping at zero.

    This keeps the sum of the pod's blocks equal to the memory that the machine state records for the pod.
    Only blocks of the same type on the same NUMA nodes are reused.
    """
    result = dict(entries)
    for block in blocks:
        left = block.size
        for earlier in containers:
            if earlier.name == container.name or earlier.kind is ContainerKind.APP or left == 0:
                break  # init containers come first
            if earlier.kind is not ContainerKind.INIT or earlier.name not in result:
                continue
            shrunk = []
            for held in result[earlier.name]:
                if held.type == block.type and held.nodes == block.nodes:
                    part = min(held.size, left)
                    left -= part
                    held = replace(held, size=held.size - part)
                shrunk.append(held)
            result[earlier.name] = tuple(shrunk)
    return result


def finished_before(containers: tuple[Container, ...], name: str) -> frozenset[str]:
    """Return the regular init containers that precede container `name`. They terminate before it starts."""
    finished = []
    for container in containers:
        if container.name == name:
            break
        if container.kind is ContainerKind.INIT:
            finished.append(container.name)
    return frozenset(finished)

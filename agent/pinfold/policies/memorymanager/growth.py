"""Resizes a memory allocation, on its current NUMA nodes if possible and on additional nodes otherwise.

A decrease returns to the nodes of the initial allocation if it can. Everything else follows the admission
rules for free memory, node groups and hint extension (kubelet cm/memorymanager/policy_static.go).

A container with a NIC grows from 8 to 36 CPUs, and its memory follows them onto a second NUMA node. Back at 8 CPUs, the
memory returns to its first node. It stays on both if the container started on both, if its remaining CPUs are on the second
node, or if another pod has joined the group. Without devices, memory gets a further node only if it needs the room.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import chain

from pinfold.model.cpuset import NodeMask, bits, node_mask
from pinfold.model.state import Blocks, NUMANodeState, nodes_of
from pinfold.policies.memorymanager.placement import best_memory_hint, has_free
from pinfold.policies.memorymanager.static import MachineState, Request, place, release
from pinfold.policies.rejection import MemoryAllocationError
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ProviderHints, ResourceHints
from pinfold.policies.topologymanager.providers import breaks_groups, memory_family


def replace_blocks(
    machine: MachineState, request: Request, held: NodeMask, floor: NodeMask, affinity: Hint | None
) -> tuple[Blocks, dict[int, NUMANodeState]]:
    """Allocate memory at a container's new size, and return the memory blocks and the updated per-NUMA-node memory state.

    NUMA nodes that no longer exist are ignored.

    machine: the memory state of each NUMA node, without the container's current allocation.
    held: the NUMA nodes of the current allocation.
    floor: the NUMA nodes of the initial allocation. A decreased request moves back to these nodes if it fits there.
    affinity: the merged topology hint for an increase; None for a decrease.

    Raises MemoryAllocationError if the request does not fit.
    """
    here = node_mask(machine)
    held, floor = held & here, floor & here
    wider = affinity.affinity if affinity is not None and affinity.affinity else 0
    candidates = (held | wider,) if affinity is not None else (floor, held)
    if affinity is not None and _can_allocate_on_nodes(machine, request, held):
        candidates = (held,)
    for nodes in candidates:
        if nodes and _can_allocate_on_nodes(machine, request, nodes):
            return place(machine, request, nodes, {})
    extended = best_memory_hint(machine, request, {}, containing=candidates[-1])
    if extended is None:
        raise MemoryAllocationError("[memorymanager] failed to find NUMA nodes to extend the current topology hint")
    if affinity is not None and affinity.preferred and not extended.preferred:
        raise MemoryAllocationError("[memorymanager] failed to find the extended preferred hint")
    # every hint has enough memory and is compatible with the existing NUMA node groups
    return place(machine, request, extended.affinity or 0, {})


def narrow_blocks(
    machine: MachineState, entries: Mapping[str, Blocks], homes: Mapping[str, NodeMask]
) -> tuple[dict[str, Blocks], MachineState]:
    """Move a pod's blocks to fewer NUMA nodes, and return the blocks and the machine state afterwards.

    A NUMA node serves only one group of nodes, so the blocks of a group move together, or stay.

    entries, homes: the blocks by container, and the NUMA nodes that each container needs.
    """
    result = dict(entries)
    for group in dict.fromkeys(map(nodes_of, entries.values())):
        members = {name: blocks for name, blocks in entries.items() if nodes_of(blocks) == group}
        if any(homes[name] == group for name in members):
            continue
        after = release(machine, tuple(chain(*members.values())))
        for name in members:
            request = bytes_of(entries, name)
            if not _can_allocate_on_nodes(after, request, homes[name]):
                break
            members[name], after = place(after, request, homes[name], {})
        else:
            result, machine = result | members, after
    return result, machine


def _can_allocate_on_nodes(machine: MachineState, request: Request, nodes: NodeMask) -> bool:
    return (
        has_free(machine, request, nodes)
        and not breaks_groups(machine, nodes)
        and not _is_member_of_multi_numa_group(machine, nodes)
    )


def _is_member_of_multi_numa_group(machine: MachineState, nodes: NodeMask) -> bool:
    """Return whether `nodes` is a single NUMA node that is already part of a multi-node memory allocation."""
    return nodes.bit_count() == 1 and any(
        machine[node].assignments > 0 and machine[node].cells.bit_count() > 1 for node in bits(nodes)
    )


def growth_hints(machine: MachineState, request: Request, held: NodeMask) -> ProviderHints:
    """Return the topology hints for a memory increase, by resource. Every hint includes the current NUMA nodes.

    If the increase does not fit, the hints of each resource are an empty tuple.

    machine: the memory state of each NUMA node, without the container's current allocation.
    held: the NUMA nodes of the current allocation.
    """
    family = memory_family(machine, request, {})
    hints: ResourceHints = () if family is None else containing(family, held)
    return dict.fromkeys(request, hints)


def staying_hints(machine: MachineState, request: Request, held: NodeMask) -> ProviderHints:
    """Return a memory hint for the container's current NUMA nodes, for a resize that increases only CPUs.

    The hint is preferred if the memory could not fit on fewer NUMA nodes. Returns None if the container has no pinned
    memory, because it was admitted with the memory manager disabled.
    """
    if not held:
        return None
    family = memory_family(machine, request, {})
    preferred = family is None or family.prefers(held)
    return dict.fromkeys(request, (Hint(held, preferred),))


def containing(family: CapacityHints, held: NodeMask) -> CapacityHints | tuple[Hint, ...]:
    """Filter a resource's topology hints to those that include all NUMA nodes in `held`."""
    others = tuple(mask for mask in family.others if not held & ~mask)
    narrowed = replace(family, required=family.required | held, others=others)
    return narrowed if others or narrowed.is_open() else ()


def bytes_of(entries: Mapping[str, Blocks], name: str) -> dict[str, int]:
    """Return a container's allocated bytes by resource."""
    held: dict[str, int] = {}
    for block in entries.get(name, ()):
        held[block.type] = held.get(block.type, 0) + block.size
    return held


def limit_request(request: Request, held: Blocks) -> dict[str, int]:
    """Return a request without its increases."""
    return {block.type: min(block.size, request.get(block.type, block.size)) for block in held}

"""Chooses the NUMA nodes for a container's memory, starting from the merged topology hint and adding nodes if needed.

Source: kubelet cm/memorymanager/policy_static.go, Allocate, getDefaultHint and extendTopologyManagerHint.
"""

from collections.abc import Mapping

from pinfold.model.cpuset import NodeMask, bits, node_ids, node_mask
from pinfold.model.state import Blocks, NUMANodeState
from pinfold.model.text.byte_sizes import format_exact_bytes
from pinfold.policies.memorymanager.static import MachineState, Request, Reusable, place
from pinfold.policies.rejection import MemoryAllocationError
from pinfold.policies.topologymanager.hints import Hint
from pinfold.policies.topologymanager.providers import breaks_groups, memory_family
from pinfold.policies.topologymanager.search import narrowest

# why free memory may still be unavailable (kubernetes/kubernetes#128708)
_GROUP_RULE = "a NUMA node cannot serve both single-node and multi-node allocations, or two different groups of nodes"


def allocate_memory(
    machine: MachineState, request: Request, affinity: Hint, reusable: Reusable
) -> tuple[Blocks, dict[int, NUMANodeState]]:
    """Allocate memory for one request, and return the memory blocks and the updated per-NUMA-node memory state.

    If the hint's NUMA nodes have too little free memory, the hint is extended to more nodes. A preferred hint must remain
    preferred when it is extended.

    affinity: the merged topology hint. If it has no NUMA nodes, the memory manager uses its own best hint.

    Raises MemoryAllocationError, with the kubelet's message, if the request does not fit.
    """
    check_page_sizes(machine, request)
    hint = affinity
    if hint.affinity is None:
        own = best_memory_hint(machine, request, reusable)
        if own is None:
            raise MemoryAllocationError(
                "[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available",
                hint=_describe_shortfall(machine, request),
            )
        if hint.preferred and not own.preferred:
            raise MemoryAllocationError("[memorymanager] failed to find the default preferred hint")
        hint = own
    if not has_free(machine, request, hint.affinity or 0):
        extended = best_memory_hint(machine, request, reusable, containing=hint.affinity or 0)
        if extended is None:
            raise MemoryAllocationError(
                "[memorymanager] failed to find NUMA nodes to extend the current topology hint",
                hint=_describe_shortfall(machine, request),
            )
        if hint.preferred and not extended.preferred:
            raise MemoryAllocationError("[memorymanager] failed to find the extended preferred hint")
        hint = extended
    nodes = hint.affinity or 0
    if breaks_groups(machine, nodes):
        raise MemoryAllocationError(
            "[memorymanager] preferred hint violates NUMA node allocation",
            hint=_GROUP_RULE,
        )
    return place(machine, request, nodes, reusable)


def check_page_sizes(machine: MachineState, request: Request) -> None:
    """Raise MemoryAllocationError if no NUMA node has the requested hugepage size (kubelet 1.36 crashes in this case)."""
    known = {*state.memory for state in machine.values()}
    for resource, size in sorted(request.items()):
        if size and resource not in known:
            raise MemoryAllocationError(
                f"[memorymanager] no NUMA node has {resource}",
                hint=f"request a resource that this machine has ({', '.join(sorted(known))}), "
                "or configure the hugepage size at boot",
            )


def best_memory_hint(
    machine: Mapping[int, NUMANodeState],
    request: Mapping[str, int],
    reusable: Mapping[NodeMask, Mapping[str, int]],
    *,
    containing: NodeMask = 0,
) -> Hint | None:
    """Return the memory manager's best topology hint for a request; None if no hint fits or nothing is requested.

    The best hint has the fewest NUMA nodes, so preferred hints win. Ties go to the lowest node ids.

    containing: the NUMA nodes that the hint must include, as in the kubelet's extendTopologyManagerHint. With 0, the
        result is the kubelet's default hint (getDefaultHint).
    """
    family = memory_family(machine, request, reusable) if request else None
    if family is None:
        return None
    found = narrowest(family, containing)
    return None if found.mask is None else Hint(found.mask, family.prefers(found.mask))


def has_free(machine: Mapping[int, NUMANodeState], request: Mapping[str, int], mask: NodeMask) -> bool:
    """Return whether these NUMA nodes together have enough free memory for the request.

    Reusable init container memory is not counted, as in the kubelet's isAffinitySatisfyRequest.
    """
    states = [machine[node] for node in bits(mask) if node in machine]
    return all(
        sum(state.memory[resource].free for state in states if resource in state.memory) >= size
        for resource, size in request.items()
    )


def _free_bytes(machine: MachineState, nodes: NodeMask, resource: str) -> int:
    tables = (machine[node].memory.get(resource) for node in node_ids(nodes) if node in machine)
    return sum(table.free for table in tables if table is not None)


def _describe_shortfall(machine: MachineState, request: Mapping[str, int]) -> str:
    parts = []
    for resource, size in sorted(request.items()):
        free = ", ".join(
            f"{format_exact_bytes(_free_bytes(machine, 1 << node, resource))} on NUMA node {node}"
            for node in sorted(machine)
        )
        parts.append(f"{format_exact_bytes(size)} of {resource} were requested; free: {free}")
    enough = all(size <= _free_bytes(machine, node_mask(machine), resource) for resource, size in request.items())
    return "; ".join([*parts, _GROUP_RULE] if enough else parts)

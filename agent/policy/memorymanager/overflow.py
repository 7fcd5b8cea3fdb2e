"""Finds the containers that must not be confined to the NUMA nodes of their memory allocation.

If the nodes in `cpuset.mems` are full, the kernel OOM-kills a process, however much memory the other nodes have. A container
that was granted more than it is allocated therefore gets all nodes. The kernel fills the local node first, so that container can
take the pages of its neighbors. They get all nodes too, while their own are overcommitted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from enum import StrEnum

from agent.model.cpuset import NodeMask, bits
from agent.model.pod import MEMORY, ContainerKind, Pod, ResourceRequirements
from agent.model.state import Blocks, MemoryState, State
from agent.policy.memorymanager.static import requested
from agent.policy.memorymanager.tables import blocks_by_owner, find_memory_groups

Owner = tuple[str, str]  # the pod's UID and the container's name, which is "" for a pod-level allocation
_Bytes = Counter[tuple[NodeMask, str]]  # by group of NUMA nodes and resource


class Overflow(StrEnum):
    """Why a container may use NUMA nodes outside its allocation."""

    SHORT = "less is allocated than was granted"
    OVERCOMMITTED = "the allocated nodes are overcommitted"


def find_owner(memory: MemoryState, uid: str, container: str) -> Owner:
    """Return the owner of the allocation that a container's memory comes from."""
    return uid, "" if uid in memory.pod_entries else container


def blocks_of(memory: MemoryState, owner: Owner) -> Blocks | None:
    """Return an allocation. It is empty if a repair has removed its blocks, and None if the memory is not pinned."""
    uid, name = owner
    return memory.entries.get(uid, {}).get(name) if name else memory.pod_entries.get(uid)


def find_missing_bytes(memory: MemoryState, pod: Pod) -> dict[str, dict[str, int]]:
    """Return the bytes that a pod was granted beyond its allocations, by the name of the `Owner` and by resource."""
    missing = {}
    for name, resources, blocks in _list_usable_blocks(memory, pod):
        granted = requested({**resources.requests, **resources.limits})
        for block in blocks:
            granted[block.type] = granted.get(block.type, 0) - block.size
        if short := {resource: size for resource, size in granted.items() if size > 0}:
            missing[name] = short
    return missing


def _list_usable_blocks(memory: MemoryState, pod: Pod) -> Iterator[tuple[str, ResourceRequirements, Blocks]]:
    if pod.uid in memory.pod_entries:
        yield "", pod.resources or ResourceRequirements(), memory.pod_entries[pod.uid]
        return
    entries = dict(memory.entries.get(pod.uid, {}))
    for container in pod.containers:
        if container.name not in entries:
            continue
        if container.kind is ContainerKind.INIT:  # it reuses the blocks of all containers but the earlier sidecars
            yield container.name, container.resources, sum(entries.values(), ())
        else:
            yield container.name, container.resources, entries.pop(container.name)


def find_overflows(state: State, tolerance_bytes: int = 0) -> Mapping[Owner, Overflow]:
    """Return the allocations whose containers may use all NUMA nodes.

    tolerance_bytes: the memory that a NUMA node may lose between two boots without being overcommitted.
    """
    memory = state.grants.memory
    overflows: dict[Owner, Overflow] = {}
    uses: dict[tuple[NodeMask, str], list[Owner]] = {}
    allocated: _Bytes = Counter()
    excess: _Bytes = Counter()
    groups = find_memory_groups(memory)
    for uid, record in state.pods.items():
        if not (uid in memory.entries or uid in memory.pod_entries or record.first.memory):
            continue
        missing = find_missing_bytes(memory, record.pod)
        overflows.update({(uid, name): Overflow.SHORT for name in missing})
        # a limit stays in force until its decrease is applied
        in_force = find_missing_bytes(memory, record.resize.actual) if record.resize.actual else {}
        for container in record.pod.containers:
            was_pinned = container.name in record.first.memory and container.kind is not ContainerKind.INIT
            if was_pinned and blocks_of(memory, find_owner(memory, uid, container.name)) is None:
                overflows[uid, container.name] = Overflow.SHORT
        for name, blocks in blocks_by_owner(memory, uid).items():
            for block in blocks:
                key = next((group for group in groups if group & block.nodes), block.nodes), block.type
                uses.setdefault(key, []).append((uid, name))
                allocated[key] += block.size
                excess[key] += max(sizes.get(name, {}).get(block.type, 0) for sizes in (missing, in_force))
    for key in _find_overcommitted(memory, allocated, excess, tolerance_bytes):
        for owner in uses[key]:
            overflows.setdefault(owner, Overflow.OVERCOMMITTED)
    return overflows


def _find_overcommitted(
    memory: MemoryState, allocated: _Bytes, excess: _Bytes, tolerance_bytes: int
) -> list[tuple[NodeMask, str]]:
    """Return the NUMA nodes that cannot hold their own limits, or what spills over from the other nodes."""
    if not memory.machine:  # the policy is None, so the sizes are unknown
        return []
    room = {}
    spill: Counter[str] = Counter()
    for (nodes, resource), size in allocated.items():
        free = -size
        for node in bits(nodes):
            if node in memory.machine and resource in memory.machine[node].memory:
                free += memory.machine[node].memory[resource].allocatable
        if resource == MEMORY and free >= -tolerance_bytes * nodes.bit_count():
            free = max(free, 0)
        room[nodes, resource] = free - excess[nodes, resource]
        spill[resource] += max(-room[nodes, resource], 0)
    return [(nodes, resource) for (nodes, resource), free in room.items() if free < spill[resource]]

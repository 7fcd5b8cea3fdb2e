"""Converts between the pods' memory allocations (blocks) and the memory accounting of each NUMA node (tables).

`count` recomputes the tables from the blocks, if the two disagree or the machine has changed. `pod_splits` computes
each pod's bytes per NUMA node. A multi-node block records only its total; the per-node amounts are in the tables,
which were filled by the rule of `_split_bytes_across_nodes`.

As in the kubelet, memory that spans NUMA nodes is released in node order, so each node's amount depends on earlier pods
(kubernetes#113130). A restart keeps the amounts.

Source: kubelet cm/memorymanager/policy_static.go.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.cpuset import NodeMask, node_ids, node_mask, union_of
from pinfold.model.derived import IncrementalCache
from pinfold.model.state import Blocks, MemoryState, NUMANodeState, nodes_of
from pinfold.policies.memorymanager.static import MachineState

type Split = dict[int, dict[str, int]]  # NUMA node -> resource type -> bytes


def charged_blocks(memory: MemoryState, uid: str) -> Blocks:
    """Return the memory blocks that a pod occupies: its pod-level blocks if it has any, otherwise its containers' blocks."""
    return tuple(*blocks for blocks in blocks_by_owner(memory, uid).values())


def find_memory_groups(memory: MemoryState) -> frozenset[NodeMask]:
    """Return the disjoint sets of NUMA nodes that multi-node allocations tie together."""
    groups: set[NodeMask] = set()
    for cells in (state.cells for state in memory.machine.values() if state.cells.bit_count() > 1):
        overlapping = {group for group in groups if group & cells}
        groups = groups - overlapping | {cells | union_of(overlapping)}
    return frozenset(groups)


def bytes_by_group(blocks: Blocks, groups: Iterable[NodeMask]) -> dict[NodeMask, dict[str, int]]:
    """Sum blocks by set of NUMA nodes and resource. A block within one of `groups` counts for that whole group."""
    found: dict[NodeMask, dict[str, int]] = {}
    for block in blocks:
        sizes = found.setdefault(next((group for group in groups if group & block.nodes), block.nodes), {})
        sizes[block.type] = sizes.get(block.type, 0) + block.size
    return found


def blocks_by_owner(memory: MemoryState, uid: str) -> Mapping[str, Blocks]:
    """Return a pod's memory blocks by container name. A pod-level allocation uses the empty string as its key."""
    return {"": memory.pod_entries[uid]} if uid in memory.pod_entries else memory.entries.get(uid, {})


def _split_bytes_across_nodes(nodes: Sequence[int], available_bytes: Mapping[int, int], size: int) -> dict[int, int]:
    """Split `size` bytes over these NUMA nodes, filling them in id order as the kubelet does.

    Bytes that do not fit are assigned to the last node, which is then overcommitted.

    available_bytes: the available bytes by NUMA node.
    """
    parts: dict[int, int] = {}
    for node in nodes:
        parts[node] = min(size, max(available_bytes.get(node, 0), 0))
        size -= parts[node]
    if size and nodes:
        parts[nodes[-1]] += size
    return parts


@dataclass(frozen=True, slots=True)
class Count:
    """The memory usage of each NUMA node, recomputed from the pods' memory allocations."""

    machine: Mapping[int, NUMANodeState]
    reserved: Mapping[tuple[int, str], int]  # (NUMA node, resource) -> allocated bytes, even if there is no table

    def shortages(self) -> dict[tuple[int, str], int]:
        """Return the bytes allocated beyond the allocatable amount, by (NUMA node, resource)."""
        short = {}
        for (node, resource), held in sorted(self.reserved.items()):
            table = self.machine[node].memory.get(resource)
            missing = held - (table.allocatable if table is not None else 0)
            if missing > 0:
                short[node, resource] = missing
        return short


def count(fresh: MachineState, memory: MemoryState) -> Count:
    """Recompute the allocated and free memory of each NUMA node from the pods' memory blocks.

    A block that spans several NUMA nodes keeps its previous per-node amounts if they add up to its size. Otherwise the
    block is split again.

    fresh: the machine state without any allocations. NUMA nodes that are not in `fresh` are ignored.
    """
    assignments: dict[int, int] = {}
    cells: dict[int, NodeMask] = {node: 1 << node for node in fresh}
    sizes: dict[tuple[NodeMask, str], int] = {}
    for uid in {**memory.entries, **memory.pod_entries}:
        for block in charged_blocks(memory, uid):
            nodes = [node for node in node_ids(block.nodes) if node in fresh]
            mask = node_mask(nodes)
            for node in nodes:
                assignments[node] = assignments.get(node, 0) + 1
                cells[node] |= mask
            sizes[mask, block.type] = sizes.get((mask, block.type), 0) + block.size
    reserved: dict[tuple[int, str], int] = {}
    # charge single-node blocks first, because multi-node blocks cannot use that memory
    for (mask, resource), size in sorted(sizes.items(), key=lambda item: item[0][0].bit_count()):
        nodes = list(node_ids(mask))
        taken = {node: reserved.get((node, resource), 0) for node in nodes}
        parts = {node: max(_reserved_bytes(memory.machine, node, resource) - taken[node], 0) for node in nodes}
        if sum(parts.values()) != size:
            room = {node: _allocatable_bytes(fresh, node, resource) - taken[node] for node in nodes}
            parts = _split_bytes_across_nodes(nodes, room, size)
        for node, part in parts.items():
            reserved[node, resource] = taken[node] + part
    machine = {}
    for node, state in fresh.items():
        tables = {}
        for resource, table in state.memory.items():
            held = reserved.get((node, resource), 0)
            tables[resource] = replace(table, reserved=held, free=max(table.allocatable - held, 0))
        machine[node] = NUMANodeState(assignments.get(node, 0), cells[node], tables)
    return Count(machine, {key: held for key, held in reserved.items() if held})


def _reserved_bytes(machine: MachineState, node: int, resource: str) -> int:
    state = machine.get(node)
    table = state.memory.get(resource) if state is not None else None
    return table.reserved if table is not None else 0


def _allocatable_bytes(machine: MachineState, node: int, resource: str) -> int:
    table = machine[node].memory.get(resource)
    return table.allocatable if table is not None else 0


def pod_splits(memory: MemoryState, order: Iterable[str]) -> dict[str, dict[str, Split]]:
    """Return each container's memory in bytes per NUMA node, by pod UID and container name.

    A pod-level allocation has the container name "". The results add up to each NUMA node's allocated memory:
    single-node blocks are counted first, and the remainder is attributed to multi-node blocks in admission order.

    order: the pod UIDs in admission order.
    """
    uids = [uid for uid in order if uid in memory.entries or uid in memory.pod_entries]
    uids = list(dict.fromkeys((*uids, *memory.entries, *memory.pod_entries)))
    left = {
        node: {kind: table.reserved for kind, table in state.memory.items()} for node, state in memory.machine.items()
    }
    charged = {uid: blocks_by_owner(memory, uid) for uid in uids}
    for entries in charged.values():
        for blocks in entries.values():
            for block in blocks:
                if block.nodes.bit_count() == 1:
                    _subtract_node_bytes(left, node_ids(block.nodes)[0], block.type, block.size)
    return {
        uid: {name: _block_bytes_by_numa_node(left, blocks) for name, blocks in entries.items()}
        for uid, entries in charged.items()
    }


class PodNUMAMemoryCache:
    """An incremental cache of each pod's memory per NUMA node (`pod_splits`). Unchanged entries are reused.

    A pod's entry depends on other pods only if it uses a NUMA node that is part of a multi-node allocation.
    """

    def __init__(self) -> None:
        self._nodes: IncrementalCache[str, NodeMask] = IncrementalCache()
        self._splits: IncrementalCache[str, dict[str, Split]] = IncrementalCache()
        self._shared: Mapping[str, dict[str, Split]] = {}

    def bytes_by_pod(self, memory: MemoryState, admission_order: Iterable[str]) -> Mapping[str, Mapping[str, Split]]:
        """Return the bytes per NUMA node by pod UID and container.

        admission_order: pod UIDs in admission order.
        """
        held: Mapping[str, object] = {**memory.entries, **memory.pod_entries} if memory.pod_entries else memory.entries
        nodes = self._nodes.update(lambda uid: nodes_of(charged_blocks(memory, uid)), held)
        spanned = union_of(mask for mask in set(nodes.values()) if mask.bit_count() > 1)
        shared = (
            pod_splits(
                _filter_memory_state_by_pods(memory, [uid for uid in nodes if nodes[uid] & spanned]), admission_order
            )
            if spanned
            else {}
        )
        self._shared = {uid: self._shared[uid] if self._shared.get(uid) == now else now for uid, now in shared.items()}
        return self._splits.update(
            lambda uid: shared.get(uid) or pod_splits(_filter_memory_state_by_pods(memory, [uid]), ())[uid],
            held,
            self._shared,
        )


def _filter_memory_state_by_pods(memory: MemoryState, uids: Sequence[str]) -> MemoryState:
    """Return a copy of the memory state that contains only these pods' blocks. The machine state is unchanged."""
    return MemoryState(
        memory.machine,
        {uid: memory.entries[uid] for uid in uids if uid in memory.entries},
        {uid: memory.pod_entries[uid] for uid in uids if uid in memory.pod_entries},
    )


def _block_bytes_by_numa_node(unattributed_bytes: Split, blocks: Blocks) -> Split:
    """Return how many bytes these memory blocks occupy on each NUMA node.

    unattributed_bytes: each node's allocated bytes that are not yet attributed to a block. Updated in place.
    """
    result: Split = {}
    for block in blocks:
        nodes = node_ids(block.nodes)
        room = {node: tables.get(block.type, 0) for node, tables in unattributed_bytes.items()}
        for node, part in _split_bytes_across_nodes(nodes, room, block.size).items():
            if part:
                _add_node_bytes(result, node, block.type, part)
                if len(nodes) > 1:
                    _subtract_node_bytes(unattributed_bytes, node, block.type, part)
    return result


def cut(left: Split, blocks: Blocks) -> Split:
    """Subtract a container's memory blocks from the pod's remaining memory (`left`), and return their bytes per NUMA node."""
    result: Split = {}
    for block in blocks:
        size = block.size
        for node in node_ids(block.nodes):
            part = min(size, left.get(node, {}).get(block.type, 0))
            if part:
                _subtract_node_bytes(left, node, block.type, part)
                _add_node_bytes(result, node, block.type, part)
                size -= part
    return result


def _subtract_node_bytes(bytes_by_node: Split, node: int, resource: str, size: int) -> None:
    tables = bytes_by_node.get(node)
    if tables is not None:
        tables[resource] = max(tables.get(resource, 0) - size, 0)


def _add_node_bytes(bytes_by_node: Split, node: int, resource: str, size: int) -> None:
    tables = bytes_by_node.setdefault(node, {})
    tables[resource] = tables.get(resource, 0) + size

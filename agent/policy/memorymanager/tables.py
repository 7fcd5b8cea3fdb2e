"""The memory tables of the NUMA nodes and the blocks that pods hold, one worked out from the other.

`count` makes the tables anew from the blocks, for when the two disagree or the machine has changed. `pod_splits` says how many
bytes of each pod lie on which node. A block over several nodes says only that it is theirs together; how much of it each node
has is in the tables, and `_split` is the rule by which they were filled.
Source: kubelet cm/memorymanager/policy_static.go.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.model.cpuset import NodeMask, node_ids, node_mask, union_of
from agent.model.derived import Derived
from agent.model.state import Blocks, MemoryState, NUMANodeState, nodes_of
from agent.policy.memorymanager.static import MachineState

Split = dict[int, dict[str, int]]  # NUMA node -> resource type -> bytes


def charged_blocks(memory: MemoryState, uid: str) -> Blocks:
    """The blocks of a pod that the tables count: those of its pod-level allocation, else its containers'."""
    return tuple(block for blocks in _charged(memory, uid).values() for block in blocks)


def _charged(memory: MemoryState, uid: str) -> Mapping[str, Blocks]:
    """The same by container; the key of a pod-level allocation is ""."""
    return {"": memory.pod_entries[uid]} if uid in memory.pod_entries else memory.entries.get(uid, {})


def _split(nodes: Sequence[int], room: Mapping[int, int], size: int) -> dict[int, int]:
    """How `size` bytes lie on these nodes: filled in the order of their ids, as the kubelet does. room: NUMA node -> bytes.

    More than there is room for is counted on the last node, where it shows as a shortage.
    """
    parts: dict[int, int] = {}
    for node in nodes:
        parts[node] = min(size, max(room.get(node, 0), 0))
        size -= parts[node]
    if size and nodes:
        parts[nodes[-1]] += size
    return parts


@dataclass(frozen=True, slots=True)
class Count:
    """Tables that were counted anew."""

    machine: Mapping[int, NUMANodeState]
    reserved: Mapping[tuple[int, str], int]  # (NUMA node, resource) -> bytes held there, those without a table included

    def shortages(self) -> dict[tuple[int, str], int]:
        """(NUMA node, resource) -> bytes held beyond what is allocatable."""
        short = {}
        for (node, resource), held in sorted(self.reserved.items()):
            table = self.machine[node].memory.get(resource)
            missing = held - (table.allocatable if table is not None else 0)
            if missing > 0:
                short[node, resource] = missing
        return short


def count(fresh: MachineState, memory: MemoryState) -> Count:
    """The tables of `fresh` (an empty node) charged with every block of `memory`.

    The split of a block over several nodes is that of the old tables where their sum is right, else it is made anew. Nodes that
    are not in `fresh` are left out.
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
    # blocks on one node first: what they take is not there for the groups
    for (mask, resource), size in sorted(sizes.items(), key=lambda item: item[0][0].bit_count()):
        nodes = list(node_ids(mask))
        taken = {node: reserved.get((node, resource), 0) for node in nodes}
        parts = {node: max(_reserved(memory.machine, node, resource) - taken[node], 0) for node in nodes}
        if sum(parts.values()) != size:
            room = {node: _allocatable(fresh, node, resource) - taken[node] for node in nodes}
            parts = _split(nodes, room, size)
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


def _reserved(machine: MachineState, node: int, resource: str) -> int:
    state = machine.get(node)
    table = state.memory.get(resource) if state is not None else None
    return table.reserved if table is not None else 0


def _allocatable(machine: MachineState, node: int, resource: str) -> int:
    table = machine[node].memory.get(resource)
    return table.allocatable if table is not None else 0


def pod_splits(memory: MemoryState, order: Iterable[str]) -> dict[str, dict[str, Split]]:
    """UID -> container ("" alone: a pod-level allocation) -> split. order: UIDs in the order of their admission.

    What single-node blocks hold is subtracted from the tables, the rest goes to the others in that order, so that the sums over
    all pods are what the tables say is reserved.
    """
    uids = [uid for uid in order if uid in memory.entries or uid in memory.pod_entries]
    uids = list(dict.fromkeys((*uids, *memory.entries, *memory.pod_entries)))
    left = {
        node: {kind: table.reserved for kind, table in state.memory.items()} for node, state in memory.machine.items()
    }
    charged = {uid: _charged(memory, uid) for uid in uids}
    for entries in charged.values():
        for blocks in entries.values():
            for block in blocks:
                if block.nodes.bit_count() == 1:
                    _take(left, node_ids(block.nodes)[0], block.type, block.size)
    return {
        uid: {name: _split_blocks(left, blocks) for name, blocks in entries.items()} for uid, entries in charged.items()
    }


class PodSplits:
    """Computes `pod_splits` for successive states. An unchanged split is the same object as before.

    Only on NUMA nodes that some pod spans does the split of one pod depend on others.
    """

    def __init__(self) -> None:
        self._nodes: Derived[str, NodeMask] = Derived()
        self._splits: Derived[str, dict[str, Split]] = Derived()
        self._shared: Mapping[str, dict[str, Split]] = {}

    def of(self, memory: MemoryState, order: Iterable[str]) -> Mapping[str, Mapping[str, Split]]:
        """Return the splits by UID. order: UIDs in the order of their admission."""
        held: Mapping[str, object] = {**memory.entries, **memory.pod_entries} if memory.pod_entries else memory.entries
        nodes = self._nodes.update(lambda uid: nodes_of(charged_blocks(memory, uid)), held)
        spanned = union_of(mask for mask in set(nodes.values()) if mask.bit_count() > 1)
        shared = pod_splits(_only(memory, [uid for uid in nodes if nodes[uid] & spanned]), order) if spanned else {}
        self._shared = {uid: self._shared[uid] if self._shared.get(uid) == now else now for uid, now in shared.items()}
        return self._splits.update(
            lambda uid: shared.get(uid) or pod_splits(_only(memory, [uid]), ())[uid], held, self._shared
        )


def _only(memory: MemoryState, uids: Sequence[str]) -> MemoryState:
    """The same tables with the blocks of these pods only."""
    return MemoryState(
        memory.machine,
        {uid: memory.entries[uid] for uid in uids if uid in memory.entries},
        {uid: memory.pod_entries[uid] for uid in uids if uid in memory.pod_entries},
    )


def _split_blocks(left: Split, blocks: Blocks) -> Split:
    """Where these blocks lie. left: what the tables hold beyond single-node blocks; the others are taken from it."""
    result: Split = {}
    for block in blocks:
        nodes = node_ids(block.nodes)
        room = {node: tables.get(block.type, 0) for node, tables in left.items()}
        for node, part in _split(nodes, room, block.size).items():
            if part:
                _add(result, node, block.type, part)
                if len(nodes) > 1:
                    _take(left, node, block.type, part)
    return result


def cut(left: Split, blocks: Blocks) -> Split:
    """The part of a pod-level allocation that these blocks of one of its containers are; it is taken from `left`."""
    result: Split = {}
    for block in blocks:
        size = block.size
        for node in node_ids(block.nodes):
            part = min(size, left.get(node, {}).get(block.type, 0))
            if part:
                _take(left, node, block.type, part)
                _add(result, node, block.type, part)
                size -= part
    return result


def _take(left: Split, node: int, kind: str, size: int) -> None:
    tables = left.get(node)
    if tables is not None:
        tables[kind] = max(tables.get(kind, 0) - size, 0)


def _add(split: Split, node: int, kind: str, size: int) -> None:
    tables = split.setdefault(node, {})
    tables[kind] = tables.get(kind, 0) + size

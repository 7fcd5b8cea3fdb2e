"""Rebuilds the blocks of a pod's init containers, so that all its blocks add up to its peak request (`pinfold.policies.peak`).

The caller removes the init containers' blocks, resizes the other containers if necessary, and adds each init container again.
An init container has a block on every set of NUMA nodes whose memory it needs, even if it only reuses that memory and the block
is empty. Its `cpuset.mems` therefore always covers its request.

In scope `container`, an init container can be on another NUMA node than the later containers. The pod holds both allocations
until the init container has finished, and its peak request afterwards. The init container's whole limit counts against each
of its nodes (overflow.py), so the pods on a node without room for that are not confined. Scope `pod` avoids this under any
policy but `none`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from pinfold.model.cpuset import NodeMask, node_ids, node_mask
from pinfold.model.derived import without_keys
from pinfold.model.pod import Pod
from pinfold.model.state import Blocks, MemoryBlock
from pinfold.policies.memorymanager.static import MachineState, Request, blocks_on, charge, release
from pinfold.policies.peak import find_init_shortage, list_init_containers, sum_blocks

type Entries = Mapping[str, Blocks]  # one pod's blocks, by container


def find_init_requests(pod: Pod, entries: Entries, requests: Mapping[str, Request]) -> dict[str, Request]:
    """Return the requests of the init containers for which the pod holds memory.

    An init container that had finished when its pod was adopted has no blocks. It counts once the pod's blocks cover it.
    """
    counted = {}
    for name in list_init_containers(pod):
        if name in requests and (name in entries or not find_init_shortage(pod, entries, name, requests[name])):
            counted[name] = requests[name]
    return counted


def remove_init_blocks(
    machine: MachineState, entries: Entries, names: Sequence[str]
) -> tuple[dict[str, Blocks], MachineState]:
    """Return the pod's blocks and the machine state without these init containers."""
    for name in names:
        machine = release(machine, entries.get(name, ()))
    return dict(without_keys(entries, names)), machine


def place_init_blocks(
    machine: MachineState, pod: Pod, entries: Entries, name: str, request: Request, *, before: Entries, may_grow: bool
) -> tuple[Blocks, MachineState]:
    """Return an init container's blocks, and the machine state with them. They are too small if the pod's NUMA nodes are full.

    before: the pod's blocks before any were removed or resized. It takes from that memory first, so a decrease always fits.
    may_grow: whether it may also take free memory.
    """
    places = _list_places(entries, before, name)
    held = before.get(name, ())
    home = places[:1]
    if may_grow and sum_blocks(held).total() and {block.nodes for block in held} == set(home):
        # It reuses nothing on other NUMA nodes, so it may still be running, with all its pages on these.
        local = _select(entries, home)
        blocks, after = _place_on(home, machine, pod, local, name, request, before=before, may_grow=True)
        if not find_init_shortage(pod, {**local, name: blocks}, name, request):
            return blocks, after
    return _place_on(places, machine, pod, entries, name, request, before=before, may_grow=may_grow)


def _place_on(
    places: Sequence[NodeMask],
    machine: MachineState,
    pod: Pod,
    entries: Entries,
    name: str,
    request: Request,
    *,
    before: Entries,
    may_grow: bool,
) -> tuple[Blocks, MachineState]:
    missing = find_init_shortage(pod, entries, name, request)
    taken = {}
    for nodes in places:
        given_up = _bytes_on(before, nodes) - _bytes_on(entries, nodes)
        taken[nodes] = missing & given_up
        missing -= given_up
    for nodes in places:
        if may_grow and missing:
            free = _free_bytes(_charge(machine, _to_blocks(taken, request)), nodes)
            taken[nodes] += missing & free
            missing -= free
    own = {nodes: sizes for nodes, sizes in taken.items() if sizes}
    with_own = {**entries, name: _to_blocks(own, request)}

    def count_missing_bytes(*usable: NodeMask) -> int:
        return find_init_shortage(pod, _select(with_own, usable), name, request).total()

    for nodes in sorted(places, key=count_missing_bytes):
        if count_missing_bytes(*own, nodes) < count_missing_bytes(*own):
            own[nodes] = Counter()
    blocks = _to_blocks(own, request)
    return blocks, _charge(machine, blocks)


def _list_places(entries: Entries, before: Entries, name: str) -> list[NodeMask]:
    """Return the sets of NUMA nodes that the pod uses, beginning with those of this container.

    A NUMA node belongs to one group, so a set is left out if a container has just moved to another set that overlaps it.
    """
    places: dict[NodeMask, None] = {}
    for blocks in (before.get(name, ()), *entries.values(), *before.values()):
        places |= dict.fromkeys(block.nodes for block in blocks)
    grown = [nodes for nodes in places if _bytes_on(entries, nodes) - _bytes_on(before, nodes)]
    return [nodes for nodes in places if nodes in grown or not any(nodes & other for other in grown)]


def _select(entries: Entries, places: Sequence[NodeMask]) -> Entries:
    return {name: tuple(block for block in blocks if block.nodes in places) for name, blocks in entries.items()}


def _bytes_on(entries: Entries, nodes: NodeMask) -> Counter[str]:
    return sum_blocks(*_select(entries, [nodes]).values())


def _free_bytes(machine: MachineState, nodes: NodeMask) -> Counter[str]:
    free = Counter[str]()
    for node in node_ids(nodes & node_mask(machine)):
        for resource, table in machine[node].memory.items():
            free[resource] += table.free
    return free


def _to_blocks(sizes_by_nodes: Mapping[NodeMask, Counter[str]], request: Request) -> Blocks:
    blocks: list[MemoryBlock] = []
    for nodes, sizes in sizes_by_nodes.items():
        blocks += blocks_on(nodes, {resource: sizes[resource] for resource in request})
    return tuple(blocks)


def _charge(machine: MachineState, blocks: Blocks) -> MachineState:
    """Charge blocks in full, even to NUMA nodes that have lost memory. Only a repair takes that memory from a pod."""
    result = dict(machine)
    for block in blocks:
        if not (nodes := block.nodes & node_mask(result)):
            continue
        excess = block.size - _free_bytes(result, nodes)[block.type]
        result = charge(result, nodes, block.type, block.size)
        last = node_ids(nodes)[-1]
        if excess > 0 and (table := result[last].memory.get(block.type)):
            tables = {**result[last].memory, block.type: replace(table, reserved=table.reserved + excess)}
            result[last] = replace(result[last], memory=tables)
    return result

"""Finds the containers that must not be confined to the NUMA nodes of their memory allocation.

If the nodes in `cpuset.mems` are full, the kernel OOM-kills a process, however much memory the other nodes have. A container
that was granted more than it is allocated therefore gets all nodes.

The kernel takes pages from the node on which a thread happens to run. So the whole limit of a Guaranteed container that is not
confined counts against every NUMA node. The containers on a node that cannot hold that get all nodes too, and count likewise.
A pod that was deleted by force and has given up its allocation is not confined, and counts until it has stopped.

If a pod-level allocation is too small, all containers of the pod get all nodes. With `enforcement.nri`, the neighbors of an
unconfined pod get all nodes before it starts. Otherwise they stay confined until its status says that it runs.

A container without a limit counts with the pod's limit, and a Kubernetes pod counts from its start.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from pinfold.model.cpuset import NodeMask, bits, node_mask
from pinfold.model.pod import MEMORY, ContainerKind, Pod, QOSClass, ResourceRequirements, most_at_once
from pinfold.model.state import Blocks, MemoryState, PodPhase, PodRecord, State, nodes_of
from pinfold.policies.memorymanager.static import requested
from pinfold.policies.memorymanager.tables import blocks_by_owner
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES

type Owner = tuple[str, str]  # the pod's UID and the container's name, which is "" for a pod-level allocation


@dataclass(frozen=True, slots=True)
class Overflow:
    """Why a container may use NUMA nodes outside its allocation."""

    nodes: NodeMask = 0  # its own nodes, if they are overcommitted
    causes: frozenset[str] = frozenset()  # the UIDs of the pods that overcommit them; none if they have lost memory


SHORT = Overflow()  # less is allocated than was granted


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


def list_unpinned(memory: MemoryState, pod: Pod) -> list[Owner]:
    """Return the containers of a Guaranteed pod that have no pinned memory, such as those of an unplaced pod."""
    if pod.uid in memory.pod_entries:
        return []
    entries = memory.entries.get(pod.uid, {})
    unpinned = []
    for container in pod.containers:
        # Such an init container would have been pinned, had it not finished before its pod was adopted.
        has_finished = bool(entries) and container.kind is ContainerKind.INIT and pod.resources is None
        if container.name not in entries and not has_finished:
            unpinned.append((pod.uid, container.name))
    if unpinned and pod_qos(pod, pod_level_resources=True) is QOSClass.GUARANTEED:
        return unpinned
    return []


def find_overflows(
    state: State, tolerance_bytes: int = 0, stopped: Collection[str] = (), waiting: Collection[Owner] = ()
) -> Mapping[Owner, Overflow]:
    """Return the allocations whose containers may use all NUMA nodes.

    tolerance_bytes: the memory that a NUMA node may lose between two boots without being overcommitted.
    stopped: the UIDs of the terminating pods that have no running container.
    waiting: the allocations whose containers cannot be confined yet. They count as not confined, but are not returned.
    """
    memory = state.grants.memory
    overflows = dict.fromkeys(_list_short(state), SHORT)
    if len(memory.machine) < 2:  # with the policy None, the sizes are unknown
        return overflows
    unconfined = {*overflows, *waiting}
    running = []
    for uid, record in state.pods.items():
        if _may_be_running(record) and uid not in stopped:
            unconfined.update(list_unpinned(memory, record.pod))
            running.append(_RunningPod(record, blocks_by_owner(memory, uid)))
    pools = _list_pools(state)
    spare = {pool: count_spare_bytes(memory, *pool, tolerance_bytes) for pool in pools}
    origins: dict[str, frozenset[str]] = {}  # for whose sake each pod was widened
    while True:
        widened: dict[Owner, Overflow] = {}
        for (nodes, resource), owners in pools.items():
            if not (confined := [owner for owner in owners if owner not in unconfined]):
                continue
            excess = _count_excess_by_pod(running, unconfined, nodes, resource)
            if sum(excess.values()) > spare[nodes, resource]:
                causes: set[str] = set()
                for uid in excess:
                    causes |= origins.get(uid) or {uid}
                widened |= dict.fromkeys(confined, Overflow(nodes, frozenset(causes)))
        if not widened:
            return overflows
        overflows |= widened
        unconfined.update(widened)
        for (uid, _), overflow in widened.items():
            origins[uid] = overflow.causes


def count_spare_bytes(memory: MemoryState, nodes: NodeMask, resource: str, tolerance_bytes: int) -> int:
    """Return what these NUMA nodes have beyond the allocations that may use them; negative if they have lost memory."""
    spare = 0
    for node in bits(nodes):
        if node in memory.machine and resource in memory.machine[node].memory:
            spare += memory.machine[node].memory[resource].allocatable
    for uid in memory.entries.keys() | memory.pod_entries.keys():
        for blocks in blocks_by_owner(memory, uid).values():
            spare -= _count_allocated(blocks, nodes, resource)
    if resource == MEMORY and spare >= -tolerance_bytes * nodes.bit_count():
        return max(spare, 0)
    return spare


def _may_be_running(record: PodRecord) -> bool:
    if record.phase is PodPhase.ADMITTED:  # systemd starts a pinned service without asking the agent
        return record.source not in KUBELET_SOURCES and record.unplaced is None
    return record.phase is not PodPhase.TERMINAL


def _count_allocated(blocks: Blocks, nodes: NodeMask, resource: str) -> int:
    return sum(block.size for block in blocks if block.type == resource and block.nodes & nodes)


def _list_short(state: State) -> Iterator[Owner]:
    memory = state.grants.memory
    for uid, record in state.pods.items():
        if not (uid in memory.entries or uid in memory.pod_entries or record.first.memory):
            continue
        for name in find_missing_bytes(memory, record.pod):
            yield uid, name
        for container in record.pod.containers:
            was_pinned = container.name in record.first.memory and container.kind is not ContainerKind.INIT
            if was_pinned and blocks_of(memory, find_owner(memory, uid, container.name)) is None:
                yield uid, container.name


def _list_pools(state: State) -> Mapping[tuple[NodeMask, str], list[Owner]]:
    """Return the allocations that exclude a NUMA node, by their own nodes and resource."""
    memory = state.grants.memory
    with_memory = node_mask(
        node for node, own in memory.machine.items() if any(table.total for table in own.memory.values())
    )
    pools: dict[tuple[NodeMask, str], list[Owner]] = {}
    for uid in state.pods:
        for name, blocks in blocks_by_owner(memory, uid).items():
            nodes = nodes_of(blocks)
            if with_memory & ~nodes:
                for block in blocks:
                    pools.setdefault((nodes, block.type), []).append((uid, name))
    return pools


@dataclass(frozen=True)
class _RunningPod:
    record: PodRecord
    blocks: Mapping[str, Blocks]  # by the name of the `Owner`

    @cached_property
    def limits(self) -> Mapping[tuple[str, str], int]:
        """The bytes by container ("" for the pod level) and resource. A limit is in force until its decrease is applied."""
        limits: dict[tuple[str, str], int] = {}
        for pod in filter(None, (self.record.pod, self.record.resize.actual)):
            parts = {container.name: container.resources for container in pod.containers}
            if pod.resources is not None:
                parts[""] = pod.resources
            for name, resources in parts.items():
                for resource, size in requested({**resources.requests, **resources.limits}).items():
                    limits[name, resource] = max(limits.get((name, resource), 0), size)
        return limits

    @cached_property
    def may_exceed_while_confined(self) -> bool:
        """Whether an earlier limit is still in force, or a container can put all its pages on either of two sets of nodes."""
        if self.blocks and self.record.resize.actual:
            return True
        return any(block.nodes != blocks[0].nodes for blocks in self.blocks.values() for block in blocks)

    def count_excess(self, unconfined: Collection[Owner], nodes: NodeMask, resource: str) -> int:
        """Return the most that the pod can put on these NUMA nodes beyond what it is allocated there.

        A finished init container counts too. Its files can remain in a memory-backed volume, and a new sandbox runs it again.
        """
        pod = self.record.pod
        pod_limit = self.limits.get(("", resource), 0)
        sizes = []
        for container in pod.containers:
            name = "" if "" in self.blocks else container.name
            if (pod.uid, name) in unconfined or nodes_of(self.blocks.get(name, ())) & nodes:
                sizes.append((container.kind, self.limits.get((container.name, resource)) or pod_limit))
        most = most_at_once(sizes)
        if pod_limit:
            most = min(most, pod_limit)
        allocated = sum(_count_allocated(blocks, nodes, resource) for blocks in self.blocks.values())
        return max(most - allocated, 0)


def _count_excess_by_pod(
    running: Sequence[_RunningPod], unconfined: Collection[Owner], nodes: NodeMask, resource: str
) -> Mapping[str, int]:
    unconfined_pods = {uid for uid, _ in unconfined}
    excess = {}
    for candidate in running:
        uid = candidate.record.pod.uid
        may_exceed = uid in unconfined_pods or candidate.may_exceed_while_confined
        if may_exceed and (size := candidate.count_excess(unconfined, nodes, resource)):
            excess[uid] = size
    return excess

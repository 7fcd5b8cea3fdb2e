"""Chooses the set of NUMA nodes for a cpuset: `choose_nodes`. division.py then decides how many CPUs each of them gives.

A container requests 32 CPUs. Its NIC is on NUMA node 1, where 6 are free, and node 0 in the other socket has 38. It gets node 0
alone, because one socket is better than two with some CPUs beside the NIC.

This is the one rule for resizes and repairs, and for new pods with devices. Other new pods follow the kubelet's merged hint.

The search tries every set of the eight nearest NUMA nodes that have room, and the largest nodes of up to eight sockets. With
more nodes, the result has the fewest sockets, but another set can be nearer.

The rule takes the fewest sockets that the topology policy allows, without any option. Two things take precedence: CPUs follow
the container's GPUs, and a resize prefers the CPUs beside the container's pinned memory.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet, NodeMask, bits, node_mask, union_of
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, filter_to_whole_cores
from pinfold.policies.topologymanager.distances import NUMADistances

_SEARCHED_NODES = 8  # every set of the nearest so many is tried, which is at most 255


@dataclass(frozen=True, slots=True)
class Anchors:
    """What draws a cpuset to some NUMA nodes."""

    distances: NUMADistances
    gpus: Mapping[NodeMask, int] = frozendict()  # how many are local to these nodes
    other_devices: Mapping[NodeMask, int] = frozendict()
    memory: NodeMask = 0  # the nodes on which its memory is already pinned
    memory_groups: tuple[NodeMask, ...] = ()  # its memory can cover the nodes of any one of these
    pod: NodeMask = 0  # in scope pod: the nodes that the pod uses in any case
    kept: CPUSet = field(default_factory=CPUSet)  # in a decrease: the CPUs that win a tie


class SetRank(NamedTuple):
    """The criteria for a set of NUMA nodes, most important first. The lowest wins."""

    lacks_memory: bool  # none of the nodes can have the pinned memory
    is_uneven: bool  # `distribute-cpus-across-numa` cannot balance them
    pod_sockets: int  # in scope pod, with those of the other containers. As many as the GPUs have cost nothing
    sockets: int
    devices_on_other_sockets: int
    pod_nodes: int
    nodes: int


class TieBreak(NamedTuple):
    """The criteria for sets with an equal `SetRank`, most important first. The lowest wins, so a gain is negative."""

    needed_sockets: int  # differs only if a NUMA node has several sockets
    lacks_some_memory: bool  # the pinned memory cannot cover all the nodes
    cpus_beside_memory: int  # negative; 0 if the memory covers all
    remote_devices: int  # other than GPUs
    cpus_beside_devices: int  # negative
    imbalance: int
    kept_cpus: int  # negative; see `Anchors.kept`
    distance: int
    cpus_in_whole_cores: int  # negative
    free_cpus: int  # so the fullest nodes win
    mask: NodeMask


class FillRank(NamedTuple):
    """The criteria for the order in which the chosen NUMA nodes are filled, most important first. The lowest is first."""

    lacks_gpus: bool
    lacks_pinned_memory: bool
    lacks_room_for_memory: bool
    lacks_other_devices: bool
    is_outside_memory_cover: bool
    distance_from_devices: int


def choose_nodes(manager: CPUManager, anchors: Anchors, free: CPUSet, held: CPUSet, total: int) -> list[NodeMask]:
    """Return the NUMA nodes on which `held` is to grow to `total` CPUs, in the order in which to fill them.

    Equally good nodes are in one mask. The list is empty if too few CPUs are free, or none is missing.

    The nodes of `held` are always among them, and so are those of the GPUs and of the pinned memory, as far as they are needed
    and have room. `SetRank` has the order in which further nodes count.

    free: the usable CPUs that may be added. For a decrease, `held` is what must remain, and `free` is the rest of the cpuset.
    """
    masks = manager.topology.numa_masks
    room = {node: (free.mask & cpus).bit_count() for node, cpus in masks.items()}
    present = {node: count for node, cpus in masks.items() if (count := (held.mask & cpus).bit_count())}
    missing = total - len(held)
    if not 0 < missing <= sum(room.values()):
        return []
    search = _Search(manager, anchors, free, held, room, present, missing)
    with_room = node_mask(node for node in room if room[node])
    gpu_nodes = union_of(anchors.gpus) & with_room
    if len(anchors.gpus) == 1 and gpu_nodes.bit_count() > 1 and search.count_room(gpu_nodes) >= missing:
        local = free & cpus_of_numa_nodes(manager, gpu_nodes)  # each of these nodes is local to all its GPUs
        return choose_nodes(manager, replace(anchors, gpus={}), local, held, total)
    nodes = node_mask(present) | gpu_nodes
    if anchors.memory and search.count_room(gpu_nodes | anchors.memory) >= missing:
        for node in bits(with_room & ~gpu_nodes & ~anchors.memory):
            room[node] = 0
    else:
        nodes |= anchors.memory & with_room
    if not nodes or search.count_room(nodes) < missing or search.is_uneven(nodes):
        nodes = search.find_best(nodes)
    by_rank: dict[FillRank, NodeMask] = {}
    covered = search.find_memory_cover(nodes)
    for node in bits(nodes):
        rank = search.rank_for_filling(node, covered)
        by_rank[rank] = by_rank.get(rank, 0) | 1 << node
    return [mask for _, mask in sorted(by_rank.items())]


def is_spread_evenly(manager: CPUManager, anchors: Anchors, nodes: NodeMask) -> bool:
    """Return whether `distribute-cpus-across-numa` applies. CPUs that are all beside GPUs are divided like those instead."""
    is_like_gpus = len(anchors.gpus) > 1 and not nodes & ~union_of(anchors.gpus)
    return manager.options.distribute_across_numa and not is_like_gpus


@dataclass
class _Search:
    """The inputs of one choice."""

    manager: CPUManager
    anchors: Anchors
    free: CPUSet
    held: CPUSet
    room: Mapping[int, int]  # the free CPUs by NUMA node
    present: Mapping[int, int]  # the held CPUs by NUMA node
    missing: int

    def __post_init__(self) -> None:
        anchors, topology = self.anchors, self.manager.topology
        self.sockets: dict[int, NodeMask] = {}  # a NUMA node with several sockets counts as the first of them
        for node, cpus in topology.numa_masks.items():
            socket = topology.by_id[next(bits(cpus))].socket
            self.sockets[socket] = self.sockets.get(socket, 0) | 1 << node
        self.devices = union_of(anchors.gpus or anchors.other_devices)
        self.center = self.devices | anchors.memory | node_mask(self.present)
        self.with_memory = union_of(anchors.memory_groups) or -1

    def count_room(self, nodes: NodeMask) -> int:
        return sum(self.room.get(node, 0) for node in bits(nodes))

    def list_sockets(self, nodes: NodeMask) -> list[NodeMask]:
        return [socket for socket in self.sockets.values() if socket & nodes]

    def find_memory_cover(self, nodes: NodeMask) -> NodeMask:
        """Return those of the nodes that the memory would cover: all, or else beside the GPUs, or beside most of the CPUs."""

        def rank(covered: NodeMask) -> tuple[bool, int]:
            held = sum(self.present.get(node, 0) for node in bits(covered))
            return bool(covered & union_of(self.anchors.gpus)), held + self.count_room(covered)

        return max((nodes & group for group in self.anchors.memory_groups), key=rank, default=nodes)

    def rank_for_filling(self, node: int, covered: NodeMask = 0) -> FillRank:
        anchors, mask = self.anchors, 1 << node
        return FillRank(
            lacks_gpus=not mask & union_of(anchors.gpus),
            lacks_pinned_memory=not mask & anchors.memory,
            lacks_room_for_memory=not mask & self.with_memory,
            lacks_other_devices=not mask & union_of(anchors.other_devices),
            is_outside_memory_cover=not mask & covered,
            distance_from_devices=self.measure_distance(node, self.devices),
        )

    def measure_distance(self, node: int, nodes: NodeMask) -> int:
        return self.anchors.distances.to_nearest(node, nodes) if nodes else 0

    def find_best(self, required: NodeMask) -> NodeMask:
        ranks = {nodes: self.rank(nodes) for nodes in self.list_sets(required)}
        best = min(ranks.values())
        equals = [nodes for nodes, rank in ranks.items() if rank == best]
        return min(equals, key=self.break_tie) if len(equals) > 1 else equals[0]

    def list_sets(self, required: NodeMask) -> Iterator[NodeMask]:
        """Yield sets of NUMA nodes that have enough room. On a large machine, these are not all."""
        others = [node for node, room in self.room.items() if room and not required >> node & 1]
        others.sort(key=lambda node: (self.rank_for_filling(node), self.measure_distance(node, self.center)))
        sets = {required: self.count_room(required)}
        for node in others[:_SEARCHED_NODES]:
            for nodes, room in list(sets.items()):
                if not nodes or room < self.missing or self.manager.options.distribute_across_numa:
                    sets[nodes | 1 << node] = room + self.room[node]
        yield from (nodes for nodes, room in sets.items() if nodes and room >= self.missing)
        if len(others) > _SEARCHED_NODES:
            yield self.take_largest(required, others, required)
            for socket in sorted(self.sockets.values(), key=self.count_room, reverse=True)[:_SEARCHED_NODES]:
                yield self.take_largest(required, others, required | socket)

    def take_largest(self, nodes: NodeMask, others: Sequence[int], first: NodeMask) -> NodeMask:
        """Add the largest NUMA nodes of the sockets of `first`, and of as few further sockets as have enough room."""
        allowed = union_of(self.list_sockets(first))
        for socket in sorted(self.sockets.values(), key=self.count_room, reverse=True):
            if self.count_room(allowed) < self.missing:
                allowed |= socket
        candidates = [node for node in others if allowed >> node & 1]
        missing = self.missing - self.count_room(nodes)
        while missing > 0:
            node = max(candidates, key=lambda node: min(self.room[node], missing))
            candidates.remove(node)
            nodes, missing = nodes | 1 << node, missing - self.room[node]
        return nodes

    def rank(self, nodes: NodeMask) -> SetRank:
        anchors = self.anchors
        sockets, of_gpus = self.list_sockets(nodes), len(self.list_sockets(union_of(anchors.gpus)))
        return SetRank(
            lacks_memory=not nodes & self.with_memory,
            is_uneven=self.is_uneven(nodes),
            pod_sockets=max(len(self.list_sockets(nodes | anchors.pod)), of_gpus),
            sockets=max(len(sockets), of_gpus),
            devices_on_other_sockets=_count_remote(anchors.gpus or anchors.other_devices, union_of(sockets)),
            pod_nodes=(nodes | anchors.pod).bit_count(),
            nodes=nodes.bit_count(),
        )

    def break_tie(self, nodes: NodeMask) -> TieBreak:
        anchors, topology = self.anchors, self.manager.topology
        cpus = self.free & cpus_of_numa_nodes(self.manager, nodes)
        covered = self.find_memory_cover(nodes)
        needed = self.held | limit_to_fewest_sockets(self.manager, anchors, cpus, self.held, self.missing)
        return TieBreak(
            needed_sockets=sum(bool(socket & needed.mask) for socket in topology.socket_masks.values()),
            lacks_some_memory=covered != nodes,
            cpus_beside_memory=0 if covered == nodes else -self.count_room(covered),
            remote_devices=_count_remote(anchors.other_devices, nodes),
            cpus_beside_devices=-min(self.count_room(nodes & union_of(anchors.other_devices)), self.missing),
            imbalance=self.measure_imbalance(nodes),
            kept_cpus=-min(len(cpus & anchors.kept), self.missing),
            distance=anchors.distances.total(nodes | self.center),
            cpus_in_whole_cores=-min(len(filter_to_whole_cores(topology, cpus)), self.missing),
            free_cpus=self.count_room(nodes),
            mask=nodes,
        )

    def is_uneven(self, nodes: NodeMask) -> bool:
        return self.measure_imbalance(nodes) > max(self.manager.topology.cpus_per_core, 2)

    def measure_imbalance(self, nodes: NodeMask) -> int:
        """Return by how many CPUs the NUMA nodes differ after they were filled evenly; 0 if they are not filled so."""
        if not is_spread_evenly(self.manager, self.anchors, nodes):
            return 0
        limits = [(self.present.get(node, 0), self.room[node]) for node in bits(nodes)]
        total = sum(self.present.values()) + self.missing

        def fill(level: int) -> list[int]:
            return [min(max(level, held), held + room) for held, room in limits]

        level = bisect_right(range(total + 1), total, key=lambda level: sum(fill(level))) - 1
        return max(fill(level + (sum(fill(level)) < total))) - min(fill(level))


def _count_remote(devices: Mapping[NodeMask, int], nodes: NodeMask) -> int:
    return sum(count for mask, count in devices.items() if not mask & nodes)


def limit_to_fewest_sockets(manager: CPUManager, anchors: Anchors, free: CPUSet, held: CPUSet, count: int) -> CPUSet:
    """Return the free CPUs from which to add `count`, if a NUMA node has several sockets; otherwise all of them."""
    topology = manager.topology
    if len(topology.socket_masks) <= len(topology.numa_masks) or not (held or anchors.kept):
        return free
    sockets = list(map(CPUSet, topology.socket_masks.values()))
    chosen = free & CPUSet(union_of(socket.mask for socket in sockets if socket & held))
    while (missing := count - len(chosen)) > 0 and (
        rest := [cpus for each in sockets if (cpus := each & free - chosen)]
    ):
        chosen |= max(rest, key=lambda cpus: (min(len(cpus), missing), len(cpus & anchors.kept)))
    return chosen

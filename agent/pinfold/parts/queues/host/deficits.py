"""What a waiting pod lacks on the node, and which pods hold it. This guides the search for victims.

A pod can run in one of several places, such as the L3 caches that its CPU preferences accept. It fits only if all deficits of
some place are covered. That is not always enough, so the node's own admission has the last word (`RoomNeeded.fits_without`).
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, combinations, islice
from typing import NamedTuple

from pinfold.explain.rules.derivation import asked_amounts
from pinfold.model.cpuset import CPUSet, NodeMask, node_mask
from pinfold.model.pod import CPU, Pod
from pinfold.model.state import State
from pinfold.policies.accepted_cpus import find_accepted_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import NodeCapacity, amount, pod_requests_as_integers
from pinfold.policies.pods.charge import pod_with_admission_requests
from pinfold.policies.pods.cpu_preferences import CPUPreferences, valid_preferences
from pinfold.policies.rejection import RejectionError
from pinfold.policies.topologymanager.options import TopologyPolicyName
from pinfold.reconcile.queue_gate import Victim

_MAX_NODE_SETS = 64  # the sets of several NUMA nodes that are places of their own

type Holders = frozenset[str]  # pod UIDs


class Holdings:
    """Who holds one resource. A lot becomes free once all its holders are gone: a whole core can have several."""

    def __init__(self, lots: Mapping[Holders, float], free: float = 0) -> None:
        self.lots = {holders: size for holders, size in lots.items() if size}
        self.free = free
        self.shares: dict[str, float] = {}  # by UID. No set of pods frees more than the sum of its shares.
        for holders, size in self.lots.items():
            for uid in holders:
                self.shares[uid] = self.shares.get(uid, 0) + size / len(holders)

    @classmethod
    def of(cls, sizes: Mapping[str, float], free: float = 0) -> Holdings:
        """Return the holdings of pods that share no lot."""
        return cls({frozenset([uid]): size for uid, size in sizes.items()}, free)


class Deficit(NamedTuple):
    """An amount that must become free."""

    size: float
    holdings: Holdings

    def left_without(self, uids: Holders) -> float:
        """Return what is still missing once these pods are gone; not more than 0 if nothing is."""
        return self.size - sum(size for holders, size in self.holdings.lots.items() if holders <= uids)


class Place(NamedTuple):
    """One part of the node in which a pod could run."""

    deficits: tuple[Deficit, ...]  # the most specific one first
    is_fallback: bool = False  # the pod rarely fits here unless it also fits in another place


class NodeHoldings:
    """The holdings of one state. They are computed once for all waiting pods."""

    def __init__(self, managers: Managers, node: NodeCapacity, state: State) -> None:
        self._managers = managers
        self._node = node
        self._state = state
        self._known: dict[Hashable, Holdings] = {}

    def list_places(self, pod: Pod) -> list[Place]:
        """Return the places of a valid pod; none if the machine cannot meet its preferences."""
        managers, wanted = self._managers, valid_preferences(pod)
        memory = dict(asked_amounts(managers, pod))
        count = memory.pop(CPU, 0)
        try:
            accepted = find_accepted_cpus(managers.machine, pod, wanted) if wanted else [managers.machine.topology.all]
        except RejectionError:
            return []
        everywhere = self._find_node_deficits(pod, count)
        is_aligned = managers.topology.name.is_strict
        pools = managers.cpu.ordinary_and_isolated_pools if managers.cpu is not None else ()
        places: dict[tuple[Deficit, ...], Place] = {}

        def add(cpus: CPUSet, nodes: NodeMask, *, is_fallback: bool) -> None:
            needs = [(count, self._get_cpus(cpus, wanted))] if count else []
            if nodes and memory:
                needs += [(size, self._get_memory(kind, nodes)) for kind, size in memory.items()]
                needs.append((0, self._get_other_groups(nodes)))
            if all(size <= holdings.free + sum(holdings.lots.values()) for size, holdings in needs):
                deficits = (*_to_deficits(needs), *everywhere)
                places.setdefault(deficits, Place(deficits, is_fallback))

        for cpus in accepted:
            for nodes, is_fallback in self._list_node_sets(pod, wanted, has_memory=bool(memory)):
                near = cpus & self._cpus_on(nodes) if is_aligned and nodes else cpus
                for pool in pools or (cpus,):
                    add(near & pool, nodes, is_fallback=is_fallback)
            if len(pod.containers) > 1:  # each container can have its own pool and NUMA nodes
                add(cpus, 0, is_fallback=True)
        return sorted(places.values(), key=lambda place: place.is_fallback)

    def list_request_deficits(self, requests: Mapping[str, int]) -> list[Deficit]:
        """Return what these requests lack of the node's allocatable resources. Every place has these deficits."""
        needs = []
        for resource, size in requests.items():
            if size and resource in self._node.allocatable and resource != "ephemeral-storage":
                needs.append((size, self._get_requests(resource)))
        return _to_deficits(needs)

    def locate(self, uid: str) -> Hashable:
        """Return a value that is equal for two pods whose allocations are of the same size, on the same NUMA nodes."""
        grants, manager = self._state.grants, self._managers.cpu
        cpus = grants.cpu.held_by(uid)
        masks = self._managers.machine.topology.numa_masks.values()
        is_isolated = manager is not None and bool(cpus & manager.isolated)
        return tuple((cpus.mask & mask).bit_count() for mask in masks), is_isolated, charged_blocks(grants.memory, uid)

    def _list_node_sets(self, pod: Pod, wanted: CPUPreferences, *, has_memory: bool) -> Iterator[tuple[NodeMask, bool]]:
        """Yield the NUMA nodes to which a pod may be confined, or 0 for none, and whether that is a fallback."""
        policy, nodes = self._managers.topology.name, self._managers.machine.numa_nodes
        if wanted.numa_node is not None:
            yield 1 << wanted.numa_node, False
            return
        is_aligned = policy.is_strict
        width = self._find_narrowest_width(pod) if is_aligned else 0
        if policy is TopologyPolicyName.SINGLE_NUMA_NODE and width:
            yield from ((1 << node, False) for node in nodes)
            return
        if width:
            yield from ((node_mask(group), False) for group in islice(combinations(nodes, width), _MAX_NODE_SETS))
        yield 0, bool(width)
        if has_memory and not is_aligned:
            groups = chain.from_iterable(combinations(nodes, size + 1) for size in range(len(nodes)))
            yield from ((node_mask(group), True) for group in islice(groups, _MAX_NODE_SETS))

    def _find_narrowest_width(self, pod: Pod) -> int:
        """Return the fewest NUMA nodes that have the pod's CPUs and memory when they are empty; 0 if it needs neither."""
        width = 0
        for resource, size in asked_amounts(self._managers, pod).items():
            if resource == CPU:
                capacities = list(self._managers.numa_cpu_capacities.values())
            else:
                tables = (node.memory.get(resource) for node in self._state.grants.memory.machine.values())
                capacities = [table.allocatable for table in tables if table is not None]
            capacities.sort(reverse=True)
            needed = 0
            while needed < len(capacities) and sum(capacities[:needed]) < size:
                needed += 1
            width = max(width, needed)
        return width

    def _find_node_deficits(self, pod: Pod, exclusive_cpus: int) -> list[Deficit]:
        """Return what the pod lacks of the node's allocatable resources, and of the CPUs that the shared pool can spare."""
        needs = []
        manager = self._managers.cpu
        if exclusive_cpus and manager is not None and not manager.isolated:
            needs.append((exclusive_cpus + self._managers.min_shared_cpus, self._shared_pool))
        return _to_deficits(needs) + self.list_request_deficits(pod_requests_as_integers(pod) | {"pods": 1})

    def _cpus_on(self, nodes: NodeMask) -> CPUSet:
        masks = self._managers.machine.topology.numa_masks
        return CPUSet(sum(mask for node, mask in masks.items() if nodes >> node & 1))

    def _remember(self, key: Hashable, compute: Callable[[], Holdings]) -> Holdings:
        if key not in self._known:
            self._known[key] = compute()
        return self._known[key]

    @cached_property
    def _exclusive_cpus(self) -> Mapping[str, CPUSet]:
        return {uid: self._state.grants.cpu.held_by(uid) for uid in self._state.pods}

    @cached_property
    def _requests(self) -> Mapping[str, Mapping[str, int]]:
        rule = self._managers.resize_rule
        return {
            uid: pod_requests_as_integers(pod_with_admission_requests(record, rule)) | {"pods": 1}
            for uid, record in self._state.pods.items()
        }

    @cached_property
    def _shared_pool(self) -> Holdings:
        sizes = {uid: len(cpus) for uid, cpus in self._exclusive_cpus.items()}
        return Holdings.of(sizes, len(self._state.grants.cpu.default))

    def _get_requests(self, resource: str) -> Holdings:
        def compute() -> Holdings:
            sizes = {uid: requests.get(resource, 0) for uid, requests in self._requests.items()}
            return Holdings.of(sizes, amount(resource, self._node.allocatable[resource]) - sum(sizes.values()))

        return self._remember(("requests", resource), compute)

    def _get_cpus(self, cpus: CPUSet, wanted: CPUPreferences) -> Holdings:
        manager = self._managers.cpu
        assert manager is not None
        needs_whole_cores = wanted.needs_whole_cores or manager.options.full_pcpus_only

        def compute() -> Holdings:
            free = manager.unallocated_cpus(self._state.grants.cpu) - manager.reserved
            usable = cpus - manager.reserved
            if not needs_whole_cores:
                sizes = {uid: len(held & usable) for uid, held in self._exclusive_cpus.items()}
                return Holdings.of(sizes, len(free & usable))
            owners = {cpu: uid for uid, held in self._exclusive_cpus.items() for cpu in held}
            lots = Counter[Holders]()
            for core in map(CPUSet, manager.topology.core_masks.values()):
                if core <= usable and all(cpu in owners for cpu in core - free):
                    lots[frozenset(owners[cpu] for cpu in core - free)] += len(core)
            free_count = lots.pop(frozenset(), 0)
            return Holdings(lots, free_count)

        return self._remember(("cpus", cpus, needs_whole_cores), compute)

    def _get_memory(self, kind: str, nodes: NodeMask) -> Holdings:
        def compute() -> Holdings:
            memory, sizes = self._state.grants.memory, {}
            for uid in self._state.pods:
                blocks = charged_blocks(memory, uid)
                sizes[uid] = sum(block.size for block in blocks if block.type == kind and block.nodes & nodes)
            tables = (state.memory.get(kind) for node, state in memory.machine.items() if nodes >> node & 1)
            return Holdings.of(sizes, sum(table.free for table in tables if table is not None))

        return self._remember(("memory", kind, nodes), compute)

    def _get_other_groups(self, nodes: NodeMask) -> Holdings:
        """Return the pods that must all go, because a NUMA node's memory belongs to one group of nodes at a time."""

        def compute() -> Holdings:
            sizes = {}
            for uid in self._state.pods:
                groups = (block.nodes for block in charged_blocks(self._state.grants.memory, uid))
                sizes[uid] = int(any(group & nodes and group != nodes for group in groups))
            return Holdings.of(sizes, -sum(sizes.values()))

        return self._remember(("groups", nodes), compute)


@dataclass(frozen=True, slots=True)
class RoomNeeded:
    """What the search for victims knows about the node, for one waiting pod."""

    pod: Pod
    holdings: NodeHoldings
    fits_without: Callable[[Collection[str]], bool]  # whether the pod would be admitted without these UIDs
    find_reservation: Callable[[], str]  # why it must leave the room to an earlier pod of its queue, or ""; can be slow
    # Given all victims and some of them: how many of the latter would then reclaim. None within that look ahead.
    count_reclaims: Callable[[Collection[str], Collection[str]], int] | None


class VictimChoice(NamedTuple):
    """The result of a search for victims."""

    victims: Sequence[Victim] = ()  # in an order in which the rules allow them
    obstacle: str = ""  # why there are none


def _to_deficits(needs: Sequence[tuple[int, Holdings]]) -> list[Deficit]:
    return [Deficit(size - holdings.free, holdings) for size, holdings in needs if size > holdings.free]

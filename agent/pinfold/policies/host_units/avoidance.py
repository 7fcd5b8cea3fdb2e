"""Keeps new exclusive CPUs off the CPUs that running programs need.

Those are the CPUs to which host units are confined (`pinfold.policies.host_units.conflicts`), and those on which containers have
started (`pinfold.policies.start_cpus`).

This is only a preference. A request is first decided as the kubelet decides it. If the result takes such CPUs, the request
is repeated with some of them hidden, and the new result is used if it is aligned at least as well. The aims are, in order:

1. Every unit keeps one CPU.
2. Every running container keeps one of its first CPUs. For a container of the pod itself, the other CPUs are hidden.
3. A unit with few CPUs keeps all of them. So does a container that has left them for the shared pool, so that it can return.
   That alone moves no pod to other NUMA nodes.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from pinfold.model.cpuset import CPUSet, NodeMask, union
from pinfold.model.state import CPUState, Grants, nodes_of
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.cpumanager.growth import grow
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.host_units.conflicts import Confinement, is_narrow
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.policies.topologymanager.hints import Hint

_MAX_ATTEMPTS = 16  # for each part of a search; each costs as much as the first decision
_HIDDEN = "<confined>"  # the owner of the hidden CPUs during an attempt; not a valid pod UID


class _Allocation(Protocol):
    @property
    def grants(self) -> Grants: ...

    @property
    def affinities(self) -> Mapping[str, Hint]: ...


class _Alignment(NamedTuple):
    cpus_by_node: Mapping[int, int]
    memory_nodes: NodeMask
    isolated_cpus: int
    spread: tuple[int, ...]  # measures that must not grow


def with_confined_cpus(managers: Managers, confinements: Iterable[Confinement]) -> Managers:
    """Return managers that avoid the CPUs of these units; the same object if that changes nothing."""
    if (manager := managers.cpu) is None:
        return managers
    online = manager.topology.all
    relevant = {
        each.cpus
        for each in confinements
        if each.cpus & manager.allocatable and (is_narrow(each.cpus, online) or not each.cpus & manager.reserved)
    }
    confined = tuple(sorted(relevant, key=lambda cpus: (len(cpus), cpus.mask)))
    if confined == managers.config.confined_cpus:
        return managers
    return replace(managers, config=replace(managers.config, confined_cpus=confined))


def allocates_new_cpus(before: CPUState, after: CPUState) -> bool:
    """Return whether any pod gets an exclusive CPU that it did not have. The host's units affect no other decision."""
    if after is before:
        return False
    return any(after.held_by(uid) - before.held_by(uid) for uid in {*after.entries, *after.pod_entries})


def avoid_confined_cpus[Result: _Allocation](
    managers: Managers,
    grants: Grants,
    uid: str,
    usual: Result,
    decide: Callable[[Managers, Grants], Result | None],
    *,
    has_devices: bool,
) -> tuple[Result, Grants]:
    """Return the best result for a pod's admission or resize, and the node's allocations after it.

    grants: the allocations before the request.
    usual: the result of `decide(managers, grants)`.
    decide: repeats the request; returns None if it is rejected.
    has_devices: whether the pod has devices, or is where its scheduler expects it. It then has as many CPUs on each NUMA node
        as in `usual`.
    """
    has_aims = managers.config.confined_cpus or managers.start_cpus
    if managers.cpu is None or not has_aims or managers.ignored_hint is PlacementHint.HOST_UNITS:
        return usual, usual.grants
    online = managers.cpu.topology.all
    of_units = union(cpus for cpus in managers.config.confined_cpus if is_narrow(cpus, online))
    of_containers = union(cpus for cpus in managers.start_cpus.shared if is_narrow(cpus, online))
    search = _Search(managers, managers.cpu, grants, uid, decide, usual, usual, usual.grants)
    if managers.start_cpus:  # on the same NUMA nodes, the pod leaves later pods the same room
        search.run(of_units | of_containers, keeps_nodes=True)
    must_move = search.count_displaced(search.best_grants) > 0
    search.run(of_units | of_containers if must_move else of_units, keeps_nodes=has_devices)
    return search.best, search.best_grants


@dataclass(slots=True)
class _Search[Result: _Allocation]:
    """A greedy search for the CPUs that can be hidden from one request."""

    managers: Managers
    manager: CPUManager
    before: Grants
    uid: str
    decide: Callable[[Managers, Grants], Result | None]
    usual: Result
    best: Result
    best_grants: Grants
    dedicated: CPUSet = field(default_factory=CPUSet)  # the CPUs of the third aim
    keeps_nodes: bool = False
    attempts: int = 0

    def run(self, dedicated: CPUSet, *, keeps_nodes: bool) -> None:
        self.dedicated, self.keeps_nodes, self.attempts = dedicated, keeps_nodes, 0
        if self._cost(self.best_grants) == (0, 0, 0):
            return
        free = self.manager.unallocated_cpus(self.before.cpu) - self.manager.reserved
        hidden = self._leave_to_others(free)
        self.attempts = 0
        for name in self.managers.start_cpus.own:
            self._keep_start_cpu(name, free, hidden)

    def _leave_to_others(self, free: CPUSet) -> CPUSet:
        """Hide the CPUs of the units and of the containers in the shared pool. Return those that `best` does without."""
        confined = [*self.managers.config.confined_cpus, *self.managers.start_cpus.shared]
        for name, cpus in self.managers.start_cpus.own.items():
            if name not in self.usual.grants.cpu.entries.get(self.uid, {}):
                confined.append(cpus & self.before.cpu.default)
        at_risk = [cpus & free for cpus in confined if cpus & free and not cpus & self.manager.reserved]
        dedicated = self.dedicated & free
        hidden = dedicated | union(self._one_cpu_of(each) for each in at_risk if not each & dedicated)
        if self._try_without(hidden):
            return hidden
        hidden = union(map(self._one_cpu_of, at_risk))
        if not (dedicated and self._try_without(hidden)):
            hidden = CPUSet()
        for cpus in at_risk:
            if not cpus & hidden and self._try_without(hidden | (one := self._one_cpu_of(cpus))):
                hidden |= one
        hidden |= dedicated - self._taken(self.best_grants)
        for core in reversed(list(self.manager.topology.core_masks.values())):
            if (more := dedicated & CPUSet(core)) and self._try_without(hidden | more):
                hidden |= more
        return hidden

    def _keep_start_cpu(self, name: str, free: CPUSet, hidden: CPUSet) -> None:
        """Make `best` a result in which one of the pod's pinned containers has one of its first CPUs, if there is a good one."""
        started = self.managers.start_cpus.own[name]
        held = self.before.cpu.entries.get(self.uid, {}).get(name, CPUSet())
        taken = self._taken(self.best_grants)
        if name not in self._list_displaced(self.best_grants):
            return
        if started & held:  # a decrease has released them
            for cpu in self._list_seeds(started & held, held):
                start_cpus = replace(self.managers.start_cpus, kept=self.managers.start_cpus.kept | cpu)
                managers = replace(self.managers, start_cpus=start_cpus)
                if self._try(managers, hidden) and name not in self._list_displaced(self.best_grants):
                    self.managers = managers
                    return
        elif taken:
            for offered in dict.fromkeys(self._list_offers(started, held, taken, free - hidden, free)):
                if self._try(self.managers, free - offered) and name not in self._list_displaced(self.best_grants):
                    return

    def _list_offers(self, started: CPUSet, held: CPUSet, taken: CPUSet, *pools: CPUSet) -> Iterator[CPUSet]:
        """Yield free CPUs to take instead of `taken`, among which an allocation cannot do without one of `started`."""
        topology = self.manager.topology
        of_pod = union(self.managers.start_cpus.own.values())
        for pool in dict.fromkeys(pools):
            seeds = [of_pod & pool, started & pool, *self._list_seeds(started & pool, pool)]
            for seed in seeds if started & pool else ():
                nodes = numa_nodes_of(topology, seed) or 0
                near = cpus_of_numa_nodes(self.manager, nodes)
                elsewhere = taken - near if taken & near else CPUSet()  # the pod's other NUMA nodes stay as they are
                count = len(taken - elsewhere)
                if len(seed) < count and self.manager.options.full_pcpus_only:
                    seed = topology.whole_cores_of(seed) & pool
                with suppress(NotEnoughCPUs, SMTAlignmentError):
                    yield elsewhere | grow(self.manager, pool - elsewhere, held | seed, count - len(seed), nodes)

    def _list_seeds(self, cpus: CPUSet, pool: CPUSet) -> Iterator[CPUSet]:
        """Yield one of these CPUs for each uncore cache and NUMA node. If possible, its whole core is in `pool`."""
        topology = self.manager.topology
        seeds: dict[tuple[int, int], int] = {}
        for cpu in (*(cpus - topology.whole_cores_of(topology.all - pool)), *(cpus & topology.all)):
            seeds.setdefault((topology.by_id[cpu].numa, topology.by_id[cpu].uncore), cpu)
        return (CPUSet.of([cpu]) for cpu in seeds.values())

    def _list_displaced(self, after: Grants) -> list[str]:
        """Return the pod's containers that have none of their first CPUs."""
        entries = after.cpu.entries.get(self.uid, {})
        own = self.managers.start_cpus.own
        return [name for name, cpus in own.items() if not cpus & entries.get(name, after.cpu.default)]

    def _one_cpu_of(self, cpus: CPUSet) -> CPUSet:
        """Return the CPU that is easiest to do without. Allocation starts at the lowest ID."""
        return CPUSet.of([max(cpus - self._taken(self.best_grants) or cpus)])

    def _taken(self, after: Grants) -> CPUSet:
        return after.cpu.held_by(self.uid) - self.before.cpu.held_by(self.uid)

    def _cost(self, after: Grants) -> tuple[int, int, int]:
        """Return the numbers of settings and of containers that lose their last CPU, and of dedicated CPUs that are taken."""
        taken, held = self._taken(after), after.cpu.held
        starved = sum(bool(cpus & taken) and cpus <= held for cpus in self.managers.config.confined_cpus)
        return starved, self.count_displaced(after), len(taken & self.dedicated)

    def count_displaced(self, after: Grants) -> int:
        """Return the number of running containers that the result leaves without any of their first CPUs."""
        taken, held = self._taken(after), after.cpu.held
        others = sum(bool(cpus & taken) and cpus <= held for cpus in self.managers.start_cpus.shared)
        return others + len(self._list_displaced(after))

    def _try_without(self, hidden: CPUSet) -> bool:
        """Make `best` a result without these CPUs, if there is a good one. Return whether it now is."""
        if not hidden & self._taken(self.best_grants):
            return True
        return self._try(self.managers, hidden)

    def _try(self, managers: Managers, hidden: CPUSet) -> bool:
        """Repeat the request without these CPUs. Return whether the result is better, and so has become `best`."""
        while self.attempts < _MAX_ATTEMPTS and (found := self._decide_without(managers, hidden)) is not None:
            result, after = found
            if self._is_as_aligned(result):
                if self._cost(after) >= self._cost(self.best_grants):
                    return False
                self.best, self.best_grants = found
                return True
            # The lowest NUMA node that has enough CPUs wins, even if they are no longer whole cores.
            nodes = numa_nodes_of(self.manager.topology, self._taken(after)) or 0
            if self.keeps_nodes:
                usual_nodes = numa_nodes_of(self.manager.topology, self.usual.grants.cpu.held_by(self.uid)) or 0
                nodes = self.managers.machine.numa_mask & ~usual_nodes
            if (more := cpus_of_numa_nodes(self.manager, nodes)) <= hidden:
                break
            hidden |= more
        return False

    def _decide_without(self, managers: Managers, cpus: CPUSet) -> tuple[Result, Grants] | None:
        self.attempts += 1
        state = self.before.cpu
        hidden = cpus & self.manager.unallocated_cpus(state) - self.manager.reserved
        shared = hidden & state.default  # these still count toward the minimum of the shared pool
        managers = replace(managers, min_shared_cpus=max(managers.min_shared_cpus - len(shared), 0))
        reduced = CPUState(state.default - hidden, state.entries, {**state.pod_entries, _HIDDEN: hidden})
        if (result := self.decide(managers, replace(self.before, cpu=reduced))) is None:
            return None
        after = result.grants.cpu
        pod_entries = {uid: held for uid, held in after.pod_entries.items() if uid != _HIDDEN}
        return result, replace(result.grants, cpu=CPUState(after.default | shared, after.entries, pod_entries))

    def _is_as_aligned(self, result: Result) -> bool:
        usual, other = self._measure_alignment(self.usual), self._measure_alignment(result)
        if usual.keys() != other.keys():
            return False
        for name, old in usual.items():
            new = other[name]
            if new.isolated_cpus != old.isolated_cpus or not self._may_move(old, new):
                return False
            if any(now > before for before, now in zip(old.spread, new.spread, strict=True)):
                return False
        return True

    def _may_move(self, old: _Alignment, new: _Alignment) -> bool:
        """Return whether the new NUMA nodes are as good. Another group of several nodes may be further apart."""
        if self.keeps_nodes:
            return (new.cpus_by_node, new.memory_nodes) == (old.cpus_by_node, old.memory_nodes)
        if len(new.cpus_by_node) == 1 or new.cpus_by_node == old.cpus_by_node:
            return True
        return new.cpus_by_node.keys() == old.cpus_by_node.keys() and not self.manager.options.distribute_across_numa

    def _measure_alignment(self, result: Result) -> dict[str, _Alignment]:
        """Return the alignment of each container, and of the pod ("")."""
        topology, options, grants = self.manager.topology, self.manager.options, result.grants
        memory = {**grants.memory.entries.get(self.uid, {}), "": grants.memory.pod_entries.get(self.uid, ())}
        cpusets = {**grants.cpu.entries.get(self.uid, {}), "": grants.cpu.held_by(self.uid)}
        alignments = {}
        for name in {*cpusets, *memory}:
            cpus, memory_nodes = cpusets.get(name, CPUSet()), nodes_of(memory.get(name, ()))
            hint = result.affinities.get(name)
            sockets, caches, cores = (
                sum(bool(mask & cpus.mask) for mask in masks.values())
                for masks in (topology.socket_masks, topology.uncore_masks, topology.core_masks)
            )
            split = len(topology.whole_cores_of(cpus) - cpus)  # `cores` misses that if cores differ in size
            if options.distribute_across_cores:
                cores, split = -cores, 0
            remote = cpus - cpus_of_numa_nodes(self.manager, memory_nodes) if memory_nodes else CPUSet()
            is_unpreferred = hint is not None and not hint.preferred
            spread = (sockets, caches, cores, split, len(remote), memory_nodes.bit_count(), is_unpreferred)
            by_node = Counter(topology.by_id[cpu].numa for cpu in cpus & topology.all)
            alignments[name] = _Alignment(by_node, memory_nodes, len(cpus & self.manager.isolated), spread)
        return alignments

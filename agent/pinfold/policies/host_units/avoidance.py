"""Keeps new exclusive CPUs off the CPUs to which host units are confined (`pinfold.policies.host_units.conflicts`).

This is only a preference. A request is first decided as the kubelet decides it. If the result takes such CPUs, the request
is repeated with some of them hidden, and the new result is used if it is aligned at least as well. The most important aim is
that every unit keeps one CPU. The second is that a unit with few CPUs keeps all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Generic, Protocol, TypeVar

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.state import CPUState, Grants, nodes_of
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.host_units.conflicts import Confinement, is_narrow
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.topologymanager.hints import Hint

_MAX_ATTEMPTS = 16  # for one request; each costs as much as the first decision
_HIDDEN = "<confined>"  # the owner of the hidden CPUs during an attempt; not a valid pod UID


class _Allocation(Protocol):
    @property
    def grants(self) -> Grants: ...

    @property
    def affinities(self) -> Mapping[str, Hint]: ...


_Result = TypeVar("_Result", bound=_Allocation)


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


def avoid_confined_cpus(
    managers: Managers,
    grants: Grants,
    uid: str,
    usual: _Result,
    decide: Callable[[Managers, Grants], _Result | None],
    *,
    has_devices: bool,
) -> tuple[_Result, Grants]:
    """Return the best result for a pod's admission or resize, and the node's allocations after it.

    grants: the allocations before the request.
    usual: the result of `decide(managers, grants)`.
    decide: repeats the request; returns None if it is rejected.
    has_devices: whether the pod has devices, or is where its scheduler expects it. It then stays on the NUMA nodes of `usual`.
    """
    if managers.cpu is None or not managers.config.confined_cpus or managers.ignored_hint is PlacementHint.HOST_UNITS:
        return usual, usual.grants
    search = _Search(managers, managers.cpu, grants, uid, decide, has_devices, usual, usual, usual.grants)
    search.run()
    return search.best, search.best_grants


@dataclass(slots=True)
class _Search(Generic[_Result]):
    """A greedy search for the CPUs that can be hidden from one request."""

    managers: Managers
    manager: CPUManager
    before: Grants
    uid: str
    decide: Callable[[Managers, Grants], _Result | None]
    has_devices: bool
    usual: _Result
    best: _Result
    best_grants: Grants
    attempts: int = 0

    def run(self) -> None:
        if self._cost(self.best_grants) == (0, 0):
            return
        free = self.manager.unallocated_cpus(self.before.cpu) - self.manager.reserved
        at_risk = [
            left
            for cpus in self.managers.config.confined_cpus
            if (left := cpus & free) and not cpus & self.manager.reserved
        ]
        dedicated = self._dedicated_cpus() & free
        if self._try_without(dedicated | union(self._one_cpu_of(each) for each in at_risk if not each & dedicated)):
            return
        hidden = CPUSet()
        for cpus in at_risk:
            if not cpus & hidden and self._try_without(hidden | (one := self._one_cpu_of(cpus))):
                hidden |= one
        hidden |= dedicated - self._taken(self.best_grants)
        for core in reversed(list(self.manager.topology.core_masks.values())):
            if (more := dedicated & CPUSet(core)) and self._try_without(hidden | more):
                hidden |= more

    def _dedicated_cpus(self) -> CPUSet:
        return union(each for each in self.managers.config.confined_cpus if is_narrow(each, self.manager.topology.all))

    def _one_cpu_of(self, cpus: CPUSet) -> CPUSet:
        """Return the CPU that is easiest to do without. Allocation starts at the lowest ID."""
        return CPUSet.of([max(cpus - self._taken(self.best_grants) or cpus)])

    def _taken(self, after: Grants) -> CPUSet:
        return after.cpu.held_by(self.uid) - self.before.cpu.held_by(self.uid)

    def _cost(self, after: Grants) -> tuple[int, int]:
        """Return the number of settings that lose their last CPU, and the number of dedicated CPUs that are taken."""
        taken, held = self._taken(after), after.cpu.held
        starved = sum(bool(cpus & taken) and cpus <= held for cpus in self.managers.config.confined_cpus)
        return starved, len(taken & self._dedicated_cpus())

    def _try_without(self, hidden: CPUSet) -> bool:
        """Make `best` a result without these CPUs, if there is a good one. Return whether it now is."""
        if not hidden & self._taken(self.best_grants):
            return True
        while self.attempts < _MAX_ATTEMPTS and (found := self._decide_without(hidden)) is not None:
            result, after = found
            if self._is_as_aligned(result):
                if self._cost(after) >= self._cost(self.best_grants):
                    return False
                self.best, self.best_grants = found
                return True
            # The lowest NUMA node that has enough CPUs wins, even if they are no longer whole cores.
            nodes = numa_nodes_of(self.manager.topology, self._taken(after)) or 0
            if (more := cpus_of_numa_nodes(self.manager, nodes)) <= hidden:
                break
            hidden |= more
        return False

    def _decide_without(self, cpus: CPUSet) -> tuple[_Result, Grants] | None:
        self.attempts += 1
        state = self.before.cpu
        hidden = cpus & self.manager.unallocated_cpus(state) - self.manager.reserved
        shared = hidden & state.default  # these still count toward the minimum of the shared pool
        managers = replace(self.managers, min_shared_cpus=max(self.managers.min_shared_cpus - len(shared), 0))
        reduced = CPUState(state.default - hidden, state.entries, {**state.pod_entries, _HIDDEN: hidden})
        if (result := self.decide(managers, replace(self.before, cpu=reduced))) is None:
            return None
        after = result.grants.cpu
        pod_entries = {uid: held for uid, held in after.pod_entries.items() if uid != _HIDDEN}
        return result, replace(result.grants, cpu=CPUState(after.default | shared, after.entries, pod_entries))

    def _is_as_aligned(self, result: _Result) -> bool:
        usual, other = (dict(self._measure_alignment(each)) for each in (self.usual, result))
        return usual.keys() == other.keys() and all(
            kind == other[name][0] and all(new <= old for old, new in zip(spread, other[name][1], strict=True))
            for name, (kind, spread) in usual.items()
        )

    def _measure_alignment(self, result: _Result) -> Iterator[tuple[str, tuple[tuple[int, ...], tuple[int, ...]]]]:
        """Yield two tuples for each container, and for the pod (""): what must not change, and what must not grow."""
        topology, options, grants = self.manager.topology, self.manager.options, result.grants
        memory = {**grants.memory.entries.get(self.uid, {}), "": grants.memory.pod_entries.get(self.uid, ())}
        cpusets = {**grants.cpu.entries.get(self.uid, {}), "": grants.cpu.held_by(self.uid)}
        for name in {*cpusets, *memory}:
            cpus, memory_nodes = cpusets.get(name, CPUSet()), nodes_of(memory.get(name, ()))
            nodes, hint = numa_nodes_of(topology, cpus) or 0, result.affinities.get(name)
            sockets, caches, cores = (
                sum(bool(mask & cpus.mask) for mask in masks.values())
                for masks in (topology.socket_masks, topology.uncore_masks, topology.core_masks)
            )
            # Another group of several NUMA nodes may be further apart.
            fixed_nodes = nodes if self.has_devices or nodes.bit_count() > 1 else 0
            remote = cpus - cpus_of_numa_nodes(self.manager, memory_nodes) if memory_nodes else CPUSet()
            yield (
                name,
                (
                    (fixed_nodes, len(cpus & self.manager.isolated)),
                    (
                        sockets,
                        caches,
                        -cores if options.distribute_across_cores else cores,
                        len(remote),
                        memory_nodes.bit_count(),
                        hint is not None and not hint.preferred,
                    ),
                ),
            )

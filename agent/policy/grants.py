"""What pods hold: who holds anything, what the end of a pod or of an init container gives back, and a restart.

Over a restart a running pod keeps what it holds, whatever has changed around it. The kubelet refuses to start if reserved
CPUs, options, policies or memory differ from its file; here the pools are fitted round what is held (`refit`). Which of these
changes an operator must confirm first is decided in `agent.policy.repair.apply`.
Source: kubelet cm/cpumanager/policy_static.go and cm/memorymanager/policy_static.go, RemoveContainer; KEP-693.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import replace

from agent.model.cpuset import CPUSet, bits, union
from agent.model.derived import without
from agent.model.pod import ContainerKind, Pod, most_at_once
from agent.model.quantity import ZERO
from agent.model.state import CPUState, Grants, MemoryState, MemoryTable, NUMANodeState, PodRecord, nodes_of
from agent.policy.cpumanager.assignment import take_cpus
from agent.policy.cpumanager.static import CPUManager
from agent.policy.managers import Managers
from agent.policy.memorymanager import static as memory_static
from agent.policy.memorymanager.static import MemoryManager, fresh_machine_state
from agent.policy.memorymanager.tables import charged_blocks, count
from agent.policy.pods.requests import SizingOptions, pod_requests


def holds(grants: Grants, uid: str) -> bool:
    """Whether this pod has any grant."""
    return (
        uid in grants.cpu.entries
        or uid in grants.cpu.pod_entries
        or uid in grants.memory.entries
        or uid in grants.memory.pod_entries
    )


def remove(managers: Managers, grants: Grants, uid: str) -> Grants:
    """The grants after this pod ended: its CPUs go back to the shared pool, its memory to the nodes."""
    if not holds(grants, uid):
        return grants
    cpu, memory = grants.cpu, grants.memory
    held = cpu.held_by(uid)
    others = CPUState(cpu.default, without(cpu.entries, uid), without(cpu.pod_entries, uid))
    if managers.cpu is not None:
        # two pods can hold one CPU, if a kubelet's file said so
        returned = (held & managers.cpu.managed) - others.held
    else:  # with policy none there is a shared pool only while pods hold CPUs of the static policy
        returned = (held & managers.machine.topology.all) - others.held if cpu.default else CPUSet()
    machine = memory.machine
    if uid in memory.pod_entries:
        machine = memory_static.release(machine, memory.pod_entries[uid])
    else:
        for blocks in memory.entries.get(uid, {}).values():
            machine = memory_static.release(machine, blocks)
    return Grants(
        replace(others, default=cpu.default | returned),
        MemoryState(machine, without(memory.entries, uid), without(memory.pod_entries, uid)),
    )


def init_containers_ended(managers: Managers, grants: Grants, pod: Pod, name: str) -> Grants:
    """The grants once container `name` of the pod runs: the pod holds what schedulers count for it, and no more.

    They count the larger of what its init containers and the others request, for the pod's whole life (KEP-753). Where the
    others did not use all CPUs or memory of the init containers again, the pod held more until these had ended. An init
    container that runs again, in a new sandbox, uses what its pod holds.
    """
    init = {each.name for each in pod.containers if each.kind is ContainerKind.INIT}
    if not init or memory_static.finished_before(pod.containers, name) != init:
        return grants
    cpu = _without_extra_cpus(managers, grants.cpu, pod, init)
    memory = _without_extra_memory(grants.memory, pod, init)
    return grants if cpu is grants.cpu and memory is grants.memory else Grants(cpu, memory)


def _without_extra_cpus(managers: Managers, cpu: CPUState, pod: Pod, init: Set[str]) -> CPUState:
    manager = managers.cpu
    if manager is None or pod.uid in cpu.pod_entries:
        return cpu
    entries = cpu.entries.get(pod.uid, {})
    ordinary = {name: cpus for name, cpus in entries.items() if not cpus & manager.isolated}
    isolated = {name: cpus for name, cpus in entries.items() if name not in ordinary}
    if not all(cpus <= manager.isolated for cpus in isolated.values()):  # granted before the kinds were kept apart
        return _release_extra_cpus(manager, cpu, pod, init, entries)
    return _release_extra_cpus(manager, _release_extra_cpus(manager, cpu, pod, init, ordinary), pod, init, isolated)


def _release_extra_cpus(
    manager: CPUManager, cpu: CPUState, pod: Pod, init: Set[str], entries: Mapping[str, CPUSet]
) -> CPUState:
    """Release what these containers hold beyond their need at one time. They have CPUs of one kind."""
    held = union(entries.values())
    others = union(cpus for name, cpus in entries.items() if name not in init)
    counted = most_at_once((each.kind, len(entries.get(each.name, ()))) for each in pod.containers)
    extra = len(held) - max(counted, len(others))
    if extra <= 0:
        return cpu
    kept = held - take_cpus(manager.topology, held - others, extra, manager.pick)
    again = {**cpu.entries[pod.uid], **{name: _within(cpus, kept) for name, cpus in entries.items() if name in init}}
    return CPUState(cpu.default | ((held - kept) & manager.managed), {**cpu.entries, pod.uid: again}, cpu.pod_entries)


def _within(cpus: CPUSet, kept: CPUSet) -> CPUSet:
    """As many CPUs as before, of those that the pod keeps; the same ones first."""
    same = cpus & kept
    return same | CPUSet.of(cpu for cpu, _ in zip(kept - same, range(len(cpus) - len(same)), strict=False))


def _without_extra_memory(memory: MemoryState, pod: Pod, init: Set[str]) -> MemoryState:
    entries = dict(memory.entries.get(pod.uid, {}))
    if pod.uid in memory.pod_entries:
        return memory
    counted, machine = memory_static.pod_request(pod), memory.machine
    held: dict[str, int] = {}
    for block in (block for blocks in entries.values() for block in blocks):
        held[block.type] = held.get(block.type, 0) + block.size
    for name in sorted(init & entries.keys()):
        blocks = entries[name]
        if any(block.size for block in blocks) and all(
            held[block.type] - block.size >= counted.get(block.type, 0) for block in blocks
        ):
            machine = memory_static.release(machine, blocks)
            held.update({block.type: held[block.type] - block.size for block in blocks})
            del entries[name]
    if machine is memory.machine:
        return memory
    return replace(memory, machine=machine, entries={**memory.entries, pod.uid: entries})


def container_started(grants: Grants, pod: Pod, name: str) -> Grants:
    """The same as a kubelet does it, for its recorded decisions: earlier ordinary init containers no longer hold memory.

    Their CPU entries stay for the life of the pod. Pod-level memory stays with the pod.
    """
    entries = grants.memory.entries.get(pod.uid)
    if entries is None:
        return grants
    finished = memory_static.finished_before(pod.containers, name)
    gone = [blocks for container, blocks in entries.items() if container in finished]
    if not gone:
        return grants
    machine = grants.memory.machine
    if pod.uid not in grants.memory.pod_entries:
        for blocks in gone:
            machine = memory_static.release(machine, blocks)
    left = {container: blocks for container, blocks in entries.items() if container not in finished}
    memory = replace(grants.memory, machine=machine, entries={**grants.memory.entries, pod.uid: left})
    return replace(grants, memory=memory)


def hold_back(grants: Grants, pods: Iterable[PodRecord]) -> Grants:
    """The grants for a new admission: memory that a shrunk pod still uses is not free (KEP-1287: the kernel may not let go).

    Of memory over several nodes it is not known where it lies, so it counts on each of them. `free_again` ends this.
    """
    stuck: dict[int, int] = {}
    for record in pods:
        if record.resize.actual is not None and charged_blocks(grants.memory, record.pod.uid):
            in_force, allocated = (
                pod_requests(pod, SizingOptions()).get("memory", ZERO).value()
                for pod in (record.resize.actual, record.pod)
            )
            for node in bits(nodes_of(charged_blocks(grants.memory, record.pod.uid))):
                stuck[node] = stuck.get(node, 0) + max(in_force - allocated, 0)
    return _with_held(grants, stuck) if any(stuck.values()) else grants


def _with_held(grants: Grants, held: Mapping[int, int]) -> Grants:
    """So much more memory is reserved on these nodes, as far as it is there."""
    machine = dict(grants.memory.machine)
    for node, size in held.items():
        state = machine.get(node)
        table = state.memory.get("memory") if state is not None else None
        if state is not None and table is not None:
            kept = table.reserved + size
            table = replace(table, reserved=kept, free=max(table.allocatable - kept, 0))
            machine[node] = replace(state, memory={**state.memory, "memory": table})
    return replace(grants, memory=replace(grants.memory, machine=machine))


def free_again(before: Grants, held_back: Grants, after: Grants, uid: str) -> Grants:
    """The grants after a decision about this pod: every table says again what is promised.

    before: as they were, held_back: what `hold_back` made of them, after: what the decision made of that.
    """
    if held_back is before:
        return after
    if after is held_back:
        return before
    machine = memory_static.release(before.memory.machine, charged_blocks(before.memory, uid))
    for block in charged_blocks(after.memory, uid):
        machine = memory_static.charge(machine, block.nodes, block.type, block.size)
    return replace(after, memory=replace(after.memory, machine=machine))


def fresh(managers: Managers) -> Grants:
    """The grants of a node that has given nothing away."""
    cpu = CPUState(managers.cpu.managed) if managers.cpu is not None else CPUState()
    memory = MemoryState(fresh_machine_state(managers.memory)) if managers.memory is not None else MemoryState()
    return Grants(cpu, memory)


def refit(managers: Managers, grants: Grants) -> Grants:
    """The same holdings under these managers: the shared pool and the memory tables are fitted round them.

    The shared pool is every managed CPU that no pod holds: new CPUs join it, newly reserved ones leave it under strict
    reservation. Memory tables take the new totals and reservations; what is reserved stays, free never goes below zero.
    A manager that is off has no pool and no tables, yet running pods keep what they hold until they end. Once it is on again,
    its tables are counted anew from their blocks.
    """
    return Grants(_refit_cpu(managers.cpu, grants.cpu), _refit_memory(managers.memory, grants.memory))


def _refit_cpu(manager: CPUManager | None, cpu: CPUState) -> CPUState:
    if manager is None:
        return CPUState(CPUSet(), cpu.entries, cpu.pod_entries)
    return CPUState(manager.managed - cpu.held, cpu.entries, cpu.pod_entries)


def _refit_memory(manager: MemoryManager | None, memory: MemoryState) -> MemoryState:
    if manager is None:
        return MemoryState({}, memory.entries, memory.pod_entries)
    machine: dict[int, NUMANodeState] = fresh_machine_state(manager)
    if not memory.machine:
        return MemoryState(count(machine, memory).machine, memory.entries, memory.pod_entries)
    for node, old in memory.machine.items():
        new = machine.get(node)
        if new is not None:
            machine[node] = NUMANodeState(old.assignments, old.cells, _refit_tables(old, new.memory))
    return MemoryState(machine, memory.entries, memory.pod_entries)


def _refit_tables(old: NUMANodeState, new: Mapping[str, MemoryTable]) -> Mapping[str, MemoryTable]:
    tables = dict(new)
    for resource, table in new.items():
        reserved = old.memory[resource].reserved if resource in old.memory else 0
        free = max(table.allocatable - reserved, 0)
        tables[resource] = MemoryTable(table.total, table.system_reserved, table.allocatable, reserved, free)
    return tables

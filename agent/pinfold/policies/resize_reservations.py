"""Reserves the free CPUs and memory that waiting resizes need, so that new pods do not take them.

A resize waits if it is deferred, or if the kubelet has accepted it and the pod cannot get its new allocation yet. A pod that
has lost CPUs or memory waits in the same way. It reserves what is free on the NUMA nodes that it needs, up to the amount that
it lacks, and nothing if it would not fit even without other pods. Reservations are computed from the state, and are never
stored. They do not apply to other resizes, because two resizes could then block each other.

Resizes that the kubelet has accepted reserve first, and then those of pods that have an allocation. Priority, and then the
longest wait, break ties. A resize that needs a further NUMA node prefers one that no later pod has entered, and then the most
free CPUs. A reservation does not keep new pods' memory off the NUMA nodes onto which pinned memory would have to grow.

Suppose that the kubelet has deferred a resize of `db`, and has admitted `web`. If `web` fits nowhere else, it gets the CPUs that
were set aside. Its request delays the resize anyway, so each pod would otherwise wait for the other.
Source: KAI-Scheduler's design "In-Place Pod Resize Accounting and Queue Admission".
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

from pinfold.model.cpuset import CPUSet, NodeMask, format_list, node_ids, node_mask, union, union_of
from pinfold.model.pod import MEMORY, ContainerKind, Pod
from pinfold.model.state import Blocks, Grants, PodPhase, PodRecord, ResizeState, State, nodes_of
from pinfold.model.text.plurals import join_names
from pinfold.policies.accepted_cpus import restrict_for_pod
from pinfold.policies.cpumanager.growth import grow
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.differences import SHORTAGE_REASONS, Reason, with_own_core_rule
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.grants import ResizeReservation, hold_back, holds, without_reserved
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import HELD_BY, in_words
from pinfold.policies.peak import find_peak, list_init_containers, sum_blocks
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.policies.resize.feasibility import fits_alone
from pinfold.policies.resize.shortfall import required_numa_nodes
from pinfold.policies.topologymanager.options import TopologyScope

_MAX_LISTED = 3  # the maximum number of pods in one message


@dataclass(frozen=True, slots=True)
class _Unit:
    """A container, or a pod in scope pod, whose CPUs and memory are aligned together."""

    cpus: CPUSet
    cpu_target: int
    memory: Blocks
    memory_target: int  # bytes
    device_nodes: NodeMask  # its stored NUMA affinity if the pod has devices, otherwise 0
    reused_bytes: int = 0  # what the pod's other containers give up on the same NUMA nodes


def waiting_target(record: PodRecord) -> Pod | None:
    """Return the pod at the size for which it is waiting; None if it is not waiting."""
    if record.phase is PodPhase.TERMINATING:
        return None
    if record.degraded_reason == Reason.RESIZE_SHORT:
        return record.pod
    has_own_resize = record.resize.state is ResizeState.DEFERRED and record.source not in KUBELET_SOURCES
    if record.degraded_reason in SHORTAGE_REASONS and not has_own_resize:
        return record.pod
    if record.unplaced is not None and record.was_resized:
        return record.pod
    return record.resize.desired if record.resize.state is ResizeState.DEFERRED else None


def find_reservations(
    managers: Managers, grants: Grants, pods: Iterable[PodRecord], *, before: str = ""
) -> tuple[ResizeReservation, ...]:
    """Return the reservations of the waiting resizes. Pods with an allocation reserve first, then by priority.

    before: the UID of an unplaced pod. If it is waiting too, only the reservations that precede its own are returned.
    """

    def rank(record: PodRecord, target: Pod) -> tuple[bool, bool, int, float]:
        is_soft, is_unplaced = _is_soft(record, target), not holds(grants, target.uid)
        return is_soft, is_unplaced, -(target.priority or 0), record.resize.since_seconds

    records = list(pods)
    waiting = [(record, target) for record in records if (target := waiting_target(record)) is not None]
    found, free = [], grants
    for record, target in sorted(waiting, key=lambda each: rank(*each)):
        if target.uid == before:
            break
        later = (each.pod.uid for each in records if each.admitted_seconds > record.resize.since_seconds)
        taken = union_of(numa_nodes_of_pod(managers, grants, uid) for uid in later)
        if (reservation := _reserve_for_pod(managers, free, record, target, taken)) is not None:
            found.append(reservation)
            free = without_reserved(free, [reservation])
    return tuple(found)


def pods_affecting_reservations(state: State, changing: Collection[PodRecord]) -> Collection[PodRecord]:
    """Return the pods that `find_reservations` needs, given those of `PodCensus.changing`."""
    if not any(map(waiting_target, changing)):
        return changing
    pods = {each.pod.uid: each for each in changing}
    return (pods | {uid: state.pods[uid] for uid in state.grants.holders if uid in state.pods}).values()


def numa_nodes_of_pod(managers: Managers, grants: Grants, uid: str) -> NodeMask:
    """Return the NUMA nodes of a pod's memory, or else of its exclusive CPUs; 0 if it has neither."""
    memory_nodes = nodes_of(charged_blocks(grants.memory, uid))
    return memory_nodes or numa_nodes_of(managers.machine.topology, grants.cpu.held_by(uid)) or 0


def _reserve_for_pod(
    managers: Managers, grants: Grants, record: PodRecord, target: Pod, avoided: NodeMask
) -> ResizeReservation | None:
    """Return None if there is nothing to reserve, or if the new size would not fit even without other pods.

    avoided: the NUMA nodes of the pods that have arrived since the resize began to wait. A reservation that moved there would
        give up its room on another node, and could do so again and again.
    """
    cpus, memory = CPUSet(), dict[int, int]()
    own = with_own_core_rule(managers, record) if record.obligations else managers
    restricted = restrict_for_pod(own, grants, target)[-1]
    for unit in _units(restricted, grants, record, target):
        if (part := _reserve_for_unit(restricted, grants, unit, avoided)) is None:
            return None
        grants, cpus = without_reserved(grants, [part]), cpus | part.cpus
        memory |= {node: memory.get(node, 0) + size for node, size in part.memory.items()}
    if not (cpus or memory) or not fits_alone(managers, grants, record, target):
        return None
    return ResizeReservation(target.namespaced_name, cpus, memory, _is_soft(record, target))


def effective_reservations(
    managers: Managers, grants: Grants, pods: Iterable[PodRecord]
) -> tuple[ResizeReservation, ...]:
    """Return the reservations that a new pod finds."""
    records = list(pods)
    return find_reservations(managers, hold_back(grants, records), records)


def free_for_new_pods(managers: Managers, grants: Grants, pods: Iterable[PodRecord]) -> Grants:
    """Return the allocations as a new pod finds them: without the memory of unfinished decreases, and without reservations."""
    records = list(pods)
    held = hold_back(grants, records)
    return without_reserved(held, find_reservations(managers, held, records))


def list_short_pods(state: State) -> set[str]:
    """Return the names of the pods that wait for what they have lost, and not for a resize."""
    return {record.pod.namespaced_name for record in state.pods.values() if record.degraded_reason in SHORTAGE_REASONS}


def describe_reservations(managers: Managers, state: State, reservations: Sequence[ResizeReservation]) -> str:
    """Describe the reservations, as the end of a rejection message."""
    short = list_short_pods(state)
    texts = []
    for reservation in reservations:
        holder = "the incomplete allocation" if reservation.pod in short else "the deferred resize"
        texts.append(f"{holder} of {reservation.pod} ({', '.join(_describe(managers, reservation))})")
    return HELD_BY + join_names(texts, _MAX_LISTED)


def _describe(managers: Managers, reservation: ResizeReservation) -> Iterator[str]:
    if nodes := numa_nodes_of(managers.machine.topology, reservation.cpus):
        yield f"{in_words('cpu', len(reservation.cpus))} on NUMA node {format_list(nodes)}"
    if memory := reservation.memory:
        yield f"{in_words(MEMORY, sum(memory.values()))} on NUMA node {format_list(node_mask(memory))}"


def _is_soft(record: PodRecord, target: Pod) -> bool:
    return record.source in KUBELET_SOURCES and target is not record.pod


def _units(managers: Managers, grants: Grants, record: PodRecord, target: Pod) -> Iterator[_Unit]:
    uid, asked = target.uid, exclusive_requests_in_scope(managers, target)
    cpus, memory = grants.cpu.entries.get(uid, {}), grants.memory.entries.get(uid, {})
    has_devices = any("/" in name for each in target.containers for name in each.resources.limits)
    admitted = {name: each.nodes or 0 for name, each in record.affinities.items() if has_devices}
    of_pod = next(iter(admitted.values()), 0)
    peak = find_peak(target, asked.cpus, asked.memory)
    if uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries or (asked.pod_cpus and not cpus):
        size, blocks = (asked.pod_memory or {}).get(MEMORY, 0), grants.memory.pod_entries.get(uid, ())
        yield _Unit(grants.cpu.held_by(uid), asked.pod_cpus, blocks, size, of_pod)
    elif managers.effective_scope is TopologyScope.POD:
        blocks = tuple(*each for each in memory.values())
        yield _Unit(union(cpus.values()), peak.cpus, blocks, peak.memory.get(MEMORY, 0), of_pod)
    else:
        lasting = [
            _Unit(
                cpus.get(name, CPUSet()),
                asked.cpus.get(name, 0),
                memory.get(name, ()),
                asked.memory.get(name, {}).get(MEMORY, 0),
                admitted.get(name, 0),
            )
            for name in (each.name for each in target.containers if each.kind is not ContainerKind.INIT)
        ]
        init_blocks = tuple(*memory.get(name, ()) for name in list_init_containers(target))
        units = list(_reuse_within_pod(managers, lasting, union(cpus.values()), init_blocks))
        yield from units
        # an init container first reuses what the others have, or will get
        more = sum(max(each.cpu_target - len(each.cpus), 0) for each in units)
        yield _Unit(union(cpus.values()), peak.cpus - more, (), 0, of_pod)
        if init_blocks:
            reused = sum_blocks(*(unit.memory for unit in units))[MEMORY]
            reused += sum(max(_lacking_bytes(unit), 0) for unit in units)
            yield _Unit(CPUSet(), 0, init_blocks, peak.memory.get(MEMORY, 0) - reused, of_pod)


def _reuse_within_pod(
    managers: Managers, containers: Sequence[_Unit], pod_cpus: CPUSet, init_blocks: Blocks
) -> Iterator[_Unit]:
    """Yield the containers, each with what it can take over from init containers and from containers that shrink."""
    spare_cpus = pod_cpus - union(CPUSet.of(islice(each.cpus, each.cpu_target)) for each in containers)
    spare_bytes = Counter[NodeMask]()
    for block in init_blocks:
        if block.type == MEMORY:
            spare_bytes[block.nodes] += block.size
    for each in containers:
        spare_bytes[nodes_of(each.memory)] += max(-_lacking_bytes(each), 0)
    for each in containers:
        cpus, nodes = CPUSet(), nodes_of(each.memory)
        if (manager := managers.cpu) is not None and (count := each.cpu_target - len(each.cpus)) > 0:
            usable = spare_cpus & manager.cpu_pool_for_resize(each.cpus)
            if required := required_numa_nodes(managers, usable, _own_nodes(manager, each), each.cpu_target):
                usable &= cpus_of_numa_nodes(manager, required)
            cpus = CPUSet.of(islice(usable, count))
        size = min(spare_bytes[nodes], max(_lacking_bytes(each), 0))
        spare_cpus -= cpus
        spare_bytes[nodes] -= size
        yield replace(each, cpus=each.cpus | cpus, reused_bytes=size)


def _own_nodes(manager: CPUManager, unit: _Unit) -> NodeMask:
    return numa_nodes_of(manager.topology, unit.cpus) or nodes_of(unit.memory) or unit.device_nodes


def _lacking_bytes(unit: _Unit) -> int:
    return unit.memory_target - unit.reused_bytes - sum(block.size for block in unit.memory if block.type == MEMORY)


def _reserve_for_unit(managers: Managers, grants: Grants, unit: _Unit, avoided: NodeMask) -> ResizeReservation | None:
    manager, cpus, nodes = managers.cpu, CPUSet(), 0
    if manager is not None and (count := unit.cpu_target - len(unit.cpus)) > 0:
        pool = manager.usable(manager.cpu_pool_for_resize(unit.cpus) - manager.reserved)
        own = _own_nodes(manager, unit)
        free = manager.usable(manager.unallocated_cpus(grants.cpu) & pool)
        if nodes := required_numa_nodes(managers, free, own, unit.cpu_target, avoided):
            pool &= cpus_of_numa_nodes(manager, nodes)
            free &= pool
        # `fits_alone` decides for a pod with CPU preferences, whose pool lacks the cores that are partly allocated now
        if (count > len(pool - unit.cpus) and manager.unaccepted is None) or not manager.allows(unit.cpu_target):
            return None
        cpus = _nearest_cpus(manager, free, unit.cpus, count, nodes or own or None)
    return ResizeReservation("", cpus, _memory_for_unit(managers, grants, unit, nodes, avoided))


def _nearest_cpus(manager: CPUManager, free: CPUSet, held: CPUSet, count: int, nodes: NodeMask | None) -> CPUSet:
    if len(free) <= count:
        return free
    try:
        return grow(manager, free, held, count, nodes) - held
    except SMTAlignmentError:  # cores of different sizes, which do not add up to `count` yet
        found = CPUSet()
        for core in sorted(
            (CPUSet(mask) & free for mask in manager.topology.core_masks.values()), key=len, reverse=True
        ):
            if len(found | core) <= count:
                found |= core
        return found


def _memory_for_unit(
    managers: Managers, grants: Grants, unit: _Unit, cpu_nodes: NodeMask, avoided: NodeMask
) -> dict[int, int]:
    """Return the bytes to reserve on each NUMA node: first on the unit's own nodes, then on those that it has to add."""
    found, lacking = {}, _lacking_bytes(unit)
    for node in _future_memory_nodes(managers, grants, unit, cpu_nodes, avoided):
        if size := min(grants.memory.machine[node].memory[MEMORY].free, lacking):
            found[node] = size
            lacking -= size
    return found


def _future_memory_nodes(
    managers: Managers, grants: Grants, unit: _Unit, cpu_nodes: NodeMask = 0, avoided: NodeMask = 0
) -> list[int]:
    """Return the NUMA nodes that the unit's memory needs at its new size, its own first; [] if it lacks no memory."""
    machine = grants.memory.machine
    sizes = {node: state.memory[MEMORY].allocatable for node, state in machine.items() if MEMORY in state.memory}
    nodes = [node for node in node_ids(nodes_of(unit.memory)) if node in sizes]
    if managers.memory is None or not nodes or _lacking_bytes(unit) <= 0:
        return []
    others = sorted(
        (node for node in sizes if sizes[node] and node not in nodes),
        key=lambda node: (not cpu_nodes >> node & 1, avoided >> node & 1, machine[node].assignments, node),
    )
    while others and sum(sizes[node] for node in nodes) < unit.memory_target:
        nodes.append(others.pop(0))
    return nodes


def describe_blocking_pods(managers: Managers, state: State, record: PodRecord) -> str:
    """Name the pods that keep a waiting resize's memory from spanning more NUMA nodes, as the end of its message; "" if none do.

    The memory manager groups NUMA nodes only if no other container has memory on one of them, however much is free.
    The text is not stored, because any admission can change it.
    """
    if (target := waiting_target(record)) is None:
        return ""
    for unit in _units(managers, state.grants, record, target):
        group = node_mask(_future_memory_nodes(managers, state.grants, unit))
        if not group & ~nodes_of(unit.memory):
            continue
        names = [
            each.pod.namespaced_name
            for uid, each in state.pods.items()
            if uid != target.uid and nodes_of(charged_blocks(state.grants.memory, uid)) & group
        ]
        if names and fits_alone(managers, state.grants, record, target):
            listed = join_names(names, _MAX_LISTED)
            return f"; its memory can span NUMA nodes {format_list(group)} once these pods have left: {listed}"
    return ""

"""Operations on grants: releasing an allocation, reserving free resources, and adapting grants after a restart.

A running pod keeps its allocation across a restart, even if the configuration has changed. The kubelet fails to start
if reserved CPUs, options, policies or memory differ from its checkpoint; pinfold rebuilds the pools around the
existing allocations (`refit`). `pinfold.checkpoints.repair.apply` decides which changes an administrator must confirm.
Source: kubelet cm/cpumanager/policy_static.go and cm/memorymanager/policy_static.go, RemoveContainer; KEP-693.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, replace
from itertools import islice

from pinfold.model.cpuset import CPUSet, bits, union
from pinfold.model.derived import without_key, without_keys
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.quantity import ZERO
from pinfold.model.state import CPUState, Grants, MemoryState, MemoryTable, NUMANodeState, PodRecord, nodes_of
from pinfold.policies.cpumanager.assignment import take_cpus
from pinfold.policies.cpumanager.static import CPUManager
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager import static as memory_static
from pinfold.policies.memorymanager.init_blocks import find_init_requests, place_init_blocks, remove_init_blocks
from pinfold.policies.memorymanager.static import MemoryManager, fresh_machine_state
from pinfold.policies.memorymanager.tables import charged_blocks, count
from pinfold.policies.peak import find_peak, list_init_containers, sum_blocks
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES

RESERVED_UID = (
    "/reserved"  # not a valid UID; the owner of the CPUs that `pinfold.policies.resize_reservations` reserves
)


@dataclass(frozen=True, slots=True)
class ResizeReservation:
    """The free CPUs and memory that are kept for one waiting resize."""

    pod: str  # namespace/name
    cpus: CPUSet
    memory: Mapping[int, int]  # NUMA node -> bytes
    # The kubelet has deferred the resize. A pod that it has admitted may take the room if it fits nowhere else: its request
    # delays the resize anyway, so the two would wait for each other.
    is_soft: bool = False


def holds(grants: Grants, uid: str) -> bool:
    """Return whether this pod has any exclusive CPUs or pinned memory."""
    return (
        uid in grants.cpu.entries
        or uid in grants.cpu.pod_entries
        or uid in grants.memory.entries
        or uid in grants.memory.pod_entries
    )


def remove(managers: Managers, grants: Grants, uid: str) -> Grants:
    """Release a pod's allocation: return its CPUs to the shared pool, and its memory to the NUMA nodes."""
    return remove_all(managers, grants, (uid,))


def remove_all(managers: Managers, grants: Grants, uids: Iterable[str]) -> Grants:
    """Release the allocations of several pods. The time does not grow with the product of their number and that of all pods."""
    leaving = [uid for uid in uids if holds(grants, uid)]
    if not leaving:
        return grants
    cpu, memory = grants.cpu, grants.memory
    held = union(map(cpu.held_by, leaving))
    others = CPUState(cpu.default, without_keys(cpu.entries, leaving), without_keys(cpu.pod_entries, leaving))
    if managers.cpu is not None:
        # an imported kubelet checkpoint can assign one CPU to two pods
        returned = (held & managers.cpu.managed) - others.held
    else:  # with policy none, a shared pool exists only while pods still have CPUs from the static policy
        returned = (held & managers.machine.topology.all) - others.held if cpu.default else CPUSet()
    machine = memory.machine
    for uid in leaving:
        if uid in memory.pod_entries:
            machine = memory_static.release(machine, memory.pod_entries[uid])
        else:
            for blocks in memory.entries.get(uid, {}).values():
                machine = memory_static.release(machine, blocks)
    return Grants(
        replace(others, default=cpu.default | returned),
        MemoryState(machine, without_keys(memory.entries, leaving), without_keys(memory.pod_entries, leaving)),
    )


def substitute_cpus(manager: CPUManager, cpu: CPUState, uid: str, substitutes: Mapping[int, int | None]) -> CPUState:
    """Replace CPUs in each cpuset of a pod. A CPU whose substitute is None is removed, as is a cpuset that becomes empty."""

    def substitute(cpus: CPUSet) -> CPUSet:
        kept = cpus - CPUSet.of(substitutes)
        gained = CPUSet.of(new for old in cpus - kept if (new := substitutes[old]) is not None)
        if uid not in cpu.pod_entries:
            # An init container and an app container can share a CPU, and only one of them may change to isolated CPUs.
            gained &= manager.cpu_pool_for_resize(kept or gained)
        return kept | gained

    entries = {name: new for name, cpus in cpu.entries.get(uid, {}).items() if (new := substitute(cpus))}
    pod_cpus = substitute(cpu.pod_entries.get(uid, CPUSet()))
    after = CPUState(
        entries={**cpu.entries, uid: entries} if entries else without_key(cpu.entries, uid),
        pod_entries={**cpu.pod_entries, uid: pod_cpus} if pod_cpus else without_key(cpu.pod_entries, uid),
    )
    return replace(after, default=(cpu.default | (cpu.held_by(uid) & manager.managed)) - after.held)


def init_containers_ended(managers: Managers, grants: Grants, pod: Pod, name: str) -> Grants:
    """Release the CPUs and memory that only the pod's init containers needed, once container `name` is running.

    Schedulers count only the pod's peak request (KEP-753). The pod's allocation can exceed that request if later
    containers reused only part of the init containers' resources. This function releases the excess.
    If an init container runs again in a new sandbox, it uses the pod's remaining allocation.
    Without a kubelet, the init containers count as finished when `pinfold exec` starts a later container. A resize, a repair or a
    reboot can leave a pod more than its peak request, which it keeps for as long as an init container has a process.
    """
    if memory_static.finished_before(pod.containers, name) != set(list_init_containers(pod)):
        return grants
    return release_surplus(managers, grants, pod)


def release_surplus(managers: Managers, grants: Grants, pod: Pod) -> Grants:
    """Release what the init containers hold beyond the pod's peak request. Returns the same object if that is nothing."""
    if not list_init_containers(pod):
        return grants
    cpu = release_surplus_cpus(managers, grants.cpu, pod)
    memory = _release_surplus_memory(grants.memory, pod)
    return grants if cpu is grants.cpu and memory is grants.memory else Grants(cpu, memory)


def has_standalone_surplus(managers: Managers, grants: Grants, record: PodRecord) -> bool:
    """Return whether a pod without a kubelet holds more than its peak request. Only its cgroups show which containers run."""
    return record.source not in KUBELET_SOURCES and release_surplus(managers, grants, record.pod) is not grants


def is_standalone_surplus_unused(record: PodRecord, running: Set[str]) -> bool:
    """Return whether a pod without a kubelet can be reduced to its peak request. It never can while an init container runs.

    running: the names of its containers that have processes. An empty name can be any container.
    """
    init = set(list_init_containers(record.pod))
    if "" in running or not init.isdisjoint(running):
        return False
    # A stored state may have a surplus from a resize, and without `pinfold exec` no container is ever seen running.
    return record.was_resized or any(
        memory_static.finished_before(record.pod.containers, name) == init for name in running
    )


def release_surplus_cpus(managers: Managers, cpu_state: CPUState, pod: Pod) -> CPUState:
    """Release the CPUs beyond the pod's peak request. Ordinary and isolated CPUs each have their own peak."""
    manager = managers.cpu
    init_container_names = set(list_init_containers(pod))
    if manager is None or not init_container_names or pod.uid in cpu_state.pod_entries:
        return cpu_state
    entries = cpu_state.entries.get(pod.uid, {})
    ordinary = {name: cpus for name, cpus in entries.items() if not cpus & manager.isolated}
    isolated = {name: cpus for name, cpus in entries.items() if name not in ordinary}
    # allocated before isolated and ordinary CPUs were separated
    if not all(cpus <= manager.isolated for cpus in isolated.values()):
        return _release_cpus_above_peak_request(manager, cpu_state, pod, init_container_names, entries)
    return _release_cpus_above_peak_request(
        manager,
        _release_cpus_above_peak_request(manager, cpu_state, pod, init_container_names, ordinary),
        pod,
        init_container_names,
        isolated,
    )


def _release_cpus_above_peak_request(
    manager: CPUManager, cpu_state: CPUState, pod: Pod, init_container_names: Set[str], entries: Mapping[str, CPUSet]
) -> CPUState:
    """Release the CPUs that a pod holds in excess of its peak CPU request.

    entries: each container's CPUs. The caller normally passes ordinary and isolated CPUs in separate calls.
    """
    held = union(entries.values())
    others = union(cpus for name, cpus in entries.items() if name not in init_container_names)
    counted = find_peak(pod, {name: len(cpus) for name, cpus in entries.items()}, {}).cpus
    extra = len(held) - max(counted, len(others))
    if extra <= 0:
        return cpu_state
    offline = CPUSet.of(islice(held - others - manager.topology.all, extra))
    online = take_cpus(manager.topology, (held - others) & manager.topology.all, extra - len(offline), manager.pick)
    kept = held - offline - online
    again = dict(cpu_state.entries[pod.uid])
    usable = kept
    for container in pod.containers:
        cpus = entries.get(container.name, CPUSet())
        if container.kind is ContainerKind.SIDECAR:  # it runs beside all later init containers
            usable -= cpus
        elif cpus and container.name in init_container_names:
            again[container.name] = _replace_released_cpus(manager, cpus, usable)
    return CPUState(
        cpu_state.default | ((held - kept) & manager.managed),
        {**cpu_state.entries, pod.uid: again},
        cpu_state.pod_entries,
    )


def _replace_released_cpus(manager: CPUManager, cpus: CPUSet, remaining_cpus: CPUSet) -> CPUSet:
    """Return a copy of `cpus` in which each released CPU is replaced by one that the pod still has (`remaining_cpus`)."""
    same = cpus & remaining_cpus
    candidates = list(remaining_cpus - same)
    if manager.options.full_pcpus_only:  # the pod would otherwise keep half cores when its other containers shrink
        candidates.sort(key=lambda cpu: manager.topology.whole_cores_of(CPUSet.of([cpu])).mask)
    return same | CPUSet.of(candidates[: len(cpus) - len(same)])


def _release_surplus_memory(memory: MemoryState, pod: Pod) -> MemoryState:
    before = memory.entries.get(pod.uid, {})
    if not before or pod.uid in memory.pod_entries:
        return memory
    held = sum_blocks(*before.values())
    requests = {container.name: memory_static.container_request(container) for container in pod.containers}
    if held <= Counter(find_peak(pod, {}, requests).memory):
        return memory
    init = find_init_requests(pod, before, requests)
    entries, machine = remove_init_blocks(memory.machine, before, list(init))
    for name, request in init.items():
        entries[name], machine = place_init_blocks(machine, pod, entries, name, request, before=before, may_grow=False)
    if sum_blocks(*entries.values()) == held:  # the surplus is that of a container whose decrease is still to come
        return memory
    return replace(memory, machine=machine, entries={**memory.entries, pod.uid: {**before, **entries}})


def container_started(grants: Grants, pod: Pod, name: str) -> Grants:
    """Release the memory of the init containers that finished before container `name`, as the kubelet does.

    This is used to replay the kubelet's recorded decisions. The init containers' CPUs and the pod-level memory stay
    allocated for the pod's lifetime.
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
    """Return the allocations, with extra memory reserved for pods whose memory decrease is not yet applied (KEP-1287).

    If a pod's memory spans several NUMA nodes, the full extra amount is reserved on each, because it is unknown which
    node has the pages. `free_again` removes the reservation.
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
    return reserve_memory(grants, stuck) if any(stuck.values()) else grants


def reserve_memory(grants: Grants, bytes_by_node: Mapping[int, int]) -> Grants:
    """Reserve additional memory, in bytes by NUMA node. Nodes that the memory manager does not track are skipped."""
    machine = dict(grants.memory.machine)
    for node, size in bytes_by_node.items():
        state = machine.get(node)
        table = state.memory.get("memory") if state is not None else None
        if state is not None and table is not None:
            kept = table.reserved + size
            table = replace(table, reserved=kept, free=max(table.allocatable - kept, 0))
            machine[node] = replace(state, memory={**state.memory, "memory": table})
    return replace(grants, memory=replace(grants.memory, machine=machine))


def without_reserved(grants: Grants, reservations: Iterable[ResizeReservation]) -> Grants:
    """Return the allocations with the reserved CPUs and memory marked as used. `free_again` undoes this."""
    for each in reservations:
        if each.cpus:
            cpu = grants.cpu
            taken = {**cpu.pod_entries, RESERVED_UID: cpu.pod_entries.get(RESERVED_UID, CPUSet()) | each.cpus}
            grants = replace(grants, cpu=CPUState(cpu.default - each.cpus, cpu.entries, taken))
        if each.memory:
            grants = reserve_memory(grants, each.memory)
    return grants


def free_again(before: Grants, held_back: Grants, after: Grants, uid: str) -> Grants:
    """Remove what `hold_back` and `pinfold.policies.resize_reservations` have reserved, while keeping the pod's new allocation.

    before: the node's allocations before the temporary reservation.
    held_back: the allocations with the temporary reservation.
    after: the allocations after the admission or resize, still with the temporary reservation.
    """
    if held_back is before:
        return after
    if after is held_back:
        return before
    machine = memory_static.release(before.memory.machine, charged_blocks(before.memory, uid))
    for block in charged_blocks(after.memory, uid):
        machine = memory_static.charge(machine, block.nodes, block.type, block.size)
    default = after.cpu.default | (before.cpu.default - held_back.cpu.default)
    cpu = CPUState(default, after.cpu.entries, without_key(after.cpu.pod_entries, RESERVED_UID))
    return Grants(cpu, replace(after.memory, machine=machine))


def fresh(managers: Managers) -> Grants:
    """Return the initial CPU and memory state of a node, in which nothing is allocated."""
    cpu = CPUState(managers.cpu.managed) if managers.cpu is not None else CPUState()
    memory = MemoryState(fresh_machine_state(managers.memory)) if managers.memory is not None else MemoryState()
    return Grants(cpu, memory)


def refit(managers: Managers, grants: Grants) -> Grants:
    """Rebuild the shared pool and the per-NUMA memory accounting for the managers' current configuration.

    Existing allocations are kept. The shared pool becomes every managed CPU that is not allocated, so new CPUs join it.
    With strict-cpu-reservation, newly reserved CPUs leave it. Free memory is recomputed from the new totals and
    reservations, and is never negative.

    A disabled manager has no shared pool or memory accounting, but running pods keep their allocations until they
    terminate. When the memory manager is enabled again, its accounting is recomputed from those allocations.
    """
    return Grants(_rebuild_cpu_state(managers.cpu, grants.cpu), _rebuild_memory_state(managers.memory, grants.memory))


def _rebuild_cpu_state(manager: CPUManager | None, cpu: CPUState) -> CPUState:
    if manager is None:
        return CPUState(CPUSet(), cpu.entries, cpu.pod_entries)
    return CPUState(manager.managed - cpu.held, cpu.entries, cpu.pod_entries)


def _rebuild_memory_state(manager: MemoryManager | None, memory: MemoryState) -> MemoryState:
    if manager is None:
        return MemoryState({}, memory.entries, memory.pod_entries)
    machine: dict[int, NUMANodeState] = fresh_machine_state(manager)
    if not memory.machine:
        return MemoryState(count(machine, memory).machine, memory.entries, memory.pod_entries)
    for node, old in memory.machine.items():
        new = machine.get(node)
        if new is not None:
            machine[node] = NUMANodeState(old.assignments, old.cells, _rebuild_memory_tables(old, new.memory))
    return MemoryState(machine, memory.entries, memory.pod_entries)


def _rebuild_memory_tables(old: NUMANodeState, new: Mapping[str, MemoryTable]) -> Mapping[str, MemoryTable]:
    tables = dict(new)
    for resource, table in new.items():
        reserved = old.memory[resource].reserved if resource in old.memory else 0
        free = max(table.allocatable - reserved, 0)
        tables[resource] = MemoryTable(table.total, table.system_reserved, table.allocatable, reserved, free)
    return tables

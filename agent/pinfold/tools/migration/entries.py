"""Turns pinfold's allocations into checkpoint entries with which a kubelet starts, and allocates nothing for running pods. Pure.

A kubelet allocates for each container without an entry, such as that of an unplaced pod, and terminates the pod if that
fails. It accepts an entry of any size, so a container that cannot get its resources gets an empty one.

The kubelet cannot take over these pods completely, so `describe_changes` names them:
* A pod whose increase is waiting keeps only the exclusive CPUs that it has.
* A pod that has no CPUs yet moves to free CPUs on any NUMA node, without pinned memory. If too few are free, it can run on
  other pods' exclusive CPUs.
* A pod with `spec.resources` keeps its containers' CPUs. If it has none yet, or is recreated, it runs in the shared pool,
  unless the gate `PodLevelResourceManagers` is on.
* Pinned host services and pods from pinfold's manifests lose their CPUs.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from pinfold.checkpoints.formats.kubelet.handover import drop_pod_level_allocations
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, node_mask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.pod import CPU, Container, ContainerKind, Pod
from pinfold.model.quantity import ZERO
from pinfold.model.state import Blocks, CPUState, FirstGrant, Grants, MemoryState, nodes_of
from pinfold.model.text.plurals import format_count, format_cpus, format_numa_nodes
from pinfold.policies.allocation.shared_cpus import SpecialCPUs, find_pool_with_init_cpus
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.memorymanager.static import MachineState, charge, fresh_machine_state
from pinfold.policies.memorymanager.tables import count, find_memory_groups
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.tools.migration.readmission import StartingKubelet, name_pod
from pinfold.topology.machine import CPUTopology

_NEEDS_GATE = (
    "a new pod with spec.resources is not pinned, because that needs the feature gate PodLevelResourceManagers, "
    "which is safe from kubelet 1.38"
)


def build_entries(kubelet: StartingKubelet) -> Grants:
    """Return the content of the kubelet's two checkpoints. No container loses an online CPU to another one."""
    state = kubelet.node.state
    if not kubelet.managers.gates.pod_level_resource_managers:
        state = drop_pod_level_allocations(state)
    return Grants(_build_cpu_state(kubelet, state.grants.cpu), _build_memory_state(kubelet, state.grants.memory))


def _build_cpu_state(kubelet: StartingKubelet, held: CPUState) -> CPUState:
    manager, node = kubelet.managers.cpu, kubelet.node
    if manager is None:
        return CPUState()
    online = manager.topology.all
    ended = {uid for uid, record in node.state.pods.items() if admitted_by_kubelet(record.source)}
    ended -= {record.pod.uid for record in node.pods}
    held = CPUState(held.default, without_keys(held.entries, ended), without_keys(held.pod_entries, ended))
    entries: dict[str, dict[str, CPUSet]] = {}
    for uid, cpusets in held.entries.items():
        for name, cpus in cpusets.items():
            if cpus & online:
                entries.setdefault(uid, {})[name] = cpus & online
    shared = manager.managed - held.held
    for record in node.pods:
        pod, counts = record.pod, kubelet.requests_of(record.pod).cpus
        for container in pod.containers:
            if container.name not in counts or container.name in entries.get(pod.uid, {}):
                continue
            own = entries.setdefault(pod.uid, {})
            reusable = _find_reusable_cpus(pod, container, own)
            free = shared - manager.reserved - node.machine.isolated
            near = _find_local_nodes(kubelet, pod, container) or numa_nodes_of(manager.topology, union(own.values()))
            cpus = _choose_cpus(manager.topology, counts[container.name], reusable, free, near or 0)
            own[container.name] = cpus if shared - cpus else CPUSet()
            shared -= own[container.name]
    return CPUState(shared, entries, {uid: cpus & online for uid, cpus in held.pod_entries.items()})


def _find_reusable_cpus(pod: Pod, container: Container, cpusets: Mapping[str, CPUSet]) -> CPUSet:
    """Return the pod's CPUs that no other container uses while this one runs."""
    reusable = union(cpusets.values())
    for other in pod.containers:
        earlier = min(other, container, key=pod.containers.index)
        if earlier.kind is not ContainerKind.INIT:
            reusable -= cpusets.get(other.name, CPUSet())
    return reusable


def _find_local_nodes(kubelet: StartingKubelet, pod: Pod, container: Container) -> NodeMask:
    """Return the NUMA nodes of a container's memory and devices."""
    nodes = nodes_of(kubelet.node.state.grants.memory.entries.get(pod.uid, {}).get(container.name, ()))
    for masks in (kubelet.node.devices or {}).get((pod.uid, container.name), {}).values():
        nodes |= union_of(masks)
    return nodes


def _choose_cpus(topology: CPUTopology, wanted: int, reusable: CPUSet, free: CPUSet, near: NodeMask) -> CPUSet:
    """Return `wanted` CPUs in whole cores on few NUMA nodes, beginning with the reusable ones; none if there are too few."""
    usable = reusable | free

    def rank(cpu: int) -> tuple[int, ...]:
        info = topology.by_id[cpu]
        room = (topology.numa_masks[info.numa] & usable.mask).bit_count()
        is_split = not CPUSet(topology.core_masks[info.core]) <= usable
        return cpu not in reusable, not near >> info.numa & 1, -room, info.numa, is_split, info.core

    return CPUSet.of(sorted(usable, key=rank)[:wanted]) if len(usable) >= wanted else CPUSet()


def _build_memory_state(kubelet: StartingKubelet, held: MemoryState) -> MemoryState:
    """Return the blocks, with the tables that the kubelet recomputes from them when it starts."""
    if kubelet.managers.memory is None:
        return MemoryState()
    machine: MachineState = fresh_machine_state(kubelet.managers.memory)
    groups = find_memory_groups(MemoryState(count(machine, held).machine))
    entries: dict[str, dict[str, Blocks]] = {}
    for uid, containers in held.entries.items():
        entries[uid] = {name: _fit_blocks(blocks, machine, groups) for name, blocks in containers.items()}
    for record in kubelet.node.pods:
        for name in kubelet.requests_of(record.pod).memory:
            entries.setdefault(record.pod.uid, {}).setdefault(name, ())
    pod_entries = {uid: _fit_blocks(blocks, machine, groups) for uid, blocks in held.pod_entries.items()}
    for uid, containers in entries.items():
        if uid in pod_entries:
            pod_entries[uid], machine = _charge_what_fits(machine, pod_entries[uid])
            continue
        for name, blocks in containers.items():
            entries[uid][name], machine = _charge_what_fits(machine, blocks)
    return MemoryState(machine, entries, pod_entries)


def _charge_what_fits(machine: MachineState, blocks: Blocks) -> tuple[Blocks, MachineState]:
    """Return the blocks, reduced to the free memory, and the tables with them.

    The kubelet would release a larger block in full, and reject its own tables at its next start.
    """
    charged = []
    for block in blocks:
        free = sum(max(machine[node].memory[block.type].free, 0) for node in node_ids(block.nodes))
        size = min(block.size, free)
        charged.append(replace(block, size=size))
        machine = charge(machine, block.nodes, block.type, size)
    return tuple(charged), machine


def _fit_blocks(blocks: Blocks, machine: MachineState, groups: frozenset[NodeMask]) -> Blocks:
    """Return the blocks whose memory exists, each on its whole group of NUMA nodes.

    If two blocks overlap on different sets of nodes, the kubelet starts only if it happens to read them in the right order.
    """
    fitted = []
    for block in blocks:
        nodes = block.nodes & node_mask(machine)
        nodes |= union_of(group for group in groups if group & nodes)
        if nodes and all(block.type in machine[node].memory for node in node_ids(nodes)):
            fitted.append(replace(block, nodes=nodes))
    return tuple(fitted)


def describe_changes(kubelet: StartingKubelet, grants: Grants) -> Iterator[str]:
    """Yield a line for each pod that these entries pin differently, or to less than it requests."""
    before = kubelet.node.state.grants
    for record in kubelet.node.pods:
        pod, changes = record.pod, []
        is_pod_level = pod.uid in before.cpu.pod_entries or pod.uid in before.memory.pod_entries
        is_ignored = pod_level_resources_set(pod) and not kubelet.managers.gates.pod_level_resource_managers
        if is_ignored and pod.uid in before.holders:
            if record.degraded:
                changes.append(f"its allocation stays degraded ({record.degraded.reason})")
            loss = "its pod-level allocation is lost, but " if is_pod_level else ""
            changes.append(f"{loss}its containers keep their CPUs; {_NEEDS_GATE}")
        elif is_ignored and record.unplaced:
            changes.append(f"it stays in the shared pool; {_NEEDS_GATE}")
        for container in pod.containers:
            facts = " and ".join(_describe_container(kubelet, grants, pod, container))
            if facts and container.kind is not ContainerKind.INIT:
                changes.append(f"container {container.name} {facts} until the pod is recreated")
            if lost := _find_lost_init_cpus(kubelet, grants, pod, container.name):
                changes.append(f"container {container.name} loses {format_cpus(lost)} of the finished init containers")
        if changes:
            yield f"pod {name_pod(pod)}: {'; '.join(changes)}"
    running = {record.pod.uid for record in kubelet.node.pods}
    for uid, record in kubelet.node.state.pods.items():
        if uid not in running and uid in before.holders and not admitted_by_kubelet(record.source):
            yield f"pod {record.pod.namespaced_name}: loses its allocation, because the kubelet does not run it"


def _find_lost_init_cpus(kubelet: StartingKubelet, grants: Grants, pod: Pod, name: str) -> CPUSet:
    """Return the CPUs of its pod's init containers that a shared container uses now, and that the kubelet leaves idle."""
    if name in grants.cpu.entries.get(pod.uid, {}):
        return CPUSet()
    before = kubelet.node.state.grants.cpu
    usable = find_pool_with_init_cpus(before, pod, name, SpecialCPUs.of(kubelet.managers))
    return (usable - before.default) & grants.cpu.held_by(pod.uid)


def _describe_container(kubelet: StartingKubelet, grants: Grants, pod: Pod, container: Container) -> Iterator[str]:
    requests, name = kubelet.requests_of(pod), container.name
    cpu_request = container.resources.requests.get(CPU, ZERO)
    before, after = FirstGrant.of(kubelet.node.state.grants, pod.uid), FirstGrant.of(grants, pod.uid)
    cpus, wanted = after.cpus.get(name, CPUSet()), requests.cpus.get(name, 0)
    if not cpus and (wanted or before.cpus.get(name)):
        yield "has no exclusive CPUs (and can run on those of other pods)"
    elif cpus and 1000 * len(cpus) < cpu_request.milli_value():
        yield f"has only {format_count(len(cpus), 'CPU')} for a request of {cpu_request}"
    elif cpus != before.cpus.get(name, CPUSet()):
        yield f"runs on {format_cpus(cpus)}"
    blocks, request = after.memory.get(name, ()), requests.memory.get(name, {})
    if not blocks and (request or before.memory.get(name)):
        yield "has no pinned memory"
    elif sum(block.size for block in blocks) < sum(request.values()):
        yield f"has less memory on {format_numa_nodes(nodes_of(blocks))} than it requests"
    elif nodes_of(blocks) != nodes_of(before.memory.get(name, ())):
        yield f"may use the memory of {format_numa_nodes(nodes_of(blocks))}"

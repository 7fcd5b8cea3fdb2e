"""Extends the pinned memory of a container with devices to the NUMA nodes of its CPUs. No page has to move for that."""

from dataclasses import replace

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.devices import PodDevices
from pinfold.model.state import Blocks, Grants, MemoryState, nodes_of
from pinfold.policies.allocation.locality import find_followed_devices
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.placement import best_memory_hint
from pinfold.policies.memorymanager.static import charge, release
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import sum_blocks
from pinfold.policies.topologymanager.hints import Hint


def extend_memory(
    managers: Managers, grants: Grants, uid: str, devices: PodDevices | None
) -> tuple[Grants, dict[str, Hint]]:
    """Return the allocations afterwards, and the new affinities. Nothing changes where another pod's memory is in the way."""
    if devices is None or managers.memory is None or not managers.follows_devices or managers.topology.name.is_strict:
        return grants, {}
    machine, memory = managers.machine, grants.memory

    def find_cpu_nodes(name: str) -> NodeMask:
        cpus = grants.cpu.pod_entries.get(uid) or grants.cpu.entries.get(uid, {}).get(name, CPUSet())
        return numa_nodes_of(machine.topology, cpus) or 0

    for name in sorted(devices.containers):
        held = nodes_of(memory.entries.get(uid, {}).get(name, ()))
        missing = find_cpu_nodes(name) & machine.nodes_with_memory & ~held
        if held and missing and find_followed_devices(managers, devices, name):
            memory = _form_group(memory, uid, held | missing)
    if memory is grants.memory:
        return grants, {}
    affinities = {}
    for name, blocks in memory.entries[uid].items():
        if blocks != grants.memory.entries[uid][name]:
            affinities[name] = Hint(nodes_of(blocks) | find_cpu_nodes(name), False)
    return replace(grants, memory=memory), affinities


def _form_group(memory: MemoryState, uid: str, nodes: NodeMask) -> MemoryState:
    """Extend all of the pod's blocks on these NUMA nodes together, because a node serves only one group."""
    members = tuple(block for block in charged_blocks(memory, uid) if block.nodes & nodes)
    machine = release(memory.machine, members)
    hint = best_memory_hint(machine, sum_blocks(members), {}, containing=nodes | nodes_of(members))
    if hint is None or hint.affinity is None:
        return memory
    group = hint.affinity
    for block in members:
        machine = charge(machine, group, block.type, block.size)

    def extend(blocks: Blocks) -> Blocks:
        return tuple(replace(block, nodes=group) if block.nodes & nodes else block for block in blocks)

    entries = {name: extend(blocks) for name, blocks in memory.entries[uid].items()}
    pod_entries = dict(memory.pod_entries)
    if uid in pod_entries:
        pod_entries[uid] = extend(pod_entries[uid])
    return MemoryState(machine, {**memory.entries, uid: entries}, pod_entries)

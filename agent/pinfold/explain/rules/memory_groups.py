"""Finds the pods whose exclusive CPUs a memory group has split over NUMA nodes, for `pinfold explain` and `pinfold status`.

The NUMA nodes of a group offer only one memory hint: all of them. A pod that joins the group gets that hint for its CPUs too,
which are then packed from the fullest node on (kubelet cm/memorymanager/policy_static.go, calculateHints).

The result is a note, and not a mark: the allocation follows the policy, and only the departure of all its pods ends a group.
A pod has no note if it would need as many NUMA nodes without the group, if its CPUs follow devices, or if a resize may have split
them. The note ignores the CPUs of newer pods.

The reconcile loop never calls this module.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import dropwhile

from pinfold.model.cpuset import CPUSet, NodeMask, union, union_of
from pinfold.model.devices import NodeDevices, PodDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import FirstGrant, Grants, PodPhase, PodRecord, State, nodes_of
from pinfold.model.text.plurals import format_count, format_numa_nodes, join_names
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.cpumanager.static import cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.grants import remove_all
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.pin_commands import advise_release
from pinfold.policies.topologymanager.devices import merge_container_devices, numa_nodes_of_devices
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.devices.assigned import assume_unknown_gpus, with_claimed_devices
from pinfold.topology.machine import CPUTopology

_WHOLE_POD = ""  # in place of a container's name


def describe_running_split(managers: Managers, state: State, record: PodRecord, devices: NodeDevices) -> str:
    """Return `describe_split` for a pod of the node."""
    pod = record.pod
    if record.degraded or record.phase is PodPhase.TERMINAL or not _has_group_memory(state.grants, pod):
        return ""
    own = assume_unknown_gpus(managers, state.grants, pod, devices) or with_claimed_devices(pod, devices)
    return describe_split(managers, state, record, own)


def describe_split(managers: Managers, state: State, record: PodRecord, devices: PodDevices | None) -> str:
    """Name the memory group without which the pod's CPUs would be on fewer NUMA nodes; "" if there is none.

    state: has the pod's allocation. If it lacks the record, the pod counts as the newest.
    """
    pod, topology = record.pod, managers.machine.topology
    if not _has_group_memory(state.grants, pod) or not _packs_within_hint(managers, devices):
        return ""
    held = FirstGrant.of(state.grants, pod.uid)
    for name, containers in _list_aligned_units(managers, pod).items():
        nodes, group = _find_cpu_nodes(topology, held, containers), _find_memory_nodes(held, containers)
        if nodes.bit_count() < 2 or group.bit_count() < 2 or nodes & ~group:
            continue
        if _may_be_split_by_resize(topology, record, held, containers):
            continue
        if (trial := _admit_without_group(managers, state, record, group)) is None:
            continue
        needed = _find_cpu_nodes(topology, trial, containers) | _find_memory_nodes(trial, containers)
        if 0 < needed.bit_count() < nodes.bit_count():
            subject = "its CPUs" if name == _WHOLE_POD else f"the CPUs of container {name}"
            fewer = format_count(needed.bit_count(), "NUMA node")
            return (
                f"{subject} are on {format_numa_nodes(nodes)}, although {fewer} could hold them; CPUs are aligned only with "
                f"the whole memory group of {format_numa_nodes(group)}; {_describe_end(state, pod, group)}"
            )
    return ""


def _has_group_memory(grants: Grants, pod: Pod) -> bool:
    return any(block.nodes.bit_count() > 1 for block in charged_blocks(grants.memory, pod.uid))


def _packs_within_hint(managers: Managers, devices: PodDevices | None) -> bool:
    """Return whether the memory's hint can split the CPUs.

    CPUs follow their devices instead, and `distribute-cpus-across-numa` takes the fewest nodes of any hint.
    """
    if managers.cpu is None or managers.memory is None or not managers.aligned:
        return False
    has_local_devices = devices and numa_nodes_of_devices(merge_container_devices(devices.containers.values()))
    return not has_local_devices and not managers.cpu.options.distribute_across_numa


def _list_aligned_units(managers: Managers, pod: Pod) -> Mapping[str, list[str]]:
    """Return the app containers and sidecars that share a hint, by the name of that container or `_WHOLE_POD`."""
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    if managers.effective_scope is TopologyScope.POD or len(lasting) == 1:
        return {_WHOLE_POD: lasting}
    return {name: [name] for name in lasting}


def _find_cpus(held: FirstGrant, containers: list[str]) -> CPUSet:
    return held.pod_cpus or union(held.cpus.get(name, CPUSet()) for name in containers)


def _find_cpu_nodes(topology: CPUTopology, held: FirstGrant, containers: list[str]) -> NodeMask:
    return numa_nodes_of(topology, _find_cpus(held, containers)) or 0


def _find_memory_nodes(held: FirstGrant, containers: list[str]) -> NodeMask:
    return nodes_of(held.pod_memory or ()) or union_of(nodes_of(held.memory.get(name, ())) for name in containers)


def _may_be_split_by_resize(topology: CPUTopology, record: PodRecord, held: FirstGrant, containers: list[str]) -> bool:
    if not record.was_resized:
        return False
    if _find_cpus(record.first, containers) == _find_cpus(held, containers):
        return True  # a decrease replaces the first CPUs, so the pod may once have needed all its NUMA nodes
    return _find_cpu_nodes(topology, record.first, containers) != _find_cpu_nodes(topology, held, containers)


def _admit_without_group(managers: Managers, state: State, record: PodRecord, group: NodeMask) -> FirstGrant | None:
    """Return what the pod would have got on the group's NUMA nodes if they had no pinned memory; None if it is rejected.

    The CPUs of newer pods count as free, so that the result does not change when they arrive. The state does not have the
    pods that have left, so the node may have had less room at the time.
    """
    assert managers.cpu is not None
    pod = record.pod
    own = state.grants.cpu.held_by(pod.uid)
    first = record.first.pod_cpus or union(record.first.cpus.values()) or own
    newer = dropwhile(lambda uid: uid != pod.uid, state.pods)
    grants = remove_all(managers, state.grants, {pod.uid, *newer})
    free = (grants.cpu.default & cpus_of_numa_nodes(managers.cpu, group)) - managers.cpu.reserved
    if not managers.cpu.options.prefer_uncore:  # that option takes cores out of order
        free -= _find_skipped_cores(managers.machine.topology, first, free) - own
    memory = remove_all(managers, grants, _list_members(grants, group)).memory
    trial = Grants(replace(grants.cpu, default=free | (own & grants.cpu.default)), memory)
    try:
        result = admit(replace(managers, min_shared_cpus=0), trial, pod)  # the real shared pool is larger
    except Exception:  # noqa: BLE001 - a bug in a trial must cost only the note, and not the status
        return None
    return FirstGrant.of(result.grants, pod.uid) if result.admitted else None


def _find_skipped_cores(topology: CPUTopology, own: CPUSet, free: CPUSet) -> CPUSet:
    """Return the CPUs of the free cores that precede the pod's on each NUMA node.

    Packing takes free cores in order, so these belonged to other pods when the pod was admitted.
    """
    skipped = 0
    for node in topology.numa_masks.values():
        cores = topology.cores_of[node]
        last = max((index for index, core in enumerate(cores) if CPUSet(core) <= own), default=0)
        skipped |= union_of(core for core in cores[:last] if CPUSet(core) <= free)
    return CPUSet(skipped) - own


def _list_members(grants: Grants, group: NodeMask) -> list[str]:
    return [uid for uid in grants.holders if nodes_of(charged_blocks(grants.memory, uid)) & group]


def _describe_end(state: State, pod: Pod, group: NodeMask) -> str:
    members = set(_list_members(state.grants, group)) - {pod.uid}
    names = [record.pod.namespaced_name for uid, record in state.pods.items() if uid in members]
    if not members:
        if is_host_workload(pod.uid):
            return f"it is the last one in that group, so {advise_release(pod)}, then pin it again"
        return "recreate the pod, which is the last one in that group"
    return f"the group lasts until all its pods have left, including {join_names(names) or 'unknown pods'}"

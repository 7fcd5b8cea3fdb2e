"""Allocates the init containers of a pod with devices after its other containers, whose CPUs and memory they reuse.

The kubelet serves an init container first, on the lowest NUMA node. If the app container then goes beside its devices, the pod
holds both allocations, which can be twice its request.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import chain
from typing import TypeVar

from agent.model.cpuset import CPUSet, NodeMask, union_of
from agent.model.pod import Pod
from agent.model.podresources import PodDevices
from agent.model.state import nodes_of
from agent.policy.allocation.draft import AdmissionDraft
from agent.policy.allocation.locality import find_division, find_followed_devices, without_devices
from agent.policy.allocation.unpinned_gpus import leave_room
from agent.policy.cpumanager.division import Division, grow_divided
from agent.policy.cpumanager.reuse import find_reusable_cpus, reuse_cpus
from agent.policy.cpumanager.static import numa_nodes_of
from agent.policy.eligibility import ExclusiveRequests
from agent.policy.managers import Managers
from agent.policy.memorymanager.init_blocks import place_init_blocks
from agent.policy.memorymanager.static import Request
from agent.policy.peak import find_init_shortage, list_init_containers
from agent.policy.refusal import AllocationError
from agent.policy.topologymanager.devices import numa_nodes_of_devices
from agent.policy.topologymanager.hints import Hint

_Value = TypeVar("_Value")


def serves_init_containers_last(managers: Managers, devices: PodDevices | None, pod: Pod) -> bool:
    """Return whether the pod has devices and init containers, and none of those has its own devices on other NUMA nodes."""
    init = list_init_containers(pod)
    if not init or devices is None or not find_followed_devices(managers, devices, ""):
        return False
    nodes = {name: numa_nodes_of_devices(own) for name, own in devices.containers.items()}
    of_others = union_of(own for name, own in nodes.items() if name not in init)
    return all(nodes.get(name, 0) in (0, of_others) for name in init)


def allocate_init_containers(draft: AdmissionDraft, requests: ExclusiveRequests) -> None:
    """Give each init container what the others have, and only then free CPUs and memory beside that.

    Raises AllocationError if one does not fit there. The pod can still fit in the kubelet's order.
    """
    managers = draft.managers
    with_devices = draft.devices.containers if draft.devices else {}
    aligned = [hint.affinity or 0 for name, hint in draft.affinities.items() if name in {*draft.cpus, *with_devices}]
    for name in list_init_containers(draft.pod):
        if managers.cpu is not None and name in requests.cpus:
            _allocate_cpus(draft, name, requests.cpus[name])
        nodes = numa_nodes_of(managers.machine.topology, draft.cpus.get(name, CPUSet())) or 0
        if managers.memory is not None and name in requests.memory:
            _allocate_memory(draft, name, requests.memory[name], nodes)
        nodes |= nodes_of(draft.memory.get(name, ()))
        is_strict = managers.topology.name.is_strict
        if is_strict and all(nodes & ~hint for hint in aligned):
            raise AllocationError(f"init container {name} does not fit on the NUMA nodes of another container")
        if nodes:
            draft.affinities[name] = Hint(nodes, is_strict)
    draft.cpus, draft.memory = _in_spec_order(draft.pod, draft.cpus), _in_spec_order(draft.pod, draft.memory)
    draft.affinities = _in_spec_order(draft.pod, draft.affinities)


def _allocate_cpus(draft: AdmissionDraft, name: str, count: int) -> None:
    manager = draft.managers.cpu
    assert manager is not None
    division = _find_init_division(draft, name)
    reusable = draft.filter_by_cpu_kind(find_reusable_cpus(draft.pod, draft.cpus, name), name)
    free = draft.filter_by_cpu_kind(draft.shared, name)
    reused = reuse_cpus(manager, division, reusable, free - manager.reserved, CPUSet(), count)

    def choose(avoided: CPUSet) -> CPUSet:
        return grow_divided(manager, division, free - avoided, reused, count) or CPUSet()

    cpus = leave_room(draft.managers, draft.devices, name, draft.shared_pool, None, choose, division)
    if not cpus:
        raise AllocationError(f"the CPUs of init container {name} are not free")
    draft.cpus[name] = cpus
    draft.shared -= cpus


def _find_init_division(draft: AdmissionDraft, name: str) -> Division:
    """An init container without devices is not divided like the pod's GPUs, but stays near them."""
    assert draft.devices is not None
    managers, machine = draft.managers, draft.managers.machine
    division = find_division(managers, PodDevices({name: draft.devices.containers.get(name, {})}), name)
    if division is None:
        near = numa_nodes_of_devices(find_followed_devices(managers, draft.devices, "")) & machine.numa_mask
        division = without_devices(machine)
        division = replace(division, anchors=replace(division.anchors, other_devices={near: 1}))
    memory = nodes_of(tuple(chain(*draft.memory.values()))) & machine.nodes_with_memory
    return replace(division, anchors=replace(division.anchors, memory=memory))


def _allocate_memory(draft: AdmissionDraft, name: str, request: Request, cpu_nodes: NodeMask) -> None:
    others = dict(sorted(draft.memory.items(), key=lambda item: not nodes_of(item[1]) & cpu_nodes))  # local ones first
    blocks, draft.machine = place_init_blocks(
        draft.machine, draft.pod, others, name, request, before=others, may_grow=True
    )
    draft.memory[name] = blocks
    if find_init_shortage(draft.pod, draft.memory, name, request):
        raise AllocationError(f"the memory of init container {name} does not fit on the pod's NUMA nodes")


def _in_spec_order(pod: Pod, by_name: Mapping[str, _Value]) -> dict[str, _Value]:
    return {container.name: by_name[container.name] for container in pod.containers if container.name in by_name}

"""Allocates a pod's init containers after its other containers, whose CPUs and memory they reuse.

The kubelet serves an init container first, on the lowest NUMA node, and every later hint must include that node. An init
container of 1 CPU can thus split an app container of 26, although another node is empty (kubernetes#94220, #110306, #123816).
A pod without devices gets the other order if that aligns it better.

A pod with devices always tries that order first. If its app container went beside its devices after the init container, the pod
would hold both allocations, which can be twice its request.

The other order needs a topology policy other than `none`. In it, the NUMA nodes with room for the pod's peak request win a tie.
The pod holds only that request, so a strict policy rejects it if an init container would have to reuse CPUs on two NUMA nodes.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import chain

from pinfold.model.cpuset import CPUSet, NodeMask, union_of
from pinfold.model.devices import PodDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import nodes_of
from pinfold.policies.allocation.draft import AdmissionDraft
from pinfold.policies.allocation.locality import find_division, find_followed_devices, without_devices
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.unpinned_gpus import leave_room
from pinfold.policies.cpumanager.division import Division, grow_divided
from pinfold.policies.cpumanager.reuse import find_reusable_cpus, reuse_cpus
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.eligibility import ExclusiveRequests
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.growth import staying_hints
from pinfold.policies.memorymanager.init_blocks import place_init_blocks
from pinfold.policies.memorymanager.static import Request, release
from pinfold.policies.peak import find_init_shortage, list_init_containers
from pinfold.policies.rejection import AllocationError, TopologyAffinityError
from pinfold.policies.topologymanager.devices import DeviceHints, numa_nodes_of_devices
from pinfold.policies.topologymanager.hints import Hint, ProviderHints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.policies.topologymanager.providers import cpu_hints


def serves_init_containers_last(managers: Managers, devices: PodDevices | None, pod: Pod) -> bool:
    """Return whether the pod has devices and init containers, and none of those has its own devices on other NUMA nodes."""
    init = list_init_containers(pod)
    if not init or devices is None or not find_followed_devices(managers, devices, ""):
        return False
    nodes = {name: numa_nodes_of_devices(own) for name, own in devices.containers.items()}
    of_others = union_of(own for name, own in nodes.items() if name not in init)
    return all(nodes.get(name, 0) in (0, of_others) for name in init)


def may_gain_from_other_order(managers: Managers, pod: Pod, devices: DeviceHints, usual: AdmissionResult) -> bool:
    """Return whether init containers may be why `usual`, the result of the kubelet's order, is rejected or split."""
    init = list_init_containers(pod)
    if not init or not managers.aligned:
        return False
    if managers.effective_scope is TopologyScope.POD or any(name in devices.containers for name in init):
        return False
    if not usual.admitted:
        return usual.reason == TopologyAffinityError.reason
    return any((cpus | memory).bit_count() > 1 for cpus, memory in _list_numa_nodes(managers, pod, usual))


def is_better_aligned(managers: Managers, pod: Pod, other: AdmissionResult, usual: AdmissionResult) -> bool:
    """Return whether only `other` admits the pod, or it has the app containers and sidecars on fewer NUMA nodes.

    Fewer nodes are not worth a container whose memory is beside none of its CPUs.
    """
    if not (other.admitted and usual.admitted):
        return other.admitted

    def count_nodes(result: AdmissionResult) -> int:
        return sum((cpus | memory).bit_count() for cpus, memory in _list_numa_nodes(managers, pod, result))

    def count_remote(result: AdmissionResult) -> int:
        nodes = _list_numa_nodes(managers, pod, result)
        return sum(bool(cpus and memory and not cpus & memory) for cpus, memory in nodes)

    return count_nodes(other) < count_nodes(usual) and count_remote(other) <= count_remote(usual)


def _list_numa_nodes(managers: Managers, pod: Pod, result: AdmissionResult) -> list[tuple[NodeMask, NodeMask]]:
    """Return the NUMA nodes of the CPUs, and those of the memory, of each app container and sidecar."""
    cpus, memory = result.grants.cpu.entries.get(pod.uid, {}), result.grants.memory.entries.get(pod.uid, {})
    nodes = []
    for container in pod.containers:
        if container.kind is not ContainerKind.INIT:
            of_cpus = numa_nodes_of(managers.machine.topology, cpus.get(container.name, CPUSet())) or 0
            nodes.append((of_cpus, nodes_of(memory.get(container.name, ()))))
    return nodes


def allocate_init_containers(draft: AdmissionDraft, requests: ExclusiveRequests) -> None:
    """Give each init container what the others have, and only then free CPUs and memory beside that.

    Raises AllocationError if one does not fit there. The pod can still fit in the kubelet's order.
    """
    managers = draft.managers
    with_devices = draft.devices.containers if draft.devices else {}
    aligned = [hint.affinity or 0 for name, hint in draft.affinities.items() if name in {*draft.cpus, *with_devices}]
    is_strict = managers.topology.name.is_strict
    init = list_init_containers(draft.pod)
    counts = {name: requests.cpus[name] for name in init if managers.cpu is not None and name in requests.cpus}
    for name in sorted(counts, key=lambda name: -counts[name]):  # each reuses the CPUs of those before it
        _allocate_cpus(draft, name, counts[name])
    for name in init:
        nodes = numa_nodes_of(managers.machine.topology, draft.cpus.get(name, CPUSet())) or 0
        if managers.memory is not None and name in requests.memory:
            _allocate_memory(draft, name, requests.memory[name], nodes)
        nodes |= nodes_of(draft.memory.get(name, ()))
        if not nodes:
            continue
        is_preferred = _has_preferred_hint(draft, name, requests)
        if is_strict and not is_preferred and all(nodes & ~hint for hint in aligned):
            raise AllocationError(f"init container {name} does not fit on the NUMA nodes of another container")
        draft.affinities[name] = Hint(nodes, is_strict or is_preferred)
    draft.cpus, draft.memory = _in_spec_order(draft.pod, draft.cpus), _in_spec_order(draft.pod, draft.memory)
    draft.affinities = _in_spec_order(draft.pod, draft.affinities)


def _has_preferred_hint(draft: AdmissionDraft, name: str, requests: ExclusiveRequests) -> bool:
    """Return whether an init container's allocation is aligned by itself. That is not enough in a pod with devices."""
    managers, machine = draft.managers, draft.managers.machine
    if find_followed_devices(managers, draft.devices, ""):
        return False
    providers: list[ProviderHints] = []
    if managers.cpu is not None and (cpus := draft.cpus.get(name)):
        by_socket, discounted = managers.cpu.options.align_by_socket, managers.discounted_cpus
        hints = cpu_hints(machine.topology, CPUSet(), cpus, len(cpus), align_by_socket=by_socket, discounted=discounted)
        providers.append({"cpu": hints})
    if blocks := draft.memory.get(name):
        without_pod = release(draft.machine, tuple(chain(*draft.memory.values())))
        providers.append(staying_hints(without_pod, requests.memory[name], nodes_of(blocks)))
    return merge(machine.numa_mask, machine.distances, managers.topology, providers).best.preferred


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
    managers, machine = draft.managers, draft.managers.machine
    own = draft.devices.containers.get(name, {}) if draft.devices else {}
    division = find_division(managers, PodDevices({name: own}), name)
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


def _in_spec_order[Value](pod: Pod, by_name: Mapping[str, Value]) -> dict[str, Value]:
    return {container.name: by_name[container.name] for container in pod.containers if container.name in by_name}

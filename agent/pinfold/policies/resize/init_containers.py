"""Resizes regular init containers, which the kubelet allows since 1.36 (InPlacePodVerticalScalingInitContainers).

An init container reuses the allocations of the containers that do not run beside it, and takes only the rest from the node.
"""

from collections.abc import Callable
from dataclasses import replace

from pinfold.model.cpuset import CPUSet, NodeMask, union
from pinfold.model.pod import Container, ContainerKind
from pinfold.model.state import nodes_of
from pinfold.policies.accepted_cpus import without_whole_cores
from pinfold.policies.cpumanager.reuse import count_reused_cpus, find_reusable_cpus, find_running_cpus, reuse_cpus
from pinfold.policies.cpumanager.static import cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.memorymanager.init_blocks import find_init_requests, place_init_blocks, remove_init_blocks
from pinfold.policies.memorymanager.static import Request
from pinfold.policies.peak import find_init_shortage, sum_blocks
from pinfold.policies.rejection import TopologyAffinityError
from pinfold.policies.resize.draft import ResizeDraft
from pinfold.policies.topologymanager.hints import Hint

type _Align = Callable[[Container], Hint]


def release_init_memory(draft: ResizeDraft) -> None:
    """Make the init containers' memory available to the other containers, until `resize_init_containers` is called."""
    draft.memory, draft.machine = remove_init_blocks(draft.machine, draft.memory, list(_find_memory_requests(draft)))


def resize_init_containers(draft: ResizeDraft, get_numa_affinity: _Align) -> None:
    """Resize the allocations of the init containers. Call this after resizing all other containers.

    get_numa_affinity: a function that returns the NUMA affinity for an init container that needs more resources from the node.

    Raises RejectionError or NotEnoughCPUs.
    """
    release_init_memory(draft)
    requests = _find_memory_requests(draft)
    for container in draft.pod.containers:
        if container.kind is ContainerKind.INIT:
            if container.name in requests:
                _resize_memory(draft, container, requests[container.name], get_numa_affinity)
            _resize_cpus(draft, container, get_numa_affinity)
    draft.memory = {**draft.memory_before, **draft.memory}  # in the original order


def _resize_cpus(draft: ResizeDraft, container: Container, get_numa_affinity: _Align) -> None:
    name, manager = container.name, draft.managers.cpu
    held, total = draft.cpus.get(name, CPUSet()), draft.asked.cpus.get(name, 0)
    if manager is None or not (held or draft.may_pin):
        return
    # A sidecar that has grown may have taken CPUs of this container.
    running = find_running_cpus(draft.pod, draft.cpus, name)
    if held & running:
        held -= running
        draft.cpus[name] = held
    if total in (0, len(held)):
        return
    if manager.options.full_pcpus_only and manager.topology.whole_cores_of(held) - held:
        # A reboot has changed the SMT siblings. No repair aligns an init container, so this must not block the resize.
        relaxed = replace(draft, managers=without_whole_cores(draft.managers))
        _resize_cpus(relaxed, container, get_numa_affinity)
        draft.shared = relaxed.shared
        return
    reusable = find_reusable_cpus(draft.pod, draft.cpus, name)
    if total < len(held):
        count = count_reused_cpus(manager, held & reusable, held - reusable, total)
        draft.cpus[name] = draft.shrunk(held, draft.shrunk(held & reusable, CPUSet(), count, name), total, name)
        draft.give_back(held)
        return
    if manager.isolated:
        reusable &= manager.cpu_pool_for_resize(held)
    free = (draft.shared - manager.reserved) & manager.cpu_pool_for_resize(held)
    draft.cpus[name] = held = reuse_cpus(manager, draft.find_division(name), reusable, free, held, total)
    if total > len(held):
        try:
            affinity = get_numa_affinity(container)
        except TopologyAffinityError:
            # It reuses what the pod has on several NUMA nodes, which no hint prefers. It may grow on those.
            nodes = _find_numa_nodes(draft)
            if nodes.bit_count() < 2 or len(manager.usable(free) & cpus_of_numa_nodes(manager, nodes)) < total - len(
                held
            ):
                raise
            affinity = Hint(nodes, False)
        draft.cpus[name] = draft.grown(held, total, affinity, name)


def _find_numa_nodes(draft: ResizeDraft) -> NodeMask:
    nodes = numa_nodes_of(draft.managers.machine.topology, union(draft.cpus.values())) or 0
    for blocks in (*draft.memory.values(), *draft.memory_before.values()):
        nodes |= nodes_of(blocks)
    return nodes


def _find_memory_requests(draft: ResizeDraft) -> dict[str, Request]:
    if draft.managers.memory is None:
        return {}
    return find_init_requests(draft.pod, draft.memory_before, draft.asked.memory)


def _resize_memory(draft: ResizeDraft, container: Container, request: Request, get_numa_affinity: _Align) -> None:
    """Give an init container the memory that it cannot reuse: on the pod's NUMA nodes, and only then on more nodes."""
    name = container.name
    blocks, draft.machine = place_init_blocks(
        draft.machine, draft.pod, draft.memory, name, request, before=draft.memory_before, may_grow=True
    )
    draft.memory[name] = blocks
    if missing := find_init_shortage(draft.pod, draft.memory, name, request):
        held = sum_blocks(blocks)
        sizes = {resource: held[resource] + missing[resource] for resource in request}
        draft.memory[name] = draft.resize_blocks(blocks, blocks, sizes, get_numa_affinity(container))

"""Resizes regular init containers, which the kubelet allows since 1.36 (InPlacePodVerticalScalingInitContainers).

While an init container runs, the only other running containers are the sidecars that started before it. The init
container can therefore reuse the allocations of all remaining containers, and takes only the rest from the node.
"""

from __future__ import annotations

from collections.abc import Callable

from agent.model.cpuset import CPUSet, union
from agent.model.pod import Container, ContainerKind
from agent.policy.cpumanager.growth import grow
from agent.policy.cpumanager.static import CPUManager
from agent.policy.cpumanager.whole_cores import whole_core_counts
from agent.policy.memorymanager.growth import bytes_of
from agent.policy.resize.draft import ResizeDraft
from agent.policy.topologymanager.hints import Hint

_Align = Callable[[Container], Hint]


def resize_init_containers(draft: ResizeDraft, get_numa_affinity: _Align) -> None:
    """Resize the allocations of the init containers. Call this after resizing all other containers.

    get_numa_affinity: a function that returns the NUMA affinity for an init container that needs more resources from the node.

    Raises Refusal or NotEnoughCPUs.
    """
    sidecars: list[str] = []
    for container in draft.pod.containers:
        if container.kind is ContainerKind.SIDECAR:
            sidecars.append(container.name)
        elif container.kind is ContainerKind.INIT:
            _resize_cpus(draft, container, sidecars, get_numa_affinity)
            _resize_memory(draft, container, sidecars, get_numa_affinity)


def _resize_cpus(draft: ResizeDraft, container: Container, sidecars: list[str], get_numa_affinity: _Align) -> None:
    name, manager = container.name, draft.managers.cpu
    held, total = draft.cpus.get(name, CPUSet()), draft.asked.cpus.get(name, 0)
    if manager is None or not (held or draft.may_pin):
        return
    # A sidecar that has grown may have taken CPUs of this container.
    running = union(draft.cpus.get(sidecar, CPUSet()) for sidecar in sidecars)
    if held & running:
        held -= running
        draft.cpus[name] = held
    if total in (0, len(held)):
        return
    reusable = union(cpus for other, cpus in draft.cpus.items() if other != name) - running
    if total < len(held):
        count = _count_reused_cpus(manager, held & reusable, held - reusable, total)
        draft.cpus[name] = draft.shrunk(held, draft.shrunk(held & reusable, CPUSet(), count, name), total, name)
        draft.give_back(held)
        return
    if manager.isolated:
        reusable &= manager.cpu_pool_for_resize(held)
    free = (draft.shared - manager.reserved) & manager.cpu_pool_for_resize(held)
    count = _count_reused_cpus(manager, reusable - held, free, total - len(held))
    draft.cpus[name] = held = grow(manager, reusable, held, count, None)
    if total > len(held):
        draft.cpus[name] = draft.grown(held, total, get_numa_affinity(container))


def _count_reused_cpus(manager: CPUManager, reusable: CPUSet, others: CPUSet, count: int) -> int:
    """Return how many of `count` CPUs to take from `reusable`: as many as possible, if `others` can provide the rest."""
    most = min(count, len(reusable))
    if not manager.searches_cores:
        return most
    rests = whole_core_counts(manager.topology, others, count)
    return next((each for each in whole_core_counts(manager.topology, reusable, count) if count - each in rests), most)


def _resize_memory(draft: ResizeDraft, container: Container, sidecars: list[str], get_numa_affinity: _Align) -> None:
    """Resize an init container's memory allocation, not counting the memory that it shares with later containers."""
    name = container.name
    if draft.managers.memory is None or name not in draft.asked.memory or name not in draft.memory:
        return
    held = bytes_of(draft.memory, name)
    sizes = {}
    for resource, wanted in draft.asked.memory[name].items():
        usable = sum(bytes_of(draft.memory, other).get(resource, 0) for other in draft.memory if other not in sidecars)
        sizes[resource] = min(held.get(resource, 0) + max(wanted - usable, 0), wanted)
    grows = any(size > held.get(resource, 0) for resource, size in sizes.items())
    if grows or (held and sizes != held):
        blocks = draft.memory[name]
        draft.memory[name] = draft.resize_blocks(blocks, blocks, sizes, get_numa_affinity(container) if grows else None)

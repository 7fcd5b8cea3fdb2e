"""Resizes a pod-level allocation (KEP-5526): first the pod's CPUs and memory, then each container's part of them.

A container that keeps its size keeps its exclusive CPUs, but the pod shared pool can move. If CPUs move between the
containers of a pod with devices, the pod can exchange CPUs with the node, even with an unchanged total.
"""

from collections.abc import Mapping
from dataclasses import replace

from pinfold.model.cpuset import CPUSet, NodeMask, union
from pinfold.model.derived import without_key, without_keys
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import Blocks, nodes_of
from pinfold.policies.accepted_cpus import without_whole_cores
from pinfold.policies.allocation.demands import (
    POD_SHARED_POOL,
    choose_slices,
    count_slices,
    find_demands,
    serve_demands,
    within_pod,
)
from pinfold.policies.allocation.pod_level import check_shared_pool, slice_memory
from pinfold.policies.allocation.scopes import UNALIGNED
from pinfold.policies.allocation.unpinned_gpus import leave_room
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, take_cpus
from pinfold.policies.cpumanager.division import grow_like
from pinfold.policies.cpumanager.growth import grow, with_held_siblings
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.eligibility import shares_cpus
from pinfold.policies.memorymanager.growth import bytes_of, narrow_blocks
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.policies.resize.draft import ResizeDraft
from pinfold.policies.topologymanager.hints import Hint


def resize_pod_level(draft: ResizeDraft) -> None:
    """Resize the pod-level allocation, then each container's share of it. Raises RejectionError or NotEnoughCPUs."""
    if draft.may_pin and draft.pod_cpus is None and draft.asked.pod_cpus:
        draft.pod_cpus = union(draft.cpus.values())
    has_fewer_cpus = draft.asked.pod_cpus < len(draft.pod_cpus or draft.initial.pod_cpus or CPUSet())
    draft.pod_nodes = draft.plan_nodes(draft.pod_cpus or CPUSet(), draft.asked.pod_cpus)
    affinity = _pod_numa_affinity(draft) if _is_scale_up(draft) else None
    if affinity is not None:
        draft.affinities = {container.name: affinity for container in draft.pod.containers}
    if draft.pod_cpus is not None and not draft.keeps_cpus:
        _resize_cpus(draft, draft.pod_cpus, affinity)
    if draft.pod_memory is not None and draft.asked.pod_memory is not None:
        _resize_memory(draft, draft.pod_memory, affinity, has_fewer_cpus=has_fewer_cpus)


def _is_scale_up(draft: ResizeDraft) -> bool:
    return (draft.pod_cpus is not None and draft.asked.pod_cpus > len(draft.pod_cpus)) or _is_memory_increased(draft)


def _is_memory_increased(draft: ResizeDraft) -> bool:
    held = {block.type: block.size for block in draft.pod_memory or ()}
    return draft.pod_memory is not None and any(
        size > held.get(kind, 0) for kind, size in (draft.asked.pod_memory or {}).items()
    )


def _pod_numa_affinity(draft: ResizeDraft) -> Hint:
    pod_cpus, blocks = draft.pod_cpus or CPUSet(), draft.pod_memory or ()
    return draft.merged(
        draft.cpu_provider(pod_cpus, max(draft.asked.pod_cpus, len(pod_cpus))),
        draft.memory_provider(
            [blocks], draft.asked.pod_memory or {}, grows=_is_memory_increased(draft), nodes=nodes_of(blocks)
        ),
        "" if draft.may_pin and not pod_cpus else None,
        draft.pod_nodes,
    )


def _resize_cpus(draft: ResizeDraft, pod_cpus: CPUSet, affinity: Hint | None) -> None:
    total = draft.asked.pod_cpus
    if draft.is_partial:
        held = {name: len(_own_cpus(draft, name)) for name in draft.asked.cpus}
        draft.asked = replace(draft.asked, cpus=_fit_slices(draft.pod, draft.asked.cpus, held, total, min_pool=1))
    check_shared_pool("cpu", draft.pod.containers, draft.asked.cpus, total)
    sizes = count_slices(draft.pod, draft.asked.cpus, total)
    retained = _cpus_retained_on_scale_down(draft, pod_cpus, total)
    kept = _shrink_slices_of_device_pod(draft, pod_cpus, sizes)
    if kept:
        retained = _find_cpus_for_slices(draft, pod_cpus, sizes, kept, affinity)
        draft.pod_cpus = pod_cpus = pod_cpus | retained
        draft.shared -= retained
    if total < len(pod_cpus):
        draft.pod_cpus = draft.shrunk(pod_cpus, retained, total)
        draft.cpus = {name: cpus & draft.pod_cpus for name, cpus in draft.cpus.items()}
        draft.give_back(pod_cpus)
    elif total > len(pod_cpus) and affinity is not None:
        draft.pod_cpus = draft.grown(pod_cpus, total, affinity)
    if kept and draft.pod_cpus:
        kept = {name: cpus & draft.pod_cpus for name, cpus in kept.items()}
        slices = choose_slices(draft.managers, draft.devices, draft.pod, sizes, draft.pod_cpus, kept)
        draft.cpus = _assign_cpus_to_containers(draft, without_key(slices, POD_SHARED_POOL))
    try:
        _resize_container_cpusets(draft)
    except SMTAlignmentError, NotEnoughCPUs:  # as at admission, only the pod's own CPUs must be whole cores
        relaxed = replace(draft, managers=without_whole_cores(draft.managers))
        _resize_container_cpusets(relaxed)
        draft.cpus = relaxed.cpus


def _fit_slices(
    pod: Pod, wanted: Mapping[str, int], held: Mapping[str, int], budget: int, min_pool: int = 0
) -> dict[str, int]:
    """Return the slices of one resource that a pod-level allocation has room for. Other containers use the pod shared pool.

    The containers first keep what they have, and then get their increases in spec order.

    min_pool: what the pod shared pool needs if any container uses it.
    """
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    slices: dict[str, int] = {}
    for sizes in ({name: min(size, held[name]) for name, size in wanted.items()}, wanted):
        for name in filter(sizes.get, lasting):
            trial = {**slices, name: sizes[name]}
            pool = min_pool if len(trial) < len(lasting) else 0
            if sum(trial.values()) + pool <= budget:
                slices = trial
    for container in pod.containers:
        if container.kind is ContainerKind.SIDECAR:
            budget -= slices.get(container.name, 0)
        elif container.kind is ContainerKind.INIT and 0 < wanted.get(container.name, 0) <= budget:
            slices[container.name] = wanted[container.name]
    return slices


def _cpus_retained_on_scale_down(draft: ResizeDraft, pod_cpus: CPUSet, desired_count: int) -> CPUSet:
    """Return the CPUs that a pod must keep when it scales down.

    Containers that do not scale down keep their exclusive CPUs, provided that the total fits in the pod's new size. With
    full-pcpus-only, a container that has part of a core counts with all of it.
    """
    assert draft.managers.cpu is not None
    slices = union(
        _own_cpus(draft, each.name)
        for each in _containers_with_exclusive_cpus(draft)
        if each.name in draft.cpus and draft.asked.cpus[each.name] >= len(draft.cpus[each.name])
    )
    retained = with_held_siblings(draft.managers.cpu, slices, pod_cpus)
    return retained if len(retained) <= desired_count else CPUSet()


def _shrink_slices_of_device_pod(draft: ResizeDraft, pod_cpus: CPUSet, sizes: Mapping[str, int]) -> dict[str, CPUSet]:
    """Return what each slice keeps, and the pod shared pool if its containers have devices; {} for a pod without devices."""
    demands = find_demands(draft.managers, draft.devices, draft.pod, sizes)
    if not demands:
        return {}
    assert draft.devices is not None
    relaxed = replace(draft, managers=without_whole_cores(draft.managers))
    slices = {name: _own_cpus(draft, name) for name in sizes if name != POD_SHARED_POOL}
    kept = {name: relaxed.shrunk(cpus, CPUSet(), min(sizes[name], len(cpus)), name) for name, cpus in slices.items()}
    if POD_SHARED_POOL in demands:
        pool = pod_cpus - union(slices.values())
        relaxed.devices = PodDevices(without_keys(draft.devices.containers, slices))
        kept[POD_SHARED_POOL] = relaxed.shrunk(pool, CPUSet(), min(sizes[POD_SHARED_POOL], len(pool)))
    return kept


def _find_cpus_for_slices(
    draft: ResizeDraft, pod_cpus: CPUSet, sizes: Mapping[str, int], kept: Mapping[str, CPUSet], affinity: Hint | None
) -> CPUSet:
    """Return the CPUs that give the slices room beside their devices. The node adds those that the pod lacks there."""
    manager, total = draft.managers.cpu, draft.asked.pod_cpus
    assert manager is not None
    of_pod = draft.find_division("", affinity or UNALIGNED).anchors
    demands = within_pod(find_demands(draft.managers, draft.devices, draft.pod, sizes), of_pod)
    nodes = numa_nodes_of(manager.topology, pod_cpus) if affinity is None else affinity.affinity
    free = draft.limit_to_policy(draft.shared & manager.cpu_pool_for_resize(pod_cpus), nodes)
    in_use = union(kept.values())

    def choose(avoided: CPUSet) -> CPUSet:
        room = manager.usable(free - avoided - manager.reserved)
        model = in_use | union(serve_demands(manager, demands, pod_cpus | room, kept).values())
        start = with_held_siblings(manager, in_use, pod_cpus)
        if len(grow_like(manager, model, [pod_cpus, room], start, len(pod_cpus | room))) > total:
            start = _cpus_retained_on_scale_down(draft, pod_cpus, total)  # the decreases have left too many half cores
        return grow_like(manager, model, [pod_cpus, room], start, total)

    return leave_room(draft.managers, draft.devices, "", draft.shared, None, choose)


def _containers_with_exclusive_cpus(draft: ResizeDraft) -> list[Container]:
    return [
        each for each in draft.pod.containers if each.kind is not ContainerKind.INIT and each.name in draft.asked.cpus
    ]


def _own_cpus(draft: ResizeDraft, name: str) -> CPUSet:
    """Return a container's CPUs, or none if it shares them."""
    return CPUSet() if shares_cpus(draft.pod, draft.cpus, name) else draft.cpus.get(name, CPUSet())


def _resize_container_cpusets(draft: ResizeDraft) -> None:
    """Resize the containers' exclusive cpusets within the pod-level allocation.

    Decreases are applied first. Increases then use the pod's remaining CPUs.
    """
    assert draft.managers.cpu is not None
    assert draft.pod_cpus is not None
    slices = {each.name: _own_cpus(draft, each.name) for each in _containers_with_exclusive_cpus(draft)}
    for name, held in slices.items():
        if len(held) > draft.asked.cpus[name]:
            slices[name] = draft.shrunk(held, CPUSet(), draft.asked.cpus[name], name)
    for name, held in slices.items():
        pool = draft.pod_cpus - union(slices.values())
        slices[name] = grow(draft.managers.cpu, pool, held, draft.asked.cpus[name] - len(held), None)
    draft.cpus = _assign_cpus_to_containers(draft, slices)


def _assign_cpus_to_containers(draft: ResizeDraft, exclusive_cpusets: Mapping[str, CPUSet]) -> dict[str, CPUSet]:
    """Divide the pod's CPUs among its containers, in the same order as at admission (`slice_cpus`).

    An init container keeps its exclusive CPUs if all of them are still available.
    """
    assert draft.managers.cpu is not None
    assert draft.pod_cpus is not None
    entries: dict[str, CPUSet] = {}
    pool = draft.pod_cpus
    for container in draft.pod.containers:
        name, count = container.name, draft.asked.cpus.get(container.name)
        if name in exclusive_cpusets:
            if container.kind is ContainerKind.SIDECAR:
                pool -= exclusive_cpusets[name]
        elif count is None:
            if container.kind is ContainerKind.INIT:
                entries[name] = pool
        else:  # a regular init container: all other exclusive containers are in `slices`
            kept = draft.cpus.get(name, CPUSet()) & pool
            manager = draft.managers.cpu
            entries[name] = kept if len(kept) == count else take_cpus(manager.topology, pool, count, manager.pick)
    rest = draft.pod_cpus - union(exclusive_cpusets.values())
    return {each.name: exclusive_cpusets.get(each.name, entries.get(each.name, rest)) for each in draft.pod.containers}


def _resize_memory(draft: ResizeDraft, current_blocks: Blocks, affinity: Hint | None, *, has_fewer_cpus: bool) -> None:
    wanted = draft.asked.pod_memory or {}
    parts = {name: dict(request) for name, request in draft.asked.memory.items()}
    for resource in sorted(wanted):
        slices = {name: request.get(resource, 0) for name, request in parts.items()}
        if not draft.is_partial:
            check_shared_pool(resource, draft.pod.containers, slices, wanted[resource])
            continue
        held = {name: bytes_of(draft.memory, name).get(resource, 0) for name in parts}
        fitting = _fit_slices(draft.pod, slices, held, wanted[resource])
        for name, request in parts.items():
            if resource in request:
                request[resource] = fitting.get(name, 0)
    first = draft.find_memory_floor() or current_blocks
    if {block.type: block.size for block in current_blocks} != dict(wanted):
        growth = affinity if _is_memory_increased(draft) else None
        draft.pod_memory = draft.resize_blocks(current_blocks, first, wanted, growth)
    has_less_memory = any(block.size > wanted.get(block.type, 0) for block in current_blocks)
    if (has_fewer_cpus or has_less_memory) and not draft.is_partial:  # an increase that still waits can need the group
        _return_memory(draft)
    nodes: NodeMask = nodes_of(draft.pod_memory or ())
    entries = slice_memory(draft.pod, parts if nodes else {}, wanted, nodes)
    finished = {each.name for each in draft.pod.containers if each.kind is ContainerKind.INIT} - draft.memory.keys()
    draft.memory = {name: blocks for name, blocks in entries.items() if name not in finished}


def _return_memory(draft: ResizeDraft) -> None:
    """Let the memory return to its initial NUMA nodes, if the CPUs no longer need the others."""
    blocks = draft.pod_memory or ()
    home = draft.find_memory_home(draft.initial.pod_memory or (), blocks, draft.pod_cpus or CPUSet())
    narrowed, draft.machine = narrow_blocks(draft.machine, {"": blocks}, {"": home})
    draft.pod_memory = narrowed[""]

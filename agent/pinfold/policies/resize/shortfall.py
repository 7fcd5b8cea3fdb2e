"""Computes the shortfall of a rejected resize: the resource, the NUMA nodes and the missing amount.

The shortfall is computed after the rejection, from the same inputs as the decision. It is empty if enough CPUs and
memory are free, but on different NUMA nodes.
"""

from collections.abc import Iterator, Mapping

from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, node_mask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import Blocks, Grants, Shortfall, nodes_of
from pinfold.policies.accepted_cpus import restrict_for_pod
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.init_blocks import find_init_requests
from pinfold.policies.memorymanager.static import release
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import OutOfResource
from pinfold.policies.peak import find_init_shortage, find_peak, list_init_containers, sum_blocks
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
from pinfold.policies.topologymanager.providers import memory_family


def node_shortfall(refusal: OutOfResource) -> Shortfall:
    """Return the resource and the amount that the node lacks, according to an OutOfResource rejection."""
    return Shortfall(refusal.resource, refusal.lacking)


def pinned_shortfall(managers: Managers, grants: Grants, pod: Pod) -> tuple[Shortfall, ...]:
    """Return the exclusive CPUs and pinned memory that the node lacks for scaling a pod up to the requests in `pod`."""
    asked = exclusive_requests(pod, managers.gates)
    return (
        *_compute_cpu_shortfalls(restrict_for_pod(managers, grants, pod)[-1], grants, pod, asked),
        *_compute_memory_shortfalls(managers, grants, pod, asked),
    )


def surely_lacks_room(managers: Managers, grants: Grants, pod: Pod) -> bool:
    """Return whether counting shows that a pod with exclusive CPUs cannot grow to this size. False proves nothing."""
    manager, held = managers.cpu, grants.cpu.held_by(pod.uid)
    if manager is None or not held or pod.uid in grants.cpu.pod_entries:
        return False
    asked, init = exclusive_requests(pod, managers.gates), list_init_containers(pod)
    peak = find_peak(pod, asked.cpus, asked.memory)
    lasting = find_peak(pod, without_keys(asked.cpus, init), without_keys(asked.memory, init))
    blocks = charged_blocks(grants.memory, pod.uid)
    free = manager.unallocated_cpus(grants.cpu) - manager.reserved
    own = (numa_nodes_of(manager.topology, held) or 0) | nodes_of(blocks)
    is_plain = own.bit_count() == 1 and not (manager.isolated or manager.options.align_by_socket)
    if is_plain and required_numa_nodes(managers, free, own, peak.cpus) == own:
        free &= cpus_of_numa_nodes(manager, own)
        if managers.memory is not None and blocks:
            tables = grants.memory.machine[node_ids(own)[0]].memory
            stays = all(kind in tables and size <= tables[kind].allocatable for kind, size in peak.memory.items())
            sizes = sum_blocks(blocks)
            if stays and any(size > sizes[kind] + tables[kind].free for kind, size in lasting.memory.items()):
                return True
    return lasting.cpus > len(held) + len(free)


def _compute_cpu_shortfalls(
    managers: Managers, grants: Grants, pod: Pod, requests: ExclusiveRequests
) -> Iterator[Shortfall]:
    manager = managers.cpu
    if manager is None:
        return
    for kind in dict.fromkeys(manager.ordinary_and_isolated_pools):
        free = manager.usable((manager.unallocated_cpus(grants.cpu) - manager.reserved) & kind)
        units = _current_and_desired_cpus(managers, grants, pod, requests, kind)
        spare = len(free) if kind <= manager.isolated else max(len(grants.cpu.default) - managers.min_shared_cpus, 0)
        yield from _compute_cpu_pool_shortfalls(managers, manager, units, free, spare)


def _compute_cpu_pool_shortfalls(
    managers: Managers,
    manager: CPUManager,
    current_and_desired: list[tuple[CPUSet, int]],
    free_cpus: CPUSet,
    max_additional_cpus: int,
) -> Iterator[Shortfall]:
    """Yield the CPU shortfalls of a resize within one CPU pool (ordinary or isolated).

    max_additional_cpus: the maximum number of CPUs that the resize may take from the pool.
    """
    growths = [(held, total) for held, total in current_and_desired if held and total > len(held)]
    more = sum(total - len(held) for held, total in growths)
    anywhere = more - min(len(free_cpus), max_additional_cpus)
    if anywhere > 0:
        yield Shortfall("cpu", 1000 * anywhere)
        return
    for held, total in growths:
        nodes = required_numa_nodes(managers, free_cpus, numa_nodes_of(manager.topology, held) or 0, total)
        if nodes:
            lack = total - len(held) - len(free_cpus & cpus_of_numa_nodes(manager, nodes))
            if lack > 0:
                yield Shortfall("cpu", 1000 * lack, nodes)


def _current_and_desired_cpus(
    managers: Managers, grants: Grants, pod: Pod, requests: ExclusiveRequests, cpu_pool: CPUSet
) -> list[tuple[CPUSet, int]]:
    """Return (current CPUs, desired CPU count) for each container, or for the whole pod if it is NUMA-aligned as one unit.

    A pod on one NUMA node also counts as a whole if an init container is larger than the containers that reuse its CPUs.

    cpu_pool: the CPU pool (ordinary or isolated). Only allocations that take additional CPUs from this pool are included.
    """
    assert managers.cpu is not None
    kind_of = managers.cpu.cpu_pool_for_resize
    if (pod_cpus := grants.cpu.pod_entries.get(pod.uid)) is not None:
        return [(pod_cpus, requests.pod_cpus)] if kind_of(pod_cpus) == cpu_pool else []
    entries = {name: cpus for name, cpus in grants.cpu.entries.get(pod.uid, {}).items() if kind_of(cpus) == cpu_pool}
    held = union(entries.values())
    counts = {name: requests.cpus.get(name, 0) for name in entries}
    lasting = {name: len(cpus) for name, cpus in without_keys(entries, list_init_containers(pod)).items()}
    is_sized_by_init = find_peak(pod, counts | lasting, {}).cpus > sum(lasting.values())
    nodes = numa_nodes_of(managers.machine.topology, held) or 0
    if managers.effective_scope is TopologyScope.POD or (is_sized_by_init and nodes.bit_count() == 1):
        return [(held, find_peak(pod, counts, {}).cpus)]
    return [
        (entries.get(each.name, CPUSet()), requests.cpus.get(each.name, 0))
        for each in pod.containers
        if each.kind is not ContainerKind.INIT
    ]


def _compute_memory_shortfalls(
    managers: Managers, grants: Grants, pod: Pod, requests: ExclusiveRequests
) -> Iterator[Shortfall]:
    if managers.memory is None:
        return
    for blocks, wanted in _current_and_desired_memory(managers, grants, pod, requests):
        if not blocks or not wanted:
            continue
        machine = grants.memory.machine
        for each in blocks:
            machine = release(machine, each)
        own = union_of(map(nodes_of, blocks))
        strict = managers.aligned and managers.topology.name.is_strict
        family = memory_family(machine, wanted, {})
        size = 1 if family is None else family.preferred_size
        nodes = own if strict and own.bit_count() >= size else 0
        for resource in sorted(wanted):
            where = node_ids(nodes) if nodes else tuple(machine)
            tables = [machine[node].memory.get(resource) for node in where if node in machine]
            lack = wanted[resource] - sum(table.free for table in tables if table is not None)
            if lack > 0:
                yield Shortfall(resource, lack, nodes)


def _current_and_desired_memory(
    managers: Managers, grants: Grants, pod: Pod, requests: ExclusiveRequests
) -> list[tuple[list[Blocks], Mapping[str, int]]]:
    entries = grants.memory.entries.get(pod.uid, {})
    if pod.uid in grants.memory.pod_entries:
        return [([grants.memory.pod_entries[pod.uid]], requests.pod_memory or {})]
    init = find_init_requests(pod, entries, requests.memory)
    lasting = without_keys(entries, init)
    is_sized_by_init = any(find_init_shortage(pod, lasting, name, request) for name, request in init.items())
    nodes = union_of(map(nodes_of, entries.values()))
    if managers.effective_scope is TopologyScope.POD or (is_sized_by_init and nodes.bit_count() == 1):
        return [(list(entries.values()), find_peak(pod, {}, requests.memory).memory)]
    return [
        ([entries[each.name]], requests.memory.get(each.name, {}))
        for each in pod.containers
        if each.kind is not ContainerKind.INIT and each.name in entries
    ]


def required_numa_nodes(
    managers: Managers, free_cpus: CPUSet, own: NodeMask, count: int, avoided: NodeMask = 0
) -> NodeMask:
    """Return the NUMA nodes that a cpuset may use after it has grown to `count` CPUs; 0 if it may use any.

    Under the restricted and single-numa-node policies, these are its own nodes, plus as many others as the new size needs.
    Nodes with more free CPUs are added first, unless they are too small or `avoided`.
    """
    if not managers.aligned or not managers.topology.name.is_strict:
        return 0
    masks, size = managers.machine.topology.numa_masks, 1
    if managers.topology.name is TopologyPolicyName.RESTRICTED:
        sizes = sorted(managers.numa_cpu_capacities.values(), reverse=True)
        size = next((each for each in range(1, len(sizes)) if sum(sizes[:each]) >= count), len(sizes))
    reserved = managers.cpu.reserved.mask if managers.cpu is not None else 0

    def rank(node: int) -> tuple[bool, int, int, int]:
        is_too_small = size == 1 and (masks[node] & ~reserved).bit_count() < count
        return is_too_small, avoided >> node & 1, -(free_cpus.mask & masks[node]).bit_count(), node

    others = sorted((node for node in masks if not own >> node & 1), key=rank)
    missing = size - own.bit_count()
    return own | node_mask(others[:missing]) if missing >= 0 else 0

"""What a resize lacks, in numbers: resource, NUMA nodes, amount.

Computed after a refusal from the same values as the decision. Where the amounts suffice and only their places do not
match (CPUs of one node, memory of another), there is nothing to count and the answer is empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from agent.model.cpuset import CPUSet, NodeMask, node_ids, node_mask, union, union_of
from agent.model.pod import ContainerKind, Pod, most_at_once
from agent.model.state import Blocks, Grants, Shortfall, nodes_of
from agent.policy.admission.eligibility import ExclusiveRequests, exclusive_requests
from agent.policy.admission.node_fit import OutOfResource
from agent.policy.cpumanager.static import CPUManager
from agent.policy.managers import Managers
from agent.policy.memorymanager.static import pod_request, release
from agent.policy.topologymanager.options import TopologyPolicyName, TopologyScope
from agent.policy.topologymanager.providers import cpu_hints, memory_family

_STRICT = (TopologyPolicyName.RESTRICTED, TopologyPolicyName.SINGLE_NUMA_NODE)


def node_shortfall(refusal: OutOfResource) -> Shortfall:
    """What the node as a whole lacks."""
    return Shortfall(refusal.resource, refusal.lacking)


def pinned_shortfall(managers: Managers, grants: Grants, pod: Pod) -> tuple[Shortfall, ...]:
    """What a pinned pod lacks to grow to the size of `pod`, with these grants in force."""
    asked = exclusive_requests(pod, managers.gates)
    return (*_cpu_lacks(managers, grants, pod, asked), *_memory_lacks(managers, grants, pod, asked))


def _cpu_lacks(managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> Iterator[Shortfall]:
    manager = managers.cpu
    if manager is None:
        return
    for kind in dict.fromkeys(manager.kinds):
        free = manager.usable((manager.free(grants.cpu) - manager.reserved) & kind)
        units = _cpu_units(managers, grants, pod, asked, kind)
        spare = len(free) if kind <= manager.isolated else max(len(grants.cpu.default) - managers.min_shared_cpus, 0)
        yield from _lacks_of_kind(managers, manager, units, free, spare)


def _lacks_of_kind(
    managers: Managers, manager: CPUManager, units: list[tuple[CPUSet, int]], free: CPUSet, spare: int
) -> Iterator[Shortfall]:
    """Yield what sets of one kind lack. spare: the most CPUs that they may take."""
    growths = [(held, total) for held, total in units if held and total > len(held)]
    more = sum(total - len(held) for held, total in growths)
    anywhere = more - min(len(free), spare)
    if anywhere > 0:
        yield Shortfall("cpu", 1000 * anywhere)
        return
    for held, total in growths:
        nodes = _cpu_nodes(managers, manager, free, held, total)
        if nodes:
            lack = total - len(held) - len(free & _cpus_of(manager, nodes))
            if lack > 0:
                yield Shortfall("cpu", 1000 * lack, nodes)


def _cpu_units(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, kind: CPUSet
) -> list[tuple[CPUSet, int]]:
    """What is aligned as one: the pod-level allocation, the pod's total, or each container. (CPUs held, CPUs asked).

    kind: only sets that grow within this kind of CPUs count.
    """
    assert managers.cpu is not None
    kind_of = managers.cpu.kind_of
    if (pod_cpus := grants.cpu.pod_entries.get(pod.uid)) is not None:
        return [(pod_cpus, asked.pod_cpus)] if kind_of(pod_cpus) == kind else []
    entries = {name: cpus for name, cpus in grants.cpu.entries.get(pod.uid, {}).items() if kind_of(cpus) == kind}
    if managers.effective_scope is TopologyScope.POD:
        counts = [(each.kind, asked.cpus.get(each.name, 0)) for each in pod.containers if each.name in entries]
        return [(union(entries.values()), most_at_once(counts))]
    return [
        (entries.get(each.name, CPUSet()), asked.cpus.get(each.name, 0))
        for each in pod.containers
        if each.kind is not ContainerKind.INIT
    ]


def _cpu_nodes(managers: Managers, manager: CPUManager, free: CPUSet, held: CPUSet, total: int) -> NodeMask:
    """The NUMA nodes on which a strict policy wants the whole set: those held, and as many of the emptiest as needed."""
    topology = manager.topology
    own = node_mask(node for node, mask in topology.numa_masks.items() if mask & held.mask)
    if not managers.aligned or managers.topology.name not in _STRICT:
        return 0
    size = 1
    if managers.topology.name is TopologyPolicyName.RESTRICTED:
        hints = cpu_hints(topology, topology.all, CPUSet(), total, align_by_socket=False)
        size = len(topology.numa_masks) if not hints or isinstance(hints, tuple) else hints.preferred_size
    others = sorted(
        (node for node in topology.numa_masks if not own >> node & 1),
        key=lambda node: (-len(free & CPUSet(topology.numa_masks[node])), node),
    )
    missing = size - own.bit_count()
    return own | node_mask(others[:missing]) if missing >= 0 else 0


def _cpus_of(manager: CPUManager, nodes: NodeMask) -> CPUSet:
    return union(CPUSet(manager.topology.numa_masks.get(node, 0)) for node in node_ids(nodes))


def _memory_lacks(managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> Iterator[Shortfall]:
    if managers.memory is None:
        return
    for blocks, wanted in _memory_units(managers, grants, pod, asked):
        if not blocks or not wanted:
            continue
        machine = grants.memory.machine
        for each in blocks:
            machine = release(machine, each)
        own = union_of(map(nodes_of, blocks))
        strict = managers.aligned and managers.topology.name in _STRICT
        family = memory_family(machine, wanted, {})
        size = 1 if family is None else family.preferred_size
        nodes = own if strict and own.bit_count() >= size else 0
        for resource in sorted(wanted):
            where = node_ids(nodes) if nodes else tuple(machine)
            tables = [machine[node].memory.get(resource) for node in where if node in machine]
            lack = wanted[resource] - sum(table.free for table in tables if table is not None)
            if lack > 0:
                yield Shortfall(resource, lack, nodes)


def _memory_units(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests
) -> list[tuple[list[Blocks], Mapping[str, int]]]:
    entries = grants.memory.entries.get(pod.uid, {})
    if pod.uid in grants.memory.pod_entries:
        return [([grants.memory.pod_entries[pod.uid]], asked.pod_memory or {})]
    if managers.effective_scope is TopologyScope.POD:
        return [(list(entries.values()), pod_request(pod) if asked.memory else {})]
    return [
        ([entries[each.name]], asked.memory.get(each.name, {}))
        for each in pod.containers
        if each.kind is not ContainerKind.INIT and each.name in entries
    ]

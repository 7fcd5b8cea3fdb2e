"""Computes the resources available to a new pod on each NUMA node, for schedulers and for `explain`.

The available amount can be less than the free amount:

* With full-pcpus-only, the free thread of a half-used core cannot be allocated.
* Some CPUs must stay in the shared pool.
* One container cannot have both isolated and ordinary CPUs.
* A NUMA node whose memory is part of a multi-node allocation cannot also serve a single-node allocation.
* Waiting resizes reserve CPUs and memory (`pinfold.policies.resize_reservations`).
* Without a kubelet, a pod must also fit the node's allocatable resources.
* A paused agent allocates nothing.
"""

from collections.abc import Iterable, Mapping

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ResourceList
from pinfold.model.quantity import ZERO
from pinfold.model.state import Grants, PodRecord
from pinfold.policies.cpumanager.static import CPUManager, affine_cpus, allocate, check_physical_cpus
from pinfold.policies.cpumanager.whole_cores import whole_core_counts
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity, amount
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.policies.resize_reservations import free_for_new_pods


def available(
    managers: Managers,
    grants: Grants,
    pods: Iterable[PodRecord] = (),
    *,
    paused: bool = False,
    hugepages: FreeHugepages | None = None,
    most: Mapping[str, int] | None = None,
) -> dict[int, dict[str, int]]:
    """Return the CPUs or bytes available to a new pod, by NUMA node and resource.

    Resources whose manager is disabled are omitted, unless `most` or `node.freeHugepages: refuse` limits them.

    pods: the records of the admitted pods, used to subtract what their resizes reserve or have not released yet.
    hugepages: the free hugepages that the kernel reports; used only with `node.freeHugepages: refuse`.
    most: an upper limit for each resource, as from `unrequested`.
    """
    grants, most = free_for_new_pods(managers, grants, pods), most or {}
    found: dict[int, dict[str, int]] = {node: {} for node in managers.machine.numa_nodes}
    if managers.cpu is not None:
        manager = managers.cpu
        pools = [(grants.cpu.default, managers.min_shared_cpus)]
        if manager.isolated:
            ordinary, isolated = manager.ordinary_and_isolated_pools
            stay = managers.min_shared_cpus - len(grants.cpu.default - ordinary)
            pools = [(grants.cpu.default & ordinary, stay), (manager.unallocated_cpus(grants.cpu) & isolated, 0)]
        if "cpu" in most:
            pools = [(free, max(stay, len(free) - most["cpu"])) for free, stay in pools]
        for node in manager.topology.numa_masks:
            found[node]["cpu"] = (
                0 if paused else max(_max_exclusive_cpus(manager, stay, free, node) for free, stay in pools)
            )
    if managers.memory is not None:
        for node, state in grants.memory.machine.items():
            alone = state.cells.bit_count() == 1 and not paused
            found.setdefault(node, {}).update(
                {
                    kind: min(table.free, table.allocatable, most.get(kind, table.free)) if alone else 0
                    for kind, table in state.memory.items()
                }
            )
    for node in managers.machine.numa_nodes:
        for kind, size in _compute_unmanaged_amounts(managers, node).items():
            if kind in most:
                found[node][kind] = min(size, most[kind])
    if hugepages is not None and hugepages.rule is FreeHugepagesRule.REFUSE:
        for node, free in hugepages.free.items():
            room = found.setdefault(node, {})
            room.update({kind: min(room.get(kind, size), size) for kind, size in free.items()})
    return found


def unrequested(node: NodeCapacity, requested: ResourceList, pod_count: int) -> dict[str, int]:
    """Return the whole CPUs and the bytes that pass the node fit check; empty if a kubelet makes that check."""
    if node.has_kubelet:
        return {}
    is_full = "pods" in node.allocatable and pod_count >= node.allocatable["pods"].value()
    left = {name: amount(name, total - requested.get(name, ZERO)) for name, total in node.allocatable.items()}
    return {name: 0 if is_full else max(size // 1000 if name == "cpu" else size, 0) for name, size in left.items()}


def _compute_unmanaged_amounts(managers: Managers, node: int) -> dict[str, int]:
    """Return a NUMA node's allocatable CPUs and bytes, for the resources whose manager is disabled."""
    machine = managers.machine
    amounts: dict[str, int] = {}
    if managers.cpu is None:
        amounts["cpu"] = len(CPUSet(machine.topology.numa_masks.get(node, 0)) - managers.config.reserved_cpus)
    if managers.memory is None:
        amounts.update(machine.numa_memory.get(node, {}))
        amounts["memory"] = max(amounts.get("memory", 0) - machine.hugepage_bytes(node), 0)
    return amounts


def _max_exclusive_cpus(manager: CPUManager, min_shared: int, shared: CPUSet, node: int) -> int:
    """Return the largest number of exclusive CPUs that the static policy can allocate to one container on this NUMA node."""
    usable = manager.usable(shared - manager.reserved) & CPUSet(manager.topology.numa_masks[node])
    if manager.allocates_uneven_cores:
        return whole_core_counts(manager.topology, usable, max(len(shared) - min_shared, 0))[0]
    near = affine_cpus(manager, 1 << node)
    for count in range(min(len(usable), len(shared) - min_shared), 0, -1):
        try:
            check_physical_cpus(manager, shared, count)
            if allocate(manager, shared, count, 1 << node, CPUSet()) <= near:
                return count
        except SMTAlignmentError:
            continue
    return 0

"""Finds the allocations that a resize has split across NUMA nodes, although one NUMA node is large enough for them.

A container grows from 4 to 6 CPUs, and its NUMA node has one free. Under `best-effort`, it gets the other on a second NUMA node.
The policy allows that, so the pod has no mark, but a replacement could be whole.
"""

from collections.abc import Iterator
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet, NodeMask, union_of
from pinfold.model.devices import NodeDevices
from pinfold.model.state import Grants, PodRecord, State
from pinfold.policies.allocation.locality import find_followed_devices, find_gpu_nodes
from pinfold.policies.differences import RESIZE_REASONS, WHOLE_POD, Reason, find_requests, list_units
from pinfold.policies.managers import Managers
from pinfold.policies.peak import find_peak
from pinfold.policies.resize.state import same_sizes
from pinfold.policies.topologymanager.options import TopologyScope


class Split(NamedTuple):
    """An allocation on several NUMA nodes."""

    container: str  # WHOLE_POD if the pod's containers are aligned together
    nodes: NodeMask  # of its CPUs and memory


def find_new_splits(managers: Managers, before: State, after: State, uid: str, devices: NodeDevices) -> Iterator[Split]:
    """Yield the parts of a pod that a resize has split between two states. A `Misaligned` pod has none: its mark says it."""
    old, new = before.pods.get(uid), after.pods.get(uid)
    if old is None or new is None or not _is_resize_step(old, new) or new.degraded_reason == Reason.MISALIGNED:
        return
    earlier = _list_numa_nodes(managers, before.grants, old)
    for part, nodes in _list_numa_nodes(managers, after.grants, new).items():
        if earlier.get(part, 0).bit_count() > 1 or nodes.bit_count() == 1:
            continue
        gpu_nodes = find_gpu_nodes(managers.machine, find_followed_devices(managers, devices.of(uid), part))
        if gpu_nodes.bit_count() <= 1 and _fits_one_numa_node(managers, after.grants, new, part):
            yield Split(part, nodes)


def _is_resize_step(old: PodRecord, new: PodRecord) -> bool:
    """Return whether the pod has new sizes, or has waited for the allocation of its last resize."""
    if not new.was_resized:
        return False
    has_waited = old.degraded_reason in RESIZE_REASONS or old.unplaced is not None
    return has_waited or not same_sizes(old.pod, new.pod)


def _list_numa_nodes(managers: Managers, grants: Grants, record: PodRecord) -> dict[str, NodeMask]:
    """Return the NUMA nodes of each part of the pod that is aligned by itself."""
    units = list_units(managers, grants, record.pod)
    is_pod_level = record.pod.uid in grants.cpu.pod_entries or record.pod.uid in grants.memory.pod_entries
    if units and (is_pod_level or managers.effective_scope is TopologyScope.POD):
        return {WHOLE_POD: union_of(unit.nodes for unit in units)}
    return {unit.containers[0]: unit.nodes for unit in units}


def _fits_one_numa_node(managers: Managers, grants: Grants, record: PodRecord, part: str) -> bool:
    """Return whether an empty NUMA node has the CPUs and the pinned memory that the part requests."""
    requests = find_requests(managers, grants, record)
    if part == WHOLE_POD:
        peak = find_peak(record.pod, requests.cpus, requests.memory)
        cpus, memory = requests.pod_cpus or peak.cpus, requests.pod_memory or peak.memory
    else:
        cpus, memory = requests.cpus.get(part, 0), requests.memory.get(part, {})
    assignable = CPUSet() if managers.cpu is None else managers.cpu.usable(managers.cpu.allocatable)
    for node in managers.machine.numa_nodes:
        tables = grants.memory.machine[node].memory if node in grants.memory.machine else {}
        has_cpus = cpus <= (assignable.mask & managers.machine.topology.numa_masks.get(node, 0)).bit_count()
        if has_cpus and all(kind in tables and size <= tables[kind].allocatable for kind, size in memory.items()):
            return True
    return False

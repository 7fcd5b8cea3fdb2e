"""Explains why a container is not beside its devices, so that nobody recreates a pod that would get the same allocation."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import reduce
from operator import and_

from pinfold.model.accelerators import is_accelerator, select_accelerators
from pinfold.model.cpuset import CPUSet, NodeMask, format_list, union, union_of
from pinfold.model.device_counts import CountedDevices, combine_devices, select_devices
from pinfold.model.devices import DeviceNodes, PodDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Blocks, Grants, PodRecord, nodes_of
from pinfold.model.text.plurals import join_names
from pinfold.policies.allocation.demands import POD_SHARED_POOL, count_slices, find_demands, serve_demands
from pinfold.policies.allocation.locality import find_division
from pinfold.policies.cpumanager.division import grow_like
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.placement import best_memory_hint
from pinfold.policies.memorymanager.static import release
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import sum_blocks
from pinfold.policies.pods.cpu_preferences import CPUPreferences, valid_preferences
from pinfold.policies.topologymanager.devices import describe_devices

_MAX_LISTED_PODS = 3
_STRICT_POLICY = "the topology policy does not divide this container: use best-effort"


def explain_remote_devices(managers: Managers, pod: Pod, cpus: CPUSet, devices: DeviceNodes) -> str:
    """Return why no free CPUs would give each of a container's devices a local one; "" if they would."""
    if (manager := managers.cpu) is None or not cpus:
        return ""
    masks = select_devices(combine_devices(devices.values()), managers.machine.numa_mask).counts
    remote = [mask for mask in masks if not cpus & cpus_of_numa_nodes(manager, mask)]
    if bare := union_of(mask for mask in remote if not manager.allocatable & cpus_of_numa_nodes(manager, mask)):
        return f"NUMA node {format_list(bare)} has no assignable CPUs"
    gpus = select_devices(select_accelerators(devices), managers.machine.numa_mask).counts
    have_common_node = reduce(and_, masks, -1)
    if have_common_node or (len(gpus) > 1 and not remote):
        return ""
    if remote and managers.topology.name.is_strict:
        return _STRICT_POLICY
    if not any(mask in gpus for mask in remote):
        return "only GPUs divide a container's CPUs: request devices of one NUMA node"
    wanted = valid_preferences(pod)
    if len(gpus) > 1 and (packing := CPUPreferences(one_l3=wanted.one_l3, one_numa_node=wanted.one_numa_node)):
        return f"remove the preference {packing} to divide its CPUs"
    needed = len(gpus) * manager.topology.cpus_per_core
    if len(cpus) <= needed - manager.topology.cpus_per_core:
        return f"request at least {needed} CPUs for a core beside each GPU"
    return ""


def explain_competition(managers: Managers, grants: Grants, pod: Pod, devices: PodDevices, container: str) -> str:
    """Return why the pod's other containers would leave this one too few local CPUs even on an empty node; else ""."""
    requests = exclusive_requests(pod, managers.gates)
    sizes = requests.cpus
    is_pod_level = pod.uid in grants.cpu.pod_entries
    if is_pod_level:
        sizes = count_slices(pod, sizes, requests.pod_cpus)
    name = container if container in sizes else POD_SHARED_POOL
    if name == POD_SHARED_POOL and is_pod_level:
        for other in devices.containers.keys() - sizes.keys():
            if find_division(managers, devices, other) != find_division(managers, devices, container):
                return "it shares its CPUs with a container that has other devices: request whole CPUs for each"
    if (manager := managers.cpu) is None or not _can_compete(manager, sizes.values()):
        return ""
    demands = find_demands(managers, devices, pod, sizes)
    if name not in demands or len(demands) < 2:
        return ""
    served = serve_demands(manager, demands, manager.usable(manager.allocatable), {})
    model = union(served.values())
    for other, demand in demands.items():
        cpus, division = served[other], demand.division
        is_short = cpus - division.local or not all(cpus & region for region in division.gpus)
        is_full = any(
            manager.usable(manager.allocatable & region) <= model for region in (*division.gpus, division.local)
        )
        if is_short and is_full and division.local & demands[name].division.local:
            return "the pod's containers together request more CPUs than are beside these devices: request fewer"
    cores = grow_like(manager, model, [manager.allocatable], CPUSet(), len(manager.allocatable))
    if is_pod_level and len(cores) > requests.pod_cpus:
        threads = manager.allocation_granularity
        return f"containers on different NUMA nodes cannot share a core: request a multiple of {threads} CPUs for each"
    return ""


def _can_compete(manager: CPUManager, sizes: Collection[int]) -> bool:
    """Return whether these cpusets can share a core or fill a NUMA node. A trial would delay the pod's start."""
    if len(sizes) < 2:
        return False
    if any(size % manager.allocation_granularity for size in sizes):
        return True
    usable = manager.usable(manager.allocatable)
    return any(0 < len(usable & CPUSet(node)) <= sum(sizes) for node in manager.topology.numa_masks.values())


def describe_remote_memory(
    managers: Managers,
    grants: Grants,
    uid: str,
    cpus: CPUSet,
    memory: Blocks,
    devices: DeviceNodes,
    pods: Mapping[str, PodRecord],
) -> str:
    """Describe pinned memory that lacks a NUMA node of a GPU container's CPUs or, without any, of its GPUs; else ""."""
    machine = managers.machine
    own = nodes_of(memory)
    gpus = select_devices(select_accelerators(devices), machine.numa_mask).counts
    cpu_nodes = numa_nodes_of(machine.topology, cpus) or 0
    wanted = (cpu_nodes or union_of(gpus)) & machine.nodes_with_memory
    remote = cpu_nodes & ~own if cpus else union_of(mask for mask in gpus if not mask & own)
    if not own or not gpus or not remote & wanted:
        return ""
    cause = _explain_remote_memory(managers, grants, uid, memory, wanted, pods)
    names = ", ".join(sorted(filter(is_accelerator, devices)))
    described = describe_devices(names, CountedDevices(gpus))
    if cpu_nodes & ~union_of(gpus):
        described += f" and CPUs on NUMA node {format_list(cpu_nodes)}"
    return f"has {described}, but is allocated memory on NUMA node {format_list(own)} ({cause})"


def explain_wide_memory(grants: Grants, uid: str, nodes: NodeMask, pods: Mapping[str, PodRecord]) -> str:
    """Return the cause if a container's memory is in one group of NUMA nodes with that of others; else ""."""
    if nodes.bit_count() < 2:
        return ""
    members = []
    for other in sorted(grants.memory.entries):
        if other != uid and nodes_of(charged_blocks(grants.memory, other)) & nodes:
            members.append(other)
        if len(members) > _MAX_LISTED_PODS:  # each member can have this mark, so counting all would be quadratic
            break
    if members:
        owners = _name_pods(members[:_MAX_LISTED_PODS], pods)
        if len(members) > _MAX_LISTED_PODS:
            owners += " and other pods"
        return f"the memory of {owners} makes these nodes one group: recreate this pod once that memory is released"
    if sum(nodes_of(blocks) == nodes for blocks in grants.memory.entries.get(uid, {}).values()) > 1:
        return "the pod's containers share one group of nodes: run this one in a pod of its own"
    return ""


def _name_pods(uids: Iterable[str], pods: Mapping[str, PodRecord]) -> str:
    names = sorted(pods[uid].pod.namespaced_name for uid in uids if uid in pods)
    return join_names(names, _MAX_LISTED_PODS) if names else "another pod"


def _explain_remote_memory(
    managers: Managers, grants: Grants, uid: str, memory: Blocks, wanted: NodeMask, pods: Mapping[str, PodRecord]
) -> str:
    if managers.topology.name.is_strict and wanted.bit_count() > nodes_of(memory).bit_count():
        return _STRICT_POLICY
    without_pod = release(grants.memory.machine, charged_blocks(grants.memory, uid))
    if best_memory_hint(without_pod, sum_blocks(memory), {}, containing=wanted) is not None:
        return "there is room now: recreate the pod"
    if not any(
        state.assignments and wanted & ~state.cells for node, state in without_pod.items() if wanted >> node & 1
    ):
        return "too little memory is free there"
    owners = _name_pods(_list_conflicting_pods(grants, uid, wanted), pods)
    return f"the memory of {owners} is pinned to only some of these nodes: start this pod first"


def _list_conflicting_pods(grants: Grants, uid: str, nodes: NodeMask) -> Iterator[str]:
    """Yield the other pods that keep these NUMA nodes from forming a group, because a node serves only one."""
    for other in grants.holders:
        blocks = charged_blocks(grants.memory, other)
        if other != uid and any(block.nodes & nodes and nodes & ~block.nodes for block in blocks):
            yield other

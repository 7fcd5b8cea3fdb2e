"""Explains why a container is not beside its devices, so that nobody recreates a pod that would get the same allocation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import reduce
from operator import and_

from agent.model.accelerators import is_accelerator, select_accelerators
from agent.model.cpuset import CPUSet, NodeMask, format_list, union_of
from agent.model.device_counts import CountedDevices, combine_devices, select_devices
from agent.model.plurals import join_names
from agent.model.pod import Pod
from agent.model.podresources import DeviceNodes
from agent.model.state import Blocks, Grants, PodRecord, nodes_of
from agent.policy.cpumanager.static import cpus_of_numa_nodes, numa_nodes_of
from agent.policy.managers import Managers
from agent.policy.memorymanager.placement import best_memory_hint
from agent.policy.memorymanager.static import release
from agent.policy.memorymanager.tables import charged_blocks
from agent.policy.peak import sum_blocks
from agent.policy.pods.cpu_preferences import CPUPreferences, valid_preferences
from agent.policy.topologymanager.devices import describe_devices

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


def describe_remote_memory(
    managers: Managers,
    grants: Grants,
    uid: str,
    cpus: CPUSet,
    memory: Blocks,
    devices: DeviceNodes,
    pods: Mapping[str, PodRecord],
) -> str:
    """Describe pinned memory that lacks a NUMA node with both GPUs and CPUs of its container, and the cause; else ""."""
    machine = managers.machine
    own = nodes_of(memory)
    usable = machine.nodes_with_memory
    if cpus:
        usable &= numa_nodes_of(machine.topology, cpus) or 0
    gpus = select_devices(select_accelerators(devices), usable).counts
    if not own or all(mask & own for mask in gpus):
        return ""
    wanted = union_of(gpus) & usable
    cause = _explain_remote_memory(managers, grants, uid, memory, wanted, pods)
    names = ", ".join(sorted(filter(is_accelerator, devices)))
    described = describe_devices(names, CountedDevices(gpus))
    return f"has {described}, but is allocated memory on NUMA node {format_list(own)} ({cause})"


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
    names = sorted(
        pods[other].pod.namespaced_name for other in _list_conflicting_pods(grants, uid, wanted) if other in pods
    )
    owners = join_names(names, _MAX_LISTED_PODS) if names else "another pod"
    return f"the memory of {owners} is pinned to only some of these nodes: start this pod first"


def _list_conflicting_pods(grants: Grants, uid: str, nodes: NodeMask) -> Iterator[str]:
    """Yield the other pods that keep these NUMA nodes from forming a group, because a node serves only one."""
    for other in grants.holders:
        blocks = charged_blocks(grants.memory, other)
        if other != uid and any(block.nodes & nodes and nodes & ~block.nodes for block in blocks):
            yield other

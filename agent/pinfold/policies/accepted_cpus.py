"""Restricts an admission, resize or repair to the CPUs and memory that a pod's CPU preferences accept.

There is no second allocator. The usual one runs with a CPU manager that treats all other CPUs as reserved and, for whole cores,
has `full-pcpus-only`. For one L3 cache or NUMA node, it runs once for each until the pod fits.

If an L3 cache spans sockets, as in some virtual machines, each socket counts as one cache. `one-numa-node` takes the node
with most of the pod's GPUs among those with room, or else the fullest; pinned memory still follows the topology policy.

If one thread of a whole core goes offline, the pod keeps the other, and a repair replaces the core if one is free. If a thread of
its core comes online later, the pod is degraded until a repair.
"""

from dataclasses import replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES, ContainerKind, Pod
from pinfold.model.state import Grants, nodes_of
from pinfold.model.text.plurals import format_count
from pinfold.policies.cpumanager.static import check_whole_cores
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import find_peak
from pinfold.policies.pods.cpu_preferences import (
    NEAR,
    NO_PREFERENCES,
    NUMA_NODE,
    CPUPreferences,
    granted_preferences,
    has_other_request,
    requested_preferences,
    usable_threads,
    valid_preferences,
)
from pinfold.policies.rejection import LackOfRoom, MemoryAllocationError, RejectionError
from pinfold.topology.machine import Machine


class UnavailablePreferenceError(RejectionError):
    """The node cannot meet a pod's CPU preferences, however much is free."""

    reason = "CPUPreferenceUnavailable"
    rule = "a CPU preference is never ignored"


def count_exclusive_cpus(managers: Managers, pod: Pod) -> int:
    """Return the most exclusive CPUs that the pod needs at one time on this node."""
    asked = exclusive_requests_in_scope(managers, pod)
    peak = asked.pod_cpus or find_peak(pod, asked.cpus, {}).cpus
    return peak if managers.cpu is not None else 0


def effective_preferences(managers: Managers, grants: Grants, pod: Pod) -> CPUPreferences:
    """Return the granted preferences of a pod that has exclusive CPUs, and the requested ones of a pod that needs its first.

    Raises InvalidPreferenceError.
    """
    if managers.cpu is None or not (pod.annotations or pod.facts.granted_preferences):
        return NO_PREFERENCES
    if grants.cpu.held_by(pod.uid):
        return granted_preferences(pod)
    return requested_preferences(pod) if count_exclusive_cpus(managers, pod) else NO_PREFERENCES


def usable_preferences(grants: Grants, pod: Pod) -> CPUPreferences:
    """Return the granted preferences of a pod that has exclusive CPUs, and otherwise its valid ones. Never raises."""
    return granted_preferences(pod) if grants.cpu.held_by(pod.uid) else valid_preferences(pod)


def check_source(managers: Managers, pod: Pod, *, is_standalone: bool) -> None:
    """Raise RejectionError if a new pod may not have its preferences.

    A kubelet's pod that gets no exclusive CPUs is not delayed for them. `describe_unmet` reports it.
    """
    if CPU_PREFERENCES not in pod.annotations or not (is_standalone or count_exclusive_cpus(managers, pod)):
        return
    wanted = requested_preferences(pod)
    if not is_standalone:
        check_kubelet_preferences(wanted)
    if wanted and not count_exclusive_cpus(managers, pod):
        raise UnavailablePreferenceError(
            "the pod has CPU preferences, but gets no exclusive CPUs",
            hint="request a whole number of CPUs with the Guaranteed QoS class and cpuManagerPolicy: static, "
            "or remove the preferences",
        )


def check_kubelet_preferences(wanted: CPUPreferences) -> None:
    """Raise UnavailablePreferenceError if no pod of a kubelet may have these preferences."""
    if wanted.names_numa_node:
        raise UnavailablePreferenceError(
            f"a pod of a kubelet cannot choose its NUMA node with {NUMA_NODE}= or {NEAR}=",
            hint=f"remove it from {CPU_PREFERENCES}; a pod that requests a device is aligned with that device",
        )


def find_accepted_cpus(machine: Machine, pod: Pod, wanted: CPUPreferences) -> list[CPUSet]:
    """Return the sets of CPUs, from one of which the pod must get all its CPUs. Raises UnavailablePreferenceError."""
    topology, cpus = machine.topology, machine.topology.all
    if not machine.is_described:
        raise UnavailablePreferenceError(
            "the node's report does not support CPU preferences",
            hint="let the agent publish its status",
        )
    if wanted.device and wanted.numa_node is None:
        why = pod.facts.device_numa_error or "it was not looked up"
        raise UnavailablePreferenceError(
            "the NUMA node of the pod's device is unknown",
            hint=f"{wanted.device}: {why[:200]}; see `pinfold topology`, or use {NUMA_NODE}=ID",
        )
    if wanted.core_type and wanted.core_type not in machine.core_types:
        raise UnavailablePreferenceError(
            "pinfold cannot tell performance and efficiency cores apart on this machine",
            hint=f"remove the preference {wanted.core_type}-cores, or use another node; pinfold recognizes Intel's hybrid "
            "processors, Arm's big.LITTLE, and AMD's Zen 5c if cpufreq reports its lower maximum frequency",
        )
    if wanted.numa_node is not None and wanted.numa_node not in topology.numa_masks:
        raise UnavailablePreferenceError(
            f"the machine has no CPUs on NUMA node {wanted.numa_node}",
            hint=f"choose one of the NUMA nodes {CPUSet.of(topology.numa_masks)}",
        )
    if wanted.one_l3 and not machine.has_l3:
        raise UnavailablePreferenceError(
            "the kernel reports no L3 cache", hint="remove the preference one-l3-cache, or use another node"
        )
    cpus &= machine.core_types.get(wanted.core_type, cpus)
    if wanted.numa_node is not None:
        cpus &= CPUSet(topology.numa_masks[wanted.numa_node])
    sets = [cpus]
    if wanted.one_l3:
        sets = [cpus & CPUSet(mask) for mask in topology.uncore_masks.values() if mask not in topology.without_uncore]
    if wanted.one_numa_node:
        sets = [part & CPUSet(mask) for part in sets for mask in topology.numa_masks.values()]
    return list(filter(None, sets)) or [CPUSet()]


def with_whole_cores(managers: Managers, wanted: CPUPreferences) -> Managers:
    """Return the managers with `full-pcpus-only` if the preferences need it."""
    if managers.cpu is None or not wanted.needs_whole_cores:
        return managers
    options = replace(managers.cpu.options, full_pcpus_only=True, distribute_across_cores=False)
    return replace(managers, cpu=replace(managers.cpu, options=options))


def without_whole_cores(managers: Managers) -> Managers:
    """Return the managers without `full-pcpus-only`; the same object if that option is off."""
    if managers.cpu is None or not managers.cpu.options.full_pcpus_only:
        return managers
    options = replace(managers.cpu.options, full_pcpus_only=False)
    return replace(managers, cpu=replace(managers.cpu, options=options))


def restrict_managers(
    managers: Managers, grants: Grants, pod: Pod, wanted: CPUPreferences, *, count: int = 0
) -> list[Managers]:
    """Return the managers with which to try a request in turn. The CPUs that the pod has stay acceptable.

    The fullest L3 cache or NUMA node that has room comes first, so that empty ones remain for larger pods. Those without room
    follow only if there is no other, and then only the emptiest.

    count: the CPUs that the pod lacks.
    Raises UnavailablePreferenceError, unless the pod has exclusive CPUs. It then cannot get more.
    """
    managers = with_whole_cores(managers, wanted)
    if (manager := managers.cpu) is None or not wanted:
        return [managers]
    online = manager.topology.all
    held = grants.cpu.held_by(pod.uid) & online
    free = manager.unallocated_cpus(grants.cpu) - manager.reserved
    try:
        sets = find_accepted_cpus(managers.machine, pod, wanted)
    except UnavailablePreferenceError:
        if not grants.cpu.held_by(pod.uid):
            raise
        sets = [held]
    # With the node's own `full-pcpus-only`, no core is partly allocated. Here, other pods may have single threads.
    partial = free - manager.usable(free | held)
    sets = [each - partial for each in sets if each & held or not held] or [held]
    sets.sort(key=lambda each: len(each & free))
    found = []
    for cpus in [each for each in sets if len(each & free) >= count] or sets[-1:]:
        others = online - cpus - held - manager.reserved
        narrow = replace(
            manager,
            reserved=manager.reserved | others,
            reserved_physical=manager.reserved_physical | others,
            unaccepted=others,
        )
        found.append(replace(managers, cpu=narrow))
    return found


def restrict_for_pod(managers: Managers, grants: Grants, pod: Pod) -> list[Managers]:
    """Return the managers that decide the pod's next request, or the node's own if its preferences rule that out."""
    try:
        if not (wanted := effective_preferences(managers, grants, pod)):
            return [managers]
        count = count_exclusive_cpus(managers, pod) - len(grants.cpu.held_by(pod.uid))
        return restrict_managers(managers, grants, pod, wanted, count=count)
    except RejectionError:
        return [managers]


def hide_other_memory(grants: Grants, wanted: CPUPreferences) -> Grants:
    """Return the allocations with no free memory outside the pod's NUMA node. `finish_restricted` undoes this."""
    if wanted.numa_node is None:
        return grants
    machine = {
        node: state
        if node == wanted.numa_node
        else replace(state, memory={name: replace(each, allocatable=0, free=0) for name, each in state.memory.items()})
        for node, state in grants.memory.machine.items()
    }
    return replace(grants, memory=replace(grants.memory, machine=machine))


def finish_restricted(managers: Managers, before: Grants, after: Grants, pod: Pod, wanted: CPUPreferences) -> Grants:
    """Check what the restricted managers cannot ensure, and return the node's allocations. Raises RejectionError.

    The memory manager can add NUMA nodes without free memory, and a part of a pod-level allocation can split a core.
    """
    assert managers.cpu is not None
    old, entries = before.cpu.entries.get(pod.uid, {}), after.cpu.entries.get(pod.uid, {})
    for each in pod.containers:
        is_changed = each.kind is not ContainerKind.INIT and entries.get(each.name) != old.get(each.name)
        if is_changed and wanted.uses_one_thread(each.name):
            check_whole_cores(managers.cpu, entries.get(each.name, CPUSet()))
    if (node := wanted.numa_node) is None:
        return after
    blocks = charged_blocks(after.memory, pod.uid)
    if blocks != charged_blocks(before.memory, pod.uid) and nodes_of(blocks) & ~(1 << node):
        raise MemoryAllocationError(
            f"[memorymanager] the pod's memory does not fit on NUMA node {node} alone",
            hint="request less memory, or wait for other pods to terminate",
            shortage=LackOfRoom(),
        )
    machine = {
        each: state if each == node else before.memory.machine[each] for each, state in after.memory.machine.items()
    }
    return replace(after, memory=replace(after.memory, machine=machine))


def describe_restriction(restricted: Managers, grants: Grants, wanted: CPUPreferences) -> str:
    """Describe the accepted CPUs and how many of them are free, as the end of a rejection message."""
    if restricted.cpu is None or not wanted:
        return ""
    free = len(restricted.cpu.usable(restricted.cpu.unallocated_cpus(grants.cpu) - restricted.cpu.reserved))
    return f"; the pod requires {wanted.describe()}, where {format_count(free, 'CPU is', 'CPUs are')} free"


def is_met(machine: Machine, pod: Pod, wanted: CPUPreferences, cpus: CPUSet) -> bool:
    """Return whether an existing allocation has only accepted CPUs."""
    try:
        is_accepted = any(cpus <= each for each in find_accepted_cpus(machine, pod, wanted))
    except UnavailablePreferenceError:
        return False
    return is_accepted and not (wanted.needs_whole_cores and machine.topology.whole_cores_of(cpus) != cpus)


def find_idle_cpus(machine: Machine, grants: Grants, pod: Pod, container: str) -> CPUSet:
    """Return the allocated CPUs that a container leaves idle, because it runs on one thread of each core."""
    cpus = grants.cpu.entries.get(pod.uid, {}).get(container, CPUSet()) & machine.topology.all
    return cpus - usable_threads(machine.topology, pod, container, cpus)


def describe_unmet(managers: Managers, grants: Grants, pod: Pod) -> str:
    """Explain why an admitted pod does not have the preferences that it requests; "" if it has, or is waiting for CPUs."""
    if not pod.annotations and not pod.facts.granted_preferences:
        return ""
    if not grants.cpu.held_by(pod.uid):
        is_ignored = has_other_request(pod, NO_PREFERENCES) and not count_exclusive_cpus(managers, pod)
        return "its CPU preferences have no effect, because it gets no exclusive CPUs" if is_ignored else ""
    if has_other_request(pod, granted_preferences(pod)):
        return "it got its CPUs without the CPU preferences that it requests now; recreate the pod to apply them"
    return ""

"""Replaces CPUs and NUMA nodes that did not come back after a reboot, without an administrator.

CPUs that go offline on a running machine may return at any moment, so their repair waits for a confirmation. After a reboot,
the workload has started anew and never had them. Its pod is marked HardwareGone, which the state file keeps until there is room
for the whole allocation. A kubelet's pods are left to the administrator, because their CPUs may have to be near devices.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.state import (
    Affinity,
    FirstGrant,
    Grants,
    MemoryState,
    PodPhase,
    PodProblem,
    PodRecord,
    State,
    nodes_of,
)
from agent.policy.admission.pod import admit_pod
from agent.policy.cpumanager.static import exclusive_cpus, numa_nodes_of
from agent.policy.grants import remove
from agent.policy.managers import Managers
from agent.policy.memorymanager.static import fresh_machine_state
from agent.policy.memorymanager.tables import charged_blocks, count
from agent.policy.pod_sources import KUBELET_SOURCES
from agent.policy.pods.cpu_preferences import grant_preferences, granted_preferences
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.preferences import restrict_for_pod
from agent.policy.repair.cpus import pick_replacement_cpus, replace_lost_cpus
from agent.policy.repair.plan import HARDWARE_GONE, Holders

CPUS_MISSING = "CPUsMissing"
_LOST = ("CPUsOffline", "NUMANodeGone")


def mark_lost_at_boot(state: State, marks: Mapping[str, PodProblem]) -> State:
    """Mark the pods whose CPUs or NUMA nodes are gone after a reboot for automatic replacement.

    marks: the degraded reasons that the repair plan has found, by pod UID.
    """
    lost = {
        uid: replace(record, degraded=PodProblem(HARDWARE_GONE, marks[uid].message))
        for uid, record in state.pods.items()
        if uid in marks and marks[uid].reason in _LOST and record.source not in KUBELET_SOURCES
    }
    return replace(state, pods={**state.pods, **lost}) if lost else state


def awaits_replacement(record: PodRecord) -> bool:
    """Return whether the agent completes this pod's allocation by itself as soon as there is room.

    This includes a `pinfold pin` pod for which a confirmed repair found too few CPUs, because it cannot simply be recreated.
    """
    reason = record.degraded.reason if record.degraded is not None else ""
    return record.phase is not PodPhase.TERMINATING and (
        reason == HARDWARE_GONE or (reason == CPUS_MISSING and is_host_workload(record.pod.uid))
    )


def replace_allocation(managers: Managers, state: State, uid: str) -> State | None:
    """Give a pod a complete allocation again, or return None if there is no room. No other pod is changed.

    After a reboot, the pod keeps its remaining CPUs and its memory if their NUMA nodes have enough free CPUs. Otherwise it is
    admitted again, under the current topology policy. After a confirmed repair, it always keeps the CPUs that it has.
    """
    record = state.pods[uid]
    if record.degraded is not None and record.degraded.reason == CPUS_MISSING and state.grants.cpu.held_by(uid):
        grants = _add_missing_cpus(managers, state, uid)
    elif (grants := _replace_on_same_nodes(managers, state, uid)) is None:
        without = replace(state, grants=_remove_allocation(managers, state.grants, uid))
        verdict = admit_pod(managers, None, without, record.pod, is_standalone=True)
        affinities = {name: Affinity(hint.affinity, hint.preferred) for name, hint in verdict.affinities.items()}
        record = grant_preferences(record, verdict.grants)
        grants, record = verdict.grants if verdict.admitted else None, replace(record, affinities=affinities)
    if grants is None:
        return None
    record = replace(record, degraded=None, first=FirstGrant.of(grants, uid))
    return replace(state, grants=grants, pods={**state.pods, uid: record})


def _add_missing_cpus(managers: Managers, state: State, uid: str) -> Grants | None:
    """Add free CPUs to the only container of a `pinfold pin` pod until it has as many as it requests."""
    manager, cpu = restrict_for_pod(managers, state.grants, state.pods[uid].pod)[0].cpu, state.grants.cpu
    held = cpu.held_by(uid)
    if (missing := exclusive_cpus(state.pods[uid].pod.containers[0]) - len(held)) <= 0:
        return state.grants  # it was resized to the CPUs that it had left
    if manager is None:
        return None
    free, pool, nodes = (
        manager.unallocated_cpus(cpu),
        manager.cpu_pool_for_resize(held),
        numa_nodes_of(manager.topology, held),
    )
    gained = CPUSet()
    if granted_preferences(state.pods[uid].pod).needs_whole_cores:  # threads of its own cores may have come back online
        siblings = (manager.topology.whole_cores_of(held) & free) - manager.reserved
        gained = (
            siblings if len(siblings) <= missing and len(cpu.default - siblings) >= managers.min_shared_cpus else gained
        )
    gained |= pick_replacement_cpus(
        manager,
        free - gained,
        pool,
        missing - len(gained),
        nodes,
        managers.min_shared_cpus,
        managers.config.confined_cpus,
    )
    if len(gained) < missing:
        return None
    entries = {**cpu.entries, uid: dict.fromkeys(cpu.entries[uid], held | gained)}
    return replace(state.grants, cpu=replace(cpu, default=cpu.default - gained, entries=entries))


def _replace_on_same_nodes(managers: Managers, state: State, uid: str) -> Grants | None:
    manager, grants, machine = managers.cpu, state.grants, managers.machine
    held = grants.cpu.held_by(uid)
    kept = held & machine.topology.all
    if manager is None or kept in (held, CPUSet()) or nodes_of(charged_blocks(grants.memory, uid)) & ~machine.numa_mask:
        return None
    holders = Holders.of(grants, state.pods)
    cpu, missing = replace_lost_cpus(
        manager,
        grants.cpu,
        {uid: held - kept},
        holders,
        managers.min_shared_cpus,
        managers.config.confined_cpus,
        managers,
    )
    if missing or numa_nodes_of(machine.topology, cpu.held_by(uid)) != numa_nodes_of(machine.topology, kept):
        return None
    # new CPUs that await a confirmation stay out of the shared pool
    return Grants(replace(cpu, default=cpu.default & grants.cpu.default), grants.memory)


def _remove_allocation(managers: Managers, grants: Grants, uid: str) -> Grants:
    """Release a pod's allocation, even if its memory is on NUMA nodes that no longer exist."""
    cpu = remove(managers, Grants(grants.cpu), uid).cpu
    memory = MemoryState(
        grants.memory.machine,
        {other: each for other, each in grants.memory.entries.items() if other != uid},
        {other: each for other, each in grants.memory.pod_entries.items() if other != uid},
    )
    if managers.memory is not None:
        memory = replace(memory, machine=count(fresh_machine_state(managers.memory), memory).machine)
    return Grants(cpu, memory)


def without_pods(managers: Managers, state: State, uids: Sequence[str]) -> State:
    """Return the state without these pods and their allocations."""
    grants = state.grants
    for uid in uids:
        grants = _remove_allocation(managers, grants, uid)
    return replace(state, grants=grants, pods={uid: each for uid, each in state.pods.items() if uid not in uids})


def fewest_to_release(candidates: Sequence[str], shortage: Callable[[Sequence[str]], int]) -> Sequence[str]:
    """Return the candidates that must give up their allocations to make the shortage as small as it can be.

    shortage: returns how much is still missing if the given candidates are released.
    """
    if not candidates or (least := shortage(candidates)) >= shortage(()):
        return ()
    needed = list(candidates)
    for uid in candidates:
        if (rest := [each for each in needed if each != uid]) and shortage(rest) <= least:
            needed = rest
    return needed

"""Adjusts a pod's allocation to the size that its kubelet has granted. pinfold cannot reject such a resize.

A container that no longer qualifies for exclusive CPUs moves to the shared pool, as if it had been recreated, and one that
qualifies again gets exclusive CPUs. If an increase does not fit, the decreases are still applied. Until it fits, the container
also runs on the shared pool (`agent.policy.cgroups.intents`).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.derived import without_key
from agent.model.pod import ContainerKind, Pod
from agent.model.podresources import PodDevices
from agent.model.state import Blocks, CPUState, FirstGrant, Grants
from agent.policy.cpumanager.static import CPUManager
from agent.policy.cpumanager.whole_cores import whole_core_counts
from agent.policy.eligibility import ExclusiveRequests, exclusive_requests, shares_cpus
from agent.policy.managers import Managers
from agent.policy.preferences import check_source, usable_preferences, with_whole_cores
from agent.policy.refusal import Refusal, SMTAlignmentError
from agent.policy.resize.pinned import PinnedResize, PinnedResizeRefusal, resize_freely, resize_pinned
from agent.policy.topologymanager.options import TopologyScope


def unpin_ineligible(managers: Managers, grants: Grants, pod: Pod) -> Grants:
    """Release the exclusive CPUs of the containers that no longer qualify for them. Their memory stays where it is.

    With cpuManagerPolicy none, a pod keeps its CPUs until it terminates.
    """
    manager, cpu, uid = managers.cpu, grants.cpu, pod.uid
    asked, entries = exclusive_requests(pod, managers.gates), cpu.entries.get(uid, {})
    if manager is None or (uid in cpu.pod_entries and asked.pod_cpus):
        return grants
    kept = {} if uid in cpu.pod_entries else {name: cpus for name, cpus in entries.items() if name in asked.cpus}
    if kept == entries and uid not in cpu.pod_entries:
        return grants
    remaining = {**cpu.entries, uid: kept} if kept else without_key(cpu.entries, uid)
    after = CPUState(cpu.default, remaining, without_key(cpu.pod_entries, uid))
    returned = (cpu.held_by(uid) & manager.managed) - after.held
    return replace(grants, cpu=replace(after, default=cpu.default | returned))


def resize_granted(
    managers: Managers, grants: Grants, first: FirstGrant, old: Pod, pod: Pod, devices: PodDevices | None
) -> tuple[PinnedResize, PinnedResizeRefusal | None]:
    """Resize a pod that has an allocation. Call `unpin_ineligible` first.

    Returns the allocations afterwards, and why the pod does not have its whole allocation; None if it has.

    old: the pod before the resize, or `pod` if the resize is retried.
    """
    if managers.cpu is None:
        try:
            return resize_pinned(managers, grants, first, old, pod, keep_first=False), None
        except PinnedResizeRefusal as rejection:
            return PinnedResize(grants, {}), rejection
    asked, has_cpus = _requests(managers, grants, pod), bool(grants.cpu.held_by(pod.uid))
    managers = with_whole_cores(managers, usable_preferences(grants, pod))
    assert managers.cpu is not None
    try:
        if not has_cpus:
            _check_source(managers, pod)
        _check_whole_cores(managers.cpu, grants, pod, asked)
        return resize_freely(managers, grants, first, asked, pod, devices), None
    except PinnedResizeRefusal as rejection:
        with suppress(PinnedResizeRefusal):
            smaller = _without_increases(managers, grants, pod, asked)
            grants = resize_freely(managers, grants, first, smaller, pod, devices).grants
        return PinnedResize(grants, {}), rejection


def _check_source(managers: Managers, pod: Pod) -> None:
    try:
        check_source(managers, pod, is_standalone=False)
    except Refusal as error:
        raise PinnedResizeRefusal(str(error), never=True, detail=error.reason, hint=error.hint) from error


def _check_whole_cores(manager: CPUManager, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> None:
    """Raise PinnedResizeRefusal if a changed number of CPUs is not a multiple of the core size, with full-pcpus-only."""
    entries = grants.cpu.entries.get(pod.uid, {})
    sizes = [(count, len(entries.get(name, ()))) for name, count in asked.cpus.items()]
    if pod.uid in grants.cpu.pod_entries or pod.uid in grants.memory.pod_entries:
        sizes = [(asked.pod_cpus, len(grants.cpu.held_by(pod.uid)))]
    for count, held in sizes:
        if count != held and not manager.allows(count):
            error = SMTAlignmentError.not_multiple(count, manager.allocation_granularity)
            raise PinnedResizeRefusal(str(error), never=True, detail=error.reason, hint=error.hint)


def _requests(managers: Managers, grants: Grants, pod: Pod) -> ExclusiveRequests:
    """Return the pod's requests. It keeps the kind of allocation that it has, even if the topology scope has changed."""
    asked = exclusive_requests(pod, managers.gates)
    is_pod_level = pod.uid in grants.cpu.pod_entries or pod.uid in grants.memory.pod_entries
    is_unpinned = pod.uid not in grants.cpu.entries and managers.effective_scope is TopologyScope.POD
    return (
        replace(asked, cpus={}) if asked.pod_level and not asked.pod_cpus and (is_pod_level or is_unpinned) else asked
    )


def _without_increases(managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> ExclusiveRequests:
    """Return the requests, limited to what the pod has. A number of CPUs that would split a core is rounded up."""
    manager, uid = managers.cpu, pod.uid
    assert manager is not None
    cpus, memory = grants.cpu.entries.get(uid, {}), grants.memory.entries.get(uid, {})

    def at_most(count: int, held: CPUSet) -> int:
        if manager.allocates_uneven_cores:
            counts = whole_core_counts(manager.topology, held, len(held))
            return min((each for each in counts if each >= count), default=len(held))
        return min(count + -count % manager.allocation_granularity, len(held))

    def bytes_at_most(request: Mapping[str, int], held: Blocks) -> dict[str, int]:
        return {block.type: min(block.size, request.get(block.type, block.size)) for block in held}

    if uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries:
        pod_cpus, blocks = grants.cpu.pod_entries.get(uid, CPUSet()), grants.memory.pod_entries.get(uid, ())
        total, wanted = at_most(asked.pod_cpus, pod_cpus), bytes_at_most(asked.pod_memory or {}, blocks)
        # containers get their increases from the pod's CPUs if those suffice
        kept = {
            name: min(count, len(cpus.get(name, ())))
            for name, count in asked.cpus.items()
            if not shares_cpus(pod, cpus, name)
        }
        slices = asked.cpus if total >= asked.pod_cpus else kept
        parts = asked.memory if wanted == asked.pod_memory else {}
        return replace(asked, cpus=slices if total else {}, memory=parts, pod_cpus=total, pod_memory=wanted)
    counts = {name: at_most(count, cpus[name]) for name, count in asked.cpus.items() if name in cpus}
    # an init container's block is only what the later containers do not reuse
    lasting = [each.name for each in pod.containers if each.kind is not ContainerKind.INIT and each.name in memory]
    sizes = {name: bytes_at_most(asked.memory[name], memory[name]) for name in lasting if name in asked.memory}
    return replace(asked, cpus=counts, memory=sizes)

"""Adjusts a pod's allocation to its accepted size: after a resize that its kubelet has granted, or after a loss.

A container that no longer qualifies for exclusive CPUs moves to the shared pool, as if it had been recreated, and one that
qualifies again gets exclusive CPUs. If an increase does not fit, the rest of the resize is still applied. Until it fits, the
container also runs on the shared pool (`pinfold.enforcement.rules.intents`).

A container in the shared pool gets its CFS quota back, and also uses the CPUs that its init containers keep. Its memory does
not move. A container gets its slice of a pod-level allocation if the slice fits, and otherwise keeps its slice or the pod
shared pool.

The reason is `PinsKept` in two more cases. With `full-pcpus-only`, a decrease that would split a core is rounded up to whole
cores. With `cpuManagerPolicy: none`, a pod that still has exclusive CPUs keeps them.

The resize that is planned for the static kubelet of 1.38 (KEP-5554) cannot change pinned memory, shrink below the first size, or
switch between shared and exclusive CPUs, and rejects an increase that would have to wait. None of that applies here.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from pinfold.model.cpuset import CPUSet, NodeMask, union
from pinfold.model.derived import without_key
from pinfold.model.devices import PodDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import CPUState, Grants, Obligation, PodRecord, nodes_of
from pinfold.policies.accepted_cpus import check_source, usable_preferences, with_whole_cores
from pinfold.policies.allocation.gpu_memory import extend_memory
from pinfold.policies.cpumanager.static import CPUManager, numa_nodes_of
from pinfold.policies.cpumanager.whole_cores import whole_core_counts
from pinfold.policies.differences import find_obligations, find_requests, list_units, with_own_core_rule
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests, has_slice
from pinfold.policies.grants import substitute_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.growth import limit_request
from pinfold.policies.memorymanager.init_blocks import find_init_requests
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import find_init_shortage, list_init_containers
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.rejection import RejectionError, SMTAlignmentError
from pinfold.policies.resize.pinned import PinnedResize, ResizeRejectionError, alone, resize_freely
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope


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
    managers: Managers, grants: Grants, record: PodRecord, devices: PodDevices | None
) -> tuple[PinnedResize, ResizeRejectionError | None]:
    """Give a pod that has an allocation as much of its size as fits. After a resize, call `unpin_ineligible` first.

    Returns the allocations afterwards, and why the pod does not have its whole allocation; None if it has.
    """
    record = replace(record, obligations=find_obligations(managers, grants, record))
    rejection = None
    try:
        result = resize_completely(managers, grants, record, devices)
    except ResizeRejectionError as error:
        result, rejection = _resize_partly(managers, grants, record, devices), error
    if result.grants != grants:
        after, affinities = extend_memory(managers, result.grants, record.pod.uid, devices)
        result = PinnedResize(after, {**result.affinities, **affinities})
    return result, rejection


def resize_completely(
    managers: Managers, grants: Grants, record: PodRecord, devices: PodDevices | None
) -> PinnedResize:
    """Give a pod its whole size, or raise ResizeRejectionError."""
    try:
        return _resize_to(managers, grants, record, find_requests(managers, grants, record), devices)
    except ResizeRejectionError:
        if devices is not None and (devices.containers or devices.unpinned) and managers.follows_devices:
            # As at admission, the division of one container must not take the only room of another.
            return resize_completely(replace(managers, divides_cpus=False), grants, record, devices)
        if Obligation.RESIZE in record.obligations:
            raise
        uid, own = record.pod.uid, _own_managers(managers, grants, record)
        for reduced in list_without_narrow_core(own, grants, uid, grants.cpu.held_by(uid)):
            with suppress(ResizeRejectionError):
                return _resize_to(managers, reduced, record, find_requests(managers, grants, record), devices)
        raise


def list_without_narrow_core(managers: Managers, grants: Grants, uid: str, held: CPUSet) -> Iterator[Grants]:
    """Yield the allocations without one core of `held` that has fewer threads than other cores, and then without all of them.

    If one thread of a core is offline, whole cores can replace that thread only together with its sibling.
    """
    if (manager := managers.cpu) is None or not manager.allocates_uneven_cores:
        return
    cores = [CPUSet(mask) for mask in manager.topology.core_masks.values()]
    widest = max(map(len, cores))
    narrow = [core for core in cores if core <= held and len(core) < widest]
    for cpus in dict.fromkeys([*narrow, union(narrow)] if narrow else []):
        yield replace(grants, cpu=substitute_cpus(manager, grants.cpu, uid, dict.fromkeys(cpus)))


def as_best_effort(managers: Managers) -> Managers:
    """Return managers that prefer the same NUMA nodes, but reject no alignment."""
    if not managers.aligned:
        return managers
    return replace(managers, topology=replace(managers.topology, name=TopologyPolicyName.BEST_EFFORT))


def _own_managers(managers: Managers, grants: Grants, record: PodRecord) -> Managers:
    return with_whole_cores(with_own_core_rule(managers, record), usable_preferences(grants, record.pod))


def _resize_partly(managers: Managers, grants: Grants, record: PodRecord, devices: PodDevices | None) -> PinnedResize:
    """Apply the decreases, then each increase of memory that fits, and then each increase of CPUs that fits.

    Call this only after `resize_completely` has failed. No attempt that has failed is repeated.
    """
    asked = find_requests(managers, grants, record)
    reached = _without_increases(_own_managers(managers, grants, record), grants, record.pod, asked)
    result = PinnedResize(grants, {})
    is_pod_level = record.pod.uid in grants.cpu.pod_entries or record.pod.uid in grants.memory.pod_entries
    # For other pods, `is_partial` does not change whether a size fits.
    failed = [] if is_pod_level or list_init_containers(record.pod) else [(asked, grants)]

    def attempt(target: ExclusiveRequests) -> None:
        nonlocal reached, result
        if (target, result.grants) in failed:
            return
        try:
            step = _resize_to(managers, result.grants, record, target, devices, is_partial=True)
        except ResizeRejectionError:
            failed.append((target, result.grants))
        else:
            result = PinnedResize(step.grants, {**result.affinities, **step.affinities})
            reached = target

    attempt(reached)
    if reached.pod_memory != asked.pod_memory:
        attempt(replace(reached, pod_memory=asked.pod_memory))
    for name, sizes in reached.memory.items():
        if sizes != asked.memory[name]:
            attempt(replace(reached, memory={**reached.memory, name: asked.memory[name]}))
    if reached.cpus != asked.cpus or reached.pod_cpus < asked.pod_cpus:
        attempt(replace(reached, cpus=asked.cpus, pod_cpus=asked.pod_cpus))
    for name, count in reached.cpus.items():
        if count < asked.cpus.get(name, 0):
            attempt(replace(reached, cpus={**reached.cpus, name: asked.cpus[name]}))
    return result


def _resize_to(
    managers: Managers,
    grants: Grants,
    record: PodRecord,
    asked: ExclusiveRequests,
    devices: PodDevices | None,
    *,
    is_partial: bool = False,
) -> PinnedResize:
    """Resize under the rules that apply to the pod. Raises ResizeRejectionError."""
    pod = record.pod
    own = _own_managers(managers, grants, record)
    if own.cpu is not None:
        if (asked.cpus or asked.pod_cpus) and not grants.cpu.held_by(pod.uid):
            _check_source(own, record)
        _check_whole_cores(own.cpu, grants, pod, asked)
    try:
        return resize_freely(own, grants, record.first, asked, pod, devices, is_partial=is_partial)
    except ResizeRejectionError as rejection:
        # The topology policy rejects every increase of a pod that is already on too many NUMA nodes. It may grow on those.
        before = _list_numa_nodes(managers, grants, pod)
        if not rejection.never or all(nodes.bit_count() <= 1 for nodes in before.values()):
            raise
        for node in (grants, alone(managers, grants, pod.uid)):
            with suppress(ResizeRejectionError):
                relaxed = resize_freely(
                    as_best_effort(own), node, record.first, asked, pod, devices, is_partial=is_partial
                )
                after = _list_numa_nodes(managers, relaxed.grants, pod)
                if all(not nodes & ~before.get(label, 0) for label, nodes in after.items()):
                    if node is grants:
                        return PinnedResize(relaxed.grants, {})
                    rejection.never = False
        raise


def _list_numa_nodes(managers: Managers, grants: Grants, pod: Pod) -> dict[str, NodeMask]:
    """Return the NUMA nodes of each container and, in scope pod, of the whole pod."""
    nodes = {unit.label: unit.nodes for unit in list_units(managers, grants, pod)}
    if managers.effective_scope is TopologyScope.POD:
        cpu_nodes = numa_nodes_of(managers.machine.topology, grants.cpu.held_by(pod.uid)) or 0
        nodes[""] = cpu_nodes | nodes_of(charged_blocks(grants.memory, pod.uid))
    return nodes


def _check_source(managers: Managers, record: PodRecord) -> None:
    try:
        check_source(managers, record.pod, is_standalone=record.source not in KUBELET_SOURCES)
    except RejectionError as error:
        raise ResizeRejectionError(str(error), never=True, detail=error.reason, hint=error.hint) from error


def _check_whole_cores(manager: CPUManager, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> None:
    """Raise ResizeRejectionError if a changed number of CPUs is not a multiple of the core size, with full-pcpus-only."""
    entries = grants.cpu.entries.get(pod.uid, {})
    sizes = [(count, len(entries.get(name, ()))) for name, count in asked.cpus.items()]
    if pod.uid in grants.cpu.pod_entries or pod.uid in grants.memory.pod_entries:
        sizes = [(asked.pod_cpus, len(grants.cpu.held_by(pod.uid)))]
    for count, held in sizes:
        if count != held and not manager.allows(count):
            error = SMTAlignmentError.not_multiple(count, manager.allocation_granularity)
            raise ResizeRejectionError(str(error), never=True, detail=error.reason, hint=error.hint)


def _without_increases(managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests) -> ExclusiveRequests:
    """Return the requests, limited to what the pod has. A number of CPUs that would split a core is rounded up."""
    manager, uid = managers.cpu, pod.uid
    cpus, memory = grants.cpu.entries.get(uid, {}), grants.memory.entries.get(uid, {})

    def at_most(count: int, held: CPUSet) -> int:
        if manager is None or count >= len(held):
            return len(held)
        if manager.allocates_uneven_cores:
            counts = whole_core_counts(manager.topology, held, len(held))
            return min((each for each in counts if each >= count), default=len(held))
        return min(count + -count % manager.allocation_granularity, len(held))

    if uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries:
        # The pod does not shrink so far that a container loses its slice, or that the pod shared pool becomes empty.
        running = [each for each in pod.containers if each.kind is not ContainerKind.INIT]
        slices = [
            min(asked.cpus.get(each.name, 0), len(cpus[each.name]))
            for each in running
            if has_slice(grants.cpu, pod, each)
        ]
        needed = sum(slices) + (len(slices) < len(running))
        total = at_most(max(asked.pod_cpus, needed), grants.cpu.held_by(uid))
        sizes = asked.pod_memory and limit_request(asked.pod_memory, grants.memory.pod_entries.get(uid, ()))
        return replace(asked, cpus=asked.cpus if total else {}, pod_cpus=total, pod_memory=sizes)
    counts = {name: at_most(count, cpus[name]) for name, count in asked.cpus.items() if name in cpus}
    lasting = [
        each.name for each in pod.containers if each.kind is not ContainerKind.INIT and each.name in asked.memory
    ]
    limited = {name: limit_request(asked.memory[name], memory.get(name, ())) for name in lasting}
    for name, request in find_init_requests(pod, memory, asked.memory).items():
        missing = find_init_shortage(pod, memory, name, request)
        limited[name] = {resource: size - missing[resource] for resource, size in request.items()}
    return replace(asked, cpus=counts, memory=limited)

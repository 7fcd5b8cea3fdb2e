"""Admission of one pod: the ordered checks, and the kubelet's topology scopes.

`admit_pod` runs all checks. `admit` runs only the resource managers' part: it merges topology hints, then allocates all or
nothing. Both are pure functions that return the node's new allocations, or the unchanged ones if the pod is rejected.
Pods with pod-level resources in scope pod are admitted by `agent.policy.admission.pod_level`.
Source: kubelet cm/topologymanager scope_container.go, scope_pod.go, scope_none.go; KEP-693, KEP-5526.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice

from agent.model.cpuset import CPUSet
from agent.model.plurals import format_count
from agent.model.pod import Container, Pod, most_at_once
from agent.model.podresources import PodDevices
from agent.model.state import Grants, PodPhase, State
from agent.policy.admission.draft import AdmissionDraft
from agent.policy.admission.eligibility import ExclusiveRequests, exclusive_requests
from agent.policy.admission.node_fit import (
    NodeCapacity,
    OutOfResource,
    PodAmounts,
    check_node_fit,
    describe_resize_reservations,
)
from agent.policy.admission.pod_level import admit_pod_level
from agent.policy.admission.result import AdmissionResult
from agent.policy.avoidance import avoid_confined_cpus
from agent.policy.cpumanager import static as cpu_static
from agent.policy.cpumanager.isolated import (
    POD,
    describe_free_ordinary_and_isolated_cpus,
    generate_cpu_pool_assignments,
    generate_single_pool_assignments,
)
from agent.policy.grants import free_again, hold_back, holds, remove
from agent.policy.managers import Managers
from agent.policy.memorymanager import static as memory_static
from agent.policy.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule, check_free_hugepages
from agent.policy.memorymanager.placement import allocate_memory
from agent.policy.pods.charge import pod_with_admission_requests
from agent.policy.pods.validation import InvalidPodError, require_valid
from agent.policy.refusal import AllocationError, Refusal, SMTAlignmentError, TopologyAffinityError
from agent.policy.room import Reservation, describe_reservations, find_reservations, without_reserved
from agent.policy.topologymanager.devices import NO_HINTS, DeviceHints, device_hints
from agent.policy.topologymanager.hints import Hint
from agent.policy.topologymanager.options import TopologyScope

# With topology policy `none`, the kubelet stores no hint, and so reads an empty one (Go's zero value).
UNALIGNED = Hint(None, False)
NO_LOCALITY = "Resources cannot be allocated with Topology locality"
# the maximum number of ordinary/isolated CPU combinations to try; covers all of them for up to five containers
_MAX_CHOICES = 32
_MAX_LISTED_PODS = 3  # the maximum number of terminating pods listed in one hint
INVALID_POD = "InvalidPod"  # the reason for a pod that the API server would have rejected


def admit_pod(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    hugepages: FreeHugepages | None = None,
    devices: PodDevices | None = None,
    amounts: PodAmounts | None = None,
    *,
    reserved: Sequence[Reservation] | None = None,
) -> AdmissionResult:
    """Decide whether a pod is admitted now: check API validation, the resource managers, node fit and free hugepages.

    The pod leaves the room that waiting resizes need. A rejection names them only if the pod would fit otherwise.

    node: the node's allocatable resources; None if a kubelet has already checked that the pod fits.
    hugepages: the free hugepages that the kernel reports; checked only with `node.freeHugepages: refuse`.
    devices: the devices that a kubelet has allocated to the pod; None if they are unknown, or if the node has none.
    amounts: a cache of the pods' requests, to reuse when checking many pods.
    reserved: the reservations of the waiting resizes, if the state does not have them.
    """
    gates = managers.gates
    try:
        require_valid(pod, pod_level_resources=gates.pod_level_resources)
    except InvalidPodError as error:
        rule = "the pod's resources must pass the API server's validation"
        return AdmissionResult(
            False, state.grants, exclusive_requests(pod, gates), INVALID_POD, str(error), error.hint, rule=rule
        )
    held = hold_back(state.grants, state.pods.values())
    hints = device_hints(managers.machine.numa_mask, devices, last=managers.machine.incomplete_nodes)

    def admit_beside(reservations: Sequence[Reservation]) -> AdmissionResult:
        free = without_reserved(held, reservations)
        found = admit(managers, free, pod, hints)
        if free is state.grants:
            return found
        return replace(found, grants=free_again(state.grants, free, found.grants, pod.uid))

    verdict = admit_beside(())
    if not verdict.admitted:
        return verdict
    if reserved is None:
        reserved = find_reservations(managers, held, state.pods.values(), before=pod.uid)
    try:
        if node is not None:
            check_node_fit(node, map(pod_with_admission_requests, state.pods.values()), pod, amounts)
        if reserved:
            verdict, binding = admit_beside(reserved), [each for each in reserved if not each.is_soft]
            if not verdict.admitted and len(binding) < len(reserved):
                verdict = admit_beside(binding)
            verdict = replace(verdict, reserved=tuple(reserved))
            if not verdict.admitted:
                return replace(verdict, message=verdict.message + describe_reservations(managers, binding))
        if hugepages is not None and hugepages.rule is FreeHugepagesRule.REFUSE:
            check_free_hugepages(verdict.grants, pod, hugepages)
    except OutOfResource as refusal:
        refused = AdmissionResult.refused(state.grants, verdict.claims, refusal)
        return replace(
            refused,
            message=refused.message
            + describe_resize_reservations(refusal.resource, state.pods.values(), pod_with_admission_requests),
        )
    except Refusal as refusal:
        return AdmissionResult.refused(state.grants, verdict.claims, refusal)
    return verdict


def name_ending_pods(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    refused: AdmissionResult,
    devices: PodDevices | None = None,
) -> AdmissionResult:
    """Return the rejection with a hint to wait, if the pod will fit once the terminating pods have exited."""
    ending = [
        record.pod
        for uid, record in state.pods.items()
        if record.phase is PodPhase.TERMINATING and (node is not None or holds(state.grants, uid)) and uid != pod.uid
    ]
    if refused.admitted or not ending:
        return refused
    grants = state.grants
    for each in ending:
        grants = remove(managers, grants, each.uid)
    gone = {each.uid for each in ending}
    left = replace(state, grants=grants, pods={uid: each for uid, each in state.pods.items() if uid not in gone})
    if not admit_pod(managers, node, left, pod, devices=devices).admitted:
        return refused
    names = ", ".join(each.namespaced_name for each in ending[:_MAX_LISTED_PODS]) + (
        " and others" if ending[_MAX_LISTED_PODS:] else ""
    )
    return replace(
        refused,
        hint=f"wait: {names} {'is' if len(ending) == 1 else 'are'} already terminating, which will free enough resources",
    )


def admit(managers: Managers, grants: Grants, pod: Pod, devices: DeviceHints = NO_HINTS) -> AdmissionResult:
    """Allocate the pod's exclusive CPUs and pinned memory, or reject the pod.

    A pod that already has an allocation keeps it unchanged, without any capacity check.

    devices: the topology hints of the pod's devices, if known.
    """
    asked = exclusive_requests(pod, managers.gates)
    if holds(grants, pod.uid):
        return AdmissionResult(True, grants, asked)
    usual = _admit_with_whole_cores(managers, grants, pod, asked, devices)
    if not usual.admitted or not managers.config.confined_cpus:
        return usual

    def admit_again(managers: Managers, grants: Grants) -> AdmissionResult | None:
        result = _admit_with_whole_cores(managers, grants, pod, asked, devices)
        return result if result.admitted else None

    best, after = avoid_confined_cpus(
        managers, grants, pod.uid, usual, admit_again, has_devices=bool(devices.containers)
    )
    return replace(best, grants=after)


def _admit_with_whole_cores(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Admit in the kubelet's selection order. If that splits one of several uneven cores, search for whole cores."""
    result, manager = _admit_from_cpu_pools(managers, grants, pod, asked, devices), managers.cpu
    if result.admitted or manager is None or not manager.allocates_uneven_cores:
        return result
    # With isolated CPUs, `result` has only the reason for the preferred pools.
    is_split = result.reason == SMTAlignmentError.reason
    if not is_split and not manager.isolated:
        return result
    searching = replace(managers, cpu=replace(manager, searches_cores=True))
    second = _admit_from_cpu_pools(searching, grants, pod, asked, devices)
    return second if second.admitted or (is_split and second.reason != TopologyAffinityError.reason) else result


def _admit_from_cpu_pools(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Try to admit the pod with each choice of ordinary or isolated CPUs, in order of preference."""
    manager = managers.cpu
    is_pod_level = asked.pod_level and managers.effective_scope is TopologyScope.POD
    counts = asked.cpus if not is_pod_level else {POD: asked.pod_cpus} if asked.pod_cpus else {}
    if manager is None or not manager.isolated or not counts:
        return _try_admit(
            AdmissionDraft(managers, pod, grants.cpu.default, grants.memory.machine), grants, asked, devices
        )
    free, results = manager.unallocated_cpus(grants.cpu), []
    preferred = list(
        islice(generate_cpu_pool_assignments(manager, pod, counts, free, managers.min_shared_cpus), _MAX_CHOICES)
    )
    for kinds in (
        *preferred,
        *(each for each in generate_single_pool_assignments(manager, pod, counts) if each not in preferred),
    ):
        draft = AdmissionDraft(managers, pod, free, grants.memory.machine, kinds=kinds)
        results.append(_try_admit(draft, grants, asked, devices))
        if results[-1].admitted:
            return results[-1]
    return replace(results[0], message=results[0].message + describe_free_ordinary_and_isolated_cpus(manager, free))


def _try_admit(
    draft: AdmissionDraft, grants: Grants, requests: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Try to admit the pod, taking each container's CPUs from the pool (ordinary or isolated) chosen in `draft.kinds`."""
    managers, pod, draft.numa_order = draft.managers, draft.pod, devices.order
    try:
        if requests.pod_level and managers.effective_scope is TopologyScope.POD:
            admit_pod_level(draft, requests, devices)
        elif managers.effective_scope is TopologyScope.POD:
            _admit_in_pod_scope(draft, requests, devices)
        else:
            _admit_containers(draft, requests, devices)
        check_minimum_shared_pool(managers, grants.cpu.default, draft.shared_pool, pod)
    except Refusal as refusal:
        return AdmissionResult.refused(grants, requests, refusal, tuple(draft.merges))
    return AdmissionResult(
        True, draft.commit(grants), requests, affinities=draft.affinities, merges=tuple(draft.merges)
    )


def _admit_containers(draft: AdmissionDraft, requests: ExclusiveRequests, devices: DeviceHints) -> None:
    """Align and allocate resources for each container in turn (topology scope container, or topology policy none)."""
    message = NO_LOCALITY
    if requests.pod_level:
        message = "Pod Scope pod with pod-level resources failed admission with a container-level topology manager"
    for container in draft.pod.containers:
        affinity = UNALIGNED
        if draft.managers.aligned:
            count, request = requests.cpus.get(container.name, 0), requests.memory.get(container.name)
            providers = [
                devices.containers.get(container.name),
                draft.cpu_provider(count, container.name),
                draft.memory_provider(request),
            ]
            affinity = draft.merge(container.name, providers, {"cpu": count, **(request or {})}, message)
            draft.affinities[container.name] = affinity
        _allocate_for_container(draft, container, requests, affinity, devices)


def _admit_in_pod_scope(draft: AdmissionDraft, requests: ExclusiveRequests, devices: DeviceHints) -> None:
    """Choose one NUMA affinity for the whole pod, then allocate each container's resources within it (pod scope)."""
    pod = draft.pod
    total = most_at_once((c.kind, requests.cpus.get(c.name, 0)) for c in pod.containers)
    request = memory_static.pod_request(pod) if requests.memory else None
    providers = [devices.pod, draft.cpu_provider(total, counts=requests.cpus), draft.memory_provider(request)]
    affinity = draft.merge("", providers, {"cpu": total, **(request or {})}, NO_LOCALITY)
    for container in pod.containers:
        draft.affinities[container.name] = affinity
        _allocate_for_container(draft, container, requests, affinity, devices)


def _allocate_for_container(
    draft: AdmissionDraft, container: Container, requests: ExclusiveRequests, affinity: Hint, devices: DeviceHints
) -> None:
    """Allocate CPUs, then memory, to one container within its NUMA affinity."""
    managers = draft.managers
    count = requests.cpus.get(container.name)
    if managers.cpu is not None and count:
        cpus = draft.pick_cpus(
            count, affinity, devices=bool(devices.containers.get(container.name)), container=container.name
        )
        draft.cpus[container.name] = cpus
        draft.shared -= cpus
        draft.cpu_reuse = cpu_static.reusable_after(container.kind, draft.cpu_reuse, cpus)
    request = requests.memory.get(container.name)
    if managers.memory is not None and request:
        blocks, draft.machine = allocate_memory(draft.machine, request, affinity, draft.memory_reuse)
        draft.memory_reuse = memory_static.reusable_after(container.kind, draft.memory_reuse, blocks)
        draft.memory[container.name] = blocks
        draft.memory = memory_static.shrink_init_blocks(draft.pod.containers, draft.memory, container, blocks)


def check_minimum_shared_pool(managers: Managers, before: CPUSet, after: CPUSet, pod: Pod) -> None:
    """Check that an exclusive allocation leaves at least the configured minimum number of CPUs in the shared pool.

    The pool must not become empty, because the runtime treats an empty cpuset as "no change"
    (kubernetes/kubernetes#141196). This check runs last, so a pod that the kubelet would also reject gets the
    kubelet's rejection reason.

    before, after: the shared pool before and after the allocation for the whole pod.
    Raises AllocationError if too few CPUs remain.
    """
    taken = before - after
    if managers.cpu is None or not taken or len(after) >= managers.min_shared_cpus:
        return
    usable = max(len(before - managers.cpu.reserved) - managers.min_shared_cpus, 0)
    raise AllocationError(
        f"not enough cpus available to satisfy request: requested={len(taken)}, available={usable}",
        note=(
            f": pod {pod.namespace}/{pod.name} would leave {format_count(len(after), 'CPU')} in the shared pool; "
            f"the minimum is {managers.min_shared_cpus}"
        ),
        hint="request fewer CPUs, or lower node.minSharedCPUs in the configuration",
        rule="the pod's exclusive CPUs must leave at least node.minSharedCPUs in the shared pool",
    )

"""The resource managers' part of an admission, in the kubelet's topology scopes.

`admit` merges topology hints, then allocates all or nothing. Pods with pod-level resources in scope pod are admitted by
`pinfold.policies.allocation.pod_level`.
Source: kubelet cm/topologymanager scope_container.go, scope_pod.go, scope_none.go; KEP-693, KEP-5526.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import islice

from pinfold.model.cpuset import CPUSet, node_mask
from pinfold.model.derived import without_key
from pinfold.model.pod import PREDICTED_PLACEMENT, Container, ContainerKind, Pod
from pinfold.model.state import Grants
from pinfold.model.text.plurals import format_count
from pinfold.policies.accepted_cpus import (
    count_exclusive_cpus,
    describe_restriction,
    effective_preferences,
    finish_restricted,
    hide_other_memory,
    restrict_managers,
)
from pinfold.policies.allocation.draft import AdmissionDraft, find_prediction
from pinfold.policies.allocation.gpu_memory import extend_memory
from pinfold.policies.allocation.init_containers import (
    allocate_init_containers,
    is_better_aligned,
    may_gain_from_other_order,
    serves_init_containers_last,
)
from pinfold.policies.allocation.locality import sort_by_devices
from pinfold.policies.allocation.pod_level import admit_pod_level
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.cpumanager import static as cpu_static
from pinfold.policies.cpumanager.isolated import (
    POD,
    describe_free_ordinary_and_isolated_cpus,
    generate_cpu_pool_assignments,
    generate_single_pool_assignments,
)
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests
from pinfold.policies.grants import holds
from pinfold.policies.host_units.avoidance import avoid_confined_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager import static as memory_static
from pinfold.policies.memorymanager.placement import allocate_memory
from pinfold.policies.peak import find_peak
from pinfold.policies.pods.cpu_preferences import CPUPreferences
from pinfold.policies.rejection import AllocationError, RejectionError, SMTAlignmentError, TopologyAffinityError
from pinfold.policies.topologymanager.devices import NO_HINTS, DeviceHints
from pinfold.policies.topologymanager.hints import Hint
from pinfold.policies.topologymanager.options import TopologyScope

# With topology policy `none`, the kubelet stores no hint, and so reads an empty one (Go's zero value).
UNALIGNED = Hint(None, False)
NO_LOCALITY = "Resources cannot be allocated with Topology locality"
# the maximum number of ordinary/isolated CPU combinations to try; covers all of them for up to five containers
_MAX_CHOICES = 32


def admit(managers: Managers, grants: Grants, pod: Pod, devices: DeviceHints = NO_HINTS) -> AdmissionResult:
    """Allocate the pod's exclusive CPUs and pinned memory, or reject the pod.

    A pod that already has an allocation keeps it unchanged, without any capacity check.

    devices: the topology hints of the pod's devices, if known.
    """
    managers.before_trial()
    asked = exclusive_requests(pod, managers.gates)
    if holds(grants, pod.uid):
        return AdmissionResult(True, grants, asked)
    usual = _admit_beside_devices(managers, grants, pod, asked, devices)
    if not usual.admitted or not (managers.config.confined_cpus or managers.start_cpus):
        return usual

    def admit_again(managers: Managers, grants: Grants) -> AdmissionResult | None:
        result = _admit_beside_devices(managers, grants, pod, asked, devices)
        return result if result.admitted else None

    keeps_nodes = bool(devices.containers) or _is_as_predicted(managers, pod, usual)
    best, after = avoid_confined_cpus(managers, grants, pod.uid, usual, admit_again, has_devices=keeps_nodes)
    return replace(best, grants=after)


def _admit_beside_devices(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Admit the pod by the rules of `locality`. They reject no pod, and admit no other pod under a strict policy."""
    hints_alone = replace(devices, source=None)
    source, is_strict = devices.source, managers.topology.name.is_strict
    can_differ = source is not None and bool(
        source.containers or source.unpinned or source.claimed_nodes or not is_strict
    )
    if not can_differ or not managers.follows_devices:
        return _admit_in_any_order(managers, grants, pod, asked, hints_alone)
    result = _admit_in_any_order(managers, grants, pod, asked, devices)
    if not result.admitted or is_strict:
        plain = _admit_in_any_order(managers, grants, pod, asked, hints_alone)
        result = result if result.admitted and plain.admitted else plain
    if not result.admitted:
        return result
    after, affinities = extend_memory(managers, result.grants, pod.uid, source)
    return replace(result, grants=after, affinities={**result.affinities, **affinities})


def _admit_in_any_order(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Admit the pod. A tie-breaker that the kubelet lacks is dropped if it leaves no room for a later container."""
    result = _admit_with_preferences(managers, grants, pod, asked, devices)
    if not _is_aligned(result) and find_prediction(managers, pod):
        plain = replace(pod, annotations=without_key(pod.annotations, PREDICTED_PLACEMENT))
        second = _admit_in_any_order(managers, grants, plain, asked, devices)
        if not result.admitted or _is_aligned(second):
            return second
    elif not result.admitted and devices.order and len(result.merges) > 1:
        second = _admit_with_preferences(managers, grants, pod, asked, replace(devices, order=()))
        if second.admitted:
            return second
    return result


def _is_aligned(result: AdmissionResult) -> bool:
    return result.admitted and all(step.merged.best.preferred for step in result.merges)


def _is_as_predicted(managers: Managers, pod: Pod, result: AdmissionResult) -> bool:
    """Return whether the pod has exclusive CPUs, and only on the NUMA nodes that the scheduler has predicted."""
    predicted = node_mask(find_prediction(managers, pod))
    nodes = cpu_static.numa_nodes_of(managers.machine.topology, result.grants.cpu.held_by(pod.uid))
    return bool(managers.aligned and nodes and not nodes & ~predicted)


def _admit_with_preferences(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Admit the pod to the CPUs that it accepts. Of the choices that align it, a predicted one or the first wins."""
    try:
        if not (wanted := effective_preferences(managers, grants, pod)):
            return _admit_with_whole_cores(managers, grants, pod, asked, devices)
        count = count_exclusive_cpus(managers, pod)
        choices = restrict_managers(managers, grants, pod, wanted, count=count)
    except RejectionError as rejection:
        return AdmissionResult.refused(grants, asked, rejection)
    results = []
    for restricted in sort_by_devices(managers, choices, devices.source, grants.cpu.default, count):
        results.append(result := _admit_restricted(restricted, grants, pod, wanted, asked, devices))
        if _is_aligned(result) and (
            PREDICTED_PLACEMENT not in pod.annotations or _is_as_predicted(managers, pod, result)
        ):
            return result
    return max((result for result in results if result.admitted), key=_is_aligned, default=results[-1])


def _admit_restricted(
    managers: Managers,
    grants: Grants,
    pod: Pod,
    wanted: CPUPreferences,
    asked: ExclusiveRequests,
    devices: DeviceHints,
) -> AdmissionResult:
    result = _admit_with_whole_cores(managers, hide_other_memory(grants, wanted), pod, asked, devices)
    try:
        if result.admitted:
            return replace(result, grants=finish_restricted(managers, grants, result.grants, pod, wanted))
    except RejectionError as rejection:
        result = AdmissionResult.refused(grants, asked, rejection, result.merges)
    return replace(result, grants=grants, message=result.message + describe_restriction(managers, grants, wanted))


def _admit_with_whole_cores(
    managers: Managers, grants: Grants, pod: Pod, asked: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    """Admit in the kubelet's selection order. If that splits one of several uneven cores, search for whole cores."""
    result, manager = _admit_from_cpu_pools(managers, grants, pod, asked, devices), managers.cpu
    if result.admitted or manager is None or not manager.allocates_uneven_cores:
        return result
    # `result` has only the reason for the preferred pools of isolated CPUs, and for the kubelet's order of init containers.
    is_split = result.reason == SMTAlignmentError.reason
    if not (is_split or manager.isolated or may_gain_from_other_order(managers, pod, devices, result)):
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
    draft.numa_order, draft.devices = devices.order, devices.source
    managers, pod = draft.managers, draft.pod
    is_pod_level = requests.pod_level and managers.effective_scope is TopologyScope.POD
    if not is_pod_level and serves_init_containers_last(managers, draft.devices, pod):
        result = _allocate(draft.restart(serves_init_last=True), grants, requests, devices)
        return result if result.admitted else _allocate(draft, grants, requests, devices)
    usual = _allocate(draft.restart(), grants, requests, devices)
    if not may_gain_from_other_order(managers, pod, devices, usual):
        return usual
    with suppress(RejectionError):  # its containers may still fit on different NUMA nodes
        whole = _merge_pod_hints(draft.restart(), requests, devices)
        draft.home = (whole.affinity or 0) if whole.preferred else 0
    other = _allocate(draft.restart(serves_init_last=True), grants, requests, devices)
    return other if is_better_aligned(managers, pod, other, usual) else usual


def _allocate(
    draft: AdmissionDraft, grants: Grants, requests: ExclusiveRequests, devices: DeviceHints
) -> AdmissionResult:
    managers, pod = draft.managers, draft.pod
    try:
        if requests.pod_level and managers.effective_scope is TopologyScope.POD:
            admit_pod_level(draft, requests, devices)
        elif managers.effective_scope is TopologyScope.POD:
            _admit_in_pod_scope(draft, requests, devices)
        else:
            _admit_containers(draft, requests, devices)
        if draft.serves_init_last:
            allocate_init_containers(draft, requests)
        check_minimum_shared_pool(managers, grants.cpu.default, draft.shared_pool, pod)
    except RejectionError as rejection:
        return AdmissionResult.refused(grants, requests, rejection, tuple(draft.merges))
    return AdmissionResult(
        True, draft.commit(grants), requests, affinities=draft.affinities, merges=tuple(draft.merges)
    )


def _admit_containers(draft: AdmissionDraft, requests: ExclusiveRequests, devices: DeviceHints) -> None:
    """Align and allocate resources for each container in turn (topology scope container, or topology policy none)."""
    message = NO_LOCALITY
    if requests.pod_level:
        message = "Pod Scope pod with pod-level resources failed admission with a container-level topology manager"
    for container in draft.aligned_containers:
        draft.managers.before_trial()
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
    affinity = _merge_pod_hints(draft, requests, devices)
    draft.choose_pod_nodes(affinity)
    for container in draft.aligned_containers:
        draft.affinities[container.name] = affinity
        _allocate_for_container(draft, container, requests, affinity, devices)


def _merge_pod_hints(draft: AdmissionDraft, requests: ExclusiveRequests, devices: DeviceHints) -> Hint:
    """Return the NUMA affinity for the pod's peak request. Raises RejectionError."""
    peak = find_peak(draft.pod, requests.cpus, requests.memory)
    request = peak.memory if requests.memory else None
    providers = [devices.pod, draft.cpu_provider(peak.cpus, counts=requests.cpus), draft.memory_provider(request)]
    return draft.merge("", providers, {"cpu": peak.cpus, **peak.memory}, NO_LOCALITY)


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
    affinity = draft.follow_devices(container.name, draft.cpus.get(container.name, CPUSet()), request, affinity)
    if managers.memory is not None and request:
        blocks, draft.machine = allocate_memory(draft.machine, request, affinity, draft.memory_reuse)
        draft.memory_reuse = memory_static.reusable_after(container.kind, draft.memory_reuse, blocks)
        draft.memory[container.name] = blocks
        if draft.pod.containers[0].kind is not ContainerKind.APP:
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

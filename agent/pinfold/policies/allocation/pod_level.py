"""Admits a pod with pod-level resources if the topology scope is `pod`: one allocation, divided among its containers.

The pod is allocated its CPUs and memory as a whole. Containers with an integer CPU request and requests equal to
limits get exclusive CPUs from that allocation. All others run on the remainder, the pod shared pool. A pod whose
exclusive containers leave nothing for the others is rejected (`check_shared_pool`).

An ordinary init container uses the pod's CPUs, except those of the sidecars that start before it.

Source: kubelet cm/cpumanager/policy_static.go and cm/memorymanager/policy_static.go, AllocatePod; KEP-5526.
"""

from collections.abc import Mapping

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import Blocks
from pinfold.policies.allocation.demands import choose_slices, count_slices
from pinfold.policies.allocation.draft import AdmissionDraft
from pinfold.policies.allocation.locality import find_division
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, take_cpus
from pinfold.policies.cpumanager.division import grow_slice
from pinfold.policies.cpumanager.static import CPUManager
from pinfold.policies.eligibility import ExclusiveRequests
from pinfold.policies.memorymanager.placement import allocate_memory
from pinfold.policies.memorymanager.static import blocks_on
from pinfold.policies.rejection import AllocationError, EmptyPodSharedPoolError, LackOfRoom, TopologyAffinityError
from pinfold.policies.topologymanager.devices import DeviceHints
from pinfold.policies.topologymanager.hints import ProviderHints

POD_SCOPE_REJECTION = "Pod Scope pod with pod-level resources failed admission under pod-scope topology manager"


def admit_pod_level(draft: AdmissionDraft, asked: ExclusiveRequests, devices: DeviceHints) -> None:
    """Allocate the pod-level CPUs and memory, and divide them among the containers.

    Raises RejectionError if the pod is rejected.
    """
    managers, pod = draft.managers, draft.pod
    memory = asked.pod_memory or None
    providers = [devices.pod, _pod_level_cpu_hints(draft, asked), _pod_level_memory_hints(draft, asked, memory)]
    try:
        affinity = draft.merge("", providers, {"cpu": asked.pod_cpus, **(memory or {})}, POD_SCOPE_REJECTION)
    except TopologyAffinityError:
        _reject_if_pod_shared_pool_is_empty(draft, asked)
        raise
    draft.affinities = {container.name: affinity for container in pod.containers}
    if managers.cpu is not None and asked.pod_cpus:
        check_shared_pool("cpu", pod.containers, asked.cpus, asked.pod_cpus)
        draft.pod_cpus = draft.pick_cpus(asked.pod_cpus, affinity, devices=bool(devices.pod))
        chosen = _choose_slices_beside_devices(draft, asked.cpus)
        try:
            draft.cpus = slice_cpus(managers.cpu, pod, asked.cpus, draft.pod_cpus, chosen)
        except NotEnoughCPUs as error:
            raise AllocationError(str(error), hint=error.hint, shortage=LackOfRoom()) from error
        draft.shared -= draft.pod_cpus
    affinity = draft.follow_devices("", draft.pod_cpus, memory, affinity)
    if managers.memory is not None and memory:
        _check_pod_shared_memory_pool(pod, asked, memory)
        draft.pod_memory, draft.machine = allocate_memory(draft.machine, memory, affinity, {})
        draft.memory = slice_memory(pod, asked.memory, memory, draft.pod_memory[0].nodes)


def check_shared_pool(resource: str, containers: tuple[Container, ...], slices: Mapping[str, int], budget: int) -> None:
    """Check that some of a pod-level resource is left for the containers that have no exclusive allocation.

    These containers use the pod shared pool: the pod-level amount minus the exclusive allocations of sidecars and app
    containers. While a regular init container runs, only the sidecars that started before it are subtracted.

    slices: each container's exclusive amount. Containers that are not listed use the pod shared pool.
    budget: the pod-level amount, in the same unit as `slices`.

    Raises EmptyPodSharedPoolError if the pool would be empty.
    """
    sidecars = 0
    for container in containers:
        if container.kind is ContainerKind.SIDECAR:
            sidecars += slices.get(container.name, 0)
        elif container.kind is ContainerKind.INIT and container.name not in slices and sidecars >= budget:
            raise EmptyPodSharedPoolError.init(resource)
    long_running = [container for container in containers if container.kind is not ContainerKind.INIT]
    held = sum(slices.get(container.name, 0) for container in long_running)
    if held >= budget and any(container.name not in slices for container in long_running):
        raise EmptyPodSharedPoolError.long_running(resource)


def _choose_slices_beside_devices(draft: AdmissionDraft, slices: Mapping[str, int]) -> dict[str, CPUSet]:
    """Return the slices of a pod with devices."""
    managers, pod = draft.managers, draft.pod
    manager, whole = managers.cpu, find_division(managers, draft.devices, "")
    if manager is None or whole is None:
        return {}
    sizes = count_slices(pod, slices, len(draft.pod_cpus))
    chosen = choose_slices(managers, draft.devices, pod, sizes, draft.pod_cpus, {})
    free = draft.pod_cpus
    for container in pod.containers:
        name = container.name
        if name in sizes:
            free -= chosen[name]
        elif name in slices:  # an init container
            division = find_division(managers, draft.devices, name) or whole
            chosen[name] = grow_slice(manager, division, free, CPUSet(), slices[name]) or CPUSet()
    return chosen


def slice_cpus(
    manager: CPUManager,
    pod: Pod,
    slices: Mapping[str, int],
    pod_cpus: CPUSet,
    chosen: Mapping[str, CPUSet] | None = None,
) -> dict[str, CPUSet]:
    """Divide the pod-level CPUs among the pod's containers.

    Exclusive CPUs are assigned in spec order. Sidecars and app containers keep theirs; a regular init container's
    CPUs can be reused by later containers. The remainder is the pod shared pool, which sidecars without exclusive
    CPUs also use.

    chosen: the slices of a pod with devices.
    Raises NotEnoughCPUs if the containers request more than the pod has.
    """
    entries: dict[str, CPUSet] = {}
    pool = pod_cpus
    for container in pod.containers:
        count = slices.get(container.name)
        if count is None:
            if container.kind is ContainerKind.INIT:
                entries[container.name] = pool
            continue
        cpus = take_cpus(manager.topology, pool, count, manager.pick)
        if chosen and len(chosen[container.name]) == count and chosen[container.name] <= pool:
            cpus = chosen[container.name]
        entries[container.name] = cpus
        if container.kind is not ContainerKind.INIT:
            pool -= cpus
    for container in pod.containers:
        entries.setdefault(container.name, pool)
    return entries


def slice_memory(
    pod: Pod, slices: Mapping[str, Mapping[str, int]], budget: Mapping[str, int], nodes: NodeMask
) -> dict[str, Blocks]:
    """Divide the pod-level memory among the containers, in spec order, on the pod's NUMA nodes.

    slices: each container's exclusive memory, in bytes by resource.
    budget: the pod-level memory, in bytes by resource.
    """
    entries: dict[str, Blocks] = {}
    pool = dict(budget)
    for container in pod.containers:
        held = slices.get(container.name)
        if held is None:
            if container.kind is ContainerKind.INIT:
                entries[container.name] = blocks_on(nodes, pool)
            continue
        entries[container.name] = blocks_on(nodes, held)
        if container.kind is not ContainerKind.INIT:
            pool = {resource: size - held.get(resource, 0) for resource, size in pool.items()}
    for container in pod.containers:
        entries.setdefault(container.name, blocks_on(nodes, pool))
    return entries


def _reject_if_pod_shared_pool_is_empty(draft: AdmissionDraft, requests: ExclusiveRequests) -> None:
    """Raise TopologyAffinityError if the exclusive containers would leave no CPUs or memory for the pod's other containers."""
    managers, pod = draft.managers, draft.pod
    try:
        if managers.cpu is not None and requests.pod_cpus:
            check_shared_pool("cpu", pod.containers, requests.cpus, requests.pod_cpus)
        if managers.memory is not None and requests.pod_memory:
            _check_pod_shared_memory_pool(pod, requests, requests.pod_memory)
    except EmptyPodSharedPoolError as empty:
        raise TopologyAffinityError(f"{POD_SCOPE_REJECTION}: {empty}", hint=empty.hint, rule=empty.rule) from empty


def _check_pod_shared_memory_pool(pod: Pod, requests: ExclusiveRequests, pod_memory: Mapping[str, int]) -> None:
    for resource in sorted(pod_memory):
        slices = {name: request.get(resource, 0) for name, request in requests.memory.items()}
        check_shared_pool(resource, pod.containers, slices, pod_memory[resource])


def _pod_level_cpu_hints(draft: AdmissionDraft, requests: ExclusiveRequests) -> ProviderHints:
    if draft.managers.cpu is None or requests.pod_cpus == 0:
        return None
    try:
        check_shared_pool("cpu", draft.pod.containers, requests.cpus, requests.pod_cpus)
    except EmptyPodSharedPoolError:
        return {"cpu": ()}  # Like the kubelet, return no hints, so that a strict topology policy rejects the pod first.
    return draft.cpu_provider(requests.pod_cpus)


def _pod_level_memory_hints(
    draft: AdmissionDraft, requests: ExclusiveRequests, pod_memory: Mapping[str, int] | None
) -> ProviderHints:
    if draft.managers.memory is None or pod_memory is None:
        return None
    try:
        _check_pod_shared_memory_pool(draft.pod, requests, pod_memory)
    except EmptyPodSharedPoolError:
        return dict.fromkeys(pod_memory, ())
    return draft.memory_provider(pod_memory)

"""Tracks allocated devices: pods that are waiting for devices, and NUMA misalignment of devices and CPUs.

The kubelet or, for resource claims, the scheduler allocates devices, and pinfold never moves a pod because of them. A new pod
waits briefly in the shared pool until its devices are known. If they become known too late, any NUMA misalignment is reported.
A pod whose devices stay unknown is reported too, because nothing shows that it is aligned.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import reduce
from operator import and_
from typing import NamedTuple

from pinfold.model.accelerators import is_accelerator, select_accelerators
from pinfold.model.cpuset import CPUSet, NodeMask, format_list
from pinfold.model.device_counts import CountedDevices, count_by_nodes, count_on_nodes, select_devices
from pinfold.model.devices import DeviceNodes, NodeDevices, PodDevices, UnpinnedCPUs
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.problems import describe_failure
from pinfold.model.resource_claims import NO_CLAIMS, is_driver_name
from pinfold.model.state import Blocks, Grants, PodPhase, PodProblem, PodRecord, State, nodes_of
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.lint.device_preferences import add_misalignment_advice
from pinfold.policies.allocation.device_causes import (
    describe_remote_memory,
    explain_competition,
    explain_remote_devices,
    explain_wide_memory,
)
from pinfold.policies.allocation.unpinned_gpus import count_unpinned_cpus, describe_stranded_gpus, sum_unpinned_cpus
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.pods.source_kinds import source_traits
from pinfold.policies.topologymanager.devices import describe_devices, numa_nodes_of_devices
from pinfold.reconcile.devices.claimed import group_by_container
from pinfold.topology.machine import Machine

DEVICES_AWAITED = "DevicesAwaited"  # the unplaced reason while the kubelet has not reported the pod's devices
DEVICES_ELSEWHERE = "DevicesElsewhere"
DEVICES_UNKNOWN = "DevicesUnknown"
_CLAIMS = ("resource claims",)  # the result of `awaited` while only they are unknown
_NATIVE_PREFIX = "kubernetes.io/"  # the domain of native resources; devices use their vendor's domain


def awaited(managers: Managers, record: PodRecord, devices: NodeDevices, now_seconds: float) -> tuple[str, ...]:
    """Return the device resources that the kubelet must still report before the pod's CPUs and memory are allocated.

    Returns an empty tuple once the wait has timed out.
    """
    waited = now_seconds - devices.wait_began.get(record.pod.uid, record.admitted_seconds)
    late = not 0 <= waited < devices.wait_seconds  # the wait also ends if the clock was set back
    claims = _CLAIMS if devices.claims.get(record.pod.uid, NO_CLAIMS).is_awaited else ()
    is_reporting = devices.answering and not late
    if not (is_reporting or claims) or not managers.aligned or not asks_for_a_place(managers, record.pod):
        return ()
    if not is_reporting:
        return claims
    return _unreported_resources(record.pod, devices) or _unreported_tokens(record.pod, devices) or claims


def are_devices_known(managers: Managers, pod: Pod, devices: NodeDevices) -> bool:
    """Return whether the pod can be moved without leaving devices that have not been reported yet."""
    is_awaited = _unreported_resources(pod, devices) or devices.claims.get(pod.uid, NO_CLAIMS).is_awaited
    return not (managers.aligned and is_awaited)


def assume_unknown_gpus(managers: Managers, grants: Grants, pod: Pod, devices: NodeDevices) -> PodDevices | None:
    """Return GPUs that are divided like the pod's CPUs; None if its real devices are known, or cannot have divided them.

    An agent that has just started may find a resize before it knows any devices, and must not undo the division.
    """
    has_unknown_claims = bool(devices.claims.get(pod.uid, NO_CLAIMS).unknown)
    unreported = list(filter(is_accelerator, _unreported_resources(pod, devices)))
    assumed = {}
    for container in pod.containers:
        limits = container.resources.limits
        gpus = sum(limits[name].value() for name in unreported if name in limits)
        cpus = _exclusive_cpus(grants, pod.uid, container.name) & managers.machine.topology.all
        masks = tuple(sorted(1 << managers.machine.topology.by_id[cpu].numa for cpu in cpus))
        width = len(set(masks))
        if width > 1 and (has_unknown_claims or gpus >= width):
            assumed[container.name] = {"gpus": masks}
    return PodDevices(assumed) if assumed and managers.follows_devices else None


def advance_waits(
    began: Mapping[str, float],
    state: State,
    devices: NodeDevices,
    starting: Collection[str],
    now_seconds: float,
    *,
    is_kubelet_down: bool,
) -> dict[str, float]:
    """Return the next value of `NodeDevices.wait_began`.

    The timeout does not run while the kubelet is down, or has not seen the pod yet. It assigns no devices in that time, and it
    starts no container either.

    began: the previous value.
    starting: the UIDs of the pods whose containers the runtime has tried to create.
    """
    found = {}
    for uid, record in state.pods.items():
        if record.unplaced and (_unreported_resources(record.pod, devices) or _unreported_tokens(record.pod, devices)):
            is_unseen = source_traits(record.source).is_watch and record.phase is PodPhase.ADMITTED
            is_stopped = (is_unseen or is_kubelet_down) and uid not in starting
            found[uid] = now_seconds if is_stopped else began.get(uid, now_seconds)
    return found


def devices_for_admission(pod: Pod, devices: NodeDevices) -> PodDevices | None:
    """Return the devices with which to admit a pod as if it had no claims.

    The result is None if they are unknown, or if the node has no NUMA-local devices.
    """
    if pod.uid not in devices.pods and _unreported_resources(pod, devices):
        return None
    return with_local_devices(devices.pods.get(pod.uid, {}), {**(devices.allocatable or {}), **devices.claimable})


def with_claimed_devices(pod: Pod, devices: NodeDevices, *, once: bool = False) -> PodDevices:
    """Return a pod's devices from device plugins and from claims. For `once`, see `group_by_container`."""
    containers = dict(devices.pods.get(pod.uid, {}))
    for name, claimed in group_by_container(pod, devices.claims.get(pod.uid, NO_CLAIMS), once=once).items():
        containers[name] = {**containers.get(name, {}), **claimed}
    # Without the node's other claimable devices, the hint for the scheduler's choice counts as preferred.
    return PodDevices(containers, devices.allocatable or {})


def with_local_devices(containers: Mapping[str, DeviceNodes], allocatable: DeviceNodes) -> PodDevices | None:
    """Return a pod's devices for admission, given those of its containers and those of the node.

    A pod whose devices have no NUMA node counts as a pod without devices.
    """
    if any(any(count_by_nodes(masks)) for held in containers.values() for masks in held.values()):
        return PodDevices(containers, allocatable)
    return PodDevices({}, allocatable) if any(any(count_by_nodes(masks)) for masks in allocatable.values()) else None


def find_unpinned_cpus(state: State, devices: NodeDevices) -> UnpinnedCPUs:
    """Return what each pod requests of the shared pool beside its GPUs. An unplaced pod is waiting to leave that pool."""
    by_pod = dict(devices.unpinned)
    for uid in {**devices.pods, **devices.claims}:
        record = state.pods.get(uid)
        if record is not None and record.unplaced is None:
            own = with_claimed_devices(record.pod, devices).containers
            if counts := count_unpinned_cpus(state.grants, record.pod, own):
                by_pod[uid] = counts
    return by_pod


def with_unpinned_cpus(devices: PodDevices | None, unpinned: UnpinnedCPUs) -> PodDevices | None:
    """Return the input for an admission that leaves room beside the GPUs of unpinned pods."""
    return devices if devices is None else replace(devices, unpinned=sum_unpinned_cpus(unpinned))


def requests_extended_resources(pod: Pod) -> bool:
    """Return whether a sidecar or app container requests a resource that a device plugin may provide."""
    return any(any(requested_device_resources(each)) for each in pod.containers)


def requested_tokens(pod: Pod) -> int:
    """Return the number of CPU tokens that the pod's sidecars and app containers request."""
    return sum(
        amount.value()
        for each in pod.containers
        if each.kind is not ContainerKind.INIT and (amount := each.resources.limits.get(CPU_TOKENS)) is not None
    )


def lacks_tokens(pod: Pod, devices: NodeDevices) -> bool:
    """Return whether the kubelet has not reported all CPU tokens of this pod."""
    return requested_tokens(pod) > len(devices.tokens.get(pod.uid, ()))


def _unreported_resources(pod: Pod, devices: NodeDevices) -> tuple[str, ...]:
    reported = devices.pods.get(pod.uid, {})
    missing = {
        resource
        for container in pod.containers
        for resource in requested_device_resources(container)
        if resource != CPU_TOKENS
        and resource not in devices.claims.get(pod.uid, NO_CLAIMS).resources
        and _node_may_have_resource(devices, pod.uid, resource)
        and resource not in reported.get(container.name, {})
    }
    return tuple(sorted(missing))


def _unreported_tokens(pod: Pod, devices: NodeDevices) -> tuple[str, ...]:
    """Return the token resource if it is awaited. Allocating the pod's CPUs earlier would subtract them twice."""
    return (CPU_TOKENS,) if devices.has_tokens and lacks_tokens(pod, devices) else ()


def _node_may_have_resource(devices: NodeDevices, uid: str, resource: str) -> bool:
    """Return whether the node might provide this device resource.

    If the kubelet's last device report predates the pod, the result is True, because a device plugin may have
    registered since then.
    """
    if devices.allocatable is None or resource in devices.allocatable:
        return True
    return devices.asked is not None and uid not in devices.asked


def awaiting(resources: tuple[str, ...]) -> PodProblem:
    """Return the PodProblem for a pod that is unplaced until the kubelet reports its devices."""
    if resources == _CLAIMS:
        return PodProblem(DEVICES_AWAITED, "waiting for the API server to report the pod's claimed devices")
    return PodProblem(DEVICES_AWAITED, f"waiting for the kubelet to report the pod's devices: {', '.join(resources)}")


def is_awaiting(mark: PodProblem | None) -> bool:
    """Return whether a pod is unplaced only because it is waiting for the kubelet to report its devices."""
    return mark is not None and mark.reason == DEVICES_AWAITED


def asks_for_a_place(managers: Managers, pod: Pod) -> bool:
    """Return whether this pod requests exclusive CPUs or pinned memory."""
    asked = exclusive_requests_in_scope(managers, pod)
    cpus = managers.cpu is not None and bool(asked.cpus or asked.pod_cpus)
    return cpus or (managers.memory is not None and bool(asked.memory or asked.pod_memory))


def requested_device_resources(container: Container) -> Iterator[str]:
    """Yield the names of the extended resources that a container requests.

    Nothing is yielded for a non-sidecar init container, because the PodResources API does not list those.
    """
    if container.kind is ContainerKind.INIT:
        return
    for resource, amount in container.resources.limits.items():
        if "/" in resource and not resource.startswith(_NATIVE_PREFIX) and amount.number > 0:
            yield resource


class _Diagnosis(NamedTuple):
    text: str
    has_memory_cause: bool  # so it can change with the memory of any pod


class AlignmentCache:
    """The diagnoses of the pods' allocations. Finding a cause is too slow to repeat in every reconciliation."""

    def __init__(self) -> None:
        self._node: object = None
        self._memory: object = None
        self._entries: dict[str, tuple[object, _Diagnosis]] = {}  # by UID, with the pod's own inputs

    def discard_outdated(self, managers: Managers, state: State) -> None:
        """Forget the pods that have left, and the diagnoses that a change of the node or of other pods can affect."""
        tables = state.grants.memory.machine.values()
        node = managers, [table.allocatable for numa in tables for table in numa.memory.values()]
        owners = [state.pods[uid].pod.namespaced_name for uid in state.grants.memory.entries if uid in state.pods]
        memory = state.grants.memory, owners
        if node != self._node:
            self._entries.clear()
        has_memory_changed = memory != self._memory
        for uid, (_, diagnosis) in list(self._entries.items()):
            if uid not in state.pods or (diagnosis.has_memory_cause and has_memory_changed):
                del self._entries[uid]
        self._node, self._memory = node, memory

    def explain(self, managers: Managers, state: State, pod: Pod, devices: PodDevices) -> str:
        """Return the result of `explain_misalignment`, for the arguments of the last `discard_outdated`."""
        grants = state.grants
        allocations = [by_pod.get(pod.uid) for by_pod in grants.allocation_maps]
        stranded = list(describe_stranded_gpus(managers, grants, pod, devices.containers))
        inputs = pod, devices, allocations, stranded
        known, diagnosis = self._entries.get(pod.uid, (None, None))
        if diagnosis is None or inputs != known:
            diagnosis = _diagnose(managers, grants, pod, devices, state.pods)
        self._entries[pod.uid] = inputs, diagnosis
        return diagnosis.text


def misaligned(
    managers: Managers, state: State, devices: NodeDevices, cache: AlignmentCache | None = None
) -> Mapping[str, PodProblem]:
    """Describe each pod whose devices are not known to be NUMA-aligned with its exclusive CPUs, by pod UID.

    If a container has no exclusive CPUs, its devices are compared with its pinned memory and the shared pool instead.
    """
    if not managers.aligned or managers.machine.numa_mask.bit_count() < 2:
        return {}
    found: dict[str, PodProblem] = {}
    may_have_devices = bool(devices.error or devices.allocatable)
    uids = dict.fromkeys((*devices.pods, *devices.claims, *(state.grants.holders if may_have_devices else ())))
    cache = cache or AlignmentCache()
    if uids:
        cache.discard_outdated(managers, state)
    for uid in uids:
        record = state.pods.get(uid)
        if record is None or record.unplaced is not None:
            continue
        claims = devices.claims.get(uid, NO_CLAIMS)
        own = with_claimed_devices(record.pod, devices) if claims.devices else devices.of(uid) or PodDevices()
        try:
            text = cache.explain(managers, state, record.pod, own) if own.containers else ""
        except Exception as error:  # noqa: BLE001 - the decisions are made, and only a diagnosis is lost
            found[uid] = PodProblem(DEVICES_UNKNOWN, str(describe_failure("its devices are not checked", error)))
            continue
        if text:
            found[uid] = PodProblem(DEVICES_ELSEWHERE, text)
        elif not holds(state.grants, uid):
            continue
        elif may_have_devices and (missing := _unreported_resources(record.pod, devices)):
            why = devices.error or "the kubelet has not reported these devices"
            found[uid] = PodProblem(DEVICES_UNKNOWN, f"the NUMA nodes of {', '.join(missing)} are unknown: {why}")
        elif claims.unknown and not claims.is_awaited:
            text = f"the NUMA nodes of the devices from its resource claims (DRA) are unknown: {claims.unknown}"
            found[uid] = PodProblem(DEVICES_UNKNOWN, text)
    return found


def alignment_notes(marks: Mapping[str, PodProblem], pod: Pod) -> tuple[str, ...]:
    """Return the note for `explain` if the pod is among the results of `misaligned`."""
    return (f"misaligned: {marks[pod.uid].message}",) if pod.uid in marks else ()


def explain_misalignment(
    managers: Managers, grants: Grants, pod: Pod, devices: PodDevices, pods: Mapping[str, PodRecord]
) -> str:
    """Return the message of a misaligned pod, with the causes that recreating it would not remove; "" if it is aligned.

    pods: the node's pods by UID, as far as they are known.
    """
    return _diagnose(managers, grants, pod, devices, pods).text if managers.aligned else ""


def _diagnose(
    managers: Managers, grants: Grants, pod: Pod, devices: PodDevices, pods: Mapping[str, PodRecord]
) -> _Diagnosis:
    remote, others = [], []
    has_memory_cause = False
    for name, held in sorted(devices.containers.items()):
        cpus = _exclusive_cpus(grants, pod.uid, name)
        memory = _pinned_memory(grants, pod.uid, name)
        compared = grants
        if text := describe_remote_memory(managers, grants, pod.uid, cpus, memory, held, pods):
            others.append(f"container {name} {text}")
            compared = Grants(grants.cpu)  # so that the memory is described only once
            has_memory_cause = True
        own = PodDevices({name: held}, devices.allocatable)
        if text := describe_misalignment(managers, compared, pod.uid, own):
            cause = explain_remote_devices(managers, pod, cpus, held)
            if describe_misalignment(managers, Grants(grants.cpu), pod.uid, own):
                cause = cause or explain_competition(managers, grants, pod, devices, name)
            else:  # only its memory is remote
                cause = explain_wide_memory(grants, pod.uid, nodes_of(memory), pods) or cause
                has_memory_cause = True
            remote.append(f"{text} ({cause})" if cause else text)
    others += describe_stranded_gpus(managers, grants, pod, devices.containers)
    advised = add_misalignment_advice(managers, pod, "; ".join(remote))
    return _Diagnosis("; ".join(filter(None, (advised, *others))), has_memory_cause)


def describe_misalignment(managers: Managers, grants: Grants, uid: str, devices: PodDevices) -> str:
    """Describe the devices of a pod's containers that are on other NUMA nodes than their allocation; "" if there are none."""
    texts: list[str] = []
    if managers.aligned:
        for name, held in sorted(devices.containers.items()):
            texts += _describe_misaligned_devices(managers, grants, uid, name, held, devices.allocatable)
    return "; ".join(texts)


def _describe_misaligned_devices(
    managers: Managers,
    grants: Grants,
    uid: str,
    container: str,
    device_nodes: DeviceNodes,
    allocatable: DeviceNodes,
) -> Iterator[str]:
    machine = managers.machine
    what, nodes = _allocated_numa_nodes(machine, grants, uid, container)
    if not nodes:
        return
    cpus = _exclusive_cpus(grants, uid, container)
    memory = _pinned_memory(grants, uid, container)
    is_split = _has_needless_remote_cpus(managers, cpus, device_nodes) or (
        nodes.bit_count() > 1 and _is_needlessly_spread(managers, grants, cpus, memory, device_nodes, allocatable)
    )
    for resource, masks in sorted(device_nodes.items()):
        counts = count_by_nodes(masks).items()
        far = CountedDevices(
            {mask: n for mask, n in counts if mask & machine.numa_mask and (is_split or not mask & nodes)}
        )
        if far:
            yield (
                f"container {container} has {describe_devices(resource, far)}, "
                f"but is allocated {what} on NUMA node {format_list(nodes)}"
            )
        elif is_driver_name(resource) and _has_needless_remote_memory(managers, grants, uid, container, device_nodes):
            yield (
                f"container {container} has {describe_devices(resource, masks)}, "
                f"but is allocated memory on NUMA node {format_list(nodes_of(memory))}"
            )


def is_beside_devices(managers: Managers, grants: Grants, uid: str, container: str, device_nodes: DeviceNodes) -> bool:
    """Return whether a container's CPUs and memory are on the NUMA nodes of its devices, as far as their size allows."""
    _, nodes = _allocated_numa_nodes(managers.machine, grants, uid, container)
    cpus = _exclusive_cpus(grants, uid, container)
    return not (
        (nodes and not nodes & numa_nodes_of_devices(device_nodes))
        or _has_needless_remote_cpus(managers, cpus, device_nodes)
        or _has_needless_remote_memory(managers, grants, uid, container, device_nodes)
    )


def _has_needless_remote_memory(
    managers: Managers, grants: Grants, uid: str, container: str, device_nodes: DeviceNodes
) -> bool:
    """Return whether some of the memory is beside no device and no CPU, although their NUMA nodes are large enough."""
    memory = _pinned_memory(grants, uid, container)
    cpus = grants.cpu.pod_entries.get(uid) or _exclusive_cpus(grants, uid, container)  # a slice uses the pod's memory
    beside = numa_nodes_of_devices(device_nodes) | (numa_nodes_of(managers.machine.topology, cpus) or 0)
    tables = [numa.memory for node, numa in grants.memory.machine.items() if beside >> node & 1]
    return bool(nodes_of(memory) & ~beside) and all(
        block.size <= sum(table[block.type].allocatable for table in tables if block.type in table) for block in memory
    )


def _has_needless_remote_cpus(managers: Managers, cpus: CPUSet, device_nodes: DeviceNodes) -> bool:
    """Return whether some of the CPUs are beside none of the devices, although the devices' NUMA nodes are large enough."""
    beside = 0
    for node, mask in managers.machine.topology.numa_masks.items():
        if any(count_on_nodes(masks, 1 << node) for masks in device_nodes.values()):
            beside |= mask
    assignable = (managers.cpu.managed - managers.cpu.reserved).mask if managers.cpu is not None else 0
    return bool(cpus.mask & ~beside) and len(cpus) <= (beside & assignable).bit_count()


def _is_needlessly_spread(
    managers: Managers,
    grants: Grants,
    cpus: CPUSet,
    memory: Blocks,
    device_nodes: DeviceNodes,
    allocatable: DeviceNodes,
) -> bool:
    """Return whether no NUMA node has all these devices, although one is large enough for them, the CPUs and the memory.

    Claimed devices do not count, because the scheduler chooses them without regard to NUMA nodes. Nor does a container
    that is divided like its GPUs.
    """
    if len(select_accelerators(device_nodes).counts) > 1:
        return False
    local = {name: select_devices(masks, -1) for name, masks in device_nodes.items() if not is_driver_name(name)}
    if reduce(and_, (*each.counts for each in local.values()), -1):
        return False
    assignable = (managers.cpu.managed - managers.cpu.reserved).mask if managers.cpu is not None else 0

    def is_large_enough(node: int) -> bool:
        tables = grants.memory.machine[node].memory if node in grants.memory.machine else {}
        return (
            len(cpus) <= (managers.machine.topology.numa_masks.get(node, 0) & assignable).bit_count()
            and all(each.type in tables and each.size <= tables[each.type].allocatable for each in memory)
            and all(
                len(masks) <= count_on_nodes(allocatable.get(resource, ()), 1 << node)
                for resource, masks in local.items()
            )
        )

    return any(map(is_large_enough, managers.machine.numa_nodes))


def _pinned_memory(grants: Grants, uid: str, container: str) -> Blocks:
    return grants.memory.entries.get(uid, {}).get(container) or grants.memory.pod_entries.get(uid, ())


def _exclusive_cpus(grants: Grants, uid: str, container: str) -> CPUSet:
    return grants.cpu.entries.get(uid, {}).get(container) or grants.cpu.pod_entries.get(uid, CPUSet())


def _allocated_numa_nodes(machine: Machine, grants: Grants, uid: str, container: str) -> tuple[str, NodeMask]:
    """Return the NUMA nodes of a container's allocation, as (resource label, node mask).

    The nodes are those of its exclusive CPUs (label "CPUs") or, if it has none, of its pinned memory (label "memory").
    If the container has no allocation of its own, the pod-level allocation is used.
    """
    if cpus := _exclusive_cpus(grants, uid, container):
        return "CPUs", sum(1 << node for node, mask in machine.topology.numa_masks.items() if mask & cpus.mask)
    return "memory", nodes_of(_pinned_memory(grants, uid, container))

"""Builds the node occupancy report: each pod's allocation by NUMA zone, and the free resources.

The report is built from the state and the applied policies. The daemon later overwrites the report's epoch and
generation. To add a field, define it in values.py, fill it here, and encode it in
`pinfold.occupancy.formats.report`.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, union
from pinfold.model.derived import IncrementalCache, find_changed_keys
from pinfold.model.device_counts import count_by_nodes, count_on_nodes
from pinfold.model.devices import NO_DEVICES, DeviceNodes, NodeDevices
from pinfold.model.occupancy import BoundPod
from pinfold.model.pod import Pod, QOSClass, ResourceList, add
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.model.state import PodPhase, PodProblem, PodRecord, State
from pinfold.model.versions import ResizeRule
from pinfold.occupancy.rules.shortage import find_shortages
from pinfold.occupancy.rules.values import (
    Amounts,
    ContainerOccupancy,
    Held,
    Holdings,
    NodePolicies,
    Occupancy,
    Pinning,
    PodOccupancy,
    ResizeReport,
    Terms,
    Zone,
)
from pinfold.pods.desired import DesiredPod
from pinfold.policies.available import available, unrequested
from pinfold.policies.eligibility import has_slice
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.memorymanager.tables import (
    PodNUMAMemoryCache,
    Split,
    bytes_by_group,
    charged_blocks,
    cut,
    find_memory_groups,
)
from pinfold.policies.memorymanager.widened import add_mark
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.kai import gpu_request, labeled_preemptibility, pod_preemptibility
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.resize.state import as_status, effective_container_requests, effective_requests
from pinfold.reconcile.beside_kubelet import is_static_pod
from pinfold.reconcile.devices.assigned import is_awaiting
from pinfold.reconcile.queue_gate import MAX_GROUP_NAME
from pinfold.topology.machine import Machine

_SPEC = SizingOptions()


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The name of the node that an occupancy report describes, and the pod label that identifies a pod's queue."""

    node: str
    queue_label: str = QUEUE_LABEL  # the pod label that names the queue; configurable in KAI-Scheduler
    reclaims: bool = False  # `queues.reclaim`


class _PodRequestTotals:
    """The sum of all pods' effective requests, updated incrementally from the pods that changed."""

    def __init__(self) -> None:
        self._pods: Mapping[str, PodOccupancy] = {}
        self._sums: ResourceList = {}

    def update(self, pods: Mapping[str, PodOccupancy]) -> ResourceList:
        changed = find_changed_keys(self._pods, pods)
        removed = add(*(self._pods[uid].terms.effective for uid in changed if uid in self._pods))
        sums = {}
        for name, total in add(self._sums, *(pods[uid].terms.effective for uid in changed if uid in pods)).items():
            # as in `add`, the first non-zero amount determines the format of the sum
            for amount in (pod.terms.effective[name] for pod in pods.values() if name in pod.terms.effective):
                sums[name] = Quantity((total - removed.get(name, ZERO)).number, amount.format)
                if amount:
                    break
        self._pods, self._sums = pods, sums
        return sums


class OccupancyMaker:
    """Builds the occupancy reports of one node. Caches each pod's entry, because most do not change between reports."""

    def __init__(self, origin: NodeIdentity) -> None:
        self._origin = origin
        self._splits = PodNUMAMemoryCache()
        self._pods: IncrementalCache[str, PodOccupancy] = IncrementalCache()
        self._totals = _PodRequestTotals()

    def report(
        self,
        state: State,
        managers: Managers,
        capacity: NodeCapacity,
        now_seconds: float,
        *,
        pinning: Pinning = Pinning.ON,
        bound: tuple[BoundPod, ...] | None = None,
        devices: NodeDevices = NO_DEVICES,
        hugepages: FreeHugepages | None = None,
        widened: Mapping[str, PodProblem] | None = None,
    ) -> Occupancy:
        """Build the node's occupancy report from a state. Entries of unchanged pods are reused from the previous report.

        managers: the resource managers with which the state was computed.
        capacity: the node's capacity and allocatable resources.
        now_seconds: the report's timestamp, in Unix time.
        pinning: the node's pinning mode. If OFF, every policy is reported as none. If PAUSED, nothing is available.
        bound: the pods that are bound to this node, including terminated pods.
        devices: the devices that the kubelet reports for its device plugins.
        hugepages: the free hugepages that the kernel reports. Set only if admission checks them.
        widened: the marks that are not saved, by UID; see `pinfold.policies.memorymanager.widened`.
        """
        marks = widened or {}
        gates, machine, rule = managers.gates, managers.machine, managers.resize_rule
        splits = self._splits.bytes_by_pod(state.grants.memory, state.pods)
        groups = find_memory_groups(state.grants.memory)
        shortages = find_shortages(managers, state)

        def build_entry(uid: str) -> PodOccupancy:
            record = add_mark(state.pods[uid], marks.get(uid))
            entry = _pod_occupancy(record, state, gates, machine, splits.get(uid, {}), self._origin, rule)
            if uid in shortages:
                entry = replace(entry, shortage=shortages[uid])
            return _with_devices_and_memory_groups(entry, state, devices.pods.get(uid, {}), groups)

        inputs = state.pods, marks, shortages, splits, devices.pods, *state.grants.allocation_maps
        pods = self._pods.update(build_entry, *inputs, context=(gates, machine, groups, rule))
        totals = self._totals.update(pods)
        most = unrequested(capacity, totals, len(pods))
        is_paused = pinning is Pinning.PAUSED
        room = available(managers, state.grants, state.pods.values(), paused=is_paused, hugepages=hugepages, most=most)
        zones = tuple(_build_numa_zones(state, managers, pinning, devices, room, most))
        return _build_occupancy_report(
            pods, totals, state, managers, capacity, self._origin, now_seconds, pinning, bound, zones
        )


def _build_occupancy_report(
    pods: Mapping[str, PodOccupancy],
    totals: ResourceList,
    state: State,
    managers: Managers,
    capacity: NodeCapacity,
    node_identity: NodeIdentity,
    now_seconds: float,
    pinning: Pinning,
    bound: tuple[BoundPod, ...] | None,
    zones: tuple[Zone, ...],
) -> Occupancy:
    reserved = {
        name: amount - capacity.allocatable.get(name, ZERO)
        for name, amount in capacity.capacity.items()
        if amount != capacity.allocatable.get(name)
    }
    return Occupancy(
        node=node_identity.node,
        boot_id=state.boot_id,
        epoch=state.epoch,
        generation=state.generation,
        time_seconds=now_seconds,
        policies=_node_policy_names(managers)
        if pinning is not Pinning.OFF
        else NodePolicies("none", "None", "none", "container"),
        capacity=capacity.capacity,
        allocatable=capacity.allocatable,
        reserved=reserved,
        totals=totals,
        zones=zones,
        pods=pods,
        bound=bound,
        pinning=pinning,
    )


def _node_policy_names(managers: Managers) -> NodePolicies:
    return NodePolicies(
        cpu="none" if managers.cpu is None else "static",
        memory="None" if managers.memory is None else "Static",
        topology=str(managers.topology.name),
        scope=str(managers.topology.scope),
    )


def bound_pods(listed: Iterable[DesiredPod]) -> tuple[BoundPod, ...]:
    """Return the pods bound to this node, as reported by the Kubernetes pod sources. Includes terminated pods."""
    return tuple([each.bound for each in listed if each.source in KUBELET_SOURCES])


def _pod_occupancy(
    record: PodRecord,
    state: State,
    gates: FeatureGates,
    machine: Machine,
    memory_by_container: Mapping[str, Split],
    node_identity: NodeIdentity,
    rule: ResizeRule,
) -> PodOccupancy:
    pod, resize, cpu = record.pod, record.resize, state.grants.cpu
    queue_label = node_identity.queue_label
    shown = as_status(record)
    entries = cpu.entries.get(pod.uid, {})
    own = cpu.pod_entries.get(pod.uid) or union(entries.values())
    whole = memory_by_container.get("") or _sum_memory_by_numa_node(memory_by_container)
    effective = effective_container_requests(shown)
    wanted, occupied = pod_requests(resize.desired or pod, _SPEC), effective_requests(record, rule)
    gpus = gpu_request(pod, occupied)
    held = _allocations_by_container(machine, state, pod, memory_by_container)
    actual = {each.name: each for each in (resize.actual or pod).containers}
    desired = {each.name: each for each in (resize.desired or pod).containers}
    needs_mark = node_identity.reclaims and record.source not in KUBELET_SOURCES
    return PodOccupancy(
        uid=pod.uid,
        namespace=pod.namespace,
        name=pod.name,
        qos=pod_qos(pod, pod_level_resources=gates.pod_level_resources),
        phase=record.phase,
        priority=pod.priority,
        queue=pod.labels.get(queue_label, ""),
        pod_group=pod.annotations.get(POD_GROUP_ANNOTATION, "")[:MAX_GROUP_NAME],
        preemptible=labeled_preemptibility(pod) if needs_mark else pod_preemptibility(pod),
        needs_mark=needs_mark,
        terms=Terms(wanted, pod_requests(pod, _SPEC), pod_requests(resize.actual or pod, _SPEC), occupied),
        resize=ResizeReport(resize.state, resize.reason, resize.message or resize.error, resize.shortfall),
        held=_allocation_by_numa_node(machine, own, whole),
        containers=tuple(
            ContainerOccupancy(
                each.name,
                each.kind,
                Terms(
                    desired.get(each.name, each).resources.requests,
                    each.resources.requests,
                    actual.get(each.name, each).resources.requests,
                    effective.get(each.name, {}),
                ),
                held.get(each.name, {}),
            )
            for each in pod.containers
        ),
        unplaced=record.unplaced.message if record.unplaced is not None else "",
        degraded=record.degraded.message if record.degraded is not None else "",
        gpu_hundredths=gpus.hundredths(None),
        requested_gpu_hundredths=gpu_request(pod, wanted).hundredths(None),
        gpu_memory=gpus.memory,
        is_static=is_static_pod(pod),
    )


def _with_devices_and_memory_groups(
    entry: PodOccupancy, state: State, devices: Mapping[str, DeviceNodes], groups: frozenset[NodeMask]
) -> PodOccupancy:
    """Add a pod's devices, counted as in the zones, and its memory groups."""
    local: dict[int, Counter[str]] = {}
    for name, masks in (*resources.items() for resources in devices.values()):
        for mask, count in count_by_nodes(masks).items():
            for node in node_ids(mask):
                local.setdefault(node, Counter())[name] += count
    is_decided = entry.phase is not PodPhase.TERMINAL and not is_awaiting(state.pods[entry.uid].unplaced)
    blocks = charged_blocks(state.grants.memory, entry.uid)
    has_groups = bool(blocks) or (entry.qos is QOSClass.GUARANTEED and is_decided)
    if not local and not has_groups:
        return entry
    return replace(entry, devices=local, memory_groups=bytes_by_group(blocks, groups) if has_groups else None)


def _allocations_by_container(
    machine: Machine, state: State, pod: Pod, memory_by_container: Mapping[str, Split]
) -> dict[str, Holdings]:
    """Return each container's exclusive CPUs and memory. Containers in the pod shared pool are omitted."""
    cpu, memory = state.grants.cpu, state.grants.memory
    at_pod_level = pod.uid in cpu.pod_entries or pod.uid in memory.pod_entries
    left = {node: dict(tables) for node, tables in memory_by_container.get("", {}).items()}
    result: dict[str, Holdings] = {}
    for container in pod.containers:
        name, alone = container.name, has_slice(cpu, pod, container)
        if at_pod_level and not alone:
            continue
        cpus = cpu.entries.get(pod.uid, {}).get(name, CPUSet()) if alone else CPUSet()
        bytes_ = (
            cut(left, memory.entries.get(pod.uid, {}).get(name, ()))
            if at_pod_level
            else memory_by_container.get(name, {})
        )
        result[name] = _allocation_by_numa_node(machine, cpus, bytes_)
    return result


def _allocation_by_numa_node(machine: Machine, cpus: CPUSet, memory: Split) -> Holdings:
    found: dict[int, Held] = {}
    for node in machine.numa_nodes:
        here = cpus & CPUSet(machine.topology.numa_masks.get(node, 0))
        held = {kind: size for kind, size in memory.get(node, {}).items() if size}
        if here or held:
            found[node] = Held(here, held)
    return found


def _sum_memory_by_numa_node(memory_by_container: Mapping[str, Split]) -> Split:
    total: Split = {}
    for split in memory_by_container.values():
        for node, tables in split.items():
            kept = total.setdefault(node, {})
            for kind, size in tables.items():
                kept[kind] = kept.get(kind, 0) + size
    return total


def _build_numa_zones(
    state: State,
    managers: Managers,
    pinning: Pinning,
    devices: NodeDevices,
    room: Mapping[int, Mapping[str, int]],
    most: Mapping[str, int],
) -> list[Zone]:
    machine, grants = managers.machine, state.grants
    reserved = managers.cpu.reserved if managers.cpu is not None else state.policy.reserved_cpus
    exclusive = grants.cpu.held
    zones = []
    for node in machine.numa_nodes:
        cpus = CPUSet(machine.topology.numa_masks.get(node, 0))
        kept, held = cpus & reserved, cpus & exclusive
        resources: dict[str, Amounts] = {}
        if cpus:
            allocatable = len(cpus - kept)
            resources["cpu"] = Amounts(len(cpus), allocatable, len(held), len(cpus - kept - held))
        resources |= _memory_amounts_of_numa_node(state, machine, node)
        offered = room[node]
        if pinning is Pinning.OFF:  # only the node's allocatable resources limit a new pod
            offered = {kind: min(each.free, most[kind]) for kind, each in resources.items() if kind in most}
        resources = {kind: replace(each, available=offered.get(kind)) for kind, each in resources.items()}
        row = machine.distances.get(node, ())
        distances = dict(zip(machine.numa_nodes, row, strict=False))
        zones.append(Zone(node, resources, cpus, kept, held, distances, _device_counts_of_numa_node(devices, node)))
    return zones


def _device_counts_of_numa_node(devices: NodeDevices, node: int) -> dict[str, Amounts]:
    """Count the devices local to a NUMA node.

    A device that is local to several NUMA nodes is counted on each of them, as in other topology exporters.
    """
    given: Counter[str] = Counter()
    for containers in devices.pods.values():
        for resources in containers.values():
            given.update({name: count_on_nodes(masks, 1 << node) for name, masks in resources.items()})
    found = {name: count_on_nodes(masks, 1 << node) for name, masks in sorted((devices.allocatable or {}).items())}
    return {
        name: Amounts(count, count, given[name], max(count - given[name], 0)) for name, count in found.items() if count
    }


def _memory_amounts_of_numa_node(state: State, machine: Machine, node: int) -> dict[str, Amounts]:
    """Return a NUMA node's total, allocatable, allocated and free memory, by resource.

    Without a memory manager, no memory counts as allocated, and the allocatable memory is the total minus hugepages.
    """
    tables = state.grants.memory.machine.get(node)
    if tables is None:
        plain = machine.numa_memory.get(node, {})
        usable = {**plain, "memory": max(plain.get("memory", 0) - machine.hugepage_bytes(node), 0)}
        return {kind: Amounts(size, usable[kind], 0, usable[kind]) for kind, size in sorted(plain.items())}
    return {
        kind: Amounts(table.total, table.allocatable, table.reserved, table.free)
        for kind, table in sorted(tables.memory.items())
    }

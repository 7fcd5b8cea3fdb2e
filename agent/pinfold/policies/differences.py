"""Compares a pod's allocation with its accepted size, its CPU preferences and the node's policy: `find_differences`.

`pinfold.policies.marks` derives the pod's mark from the result, and reservations, retries and repairs follow that mark.

A policy that was tightened applies only to new pods, so a pod is held only to the rules that it was admitted under, or has met
since. Its record has them: `affinities` for the NUMA nodes, and `obligations` for the rest.

A new pod can be `Misaligned` if the reserved CPUs split cores: the kubelet's algorithm may allocate the other threads of these
cores despite `full-pcpus-only`.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.model.cpuset import CPUSet, NodeMask, format_list, union_of
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import Affinity, Blocks, Grants, Obligation, PodRecord, nodes_of
from pinfold.model.text.plurals import format_count, format_cpus
from pinfold.policies.accepted_cpus import is_met, without_whole_cores
from pinfold.policies.cpumanager.static import affine_cpus, numa_nodes_of
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests, has_slice
from pinfold.policies.go_text import print_bytes
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.peak import find_init_shortage, sum_blocks
from pinfold.policies.pods.cpu_preferences import granted_preferences
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.topologymanager.options import TopologyScope


class Reason(StrEnum):
    """Why a pod is degraded. If there are several reasons, its mark has the first."""

    HARDWARE_GONE = "HardwareGone"  # a reboot has changed the machine, and the pod awaits a new allocation
    PINS_KEPT = "PinsKept"  # the size that the kubelet has granted would not fit in place even without other pods
    RESIZE_SHORT = "ResizeDoesNotFit"  # that size waits for room
    CPUS_MISSING = "CPUsMissing"
    MEMORY_SHORTENED = "MemoryShortened"
    CPUS_OFFLINE = "CPUsOffline"
    CPUS_SHARED = "CPUsShared"
    CPUS_RESERVED = "CPUsReserved"
    NUMA_NODE_GONE = "NUMANodeGone"
    MEMORY_MISSING = "MemoryMissing"
    MISALIGNED = "Misaligned"


RESIZE_REASONS = (Reason.PINS_KEPT, Reason.RESIZE_SHORT)
SHORTAGE_REASONS = (Reason.CPUS_MISSING, Reason.MEMORY_SHORTENED)
WHOLE_POD = ""  # in place of a container's name


@dataclass(frozen=True, slots=True)
class Difference:
    """One way in which a pod's allocation is not what it should be."""

    reason: Reason
    text: str
    cpus: CPUSet = field(default_factory=CPUSet)  # the CPUs that a repair must replace
    # container, missing: for a difference in size, whose it is, and the CPUs or bytes that it lacks by resource
    container: str = WHOLE_POD
    missing: Mapping[str, int] = frozendict()


@dataclass(frozen=True, slots=True)
class AlignedUnit:
    """The allocation of an app container or sidecar, or a pod-level allocation."""

    label: str  # "container NAME" or "the pod"
    containers: tuple[str, ...]
    cpus: CPUSet  # only the online ones
    nodes: NodeMask  # of its CPUs and memory


def find_differences(
    managers: Managers, grants: Grants, record: PodRecord, losses: Sequence[Difference] = ()
) -> list[Difference]:
    """List how a pod's allocation differs from its accepted size, its preferences and the node's policy.

    losses: the parts of the allocation that the machine no longer provides. They depend on the other pods, so
        `pinfold.checkpoints.repair.apply.find_losses` finds them for all pods at once.
    """
    obligations = find_obligations(managers, grants, record)
    if record.unplaced is not None or not (obligations or holds(grants, record.pod.uid)):
        return []
    record = replace(record, obligations=obligations)
    requests = find_requests(managers, grants, record)
    return [
        *_compare_cpu_counts(grants, record, requests),
        *_compare_memory_sizes(grants, record, requests),
        *losses,
        *_compare_numa_nodes(managers, grants, record),
        *_compare_cores(managers, grants, record),
    ]


def find_obligations(managers: Managers, grants: Grants, record: PodRecord) -> frozenset[Obligation]:
    """Return the pod's obligations, with those that its allocation shows, and without those that the node has dropped."""
    found = set(record.obligations)
    manager = managers.cpu
    held = grants.cpu.held_by(record.pod.uid)
    is_first_look = not found  # as for an imported pod, or a record without `obligations`
    if held or (is_first_look and record.degraded_reason in (*RESIZE_REASONS, Reason.CPUS_MISSING)):
        found.add(Obligation.EXCLUSIVE_CPUS)
    if not found and not holds(grants, record.pod.uid):
        return frozenset()
    is_gated_off = record.pod.resources is not None and not managers.gates.pod_level_resource_managers
    was_resized = record.source in KUBELET_SOURCES and record.was_resized and not is_gated_off
    if (is_first_look and was_resized) or record.degraded_reason in RESIZE_REASONS:
        found.add(Obligation.RESIZE)
    if is_first_look and held and record.degraded_reason == Reason.HARDWARE_GONE:
        found.add(Obligation.REALLOCATION)
    if manager is None and not held:
        found.discard(Obligation.EXCLUSIVE_CPUS)
    if manager is None or not manager.options.full_pcpus_only:
        found.discard(Obligation.WHOLE_CORES)
    elif Obligation.WHOLE_CORES not in found and not _find_split_cores(managers, grants, record.pod):
        requests = find_requests(managers, grants, replace(record, obligations=frozenset(found)))
        counts = [requests.pod_cpus] if requests.pod_cpus else requests.cpus.values()
        if all(map(manager.allows, counts)) or (is_first_look and record.degraded_reason == Reason.PINS_KEPT):
            found.add(Obligation.WHOLE_CORES)
    return frozenset(found)


def find_requests(managers: Managers, grants: Grants, record: PodRecord) -> ExclusiveRequests:
    """Return what the pod should have. It keeps the kind of allocation that it has, even if the policies have changed."""
    uid = record.pod.uid
    requests = exclusive_requests(record.pod, managers.gates)
    is_pod_scope = managers.effective_scope is TopologyScope.POD
    is_pod_level = _is_pod_level(grants, uid) or (is_pod_scope and not holds(grants, uid))
    needs_pod_cpus = requests.pod_level and (is_pod_level or (is_pod_scope and uid not in grants.cpu.entries))
    if Obligation.EXCLUSIVE_CPUS not in record.obligations or (needs_pod_cpus and not requests.pod_cpus):
        requests = replace(requests, cpus={}, pod_cpus=0)
    if not is_pod_level:
        requests = replace(requests, pod_cpus=0, pod_memory=None)
    if uid not in grants.memory.entries and uid not in grants.memory.pod_entries:
        requests = replace(requests, memory={}, pod_memory=None)
    return requests


def with_own_core_rule(managers: Managers, record: PodRecord) -> Managers:
    """Return the managers without `full-pcpus-only` if that option does not apply to the pod."""
    return managers if Obligation.WHOLE_CORES in record.obligations else without_whole_cores(managers)


def list_units(managers: Managers, grants: Grants, pod: Pod) -> list[AlignedUnit]:
    """Return the parts of a pod's allocation that the policies align. Init containers reuse those parts, and are omitted."""
    machine = managers.machine
    units = []

    def add(label: str, containers: tuple[str, ...], cpus: CPUSet, memory: Blocks) -> None:
        nodes = (numa_nodes_of(machine.topology, cpus) or 0) | (nodes_of(memory) & machine.numa_mask)
        if nodes and containers:
            units.append(AlignedUnit(label, containers, cpus & machine.topology.all, nodes))

    if _is_pod_level(grants, pod.uid):
        names = tuple(container.name for container in pod.containers)
        add("the pod", names, grants.cpu.held_by(pod.uid), grants.memory.pod_entries.get(pod.uid, ()))
        return units
    for container in pod.containers:
        if container.kind is not ContainerKind.INIT:
            cpus = grants.cpu.entries.get(pod.uid, {}).get(container.name, CPUSet())
            memory = grants.memory.entries.get(pod.uid, {}).get(container.name, ())
            add(f"container {container.name}", (container.name,), cpus, memory)
    return units


def is_split(managers: Managers, grants: Grants, record: PodRecord) -> bool:
    """Return whether the pod is on several NUMA nodes although the policy has aligned it to fewer."""
    nodes = union_of(unit.nodes for unit in list_units(managers, grants, record.pod))
    return nodes.bit_count() > 1 and any(_compare_numa_nodes(managers, grants, record))


def find_home(managers: Managers, record: PodRecord, container: str) -> NodeMask:
    """Return the NUMA nodes to which a container was aligned; 0 if it never was."""
    affinity = record.affinities.get(container)
    if affinity is None or not affinity.preferred:
        return 0
    # `single-numa-node` stores no nodes if the machine has only one.
    home = affinity.nodes or 1 << managers.machine.numa_nodes[0]
    if managers.cpu is not None and managers.cpu.options.align_by_socket:
        home |= numa_nodes_of(managers.machine.topology, affine_cpus(managers.cpu, home)) or 0
    return home


def follow_affinities(managers: Managers, grants: Grants, record: PodRecord) -> Mapping[str, Affinity]:
    """Return the affinities of a pod that is not misaligned, after it was adopted or has changed its NUMA nodes."""
    affinities = dict(record.affinities)
    for unit in list_units(managers, grants, record.pod):
        is_single = unit.nodes.bit_count() == 1
        home = find_home(managers, record, unit.containers[0])
        has_moved = bool(home and unit.nodes & ~home)
        is_newly_aligned = not home and is_single and managers.topology.name.is_strict
        if has_moved or is_newly_aligned:
            affinities |= dict.fromkeys(unit.containers, Affinity(unit.nodes, is_single))
    return affinities


def _is_pod_level(grants: Grants, uid: str) -> bool:
    return uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries


def _label(container: str) -> str:
    return "the pod" if container == WHOLE_POD else f"container {container}"


def _compare_cpu_counts(grants: Grants, record: PodRecord, requests: ExclusiveRequests) -> Iterator[Difference]:
    """Only a resize leaves a pod with more than it requests, so nothing else can make the agent take CPUs away."""
    pod, cpu = record.pod, grants.cpu
    entries = cpu.entries.get(pod.uid, {})
    is_resized = Obligation.RESIZE in record.obligations
    is_pod_level = bool(requests.pod_cpus) or pod.uid in cpu.pod_entries
    counts = [(WHOLE_POD, len(cpu.held_by(pod.uid)), requests.pod_cpus)] if is_pod_level else []
    shared = set()
    for container in pod.containers:
        name = container.name
        is_init = container.kind is ContainerKind.INIT
        if is_init and not (is_resized or name in entries or name in record.first.cpus):
            continue  # it had finished when the pod was adopted
        held = len(entries[name]) if has_slice(cpu, pod, container) else 0
        counts.append((name, held, requests.cpus.get(name, 0)))
        if is_pod_level and not held and not is_init:
            shared.add(entries.get(name))
    for name, held, wanted in counts:
        if held < wanted or (is_resized and held > wanted):
            text = f"{_label(name)} has {format_count(held, 'exclusive CPU')} instead of {wanted}"
            reason = Reason.RESIZE_SHORT if is_resized else Reason.CPUS_MISSING
            yield Difference(reason, text, container=name, missing={"cpu": max(wanted - held, 0)})
    if is_resized and len(shared) > 1:
        yield Difference(Reason.RESIZE_SHORT, "a container has not joined the pod shared pool")


def _compare_memory_sizes(grants: Grants, record: PodRecord, requests: ExclusiveRequests) -> Iterator[Difference]:
    pod, memory = record.pod, grants.memory
    entries = memory.entries.get(pod.uid, {})
    is_resized = Obligation.RESIZE in record.obligations
    sizes = [(WHOLE_POD, sum_blocks(memory.pod_entries.get(pod.uid, ())), requests.pod_memory or {})]
    for container in pod.containers:
        wanted = requests.memory.get(container.name, {})
        held = sum_blocks(entries.get(container.name, ()))
        if container.kind is ContainerKind.INIT:
            if container.name not in entries or pod.uid in memory.pod_entries:
                continue
            held = Counter(wanted) - find_init_shortage(pod, entries, container.name, wanted)
        sizes.append((container.name, held, wanted))
    for name, held, wanted in sizes:
        for resource, size in wanted.items():
            if held[resource] < size or (is_resized and held[resource] > size):
                amount = print_bytes(held[resource])
                text = f"{_label(name)} has {amount} of pinned {resource} instead of {print_bytes(size)}"
                reason = Reason.RESIZE_SHORT if is_resized else Reason.MEMORY_SHORTENED
                yield Difference(reason, text, container=name, missing={resource: max(size - held[resource], 0)})


def _compare_numa_nodes(managers: Managers, grants: Grants, record: PodRecord) -> Iterator[Difference]:
    """`best-effort` accepts any NUMA nodes, but a pod that a reboot has misaligned gets another try."""
    if not managers.topology.name.is_strict and not (
        managers.aligned and Obligation.REALLOCATION in record.obligations
    ):
        return
    units = list_units(managers, grants, record.pod)
    pod_nodes = union_of(unit.nodes for unit in units)
    topology = managers.machine.topology
    for name, cpus in grants.cpu.entries.get(record.pod.uid, {}).items():
        if not cpus & topology.all:  # it gets its replacements where it was
            pod_nodes |= find_home(managers, record, name)
    for unit in units:
        home = find_home(managers, record, unit.containers[0])
        if not home or not unit.nodes & ~home:
            continue
        together = pod_nodes if managers.effective_scope is TopologyScope.POD else unit.nodes
        own = [container for container in record.pod.containers if container.name in unit.containers]
        has_devices = any("/" in name for container in own for name in container.resources.limits)
        if together.bit_count() > 1 or has_devices:
            remote = CPUSet.of(cpu for cpu in unit.cpus if not home >> topology.by_id[cpu].numa & 1)
            text = f"{unit.label} uses NUMA nodes {format_list(unit.nodes)} instead of {format_list(home)}"
            yield Difference(Reason.MISALIGNED, text, remote)


def _compare_cores(managers: Managers, grants: Grants, record: PodRecord) -> Iterator[Difference]:
    pod, machine = record.pod, managers.machine
    wanted = granted_preferences(pod)
    needs_whole_cores = wanted.needs_whole_cores or Obligation.WHOLE_CORES in record.obligations
    online = grants.cpu.held_by(pod.uid) & machine.topology.all
    if needs_whole_cores and (split := _find_split_cores(managers, grants, pod)):
        yield Difference(Reason.MISALIGNED, f"the pod has {format_cpus(split)} without the SMT siblings", split)
    elif wanted and online and not is_met(machine, pod, wanted, online):
        yield Difference(Reason.MISALIGNED, f"the pod's CPUs are no longer {wanted.describe()}")


def _find_split_cores(managers: Managers, grants: Grants, pod: Pod) -> CPUSet:
    topology = managers.machine.topology
    split = CPUSet()
    for unit in list_units(managers, grants, pod):
        foreign_siblings = topology.whole_cores_of(unit.cpus) - unit.cpus
        split |= unit.cpus & topology.whole_cores_of(foreign_siblings)
    return split

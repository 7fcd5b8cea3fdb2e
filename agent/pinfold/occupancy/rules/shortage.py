"""Finds the pods that have fewer exclusive CPUs or less pinned memory than they were granted, and what they lack.

The result follows from the saved marks and the allocations, so it is the same after a restart. A pod is not short if it is
only misaligned, has more than its size, or may use other NUMA nodes because of a neighbor's memory.

A pod whose allocation has its full size but needs a repair, such as one with CPUs that are now reserved, is not short either.

A pod that was unplaced before a resize has the resize's shortage until it is placed, even if the resize is reverted.

A shortage includes what is free but not yet allocated. `status` and `explain` name only the part that other pods must still
release.
"""

from collections import Counter
from collections.abc import Iterator

from pinfold.explain.rules.derivation import asked_amounts
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, union_of
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Grants, PodPhase, PodRecord, Shortfall, State, nodes_of
from pinfold.occupancy.rules.values import PodShortage
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.differences import WHOLE_POD, Reason, find_differences, find_home
from pinfold.policies.eligibility import has_slice
from pinfold.policies.managers import Managers
from pinfold.policies.marks import SIZE_REASONS
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.resize.feasibility import fits_alone
from pinfold.policies.resize.shortfall import required_numa_nodes
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope

UNPLACED = "Unplaced"
_MARKS = (*SIZE_REASONS, Reason.CPUS_OFFLINE, Reason.HARDWARE_GONE)
REASONS = (*map(str, _MARKS), UNPLACED)
_CPU = "cpu"

type _Lacks = dict[str, Counter[str]]  # container name or WHOLE_POD -> resource -> CPUs or bytes


def find_shortages(managers: Managers, state: State) -> dict[str, PodShortage]:
    """Return the shortage of each pod that has one, by UID."""
    found = {}
    for uid, record in state.pods.items():
        if (record.unplaced is None and record.degraded is None) or record.phase is PodPhase.TERMINAL:
            continue
        if shortage := _find_shortage(managers, state.grants, record):
            found[uid] = shortage
    return found


def _find_shortage(managers: Managers, grants: Grants, record: PodRecord) -> PodShortage | None:
    missing = Counter[tuple[str, NodeMask]]()
    if record.unplaced is not None:
        reason = _name_unplaced_pod(managers, grants, record)
        device_nodes = union_of(affinity.nodes or 0 for affinity in record.affinities.values())
        for resource, amount in asked_amounts(managers, record.pod).items():
            missing[resource, device_nodes if managers.topology.name.is_strict else 0] = amount
    elif (reason := record.degraded_reason) in _MARKS:
        for part, resource, amount in _list_missing_amounts(managers, grants, record):
            missing[resource, _find_numa_nodes(managers, grants, record, part, resource, amount)] += amount
    shortfalls = tuple(
        Shortfall(resource, 1000 * amount if resource == _CPU else amount, nodes)
        for (resource, nodes), amount in sorted(missing.items())
        if amount
    )
    return PodShortage(reason, shortfalls) if shortfalls else None


def _name_unplaced_pod(managers: Managers, grants: Grants, record: PodRecord) -> str:
    """A resize has the same reasons whether or not the pod had an allocation before."""
    if not record.was_resized:
        return UNPLACED
    return str(Reason.RESIZE_SHORT if fits_alone(managers, grants, record, record.pod) else Reason.PINS_KEPT)


def _list_missing_amounts(managers: Managers, grants: Grants, record: PodRecord) -> Iterator[tuple[str, str, int]]:
    """Yield the container or WHOLE_POD, the resource and the amount, so that no CPU or byte is counted twice."""
    lacks = _compare_sizes(managers, grants, record)
    lasting = {each.name: lacks[each.name] for each in record.pod.containers if each.kind is not ContainerKind.INIT}
    of_lasting = sum(lasting.values(), Counter[str]())
    # An init container reuses what the others get, and a pod-level allocation includes it.
    total = of_lasting.copy()
    for amounts in lacks.values():
        total |= amounts
    uid = record.pod.uid
    is_pod_level = uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries
    if is_pod_level or managers.effective_scope is TopologyScope.POD:
        parts = {WHOLE_POD: total}
    else:
        parts = {**lasting, WHOLE_POD: total - of_lasting}
    for part, amounts in parts.items():
        for resource, amount in (+amounts).items():
            yield part, resource, amount


def _compare_sizes(managers: Managers, grants: Grants, record: PodRecord) -> _Lacks:
    """Return what the pod-level allocation and each container lack. An offline CPU is missing."""
    pod, online = record.pod, managers.machine.topology.all
    lacks: _Lacks = {name: Counter() for name in (WHOLE_POD, *(each.name for each in pod.containers))}
    for difference in find_differences(managers, grants, record):
        lacks[difference.container].update(difference.missing)
    if pod.uid in grants.cpu.pod_entries:
        lacks[WHOLE_POD][_CPU] += len(grants.cpu.pod_entries[pod.uid] - online)
    for container in pod.containers:
        if has_slice(grants.cpu, pod, container):
            lacks[container.name][_CPU] += len(grants.cpu.entries[pod.uid][container.name] - online)
    return lacks


def _find_numa_nodes(
    managers: Managers, grants: Grants, record: PodRecord, part: str, resource: str, amount: int
) -> NodeMask:
    """Return the NUMA nodes on which the topology policy requires the missing amount; 0 if any will do."""
    if not managers.aligned or not managers.topology.name.is_strict:
        return 0
    uid, topology = record.pod.uid, managers.machine.topology
    if part == WHOLE_POD:
        cpus, blocks = grants.cpu.held_by(uid), charged_blocks(grants.memory, uid)
    else:
        cpus = grants.cpu.entries.get(uid, {}).get(part, CPUSet())
        blocks = grants.memory.entries.get(uid, {}).get(part, ())
    cpus &= topology.all
    own = (numa_nodes_of(topology, cpus) or 0) | (nodes_of(blocks) & managers.machine.numa_mask)
    own = own or find_home(managers, record, part)
    if not own or managers.topology.name is TopologyPolicyName.SINGLE_NUMA_NODE:
        return own
    # With `restricted`, a size that exceeds these nodes needs further ones.
    if resource == _CPU:
        return required_numa_nodes(managers, grants.cpu.default, own, len(cpus) + amount) or own
    size = amount + sum(block.size for block in blocks if block.type == resource)
    tables = (
        grants.memory.machine[node].memory.get(resource) for node in node_ids(own) if node in grants.memory.machine
    )
    return own if size <= sum(table.allocatable for table in tables if table is not None) else 0

"""Derives each container's CPUs, isolation level, memory nodes and CFS quota from the allocations (KEP-2625, KEP-5526)."""

from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.isolation import Isolation
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import Blocks, Grants, nodes_of
from pinfold.policies.allocation.shared_cpus import SpecialCPUs, find_shared_cpus
from pinfold.policies.eligibility import has_slice
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_limits import LimitExcess, find_limit_excess


@dataclass(frozen=True, slots=True)
class Placement:
    """The CPUs, memory and isolation level that one container runs with."""

    container: str
    assigned: CPUSet | None  # the container's CPU allocation in the state; None if it runs in the node's shared pool
    cpus: CPUSet  # its allocation, or else the CPUs that it shares
    isolation: Isolation
    quota_disabled: bool  # no CFS quota, because its CPUs are exclusive
    memory: Blocks
    mems: NodeMask | None  # NUMA nodes for cpuset.mems; None: not set


def placements(
    grants: Grants, pod: Pod, gates: FeatureGates, special: SpecialCPUs | None = None
) -> tuple[Placement, ...]:
    """Return the CPUs, memory and isolation level of each container, in spec order with init containers first.

    In a pod-level allocation, only containers with exclusive CPUs are isolated from the others. Containers in the pod
    shared pool keep their CFS quota, as KEP-5526 specifies.

    special: needed only for the `cpus` of containers without an allocation.
    """
    entries = grants.cpu.entries.get(pod.uid, {})
    memory = grants.memory.entries.get(pod.uid, {})
    special = special or SpecialCPUs()
    result = []
    shared: dict[bool, CPUSet] = {}  # differs only for the containers that start after the last init container
    last_init = max((at for at, each in enumerate(pod.containers) if each.kind is ContainerKind.INIT), default=-1)
    for position, container in enumerate(pod.containers):
        assigned, starts_last = entries.get(container.name), position > last_init
        if not assigned and starts_last not in shared:
            shared[starts_last] = find_shared_cpus(grants.cpu, pod.uid, container.name, pod, special)
        isolation = Isolation.HOST
        if assigned is not None:
            isolation = Isolation.CONTAINER if has_slice(grants.cpu, pod, container) else Isolation.POD
        blocks = memory.get(container.name, ())
        result.append(
            Placement(
                container.name,
                assigned,
                assigned or shared[starts_last],
                isolation,
                isolation is Isolation.CONTAINER and gates.disable_cpu_quota_with_exclusive_cpus,
                blocks,
                nodes_of(blocks) or None,
            )
        )
    return tuple(result)


def find_allocated_limit_excess(managers: Managers, grants: Grants, pod: Pod) -> LimitExcess | None:
    """Return how a pod with these allocations can exceed its pod-level CPU limit; None if it cannot."""
    if pod.resources is None or pod.uid in grants.cpu.pod_entries or not managers.removes_pod_quotas:
        return None
    return find_limit_excess(pod, grants.cpu.entries.get(pod.uid, {}))


def with_shared_pool(managers: Managers, grants: Grants) -> Grants:
    """Return the allocations with the shared pool filled in for display.

    With cpuManagerPolicy none, the state may record no shared pool. In that case, all unallocated CPUs are shown as shared.
    """
    if managers.cpu is not None or grants.cpu.default:
        return grants
    return replace(grants, cpu=replace(grants.cpu, default=managers.machine.topology.all - grants.cpu.held))

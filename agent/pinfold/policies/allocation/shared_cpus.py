"""The CPUs that a container uses apart from its own. The cgroups, `status` and `explain` all take them from here.

A pod's init container has 12 exclusive CPUs, and its app container requests 12500m. The pod keeps those 12, because the init
container may run again. The scheduler counts only the larger request, so the shared pool alone can be too small for the app
container. That container therefore runs on the shared pool and on the 12 CPUs.

Its CFS quota still applies. Earlier sidecars, other init containers, debug containers and other pods do not get those CPUs, and
isolated CPUs are never shared.
"""

from dataclasses import dataclass, field
from typing import Self

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import CPUState
from pinfold.policies.eligibility import has_slice
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import usable_threads
from pinfold.policies.pods.partitions import Partitions, is_partitioned


@dataclass(frozen=True, slots=True)
class SpecialCPUs:
    """The CPUs of a node that are not shared in the usual way."""

    reserved: CPUSet = field(default_factory=CPUSet)  # OpenShift's platform pods run there
    isolated: CPUSet = field(default_factory=CPUSet)  # by `isolcpus=`; shared threads could get stuck there
    partitions: Partitions = None  # those whose pods are platform pods

    @classmethod
    def of(cls, managers: Managers) -> Self:
        reserved = managers.config.reserved_cpus if managers.cpu is None else managers.cpu.reserved
        return cls(reserved, managers.machine.isolated, managers.config.partitions)


def find_container_cpus(managers: Managers, cpu_state: CPUState, pod: Pod, name: str) -> CPUSet:
    """Return the online CPUs on which the allocations let a container run."""
    topology = managers.machine.topology
    cpus = cpu_state.entries.get(pod.uid, {}).get(name)
    if cpus:
        cpus = usable_threads(topology, pod, name, cpus)
    else:
        cpus = find_shared_cpus(cpu_state, pod.uid, name, pod, SpecialCPUs.of(managers))
    return cpus & topology.all or cpu_state.default or topology.all


def find_shared_cpus(cpu_state: CPUState, uid: str, name: str, pod: Pod | None, special: SpecialCPUs) -> CPUSet:
    """Return the CPUs of a container without an allocation. `pod` is None if it has no record."""
    if uid in cpu_state.pod_entries and (pod_pool := _find_pod_shared_pool(cpu_state, uid, pod)):
        return pod_pool
    if pod is None:
        return cpu_state.default
    if special.reserved and is_partitioned(pod, special.partitions):
        return special.reserved
    return find_pool_with_init_cpus(cpu_state, pod, name, special)


def find_pool_with_init_cpus(cpu_state: CPUState, pod: Pod, name: str, special: SpecialCPUs) -> CPUSet:
    """Return the node's shared pool, with the CPUs that only the pod's finished init containers hold.

    A container gets those only if it starts after the last init container. A debug container can start at any time.
    """
    entries = cpu_state.entries.get(pod.uid)
    if not entries or pod.uid in cpu_state.pod_entries:
        return cpu_state.default
    of_init = of_others = CPUSet()
    starts_last = False
    for container in pod.containers:
        cpus = entries.get(container.name, CPUSet())
        if container.kind is ContainerKind.INIT:
            of_init |= cpus
            starts_last = False
        else:
            of_others |= cpus
            starts_last |= container.name == name
    idle = of_init - of_others - special.isolated
    return cpu_state.default | idle if starts_last else cpu_state.default


def _find_pod_shared_pool(cpu_state: CPUState, uid: str, pod: Pod | None) -> CPUSet:
    """Return the CPUs of the pod shared pool, on which containers without an allocation (such as debug containers) run.

    If all of the pod's CPUs are exclusive to other containers, fall back to the whole pod-level allocation.
    """
    pod_cpus, entries = cpu_state.pod_entries[uid], cpu_state.entries.get(uid, {})
    if pod is None or not pod_cpus:
        return (pod_cpus - union(entries.values())) or pod_cpus
    slices = [each for each in pod.containers if has_slice(cpu_state, pod, each)]
    lasting = pod_cpus - union(entries[each.name] for each in slices if each.kind is not ContainerKind.INIT)
    return (lasting - union(entries[each.name] for each in slices)) or lasting or pod_cpus

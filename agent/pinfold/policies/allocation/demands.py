"""Shares the CPUs beside a pod's devices among its containers, whatever their order in the spec.

A container without devices, or one that is larger than its devices' NUMA nodes, must not take what another needs beside its GPUs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.devices import PodDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.policies.allocation.locality import find_division
from pinfold.policies.cpumanager.division import Division, grow_like, grow_slice, with_any_threads
from pinfold.policies.cpumanager.node_choice import Anchors
from pinfold.policies.cpumanager.static import CPUManager
from pinfold.policies.managers import Managers

POD_SHARED_POOL = ""  # in place of a container's name


@dataclass(frozen=True, slots=True)
class Demand:
    """The CPUs that a container with devices, or a pod shared pool, is to have."""

    division: Division
    total: int


def count_slices(pod: Pod, requests: Mapping[str, int], total: int) -> dict[str, int]:
    """Return the sizes of the slices of app containers and sidecars, and of the pod shared pool. They add up to `total`."""
    sizes = {}
    for container in pod.containers:
        if container.kind is not ContainerKind.INIT and container.name in requests:
            sizes[container.name] = requests[container.name]
    return sizes | {POD_SHARED_POOL: max(total - sum(sizes.values()), 0)}


def find_demands(
    managers: Managers, devices: PodDevices | None, pod: Pod, sizes: Mapping[str, int]
) -> dict[str, Demand]:
    """Return the demands of those in `sizes` that have devices of their own. GPUs on the fewest NUMA nodes come first."""
    if devices is None or not devices.containers:
        return {}
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    demands = {}
    for name, total in sizes.items():
        own = {}
        for user in lasting:
            if user == name or (name == POD_SHARED_POOL and user not in sizes):
                own[user] = devices.containers.get(user, {})
        if division := find_division(managers, PodDevices(own), ""):
            demands[name] = Demand(division, total)
    return dict(sorted(demands.items(), key=lambda item: (not item[1].division.gpus, len(item[1].division.gpus))))


def within_pod(demands: Mapping[str, Demand], pod: Anchors) -> dict[str, Demand]:
    """Return the demands of a pod's slices, which its memory and its NUMA nodes draw too."""
    found = {}
    for name, demand in demands.items():
        own = demand.division.anchors
        anchors = replace(own, memory=pod.memory, memory_groups=pod.memory_groups, pod=pod.pod)
        found[name] = Demand(replace(demand.division, anchors=anchors), demand.total)
    return found


def serve_demands(
    manager: CPUManager, demands: Mapping[str, Demand], free: CPUSet, held: Mapping[str, CPUSet]
) -> dict[str, CPUSet]:
    """Return the cpusets of the demands, grown as far as `free` allows. Two of them can share a core.

    All first get a core beside each GPU, and then what else fits beside their GPUs. Those with other devices come next, and
    only then the rest of those with GPUs.
    """
    free = (free & manager.topology.all) - manager.reserved - union(held.values())
    cpusets = {name: held.get(name, CPUSet()) for name in demands}

    def add(name: str, region: CPUSet, most: int) -> None:
        own = cpusets[name]
        room = (free & region) - union(cpusets.values())
        count = min(demands[name].total - len(own), len(room), most)
        if count > 0:
            cpusets[name] = grow_slice(manager, demands[name].division, room, own, len(own) + count) or own

    for name, demand in demands.items():
        bare = [region for region in demand.division.gpus if region & free and not region & cpusets[name]]
        add(name, union(bare), len(bare) * manager.topology.cpus_per_core)
    for name, demand in demands.items():
        add(name, union(demand.division.gpus) or free, demand.total)
    for name, demand in demands.items():
        add(name, free, demand.total)
    # Taking turns has scattered the cpusets over the caches, so only their sizes on each NUMA node are kept.
    for name, model in cpusets.items():
        cpusets[name] = grow_like(with_any_threads(manager), model, [free], held.get(name, CPUSet()), len(model))
        free -= cpusets[name]
    return cpusets


def find_cpus_of_others(
    manager: CPUManager, demands: Mapping[str, Demand], free: CPUSet, held: Mapping[str, CPUSet], name: str, count: int
) -> CPUSet:
    """Return the free CPUs that a container, which takes `count` more, must leave to the others that have devices."""
    if not demands.keys() - {name}:
        return CPUSet()
    free = manager.usable(free - manager.reserved)
    needed = CPUSet()
    for other, cpus in serve_demands(manager, demands, free, held).items():
        if other != name:
            needed |= cpus & free
    for node in map(CPUSet, manager.topology.numa_masks.values()):
        if len((free & node) - needed) >= count:  # any choice leaves enough, so the kubelet's stands
            needed -= node
    return needed


def choose_slices(
    managers: Managers,
    devices: PodDevices | None,
    pod: Pod,
    sizes: Mapping[str, int],
    free: CPUSet,
    held: Mapping[str, CPUSet],
) -> dict[str, CPUSet]:
    """Grow the slices of a pod with devices to the sizes from `count_slices`, within its CPUs; {} for any other pod."""
    manager, whole = managers.cpu, find_division(managers, devices, "")
    if manager is None or whole is None:
        return {}
    slices = serve_demands(manager, find_demands(managers, devices, pod, sizes), free, held)
    for name, total in sizes.items():
        if name not in slices:
            slices |= serve_demands(manager, {name: Demand(whole, total)}, free, {**held, **slices})
    return slices

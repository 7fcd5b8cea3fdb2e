"""The containers that have GPUs and run in the shared pool. They are never confined, but pinned pods leave them room.

A Burstable pod requests 10 CPUs, and has a GPU on NUMA node 1. Admissions, resizes and repairs of the kubelet's pinned pods
leave 10 CPUs of node 1 in the shared pool, if they have an equally good choice. While no CPU is left there, the Burstable pod
is misaligned. A pod's pinned containers leave the same room for its own unpinned ones, except in scope `pod`, which aligns
them with all its GPUs.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from math import ceil

from pinfold.model.accelerators import is_accelerator, select_accelerators
from pinfold.model.cpuset import CPUSet, node_ids, union, union_of
from pinfold.model.device_counts import CountedDevices, count_by_nodes, select_devices
from pinfold.model.devices import DeviceNodes, PodDevices, UnpinnedCPUs
from pinfold.model.pod import CPU, Container, ContainerKind, Pod
from pinfold.model.state import Grants
from pinfold.policies.allocation.locality import find_division, without_devices
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, take_cpus
from pinfold.policies.cpumanager.division import Division
from pinfold.policies.cpumanager.static import CPUManager, affine_cpus, cpus_of_numa_nodes
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.policies.topologymanager.devices import describe_devices
from pinfold.policies.topologymanager.hints import Hint


def count_unpinned_cpus(grants: Grants, pod: Pod, devices: Mapping[str, DeviceNodes]) -> dict[int, int]:
    """Divide the CPU requests of a pod's unpinned containers like their GPUs. Each NUMA node's part is at least one CPU."""
    return _divide_requests(pod, _list_unpinned_containers(grants, pod), devices)


def with_own_containers(
    managers: Managers, pod: Pod, devices: Mapping[str, DeviceNodes], by_pod: UnpinnedCPUs
) -> UnpinnedCPUs:
    """Count the containers of a pod that will still be unpinned after its admission, resize or repair."""
    requests = exclusive_requests_in_scope(managers, pod)
    unpinned = []
    for container in pod.containers:
        is_pinned = requests.pod_cpus or container.name in requests.cpus
        if container.kind is not ContainerKind.INIT and not is_pinned:
            unpinned.append(container)
    return {**by_pod, pod.uid: _divide_requests(pod, unpinned, devices)}


def _divide_requests(pod: Pod, containers: Iterable[Container], devices: Mapping[str, DeviceNodes]) -> dict[int, int]:
    counts = Counter[int]()
    for container in containers:
        gpus = select_devices(select_accelerators(devices.get(container.name, {})), -1)
        request = container.resources.requests.get(CPU)
        if request is None and pod.resources is not None:
            request = pod.resources.requests.get(CPU)
        cpus = 1 if request is None else max(request.value(), 1)
        for mask, number in gpus.counts.items():
            for node in node_ids(mask):
                counts[node] += ceil(cpus * number / (len(gpus) * mask.bit_count()))
    return dict(counts)


def sum_unpinned_cpus(by_pod: UnpinnedCPUs) -> dict[int, int]:
    """Return the CPUs of all pods by NUMA node."""
    total = Counter[int]()
    for counts in by_pod.values():
        total.update(counts)
    return dict(total)


def leave_room(
    managers: Managers,
    devices: PodDevices | None,
    container: str,
    pool: CPUSet,
    affinity: Hint | None,
    choose: Callable[[CPUSet], CPUSet],
    division: Division | None = None,
) -> CPUSet:
    """Return the usual cpuset of a container, or of the pod (""), or an equally good one that leaves unpinned pods more.

    pool: the CPUs that are in the shared pool afterwards, unless they are chosen.
    choose: returns the cpuset, given the CPUs to avoid. Its errors are raised only for the usual one.
    division: the one that `choose` follows, if it has more than the devices.
    """
    usual = choose(CPUSet())
    manager = managers.cpu
    if manager is None or devices is None or not devices.unpinned or not managers.follows_devices:
        return usual
    pool -= manager.reserved | manager.isolated
    division = division or find_division(managers, devices, container) or without_devices(managers.machine)
    needs = {}
    for node, count in devices.unpinned.items():
        local = pool & cpus_of_numa_nodes(manager, 1 << node)
        if local and not local & union(division.gpus):
            needs[local] = min(count, len(local))

    def count_lacking(cpus: CPUSet) -> int:
        return sum(max(count - len(local - cpus), 0) for local, count in needs.items())

    if not count_lacking(usual):
        return usual
    spared = CPUSet()
    for local, count in needs.items():
        unused = take_cpus(manager.topology, local - usual, min(count, len(local - usual)), manager.pick)
        spared |= unused | take_cpus(manager.topology, local & usual, count - len(unused), manager.pick)
    # Packing begins with the fullest NUMA node, so sparing only a part of one can add a node.
    for avoided in (manager.topology.whole_cores_of(spared), union(needs)):
        with suppress(NotEnoughCPUs, SMTAlignmentError):
            other = choose(avoided)
            if count_lacking(other) < count_lacking(usual) and _is_as_good(manager, division, affinity, other, usual):
                return other
    return usual


def _is_as_good(manager: CPUManager, division: Division, affinity: Hint | None, other: CPUSet, usual: CPUSet) -> bool:
    regions = [manager.topology.all, *division.gpus, *division.others]
    memory = division.anchors.memory, union_of(division.anchors.memory_groups)
    regions += [cpus_of_numa_nodes(manager, nodes) for nodes in memory]
    has_devices = bool(division.gpus or division.others)
    if affinity is not None and affinity.affinity and (affinity.preferred or not has_devices):
        regions.append(affine_cpus(manager, affinity.affinity))
    if any(len(other & region) != len(usual & region) for region in regions):
        return False
    for masks in (manager.topology.numa_masks.values(), manager.topology.socket_masks.values()):
        if sum(bool(mask & other.mask) for mask in masks) > sum(bool(mask & usual.mask) for mask in masks):
            return False
    return True


def describe_stranded_gpus(
    managers: Managers, grants: Grants, pod: Pod, devices: Mapping[str, DeviceNodes]
) -> Iterator[str]:
    """Describe the GPUs of unpinned containers beside which pinned pods have taken the whole shared pool."""
    if (manager := managers.cpu) is None:
        return
    for container in _list_unpinned_containers(grants, pod):
        for resource, masks in sorted(devices.get(container.name, {}).items()):
            stranded = {}
            for mask, number in count_by_nodes(masks).items():
                local = cpus_of_numa_nodes(manager, mask) & manager.managed
                if local & grants.cpu.default:
                    continue
                # `fit` knows the shared pool, but not who has the other ordinary CPUs.
                if local - manager.reserved - manager.isolated or local & grants.cpu.held:
                    stranded[mask] = number
            if stranded and is_accelerator(resource):
                yield (
                    f"container {container.name} has {describe_devices(resource, CountedDevices(stranded))}, "
                    "where the shared pool has no CPU left (shrink or move a pinned pod there)"
                )


def _list_unpinned_containers(grants: Grants, pod: Pod) -> Iterator[Container]:
    if pod.uid in grants.cpu.pod_entries:
        return
    for container in pod.containers:
        if container.kind is not ContainerKind.INIT and container.name not in grants.cpu.entries.get(pod.uid, {}):
            yield container

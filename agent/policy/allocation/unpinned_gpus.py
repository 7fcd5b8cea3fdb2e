"""The containers that have GPUs and run in the shared pool. They are never confined, but pinned pods leave them room."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from math import ceil

from agent.model.accelerators import is_accelerator, select_accelerators
from agent.model.cpuset import node_ids
from agent.model.device_counts import CountedDevices, count_by_nodes, select_devices
from agent.model.pod import CPU, Container, ContainerKind, Pod
from agent.model.podresources import DeviceNodes, UnpinnedCPUs
from agent.model.state import Grants
from agent.policy.cpumanager.static import cpus_of_numa_nodes
from agent.policy.managers import Managers
from agent.policy.topologymanager.devices import describe_devices


def count_unpinned_cpus(grants: Grants, pod: Pod, devices: Mapping[str, DeviceNodes]) -> dict[int, int]:
    """Divide the CPU requests of a pod's unpinned containers like their GPUs. Each NUMA node's part is at least one CPU."""
    counts = Counter[int]()
    for container in _list_unpinned_containers(grants, pod):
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
                if not local & grants.cpu.default and local & grants.cpu.held:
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

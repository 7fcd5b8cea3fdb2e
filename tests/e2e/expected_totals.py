"""What the API server's pods imply for the agents, the scheduler and the queues. It uses none of pinfold's decisions.

The pods have one container. Which CPUs a pod gets is the agent's choice, so these functions check that the choice is valid,
and that every other interface agrees with it. Each raises AssertionError at the first difference.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.occupancy import SHORTAGE_ANNOTATION
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.quantity import Quantity
from tests.e2e.numa_node import DEVICES_PER_NUMA_NODE, GPU, NUMA_CPUS, RESERVED

PLACEMENT = "kai.scheduler/numa-placement-observed"
MEMORY_GROUPS = "kai.scheduler/numa-memory-groups-observed"
MEMORY_BYTES = 64 << 20  # of each pod
CORES = 16  # CPUs n and n + 16 are one core
ASSIGNABLE = [each - CPUSet.parse(RESERVED) for each in NUMA_CPUS]


def siblings(cpus: CPUSet) -> CPUSet:
    return CPUSet.of((cpu + CORES) % (2 * CORES) for cpu in cpus)


def number(quantity: str) -> Fraction:
    return Fraction(Quantity.parse(quantity).number)


class APIPod:
    """The facts of a Pod object."""

    def __init__(self, found: Mapping[str, Any]) -> None:
        metadata, spec, status = found["metadata"], found["spec"], found["status"]
        self.name, self.version, self.annotations = (
            metadata["name"],
            metadata["resourceVersion"],
            metadata["annotations"],
        )
        self.node, self.priority, self.phase = spec.get("nodeName", ""), spec["priority"], status["phase"]
        self.message = status.get("message", "")
        self.nominated = status.get("nominatedNodeName", "")
        self.queue = self.annotations["pod-group-name"]  # each group is named after its queue
        self.preferences = self.annotations.get(CPU_PREFERENCES, "")
        self.has_whole_cores = "core" in self.preferences
        self.is_guaranteed = status["qosClass"] == "Guaranteed"
        requests = spec["containers"][0]["resources"]["requests"]
        self.names_claim = "claims" in spec["containers"][0]["resources"]
        self.gpus, self.desired = int(requests.get(GPU, 0)), number(requests["cpu"])
        (container,) = status.get("containerStatuses", [{}])
        self.allocated = number(container.get("allocatedResources", requests)["cpu"])
        actual = number(container.get("resources", {}).get("requests", requests)["cpu"])
        conditions = {each["type"]: each for each in status.get("conditions", ())}
        is_deferred = conditions.get("PodResizePending", {}).get("reason") == "Deferred"
        self.is_settled = "deletionTimestamp" not in metadata and (
            self.phase == "Failed"
            or (
                self.phase == "Running" and actual == self.allocated and is_deferred != (self.desired == self.allocated)
            )
            or (not self.node and "PodScheduled" in conditions)
        )
        self.effective = max(self.desired, self.allocated)
        self.exclusive = int(self.allocated) if self.is_guaranteed and self.allocated.denominator == 1 else 0


@dataclass
class Worker:
    """What a worker's programs say. All but `status` and `topology` are keyed by pod name."""

    name: str
    pods: Mapping[str, APIPod]  # those that run on it
    status: Mapping[str, Any]
    served: Mapping[str, Any]  # the agent's PodResources API
    kubelet: Mapping[str, Any]  # the kubelet's
    topology: Mapping[str, Any]

    def __post_init__(self) -> None:
        self.entries = {each["name"]: each for each in self.status["pods"] if each["namespace"] == "default"}
        self.entries = {name: each for name, each in self.entries.items() if each["phase"] != "terminal"}
        self.unplaced = {name for name, each in self.entries.items() if each["unplaced"]}

    def cpus(self, name: str) -> CPUSet:
        (container,) = self.entries[name]["containers"]
        return CPUSet() if container["isolation"] == "host" else CPUSet.parse(container["cpus"])

    def gpu_nodes(self, name: str) -> list[int]:
        (container,) = self.kubelet[name].containers
        own = (each for each in container.devices if each.resource_name == GPU)
        return [each.topology.nodes[0].ID for each in own for _ in each.device_ids]

    def free_cpus(self, node: int, *, in_whole_cores: bool = False) -> int:
        free = ASSIGNABLE[node] - union(map(self.cpus, self.pods))
        return len(free & siblings(free) if in_whole_cores else free)

    def free_gpus(self, node: int) -> int:
        return DEVICES_PER_NUMA_NODE[GPU] - sum(self.gpu_nodes(name).count(node) for name in self.pods)

    def awaited_cpus(self, node: int) -> int:
        """Return the CPUs of a NUMA node that resizes wait for."""
        here = (each for each in self.pods.values() if self.cpus(each.name) & NUMA_CPUS[node])
        return sum(max(int(each.effective) - len(self.cpus(each.name)), 0) for each in here)

    def has_room(self, node: int, pod: APIPod) -> bool:
        awaited = self.awaited_cpus(node) * (1 + pod.has_whole_cores)  # each may spoil a core
        return max(self.free_cpus(node, in_whole_cores=pod.has_whole_cores) - awaited, 0) >= pod.exclusive


def check_status(worker: Worker) -> None:
    """Each pod has its own CPUs beside its GPUs, as many as the kubelet has granted, unless they are not free."""
    assert worker.entries.keys() == worker.pods.keys() <= worker.kubelet.keys()
    assert worker.status["problems"] == []
    taken = CPUSet.parse(RESERVED)
    for name, pod in worker.pods.items():
        cpus, entry, gpus = worker.cpus(name), worker.entries[name], worker.gpu_nodes(name)
        assert not cpus & taken, name
        taken |= cpus
        assert len(gpus) == pod.gpus, name
        if entry["unplaced"]:
            assert not cpus, name
            assert not any(worker.has_room(node, pod) for node in gpus or range(len(NUMA_CPUS))), entry
            continue
        nodes = {*gpus, *(node for node, own in enumerate(NUMA_CPUS) if cpus & own)}
        assert len(nodes) == (1 if pod.exclusive or gpus else 0), entry
        assert entry.get("cpuPreferences", "") == pod.preferences, entry
        assert not pod.has_whole_cores or cpus == siblings(cpus), entry
        idle = CPUSet.of(cpu for cpu in cpus if cpu >= CORES and "one-thread" in pod.preferences)
        assert entry["containers"][0].get("idleCpus", "") == str(idle), entry
        if entry["degraded"]:
            assert worker.free_cpus(min(nodes), in_whole_cores=pod.has_whole_cores) < pod.exclusive - len(cpus), entry
        else:
            assert len(cpus) == pod.exclusive, entry


def check_claims(worker: Worker, claimed: Mapping[str, Sequence[int]]) -> None:
    """The status shows each pod's claimed devices, and calls it misaligned exactly if it is allocated elsewhere.

    An unpinned pod is also misaligned if pinned pods have every CPU beside one of its GPUs.

    claimed: the NUMA nodes of the claimed devices, by pod.
    """
    exclusive = CPUSet.of(cpu for name in worker.entries for cpu in worker.cpus(name))
    for name, entry in worker.entries.items():
        assert [device["numa"] for device in entry.get("claimedDevices", ())] == claimed.get(name, []), entry
        nodes = {node for node, own in enumerate(NUMA_CPUS) if worker.cpus(name) & own}
        nodes.update(node for block in entry["containers"][0]["memory"] for node in block["numa"])
        is_elsewhere = name in claimed and not nodes <= set(claimed[name])
        is_unpinned = not worker.cpus(name) and not entry["unplaced"]
        gpus = {*claimed.get(name, ()), *worker.gpu_nodes(name)}
        is_stranded = is_unpinned and any(NUMA_CPUS[node] <= exclusive for node in gpus)
        assert bool(entry["misaligned"]) == (is_elsewhere or is_stranded), entry


def check_podresources_and_annotations(worker: Worker) -> None:
    assert {name for name, each in worker.served.items() if each.namespace == "default"} == worker.pods.keys()
    for name, pod in worker.pods.items():
        (container,), cpus = worker.served[name].containers, worker.cpus(name)
        assert CPUSet.of(container.cpu_ids) == cpus, name
        assert _device_ids(container) == _device_ids(worker.kubelet[name].containers[0]), name
        has_memory = pod.is_guaranteed and name not in worker.unplaced
        assert [each.size for each in container.memory] == [MEMORY_BYTES] * has_memory, name
        memory_nodes = [node.ID for each in container.memory for node in each.topology.nodes]
        assert not cpus or cpus <= NUMA_CPUS[memory_nodes[0]], name

        held = Counter((node, GPU) for node in worker.gpu_nodes(name))
        held.update({(node, "cpu"): len(cpus & own) for node, own in enumerate(NUMA_CPUS)})
        held.update({(node, "memory"): MEMORY_BYTES for node in memory_nodes})
        assert _decode_placement(pod) == +held, name
        groups = [{"memoryNodes": [f"node-{node}"], "amount": {"memory": "64Mi"}} for node in memory_nodes]
        assert json.loads(pod.annotations.get(MEMORY_GROUPS, "null")) == (groups if pod.is_guaranteed else None), name
        assert ("pinfold.dev/not-pinned" in pod.annotations) == (name in worker.unplaced), name
        if name not in worker.unplaced:
            reason = worker.entries[name]["degradedReason"] if len(cpus) < pod.exclusive else None
            assert pod.annotations.get(SHORTAGE_ANNOTATION) == reason, name


def check_topology_object(worker: Worker) -> None:
    """Allocatable minus the annotations is free, and all of that is available unless a resize waits for it."""
    held = sum(map(_decode_placement, worker.pods.values()), Counter())
    for node, zone in enumerate(worker.topology["zones"]):
        amounts = {each["name"]: each for each in zone["resources"]}
        free = {name: number(each["allocatable"]) - held[node, name] for name, each in amounts.items()}
        assert (free["cpu"], free[GPU]) == (worker.free_cpus(node), worker.free_gpus(node))
        for name, each in amounts.items():
            reserved = worker.awaited_cpus(node) if name == "cpu" else 0
            assert free[name] - reserved <= number(each["available"]) <= free[name], (node, name)


def check_pending_pod(pod: APIPod, workers: Sequence[Worker], pending: Sequence[APIPod]) -> None:
    """The pod fits no worker. One with an unplaced pod or a deferred resize may keep its room for them.

    kube-scheduler counts the pending pods that are nominated for a worker as running there, unless their priority is lower.
    """
    for worker in workers:
        if worker.unplaced or any(each.desired > each.allocated for each in worker.pods.values()):
            continue
        rivals = [other for other in pending if other is not pod and other.priority >= pod.priority]
        counted = [pod, *worker.pods.values(), *(other for other in rivals if other.nominated == worker.name)]
        has_cpus = sum(other.effective for other in counted) <= sum(map(len, ASSIGNABLE))
        has_gpus = sum(other.gpus for other in counted) <= DEVICES_PER_NUMA_NODE[GPU] * len(NUMA_CPUS)
        if has_cpus and has_gpus:
            for node in range(len(NUMA_CPUS)):
                fits = worker.has_room(node, pod) and worker.free_gpus(node) >= pod.gpus
                assert not fits, f"{pod.name} is pending, but fits NUMA node {node} of {worker.name}"


def queue_totals(pods: Sequence[APIPod], queue: str) -> dict[tuple[str, str], Fraction]:
    """Return what the queue's pods are allocated and request, by metric and resource."""
    own = [each for each in pods if each.queue == queue and each.phase != "Failed"]
    totals = {("reserved", "cpu"): Fraction(0)}
    for metric, counted in (("allocated", [each for each in own if each.node]), ("requested", own)):
        totals[metric, "cpu"] = sum(each.effective for each in counted)
        totals[metric, "memory"] = len(counted) * MEMORY_BYTES
    return totals


def _device_ids(container: Any) -> set[tuple[str, str]]:
    return {
        (each.resource_name, name)
        for each in container.devices
        for name in each.device_ids
        if each.resource_name == GPU
    }


def _decode_placement(pod: APIPod) -> Counter[tuple[int, str]]:
    zones = json.loads(pod.annotations.get(PLACEMENT, "[]"))
    return Counter(
        {
            (int(each["zone"].removeprefix("node-")), name): number(amount)
            for each in zones
            for name, amount in each["amount"].items()
        }
    )

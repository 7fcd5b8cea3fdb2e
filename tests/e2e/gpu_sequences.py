"""Seeded pods with 2, 4 and 8 GPUs under `best-effort`, and how many of their GPUs get local CPUs."""

from collections.abc import Sequence
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet
from tests.e2e.cluster import Cluster
from tests.e2e.device_sequences import Driver, sequence
from tests.e2e.numa_node import GPU, NUMA_CPUS, NUMANode, bare_numa_worker

MIX = [(4, 2), (6, 2), (4, 4), (10, 4), (8, 8), (12, 8), (20, 8), (2, 0), (4, 0)]  # (CPUs, GPUs)
BEST_EFFORT = "topologyManagerPolicy: best-effort\n"


class GPUPod(NamedTuple):
    """What one pod has on each NUMA node."""

    gpus: list[int]
    cpus: list[int]
    is_marked: bool

    @property
    def served_gpus(self) -> int:
        return sum(gpus for gpus, cpus in zip(self.gpus, self.cpus, strict=True) if cpus)


def read_gpu_pod(numa: NUMANode, name: str, *, is_static: bool = False) -> GPUPod:
    """Read the GPUs from the kubelet, and the CPUs from the program that has allocated them."""
    (container,) = numa.kubelet_pods()[name].containers
    nodes = [device.topology.nodes[0].ID for device in container.devices if device.resource_name == GPU]
    cpus, is_marked = CPUSet.of(container.cpu_ids), False
    if not is_static:
        entry = numa.agent_pods()[name]
        cpus, is_marked = CPUSet.parse(entry["containers"][0]["cpus"]), bool(entry["misaligned"])
    return GPUPod([nodes.count(0), nodes.count(1)], [len(cpus & local) for local in NUMA_CPUS], is_marked)


def run_gpu_sequence(numa: NUMANode, seed: int, *, is_static: bool = False) -> list[GPUPod]:
    driver, pods = Driver(numa, is_static=is_static), []
    for arrival in sequence(GPU, seed, 30, MIX):
        driver.delete(*arrival.after)
        driver.create(arrival)
        assert driver.outcome(arrival.name) not in ("rejected", "unplaced"), arrival
        pods.append(read_gpu_pod(numa, arrival.name, is_static=is_static))
    driver.clear()
    return pods


def run_gpu_seeds(cluster: Cluster, seeds: Sequence[int], *, is_static: bool = False) -> list[list[GPUPod]]:
    """Return the pods of each seed on a new worker. pinfold has the chart's policies, and no device plugin."""
    with bare_numa_worker(cluster, BEST_EFFORT + "cpuManagerPolicy: static\n" * is_static, "node3") as numa:
        if not is_static:
            numa.install()
        return [run_gpu_sequence(numa, seed, is_static=is_static) for seed in seeds]

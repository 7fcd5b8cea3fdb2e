"""Seeded machines, pods and configurations for one node."""

import json
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.harness.agents import TWO_SOCKETS
from tests.topology.sysfs.sysfs_tree import regular, write_tree

type Object = dict[str, Any]
_PODS_PER_FILE = 50


@dataclass(frozen=True, slots=True)
class Shape:
    pods: int
    cpus: int
    numa_nodes: int

    @property
    def waiting(self) -> int:
        """The number of pods that wait for a resize."""
        return math.ceil(self.pods / 50)


SHAPES = {"small": Shape(16, 32, 2), "medium": Shape(250, 256, 4), "large": Shape(2500, 1024, 8)}


def write_machine(directory: Path, shape: Shape) -> Path:
    """Return the root of a simulated machine. The small one is the sample machine."""
    if shape == SHAPES["small"]:
        return TWO_SOCKETS
    cores = shape.cpus // shape.numa_nodes // 4
    machine = regular(packages=2, nodes=shape.numa_nodes // 2, caches=2, cores=cores, threads=2, memory_kib=256 << 20)
    return write_tree(directory, machine)


def make_config(directory: Path, machine: Path, port: int) -> Object:
    """Return the configuration of an agent that enforces nothing, and has all its files in the directory."""
    return {
        "node": {"root": str(machine), "name": "bench", "kubeletRoot": str(directory / "kubelet"), "maxPods": 4000},
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1124Mi"}}],
        "kubeReserved": {"memory": "1Gi"},
        "topologyManagerPolicy": "single-numa-node",
        "resize": {"exclusive": True},
        "sources": {"manifests": {"path": str(directory / "manifests")}},
        "enforcement": {"backend": "none", "cgroupRoot": str(directory / "cgroup"), "systemd": "none"},
        "state": {"directory": str(directory / "state")},
        "podResources": {"socket": str(directory / "pods.sock"), "qps": 0},
        "control": {"socket": str(directory / "control.sock")},
        "nodeService": {"socket": str(directory / "node.sock")},
        "http": {"port": port},
    }


def make_pod(name: str, millicores: Sequence[int], memory_mib: int, *, guaranteed: bool = True) -> Object:
    """Return a pod with one container for each CPU request."""
    containers = []
    for number, cpu in enumerate(millicores):
        amounts = {"cpu": f"{cpu}m", "memory": f"{memory_mib}Mi"}
        resources = {"requests": amounts, "limits": amounts} if guaranteed else {"requests": amounts}
        containers.append({"name": f"c{number}", "image": "example", "resources": resources})
    metadata = {"name": name, "namespace": "default", "uid": f"uid-{name}"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}}


def make_pods(shape: Shape, chance: random.Random) -> list[Object]:
    """Return pinned pods for three quarters of the CPUs, some with a shared sidecar, and then shared pods."""
    pods, free = list[Object](), shape.cpus * 3 // 4
    while free > 0:
        cpus = min(free, chance.choice((1, 2, 2, 3, 4)))
        sidecars = chance.choice(([], [], [50]))
        pods.append(make_pod(f"pinned-{len(pods):04}", [1000 * cpus, *sidecars], chance.choice((128, 256, 512))))
        free -= cpus
    while len(pods) < shape.pods:
        requests = [chance.choice((10, 20, 40)) for _ in range(chance.randint(1, 3))]
        pods.append(make_pod(f"shared-{len(pods):04}", requests, 32, guaranteed=False))
    return pods


def grow_pods(pods: Sequence[Object], shape: Shape, chance: random.Random) -> None:
    """Grow 2% of the pods. They are among the first, so their NUMA nodes are full."""
    for pod in chance.sample(pods[: shape.cpus // 10], shape.waiting):
        for amounts in pod["spec"]["containers"][0]["resources"].values():
            amounts["cpu"] = str(7 + pods.index(pod) % 4)


def write_manifests(directory: Path, pods: Sequence[Object]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for first in range(0, len(pods), _PODS_PER_FILE):
        text = "\n---\n".join(map(json.dumps, pods[first : first + _PODS_PER_FILE]))
        path = directory / f"{first:04}.yaml"
        if not path.exists() or path.read_text() != text:
            (directory / ".new").write_text(text)
            (directory / ".new").rename(path)

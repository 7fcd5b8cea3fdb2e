"""Builds states with any memory allocations, on two NUMA nodes of 8 GiB."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import NodeMask, bits
from pinfold.model.pod import Container, ContainerKind, Pod, QOSClass
from pinfold.model.state import (
    EMPTY_STATE,
    Blocks,
    CPUState,
    FirstGrant,
    Grants,
    MemoryBlock,
    MemoryState,
    PodPhase,
    PodRecord,
    State,
)
from pinfold.policies.memorymanager.static import MemoryManager, fresh_machine_state
from pinfold.policies.memorymanager.tables import count
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.requests import SizingOptions, pod_limits
from pinfold.topology.machine import Machine, RawCPU, discover

GIB = 1 << 30
_CPUS = discover(RawCPU(id=cpu, core=cpu, socket=cpu // 2, numa=cpu // 2) for cpu in range(4))
MACHINE = Machine(_CPUS, {0: {"memory": 8 * GIB}, 1: {"memory": 8 * GIB}}, {})


def block(gib: int, node: int = 0) -> Blocks:
    return (MemoryBlock("memory", gib * GIB, 1 << node),)


def holder(name: str, /, *containers: Container, **blocks: Blocks) -> PodRecord:
    """Return a kubelet's running pod whose UID is its name, and whose first allocation has these blocks by container."""
    return PodRecord(
        Pod(name, name, containers=containers), PodPhase.RUNNING, source="kubelet", first=FirstGrant(memory=blocks)
    )


def target_of(*records: PodRecord) -> EnforcementTarget:
    """Return a node on which each pod has its first allocation."""
    pods = {record.pod.uid: record for record in records}
    memory = MemoryState(
        entries={uid: record.first.memory for uid, record in pods.items() if record.first.memory},
        pod_entries={uid: record.first.pod_memory for uid, record in pods.items() if record.first.pod_memory},
    )
    memory = replace(memory, machine=count(fresh_machine_state(MemoryManager(MACHINE, {})), memory).machine)
    return EnforcementTarget(replace(EMPTY_STATE, grants=Grants(CPUState(_CPUS.all), memory), pods=pods), MACHINE)


def check_worst_placement(state: State, cgroups: Mapping[tuple[str, str], Settings], everywhere: NodeMask) -> None:
    """Assert that no confined container is killed if all Guaranteed pods fill its NUMA nodes as far as they can.

    cgroups: by pod UID and container name.
    """
    machine = state.grants.memory.machine
    pods = [record.pod for record in state.pods.values() if record.phase is PodPhase.RUNNING]
    for nodes in {settings.mems for settings in cgroups.values()} - {None, everywhere}:
        used = 0
        for pod in pods:
            if pod_qos(pod, pod_level_resources=True) is not QOSClass.GUARANTEED:
                continue
            pod_limit = pod_limits(pod, SizingOptions())["memory"]
            entries = state.grants.memory.entries.get(pod.uid, {})
            touched = by_init = 0
            for container in pod.containers:
                if not (cgroups[pod.uid, container.name].mems or everywhere) & nodes:
                    continue
                limit = container.resources.limits.get("memory", pod_limit).value()
                if container.kind is not ContainerKind.INIT:
                    touched += limit
                elif container.name in entries or not entries:  # otherwise, it had finished before its pod's adoption
                    by_init = max(by_init, touched + limit)
            used += min(max(touched, by_init), pod_limit.value())
        size = sum(machine[node].memory["memory"].allocatable for node in bits(nodes))
        assert used <= size, "other pods can take the pages of a confined container"


def write_meminfo(root: Path, node: int, free_mib: int, cache_mib: int = 0) -> None:
    """Set the free memory and the page cache of a NUMA node in a sysfs tree."""
    sizes = {"MemTotal": 8192, "MemFree": free_mib, "Active(file)": 0, "Inactive(file)": cache_mib, "Shmem": 4096}
    path = root / f"sys/devices/system/node/node{node}/meminfo"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_text(
        "".join(f"Node {node} {name}: {mib << 10:8} kB\n" for name, mib in sizes.items())
    )
    path.with_suffix(".new").replace(path)


def write_usage(directory: Path, *mib_by_node: int) -> None:
    """Set the anonymous memory of a cgroup, which also has page cache."""
    sizes = " ".join(f"N{node}={mib << 20}" for node, mib in enumerate(mib_by_node))
    (directory / "new").write_text(f"anon {sizes}\nfile N0={GIB} N1={GIB}\nanon_thp {sizes}\nactive_anon {sizes}\n")
    (directory / "new").replace(directory / "memory.numa_stat")

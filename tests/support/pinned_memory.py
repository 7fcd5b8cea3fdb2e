"""Builds states with any memory allocations, on two NUMA nodes of 8 GiB."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from agent.daemon.decide.target import EnforcementTarget
from agent.model.machine import Machine, RawCPU, discover
from agent.model.pod import Container, Pod
from agent.model.state import EMPTY_STATE, Blocks, CPUState, FirstGrant, Grants, MemoryBlock, MemoryState, PodRecord
from agent.policy.memorymanager.static import MemoryManager, fresh_machine_state
from agent.policy.memorymanager.tables import count

GIB = 1 << 30
_CPUS = discover(RawCPU(id=cpu, core=cpu, socket=cpu // 2, numa=cpu // 2) for cpu in range(4))
MACHINE = Machine(_CPUS, {0: {"memory": 8 * GIB}, 1: {"memory": 8 * GIB}}, {})


def block(gib: int, node: int = 0) -> Blocks:
    return (MemoryBlock("memory", gib * GIB, 1 << node),)


def holder(name: str, /, *containers: Container, **blocks: Blocks) -> PodRecord:
    """Return a kubelet's pod whose UID is its name, and whose first allocation has these blocks by container."""
    return PodRecord(Pod(name, name, containers=containers), source="kubelet", first=FirstGrant(memory=blocks))


def target_of(*records: PodRecord) -> EnforcementTarget:
    """Return a node on which each pod has its first allocation."""
    pods = {record.pod.uid: record for record in records}
    memory = MemoryState(
        entries={uid: record.first.memory for uid, record in pods.items()},
        pod_entries={uid: record.first.pod_memory for uid, record in pods.items() if record.first.pod_memory},
    )
    memory = replace(memory, machine=count(fresh_machine_state(MemoryManager(MACHINE, {})), memory).machine)
    return EnforcementTarget(replace(EMPTY_STATE, grants=Grants(CPUState(_CPUS.all), memory), pods=pods), MACHINE)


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

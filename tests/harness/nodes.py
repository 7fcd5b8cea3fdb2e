"""Test helpers that build machines, resource managers and pods, and format allocations as text."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.pod import Container, Pod, ResourceRequirements
from pinfold.model.state import Grants
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, Managers, start
from pinfold.topology.machine import CPUTopology, Machine

GIB = 2**30
PODS_ON = {"PodLevelResourceManagers": True}


def machine(
    topology: CPUTopology,
    memory_gib: int = 64,
    distances: Mapping[int, tuple[int, ...]] | None = None,
    *,
    hugepages: Mapping[str, int] | None = None,
) -> Machine:
    """Return a machine with these CPUs. All NUMA nodes have the same memory (GiB) and, by default, the same distance.

    hugepages: page size -> GiB of each node's memory that are hugepages, such as {"2Mi": 1}.
    """
    nodes = list(topology.numa_masks)
    rows = distances or {node: tuple(10 if other == node else 20 for other in nodes) for node in nodes}
    amounts = {"memory": memory_gib, **{f"hugepages-{size}": gib for size, gib in (hugepages or {}).items()}}
    sizes = {resource: gib * GIB for resource, gib in amounts.items()}
    return Machine(topology, dict.fromkeys(nodes, sizes), rows)


def node(
    topology: CPUTopology,
    reserved: str = "0",
    *,
    memory_gib: int = 64,
    hugepages: Mapping[str, int] | None = None,
    **config: Any,
) -> Managers:
    """Return the resource managers of a node with the static CPU policy.

    reserved: the reserved CPUs, in list format.
    """
    values: dict[str, Any] = {"cpu_policy": "static", "reserved_cpus": CPUSet.parse(reserved)}
    if config.get("memory_policy") == "Static":
        values["reserved_memory"] = {min(topology.numa_masks): {"memory": GIB}}
    return start(machine(topology, memory_gib, hugepages=hugepages), ManagerConfig(**{**values, **config}))


def named(name: str, *containers: Container, resources: ResourceRequirements | None = None) -> Pod:
    """Return a pod whose UID is its name."""
    return Pod(name, name, containers=containers, resources=resources)


def admitted(managers: Managers, *pods: Pod, grants: Grants | None = None) -> Grants:
    """Admit these pods, assert that none is rejected, and return the grants."""
    held = fresh(managers) if grants is None else grants
    for pod in pods:
        verdict = admit(managers, held, pod)
        assert verdict.admitted, f"{pod.name}: {verdict.reason}: {verdict.message}"
        held = verdict.grants
    return held


def outcome(verdict: AdmissionResult) -> str:
    """Format an admission result on one line: the rejection reason, or every container's CPUs."""
    if not verdict.admitted:
        return f"{verdict.reason}: {verdict.message}"
    return cpus_of(verdict.grants)


def cpus_of(grants: Grants) -> str:
    """Format the CPU allocations, such as "pod/container=1-2 pod=1-4 shared=0"."""
    parts = [
        f"{uid}/{name}={cpus}" for uid, entries in sorted(grants.cpu.entries.items()) for name, cpus in entries.items()
    ]
    parts += [f"{uid}={cpus}" for uid, cpus in sorted(grants.cpu.pod_entries.items())]
    return " ".join([*parts, f"shared={grants.cpu.default}"])


def memory_of(grants: Grants, uid: str) -> str:
    """Format a pod's memory blocks in GiB, such as "app=2@0 init=0@0,1"."""
    entries = grants.memory.entries.get(uid, {})
    return " ".join(
        f"{name}={block.size / GIB:g}@{','.join(map(str, node_ids(block.nodes)))}"
        for name, blocks in entries.items()
        for block in blocks
    )


def renamed(pod: Pod, uid: str) -> Pod:
    """Return a copy of the pod with another UID and name."""
    return replace(pod, uid=uid, name=uid)

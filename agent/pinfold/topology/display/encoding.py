"""Builds the output of `pinfold topology -o json`, with one row per CPU, CPU group and NUMA node.

CPU lists use the kernel's format ("0-3,8"), and groups contain only online CPUs. A `*_key` is the lowest online CPU
of its group, so it is unique on the machine. Fields without `_key` are the kernel's own IDs, including -1. null means
that the kernel does not report the value. `format` is incremented when a field changes meaning; new fields may be
added at any time.
"""

import json
from collections.abc import Iterable, Sequence

from pinfold.model.cpuset import CPUSet, format_list
from pinfold.topology.hardware import CPU, Cache, Device, Hybrid, NodeKind, NUMANode, Topology

type JSON = str | int | bool | Sequence[JSON] | dict[str, JSON] | None
FORMAT = 1


def topology_object(topology: Topology) -> dict[str, JSON]:
    """Return the topology as the JSON object that `render_json` serializes."""
    return {
        "format": FORMAT,
        "cpus": _encode_cpu_lists(topology),
        "counts": _encode_counts(topology),
        "llc": _encode_last_level_caches(topology),
        "packages": [{"key": row.key, "id": row.id, "cpus": str(row.cpus)} for row in topology.packages],
        "cores": [str(core) for core in topology.cores],
        "numa": [_encode_numa_node(node) for node in topology.numa],
        "cpu": _encode_cpus(topology),
        "node_states": {name: format_list(nodes) for name, nodes in topology.node_states or ()},
        "hybrid": _encode_hybrid_core_types(topology.hybrid),
        "notes": list(topology.notes),
    }


def render_json(topology: Topology, devices: Sequence[Device] = ()) -> str:
    """Serialize the topology as JSON with one line per CPU, CPU group and NUMA node, to keep diffs small and readable."""
    rows: list[JSON] = [{"kind": each.kind, "name": each.name, "numa": list(each.nodes)} for each in devices]
    return f"{_serialize(topology_object(topology) | ({'devices': rows} if rows else {}), depth=0)}\n"


def _serialize(value: JSON, depth: int) -> str:
    """Serialize a value as indented JSON. Each object in a list is written on a single line."""
    inner = " " * (depth + 1)
    if isinstance(value, dict) and value and depth < 2:
        lines = [f"{inner}{json.dumps(name)}: {_serialize(item, depth + 1)}" for name, item in value.items()]
        return "{\n" + ",\n".join(lines) + f"\n{' ' * depth}}}"
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        return "[\n" + ",\n".join(f"{inner}{json.dumps(item)}" for item in value) + f"\n{' ' * depth}]"
    return json.dumps(value)


def _encode_cpu_lists(topology: Topology) -> dict[str, JSON]:
    lists = topology.lists
    return {
        "possible": _format_optional_cpu_list(lists.possible),
        "present": _format_optional_cpu_list(lists.present),
        "online": str(lists.online),
        "offline": str(lists.offline),
        "offline_file": _format_optional_cpu_list(lists.offline_file),
        "directories": str(lists.directories),
    }


def _format_optional_cpu_list(cpus: CPUSet | None) -> str | None:
    return None if cpus is None else str(cpus)


def _encode_counts(topology: Topology) -> dict[str, JSON]:
    threads = topology.threads_per_core
    return {
        "online_cpus": len(topology.cpus),
        "packages": len(topology.packages),
        "numa_nodes": len(topology.numa),
        "numa_nodes_with_cpus": sum(1 for node in topology.numa if node.cpus),
        "numa_nodes_memory_only": sum(1 for node in topology.numa if node.kind is NodeKind.MEMORY_ONLY),
        "cores": len(topology.cores),
        "llc_groups": len(topology.llc),
        "threads_per_core": threads[0] if len(threads) == 1 else None,
        "threads_per_core_seen": list(threads),
        "dies": None if topology.dies is None else len(topology.dies),
        "clusters": None if topology.clusters is None else len(topology.clusters),
    }


def _encode_last_level_caches(topology: Topology) -> dict[str, JSON]:
    return {
        "level": _unwrap_single_value(sorted({cache.level for cache in topology.llc if cache.level is not None})),
        "type": _unwrap_single_value(sorted({cache.type for cache in topology.llc if cache.type is not None})),
        "fallback": topology.llc_is_package,
        "groups": [_encode_cache(cache) for cache in topology.llc],
    }


def _unwrap_single_value(values: Sequence[JSON]) -> JSON:
    """Return None for an empty collection, the only value of a one-element collection, and a list otherwise."""
    if len(values) < 2:
        return values[0] if values else None
    return list(values)


def _encode_cache(cache: Cache) -> dict[str, JSON]:
    return {
        "key": cache.key,
        "cpus": str(cache.cpus),
        "level": cache.level,
        "size": None if cache.size_kib is None else f"{cache.size_kib}K",
        "id": cache.id,
    }


def _encode_numa_node(node: NUMANode) -> dict[str, JSON]:
    pages: dict[str, JSON] = {
        f"{size.size_kib}kB": {"nr": size.nr, "free": size.free, "surplus": size.surplus} for size in node.hugepages
    }
    return {
        "id": node.id,
        "kind": node.kind.value,
        "cpus": str(node.cpus),
        "memory_bytes": node.memory_bytes,
        "distances": None if node.distances is None else list(node.distances),
        "hugepages": pages,
        "local_cpus": str(node.local_cpus),
    }


def _encode_cpus(topology: Topology) -> list[JSON]:
    siblings = {cpu: str(core) for core in topology.cores for cpu in core}
    return [_encode_cpu(cpu, siblings[cpu.id]) for cpu in topology.cpus]


def _encode_cpu(cpu: CPU, siblings: str) -> dict[str, JSON]:
    return {
        "cpu": cpu.id,
        "package": cpu.package_id,
        "package_key": cpu.package,
        "core_id": cpu.core_id,
        "core_key": cpu.core,
        "siblings": siblings,
        "node": cpu.node,
        "llc_key": cpu.llc,
        "die": cpu.die_id,
        "die_key": cpu.die,
        "cluster": cpu.cluster_id,
        "cluster_key": cpu.cluster,
        "book": cpu.book_id,
        "drawer": cpu.drawer_id,
        "capacity": cpu.capacity,
    }


def _encode_hybrid_core_types(hybrid: Hybrid | None) -> dict[str, JSON] | None:
    if hybrid is None:
        return None
    types: dict[str, JSON] = {
        "capacities": list(hybrid.capacities),
        "pmu_groups": _encode_cpu_groups(hybrid.pmu_groups),
    }
    if hybrid.frequency_groups:
        types["frequency_groups"] = [{"max_khz": khz, "cpus": str(cpus)} for khz, cpus in hybrid.frequency_groups]
    return types


def _encode_cpu_groups(groups: Iterable[tuple[str, CPUSet]]) -> dict[str, JSON]:
    return {name: str(cpus) for name, cpus in groups}

"""Reads the NUMA nodes with their CPUs, memory, huge pages and distances from /sys/devices/system/node.

Sources: the kernel's ABI/stable/sysfs-devices-node, ABI/testing/sysfs-kernel-mm-hugepages and numaperf.rst.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pinfold.model.cpuset import MAX_NODES, CPUSet, NodeMask, union
from pinfold.model.pod import MEMORY
from pinfold.topology.hardware import HugePages, NodeKind, NUMANode, is_container_share
from pinfold.topology.sysfs.files import Sysfs, SysfsError

NODE_DIR = "sys/devices/system/node"
_MEM_TOTAL = re.compile(r"(?:Node\s+\d+\s+)?MemTotal:\s+(\d{1,15})\s+kB\s*$", re.ASCII | re.MULTILINE)
_HUGEPAGES = re.compile(r"hugepages-(\d{1,12})kB", re.ASCII)
_MEMINFO_LINE = re.compile(r" (\S+): +(\d{1,15}) kB", re.ASCII)
_AVAILABLE = ("MemFree", "Active(file)", "Inactive(file)", "SReclaimable")
_STATES = ("possible", "online", "has_cpu", "has_memory", "has_normal_memory", "has_generic_initiator")


def read_numa_nodes(sysfs: Sysfs, online: CPUSet) -> tuple[NUMANode, ...]:
    """Return all NUMA nodes, sorted by ID.

    For a kernel without NUMA support, return a single node 0 of kind FALLBACK with all online CPUs, all memory, and
    distance 10.
    """
    ids = [node for node in sysfs.list_numbered_entries(NODE_DIR, "node") if node < MAX_NODES]
    if not ids:
        memory = _read_memory_bytes(sysfs, "proc/meminfo")
        pages = _read_hugepage_counts(sysfs, "sys/kernel/mm/hugepages")
        return (NUMANode(0, NodeKind.FALLBACK, online, memory, (10,), pages, online),)
    nodes = [_read_numa_node(sysfs, node, online) for node in ids]
    if not any(node.cpus for node in nodes):
        sysfs.notes.add(f"no NUMA node lists an online CPU; assigning all CPUs to node {ids[0]}")
        nodes[0] = replace(nodes[0], cpus=online, local_cpus=online, kind=_classify_node(online, nodes[0].memory_bytes))
    for node in nodes:
        if node.distances is not None and len(node.distances) != len(nodes):
            sysfs.notes.add(f"{NODE_DIR}/node{node.id}/distance does not have one column per node")
    return tuple(replace(node, local_cpus=_find_nearest_cpus(sysfs, node, nodes)) for node in nodes)


def read_total_memory(sysfs: Sysfs, nodes: Sequence[NUMANode]) -> int | None:
    """Return MemTotal of /proc/meminfo, which the kubelet uses as the memory capacity.

    In a system container (LXC with lxcfs), MemTotal is the container's memory, but the NUMA nodes report the host's
    memory. A note is added in that case.
    """
    total = _read_memory_bytes(sysfs, "proc/meminfo")
    on_nodes = sum(node.memory_bytes or 0 for node in nodes)
    if total is not None and is_container_share(total, on_nodes):
        sysfs.notes.add(
            f"/proc/meminfo has {total >> 20} MiB, but the NUMA nodes have {on_nodes >> 20} MiB, as in a system container; "
            "using the smaller amount"
        )
    return total


def read_hugepages(sysfs: Sysfs) -> dict[int, tuple[HugePages, ...]]:
    """Return the current huge page counts of each NUMA node. This is fast enough to call during pod admission."""
    ids = [node for node in sysfs.list_numbered_entries(NODE_DIR, "node") if node < MAX_NODES]
    if not ids:
        return {0: _read_hugepage_counts(sysfs, "sys/kernel/mm/hugepages")}
    return {node: _read_hugepage_counts(sysfs, f"{NODE_DIR}/node{node}/hugepages") for node in ids}


def read_available_memory(root: Path) -> dict[int, dict[str, int]]:
    """Return the bytes of ordinary memory that are free or reclaimable, by NUMA node and resource. Unknown nodes are omitted.

    A node's share of `vm.min_free_kbytes` does not count, because the kernel kills before it uses those pages.
    """
    sysfs = Sysfs(root)
    counters = {}
    kept_kib = 0
    with suppress(SysfsError):
        for node in sysfs.list_numbered_entries(NODE_DIR, "node"):
            lines = _MEMINFO_LINE.findall(sysfs.read(f"{NODE_DIR}/node{node}/meminfo") or "")
            counters[node] = {name: int(kib) for name, kib in lines}
        kept_kib = sysfs.read_int("proc/sys/vm/min_free_kbytes") or 0
    total_kib = sum(kib.get("MemTotal", 0) for kib in counters.values()) or 1
    available = {}
    for node, kib in counters.items():
        if "MemFree" in kib and "Inactive(file)" in kib:
            free_kib = sum(kib.get(name, 0) for name in _AVAILABLE) - kept_kib * kib.get("MemTotal", 0) // total_kib
            available[node] = {MEMORY: max(free_kib, 0) << 10}
    return available


def map_cpus_to_numa_nodes(sysfs: Sysfs, nodes: Sequence[NUMANode], online: CPUSet) -> dict[int, int]:
    """Map each CPU to the lowest NUMA node that lists it. CPUs that no node lists are omitted."""
    found: dict[int, int] = {}
    several = CPUSet()
    for node in nodes:
        several |= node.cpus & CPUSet.of(found)
        for cpu in node.cpus:
            found.setdefault(cpu, node.id)
    if several:
        sysfs.notes.add("some CPUs are listed by several NUMA nodes; the lowest node is used", several)
    if none := online - CPUSet.of(found):
        sysfs.notes.add("some CPUs are listed by no NUMA node", none)
    return found


def read_node_states(sysfs: Sysfs) -> tuple[tuple[str, NodeMask], ...] | None:
    """Return the name and the NUMA node mask of each node state file in sysfs, such as `online` or `has_memory`.

    Return None if sysfs has no NUMA node directories.
    """
    if not sysfs.list_numbered_entries(NODE_DIR, "node"):
        return None
    states = ((name, sysfs.read_cpu_list(f"{NODE_DIR}/{name}")) for name in _STATES)
    return tuple((name, nodes.mask) for name, nodes in states if nodes is not None)


def _read_numa_node(sysfs: Sysfs, node: int, online: CPUSet) -> NUMANode:
    directory = f"{NODE_DIR}/node{node}"
    listed = _read_node_cpus(sysfs, directory)
    cpus = listed & online
    memory = _read_memory_bytes(sysfs, f"{directory}/meminfo")
    return NUMANode(
        id=node,
        kind=_classify_node(cpus, memory),
        cpus=cpus,
        memory_bytes=memory,
        distances=_read_distances(sysfs, f"{directory}/distance"),
        hugepages=_read_hugepage_counts(sysfs, f"{directory}/hugepages"),
        local_cpus=cpus,
    )


def _read_node_cpus(sysfs: Sysfs, directory: str) -> CPUSet:
    """Return the CPUs of a NUMA node.

    The sources are, in order: `cpulist`, `cpumap` (old kernels), and the cpuN links, which may include offline CPUs.
    """
    for name in ("cpulist", "cpumap"):
        if (listed := sysfs.read_cpu_set(f"{directory}/{name}")) is not None:
            return listed
    links = CPUSet.of(sysfs.list_numbered_entries(directory, "cpu"))
    if links:
        sysfs.notes.add(f"{directory} has no usable cpulist or cpumap; its cpuN links are used")
    return links


def _classify_node(cpus: CPUSet, memory_bytes: int | None) -> NodeKind:
    if not cpus:
        return NodeKind.MEMORY_ONLY if memory_bytes else NodeKind.EMPTY
    if memory_bytes is None:
        return NodeKind.CPU_MEMORY_UNKNOWN
    return NodeKind.CPU_AND_MEMORY if memory_bytes else NodeKind.CPU_ONLY


def _read_memory_bytes(sysfs: Sysfs, file_name: str) -> int | None:
    text = sysfs.read(file_name)
    if text is None:
        return None
    match = _MEM_TOTAL.search(text)
    if match is None:
        sysfs.warn_invalid_file(file_name, "has no MemTotal line; the memory size is unknown")
        return None
    return int(match[1]) * 1024


def _read_distances(sysfs: Sysfs, file_name: str) -> tuple[int, ...] | None:
    text = sysfs.read(file_name)
    if not text:
        return None
    if not re.fullmatch(r"\d{1,9}( +\d{1,9})*", text, re.ASCII):
        sysfs.warn_invalid_file(file_name, "is not a row of distances")
        return None
    return tuple(int(column) for column in text.split())


def _read_hugepage_counts(sysfs: Sysfs, directory: str) -> tuple[HugePages, ...]:
    """Return the huge page counts for each page size, in ascending order. The sizes depend on the architecture."""
    sizes = sorted(int(match[1]) for name in sysfs.list_directory(directory) if (match := _HUGEPAGES.fullmatch(name)))
    return tuple(
        HugePages(
            size_kib=size,
            nr=sysfs.read_int(f"{directory}/hugepages-{size}kB/nr_hugepages"),
            free=sysfs.read_int(f"{directory}/hugepages-{size}kB/free_hugepages"),
            surplus=sysfs.read_int(f"{directory}/hugepages-{size}kB/surplus_hugepages"),
        )
        for size in sizes
    )


def _find_nearest_cpus(sysfs: Sysfs, node: NUMANode, nodes: Sequence[NUMANode]) -> CPUSet:
    """Return the CPUs closest to a NUMA node.

    For a node without CPUs, these are the CPUs of its initiator nodes as reported by the firmware, or else those of
    the nodes at the smallest distance.
    """
    if node.cpus:
        return node.cpus
    near: list[NUMANode] = []
    for access in ("access0", "access1"):  # the nearest initiators of any kind, then the nearest CPUs
        initiators = set(sysfs.list_numbered_entries(f"{NODE_DIR}/node{node.id}/{access}/initiators", "node"))
        near = near or [other for other in nodes if other.cpus and other.id in initiators]
    if not near and node.distances is not None and len(node.distances) == len(nodes):
        columns = [(distance, other) for distance, other in zip(node.distances, nodes, strict=True) if other.cpus]
        least = min((distance for distance, _ in columns), default=0)
        near = [other for distance, other in columns if distance == least]
    return union(other.cpus for other in near)

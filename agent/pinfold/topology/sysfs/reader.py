"""Reads an immutable Topology from a root directory: / or a captured tree."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from pinfold.topology.hardware import CPU, Cache, Hybrid, Package, Topology
from pinfold.topology.sysfs.caches import read_last_level_caches
from pinfold.topology.sysfs.cpu_groups import map_to_lowest_cpu
from pinfold.topology.sysfs.cpus import (
    CPU_DIR,
    CPUGroups,
    TopologyIds,
    detect_hybrid_cores,
    read_cpu_groups,
    read_cpu_lists,
    read_topology_ids,
)
from pinfold.topology.sysfs.files import Sysfs, SysfsError
from pinfold.topology.sysfs.frequencies import read_frequency_groups
from pinfold.topology.sysfs.numa import (
    NODE_DIR,
    map_cpus_to_numa_nodes,
    read_node_states,
    read_numa_nodes,
    read_total_memory,
)
lazy from pinfold.topology.sysfs.capture import open_sysroot  # an agent on a real machine does not need tarfile

HOTPLUG_RETRIES = 5


def read_topology(root: Path) -> Topology:
    """Read the topology of the machine under `root`, a directory or tar archive that contains sys/ and proc/.

    The read is repeated if CPUs or NUMA nodes go online or offline during it.

    Raises SysfsError if the tree has no CPU, a file exists but is unreadable, or the topology keeps changing. Other
    anomalies are worked around and listed in `notes`.
    """
    if root.is_file():
        with open_sysroot(root) as directory:
            return read_topology(directory)
    notes: tuple[str, ...] = ()
    for _ in range(HOTPLUG_RETRIES):
        before = _read_online_files(root)
        topology = _read_topology_once(Sysfs(root))
        # If a CPU went offline and came back, the online lists are unchanged, but a second read yields different
        # warnings.
        if _read_online_files(root) == before and topology.notes in ((), notes):
            return topology
        notes = topology.notes
    raise SysfsError(
        f"{root}/{CPU_DIR}/online: changed during each of {HOTPLUG_RETRIES} attempts to read the topology",
        hint="wait until CPU hotplug has settled and try again",
    )


def _read_online_files(root: Path) -> tuple[str | None, str | None]:
    sysfs = Sysfs(root)
    return sysfs.read(f"{CPU_DIR}/online"), sysfs.read(f"{NODE_DIR}/online")


def _read_topology_once(sysfs: Sysfs) -> Topology:
    lists = read_cpu_lists(sysfs)
    ids_by_cpu = {cpu: read_topology_ids(sysfs, cpu) for cpu in lists.online}
    numa = read_numa_nodes(sysfs, lists.online)
    groups = read_cpu_groups(sysfs, ids_by_cpu, [node.cpus for node in numa if node.cpus])
    llc = read_last_level_caches(sysfs, lists.online, groups.packages)
    node_of = map_cpus_to_numa_nodes(sysfs, numa, lists.online)
    _warn_about_cross_socket_caches(sysfs, llc, groups)
    memory = read_total_memory(sysfs, numa)
    return Topology(
        lists=lists,
        cpus=_build_cpu_records(ids_by_cpu, groups, llc, node_of),
        packages=tuple(Package(min(cpus), ids_by_cpu[min(cpus)].package_id, cpus) for cpus in groups.packages),
        cores=groups.cores,
        llc=llc,
        numa=numa,
        dies=groups.dies,
        clusters=groups.clusters,
        node_states=read_node_states(sysfs),
        hybrid=_read_core_types(sysfs, ids_by_cpu, groups),
        notes=sysfs.notes.lines(),
        memory_bytes=memory,
    )


def _read_core_types(sysfs: Sysfs, ids_by_cpu: Mapping[int, TopologyIds], groups: CPUGroups) -> Hybrid | None:
    hybrid = detect_hybrid_cores(sysfs, ids_by_cpu)
    if hybrid is not None and hybrid.pmu_groups:
        return hybrid
    frequency_groups = read_frequency_groups(sysfs, groups.packages)
    return replace(hybrid or Hybrid(), frequency_groups=frequency_groups) if frequency_groups else hybrid


def _build_cpu_records(
    ids_by_cpu: Mapping[int, TopologyIds],
    groups: CPUGroups,
    llc: tuple[Cache, ...],
    numa_node_by_cpu: Mapping[int, int],
) -> tuple[CPU, ...]:
    package, core = map_to_lowest_cpu(groups.packages), map_to_lowest_cpu(groups.cores)
    die, cluster = map_to_lowest_cpu(groups.dies or ()), map_to_lowest_cpu(groups.clusters or ())
    cache = map_to_lowest_cpu(group.cpus for group in llc)
    return tuple(
        CPU(
            id=cpu,
            package=package[cpu],
            core=core[cpu],
            llc=cache[cpu],
            node=numa_node_by_cpu.get(cpu),
            die=die.get(cpu),
            cluster=cluster.get(cpu),
            package_id=facts.package_id,
            core_id=facts.core_id,
            die_id=facts.die_id,
            cluster_id=facts.cluster_id,
            book_id=facts.book_id,
            drawer_id=facts.drawer_id,
            capacity=facts.capacity,
        )
        for cpu, facts in ids_by_cpu.items()
    )


def _warn_about_cross_socket_caches(sysfs: Sysfs, llc: tuple[Cache, ...], groups: CPUGroups) -> None:
    """Warn about each last-level cache that appears to span sockets.

    The kernel reports such a cache if the device tree describes no caches.
    """
    package = map_to_lowest_cpu(groups.packages)
    for cache in llc:
        if len({package[cpu] for cpu in cache.cpus}) > 1:
            sysfs.notes.add(
                "last-level cache is reported as shared by several sockets; not used for placement", cache.cpus
            )

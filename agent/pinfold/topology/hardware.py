"""The hardware topology as the kernel reports it in sysfs, as one immutable value.

`sysfs/` reads it, and `discovery.py` converts it for the policies. Terms are the kernel's, so a socket
is called a package (Documentation/admin-guide/cputopology.rst, ABI/testing/sysfs-devices-system-cpu,
ABI/stable/sysfs-devices-node).

Packages, NUMA nodes and last-level caches do not necessarily nest in each other. Only cores nest in all of them.
"""

from dataclasses import dataclass
from enum import StrEnum

from pinfold.model.cpuset import CPUSet, NodeMask


@dataclass(frozen=True, slots=True)
class CPULists:
    """The kernel's lists of online, possible, present and isolated CPUs. A field is None if its sysfs file is missing."""

    online: CPUSet
    directories: CPUSet  # CPUs with a `cpuN` directory; an offline CPU may have one, and a possible CPU may not
    possible: CPUSet | None = None
    present: CPUSet | None = None
    offline_file: CPUSet | None = None  # the content of `cpu/offline`, which may extend far beyond `possible` (8-1023)
    isolated: CPUSet | None = None  # removed from load balancing by `isolcpus=`; may include offline CPUs

    @property
    def offline(self) -> CPUSet:
        """The CPUs that have a sysfs directory but are not online."""
        return self.directories - self.online


@dataclass(frozen=True, slots=True)
class CPU:
    """One online logical CPU.

    The `*_id` fields are the kernel's IDs, which can repeat across packages. The values -1 and 65535 mean that there is
    no ID, and None means that the kernel does not report the field.

    `package`, `core`, `die`, `cluster` and `llc` identify each group by its lowest online CPU, so they are unique on the
    machine. They are None if the machine has no such topology level.
    """

    id: int
    package: int
    core: int
    llc: int
    node: int | None  # its NUMA node; the lowest if several list the CPU, None if none does
    die: int | None = None
    cluster: int | None = None
    package_id: int | None = None
    core_id: int | None = None
    die_id: int | None = None
    cluster_id: int | None = None
    book_id: int | None = None
    drawer_id: int | None = None
    capacity: int | None = None  # `cpu_capacity`


@dataclass(frozen=True, slots=True)
class Package:
    """A physical CPU package (socket)."""

    key: int  # its lowest online CPU
    id: int | None  # the kernel's `physical_package_id`, which may be -1 or None
    cpus: CPUSet


@dataclass(frozen=True, slots=True)
class Cache:
    """A last-level cache: the highest-level Data or Unified cache that sysfs reports for a set of CPUs.

    If `level` is None, the entry is a placeholder for those CPUs of a package that have no usable cache in sysfs.
    """

    key: int
    cpus: CPUSet
    level: int | None = None
    type: str | None = None
    size_kib: int | None = None
    id: int | None = None  # the kernel's cache id, unique only per level and absent on many machines


@dataclass(frozen=True, slots=True)
class HugePages:
    """The pre-allocated huge pages of one size on one NUMA node, in pages. A field is None if its sysfs file is missing."""

    size_kib: int
    nr: int | None
    free: int | None
    surplus: int | None


class NodeKind(StrEnum):
    """The kind of a NUMA node: whether it has CPUs, memory, both or neither.

    FALLBACK is a single node that represents the whole machine if sysfs lists no NUMA nodes.
    """

    CPU_AND_MEMORY = "cpu+memory"
    CPU_ONLY = "cpu-only"
    MEMORY_ONLY = "memory-only"
    EMPTY = "empty"
    CPU_MEMORY_UNKNOWN = "cpu, memory unknown"
    FALLBACK = "fallback"


@dataclass(frozen=True, slots=True)
class NUMANode:
    """One NUMA node. A field is None if sysfs does not report its value."""

    id: int
    kind: NodeKind
    cpus: CPUSet  # online CPUs that the node lists; broken firmware lets several nodes list one CPU
    memory_bytes: int | None  # MemTotal
    # the row of the `distance` file, with one column per NUMA node in ID order; the values are only relative
    distances: tuple[int, ...] | None
    hugepages: tuple[HugePages, ...]
    # the same as `cpus`; for a node without CPUs, the nearest ones (by `access0/initiators`, or else by distance)
    local_cpus: CPUSet


@dataclass(frozen=True, slots=True)
class Hybrid:
    """The core types of a hybrid CPU, such as performance and efficiency cores."""

    capacities: tuple[int, ...] = ()  # the distinct `cpu_capacity` values, if there are several
    pmu_groups: tuple[tuple[str, CPUSet], ...] = ()  # cpu_core, cpu_atom
    # the slow cores and the fast cores, each with their highest maximum frequency in kHz; empty with `pmu_groups`
    frequency_groups: tuple[tuple[int, CPUSet], ...] = ()


@dataclass(frozen=True, slots=True)
class Topology:
    """A machine's hardware topology.

    Packages, cores, caches and other CPU groups contain only online CPUs, and are sorted by their lowest CPU ID.
    NUMA nodes are sorted by node ID.
    """

    lists: CPULists
    cpus: tuple[CPU, ...]
    packages: tuple[Package, ...]
    cores: tuple[CPUSet, ...]
    llc: tuple[Cache, ...]
    numa: tuple[NUMANode, ...]
    # dies, clusters: None if the kernel does not report that level, or if it is identical to the cores
    dies: tuple[CPUSet, ...] | None = None
    clusters: tuple[CPUSet, ...] | None = None
    # file name in the sysfs node directory -> NUMA nodes; None if that directory is missing
    node_states: tuple[tuple[str, NodeMask], ...] | None = None
    hybrid: Hybrid | None = None
    notes: tuple[str, ...] = ()  # notes for the user on unusual hardware and how it was interpreted
    # MemTotal of /proc/meminfo; in a system container this is less than the NUMA nodes' total
    memory_bytes: int | None = None

    @property
    def llc_is_package(self) -> bool:
        """Whether `llc` falls back to one entry per package because sysfs reports no usable cache."""
        return all(cache.level is None for cache in self.llc)

    @property
    def threads_per_core(self) -> tuple[int, ...]:
        """The distinct numbers of online CPUs per core, in ascending order.

        There can be several on a hybrid CPU, or if some CPUs are offline.
        """
        return tuple(sorted({len(core) for core in self.cores}))


@dataclass(frozen=True, slots=True)
class Device:
    """A network interface, GPU or NVMe drive. It is not part of `Topology`, because devices come and go without notice."""

    kind: str  # "network", "gpu" or "nvme"
    name: str  # the PCI address of a GPU
    nodes: tuple[int, ...]  # its NUMA nodes; empty if the firmware reports none


def is_container_share(total_bytes: int, on_nodes: int) -> bool:
    """Return whether MemTotal reports a system container's memory limit rather than the machine's memory.

    This is assumed if MemTotal is more than 10% below the sum of the NUMA nodes' memory. Smaller differences are
    ignored, because old kernels report them even outside a container.
    """
    return 10 * total_bytes < 9 * on_nodes

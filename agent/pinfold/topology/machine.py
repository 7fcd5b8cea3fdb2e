"""The machine model that policies use: CPUs by core, socket, NUMA node and uncore cache, and memory per NUMA node.

This is the kubelet's discovered topology, which all CPU allocation works on. `pinfold.topology.hardware` has the raw
sysfs data.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from pinfold.model.cpuset import CPUSet, NodeMask, node_mask


@dataclass(frozen=True, slots=True)
class RawCPU:
    """One online logical CPU as Linux reports it."""

    id: int
    core: int  # unique only within a socket and NUMA node
    socket: int
    numa: int
    # the uncore (L3) cache ID; None if the machine reports no such caches, negative if this CPU belongs to none of them
    uncore: int | None = None


@dataclass(frozen=True, slots=True)
class CPUInfo:
    """One online logical CPU in the kubelet's numbering, in which a core's ID is its lowest CPU ID."""

    id: int
    core: int
    socket: int
    numa: int
    uncore: int


def _build_cpu_masks_by_id(id_cpu_pairs: Iterable[tuple[int, int]]) -> dict[int, int]:
    masks: dict[int, int] = {}
    for key, cpu in id_cpu_pairs:
        masks[key] = masks.get(key, 0) | 1 << cpu
    return dict(sorted(masks.items()))


def _find_overlapping_masks(cpu_mask: int, masks: Mapping[int, int]) -> tuple[int, ...]:
    return tuple(mask for mask in masks.values() if mask & cpu_mask)


@dataclass(frozen=True)
class CPUTopology:
    """A machine's online CPUs in ID order, with the CPU bitmask of each core, socket, NUMA node and uncore cache.

    The `*_masks` mappings are sorted by ID. NUMA nodes without CPUs are omitted.
    """

    cpus: tuple[CPUInfo, ...]
    core_masks: Mapping[int, int] = field(compare=False)
    socket_masks: Mapping[int, int] = field(compare=False)
    numa_masks: Mapping[int, int] = field(compare=False)
    uncore_masks: Mapping[int, int] = field(compare=False)

    @cached_property
    def all(self) -> CPUSet:
        """The set of all online CPUs."""
        return CPUSet.of(cpu.id for cpu in self.cpus)

    @cached_property
    def by_id(self) -> Mapping[int, CPUInfo]:
        """The CPUs by ID."""
        return {cpu.id: cpu for cpu in self.cpus}

    @cached_property
    def without_uncore(self) -> frozenset[int]:
        """The placeholder entries of `uncore_masks`: the masks of the CPUs that belong to no uncore cache.

        Placeholders exist only on machines where some CPUs have an uncore cache and others do not.
        """
        return frozenset(mask for uncore, mask in self.uncore_masks.items() if uncore < 0)

    @cached_property
    def uneven_cores(self) -> bool:
        """Whether cores differ in their number of threads."""
        return len({mask.bit_count() for mask in self.core_masks.values()}) > 1

    def whole_cores_of(self, cpus: CPUSet) -> CPUSet:
        """Return these CPUs together with their SMT siblings."""
        return cpus | CPUSet(sum(_find_overlapping_masks(cpus.mask, self.core_masks)))

    @property
    def num_cpus(self) -> int:
        return len(self.cpus)

    @property
    def numa_is_outer(self) -> bool:
        """Whether the kubelet's allocation order treats NUMA nodes as containing sockets, rather than the reverse."""
        return len(self.socket_masks) >= len(self.numa_masks)

    @cached_property
    def outer_masks(self) -> tuple[int, ...]:
        """The CPU masks of the outer topology level (NUMA nodes or sockets, see `numa_is_outer`), sorted by ID."""
        return tuple((self.numa_masks if self.numa_is_outer else self.socket_masks).values())

    @cached_property
    def inner_of(self) -> Mapping[int, tuple[int, ...]]:
        """The CPU masks of the sockets in each NUMA node, keyed by the NUMA node's CPU mask.

        If sockets are the outer level (see `numa_is_outer`), this maps each socket to its NUMA nodes instead.
        """
        inner = self.socket_masks if self.numa_is_outer else self.numa_masks
        return {outer: _find_overlapping_masks(outer, inner) for outer in self.outer_masks}

    @cached_property
    def cores_of(self) -> Mapping[int, tuple[int, ...]]:
        """The CPU masks of the cores in each NUMA node, socket and uncore cache, sorted by core ID.

        The key is the CPU mask of that NUMA node, socket or cache.
        """
        elements = {*self.numa_masks.values(), *self.socket_masks.values(), *self.uncore_masks.values()}
        return {element: _find_overlapping_masks(element, self.core_masks) for element in elements}

    @cached_property
    def uncores_of(self) -> Mapping[int, tuple[int, ...]]:
        """A mapping from each NUMA node's CPU mask to the CPU masks of the uncore caches that overlap it, in ID order."""
        return {numa: _find_overlapping_masks(numa, self.uncore_masks) for numa in self.numa_masks.values()}

    @property
    def cpus_per_core(self) -> int:
        """The average number of CPUs per core, rounded down as in the kubelet; 0 if there are no CPUs."""
        return len(self.cpus) // len(self.core_masks) if self.core_masks else 0

    @property
    def cpus_per_socket(self) -> int:
        """The average number of CPUs per socket, rounded down as in the kubelet; 0 if there are no CPUs."""
        return len(self.cpus) // len(self.socket_masks) if self.socket_masks else 0

    @property
    def cpus_per_uncore(self) -> int:
        """The average number of CPUs per uncore cache, rounded down as in the kubelet; 0 if there are no CPUs."""
        return len(self.cpus) // len(self.uncore_masks) if self.uncore_masks else 0


def discover(raw: Iterable[RawCPU]) -> CPUTopology:
    """Build the CPU topology with the kubelet's renumbering (cm/cpumanager/topology, Discover).

    CPUs with the same NUMA node, socket and core number form one core, identified by its lowest CPU ID. A core takes
    the uncore cache ID of its first CPU that has one, or the socket ID if none does.
    """
    ordered = sorted(raw, key=lambda cpu: cpu.id)
    cores: dict[tuple[int, int, int], RawCPU] = {}
    uncores: dict[tuple[int, int, int], int] = {}
    for cpu in ordered:
        key = (cpu.numa, cpu.socket, cpu.core)
        cores.setdefault(key, cpu)
        if cpu.uncore is not None:
            uncores.setdefault(key, cpu.uncore)
    infos = []
    for cpu in ordered:
        key = (cpu.numa, cpu.socket, cpu.core)
        infos.append(CPUInfo(cpu.id, cores[key].id, cpu.socket, cpu.numa, uncores.get(key, cpu.socket)))
    return CPUTopology(
        cpus=tuple(infos),
        core_masks=_build_cpu_masks_by_id((cpu.core, cpu.id) for cpu in infos),
        socket_masks=_build_cpu_masks_by_id((cpu.socket, cpu.id) for cpu in infos),
        numa_masks=_build_cpu_masks_by_id((cpu.numa, cpu.id) for cpu in infos),
        uncore_masks=_build_cpu_masks_by_id((cpu.uncore, cpu.id) for cpu in infos),
    )


@dataclass(frozen=True)
class Machine:
    """The CPU topology, NUMA memory and NUMA distances that policies use."""

    topology: CPUTopology
    # NUMA ID -> resource ("memory", "hugepages-<size>") -> bytes. "memory" is the node's total, and hugepages are the
    # pre-allocated bytes. Includes memory-only NUMA nodes.
    numa_memory: Mapping[int, Mapping[str, int]]
    # NUMA id -> row of the distance file, one column per online node in ascending id order
    distances: Mapping[int, tuple[int, ...]]
    memory_bytes: int | None = None  # the machine's total, which may be less than the sum of the NUMA nodes
    isolated: CPUSet = field(default_factory=CPUSet)  # by the boot option `isolcpus=`; may include offline CPUs
    # "performance" and "efficiency" -> their online CPUs; empty unless the kernel reports both types
    core_types: Mapping[str, CPUSet] = frozendict()
    has_l3: bool = True  # False if sockets stand in for the uncore caches, because the kernel reports none
    is_described: bool = True  # False if the machine is known from a report that lacks the two fields above

    def split_by_core_type(self, cpus: CPUSet) -> dict[str, CPUSet]:
        """Return these CPUs by core type, omitting unused types. The result is empty unless the CPU is hybrid."""
        return {name: cpus & own for name, own in self.core_types.items() if cpus & own}

    @cached_property
    def numa_nodes(self) -> tuple[int, ...]:
        """All NUMA node IDs in ascending order, including memory-only nodes."""
        return tuple(sorted(set(self.numa_memory) | set(self.topology.numa_masks)))

    def hugepage_bytes(self, node: int) -> int:
        """Return the bytes of a NUMA node's memory that are pre-allocated as hugepages of any size."""
        return sum(size for resource, size in self.numa_memory.get(node, {}).items() if resource != "memory")

    @cached_property
    def numa_mask(self) -> NodeMask:
        """The mask of all NUMA nodes, which is the topology manager's default affinity."""
        return node_mask(self.numa_nodes)

    @cached_property
    def nodes_with_memory(self) -> NodeMask:
        """The NUMA nodes that `cpuset.mems` can have; all nodes if the kernel does not report their memory."""
        return node_mask(node for node, own in self.numa_memory.items() if any(own.values())) or self.numa_mask

    @cached_property
    def incomplete_nodes(self) -> NodeMask:
        """The NUMA nodes that lack CPUs, as the memory of a GPU or of a CXL expander does, or that lack memory."""
        return self.numa_mask & ~(node_mask(self.topology.numa_masks) & self.nodes_with_memory)

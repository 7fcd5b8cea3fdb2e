"""The static CPU manager policy: how many exclusive CPUs a container gets, and from which NUMA nodes.

`CPUManager` defines the pools and the full-pcpus-only rule, and `allocate` allocates CPUs. assignment.py selects the
individual CPUs. Pods with pod-level resources in scope pod are admitted in `pinfold.policies.allocation.pod_level`.
Source: kubelet cm/cpumanager/policy_static.go; KEP-3570.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import gcd

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, node_mask, union
from pinfold.model.pod import Container, ContainerKind
from pinfold.model.state import CPUState
from pinfold.model.text.plurals import format_count
from pinfold.policies.cpumanager.assignment import PickOptions, take_cpus
from pinfold.policies.cpumanager.options import StaticOptions
from pinfold.policies.cpumanager.whole_cores import CoreRequest, take_whole_cores, whole_core_counts
from pinfold.policies.rejection import LackOfRoom, SMTAlignmentError
from pinfold.topology.machine import CPUTopology

_NO_CPUS = CPUSet()


class CPUReservationError(BadInputError):
    """The configured CPU reservation is invalid on this machine."""

    hint = "check reservedSystemCPUs, systemReserved and kubeReserved against `pinfold topology`"
    config_keys = ("reservedSystemCPUs", "systemReserved.cpu", "kubeReserved.cpu")


def suggest_reservation(topology: CPUTopology) -> str:
    """Return a hint with a valid setting: the first core, or the first CPU of a machine with one core."""
    first = min(topology.all)
    core = CPUSet(topology.core_masks[topology.by_id[first].core])
    setting = f'reservedSystemCPUs: "{first if core == topology.all else core}"'
    return f"reserve some of the online CPUs, {topology.all}; for example, set `{setting}`"


@dataclass(frozen=True, slots=True)
class CPUManager:
    """The static CPU manager policy, configured for one machine."""

    topology: CPUTopology
    options: StaticOptions
    reserved: CPUSet  # never allocated exclusively
    reserved_physical: CPUSet  # the reserved CPUs and their SMT siblings
    # isolated CPUs are never in the shared pool (see isolated.py); may include offline CPUs
    isolated: CPUSet = field(default_factory=CPUSet)
    # set only for the second attempt at a request that the kubelet's order could not make of whole cores (whole_cores.py)
    searches_cores: bool = False
    # the CPUs that are in `reserved` only for one pod, whose preferences exclude them (`pinfold.policies.accepted_cpus`)
    unaccepted: CPUSet | None = None

    def unallocated_cpus(self, cpu_state: CPUState) -> CPUSet:
        """Return the CPUs of the shared pool, plus the isolated CPUs that are neither reserved nor allocated."""
        return (
            cpu_state.default | ((self.isolated & self.allocatable) - cpu_state.held)
            if self.isolated
            else cpu_state.default
        )

    @property
    def ordinary_and_isolated_pools(self) -> tuple[CPUSet, ...]:
        """The CPU pools for exclusive allocations: (ordinary, isolated), or a single pool if no CPUs are isolated.

        An allocation never mixes the two pools. With full-pcpus-only, a core that has both ordinary and isolated threads
        belongs to neither pool.
        """
        online = self.topology.all
        if not self.isolated:
            return (online,)
        return self.usable(online - self.isolated), self.usable(online & self.isolated)

    def cpu_pool_for_resize(self, current_cpus: CPUSet) -> CPUSet:
        """Return the CPU pool that supplies additional CPUs when a container with `current_cpus` is scaled up.

        This is the isolated pool if all CPUs in `current_cpus` are isolated, and the ordinary pool otherwise.
        """
        return self.ordinary_and_isolated_pools[-1 if current_cpus and current_cpus <= self.isolated else 0]

    def usable(self, free: CPUSet) -> CPUSet:
        """Return the free CPUs that can be allocated exclusively. With full-pcpus-only, only whole free cores qualify."""
        return filter_to_whole_cores(self.topology, free) if self.options.full_pcpus_only else free

    def allows(self, count: int) -> bool:
        """Return whether `count` is a valid number of exclusive CPUs.

        With full-pcpus-only, it must be a multiple of `allocation_granularity`.
        """
        return count % self.allocation_granularity == 0

    @property
    def allocation_granularity(self) -> int:
        """The allocation granularity for exclusive CPUs: the SMT width with full-pcpus-only, otherwise 1.

        If the cores differ in size, it is the greatest common divisor of their sizes.
        """
        if self.allocates_uneven_cores:
            return gcd(*(core.bit_count() for core in self.topology.core_masks.values()))
        return self.pick.cpu_group_size

    @property
    def allocates_uneven_cores(self) -> bool:
        """Whether allocations are whole cores of different sizes, so that a request may fit although a smaller one does not."""
        return self.options.full_pcpus_only and self.uneven_cores

    @property
    def group_size(self) -> int:
        """The average number of threads per core (the SMT width), rounded down as in the kubelet's messages."""
        return self.topology.cpus_per_core

    @property
    def pick(self) -> PickOptions:
        return pick_options(self.topology, self.options)

    @property
    def allocatable(self) -> CPUSet:
        """The assignable CPUs: all that are not reserved, whether free or allocated."""
        return self.topology.all - self.reserved

    @property
    def managed(self) -> CPUSet:
        """The shared pool of an empty node: all CPUs except isolated and strictly reserved ones."""
        cpus = (
            self.allocatable | (self.unaccepted or _NO_CPUS) if self.options.strict_reservation else self.topology.all
        )
        return cpus - self.isolated

    @property
    def uneven_cores(self) -> bool:
        """Whether the cores differ in their number of threads, as with hybrid CPUs or offline SMT siblings."""
        return self.topology.uneven_cores


def pick_options(topology: CPUTopology, options: StaticOptions) -> PickOptions:
    """Return the CPU selection options for these policy options."""
    return PickOptions(
        distribute_across_numa=options.distribute_across_numa,
        distribute_across_cores=options.distribute_across_cores,
        prefer_uncore=options.prefer_uncore,
        spread_by_topology=options.spread_by_topology,
        cpu_group_size=topology.cpus_per_core if options.full_pcpus_only else 1,
    )


def reserve(
    topology: CPUTopology, options: StaticOptions, explicit: CPUSet, count: int, isolated: CPUSet = _NO_CPUS
) -> CPUManager:
    """Create the static policy and reserve CPUs for the system.

    explicit: the CPUs to reserve. If empty, `count` CPUs are selected with the normal allocation algorithm.
    isolated: the isolated CPUs, which are never shared. Automatic selection uses them only if there are too few other CPUs.

    Raises CPUReservationError if the number of reserved CPUs differs from `count`, a reserved CPU does not exist, or the
    shared pool would be empty.
    """
    reserved = explicit
    if not reserved and count <= topology.num_cpus:
        ordinary, pick = topology.all - isolated, pick_options(topology, options)
        reserved = take_cpus(topology, ordinary, min(count, len(ordinary)), pick)
        reserved |= take_cpus(topology, topology.all - reserved, count - len(reserved), pick)
    if len(reserved) != count:
        raise CPUReservationError(
            f"[cpumanager] unable to reserve the required amount of CPUs (size of {reserved} did not equal {count})",
            hint=suggest_reservation(topology),
        )
    physical = 0
    for cpu in reserved:
        info = topology.by_id.get(cpu)
        if info is None:
            raise CPUReservationError(
                f"[cpumanager] unable to build the reserved physical CPUs from the reserved set: unknown CPU ID: {cpu}",
                hint=suggest_reservation(topology),
            )
        physical |= topology.core_masks[info.core]
    manager = CPUManager(topology, options, reserved, CPUSet(physical), isolated)
    if isolated & topology.all and not manager.managed:
        raise CPUReservationError(
            f"no CPU is left for the shared pool: CPUs {isolated} are isolated, and CPUs {reserved} are strictly reserved",
            hint="turn off strict-cpu-reservation, isolate fewer CPUs, or set node.isolatedCPUs: ignore",
        )
    return manager


def exclusive_cpus(container: Container) -> int:
    """Return the number of exclusive CPUs for a container of a Guaranteed pod; 0 if its CPU request is fractional.

    The request is first rounded up to whole millicores.
    """
    quantity = container.resources.requests.get("cpu")
    if quantity is None or quantity.value() * 1000 != quantity.milli_value():
        return 0
    return max(quantity.value(), 0)


def check_physical_cpus(manager: CPUManager, shared: CPUSet, cpus: int, *, held: int = 0) -> None:
    """Check that a request can be satisfied with whole free cores, if full-pcpus-only is set.

    held: the number of CPUs that a container already has, if `cpus` are added by a resize.

    Raises SMTAlignmentError if the count is not a multiple of the SMT width, or exceeds the free CPUs outside reserved cores.
    """
    if not manager.options.full_pcpus_only or cpus == 0:
        return
    if not manager.allows(cpus):
        raise SMTAlignmentError.not_multiple(cpus, manager.allocation_granularity)
    free = shared - manager.reserved_physical
    if cpus > len(free):
        hint = _suggest_fewer_cpus(manager, free, cpus, held) if manager.uneven_cores else ""
        raise SMTAlignmentError.not_enough(len(free), cpus, manager.group_size, hint=hint)


def _suggest_fewer_cpus(manager: CPUManager, free: CPUSet, cpus: int, held: int = 0) -> str:
    most = held + whole_core_counts(manager.topology, free, cpus - 1)[0]
    fewer = f"request at most {format_count(most, 'CPU')}, or " if most else ""
    return f"{fewer}wait for other pods to terminate"


def allocate(
    manager: CPUManager,
    shared: CPUSet,
    cpus: int,
    affinity: NodeMask | None,
    reusable: CPUSet,
    *,
    min_numa_nodes: int = 0,
    requests: Sequence[CoreRequest] = (),
) -> CPUSet:
    """Select `cpus` exclusive CPUs, first within the NUMA affinity and then from any NUMA node.

    shared: the CPUs of the shared pool, from which exclusive CPUs are taken.
    affinity: the NUMA nodes of the merged topology hint; None for no preference.
    reusable: the CPUs of the pod's terminated init containers.
    min_numa_nodes: the number of NUMA nodes that the devices' topology hint requires. If it is set, the nodes of
        `affinity` are used before the rest of their sockets, even with align-by-socket.
    requests: with `searches_cores`, this request and those of the pod's later containers, for which cores are left.

    Raises NotEnoughCPUs or SMTAlignmentError.
    """
    candidates = (shared - manager.reserved) | reusable
    # With uniform cores, keep the free threads of half-used cores: they affect the kubelet's ordering of cores.
    if manager.uneven_cores:
        candidates = manager.usable(candidates)
    if manager.searches_cores:
        wanted = [each for each in requests if each.pool == requests[0].pool] or [CoreRequest(cpus, candidates)]
        if found := _search_whole_cores(manager, candidates, wanted, affinity, reusable, min_numa_nodes):
            return found
    taken = CPUSet()
    for region in _aligned_regions(manager, affinity, min_numa_nodes):
        aligned = (candidates & region) - taken
        count = min(cpus - len(taken), len(aligned))
        taken |= take_cpus(
            manager.topology, aligned, count, manager.pick, min_numa_nodes=0 if taken else min_numa_nodes
        )
    rest = take_cpus(manager.topology, candidates - taken, cpus - len(taken), manager.pick)
    result = taken | rest
    if manager.uneven_cores and (loose := result - manager.usable(result)):
        raise SMTAlignmentError.uneven(
            loose, cpus, hint=_suggest_fewer_cpus(manager, candidates, cpus), shortage=LackOfRoom()
        )
    return result


def _search_whole_cores(
    manager: CPUManager,
    free: CPUSet,
    requests: Sequence[CoreRequest],
    affinity: NodeMask | None,
    reusable: CPUSet,
    min_numa_nodes: int,
) -> CPUSet | None:
    """Select whole cores for the first request from the smallest part of the machine that has them; None if none does.

    Within that part, the selection stays as close as possible to that of `take_cpus`, which applies the policy options.
    """
    topology = manager.topology
    aligned = _aligned_regions(manager, affinity, min_numa_nodes) or [topology.all]
    levels = [topology.uncore_masks] if manager.options.prefer_uncore else []
    levels += [topology.numa_masks, topology.socket_masks]
    parts: list[CPUSet] = []
    if min_numa_nodes <= 1:
        for masks in levels:
            parts += sorted((free & aligned[0] & CPUSet(mask) for mask in masks.values()), key=len)

    def preferred(region: CPUSet) -> list[CPUSet]:
        usual = take_cpus(topology, region, requests[0].count, manager.pick, min_numa_nodes=min_numa_nodes)
        return [*aligned, reusable, usual]

    return take_whole_cores(topology, free, requests, aligned[-1], [*parts, *aligned, free], preferred)


def _aligned_regions(manager: CPUManager, affinity: NodeMask | None, min_numa_nodes: int) -> list[CPUSet]:
    """Return the CPU sets that are aligned with a hint, best first. Each contains the previous one."""
    if affinity is None:
        return []
    widest = affine_cpus(manager, affinity)
    return [_cpus_of_numa_nodes(manager.topology, affinity), widest] if min_numa_nodes else [widest]


def _cpus_of_numa_nodes(topology: CPUTopology, nodes: NodeMask) -> CPUSet:
    return CPUSet(sum(topology.numa_masks.get(node, 0) for node in node_ids(nodes)))


def affine_cpus(manager: CPUManager, affinity: NodeMask) -> CPUSet:
    """Return the CPUs of a hint's NUMA nodes or, with align-by-socket, of their sockets."""
    topology = manager.topology
    mask = _cpus_of_numa_nodes(topology, affinity).mask
    if manager.options.align_by_socket:
        # widen the hint to whole sockets, so that NUMA nodes of the same socket are used before those of other sockets
        mask = sum(cpus for cpus in topology.socket_masks.values() if cpus & mask)
    return CPUSet(mask)


def numa_nodes_of(topology: CPUTopology, cpus: CPUSet) -> NodeMask | None:
    """Return the NUMA nodes of these CPUs; None if the machine has none of the CPUs."""
    return node_mask(node for node, mask in topology.numa_masks.items() if mask & cpus.mask) or None


def cpus_of_numa_nodes(manager: CPUManager, nodes: NodeMask) -> CPUSet:
    """Return all CPUs of these NUMA nodes."""
    return union(CPUSet(manager.topology.numa_masks.get(node, 0)) for node in node_ids(nodes))


def filter_to_whole_cores(topology: CPUTopology, cpus: CPUSet) -> CPUSet:
    """Return the CPUs of the cores that are entirely within `cpus`."""
    return CPUSet(sum(core for core in topology.core_masks.values() if not core & ~cpus.mask))


def check_whole_cores(manager: CPUManager, cpus: CPUSet) -> None:
    """With full-pcpus-only, raise SMTAlignmentError if `cpus` contains only part of a core."""
    loose = cpus - manager.usable(cpus)
    if loose:
        raise SMTAlignmentError.uneven(loose, len(cpus))


def reusable_after(kind: ContainerKind, reusable: CPUSet, cpus: CPUSet) -> CPUSet:
    """Return the CPUs that later containers can reuse, after a container has been allocated `cpus`.

    An init container's CPUs become reusable. Any other container's CPUs are no longer reusable.
    """
    return reusable | cpus if kind is ContainerKind.INIT else reusable - cpus

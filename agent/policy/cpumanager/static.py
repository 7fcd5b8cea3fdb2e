"""The static CPU manager policy: how many exclusive CPUs a container gets, and from which NUMA nodes.

`CPUManager` has the pools and the rule of full-pcpus-only, `allocate` gives CPUs. Which of several CPUs are picked is decided in
assignment.py; pods with pod-level resources in scope pod are admitted in `agent.policy.admission.pod_level`.
Source: kubelet cm/cpumanager/policy_static.go; KEP-3570.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from agent.errors import BadInputError
from agent.model.cpuset import CPUSet, NodeMask, node_ids, node_mask
from agent.model.machine import CPUTopology
from agent.model.pod import Container, ContainerKind
from agent.model.state import CPUState
from agent.policy.cpumanager.assignment import PickOptions, take_cpus
from agent.policy.cpumanager.options import StaticOptions
from agent.policy.refusal import SMTAlignmentError

_NO_CPUS = CPUSet()


class CPUReservationError(BadInputError):
    """The reserved CPUs cannot be what the configuration says."""

    hint = "check reservedSystemCPUs, systemReserved and kubeReserved against `pinfold topology`"


@dataclass(frozen=True, slots=True)
class CPUManager:
    """The static policy on one machine."""

    topology: CPUTopology
    options: StaticOptions
    reserved: CPUSet  # never given exclusively
    reserved_physical: CPUSet  # the reserved CPUs and their SMT siblings
    isolated: CPUSet = field(default_factory=CPUSet)  # never shared, see isolated.py; may include offline CPUs

    def free(self, cpu: CPUState) -> CPUSet:
        """Return the shared pool, plus the isolated CPUs that can be granted and that no pod holds."""
        return cpu.default | ((self.isolated & self.allocatable) - cpu.held) if self.isolated else cpu.default

    @property
    def kinds(self) -> tuple[CPUSet, ...]:
        """The sets within one of which a container's CPUs lie: all CPUs, or the ordinary and the isolated ones.

        With full-pcpus-only a core whose threads are of both kinds is in neither.
        """
        online = self.topology.all
        if not self.isolated:
            return (online,)
        return self.usable(online - self.isolated), self.usable(online & self.isolated)

    def kind_of(self, held: CPUSet) -> CPUSet:
        """Return the kind within which these CPUs grow: the ordinary one unless all of them are isolated."""
        return self.kinds[-1 if held and held <= self.isolated else 0]

    def usable(self, free: CPUSet) -> CPUSet:
        """Those of the free CPUs that can be given exclusively: with full-pcpus-only the CPUs of whole free cores."""
        return _whole_cores(self.topology, free) if self.options.full_pcpus_only else free

    def allows(self, count: int) -> bool:
        """Whether one container can have `count` exclusive CPUs: with full-pcpus-only a multiple of the SMT width."""
        return count % self.step == 0

    @property
    def step(self) -> int:
        """Exclusive CPUs are granted in multiples of this: the SMT width with full-pcpus-only, else 1."""
        return self.pick.cpu_group_size

    @property
    def group_size(self) -> int:
        """The SMT width: the machine-wide integer average that the kubelet's messages quote."""
        return self.topology.cpus_per_core

    @property
    def pick(self) -> PickOptions:
        return pick_options(self.topology, self.options)

    @property
    def allocatable(self) -> CPUSet:
        """Every CPU that can be given exclusively, free or not."""
        return self.topology.all - self.reserved

    @property
    def managed(self) -> CPUSet:
        """Every CPU that is shared unless a pod holds it: no isolated one, and with strict reservation no reserved one."""
        return (self.allocatable if self.options.strict_reservation else self.topology.all) - self.isolated

    @property
    def uneven_cores(self) -> bool:
        """Whether cores differ in size (hybrid chips, offline siblings): there averages mean nothing."""
        return self.topology.uneven_cores


def pick_options(topology: CPUTopology, options: StaticOptions) -> PickOptions:
    """How CPUs are picked under these options."""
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
    """The static policy with its reserved CPUs: the explicit set, or `count` CPUs picked as for a container.

    isolated: CPUs that are never shared. They are picked last.
    Raises CPUReservationError if the set's size is not `count`, a CPU does not exist, or all CPUs to share are isolated.
    """
    reserved = explicit
    if not reserved and count <= topology.num_cpus:
        ordinary, pick = topology.all - isolated, pick_options(topology, options)
        reserved = take_cpus(topology, ordinary, min(count, len(ordinary)), pick)
        reserved |= take_cpus(topology, topology.all - reserved, count - len(reserved), pick)
    if len(reserved) != count:
        raise CPUReservationError(
            f"[cpumanager] unable to reserve the required amount of CPUs (size of {reserved} did not equal {count})"
        )
    physical = 0
    for cpu in reserved:
        info = topology.by_id.get(cpu)
        if info is None:
            raise CPUReservationError(
                f"[cpumanager] unable to build the reserved physical CPUs from the reserved set: unknown CPU ID: {cpu}"
            )
        physical |= topology.core_masks[info.core]
    manager = CPUManager(topology, options, reserved, CPUSet(physical), isolated)
    if isolated & topology.all and not manager.managed:
        raise CPUReservationError(
            f"no CPU is left for the shared pool: CPUs {isolated} are isolated, and {reserved} are strictly reserved",
            hint="turn off strict-cpu-reservation, isolate fewer CPUs, or set node.isolatedCPUs: ignore",
        )
    return manager


def exclusive_cpus(container: Container) -> int:
    """The whole number of CPUs that a container of a Guaranteed pod requests; 0 where it requests none or a fraction.

    Whole means that the request rounded up, times 1000, is the request in millicores rounded up.
    """
    quantity = container.resources.requests.get("cpu")
    if quantity is None or quantity.value() * 1000 != quantity.milli_value():
        return 0
    return max(quantity.value(), 0)


def check_physical_cpus(manager: CPUManager, shared: CPUSet, cpus: int) -> None:
    """full-pcpus-only: refuse a count that is not allowed, or larger than what is free beside the reserved cores.

    Raises SMTAlignmentError.
    """
    if not manager.options.full_pcpus_only or cpus == 0:
        return
    if not manager.allows(cpus):
        raise SMTAlignmentError.not_multiple(cpus, manager.group_size)
    free = shared - manager.reserved_physical
    if cpus > len(free):
        raise SMTAlignmentError.not_enough(len(free), cpus, manager.group_size)


def allocate(
    manager: CPUManager,
    shared: CPUSet,
    cpus: int,
    affinity: NodeMask | None,
    reusable: CPUSet,
    *,
    min_numa_nodes: int = 0,
) -> CPUSet:
    """Pick `cpus` exclusive CPUs: from the affinity first, the rest from anywhere.

    shared: the shared pool. affinity: the merged hint's NUMA nodes, None = any. reusable: CPUs of the pod's finished init
    containers. min_numa_nodes: nodes a device hint forces (see `take_cpus`). Raises NotEnoughCPUs, SMTAlignmentError.
    """
    candidates = (shared - manager.reserved) | reusable
    # Where all cores have one size, threads that are free alone stay in: they count in the kubelet's order of the cores.
    if manager.uneven_cores:
        candidates = manager.usable(candidates)
    taken = CPUSet()
    if affinity is not None:
        aligned = candidates & affine_cpus(manager, affinity)
        taken = take_cpus(
            manager.topology, aligned, min(cpus, len(aligned)), manager.pick, min_numa_nodes=min_numa_nodes
        )
    rest = take_cpus(manager.topology, candidates - taken, cpus - len(taken), manager.pick)
    result = taken | rest
    if manager.uneven_cores:
        check_whole_cores(manager, result)
    return result


def affine_cpus(manager: CPUManager, affinity: NodeMask) -> CPUSet:
    """The CPUs of a hint's NUMA nodes; with align-by-socket those of the sockets in which they lie."""
    topology = manager.topology
    mask = 0
    for node in node_ids(affinity):
        mask |= topology.numa_masks.get(node, 0)
    if manager.options.align_by_socket:
        # the hint is widened to whole sockets, so that a socket's other nodes come before another socket
        mask = sum(cpus for cpus in topology.socket_masks.values() if cpus & mask)
    return CPUSet(mask)


def numa_nodes_of(topology: CPUTopology, cpus: CPUSet) -> NodeMask | None:
    """The NUMA nodes in which these CPUs lie; None where this machine has none of the CPUs."""
    found = {topology.by_id[cpu].numa for cpu in cpus & topology.all}
    return node_mask(found) if found else None


def _whole_cores(topology: CPUTopology, cpus: CPUSet) -> CPUSet:
    """Those of the CPUs whose core is completely among them."""
    return CPUSet(sum(core for core in topology.core_masks.values() if not core & ~cpus.mask))


def check_whole_cores(manager: CPUManager, cpus: CPUSet) -> None:
    """full-pcpus-only: refuse a set with a part of a core. Raises SMTAlignmentError."""
    loose = cpus - manager.usable(cpus)
    if loose:
        raise SMTAlignmentError.uneven(loose, len(cpus))


def reusable_after(kind: ContainerKind, reusable: CPUSet, cpus: CPUSet) -> CPUSet:
    """What later containers of the pod may reuse once this one has its CPUs: an init container adds, the others use up."""
    return reusable | cpus if kind is ContainerKind.INIT else reusable - cpus

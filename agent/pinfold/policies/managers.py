"""Creates a node's resource managers from the kubelet's settings, and validates the settings against the machine.

The entry point is `start`. Invalid settings are rejected with the kubelet's error messages (kubelet
cm/container_manager_linux.go, NewContainerManager).
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import combinations
from typing import Literal

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet, node_mask
from pinfold.model.problems import Problem, advise
from pinfold.model.state import PolicyInForce, StartCPUs
from pinfold.model.versions import ResizeRule, is_version_at_least
from pinfold.policies.cpumanager import static as cpu_static
from pinfold.policies.cpumanager.options import CPUOptionError, StaticOptions
from pinfold.policies.cpumanager.static import CPUManager, CPUReservationError
from pinfold.policies.feature_gates import FeatureGateError, FeatureGates
from pinfold.policies.go_text import print_bytes, print_map, quote
from pinfold.policies.memorymanager import static as memory_static
from pinfold.policies.memorymanager.static import MemoryManager
from pinfold.policies.pods.partitions import Partitions
from pinfold.policies.topologymanager.distances import numa_distances
from pinfold.policies.topologymanager.options import (
    ALLOCATION_STRATEGY,
    PREFER_CLOSEST,
    AllocationStrategy,
    TopologyOptionError,
    TopologyPolicy,
    TopologyPolicyName,
    TopologyScope,
    validate_topology_options,
)
from pinfold.topology.machine import Machine

_MIB = 1 << 20


class StartError(BadInputError):
    """The managers cannot start with this configuration on this machine."""

    def __init__(self, stage: str, message: str, *, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.stage = stage  # the manager that failed to start


@dataclass(frozen=True, slots=True)
class ManagerConfig:
    """The configuration of the resource managers. Names and meanings follow KubeletConfiguration."""

    cpu_policy: str = "none"
    cpu_options: Mapping[str, str] = frozendict()
    reserved_cpus: CPUSet = field(default_factory=CPUSet)  # reservedSystemCPUs
    reserved_cpu_millis: int | None = None  # cpu of kubeReserved + systemReserved; None: the size of reserved_cpus
    memory_policy: str = "None"
    reserved_memory: Mapping[int, Mapping[str, int]] = frozendict()  # NUMA id -> resource -> bytes
    # resource -> bytes of kubeReserved + systemReserved + evictionHard; None: the sum of reserved_memory
    node_reserved_memory: Mapping[str, int] | None = None
    topology_policy: str = "none"
    topology_scope: str = "container"
    topology_options: Mapping[str, str] = frozendict()
    feature_gates: Mapping[str, bool] = frozendict()
    kubelet_version: str = "1.36"
    # the minimum size of the shared pool; None: 1 if no reserved CPU is in the shared pool, else 0
    min_shared_cpus: int | None = None
    # the CPUs of `isolcpus=`, if `node.isolatedCPUs` is `exclusive`
    isolated_cpus: CPUSet = field(default_factory=CPUSet)
    # the CPUs of host units with CPUAffinity= or AllowedCPUs=, smallest set first; see `pinfold.policies.host_units.avoidance`
    confined_cpus: tuple[CPUSet, ...] = ()
    # False if pods keep their CFS quota, as with `enforcement.podQuota: strict`, or have none; affects only warnings
    removes_pod_quotas: bool = True
    partitions: Partitions = None  # OpenShift's workload partitions


class PlacementHint(StrEnum):
    """What steers an allocation, but is never needed for one."""

    HOST_UNITS = "avoidance of host units"
    PREDICTION = "the scheduler's prediction"
    CLAIMS = "alignment with claimed devices"


@dataclass(frozen=True, slots=True)
class Managers:
    """A node's configured CPU, memory and topology managers, with its machine model and feature gates."""

    machine: Machine
    gates: FeatureGates
    topology: TopologyPolicy
    cpu: CPUManager | None  # None with the policy `none`
    memory: MemoryManager | None  # None with the policy `None`
    min_shared_cpus: int = 0
    config: ManagerConfig = field(default_factory=ManagerConfig)  # the configuration that they were started with
    start_cpus: StartCPUs = field(default_factory=StartCPUs)  # set for one decision, by `with_start_cpus`
    ignored_hint: PlacementHint | None = None  # set only for a decision that has failed with that hint
    divides_cpus: bool = True  # False only in the second attempt of a resize, which follows the merged hint alone
    # Called before each attempt to admit a pod or a container, or to resize a pod. It may raise, to end a search.
    before_trial: Callable[[], None] = field(default=lambda: None, compare=False, repr=False)

    @property
    def online_isolated_cpus(self) -> CPUSet:
        """The online CPUs that are kept out of the shared pool because they are isolated."""
        return CPUSet() if self.cpu is None else self.cpu.isolated & self.cpu.topology.all

    @property
    def removes_pod_quotas(self) -> bool:
        """Whether a pod's CFS quota is removed for the sake of its exclusive CPUs."""
        return self.config.removes_pod_quotas and self.gates.disable_cpu_quota_with_exclusive_cpus

    @property
    def resize_rule(self) -> ResizeRule:
        """How a pod is counted during a resize."""
        return ResizeRule.of(self.config.kubelet_version)

    @property
    def aligned(self) -> bool:
        """Whether resources are aligned to NUMA nodes, which is true for every topology policy except `none`."""
        return self.topology.name is not TopologyPolicyName.NONE

    @property
    def follows_devices(self) -> bool:
        """Whether the rules of `pinfold.policies.allocation.locality` apply."""
        return self.aligned and self.divides_cpus

    @property
    def discounted_cpus(self) -> CPUSet:
        """The CPUs that do not count as room when the fewest NUMA nodes for a request are determined.

        The kubelet counts reserved CPUs, so `restricted` rejects 16 CPUs on two empty NUMA nodes with 14 assignable ones each
        (kubernetes#132187). No other policy rejects a pod for that, so those keep the kubelet's hints.
        """
        if self.cpu is None or self.topology.name is not TopologyPolicyName.RESTRICTED:
            return CPUSet()
        return self.cpu.reserved - (self.cpu.unaccepted or CPUSet())

    @property
    def numa_cpu_capacities(self) -> dict[int, int]:
        """The number of CPUs by NUMA node, without `discounted_cpus`."""
        counted = ~self.discounted_cpus.mask
        return {node: (cpus & counted).bit_count() for node, cpus in self.machine.topology.numa_masks.items()}

    @property
    def effective_scope(self) -> TopologyScope:
        """The topology scope in effect. With topology policy `none`, it is always `container`."""
        return self.topology.scope if self.aligned else TopologyScope.CONTAINER


def start(machine: Machine, config: ManagerConfig) -> Managers:
    """Create the resource managers for this machine.

    Raises StartError, with the kubelet's message, for the first manager whose configuration is invalid.
    """
    try:
        gates = FeatureGates.of(config.feature_gates, kubelet_version=config.kubelet_version)
    except FeatureGateError as error:
        raise StartError("gates", str(error), hint=error.hint).for_keys("featureGates") from error
    topology = _start_topology_manager(machine, config)
    cpu = _start_cpu_manager(machine, config, gates)
    memory = _start_memory_manager(machine, config)
    if config.min_shared_cpus is not None:
        min_shared = config.min_shared_cpus
    else:
        min_shared = 1 if cpu is not None and not cpu.reserved & cpu.managed else 0
    return Managers(machine, gates, topology, cpu, memory, min_shared, config)


def _start_topology_manager(machine: Machine, config: ManagerConfig) -> TopologyPolicy:
    try:
        return validate_topology_options(
            config.topology_policy,
            config.topology_scope,
            config.topology_options,
            machine.numa_mask,
            machine.distances,
        )
    except TopologyOptionError as error:
        keys = ("topologyManagerPolicyOptions", "topologyManagerPolicy")
        raise StartError("topology_manager_new", str(error), hint=error.hint).for_keys(*keys) from error


def _start_cpu_manager(machine: Machine, config: ManagerConfig, gates: FeatureGates) -> CPUManager | None:
    stage = "cpu_manager_new"
    if config.cpu_policy == "none":
        if config.cpu_options:
            given = print_map(config.cpu_options)
            raise StartError(
                stage,
                f"new none policy error: None policy: received unsupported options={given}",
                hint="remove cpuManagerPolicyOptions or set cpuManagerPolicy: static",
            ).for_keys("cpuManagerPolicyOptions")
        return None
    if config.cpu_policy != "static":
        raise StartError(
            stage, f"unknown policy: {quote(config.cpu_policy)}", hint="set cpuManagerPolicy to none or static"
        )
    millis = config.reserved_cpu_millis
    count = len(config.reserved_cpus) if millis is None else -(-millis // 1000)
    if count <= 0:
        raise StartError(
            stage,
            "[cpumanager] the static policy requires systemreserved.cpu + kubereserved.cpu to be greater than zero",
            hint=cpu_static.suggest_reservation(machine.topology),
        ).for_keys("cpuManagerPolicy")
    try:
        options = StaticOptions.parse(config.cpu_options, gates)
        options = replace(options, spread_by_topology=is_version_at_least(config.kubelet_version, 38))
        _check_align_by_socket(machine, config, options)
        return cpu_static.reserve(machine.topology, options, config.reserved_cpus, count, config.isolated_cpus)
    except (CPUOptionError, CPUReservationError) as error:
        message = f"new static policy error: {error}"
        raise StartError(stage, message, hint=error.hint).for_keys(*error.config_keys) from error


def _check_align_by_socket(machine: Machine, config: ManagerConfig, options: StaticOptions) -> None:
    if not options.align_by_socket:
        return
    if config.topology_policy == "single-numa-node":
        raise CPUOptionError(  # "Topolgy" is the kubelet's spelling, on which dashboards match
            "Topolgy manager single-numa-node policy is incompatible with CPUManager align-by-socket policy option"
        )
    if len(machine.topology.socket_masks) > len(machine.topology.numa_masks):
        raise CPUOptionError(
            "Align by socket is not compatible with hardware where number of sockets are more than number of NUMA"
        )


def policy_in_force(managers: Managers, config: ManagerConfig) -> PolicyInForce:
    """Return the policy settings to persist in the state, so that a later start can detect changes."""
    return PolicyInForce(
        cpu_policy=config.cpu_policy,
        cpu_options=dict(config.cpu_options),
        online=managers.machine.topology.all,
        reserved_cpus=managers.cpu.reserved if managers.cpu is not None else config.reserved_cpus,
        memory_policy=config.memory_policy,
        reserved_memory=config.reserved_memory if managers.memory is not None else {},
        topology_policy=str(managers.topology.name),
        topology_scope=str(managers.topology.scope),
        topology_options=dict(config.topology_options),
    )


def _start_memory_manager(machine: Machine, config: ManagerConfig) -> MemoryManager | None:
    stage = "memory_manager_new"
    match config.memory_policy:
        case "None":
            return None
        case "BestEffort":
            raise StartError(
                stage,
                'policy "BestEffort" is not available for platform "linux"',
                hint="set memoryManagerPolicy to None or Static",
            ).for_keys("memoryManagerPolicy")
        case "Static":
            pass
        case other:
            raise StartError(stage, f"unknown policy: {quote(other)}", hint="set memoryManagerPolicy to None or Static")
    node_reserved = config.node_reserved_memory
    if node_reserved is None:
        sums: dict[str, int] = {}
        for amounts in config.reserved_memory.values():
            for resource, amount in amounts.items():
                sums[resource] = sums.get(resource, 0) + amount
        node_reserved = sums
    try:
        return memory_static.reserve(machine, config.reserved_memory, node_reserved)
    except memory_static.MemoryReservationError as error:
        hint = f"{error.hint}; for example, set {_suggest_reserved_memory(machine, node_reserved)}"
        raise StartError(stage, str(error), hint=hint).for_keys("reservedMemory", "memoryManagerPolicy") from error


def _suggest_reserved_memory(machine: Machine, node_reserved: Mapping[str, int]) -> str:
    """Return a setting that divides the reserved memory evenly, because the host takes pages wherever it has CPUs."""
    amounts = {resource: amount for resource, amount in node_reserved.items() if amount}
    threshold = "" if "memory" in amounts else "`evictionHard: {memory.available: 100Mi}` and "
    total = amounts.pop("memory", 100 * _MIB)
    nodes = [node for node in machine.numa_nodes if not machine.incomplete_nodes >> node & 1]
    first, *others = nodes or [node for node in machine.numa_nodes if machine.nodes_with_memory >> node & 1]
    share = total // (1 + len(others)) // _MIB * _MIB
    entries = [_format_reservation(first, {"memory": total - share * len(others), **amounts})]
    if share:
        entries += (_format_reservation(node, {"memory": share}) for node in others)
    return f"{threshold}`reservedMemory: [{', '.join(entries)}]`"


def _format_reservation(node: int, amounts: Mapping[str, int]) -> str:
    limits = ", ".join(f'{resource}: "{print_bytes(amount)}"' for resource, amount in amounts.items())
    return f"{{numaNode: {node}, limits: {{{limits}}}}}"


def why_nothing_is_pinned(managers: Managers) -> str:
    """Return why no pod can get exclusive CPUs on this node; "" if pods can."""
    if managers.cpu is None:
        return "cpuManagerPolicy is none: no container gets exclusive CPUs"
    if not managers.cpu.allocatable:
        return f"all {len(managers.machine.topology.all)} CPUs are reserved: no container gets exclusive CPUs"
    return ""


def suggest_closest_numa_nodes(managers: Managers) -> str:
    """Return the suggestion to set prefer-closest-numa-nodes; "" if it would change nothing, or has been set either way."""
    machine, options = managers.machine, managers.config.topology_options
    can_span = managers.topology.name in (TopologyPolicyName.BEST_EFFORT, TopologyPolicyName.RESTRICTED)
    if not can_span or PREFER_CLOSEST in options or (managers.cpu is None and managers.memory is None):
        return ""
    nodes, sockets = machine.topology.numa_masks, machine.topology.socket_masks
    most_nodes = max(sum(1 for cpus in nodes.values() if cpus & socket) for socket in sockets.values())
    if most_nodes < 2 or not all(map(machine.distances.get, machine.numa_nodes)):
        return ""
    distances = numa_distances(machine.numa_mask, machine.distances)
    if len({distances.total(node_mask(pair)) for pair in combinations(nodes, 2)}) < 2:
        return ""
    return (
        f"a socket has {most_nodes} NUMA nodes, and a new pod that needs several gets the lowest IDs, however far apart "
        f"they are; to prefer the closest, {_advise_topology_option(managers, PREFER_CLOSEST, 'true')}"
    )


def suggest_spreading(managers: Managers) -> str:
    """Return the advice to spread pods over the NUMA nodes; "" if it would not help, or a strategy has been chosen.

    A NUMA node without CPUs is always the least allocated, so spreading would send the memory of shared pods there.
    """
    machine = managers.machine
    if not managers.aligned or (managers.cpu is None and managers.memory is None):
        return ""
    if ALLOCATION_STRATEGY in managers.config.topology_options:
        return ""
    if managers.memory is None:
        can_spread = sum(map(bool, machine.topology.numa_masks.values())) > 1
    else:
        can_spread = (
            machine.nodes_with_memory.bit_count() > 1 and not machine.nodes_with_memory & machine.incomplete_nodes
        )
    if not can_spread:
        return ""
    advice = _advise_topology_option(managers, ALLOCATION_STRATEGY, AllocationStrategy.LEAST_ALLOCATED)
    return f"to spread new pods over the NUMA nodes, {advice}"


def _advise_topology_option(managers: Managers, name: str, value: str) -> str:
    # The map replaces one that is inherited from the kubelet config, so the other options are repeated.
    options = {**managers.config.topology_options, name: value}
    entries = ", ".join(f"{key}: {quote(text)}" for key, text in options.items())
    return f"set `topologyManagerPolicyOptions: {{{entries}}}` in pinfold's configuration"


def isolcpus_warning(managers: Managers) -> Problem | Literal[""]:
    """Return a warning with a suggested fix if the configuration conflicts with `isolcpus=`; otherwise return ""."""
    isolated, cpu = managers.machine.isolated & managers.machine.topology.all, managers.cpu
    if cpu is not None and cpu.isolated:
        if not (both := cpu.reserved & isolated):
            return ""
        return advise(
            f"reserved CPUs {both} are isolated (isolcpus=) and node.isolatedCPUs is set to exclusive, "
            "so neither shared nor exclusive containers use them",
            "reserve CPUs that are not isolated",
        )
    if cpu is not None:
        isolated &= cpu.managed
    if not isolated:
        return ""
    policy = "" if cpu is not None else "cpuManagerPolicy: static with "
    return advise(
        f"CPUs {isolated} are isolated (isolcpus=) but used as ordinary CPUs, so a container's threads may all run on "
        "one CPU",
        f"set {policy}node.isolatedCPUs: exclusive",
    )

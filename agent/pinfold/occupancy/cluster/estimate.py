"""Approximate admission inputs for a node whose agent publishes only the zones of its NodeResourceTopology object.

Zones contain CPU counts, not CPU IDs. The estimate therefore assumes one CPU per core, one socket per NUMA node, and default
policy options and feature gates.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import count, islice

from pinfold.errors import BadInputError
from pinfold.model.cpuset import MAX_CPUS, MAX_NODES, CPUSet
from pinfold.model.occupancy import ADMISSION, ALLOCATION_DETAILS
from pinfold.model.pod import CPU, is_memory
from pinfold.model.state import CPUState, Grants, MemoryState, MemoryTable, NUMANodeState
from pinfold.occupancy.annotations.admission_inputs import AdmissionInputs, decode_admission_inputs
from pinfold.occupancy.annotations.allocation_details import DETAILS_SCHEMA
from pinfold.occupancy.annotations.status import parse_annotation
from pinfold.occupancy.cluster.nodes import ENABLE_STATUS, PublishedTopology
from pinfold.occupancy.rules.values import Amounts, NodePolicies
from pinfold.policies.managers import ManagerConfig, start
from pinfold.policies.memorymanager.static import MemoryManager
from pinfold.reconcile.decision_log.records import with_core_facts
from pinfold.reconcile.tokens.device_choice import DeviceInventory
from pinfold.topology.machine import Machine, RawCPU, discover

_MAX_DEVICES = 1 << 16  # of one resource on one NUMA node; bounds what a damaged object can make us allocate
_NO_CPUS = Amounts(0, 0, 0, 0)


def estimate_admission_inputs(policies: NodePolicies, zones: Mapping[int, Mapping[str, Amounts]]) -> AdmissionInputs:
    """Estimate a node's admission inputs from the available resources in its NodeResourceTopology zones.

    Raises BadInputError if the zones are invalid.
    """
    counts = {node: resources.get(CPU, _NO_CPUS) for node, resources in zones.items()}
    if not 0 < sum(abs(each.capacity) for each in counts.values()) <= MAX_CPUS:
        raise BadInputError("the NodeResourceTopology zones report an implausible number of CPUs")
    ids, cpus, reserved, free = count(), list[RawCPU](), CPUSet(), CPUSet()
    for node, amounts in counts.items():
        own = list(islice(ids, max(amounts.capacity, 0)))
        cpus += [RawCPU(cpu, cpu, node, node) for cpu in own]
        free |= CPUSet.of(own[: amounts.free])
        reserved |= CPUSet.of(own[amounts.allocatable :])
    memory = {
        node: {name: each for name, each in resources.items() if is_memory(name)} for node, resources in zones.items()
    }
    machine = Machine(
        discover(cpus), {node: {name: each.capacity for name, each in own.items()} for node, own in memory.items()}, {}
    )
    config = ManagerConfig(
        cpu_policy=policies.cpu,
        reserved_cpus=reserved,
        topology_policy=policies.topology,
        topology_scope=policies.scope,
        topology_options={"max-allowable-numa-nodes": str(max(len(zones), 8))},
    )
    managers, tables = start(machine, config), {}
    if policies.memory == "Static":
        managers = replace(managers, memory=MemoryManager(machine, {}))
        tables = {node: _build_numa_memory_state(node, own) for node, own in memory.items()}
    return AdmissionInputs(managers, Grants(CPUState(free | reserved), MemoryState(tables)), {}, 0)


def estimate_devices(zones: Mapping[int, Mapping[str, Amounts]]) -> DeviceInventory:
    """Estimate a node's devices from its zones, for an agent that does not publish them with its admission inputs."""
    allocatable: dict[str, tuple[int, ...]] = {}
    free: dict[str, tuple[int, ...]] = {}
    for node, resources in zones.items():
        for name, amounts in resources.items():
            if "/" in name and node < MAX_NODES and 0 <= amounts.free <= amounts.allocatable <= _MAX_DEVICES:
                allocatable[name] = (*allocatable.get(name, ()), *[1 << node] * amounts.allocatable)
                free[name] = (*free.get(name, ()), *[1 << node] * amounts.free)
    return DeviceInventory(allocatable, free, leaves_room=False)


def _build_numa_memory_state(numa_node: int, memory: Mapping[str, Amounts]) -> NUMANodeState:
    tables = {
        name: MemoryTable(each.capacity, 0, each.allocatable, each.held, each.free) for name, each in memory.items()
    }
    return NUMANodeState(int(any(each.held for each in memory.values())), 1 << numa_node, tables)


def get_admission_inputs(published: PublishedTopology) -> tuple[AdmissionInputs, tuple[str, ...]]:
    """Return a node's admission inputs, and the reasons why they are only an estimate (empty if they are exact).

    Raises BadInputError if the published data is invalid.
    """
    if published.admission:
        try:
            inputs = decode_admission_inputs(published.admission)
        except BadInputError as error:
            raise BadInputError(f"annotation {ADMISSION}: {error}") from error
        return _with_core_facts(inputs, published.details), ()
    assert published.policies is not None
    why = f"the agent publishes only resource totals per NUMA node; {ENABLE_STATUS}"
    inputs = estimate_admission_inputs(published.policies, published.zones)
    return replace(_with_core_facts(inputs, ""), devices=estimate_devices(published.zones)), (why,)


def _with_core_facts(inputs: AdmissionInputs, details: str) -> AdmissionInputs:
    """Add what the allocation details say about the machine. Without them, no pod with CPU preferences fits."""
    if '"machine"' in details:
        try:
            machine = with_core_facts(inputs.managers.machine, parse_annotation(details, DETAILS_SCHEMA).get("machine"))
        except BadInputError as error:
            raise BadInputError(f"annotation {ALLOCATION_DETAILS}: {error}") from error
    elif details:
        return inputs
    else:
        machine = replace(inputs.managers.machine, is_described=False)
    return replace(inputs, managers=replace(inputs.managers, machine=machine))

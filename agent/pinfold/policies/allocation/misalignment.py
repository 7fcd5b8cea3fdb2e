"""Explains why the topology policy rejects a pod: its request, and what is free on each NUMA node.

This runs only after a rejection. The decision itself is made in `pinfold.policies.topologymanager.merge`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pinfold.model.cpuset import CPUSet, format_list
from pinfold.model.pod import Container, ContainerKind
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_count
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.static import MachineState
from pinfold.policies.rejection import LackOfRoom
from pinfold.policies.topologymanager.hints import CapacityHints
from pinfold.policies.topologymanager.merge import Considered, Merged, deciding
from pinfold.policies.topologymanager.options import TopologyPolicyName

_LISTED_NODES = 8  # the maximum number of NUMA nodes in a rejection message; `explain` lists every node


@dataclass(frozen=True, slots=True)
class Misalignment:
    """The explanation of a TopologyAffinityError."""

    note: str  # the requested and free amounts, appended to the kubelet's message
    rule: str  # a description of the deciding rule
    hint: str  # the suggested fix
    shortage: LackOfRoom | None = None


@dataclass(frozen=True, slots=True)
class Situation:
    """The requested and free resources at the time when the topology hints are merged."""

    asked: Mapping[str, int]  # resource -> CPUs or bytes
    free: CPUSet  # free assignable CPUs
    reusable: CPUSet  # CPUs of init containers that terminate before this container starts
    machine: MachineState
    anchors: tuple[str, ...] = ()  # init containers whose CPUs the next container must reuse


def misalignment(managers: Managers, merged: Merged, now: Situation) -> Misalignment:
    """Explain why the topology policy rejected the merged hint."""
    decided = deciding(merged, managers.machine.numa_mask, managers.topology)
    names = [item.resource or f"provider {item.provider}" for item in decided]
    numbers = [
        _format_requested_and_free_amounts(managers, now, item.resource)
        for item in decided
        if item.resource in now.asked
    ]
    note = f": {'; '.join(numbers)}" if numbers else ""
    rule = _describe_violated_rule(managers, decided, names) + _describe_tie_to_init_containers(decided, now)
    return Misalignment(note, rule, "request another size, or delete other pods", LackOfRoom())


def anchors(containers: Iterable[Container], held: Mapping[str, CPUSet], reusable: CPUSet) -> tuple[str, ...]:
    """Return the names of the init containers whose CPUs the next container must reuse."""
    return tuple(
        container.name
        for container in containers
        if container.kind is ContainerKind.INIT and held.get(container.name, CPUSet()) & reusable
    )


def _format_requested_and_free_amounts(managers: Managers, situation: Situation, resource: str) -> str:
    """Format the requested and free amounts: "cpu: requested 4; NUMA node 0 has 1 of 6 assignable CPUs free"."""
    rows = _free_and_total_by_numa_node(managers, situation, resource)

    def show(amount: int) -> str:
        return f"{amount} ({format_bytes(amount)})" if amount and resource != "cpu" else str(amount)

    unit = "assignable CPUs" if resource == "cpu" else "allocatable bytes"
    listed = [f"NUMA node {node} has {show(free)} of {total} {unit} free" for node, free, total in rows[:_LISTED_NODES]]
    if rest := rows[_LISTED_NODES:]:
        others = format_count(len(rest), "more node has", "more nodes have")
        listed.append(f"{others} {show(sum(free for _, free, _ in rest))} free")
    return f"{resource}: requested {show(situation.asked[resource])}; {', '.join(listed)}"


def _free_and_total_by_numa_node(managers: Managers, situation: Situation, resource: str) -> list[tuple[int, int, int]]:
    """Return (NUMA node, free, total) for each node. The total excludes reserved CPUs and reserved memory."""
    if resource == "cpu":
        assert managers.cpu is not None
        free, assignable = (situation.free | situation.reusable).mask, managers.cpu.allocatable.mask
        nodes = managers.machine.topology.numa_masks
        return [(node, (free & cpus).bit_count(), (assignable & cpus).bit_count()) for node, cpus in nodes.items()]
    tables = {node: state.memory.get(resource) for node, state in sorted(situation.machine.items())}
    return [(node, table.free, table.allocatable) for node, table in tables.items() if table is not None]


def _describe_violated_rule(
    managers: Managers, blocking_resources: Sequence[Considered], resource_names: Sequence[str]
) -> str:
    policy = managers.topology.name
    if policy is TopologyPolicyName.SINGLE_NUMA_NODE:
        wanted = "all resources on a single NUMA node"
    else:
        sizes = sorted(
            {item.hints.preferred_size for item in blocking_resources if isinstance(item.hints, CapacityHints)}
        )
        nodes = f" ({' and '.join(map(str, sizes))})" if sizes else ""
        wanted = f"the fewest NUMA nodes that could hold the request without other pods{nodes}"
    who = " and ".join(resource_names)
    if len(blocking_resources) > 1:
        return f"topologyManagerPolicy {policy} requires {wanted}; {who} have no preferred hint in common"
    return f"topologyManagerPolicy {policy} requires {wanted}; there is no such placement for {who}"


def _describe_tie_to_init_containers(blocking_resources: Sequence[Considered], situation: Situation) -> str:
    """Return the end of the rule if the CPUs of an init container tie the pod to a NUMA node; otherwise ""."""
    cpu = next((item.hints for item in blocking_resources if item.resource == "cpu"), None)
    if isinstance(cpu, CapacityHints) and cpu.required:
        return f" beside init container {', '.join(situation.anchors)} on NUMA node {format_list(cpu.required)}"
    return ""

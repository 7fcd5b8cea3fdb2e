"""The JSON fields of an allocation that the status, explanations and decision records share."""

from __future__ import annotations

from agent.formats.status_types import BlockEntry, CoreTypesField, IdleCPUsField, PreferenceFields
from agent.model.cpuset import CPUSet, node_ids
from agent.model.isolation import Isolation
from agent.model.machine import Machine
from agent.model.pod import Pod
from agent.model.state import Blocks, Grants
from agent.policy.managers import Managers
from agent.policy.pods.cpu_preferences import granted_preferences
from agent.policy.preferences import describe_unmet, find_idle_cpus


def encode_core_types(machine: Machine | None, cpus: CPUSet, isolation: Isolation) -> CoreTypesField:
    """Return the `coreTypes` field for these CPUs. It is omitted for the node's shared pool, and if the CPU is not hybrid."""
    types = {} if machine is None or isolation is Isolation.HOST else machine.split_by_core_type(cpus)
    return {"coreTypes": {name: str(own) for name, own in types.items()}} if types else {}


def encode_preferences(managers: Managers, grants: Grants, pod: Pod) -> PreferenceFields:
    """Return the fields `cpuPreferences` and `unmetPreferences` of an admitted pod. Empty ones are omitted."""
    fields = PreferenceFields()
    if pod.annotations and grants.cpu.held_by(pod.uid) and (granted := str(granted_preferences(pod))):
        fields["cpuPreferences"] = granted
    if unmet := describe_unmet(managers, grants, pod):
        fields["unmetPreferences"] = unmet
    return fields


def encode_idle_cpus(machine: Machine, grants: Grants, pod: Pod, container: str) -> IdleCPUsField:
    """Return the `idleCpus` field of a container that runs on one thread per core; it is omitted for others."""
    return (
        {"idleCpus": str(idle)} if pod.annotations and (idle := find_idle_cpus(machine, grants, pod, container)) else {}
    )


def block_objects(blocks: Blocks) -> list[BlockEntry]:
    """Encode memory blocks as JSON objects, each with its type, its size in bytes and a list of NUMA node IDs."""
    return [{"type": block.type, "size": block.size, "numa": list(node_ids(block.nodes))} for block in blocks]

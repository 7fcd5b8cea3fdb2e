"""The JSON fields of an allocation that the status, explanations and decision records share."""

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.isolation import Isolation
from pinfold.model.pod import Pod
from pinfold.model.state import Blocks, Grants
from pinfold.model.status_keys import BlockEntry, CoreTypesField, IdleCPUsField, PreferencesField
from pinfold.policies.accepted_cpus import find_idle_cpus
from pinfold.policies.pods.cpu_preferences import granted_preferences
from pinfold.topology.machine import Machine


def encode_core_types(machine: Machine | None, cpus: CPUSet, isolation: Isolation) -> CoreTypesField:
    """Return the `coreTypes` field for these CPUs. It is omitted for the node's shared pool, and if the CPU is not hybrid."""
    types = {} if machine is None or isolation is Isolation.HOST else machine.split_by_core_type(cpus)
    return {"coreTypes": {name: str(own) for name, own in types.items()}} if types else {}


def encode_granted_preferences(grants: Grants, pod: Pod) -> PreferencesField:
    """Return the field `cpuPreferences` of an admitted pod. It is omitted if it is empty."""
    if pod.facts.granted_preferences and grants.cpu.held_by(pod.uid) and (granted := str(granted_preferences(pod))):
        return {"cpuPreferences": granted}
    return {}


def encode_idle_cpus(machine: Machine, grants: Grants, pod: Pod, container: str) -> IdleCPUsField:
    """Return the `idleCpus` field of a container that runs on one thread per core; it is omitted for others."""
    return (
        {"idleCpus": str(idle)}
        if pod.facts.granted_preferences and (idle := find_idle_cpus(machine, grants, pod, container))
        else {}
    )


def block_objects(blocks: Blocks) -> list[BlockEntry]:
    """Encode memory blocks as JSON objects, each with its type, its size in bytes and a list of NUMA node IDs."""
    return [{"type": block.type, "size": block.size, "numa": list(node_ids(block.nodes))} for block in blocks]

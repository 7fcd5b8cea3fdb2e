"""The annotation in which an agent publishes the inputs of pod admission.

`kubectl pinfold fit` uses these inputs to make the same decision as the agent. The annotation describes free
resources rather than individual pods, apart from unpinned pods with GPUs, so the node's hardware bounds its size.
On a node with devices, it also has their number for each resource and set of NUMA nodes, and the kubelet's topology policy.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from pinfold.checkpoints.formats.state import decode_grants, encode_grants
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ResourceList
from pinfold.model.state import CPUState, Grants, MemoryState, State
from pinfold.occupancy.annotations.status import parse_annotation
from pinfold.pods.formats.resource_lists import decode_resources, encode_resources
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.managers import Managers, start
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.topologymanager.options import TopologyPolicyName
from pinfold.reconcile.decision_log.node import decode_config
from pinfold.reconcile.decision_log.records import (
    decode_cpu_counts,
    decode_device_counts,
    decode_device_nodes,
    encode_config,
    encode_cpu_counts,
    encode_device_counts,
)
from pinfold.reconcile.tokens.device_choice import NO_INVENTORY, DeviceInventory
from pinfold.support.parsing.fields import Field, FieldError, integer, mapping, numbered
from pinfold.support.parsing.json_text import JSONText, compact, encode_object
from pinfold.topology.machine import CPUTopology, Machine, RawCPU, discover

# The annotation outlives its agent, so all schemas are read. Schema 1 has no `devices`, and schema 2 lists each device.
COUNTS_SCHEMA = 3  # counts the devices of each set of NUMA nodes, and adds `omitted`
OMITTED_INPUTS = compact({"schema": COUNTS_SCHEMA, "omitted": True})  # replaces inputs that are too large
ISOLATED_UID = "isolated"  # the isolated CPUs in use are encoded as the allocation of this pod


@dataclass(frozen=True, slots=True)
class AdmissionInputs:
    """The state of a node that determines whether a new pod is admitted."""

    managers: Managers
    free: Grants  # admission uses only the shared pool, the isolated CPUs in use and the memory tables
    requested: ResourceList  # the total requests of all pods
    pod_count: int
    hugepages: FreeHugepages | None = None  # set if pods are rejected when too few hugepages are free
    devices: DeviceInventory = NO_INVENTORY

    def describe_node(self, state: State) -> AdmissionNode:
        """Return the node in this state, as a kubelet's pod finds it while the agent is enforcing."""
        return AdmissionNode(
            managers=self.managers,
            capacity=None,
            state=state,
            hugepages=self.hugepages,
            is_paused=False,
            is_standalone=False,
        )


def encode_admission_inputs(inputs: AdmissionInputs) -> str:
    """Encode the admission inputs as an annotation value."""
    machine, free = inputs.managers.machine, inputs.free
    isolated = inputs.managers.config.isolated_cpus
    taken = {ISOLATED_UID: held} if isolated and (held := free.cpu.held & isolated) else {}
    devices = {"devices": _encode_inventory(inputs.devices)} if inputs.devices.allocatable else {}
    return encode_object(
        {
            "schema": COUNTS_SCHEMA,
            "topology": JSONText(_encode_topology(machine.topology)),
            "numaMemory": {str(node): dict(amounts) for node, amounts in machine.numa_memory.items()},
            "distances": {str(node): list(row) for node, row in machine.distances.items()},
            "config": encode_config(inputs.managers.config),
            "free": encode_grants(
                Grants(CPUState(free.cpu.default, pod_entries=taken), MemoryState(free.memory.machine))
            ),
            "requested": encode_resources(inputs.requested),
            "pods": inputs.pod_count,
            "freeHugepages": inputs.hugepages
            and {str(node): dict(sizes) for node, sizes in inputs.hugepages.free.items()},
            **devices,
        }
    )


def decode_admission_inputs(annotation: str) -> AdmissionInputs:
    """Decode the admission inputs from an annotation value. Raises FieldError."""
    root = parse_annotation(annotation, COUNTS_SCHEMA)
    if root.get("omitted").present:
        raise FieldError("", "was omitted by the agent because it is too large; run `pinfold explain` on the node")
    counted = root["schema"].count() >= COUNTS_SCHEMA
    try:
        machine = Machine(
            _decode_topology(compact(root["topology"].value)),
            root["numaMemory"].decoded(_decode_amounts_by_numa_node),
            root["distances"].decoded(lambda value, path: numbered(value, path, _decode_distance_row)),
        )
        managers = start(machine, decode_config(root["config"].mapping(lambda value, _: value)))
    except FieldError:
        raise
    except (AgentError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise FieldError("", f"has an invalid machine or configuration: {error}") from error
    hugepages, free = root.get("freeHugepages"), decode_grants(root["free"]["cpu"].value, root["free"]["memory"].value)
    Field(managers.min_shared_cpus, "config.min_shared_cpus").count()
    has_tables = managers.memory is None or all(
        node in free.memory.machine and amounts.keys() <= free.memory.machine[node].memory.keys()
        for node, amounts in machine.numa_memory.items()
    )
    if not has_tables or not free.cpu.default <= machine.topology.all:
        raise root["free"].error("does not match the machine")
    return AdmissionInputs(
        managers,
        free,
        decode_resources(root["requested"]),
        root["pods"].count(),
        FreeHugepages(FreeHugepagesRule.REFUSE, hugepages.decoded(_decode_amounts_by_numa_node))
        if hugepages.present
        else None,
        _decode_inventory(root["devices"], counted=counted) if root.get("devices").present else NO_INVENTORY,
    )


def _encode_inventory(inventory: DeviceInventory) -> dict[str, object]:
    unpinned = {uid: encode_cpu_counts(counts) for uid, counts in inventory.unpinned.items()}
    return {
        "allocatable": encode_device_counts(inventory.allocatable),
        "free": encode_device_counts(inventory.free),
        "kubeletPolicy": inventory.kubelet_policy,
        "kubeletScope": inventory.kubelet_scope,
        "cpuTokens": inventory.has_tokens,
        **({"unpinned": unpinned} if unpinned else {}),
    }


def _decode_inventory(root: Field, *, counted: bool) -> DeviceInventory:
    allocatable, free = (
        decode_device_counts(root[name]) if counted else root[name].decoded(decode_device_nodes)
        for name in ("allocatable", "free")
    )
    if (policy := root["kubeletPolicy"].text()) not in ("", *TopologyPolicyName):
        raise root["kubeletPolicy"].error("is not a topology policy; upgrade the plugin")
    return DeviceInventory(
        allocatable,
        {resource: free.get(resource, ()) for resource in allocatable},
        policy,
        root["kubeletScope"].text(),
        root["cpuTokens"].value is True,
        unpinned={uid: decode_cpu_counts(counts) for uid, counts in root.get("unpinned").entries()},
    )


@lru_cache(maxsize=1)
def _encode_topology(topology: CPUTopology) -> str:
    groups = {"sockets": topology.socket_masks, "numa": topology.numa_masks, "uncores": topology.uncore_masks}
    return compact(
        {
            "cores": [str(CPUSet(mask)) for mask in topology.core_masks.values()],
            **{name: {str(key): str(CPUSet(mask)) for key, mask in masks.items()} for name, masks in groups.items()},
        }
    )


@lru_cache(maxsize=64)  # a cluster has many nodes but few machine types
def _decode_topology(text: str) -> CPUTopology:
    root = Field(json.loads(text), "topology")
    socket, numa, uncore = (
        {cpu: int(key) for key, cpus in root[name].entries() for cpu in CPUSet.parse(cpus.text())}
        for name in ("sockets", "numa", "uncores")
    )
    return discover(
        RawCPU(cpu, core, socket[cpu], numa[cpu], uncore[cpu])
        for core, cpus in enumerate(root["cores"].elements())
        for cpu in CPUSet.parse(cpus.text())
    )


def _decode_amounts_by_numa_node(value: object, path: str) -> Mapping[int, Mapping[str, int]]:
    return numbered(value, path, lambda amounts, where: mapping(amounts, where, integer))


def _decode_distance_row(value: object, path: str) -> tuple[int, ...]:
    return tuple(each.count() for each in Field(value, path).elements())

"""Encodes a node's machine, settings, devices and free hugepages, for the decision log, `pinfold explain` and the annotations."""

import hashlib
import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pinfold.checkpoints.formats.state import decode_set, encode_sets
from pinfold.model.cpuset import MAX_NODES, CPUSet, NodeMask, node_mask
from pinfold.model.device_counts import CountedDevices, count_by_nodes
from pinfold.model.devices import DeviceNodes, NodeDevices
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.pods.formats.resource_lists import encode_resources
from pinfold.policies.managers import ManagerConfig, Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity
from pinfold.support.parsing.fields import Field, integer, mapping, numbered
from pinfold.topology.machine import Machine

_MAX_COUNTED_DEVICES = 1 << 22  # bounds what a damaged input can make a reader allocate
_PLAIN_DEVICE_FIELDS = ("answering", "wait_seconds", "error", "has_tokens", "kubelet_policy", "kubelet_scope")


def topology_record(machine: Machine) -> dict[str, Any]:
    """Return a machine's topology as a `pinfold replay` record. The record's ID is a hash of its content."""
    content: dict[str, Any] = {
        "cpus": [
            {"id": cpu.id, "core": cpu.core, "socket": cpu.socket, "numa": cpu.numa, "uncore": cpu.uncore}
            for cpu in machine.topology.cpus
        ],
        "numa_memory": {str(node): dict(amounts) for node, amounts in machine.numa_memory.items()},
        "distances": {str(node): list(row) for node, row in machine.distances.items()},
    }
    content |= encode_core_facts(machine)
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:16]
    return {"kind": "topology", "id": f"machine-{digest}", "input": content, "want": {}}


def encode_core_facts(machine: Machine) -> dict[str, Any]:
    """Encode what only CPU preferences need to know about a machine. For most machines, the result is empty."""
    types = {"core_types": encode_sets(machine.core_types)} if machine.core_types else {}
    return types if machine.has_l3 else {**types, "has_l3": False}


def with_core_facts(machine: Machine, root: Field) -> Machine:
    """Return the machine with the fields of `encode_core_facts`. Raises FieldError."""
    types = {name: each.decoded(decode_set) for name, each in root.get("core_types").entries()}
    return replace(machine, core_types=types, has_l3=root.get("has_l3").value is not False)


def encode_config(config: ManagerConfig) -> dict[str, Any]:
    """Encode the CPU, Memory and Topology Manager settings."""
    return {
        "cpu_policy": config.cpu_policy,
        "cpu_options": dict(config.cpu_options),
        "reserved_cpus": str(config.reserved_cpus),
        "reserved_cpu_millis": config.reserved_cpu_millis,
        "memory_policy": config.memory_policy,
        "reserved_memory": {str(node): dict(amounts) for node, amounts in config.reserved_memory.items()},
        "node_reserved_memory": None if config.node_reserved_memory is None else dict(config.node_reserved_memory),
        "topology_policy": config.topology_policy,
        "topology_scope": config.topology_scope,
        "topology_options": dict(config.topology_options),
        "feature_gates": dict(config.feature_gates),
        "kubelet_version": config.kubelet_version,
        "min_shared_cpus": config.min_shared_cpus,
        **({"isolated_cpus": str(config.isolated_cpus)} if config.isolated_cpus else {}),
        **({"confined_cpus": list(map(str, config.confined_cpus))} if config.confined_cpus else {}),
        **({} if config.partitions is None else {"partitions": sorted(config.partitions)}),
    }


def encode_node(managers: Managers, capacity: NodeCapacity) -> dict[str, Any]:
    """Encode a node's settings and capacity, and what `topology_record` lacks of its machine."""
    return {
        "memoryBytes": managers.machine.memory_bytes,
        "isolated": str(managers.machine.isolated),
        "config": encode_config(managers.config),
        "removesPodQuotas": managers.config.removes_pod_quotas,
        "capacity": encode_resources(capacity.capacity),
        "allocatable": encode_resources(capacity.allocatable),
        "hasKubelet": capacity.has_kubelet,
    }


def encode_hugepages(hugepages: FreeHugepages | None) -> dict[str, Any] | None:
    """Encode the free hugepages, if they were read."""
    if hugepages is None:
        return None
    free = {str(node): dict(sizes) for node, sizes in hugepages.free.items()}
    return {"rule": hugepages.rule, "free": free, "running": sorted(hugepages.running)}


def decode_hugepages(fields: Mapping[str, Any] | None) -> FreeHugepages | None:
    """Decode the output of `encode_hugepages`."""
    if fields is None:
        return None
    free = {int(node): sizes for node, sizes in fields["free"].items()}
    return FreeHugepages(FreeHugepagesRule(fields["rule"]), free, frozenset(fields["running"]))


def encode_node_devices(devices: NodeDevices) -> dict[str, Any]:
    """Encode the devices of a node and of its pods."""
    return {
        "pods": {uid: encode_container_devices(containers) for uid, containers in devices.pods.items()},
        "claims": {uid: encode_claims(claims) for uid, claims in devices.claims.items()},
        "tokens": {uid: sorted(ids) for uid, ids in devices.tokens.items()},
        "allocatable": None if devices.allocatable is None else encode_device_counts(devices.allocatable),
        "claimable": encode_device_counts(devices.claimable),
        "asked": None if devices.asked is None else sorted(devices.asked),
        "waitBegan": dict(devices.wait_began),
        "plain": {name: getattr(devices, name) for name in _PLAIN_DEVICE_FIELDS},
    }


def decode_node_devices(fields: Mapping[str, Any]) -> NodeDevices:
    """Decode the output of `encode_node_devices`."""
    root = Field(fields, "devices")
    return NodeDevices(
        pods={uid: decode_container_devices(each) for uid, each in root["pods"].entries()},
        claims={uid: decode_claims(each) for uid, each in fields["claims"].items()},
        tokens={uid: frozenset(ids) for uid, ids in fields["tokens"].items()},
        allocatable=None if fields["allocatable"] is None else decode_device_counts(root["allocatable"]),
        claimable=decode_device_counts(root["claimable"]),
        asked=None if fields["asked"] is None else frozenset(fields["asked"]),
        wait_began=fields["waitBegan"],
        **fields["plain"],
    )


def encode_claims(claims: PodClaims) -> dict[str, Any]:
    """Encode what is known about the devices of a pod's resource claims."""
    return {
        "devices": [device._asdict() for device in claims.devices],
        "resources": sorted(claims.resources),
        "unknown": claims.unknown,
        "awaited": claims.is_awaited,
    }


def decode_claims(fields: Mapping[str, Any]) -> PodClaims:
    """Decode the output of `encode_claims`."""
    devices = (ClaimedDevice(**{**each, "containers": tuple(each["containers"])}) for each in fields["devices"])
    return PodClaims(tuple(devices), frozenset(fields["resources"]), fields["unknown"], fields["awaited"])


def encode_container_devices(containers: Mapping[str, DeviceNodes]) -> dict[str, Any]:
    """Encode the devices of a pod, by container."""
    return {name: encode_device_counts(held) for name, held in containers.items()}


def decode_container_devices(containers: Field) -> dict[str, DeviceNodes]:
    """Decode the output of `encode_container_devices`. Raises FieldError."""
    return {name: decode_device_counts(held) for name, held in containers.entries()}


def encode_device_counts(devices: DeviceNodes) -> dict[str, dict[str, int]]:
    """Encode the number of devices by resource and list of NUMA nodes. The list is "" for devices without a NUMA node."""
    return {
        resource: {str(CPUSet(mask)): count for mask, count in sorted(count_by_nodes(masks).items())}
        for resource, masks in devices.items()
    }


def decode_device_counts(root: Field) -> DeviceNodes:
    """Decode the output of `encode_device_counts`. Raises FieldError."""
    devices, total = {}, 0
    for resource, counts in root.entries():
        masks: Counter[NodeMask] = Counter()
        for nodes, count in counts.entries():
            if (mask := decode_set(nodes, count.path).mask) >> MAX_NODES:
                raise count.error(f"NUMA node IDs must not exceed {MAX_NODES - 1}")
            if (total := total + count.count()) > _MAX_COUNTED_DEVICES:
                raise count.error(f"a node must not have more than {_MAX_COUNTED_DEVICES} devices")
            masks[mask] += count.count()
        devices[resource] = CountedDevices(masks)
    return devices


def encode_cpu_counts(counts: Mapping[int, int]) -> dict[str, int]:
    """Encode a number of CPUs for each NUMA node."""
    return {str(node): count for node, count in sorted(counts.items())}


def decode_cpu_counts(counts: Field) -> Mapping[int, int]:
    """Decode the output of `encode_cpu_counts`, which may be absent. Raises FieldError."""
    return numbered(counts.value, counts.path, integer) if counts.present else {}


def decode_device_nodes(value: object, path: str) -> Mapping[str, tuple[NodeMask, ...]]:
    """Decode the NUMA nodes of each device by resource, as older formats list them. Raises FieldError."""
    return mapping(value, path, _decode_node_masks)


def _decode_node_masks(value: object, path: str) -> tuple[NodeMask, ...]:
    return tuple(map(decode_node_mask, Field(value, path).elements()))


def decode_node_mask(device: Field) -> NodeMask:
    """Decode a list of NUMA nodes. Raises FieldError."""
    nodes = [each.count() for each in device.elements()]
    if max(nodes, default=0) >= MAX_NODES:
        raise device.error(f"NUMA node IDs must not exceed {MAX_NODES - 1}")
    return node_mask(nodes)

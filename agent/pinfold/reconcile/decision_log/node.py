"""Decodes the machine and the settings that records.py encodes, and encodes a node as the kubelet's records have it."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.state import Blocks, Grants
from pinfold.pods.formats.resource_lists import decode_resources
from pinfold.policies.managers import ManagerConfig, Managers, StartError, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.support.parsing.fields import Field
from pinfold.topology.machine import Machine, RawCPU, discover
lazy from pinfold.reconcile.decision_log.records import with_core_facts  # most kinds of record need none of its imports


def decode_config(config: JSONObject) -> ManagerConfig:
    """Decode the `input.config` of a record."""
    node_reserved, gates = config.get("node_reserved_memory"), config.get("feature_gates") or {}
    if config.get("kubelet_version") == "1.37":  # a record without this gate means that it is on
        gates = {"PodLevelResourceManagers": gates.get("AllBeta", True), **gates}
    return ManagerConfig(
        cpu_policy=config["cpu_policy"],
        cpu_options=config.get("cpu_options") or {},
        reserved_cpus=CPUSet.parse(config.get("reserved_cpus") or ""),
        reserved_cpu_millis=config.get("reserved_cpu_millis"),
        memory_policy=config.get("memory_policy") or "None",
        reserved_memory={int(node): amounts for node, amounts in (config.get("reserved_memory") or {}).items()},
        node_reserved_memory=None if node_reserved is None else dict(node_reserved),
        topology_policy=config.get("topology_policy") or "none",
        topology_scope=config.get("topology_scope") or "container",
        topology_options=config.get("topology_options") or {},
        feature_gates=gates,
        kubelet_version=config.get("kubelet_version") or "1.36",
        min_shared_cpus=config.get("min_shared_cpus"),
        isolated_cpus=CPUSet.parse(config.get("isolated_cpus") or ""),
        confined_cpus=tuple(map(CPUSet.parse, config.get("confined_cpus") or ())),
        partitions=None if config.get("partitions") is None else frozenset(config["partitions"]),
    )


def decode_node(machine: Machine, fields: JSONObject) -> tuple[Managers, NodeCapacity]:
    """Decode the output of `encode_node`, and start the managers. Raises BadInputError."""
    machine = replace(machine, memory_bytes=fields.get("memoryBytes"), isolated=CPUSet.parse(fields["isolated"]))
    config = replace(
        decode_config(fields["config"]),
        feature_gates=fields["config"]["feature_gates"],
        removes_pod_quotas=fields["removesPodQuotas"],
    )
    capacity, allocatable = (decode_resources(Field(fields[name], name)) for name in ("capacity", "allocatable"))
    return start(machine, config), NodeCapacity(capacity, allocatable, has_kubelet=fields["hasKubelet"])


def start_or_error(machine: Machine, config: ManagerConfig) -> tuple[Managers | None, dict[str, Any]]:
    """Start the resource managers for a replay. On failure, return None and a `{"stage", "error"}` object."""
    try:
        return start(machine, config), {}
    except StartError as error:
        return None, {"stage": error.stage, "error": str(error)}


def cpu_facts(managers: Managers) -> dict[str, Any]:
    """Encode the node's reserved and allocatable CPUs for a record.

    If the CPU manager policy is none, the reserved CPUs are omitted.
    """
    if managers.cpu is None:
        return {"allocatable_cpus": ""}
    return {
        "reserved_cpus": str(managers.cpu.reserved),
        "reserved_physical_cpus": str(managers.cpu.reserved_physical),
        "allocatable_cpus": str(managers.cpu.allocatable),
    }


def encode_grants(grants: Grants) -> dict[str, Any]:
    """Encode the node's CPU and memory allocations as the `state` field of a record."""
    return {
        "shared_cpus": str(grants.cpu.default),
        "cpu_entries": {uid: {c: str(s) for c, s in entry.items()} for uid, entry in grants.cpu.entries.items()},
        "cpu_pod_entries": {uid: str(cpus) for uid, cpus in grants.cpu.pod_entries.items()},
        "memory_entries": {
            uid: {container: _encode_memory_blocks(blocks) for container, blocks in entry.items()}
            for uid, entry in grants.memory.entries.items()
        },
        "memory_pod_entries": {uid: _encode_memory_blocks(blocks) for uid, blocks in grants.memory.pod_entries.items()},
        "machine_state": {
            str(node): {
                "assignments": state.assignments,
                "cells": list(node_ids(state.cells)),
                "memory": {
                    resource: {"allocatable": table.allocatable, "reserved": table.reserved, "free": table.free}
                    for resource, table in state.memory.items()
                },
            }
            for node, state in grants.memory.machine.items()
        },
    }


def _encode_memory_blocks(blocks: Blocks) -> list[list[Any]]:
    """Encode memory blocks as `[type, size, [nodes]]`."""
    return [[block.type, block.size, list(node_ids(block.nodes))] for block in blocks]


type JSONObject = Mapping[str, Any]


def decode_machine(record: JSONObject) -> Machine:
    """Decode the `input` of a `topology` record."""
    cpus = [RawCPU(c["id"], c["core"], c["socket"], c["numa"], c.get("uncore")) for c in record["cpus"]]
    machine = Machine(
        topology=discover(cpus),
        numa_memory={int(node): dict(amounts) for node, amounts in (record.get("numa_memory") or {}).items()},
        distances={int(node): tuple(row) for node, row in (record.get("distances") or {}).items()},
    )
    if "core_types" not in record and "has_l3" not in record:
        return machine
    return with_core_facts(machine, Field(record))

"""Replays `topology_hints` records: hint generation by the CPU and memory managers, and hint merging by the topology manager."""

from collections.abc import Mapping
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, node_mask
from pinfold.model.state import MemoryTable, NUMANodeState
from pinfold.policies.topologymanager.hints import Hint, ProviderHints, ResourceHints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyOptionError, TopologyScope, validate_topology_options
from pinfold.policies.topologymanager.providers import cpu_hints, enumerate_hints, memory_hints
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.tools.replay.runner import Context


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `cpu_hints`, `memory_hints` or `merge` call. Raises BadInputError for any other call."""
    match record_input["call"]:
        case "cpu_hints":
            return {"hints": _encode_hints(_replay_cpu_hints(record_input, context))}
        case "memory_hints":
            return {
                "hints": {
                    resource: _encode_hints(hints) for resource, hints in _replay_memory_hints(record_input).items()
                }
            }
        case "merge":
            return _replay_hint_merge(record_input)
        case call:
            raise BadInputError(f"unknown call {call!r}; expected one of cpu_hints, memory_hints, merge")


def _replay_cpu_hints(record: JSONObject, context: Context) -> ResourceHints:
    return cpu_hints(
        context.machine(record["topology"]).topology,
        CPUSet.parse(record["available"]),
        CPUSet.parse(record["reusable"]),
        record["n"],
        align_by_socket=record["align_by_socket"],
    )


def _replay_memory_hints(record: JSONObject) -> Mapping[str, ResourceHints]:
    return memory_hints(
        {int(node): _decode_numa_node_state(state) for node, state in record["machine_state"].items()},
        record["request"],
        {CPUSet.parse(nodes).mask: amounts for nodes, amounts in (record.get("reusable") or {}).items()},
    )


def _decode_numa_node_state(record: JSONObject) -> NUMANodeState:
    tables = {
        resource: MemoryTable(
            total=table["total"],
            system_reserved=table["systemReserved"],
            allocatable=table["allocatable"],
            reserved=table["reserved"],
            free=table["free"],
        )
        for resource, table in record["memoryMap"].items()
    }
    return NUMANodeState(record["numberOfAssignments"], node_mask(record["cells"]), tables)


def _replay_hint_merge(record: JSONObject) -> Mapping[str, Any]:
    numa_nodes: NodeMask = node_mask(record["numa_nodes"])
    distances = {int(node): tuple(row) for node, row in (record.get("distances") or {}).items()}
    try:
        policy = validate_topology_options(
            record["policy"], TopologyScope.CONTAINER, record.get("options") or {}, numa_nodes, distances
        )
    except TopologyOptionError as error:
        return {"new_error": str(error)}
    merged = merge(
        numa_nodes, distances, policy, [_decode_provider_hints(provider) for provider in record["providers"]]
    )
    return {"best": _encode_hint(merged.best), "admit": merged.admit, "exact": merged.exact}


def _decode_provider_hints(provider: JSONObject | None) -> ProviderHints:
    if provider is None:
        return None
    return {
        resource: None if hints is None else tuple(_decode_hint(hint) for hint in hints)
        for resource, hints in provider.items()
    }


def _decode_hint(hint: JSONObject) -> Hint:
    return Hint(None if hint["nodes"] is None else node_mask(hint["nodes"]), hint["preferred"])


def _encode_hints(hints: ResourceHints) -> list[dict[str, Any]]:
    return [_encode_hint(hint) for hint in enumerate_hints(hints)]


def _encode_hint(hint: Hint) -> dict[str, Any]:
    return {"nodes": None if hint.affinity is None else list(node_ids(hint.affinity)), "preferred": hint.preferred}

"""Encodes the daemon's decisions as `topology` and `admission` records for `pinfold replay`.

A record contains the decisions of one iteration of the reconcile loop. The first record of a file includes the full
preceding state (`before`). Each later one refers to the previous record (`follows`), so its size depends on the
decision and not on the node. Only the pod fields that affect a decision are recorded: names, container kinds,
resources, the QoS class and requests for isolated CPUs.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from pinfold.checkpoints.formats.state import GrantsEncoder, decode_set, encode_grants, encode_sets
from pinfold.model.cpuset import MAX_NODES, CPUSet, NodeMask, node_ids, node_mask
from pinfold.model.derived import IncrementalCache, find_changed_keys
from pinfold.model.device_counts import CountedDevices, count_by_nodes
from pinfold.model.devices import DeviceNodes, PodDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Grants, StartCPUs, State
from pinfold.model.versions import ResizeRule
from pinfold.pods.formats.allocation_fields import block_objects
from pinfold.pods.formats.resource_claims import encode_claimed_devices
from pinfold.pods.formats.resource_lists import encode_resources
from pinfold.pods.formats.stored_pods import encode_stored_pod
from pinfold.policies.grants import ResizeReservation
from pinfold.policies.managers import ManagerConfig
from pinfold.policies.memorymanager.hugepages import HUGEPAGES_IN_USE
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.charge import pod_with_admission_requests
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED
from pinfold.reconcile.devices.assigned import DEVICES_AWAITED
from pinfold.reconcile.observation import DUPLICATE_UID, WAITING, Decision, DecisionKind
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.support.parsing.fields import Field, integer, mapping, numbered
from pinfold.support.parsing.json_text import JSONText, compact, encode_object
from pinfold.topology.machine import Machine

# Decisions that change no allocation, or that can be replayed. After any other kind of decision, the next record
# includes the full state.
_REPLAYABLE_KINDS = frozenset(
    {
        DecisionKind.ADMITTED,
        DecisionKind.REFUSED,
        DecisionKind.WAITING,
        DecisionKind.UNCHECKED,
        DecisionKind.TERMINATING,
        DecisionKind.RELEASED,
        DecisionKind.PLACED,
        DecisionKind.UNPLACED,
    }
)
_ADMISSION_KINDS = frozenset({DecisionKind.ADMITTED, DecisionKind.REFUSED, DecisionKind.PLACED, DecisionKind.UNPLACED})
# rejections whose cause is not part of the recorded input
_EXTERNAL_REASONS = frozenset({HUGEPAGES_IN_USE, PAUSED, DUPLICATE_UID, WAITING, OVER_QUEUE})
_MAX_EQUAL_DEVICES = 64  # see `encode_devices`


def can_follow(decisions: Sequence[Decision]) -> bool:
    """Return whether `pinfold replay` can reproduce all of these decisions.

    If so, the next decision record can refer to the previous record instead of including the node's full state.
    """
    return all(
        each.event in _REPLAYABLE_KINDS
        and each.reason != DEVICES_AWAITED
        and not (each.event is DecisionKind.UNPLACED and each.reason in _EXTERNAL_REASONS)
        for each in decisions
    )


def find_pods_with_changed_records(
    old_state: State, new_state: State, rule: ResizeRule = ResizeRule.PER_CONTAINER
) -> set[str]:
    """Return the UIDs of the pods that changed between two states.

    Only the fields that a decision record stores are compared, so a change of phase is ignored.
    """

    def get_recorded_fields(state: State, uid: str) -> object:
        record = state.pods.get(uid)
        return record and pod_with_admission_requests(record, rule).as_asked, [
            held.get(uid) for held in state.grants.allocation_maps
        ]

    pairs = zip(
        (old_state.pods, *old_state.grants.allocation_maps),
        (new_state.pods, *new_state.grants.allocation_maps),
        strict=True,
    )
    changed = {uid for pair in pairs for uid in find_changed_keys(*pair)}
    return {uid for uid in changed if get_recorded_fields(old_state, uid) != get_recorded_fields(new_state, uid)}


def is_complete(
    before: State, after: State, decisions: Sequence[Decision], rule: ResizeRule = ResizeRule.PER_CONTAINER
) -> bool:
    """Return whether every pod that changed between the two states has an admission or release decision."""
    replayed = {
        each.pod.uid for each in decisions if each.event in _ADMISSION_KINDS or each.event is DecisionKind.RELEASED
    }
    return find_pods_with_changed_records(before, after, rule) <= replayed


class SnapshotEncoder:
    """An encoder for decision records that include the node's full state. It caches the JSON text of unchanged pods."""

    def __init__(self) -> None:
        self._grants = GrantsEncoder()
        self._pods: IncrementalCache[str, str] = IncrementalCache()

    def encode(
        self, record: Mapping[str, Any], state_before: State, rule: ResizeRule = ResizeRule.PER_CONTAINER
    ) -> str:
        """Encode a self-contained decision record, which includes the node's full state.

        state_before: the node's state before the decisions. It replaces the reference to the previous record.
        """
        pods = self._pods.update(
            lambda uid: compact(_encode_recorded_pod(pod_with_admission_requests(state_before.pods[uid], rule))),
            state_before.pods,
            context=(rule,),
        )
        state = {
            "grants": encode_object(self._grants.encode(state_before.grants)),
            "pods": JSONText(f"[{','.join(pods.values())}]"),
        }
        given = {"before" if name == "follows" else name: value for name, value in record["input"].items()}
        return encode_object({**record, "input": encode_object(given | {"before": encode_object(state)})})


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


def decision_record(
    ident: str,
    machine: str,
    config: ManagerConfig,
    node: NodeCapacity,
    before: State | str,
    after: State,
    decisions: Sequence[Decision],
) -> dict[str, Any] | None:
    """Encode the decisions of one reconcile iteration as an `admission` record for `pinfold replay`.

    Return None if no decision can be replayed.

    before: the node's state before the decisions, or the ID of the previous record if replaying it yields that state.
    after: the node's state after the decisions.
    """
    ops: list[dict[str, Any]] = []
    outcomes: list[dict[str, Any]] = []
    for decision in decisions:
        if decision.event is DecisionKind.RELEASED:
            ops.append({"op": "remove", "uid": decision.pod.uid})
            outcomes.append({})
        elif decision.event in _ADMISSION_KINDS and decision.reason not in _EXTERNAL_REASONS:
            ops.append(_encode_admit_operation(decision, after))
            outcomes.append(_encode_admission_outcome(decision, after.grants))
    if not ops:
        return None
    rule = ResizeRule.of(config.kubelet_version)
    start: dict[str, Any] = {"follows": before} if isinstance(before, str) else {"before": _encode_state(before, rule)}
    return {
        "kind": "admission",
        "id": ident,
        "input": {
            "topology": machine,
            "config": encode_config(config),
            "node": _encode_capacity(node),
            **start,
            "ops": ops,
        },
        "want": {"init": {}, "ops": outcomes},
    }


def _encode_admit_operation(decision: Decision, state_after: State) -> dict[str, Any]:
    """Encode an admission decision as the `admit` operation of a decision record.

    Besides the pod, the operation has these fields:

    second: whether this is the pod's second admission, because a kubelet has already admitted it.
    placed: true if the decision retried the allocation for a pod that was already running; otherwise absent.
    devices: the NUMA nodes of the pod's and the node's devices, if they affected the decision.
    claimedDevices: the devices of the pod's resource claims, for information.
    reserved: the CPUs and memory that waiting resizes had reserved; absent if there were none.
    startCpus: the first CPUs of running containers that the decision took into account; absent if there were none.
    """
    record = state_after.pods.get(decision.pod.uid)
    op: dict[str, Any] = {"op": "admit", "pod": _encode_recorded_pod(decision.pod)}
    op["second"] = record is not None and admitted_by_kubelet(record.source)
    if decision.event in (DecisionKind.PLACED, DecisionKind.UNPLACED):
        op["placed"] = True
    if decision.devices is not None:
        op["devices"] = encode_devices(decision.devices)
    if decision.claimed:
        op["claimedDevices"] = encode_claimed_devices(decision.claimed)
    if decision.reserved:
        op["reserved"] = [_encode_reservation(each) for each in decision.reserved]
    if starts := decision.start_cpus:
        op["startCpus"] = {"own": encode_sets(starts.own), "shared": list(map(str, starts.shared))}
    return op


def decode_start_cpus(starts: Field) -> StartCPUs:
    """Decode the `startCpus` field of an operation, which may be absent. Raises BadInputError."""
    own = {name: each.decoded(decode_set) for name, each in starts.get("own").entries()}
    return StartCPUs(own, tuple(each.decoded(decode_set) for each in starts.get("shared").elements()))


def _encode_reservation(reservation: ResizeReservation) -> dict[str, Any]:
    memory = {str(node): size for node, size in reservation.memory.items()}
    return {"cpus": str(reservation.cpus), "memory": memory, "soft": reservation.is_soft}


def decode_reservations(value: object, path: str) -> tuple[ResizeReservation, ...]:
    """Decode the `reserved` field of an operation. Raises BadInputError if it is invalid."""
    return tuple(
        ResizeReservation(
            "",
            CPUSet.parse(each["cpus"].text()),
            each["memory"].decoded(lambda sizes, where: numbered(sizes, where, integer)),
            each["soft"].value is True,
        )
        for each in Field(value, path).elements()
    )


def encode_config(config: ManagerConfig) -> dict[str, Any]:
    """Encode the CPU, Memory and Topology Manager settings as the `input.config` field of a decision record."""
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


def _encode_capacity(node_capacity: NodeCapacity) -> dict[str, Any]:
    return {
        "capacity": encode_resources(node_capacity.capacity),
        "allocatable": encode_resources(node_capacity.allocatable),
    }


def _encode_state(state: State, rule: ResizeRule) -> dict[str, Any]:
    return {
        "grants": encode_grants(state.grants),
        "pods": [_encode_recorded_pod(pod_with_admission_requests(record, rule)) for record in state.pods.values()],
    }


def _encode_recorded_pod(pod: Pod) -> dict[str, object]:
    return encode_stored_pod(pod.as_asked)


def _encode_admission_outcome(decision: Decision, grants: Grants) -> dict[str, Any]:
    if decision.event in (DecisionKind.REFUSED, DecisionKind.UNPLACED):
        # A record has the pods' effective requests but not their pending resizes, so drop that part of the message.
        return {
            "admitted": False,
            "reason": decision.reason,
            "message": decision.message.removesuffix(decision.held_by),
        }
    uid = decision.pod.uid
    cpus, memory = grants.cpu.entries.get(uid, {}), grants.memory.entries.get(uid, {})
    pod_cpus = grants.cpu.pod_entries.get(uid)
    containers = [
        {
            "name": container.name,
            "assigned_cpus": str(cpus[container.name]) if container.name in cpus else None,
            "memory": block_objects(memory.get(container.name, ())) or None,
        }
        for container in decision.pod.containers
    ]
    pod = {
        "containers": containers,
        "pod_cpus": None if pod_cpus is None else str(pod_cpus),
        "pod_memory": block_objects(grants.memory.pod_entries.get(uid, ())) or None,
    }
    return {"admitted": True, "pod": pod}


def encode_devices(devices: PodDevices) -> dict[str, Any]:
    """Encode the NUMA nodes of a pod's devices.

    The form is `{"containers": {NAME: {RESOURCE: [[NODE, ...], ...]}}, "allocatable": ...}`. A device without NUMA
    affinity is `[]`. Of the node's devices with equal NUMA nodes, at most 64 are listed, or as many as the pod has. Further
    ones cannot change the pod's hints.
    """
    allocatable = dict(devices.allocatable)
    for resource, masks in devices.allocatable.items():
        most = max(_MAX_EQUAL_DEVICES, sum(len(held.get(resource, ())) for held in devices.containers.values()))
        if len(masks) > most:
            allocatable[resource] = CountedDevices({mask: min(n, most) for mask, n in count_by_nodes(masks).items()})
    fields: dict[str, Any] = {
        "containers": {name: encode_device_nodes(held) for name, held in devices.containers.items()},
        "allocatable": encode_device_nodes(allocatable),
    }
    if devices.unpinned:
        fields["unpinned"] = encode_cpu_counts(devices.unpinned)
    if devices.claimed_nodes:
        fields["claimedNodes"] = list(node_ids(devices.claimed_nodes))
    return fields


def encode_cpu_counts(counts: Mapping[int, int]) -> dict[str, int]:
    """Encode a number of CPUs for each NUMA node."""
    return {str(node): count for node, count in sorted(counts.items())}


def decode_cpu_counts(counts: Field) -> Mapping[int, int]:
    """Decode the output of `encode_cpu_counts`, which may be absent. Raises FieldError."""
    return numbered(counts.value, counts.path, integer) if counts.present else {}


def decode_devices(value: object, path: str) -> PodDevices:
    """Decode the output of `encode_devices`. Raises FieldError if it is invalid."""
    devices = Field(value, path)
    return PodDevices(
        devices["containers"].mapping(decode_device_nodes),
        devices["allocatable"].mapping(_decode_node_masks),
        decode_cpu_counts(devices.get("unpinned")),
        _decode_node_mask(devices.get("claimedNodes")),
    )


def encode_device_nodes(devices: DeviceNodes) -> dict[str, list[list[int]]]:
    """Encode the NUMA nodes of each device, by resource."""
    return {resource: [list(node_ids(mask)) for mask in masks] for resource, masks in devices.items()}


def decode_device_nodes(value: object, path: str) -> Mapping[str, tuple[NodeMask, ...]]:
    """Decode the output of `encode_device_nodes`. Raises FieldError."""
    return mapping(value, path, _decode_node_masks)


def _decode_node_masks(value: object, path: str) -> tuple[NodeMask, ...]:
    return tuple(map(_decode_node_mask, Field(value, path).elements()))


def _decode_node_mask(device: Field) -> NodeMask:
    nodes = [each.count() for each in device.elements()]
    if max(nodes, default=0) >= MAX_NODES:
        raise device.error(f"NUMA node IDs must not exceed {MAX_NODES - 1}")
    return node_mask(nodes)

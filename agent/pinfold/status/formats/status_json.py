"""Builds the JSON output of `pinfold status`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pinfold.enforcement.rules.interference import NodeInterference
from pinfold.enforcement.rules.verification import (
    EnforcementStatus,
    NodeVerification,
    format_container_reasons,
)
from pinfold.explain.rules.derivation import asked_amounts
from pinfold.explain.rules.memory_groups import describe_running_split
from pinfold.explain.rules.sharing_reasons import (
    SharedPoolCause,
    SharingReason,
    appears_to_request_exclusive_cpus,
    describe_unpinned_memory,
    find_sharing_reasons,
    main_sharing_reason,
)
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, union
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.isolation import Isolation
from pinfold.model.pod import MEMORY
from pinfold.model.problems import ProblemKind
from pinfold.model.state import Blocks, MemoryBlock, PodPhase, PodProblem, PodRecord, State
from pinfold.model.status_keys import (
    NUMAEntry,
    NUMAMemory,
    OptionalPodFields,
    PodEntry,
    RejectedPodEntry,
    ReservationEntry,
    SharingFields,
    Status,
)
from pinfold.pods.formats.allocation_fields import (
    block_objects,
    encode_core_types,
    encode_idle_cpus,
    encode_preferences,
)
from pinfold.pods.formats.resource_claims import encode_claimed_devices
from pinfold.policies.allocation.container_resources import find_allocated_limit_excess, placements, with_shared_pool
from pinfold.policies.allocation.shared_cpus import SpecialCPUs
from pinfold.policies.cpumanager.isolated import describe_missing_load_balancing
from pinfold.policies.grants import ResizeReservation
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.cpu_limits import describe_lowered_limits
from pinfold.policies.pods.host_workloads import is_host_workload, systemd_service_for_pod
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.resize.state import conditions
from pinfold.policies.resize_reservations import describe_blocking_pods, effective_reservations, waiting_target
from pinfold.reconcile.late_starts import describe_unpinned_start
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.preview import hint_for_infeasible_resize
from pinfold.status.formats.interference import encode_measurement
from pinfold.status.formats.problems import decode_problems, encode_problem

_HELD = "its containers start when it has its exclusive CPUs or NUMA memory"
_SHOWN_ELSEWHERE = (SharedPoolCause.CPU_POLICY, SharedPoolCause.ALL_RESERVED, SharedPoolCause.NO_ROOM)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentCondition:
    """What the status says about the agent itself."""

    ready: bool
    paused: bool = False
    released: bool = False  # all pods are unpinned; their allocations are retained, and still listed under `numa`
    problems: Sequence[str] = ()  # one sentence each


@dataclass(frozen=True, slots=True, kw_only=True)
class PodFacts:
    """What a running agent knows about its pods beyond the state. Except in `rejected`, the keys are pod UIDs."""

    rejected: Mapping[str, RejectedPod] = field(default_factory=dict)  # by "namespace/name"
    misaligned: Mapping[str, PodProblem] = field(default_factory=dict)  # why the devices are not beside the CPUs
    late_starts: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # the containers that started unpinned
    held: Collection[str] = ()  # the pods whose containers are kept from starting
    devices: NodeDevices = NO_DEVICES
    resize_hints: Mapping[str, str] = field(default_factory=dict)  # what would end each waiting resize
    limit_sharers: Collection[str] = ()  # the pods whose shared containers get the rest of their CPU limit


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """What the agent has read from the kernel."""

    verification: NodeVerification = field(default_factory=NodeVerification)
    interference: NodeInterference = field(default_factory=NodeInterference)


_NO_FACTS = PodFacts()
_UNMEASURED = Measurements()


def encode_status(
    state: State,
    managers: Managers,
    agent: AgentCondition,
    facts: PodFacts = _NO_FACTS,
    measured: Measurements = _UNMEASURED,
    *,
    pods: bool = True,
) -> Status:
    """Return the node's status, with CPU lists in kernel list format and sizes in bytes.

    pods: whether to include the list of pods.
    """
    verification = measured.verification
    counts = verification.count_by_outcome(state)
    reserved = managers.cpu.reserved if managers.cpu is not None else state.policy.reserved_cpus
    return {
        "epoch": str(state.epoch),
        "generation": state.generation,
        "ready": agent.ready,
        "paused": agent.paused,
        "released": agent.released,
        "problems": list(map(str, agent.problems)),
        "problemDetails": list(map(encode_problem, agent.problems)),
        "notEnforced": verification.not_enforced_reason(paused=agent.paused, released=agent.released),
        "enforcement": {str(outcome): counts[outcome] for outcome in EnforcementStatus},
        "policy": {
            "cpuManagerPolicy": "none" if managers.cpu is None else "static",
            "memoryManagerPolicy": "None" if managers.memory is None else "Static",
            "topologyManagerPolicy": state.policy.topology_policy,
            "topologyManagerScope": state.policy.topology_scope,
        },
        "cpus": {
            "online": str(managers.machine.topology.all),
            "reserved": str(reserved),
            "shared": str(with_shared_pool(managers, state.grants).cpu.default),
            "isolated": str(managers.online_isolated_cpus),
        },
        "memory": {
            str(node): {
                resource: {"allocatable": table.allocatable, "reserved": table.reserved, "free": table.free}
                for resource, table in numa.memory.items()
            }
            for node, numa in state.grants.memory.machine.items()
        },
        "numa": _encode_numa_nodes(state, managers),
        "pods": list(_encode_pods(state, managers, facts, verification, released=agent.released)) if pods else [],
        # separate from `pods`, which clients compare to detect changes
        "interference": [
            {"uid": pod.uid, "namespace": pod.namespace, "name": pod.name, **encode_measurement(container, reading)}
            for pod, container, reading in (
                measured.interference.iter_readings(state, verification) if pods and not agent.released else ()
            )
        ],
        "refused": [_encode_rejection(each, managers) for each in facts.rejected.values()],
    }


def _encode_rejection(rejection: RejectedPod, managers: Managers) -> RejectedPodEntry:
    return {
        "uid": rejection.pod.uid,
        "namespace": rejection.pod.namespace,
        "name": rejection.pod.name,
        "qos": str(pod_qos(rejection.pod, pod_level_resources=managers.gates.pod_level_resources)),
        "reason": rejection.reason,
        "message": rejection.message,
        "hint": rejection.hint,
        "asked": dict(asked_amounts(managers, rejection.pod)),
    }


def _encode_pods(
    state: State, managers: Managers, facts: PodFacts, verification: NodeVerification, *, released: bool
) -> Iterator[PodEntry]:
    reservations = effective_reservations(managers, state.grants, state.pods.values())
    for uid, record in state.pods.items():
        optional = OptionalPodFields()
        if uid in facts.held:
            optional["waiting"] = _HELD
        if service := is_host_workload(uid) and systemd_service_for_pod(record.pod):
            optional["unit"] = service
        if workload_state := verification.find_workload_state(record.pod):
            optional["workloadState"] = str(workload_state)
        if uid in facts.devices.claims:
            optional["claimedDevices"] = encode_claimed_devices(facts.devices.claims[uid].devices)
        if advice := describe_unpinned_memory(managers, record, state.grants):
            optional["memoryNotPinned"] = advice
        if not released and (split := describe_running_split(managers, state, record, facts.devices)):
            optional["splitInMemoryGroup"] = split
        if uid in facts.limit_sharers:
            exclusive = state.grants.cpu.entries[uid]
            optional["loweredQuotas"] = describe_lowered_limits(record.pod, exclusive)
        misalignment, late = facts.misaligned.get(uid), facts.late_starts.get(uid, ())
        entry = _encode_pod(record, state, managers, misalignment, late, verification, reservations, optional)
        if uid in facts.resize_hints:
            entry["resizeHint"] = facts.resize_hints[uid]
        if released:
            _clear_pinning_fields(entry, managers.machine.topology.all)
        yield entry


def _encode_pod(
    record: PodRecord,
    state: State,
    managers: Managers,
    misalignment: PodProblem | None,
    late_started_containers: tuple[str, ...],
    verification: NodeVerification,
    reservations: Sequence[ResizeReservation],
    optional: OptionalPodFields,
) -> PodEntry:
    pod = record.pod
    verdicts = verification.verdicts_for_pod(pod)
    pod_cpus = state.grants.cpu.pod_entries.get(pod.uid)
    shared = find_sharing_reasons(pod, managers, (record, state.grants))
    blocking = describe_blocking_pods(managers, state, record)
    excess = find_allocated_limit_excess(managers, state.grants, pod)
    is_short = waiting_target(record) is pod  # and not deferred
    return {
        "uid": pod.uid,
        "namespace": pod.namespace,
        "name": pod.name,
        "qos": str(pod_qos(pod, pod_level_resources=managers.gates.pod_level_resources)),
        "phase": str(record.phase),
        "admittedSeconds": record.admitted_seconds,
        "cpus": None if pod_cpus is None else str(pod_cpus),
        **encode_core_types(managers.machine, pod_cpus or CPUSet(), Isolation.POD),
        "memory": block_objects(state.grants.memory.pod_entries.get(pod.uid, ())),
        "resize": str(record.resize.state),
        "resizeMessage": (record.resize.message or record.resize.error) + ("" if is_short else blocking),
        "resizeHint": hint_for_infeasible_resize(record.resize),
        "conditions": [
            {"type": each.type, "status": each.status, "reason": each.reason, "message": each.message}
            for each in conditions(record.resize)
        ],
        "unplaced": record.unplaced.message if record.unplaced else "",
        "degraded": record.degraded.message + (blocking if is_short else "") if record.degraded else "",
        "degradedReason": record.degraded_reason,
        "misaligned": misalignment.message if misalignment else "",
        "unbalanced": describe_missing_load_balancing(managers.cpu, state.grants.cpu, pod),
        "canExceedLimit": str(excess) if excess is not None and excess.is_lasting else "",
        **encode_preferences(managers, state.grants, pod),
        "startedUnpinned": describe_unpinned_start(late_started_containers, record.pod),
        **_explain_missing_exclusive_cpus(record, {} if state.grants.cpu.held_by(pod.uid) else shared),
        "containers": [
            {
                "name": placed.container,
                "isolation": str(placed.isolation),
                "cpus": str(placed.cpus),
                "memory": block_objects(placed.memory),
                "whyShared": str(shared.get(placed.container, "")),
                **encode_core_types(managers.machine, placed.cpus, placed.isolation),
                **encode_idle_cpus(managers.machine, state.grants, pod, placed.container),
                "enforcement": str(verdicts[placed.container].outcome) if placed.container in verdicts else None,
                "enforcementReason": verdicts[placed.container].reason if placed.container in verdicts else "",
            }
            for placed in placements(
                with_shared_pool(managers, state.grants), pod, managers.gates, SpecialCPUs.of(managers)
            )
        ],
        # Ephemeral containers have no entries of their own, so their results appear only here.
        "notApplied": format_container_reasons(verdicts, EnforcementStatus.NOT_APPLIED),
        "unverified": "" if verification.disabled else format_container_reasons(verdicts, EnforcementStatus.UNKNOWN),
        "reservation": _encode_reservation(record, reservations),
        **optional,
    }


def _encode_reservation(record: PodRecord, reservations: Sequence[ResizeReservation]) -> ReservationEntry | None:
    """Encode the free CPUs and memory that are kept for a pod's waiting resize; None if nothing is kept."""
    name = record.pod.namespaced_name
    found = next((each for each in reservations if each.pod == name), None) if waiting_target(record) else None
    if found is None:
        return None
    blocks = tuple(MemoryBlock(MEMORY, size, 1 << node) for node, size in sorted(found.memory.items()))
    return {"cpus": str(found.cpus), "memory": block_objects(blocks)}


def _explain_missing_exclusive_cpus(record: PodRecord, reasons: Mapping[str, SharingReason]) -> SharingFields:
    """Return the status fields that explain why a pod has no exclusive CPUs.

    `notPinned` is set if recreating the pod would give it exclusive CPUs. `whyShared` is set if the pod appears to
    request exclusive CPUs but does not qualify for them. Reasons that appear elsewhere in the status are omitted.
    """
    pod, fields = record.pod, SharingFields(notPinned="", whyShared="")
    if record.phase is PodPhase.TERMINAL or (reason := main_sharing_reason(pod, reasons)) is None:
        return fields
    if earlier := [each for each in reasons.values() if each.cause is SharedPoolCause.ADMITTED_EARLIER]:
        return {**fields, "notPinned": str(earlier[0])}
    resources = [*(each.resources for each in pod.containers), *([pod.resources] if pod.resources else [])]
    if reason.cause in _SHOWN_ELSEWHERE or not any(map(appears_to_request_exclusive_cpus, resources)):
        return fields
    return {**fields, "whyShared": str(reason)}


def _clear_pinning_fields(pod: PodEntry, online_cpus: CPUSet) -> None:
    """Clear the CPU and memory pinning in a pod's status entry. Used when all pods on the node are unpinned."""
    pod.update({"cpus": None, "memory": [], "canExceedLimit": ""})
    pod["notPinned"] = pod["notPinned"] or "the node is released; `pinfold pause --off` pins the pod again"
    pod.pop("coreTypes", None)
    for container in pod["containers"]:
        container.update({"isolation": str(Isolation.HOST), "cpus": str(online_cpus), "memory": []})
        container.pop("coreTypes", None)


def _encode_numa_nodes(state: State, managers: Managers) -> list[NUMAEntry]:
    """Encode the allocations on each NUMA node, including memory-only nodes.

    The `held` field lists exclusive allocations in admission order. A memory block that spans NUMA nodes is listed in
    full on each of them, because the memory policy does not determine how the block is split. CPU lists use the
    kernel's format, and sizes are in bytes.
    """
    reserved = managers.cpu.reserved if managers.cpu is not None else state.policy.reserved_cpus
    names = {uid: record.pod.namespaced_name for uid, record in state.pods.items()}
    names |= {uid: f"unknown/{uid}" for uid in state.grants.holders if uid not in names}  # no pod record
    cpus = [(name, held) for uid, name in names.items() if (held := state.grants.cpu.held_by(uid))]
    blocks = [(name, own) for uid, name in names.items() if (own := charged_blocks(state.grants.memory, uid))]
    masks = managers.machine.topology.numa_masks
    free_isolated = managers.online_isolated_cpus - reserved - union(held for _, held in cpus)
    return [
        {
            "node": node,
            "cpus": str(CPUSet(masks.get(node, 0))),
            "reserved": str(reserved & CPUSet(masks.get(node, 0))),
            "shared": str((state.grants.cpu.default - reserved) & CPUSet(masks.get(node, 0))),
            "freeIsolated": str(free_isolated & CPUSet(masks.get(node, 0))),
            "held": [
                {"pod": name, "cpus": str(mine)} for name, held in cpus if (mine := held & CPUSet(masks.get(node, 0)))
            ],
            "memory": _encode_numa_memory(state, node, blocks),
            "hasMemory": bool(managers.machine.nodes_with_memory >> node & 1),
        }
        for node in managers.machine.numa_nodes
    ]


def _encode_numa_memory(state: State, node: int, blocks: Sequence[tuple[str, Blocks]]) -> list[NUMAMemory]:
    tables = state.grants.memory.machine.get(node)
    held: dict[str, dict[tuple[str, NodeMask], int]] = {}  # resource -> (pod, nodes of the block) -> bytes
    for name, own in blocks:
        for block in own:
            if block.size and block.nodes >> node & 1:
                of = held.setdefault(block.type, {})
                of[name, block.nodes] = of.get((name, block.nodes), 0) + block.size
    return [
        {
            "type": resource,
            "allocatable": table.allocatable,
            "free": table.free,
            "held": [
                {"pod": pod, "size": size, "numa": list(node_ids(nodes))}
                for (pod, nodes), size in held.get(resource, {}).items()
            ],
        }
        for resource, table in (sorted(tables.memory.items()) if tables is not None else ())
    ]


def select_problems(status: Status, kind: ProblemKind, pod: str = "") -> list[str]:
    """Return the messages of a status's problems of one kind.

    pod: the "namespace/name" of a pod that the problems must affect.
    """
    return [str(problem) for problem in decode_problems(status) if problem.kind is kind and pod in ("", *problem.pods)]

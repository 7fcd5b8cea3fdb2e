"""Builds the JSON output of `pinfold status`."""

from collections.abc import Iterable, Iterator, Sequence

from pinfold.enforcement.rules.interference import NodeInterference
from pinfold.enforcement.rules.verification import EnforcementStatus
from pinfold.explain.rules.derivation import asked_amounts
from pinfold.explain.rules.findings import Advice, Findings, PodFacts, list_findings
from pinfold.explain.rules.sharing_reasons import find_sharing_reasons
from pinfold.explain.rules.suspension import list_reservations
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, union
from pinfold.model.isolation import Isolation
from pinfold.model.pod import MEMORY
from pinfold.model.problems import ProblemKind
from pinfold.model.state import Blocks, Grants, MemoryBlock, PodRecord, State
from pinfold.model.status_keys import (
    NUMAEntry,
    NUMAMemory,
    OptionalPodFields,
    PodEntry,
    RejectedPodEntry,
    ReservationEntry,
    Status,
)
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.pods.formats.allocation_fields import (
    block_objects,
    encode_core_types,
    encode_granted_preferences,
    encode_idle_cpus,
)
from pinfold.pods.formats.resource_claims import encode_claimed_devices
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.allocation.container_resources import placements, with_shared_pool
from pinfold.policies.allocation.shared_cpus import SpecialCPUs
from pinfold.policies.grants import ResizeReservation
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.host_workloads import is_host_workload, systemd_service_for_pod
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.resize.state import conditions
from pinfold.policies.resize_reservations import waiting_target
from pinfold.reconcile.observation import RejectedPod
from pinfold.status.formats.findings import encode_finding, encode_finding_fields, encode_optional_finding_fields
from pinfold.status.formats.interference import encode_measurement
from pinfold.status.formats.problems import decode_problems, encode_problem

_NO_INTERFERENCE = NodeInterference()


def encode_status(
    state: State,
    managers: Managers,
    agent: AgentRuntimeStatus,
    rejected: Iterable[RejectedPod] = (),
    *,
    advice: Advice | None = None,
    interference: NodeInterference = _NO_INTERFERENCE,
    pods: bool = True,
) -> Status:
    """Return the node's status, with CPU lists in kernel list format and sizes in bytes.

    advice: for the pods of `state`.
    pods: whether to include the list of pods.
    """
    verification = agent.verification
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
        "pods": list(_encode_pods(managers, agent, advice or Advice(state, None))) if pods else [],
        # separate from `pods`, which clients compare to detect changes
        "interference": [
            {"uid": pod.uid, "namespace": pod.namespace, "name": pod.name, **encode_measurement(container, reading)}
            for pod, container, reading in (interference.iter_readings(state, verification) if pods else ())
        ],
        "refused": [_encode_rejection(each, managers) for each in rejected],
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


def _encode_pods(managers: Managers, facts: PodFacts, advice: Advice) -> Iterator[PodEntry]:
    state = advice.state
    grants = with_shared_pool(managers, state.grants)
    reservations = list_reservations(managers, state, facts.suspension)
    for record in state.pods.values():
        findings = list_findings(managers, grants, record, facts, advice)
        yield _encode_pod(record, grants, managers, facts, findings, reservations, advice.node)


def _encode_pod(
    record: PodRecord,
    grants: Grants,
    managers: Managers,
    facts: PodFacts,
    findings: Findings,
    reservations: Sequence[ResizeReservation],
    node: AdmissionNode | None,
) -> PodEntry:
    pod = record.pod
    verdicts = facts.verification.verdicts_for_pod(pod)
    pod_cpus = grants.cpu.pod_entries.get(pod.uid)
    shared = find_sharing_reasons(pod, managers, (record, grants), facts.suspension, node)
    optional = OptionalPodFields()
    if service := is_host_workload(pod.uid) and systemd_service_for_pod(pod):
        optional["unit"] = service
    if workload_state := facts.verification.find_workload_state(pod):
        optional["workloadState"] = str(workload_state)
    if pod.uid in facts.devices.claims:
        optional["claimedDevices"] = encode_claimed_devices(facts.devices.claims[pod.uid].devices)
    return {
        "uid": pod.uid,
        "namespace": pod.namespace,
        "name": pod.name,
        "qos": str(pod_qos(pod, pod_level_resources=managers.gates.pod_level_resources)),
        "phase": str(record.phase),
        "admittedSeconds": record.admitted_seconds,
        "cpus": None if pod_cpus is None else str(pod_cpus),
        **encode_core_types(managers.machine, pod_cpus or CPUSet(), Isolation.POD),
        "memory": block_objects(grants.memory.pod_entries.get(pod.uid, ())),
        "resize": str(record.resize.state),
        "conditions": [
            {"type": each.type, "status": each.status, "reason": each.reason, "message": each.message}
            for each in conditions(record.resize)
        ],
        **encode_granted_preferences(grants, pod),
        "findings": list(map(encode_finding, findings.values())),
        **encode_finding_fields(findings),
        **encode_optional_finding_fields(findings),
        "containers": [
            {
                "name": placed.container,
                "isolation": str(placed.isolation),
                "cpus": str(placed.cpus),
                "memory": block_objects(placed.memory),
                "whyShared": str(shared.get(placed.container, "")),
                **encode_core_types(managers.machine, placed.cpus, placed.isolation),
                **encode_idle_cpus(managers.machine, grants, pod, placed.container),
                "enforcement": str(verdicts[placed.container].outcome) if placed.container in verdicts else None,
                "enforcementReason": verdicts[placed.container].reason if placed.container in verdicts else "",
            }
            for placed in placements(grants, pod, managers.gates, SpecialCPUs.of(managers))
        ],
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


def _encode_numa_nodes(state: State, managers: Managers) -> list[NUMAEntry]:
    """Encode the allocations on each NUMA node, including memory-only nodes.

    The `held` field lists exclusive allocations in admission order. A memory block that spans NUMA nodes is listed in
    full on each of them, because the memory policy does not determine how the block is split. CPU lists use the
    kernel's format, and sizes are in bytes.
    """
    reserved = managers.cpu.reserved if managers.cpu is not None else state.policy.reserved_cpus
    holders = dict.fromkeys(state.grants.holders)
    names = {uid: record.pod.namespaced_name for uid, record in state.pods.items() if uid in holders}
    names |= {uid: f"unknown/{uid}" for uid in holders if uid not in names}  # no pod record
    cpus = [(name, held) for uid, name in names.items() if (held := state.grants.cpu.held_by(uid))]
    blocks = [(name, own) for uid, name in names.items() if (own := charged_blocks(state.grants.memory, uid))]
    masks = managers.machine.topology.numa_masks
    node_cpus = {node: CPUSet(masks.get(node, 0)) for node in managers.machine.numa_nodes}
    free_isolated = managers.online_isolated_cpus - reserved - union(held for _, held in cpus)
    return [
        {
            "node": node,
            "cpus": str(own),
            "reserved": str(reserved & own),
            "shared": str((state.grants.cpu.default - reserved - free_isolated) & own),
            "freeIsolated": str(free_isolated & own),
            "held": [{"pod": name, "cpus": str(mine)} for name, held in cpus if (mine := held & own)],
            "memory": _encode_numa_memory(state, node, blocks),
            "hasMemory": bool(managers.machine.nodes_with_memory >> node & 1),
        }
        for node, own in node_cpus.items()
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

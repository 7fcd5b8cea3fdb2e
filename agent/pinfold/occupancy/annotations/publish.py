"""Builds the status annotations that the agent publishes for its node and its pods, from the applied state.

If a node's annotations would exceed 240 KiB, the agent first omits `pinfold.dev/allocation-details`, so that no pod with CPU
preferences fits. It omits `pinfold.dev/allocations` next. If that is not enough, `pinfold.dev/admission` only says `omitted`,
and `kubectl pinfold fit` answers `Unknown`.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from pinfold import __version__
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus, format_container_reasons
from pinfold.explain.rules.findings import FindingKind, Findings, Severity, list_findings, requests_pinning
from pinfold.explain.rules.sharing_reasons import find_sharing_reasons, main_sharing_reason
from pinfold.model.cpuset import CPUSet, node_mask, union
from pinfold.model.derived import IncrementalCache
from pinfold.model.occupancy import ADMISSION, ALLOCATION_DETAILS, STATUS_ANNOTATION
from pinfold.model.pod import MEMORY, ContainerKind, Pod, QOSClass, ResourceList
from pinfold.model.problems import ProblemKind
from pinfold.model.state import Grants, PodPhase, PodRecord, State, nodes_of
from pinfold.model.text.plurals import format_cpus
from pinfold.occupancy.annotations.admission_inputs import OMITTED_INPUTS, AdmissionInputs, encode_admission_inputs
from pinfold.occupancy.annotations.allocation_details import encode_allocation_details
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, AllocationsEncoder
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.occupancy.annotations.status import (
    AgentMode,
    AgentStatus,
    ContainerPinning,
    PodPinning,
    encode_agent_status,
    encode_pod_status,
)
from pinfold.occupancy.rules.values import StatusAnnotations
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import sum_blocks
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize_reservations import free_for_new_pods
from pinfold.reconcile.beside_kubelet import is_static_pod
from pinfold.reconcile.tokens.device_choice import DeviceInventory

# Kubernetes limits the total size of an object's annotations to 256 KiB. The rest is left for the keys, the heartbeat
# and the annotations of other programs.
MAX_NODE_BYTES = 240 << 10
_MAX_PROBLEMS = 10
_MAX_TEXT = 1000
# The findings that decide a pod's state. With the first two, the annotation says nothing else.
_WITHOUT_ALLOCATION = frozendict({FindingKind.SUSPENDED: PodState.NOT_PINNED, FindingKind.UNPLACED: PodState.UNPLACED})
_SHOWN_AS_STATE = frozendict(
    {
        FindingKind.NOT_APPLIED: PodState.NOT_APPLIED,
        FindingKind.NOT_PINNED: PodState.NOT_PINNED,
        FindingKind.UNVERIFIED: PodState.UNVERIFIED,
        FindingKind.DEGRADED: PodState.DEGRADED,
    }
)


def _find_mode(status: AgentRuntimeStatus) -> AgentMode:
    if status.verification.disabled:
        return AgentMode.OBSERVING
    return AgentMode.RELEASED if status.released else AgentMode.PAUSED if status.admits_no_pod else AgentMode.ENFORCING


class StatusBuilder:
    """A builder for one node's status annotations, which reuses the results for unchanged pods.

    in_pod: whether the agent runs in a pod.
    namespace: the namespace of that pod.
    """

    def __init__(self, *, in_pod: bool, namespace: str = "") -> None:
        self._in_pod = in_pod
        self._namespace = namespace
        self._pinnings: IncrementalCache[str, PodPinning | None] = IncrementalCache()
        self._texts: IncrementalCache[str, str | None] = IncrementalCache()
        self._allocations = AllocationsEncoder()

    def build_annotations(
        self, state: State, managers: Managers, agent_status: AgentRuntimeStatus, total_requests: ResourceList
    ) -> StatusAnnotations:
        """Return the status annotations of the node and its pods. The heartbeat annotation is not included.

        total_requests: the sum of the requests of all pods.
        """
        pinnings = self._pinnings.update(
            lambda uid: _build_pod_status_if_needed(state.pods[uid], state.grants, managers, agent_status),
            *agent_status.list_inputs(state),
            agent_status.verification.checked,
            context=(managers, agent_status.suspension, agent_status.not_enforced_reason),
        )
        known = {uid: each for uid, each in pinnings.items() if each is not None}
        static = {uid: each for uid, each in known.items() if is_static_pod(state.pods[uid].pod)}
        texts = self._texts.update(lambda uid: None if uid in static else encode_pod_status(uid, known[uid]), known)
        # a mistake in one pod does not make the node Degraded
        problems = [
            each for each in agent_status.problems if getattr(each, "kind", None) is not ProblemKind.POD_METADATA
        ]
        status = AgentStatus(
            version=__version__,
            ready=agent_status.ready,
            mode=_find_mode(agent_status),
            not_enforced=agent_status.not_enforced_reason[:_MAX_TEXT],
            problems=tuple(each[:_MAX_TEXT] for each in problems[:_MAX_PROBLEMS]),
            in_pod=self._in_pod,
            pod_counts=dict(sorted(Counter(each.state for each in known.values()).items())),
            static_pods=static,
            namespace=self._namespace,
        )
        free = free_for_new_pods(managers, state.grants, state.pods.values())
        devices = DeviceInventory.of(agent_status.devices, state)
        inputs = AdmissionInputs(managers, free, total_requests, len(state.pods), agent_status.hugepages, devices)
        node = limit_node_annotations(
            status,
            encode_admission_inputs(inputs),
            self._allocations.encode(managers, state),
            encode_allocation_details(managers, state, agent_status.devices),
        )
        return StatusAnnotations(node, texts)


def limit_node_annotations(status: AgentStatus, admission: str, allocations: str, details: str = "") -> dict[str, str]:
    """Return the node's annotations, without those that would exceed `MAX_NODE_BYTES`.

    They are kept in the order of the arguments, because each is useless without the previous one.
    """
    text = encode_agent_status(status)
    if len(text.encode()) > MAX_NODE_BYTES - len(OMITTED_INPUTS):
        problem = "the status of static pods is too large to publish; run `pinfold status` on the node"
        text = encode_agent_status(replace(status, static_pods={}, problems=(problem, *status.problems)))
    room = MAX_NODE_BYTES - len(text.encode()) - len(admission.encode())
    if room < 0:
        return {STATUS_ANNOTATION: text, ADMISSION: OMITTED_INPUTS}
    node = {STATUS_ANNOTATION: text, ADMISSION: admission}
    for key, value in ((ALLOCATIONS, allocations), (ALLOCATION_DETAILS, details)):
        if not value or (room := room - len(value.encode())) < 0:
            break
        node[key] = value
    return node


def _build_pod_status_if_needed(
    record: PodRecord, grants: Grants, managers: Managers, agent_status: AgentRuntimeStatus
) -> PodPinning | None:
    """Return the pinning status to publish for a pod, or None if the pod needs no annotation.

    Pods whose QoS class already implies the shared pool are not annotated.
    """
    if not admitted_by_kubelet(record.source) or record.phase is PodPhase.TERMINAL:
        return None
    pod, verdicts = record.pod, agent_status.verification.by_pod.get(record.pod.uid, {})
    guaranteed = pod_qos(pod, pod_level_resources=managers.gates.pod_level_resources) is QOSClass.GUARANTEED
    if not (guaranteed or holds(grants, pod.uid) or format_container_reasons(verdicts, EnforcementStatus.NOT_APPLIED)):
        return None
    findings = list_findings(managers, grants, record, agent_status)
    if agent_status.verification.disabled and (requests_pinning(managers, record) or holds(grants, pod.uid)):
        return PodPinning(PodState.UNKNOWN, agent_status.not_enforced_reason[:_MAX_TEXT])
    for kind, state in _WITHOUT_ALLOCATION.items():
        if kind in findings:
            return PodPinning(state, str(findings[kind])[:_MAX_TEXT])
    pinning = _build_pinning_status(record, grants, managers, agent_status, findings)
    reasons = [pinning.reason] if pinning.reason else []
    for kind, finding in findings.items():
        if kind.severity is not Severity.NOTE and _SHOWN_AS_STATE.get(kind) is not pinning.state:
            reasons.append(f"{kind.label}: {finding}")
    return replace(pinning, reason="; ".join(reasons)[:_MAX_TEXT])


def _build_pinning_status(
    record: PodRecord, grants: Grants, managers: Managers, agent_status: AgentRuntimeStatus, findings: Findings
) -> PodPinning:
    """Return the pod's allocation and its state, with the reason for that state."""
    pod, has_allocation = record.pod, holds(grants, record.pod.uid)
    allocation = _describe_pod_allocation(pod, grants, managers, agent_status.verification.by_pod.get(pod.uid, {}))
    if not_applied := findings.get(FindingKind.NOT_APPLIED):
        return replace(allocation, state=PodState.NOT_APPLIED, reason=str(not_applied))
    degraded, unverified = findings.get(FindingKind.DEGRADED), findings.get(FindingKind.UNVERIFIED)
    is_complete = has_allocation and not degraded and not unverified
    verified = agent_status.verification.checked.get(pod.uid) if is_complete else None
    no_cpus = ""
    if not allocation.cpus:
        no_cpus = str(main_sharing_reason(pod, find_sharing_reasons(pod, managers, (record, grants))) or "")
        asked = exclusive_requests_in_scope(managers, pod)
        if asked.cpus or asked.pod_cpus:
            return replace(allocation, state=PodState.NOT_PINNED, reason=no_cpus, verified=verified)
        if not has_allocation:
            return PodPinning(PodState.SHARED, no_cpus)
    if unverified:
        return replace(allocation, state=PodState.UNVERIFIED, reason=str(unverified))
    if not any(each.enforcement and (each.cpus or each.memory_nodes) for each in allocation.containers):
        if record.phase is not PodPhase.ADMITTED and not degraded and _is_only_for_init_containers(allocation, pod):
            reason = f"only an init container has whole CPUs, and the pod keeps {format_cpus(allocation.cpus)} for it"
            return replace(allocation, state=PodState.SHARED, reason=reason)
        return replace(
            allocation, state=PodState.PENDING, reason="none of the containers with exclusive resources is running"
        )
    reason = "; ".join(filter(None, (str(degraded or ""), no_cpus and f"only the pod's memory is pinned: {no_cpus}")))
    state = PodState.DEGRADED if degraded else PodState.PINNED
    return replace(allocation, state=state, reason=reason, verified=verified)


def _is_only_for_init_containers(allocation: PodPinning, pod: Pod) -> bool:
    pinned = {each.name for each in allocation.containers if each.cpus or each.memory_nodes}
    return all(each.kind is ContainerKind.INIT for each in pod.containers if each.name in pinned)


def _describe_pod_allocation(
    pod: Pod, grants: Grants, managers: Managers, verdicts: Mapping[str, ContainerVerdict]
) -> PodPinning:
    containers = tuple(
        ContainerPinning(
            each.container,
            each.assigned or CPUSet(),
            CPUSet(each.mems or 0),
            str(verdicts[each.container].outcome) if each.container in verdicts else "",
            sum_blocks(grants.memory.entries.get(pod.uid, {}).get(each.container, ()))[MEMORY],
        )
        for each in placements(grants, pod, managers.gates)
    )
    cpus = grants.cpu.held_by(pod.uid)
    cpu_nodes = node_mask(node for node, mask in managers.machine.topology.numa_masks.items() if mask & cpus.mask)
    memory_nodes = union(
        [CPUSet(nodes_of(charged_blocks(grants.memory, pod.uid))), *(each.memory_nodes for each in containers)]
    )
    is_pod_level = pod.uid in grants.cpu.pod_entries or pod.uid in grants.memory.pod_entries
    pod_bytes = sum_blocks(grants.memory.pod_entries.get(pod.uid, ()))[MEMORY]
    return PodPinning(PodState.UNKNOWN, "", cpus, CPUSet(cpu_nodes), memory_nodes, containers, is_pod_level, pod_bytes)

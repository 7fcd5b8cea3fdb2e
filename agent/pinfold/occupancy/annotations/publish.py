"""Builds the status annotations that the agent publishes for its node and its pods, from the applied state.

If a node's annotations would exceed 240 KiB, the agent first omits `pinfold.dev/allocation-details`, so that no pod with CPU
preferences fits. It omits `pinfold.dev/allocations` next. If that is not enough, `pinfold.dev/admission` only says `omitted`,
and `kubectl pinfold fit` answers `Unknown`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from pinfold import __version__
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus, format_container_reasons
from pinfold.explain.rules.sharing_reasons import find_sharing_reasons, main_sharing_reason
from pinfold.model.cpuset import CPUSet, node_mask, union
from pinfold.model.derived import IncrementalCache, reuse_equal_values
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.pod import MEMORY, ContainerKind, Pod, QOSClass, ResourceList
from pinfold.model.problems import ProblemKind
from pinfold.model.state import Grants, PodPhase, PodRecord, State, nodes_of
from pinfold.model.text.plurals import format_cpus
from pinfold.occupancy.annotations.admission_inputs import (
    ADMISSION,
    OMITTED_INPUTS,
    AdmissionInputs,
    encode_admission_inputs,
)
from pinfold.occupancy.annotations.allocation_details import ALLOCATION_DETAILS, encode_allocation_details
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
from pinfold.policies.accepted_cpus import describe_unmet
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.cpumanager.isolated import describe_missing_load_balancing
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.memorymanager.widened import add_mark
from pinfold.policies.peak import sum_blocks
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize_reservations import free_for_new_pods
from pinfold.reconcile.beside_kubelet import is_static_pod
from pinfold.reconcile.late_starts import describe_unpinned_start
from pinfold.reconcile.tokens.device_choice import DeviceInventory

# Kubernetes limits the total size of an object's annotations to 256 KiB. The rest is left for the keys, the heartbeat
# and the annotations of other programs.
MAX_NODE_BYTES = 240 << 10
_MAX_PROBLEMS = 10
_MAX_TEXT = 1000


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
        self._verdicts: Mapping[str, Mapping[str, ContainerVerdict]] = {}
        self._checked: Mapping[str, object] = {}
        self._late_starts: Mapping[str, object] = {}
        self._pinnings: IncrementalCache[str, PodPinning | None] = IncrementalCache()
        self._texts: IncrementalCache[str, str | None] = IncrementalCache()
        self._allocations = AllocationsEncoder()

    def build_annotations(
        self, state: State, managers: Managers, agent_status: AgentRuntimeStatus, total_requests: ResourceList
    ) -> StatusAnnotations:
        """Return the status annotations of the node and its pods. The heartbeat annotation is not included.

        total_requests: the sum of the requests of all pods.
        """
        self._verdicts = reuse_equal_values(self._verdicts, agent_status.verification.by_pod)
        self._checked = reuse_equal_values(self._checked, agent_status.verification.checked)
        self._late_starts = reuse_equal_values(self._late_starts, agent_status.late_starts)
        pinnings = self._pinnings.update(
            lambda uid: _build_pod_status_if_needed(state.pods[uid], state.grants, managers, agent_status),
            state.pods,
            *state.grants.allocation_maps,
            self._verdicts,
            self._checked,
            agent_status.misaligned,
            self._late_starts,
            agent_status.widened,
            context=(managers, agent_status.not_enforced_reason),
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
    pinning = _build_pinning_status(record, grants, managers, agent_status)
    return replace(pinning, reason=pinning.reason[:_MAX_TEXT])


def _build_pinning_status(
    record: PodRecord, grants: Grants, managers: Managers, agent_status: AgentRuntimeStatus
) -> PodPinning:
    pod, verdicts = record.pod, agent_status.verification.by_pod.get(record.pod.uid, {})
    scoped_requests = exclusive_requests_in_scope(managers, pod)
    wants_cpus, has_allocation = bool(scoped_requests.cpus or scoped_requests.pod_cpus), holds(grants, pod.uid)
    wants_memory = managers.memory is not None and bool(scoped_requests.memory or scoped_requests.pod_memory)
    is_pinning_off = _find_mode(agent_status) in (AgentMode.OBSERVING, AgentMode.RELEASED)
    if is_pinning_off and (wants_cpus or wants_memory or has_allocation):
        return PodPinning(
            PodState.NOT_PINNED if _find_mode(agent_status) is AgentMode.RELEASED else PodState.UNKNOWN,
            agent_status.not_enforced_reason,
        )
    if record.unplaced is not None:
        return PodPinning(PodState.UNPLACED, record.unplaced.message)
    allocation = _describe_pod_allocation(pod, grants, managers, verdicts)
    if not_applied := format_container_reasons(verdicts, EnforcementStatus.NOT_APPLIED):
        return replace(allocation, state=PodState.NOT_APPLIED, reason=not_applied)
    mark = add_mark(record, agent_status.widened.get(pod.uid)).degraded
    degraded = mark.message if mark is not None else ""
    unknown = format_container_reasons(verdicts, EnforcementStatus.UNKNOWN)
    is_complete = has_allocation and not degraded and not unknown
    verified = agent_status.verification.checked.get(pod.uid) if is_complete else None
    no_cpus = ""
    if not allocation.cpus:
        no_cpus = str(main_sharing_reason(pod, find_sharing_reasons(pod, managers, (record, grants))) or "")
        if wants_cpus:
            return replace(allocation, state=PodState.NOT_PINNED, reason=no_cpus, verified=verified)
        if not has_allocation:
            return PodPinning(PodState.SHARED, no_cpus)
    if unknown:
        return replace(allocation, state=PodState.UNVERIFIED, reason=unknown)
    if not any(each.enforcement and (each.cpus or each.memory_nodes) for each in allocation.containers):
        if record.phase is not PodPhase.ADMITTED and not degraded and _is_only_for_init_containers(allocation, pod):
            reason = f"only an init container has whole CPUs, and the pod keeps {format_cpus(allocation.cpus)} for it"
            return replace(allocation, state=PodState.SHARED, reason=reason)
        return replace(
            allocation, state=PodState.PENDING, reason="none of the containers with exclusive resources is running"
        )
    misaligned = agent_status.misaligned.get(pod.uid)
    notes = (
        degraded,
        no_cpus and f"only the pod's memory is pinned: {no_cpus}",
        describe_missing_load_balancing(managers.cpu, grants.cpu, pod),
        describe_unmet(managers, grants, pod),
        describe_unpinned_start(agent_status.late_starts.get(pod.uid, ()), pod),
        misaligned.message if misaligned is not None else "",
    )
    state = PodState.DEGRADED if degraded else PodState.PINNED
    return replace(allocation, state=state, reason="; ".join(filter(None, notes)), verified=verified)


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

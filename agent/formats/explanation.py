"""Builds the output of `pinfold explain`, as text and JSON: whether a pod is admitted, and why.

The offline command and the running agent both use it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from agent.formats.evictions import encode_eviction
from agent.formats.explanation_text import render_explanation
from agent.formats.fields import Field, FieldError
from agent.formats.manifests import PodManifest
from agent.formats.pod_templates import PodTemplate, find_unevaluated_constraints
from agent.formats.queue_finding import QueueFinding
from agent.formats.replicas import ReplicaFit, count_replicas
from agent.formats.resource_claims import describe_claimed_devices, encode_claimed_devices
from agent.formats.safe_text import visible
from agent.formats.table import describe_granted
from agent.model.cpuset import CPUSet, node_ids, union
from agent.model.derived import without_key
from agent.model.eviction import Eviction
from agent.model.isolation import Isolation
from agent.model.machine import Machine
from agent.model.pod import Pod
from agent.model.podresources import CPU_TOKENS, NO_DEVICES, NodeDevices, PodDevices
from agent.model.quantity import Quantity
from agent.model.resource_claims import NO_CLAIMS
from agent.model.state import Blocks, Grants, PodRecord, ResizeState, State
from agent.policy.admission.advice import advised
from agent.policy.admission.device_preferences import find_uncounted_preferences, lint_device_preferences
from agent.policy.admission.explain import Derivation, NUMAReport, derive
from agent.policy.admission.lint import NEEDS_POD_SCOPE, LintFinding, lint_limit_excess, lint_pod
from agent.policy.admission.placements import find_allocated_limit_excess, placements, with_shared_pool
from agent.policy.admission.pod import INVALID_POD, admit_pod
from agent.policy.admission.sharing import SharingReason, find_sharing_reasons
from agent.policy.allocation.result import AdmissionResult
from agent.policy.cpumanager.isolated import describe_missing_load_balancing
from agent.policy.eligibility import exclusive_requests
from agent.policy.feature_gates import FeatureGates
from agent.policy.grants import holds, remove
from agent.policy.managers import Managers
from agent.policy.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule, missing_hugepages
from agent.policy.node_fit import NodeCapacity, PodAmounts
from agent.policy.pods.cpu_preferences import granted_preferences, valid_preferences, with_granted
from agent.policy.pods.foreign_annotations import describe_ignored_annotations
from agent.policy.pods.requests import SizingOptions, pod_requests
from agent.policy.preferences import describe_unmet, find_idle_cpus, with_whole_cores
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet, reject_if_exclusive
from agent.policy.reconcile.device_choice import NO_INVENTORY, DeviceInventory, predict_admission
from agent.policy.reconcile.devices import devices_for_admission
from agent.policy.reconcile.edits import describe_misspelled_fields
from agent.policy.reconcile.observation import DesiredPod, Refused
from agent.policy.reconcile.preview import (
    QueuePreview,
    ResizeOutcome,
    changes_pin_preferences,
    hint_for_infeasible_resize,
    is_in_place_resize,
    preview_resize,
)
from agent.policy.reconcile.queue_gate import AWAITING_QUEUE, OVER_QUEUE, ROOM_RESERVED, charged_pod, is_in_same_queue
from agent.policy.resize.state import same_sizes
from agent.policy.topologymanager.hints import CapacityHints, Hint, ResourceHints
from agent.policy.topologymanager.options import TopologyScope

_QUEUE_RULE = (
    "the pod must fit the limits of its queue and the queue's ancestors, and their quotas unless it is preemptible"
)
_ORDER_RULE = "a pod must leave the first waiting pod of its queue the room that it needs"
_UNLIMITED = Quantity.of(2**62)


class _LintNote(str):
    """A note that is a lint finding. It begins with its severity, and so needs no label."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Explanation:
    """The admission result for one pod, with its explanation."""

    pod: Pod
    verdict: AdmissionResult
    text: str  # human-readable lines
    encoded: Mapping[str, Any]  # the output of `-o json`
    record: PodRecord | None = None  # the pod's new record; None keeps its current one
    inventory: DeviceInventory | None = None  # the node's devices after the admission; None if they are unchanged
    brief: str = ""  # `text` for a terminal, which names fewer other pods

    def encode_all_forms(self) -> dict[str, Any]:
        """Return the explanation as the control socket sends it."""
        return {"text": self.text, "brief": self.brief, "json": self.encoded}

    def after(self, state: State) -> State:
        """Return the node state that would result from this admission decision. It is used to check the next pod."""
        if not self.verdict.admitted:
            return state
        record = self.record or state.pods.get(self.pod.uid, PodRecord(self.pod))
        return replace(state, grants=self.verdict.grants, pods={**state.pods, self.pod.uid: record})


def explain(
    managers: Managers,
    capacity: NodeCapacity,
    state: State,
    pod: Pod,
    devices: NodeDevices = NO_DEVICES,
    hugepages: FreeHugepages | None = None,
    findings: Iterable[LintFinding] = (),
    *,
    is_paused: bool = False,
    enforcement: Iterable[str] = (),
    queues: QueuePreview | None = None,
) -> Explanation:
    """Run admission for `pod` on the current node state and explain the result.

    A pod that is already admitted is shown with its current allocation.

    devices: the known devices of the node's pods.
    hugepages: the node's currently free hugepages, or None if admission does not check them.
    is_paused: whether the agent is paused, and so makes no new exclusive allocations.
    enforcement: notes on whether an admitted pod's cgroups match its allocation (`Verification.notes`).
    """
    here = _find_running_pod(state, pod)
    if here is not None and (same_sizes(pod, here.pod) or same_sizes(pod, here.resize.desired or here.pod)):
        return _explain_admitted_pod(managers, capacity, state, here, devices, enforcement)
    node = _NodeSnapshot(
        managers, capacity, state, hugepages, is_paused, devices, DeviceInventory.of(devices), queues=queues
    )
    return _explain_new_pod(node, DesiredPod(pod, findings=tuple(findings)), here)


def explain_each(
    managers: Managers,
    capacity: NodeCapacity,
    state: State,
    pods: Iterable[Pod | DesiredPod | PodTemplate],
    hugepages: FreeHugepages | None = None,
    *,
    is_paused: bool = False,
    devices: NodeDevices = NO_DEVICES,
    queues: QueuePreview | None = None,
) -> Iterator[Explanation]:
    """Simulate admitting the pods in order, and explain each result.

    Each admitted pod reduces the resources available to later pods, unless it is a Helm hook or belongs to a workload
    that currently creates no pods. A workload's replicas are counted, but only the first one affects later pods.
    A manifest with the name of a running pod is checked as a resize or a replacement of that pod.
    """
    inventory = DeviceInventory.of(devices)
    for each in pods:
        node = _NodeSnapshot(managers, capacity, state, hugepages, is_paused, devices, inventory, queues=queues)
        if isinstance(each, Pod):
            explanation = explain(
                managers, capacity, state, each, devices, hugepages, is_paused=is_paused, queues=queues
            )
        elif isinstance(each, DesiredPod) or each.is_named_pod:
            explanation = _explain_manifest(node, each if isinstance(each, DesiredPod) else each.desired)
        else:
            explanation = _explain_new_pod(
                _assume_unlimited_devices(node, each.desired.pod), each.desired, template=each
            )
        yield explanation
        if not (isinstance(each, PodTemplate) and (each.hook or each.idle or each.other_use)):
            state, inventory = explanation.after(state), explanation.inventory or inventory


@dataclass(frozen=True, slots=True)
class _NodeSnapshot:
    """The state of the node against which a pod's admission is checked."""

    managers: Managers
    capacity: NodeCapacity
    state: State
    hugepages: FreeHugepages | None
    is_paused: bool
    devices: NodeDevices = NO_DEVICES
    inventory: DeviceInventory = NO_INVENTORY
    unchecked_devices: tuple[str, ...] = ()
    queues: QueuePreview | None = None


def _find_running_pod(state: State, pod: Pod) -> PodRecord | None:
    return next((each for each in state.pods.values() if each.pod.namespaced_name == pod.namespaced_name), None)


def _assume_unlimited_devices(node: _NodeSnapshot, pod: Pod) -> _NodeSnapshot:
    """Return a copy of the snapshot in which the pod's unknown extended resources have unlimited capacity.

    These are the resources that the node does not report as allocatable. Only the kubelet can check them.
    """
    allocatable = node.capacity.allocatable
    requests = pod_requests(pod, SizingOptions())
    devices = sorted(name for name, amount in requests.items() if "/" in name and amount and name not in allocatable)
    capacity = replace(node.capacity, allocatable={**allocatable, **dict.fromkeys(devices, _UNLIMITED)})
    known = {CPU_TOKENS, *node.inventory.allocatable}
    return replace(node, capacity=capacity, unchecked_devices=tuple(name for name in devices if name not in known))


def _explain_manifest(node: _NodeSnapshot, desired: DesiredPod) -> Explanation:
    """Explain the admission of a Pod manifest. A manifest with the name of a running pod is treated as an update."""
    here = _find_running_pod(node.state, desired.pod)
    if here is None or not is_in_place_resize(here, desired):
        return _explain_new_pod(
            _assume_unlimited_devices(node, desired.pod) if node.capacity.has_kubelet else node, desired, here
        )
    notes = _format_lint_findings(desired.findings)
    gate = None if node.queues is None else node.queues.gate
    keeps_cpus = same_sizes(here.pod, desired.pod) and not changes_pin_preferences(node.state, here, desired.pod)
    if keeps_cpus and (gate is None or is_in_same_queue(here.pod, desired.pod, gate.label)):
        return _explain_admitted_pod(node.managers, node.capacity, node.state, here, node.devices, notes)
    managers = node.managers
    preview = preview_resize(
        managers, node.capacity, node.state, here, desired.pod, is_paused=node.is_paused, queues=gate
    )
    accepted, record = preview.outcome is ResizeOutcome.ACCEPTED, preview.state.pods[here.pod.uid]
    pod, grants = record.resize.desired or record.pod, preview.state.grants
    rule = "a pod with this name is running, so the edit is an in-place resize"
    verdict = AdmissionResult(True, grants, exclusive_requests(pod, managers.gates), rule=rule)
    derivation = _analyze_admission(managers, None, node.state, pod, verdict, None, None, PodAmounts())
    derivation = replace(
        derivation,
        admitted=accepted,
        reason=preview.reason,
        message=preview.message,
        hint=preview.hint,
        shared=find_sharing_reasons(record.pod, managers, (record, grants)) if accepted else {},
    )
    verdict = replace(verdict, admitted=accepted, reason=preview.reason, message=preview.message, hint=preview.hint)
    queue = QueueFinding()
    if gate is not None and not admitted_by_kubelet(here.source):
        held = charged_pod(here, managers.resize_rule) if is_in_same_queue(here.pod, desired.pod, gate.label) else None
        queue = QueueFinding(gate.check(node.state, replace(desired.pod, uid=here.pod.uid), held))
    notes += [*queue.notes(), *_collect_pod_warnings(managers, pod)]
    found = _build_explanation(managers, verdict, derivation, notes, resize=preview.outcome)
    return replace(found, record=record, encoded={**found.encoded, **queue.encode()})


def _explain_new_pod(
    node: _NodeSnapshot,
    desired: DesiredPod,
    replaced_pod: PodRecord | None = None,
    *,
    template: PodTemplate | None = None,
) -> Explanation:
    """Explain the admission of a new pod.

    replaced_pod: the running pod that the new one replaces.
    """
    managers, capacity, state, hugepages, pod = node.managers, node.capacity, node.state, node.hugepages, desired.pod
    notes = [] if template is None else [*_describe_workload(template)]
    if replaced_pod is not None:
        uid = replaced_pod.pod.uid
        state = replace(state, grants=remove(managers, state.grants, uid), pods=without_key(state.pods, uid))
        pod = replace(pod, uid=uid)
        notes.append("a pod with this name is running and would be recreated; this is the result for the new pod")
    if not pod.uid or template is not None:
        pod = replace(pod, uid=f"explained-{len(state.pods)}-{pod.namespace}-{pod.name}")
    pod = with_granted(pod, valid_preferences(pod))  # as in its record, if it is admitted
    amounts, inventory = PodAmounts(), node.inventory
    is_workload = template is not None and template.kind != "Pod"  # only a kubelet runs its pods
    if replaced_pod is not None:  # its devices become free
        inventory = DeviceInventory.of(replace(node.devices, pods=without_key(node.devices.pods, replaced_pod.pod.uid)))
    admit = partial(
        admit_pod, managers, capacity, state, pod, hugepages, amounts=amounts, is_standalone=not is_workload
    )
    predicted = predict_admission(managers, state, pod, inventory, admit)
    verdict, held_devices = predicted.verdict, predicted.devices
    if not predicted.is_rejected_by_kubelet:
        verdict = advised(managers, capacity, state, pod, verdict, held_devices, amounts)
    notes += filter(None, (predicted.caveat, predicted.misaligned and f"misaligned: {predicted.misaligned}"))
    if node.is_paused:
        verdict = reject_if_exclusive(verdict, pod)
    derivation = _analyze_admission(
        managers, capacity, state, pod, verdict, hugepages, held_devices, amounts, is_paused=node.is_paused
    )
    names_numa_node = valid_preferences(pod).names_numa_node
    if names_numa_node and capacity.has_kubelet and not is_workload:
        notes.append("a pod can choose its NUMA node only in the agent's manifest directory, and not through a kubelet")
    # the trial admissions know nothing about the kubelet's choice, or about where the pod comes from
    if predicted.is_rejected_by_kubelet or (names_numa_node and is_workload):
        derivation = replace(derivation, nearest=None, pods_in_the_way=(), all_in_the_way=())
    if (
        replaced_pod is not None
        and not admitted_by_kubelet(replaced_pod.source)
        and (mistakes := describe_misspelled_fields(desired))
    ):
        rule = "the running pod is not replaced if its new manifest has a misspelt field"
        verdict = AdmissionResult(False, node.state.grants, verdict.claims, INVALID_POD, mistakes)
        derivation = replace(derivation, admitted=False, reason=INVALID_POD, message=mistakes, rule=rule, merges=())
    queue = _check_queue(node, state, pod, verdict)
    if queue.verdict.allowed is False:
        notes += (
            [] if verdict.admitted else [f"the node would also reject the pod: {verdict.reason}: {verdict.message}"]
        )
        verdict = AdmissionResult(
            False, node.state.grants, verdict.claims, OVER_QUEUE, queue.verdict.message, queue.verdict.hint
        )
        derivation = _as_rejected(derivation, verdict, _QUEUE_RULE)
    elif queue.wait.held_back and verdict.admitted:
        verdict = AdmissionResult(False, node.state.grants, verdict.claims, ROOM_RESERVED, queue.wait.held_back)
        derivation = _as_rejected(derivation, verdict, _ORDER_RULE)
    if queue.wait.advice and not verdict.admitted:
        verdict = replace(verdict, hint=queue.wait.advice)
        derivation = replace(derivation, hint=queue.wait.advice, nearest=None)
    notes += queue.notes()
    notes += _format_lint_findings(desired.findings)
    notes += _collect_pod_warnings(managers, pod, template)
    may_have_local_devices = node.unchecked_devices or (held_devices is not None and held_devices.containers)
    if may_have_local_devices and verdict.admitted and not predicted.misaligned:  # otherwise it has the remedy already
        notes += _warn_about_device_preferences(managers, pod, template)
    if node.unchecked_devices:
        notes.append(
            f"{', '.join(node.unchecked_devices)} is not checked: only a kubelet assigns devices, "
            "and their NUMA nodes can change which CPUs the pod is allocated"
        )
    if hugepages is not None and verdict.admitted and hugepages.rule is FreeHugepagesRule.WARN:
        notes += [f"too few free hugepages, {each}" for each in missing_hugepages(verdict.grants, pod, hugepages.free)]
    replicas = None
    if (
        template is not None
        and (count := template.replicas or 0) > 1
        and not template.idle
        and queue.verdict.allowed is not False
    ):
        replicas = count_replicas(managers, capacity, state, pod, count, inventory, hugepages, is_paused=node.is_paused)
        notes += _describe_unevaluated_constraints(template)
    found = _build_explanation(managers, verdict, derivation, notes, template, replicas=replicas)
    found = replace(found, encoded={**found.encoded, **queue.encode()})
    # cannot clash with a Pod's name
    named = pod if template is None else replace(pod, name=template.name)
    return replace(found, record=PodRecord(named, fingerprint=desired.fingerprint), inventory=predicted.inventory)


def _warn_about_device_preferences(managers: Managers, pod: Pod, template: PodTemplate | None) -> list[str]:
    uncounted = find_uncounted_preferences(valid_preferences(pod), managers)
    findings = list(lint_device_preferences(pod, managers.gates, uncounted))
    return [*_format_lint_findings(findings if template is None else template.prefix_finding_paths(findings))]


def _check_queue(node: _NodeSnapshot, state: State, pod: Pod, verdict: AdmissionResult) -> QueueFinding:
    if node.queues is None or verdict.reason == INVALID_POD:
        return QueueFinding()
    queue = node.queues.gate.check(state, pod)
    wait = node.queues.preview_wait(state, pod)
    return QueueFinding(
        queue, wait, {victim.uid: state.pods[victim.uid].pod.namespaced_name for victim in wait.victims}
    )


def _as_rejected(derivation: Derivation, verdict: AdmissionResult, rule: str) -> Derivation:
    """Return the derivation of a pod that is rejected whatever room the node has."""
    rejected = replace(
        derivation, admitted=False, reason=verdict.reason, message=verdict.message, hint=verdict.hint, rule=rule
    )
    return replace(rejected, merges=(), nearest=None, pods_in_the_way=(), all_in_the_way=())


def with_queue_history(found: Explanation, rejected: Refused | None, evictions: Sequence[Eviction]) -> Explanation:
    """Add notes on the evictions that involve a pod of the node, and on a wait that a new admission would not show."""
    notes = [f"{each} ({each.rule}, {each.phase})" for each in evictions]
    encoded = {**found.encoded, "evictions": list(map(encode_eviction, evictions))} if evictions else found.encoded
    if rejected is not None and rejected.reason in (AWAITING_QUEUE, ROOM_RESERVED) and found.verdict.admitted:
        notes.append(f"the pod is not admitted yet: {rejected.message}")
    return _with_notes(replace(found, encoded=encoded), notes, "note: ")


def with_warnings(found: Explanation, warnings: Iterable[str]) -> Explanation:
    """Add the node's warnings about the pod."""
    return _with_notes(found, [f"warning: {warning}" for warning in warnings], "")


def _with_notes(found: Explanation, notes: Sequence[str], label: str) -> Explanation:
    lines = "".join(f"\n  {label}{visible(note)}" for note in notes)
    encoded = {**found.encoded, "notes": [*found.encoded["notes"], *notes]}
    return replace(found, text=found.text + lines, brief=found.brief + lines, encoded=encoded)


def _describe_workload(template: PodTemplate) -> Iterator[str]:
    if template.idle:
        yield f"{template.idle}, so the workload creates no pods now; the result is for its first pod"
    if template.hook:
        yield f"Helm hook ({template.hook}): the hook's resources are not counted when later pods are checked"
    elif template.other_use:
        yield f"{template.other_use}, so the pod's resources are not counted when later pods are checked"
    if template.replicas and template.replicas_source:
        yield f"replicas: {template.replicas_source}"
    yield from template.list_caveats()


def _describe_unevaluated_constraints(template: PodTemplate) -> Iterator[str]:
    with suppress(FieldError):  # the API server rejects such a workload
        if names := ", ".join(find_unevaluated_constraints(Field(template.manifest.value).get("spec"))):
            yield f"fewer replicas may fit, because these scheduling constraints are not evaluated: {names}"


def _format_lint_findings(findings: Iterable[LintFinding]) -> list[str]:
    return [_LintNote(f"{each}: {each.advice}") for each in findings]


def _explain_admitted_pod(
    managers: Managers,
    capacity: NodeCapacity,
    state: State,
    record: PodRecord,
    devices: NodeDevices,
    enforcement_notes: Iterable[str],
) -> Explanation:
    """Explain the allocation of an admitted pod. If the pod runs without the allocation that it requested, explain why."""
    pod, mark = record.pod, record.unplaced
    rule = "already admitted; its allocation is unchanged"
    if managers.cpu is None:
        rule = "cpuManagerPolicy none: no container is allocated exclusive CPUs"
    verdict = AdmissionResult(True, state.grants, exclusive_requests(pod, managers.gates), rule=rule)
    why = verdict
    node = None if admitted_by_kubelet(record.source) else capacity
    own = devices_for_admission(pod, devices)
    if mark is not None:
        why = admit_pod(managers, node, state, pod, devices=own)
    derivation = _analyze_admission(managers, node, state, pod, why, None, own, PodAmounts())
    derivation = replace(derivation, shared=find_sharing_reasons(pod, managers, (record, state.grants)))
    if mark is not None:
        verdict = replace(verdict, reason=mark.reason, message=mark.message)
        derivation = replace(derivation, admitted=True, reason=mark.reason, message=mark.message, hint="")
    notes = [*enforcement_notes, *_describe_resize(record), *_collect_pod_warnings(managers, pod)]
    if claimed := devices.claims.get(pod.uid, NO_CLAIMS).devices:
        notes.append(f"the pod has claimed {describe_claimed_devices(encode_claimed_devices(claimed))}")
    return _build_explanation(managers, verdict, derivation, notes)


def _describe_resize(record: PodRecord) -> Iterator[str]:
    resize = record.resize
    if resize.state is not ResizeState.NONE:
        why = "; ".join(filter(None, (resize.message or resize.error, hint_for_infeasible_resize(resize))))
        yield f"resize {resize.state}" + (f": {why}" if why else "")


def _analyze_admission(
    managers: Managers,
    capacity: NodeCapacity | None,
    state: State,
    pod: Pod,
    admission_result: AdmissionResult,
    hugepages: FreeHugepages | None,
    devices: PodDevices | None,
    amounts: PodAmounts,
    *,
    is_paused: bool = False,
) -> Derivation:
    owners = {uid: record.pod.namespaced_name for uid, record in state.pods.items()}

    def try_admission(grants: Grants, candidate_pod: Pod) -> AdmissionResult:
        """Run admission as a dry run against the allocations in `grants`.

        To simulate deleting a pod, omit its allocation from `grants`.
        """
        here = {uid: record for uid, record in state.pods.items() if holds(grants, uid) or not holds(state.grants, uid)}
        here_now = replace(state, grants=grants, pods=here)
        found = admit_pod(managers, capacity, here_now, candidate_pod, hugepages, devices, amounts)
        return reject_if_exclusive(found, candidate_pod) if is_paused else found

    return derive(
        managers,
        state.grants,
        pod,
        admission_result,
        owners,
        try_admission,
        state.pods.values(),
        hugepages,
        is_paused=is_paused,
    )


def _collect_pod_warnings(managers: Managers, pod: Pod, template: PodTemplate | None = None) -> list[str]:
    asked = exclusive_requests(pod, managers.gates)
    # `_build_explanation` checks the pod's limit, by the allocation instead of the spec
    linted = lint_pod(pod, managers.gates, managers.effective_scope, removes_pod_quota=False)
    findings = [finding for finding in linted if finding.rule != NEEDS_POD_SCOPE]
    notes: list[str] = [
        # the other findings are followed by a rejection's hint, or by the fix for a missing exclusive CPU
        _LintNote(f"{each}: {each.advice}" if each.rule in ("too-few-bytes", "too-many-cpus") else each)
        for each in (findings if template is None else template.prefix_finding_paths(findings))
    ]
    notes += describe_ignored_annotations(pod)
    if asked.pod_level and managers.config.topology_scope == TopologyScope.POD and not managers.aligned:
        notes.append(
            "containers are allocated individually: topologyManagerScope `pod` has no effect when topologyManagerPolicy is `none`"
        )
    manager = with_whole_cores(managers, valid_preferences(pod)).cpu
    if manager is not None and managers.effective_scope is TopologyScope.POD:
        loose = [name for name, cpus in asked.cpus.items() if asked.pod_level and not manager.allows(cpus)]
        if loose:
            notes.append(
                f"{', '.join(loose)} shares a core with the rest of the pod: "
                "full-pcpus-only applies to the whole pod, not to each container"
            )
    return notes


def _build_explanation(
    managers: Managers,
    admission_result: AdmissionResult,
    derivation: Derivation,
    notes: Sequence[str],
    template: PodTemplate | None = None,
    resize: ResizeOutcome | None = None,
    *,
    replicas: ReplicaFit | None = None,
) -> Explanation:
    grants, kind = with_shared_pool(managers, admission_result.grants), "Pod" if template is None else template.kind
    outcome = "" if resize is None else f"resize {resize}"
    if unbalanced := describe_missing_load_balancing(managers.cpu, grants.cpu, derivation.pod):
        notes = [*notes, unbalanced]
    excess = lint_limit_excess(find_allocated_limit_excess(managers, grants, derivation.pod))
    notes = [*notes, *_format_lint_findings(excess if template is None else template.prefix_finding_paths(excess))]
    pod, preferences = (
        derivation.pod,
        encode_preferences(managers, grants, derivation.pod) if derivation.admitted else {},
    )
    if granted := preferences.get("cpuPreferences"):
        idle = union(find_idle_cpus(managers.machine, grants, pod, each.name) for each in pod.containers)
        notes = [*notes, f"CPU preferences: {describe_granted(granted, idle)}"]
    if (unmet := preferences.get("unmetPreferences")) and grants.cpu.held_by(
        pod.uid
    ):  # otherwise a lint finding says so
        notes = [*notes, f"preferences not met: {unmet}"]
    if replicas is not None and replicas.fit:
        outcome = replicas.verdict
    manifest = None if template is None else template.manifest
    encoded: dict[str, Any] = {
        **_encode_explanation(derivation, grants, managers.gates, manifest, machine=managers.machine),
        "kind": kind,
        "path": "" if template is None else template.path,
        "replicas": 1 if template is None else template.replicas,
        "resize": resize and str(resize),
        "notes": list(map(str, notes)),
        **preferences,
        **({} if replicas is None else {"capacity": replicas.encode()}),
    }
    core_types = {each["name"]: each.get("coreTypes", {}) for each in encoded["containers"]}

    def render(*, brief: bool) -> str:
        heading, *details = render_explanation(
            derivation,
            grants,
            managers.gates,
            kind,
            outcome,
            core_types,
            brief=brief,
            part=template.part if template else "",
        )
        counted = [] if replicas is None else [*replicas.describe(), "the first replica:"]
        lines = [
            heading,
            *(f"  {each}" for each in counted),
            *details,
            *(f"  {note}" if isinstance(note, _LintNote) else f"  note: {note}" for note in notes),
        ]
        return "\n".join(map(visible, lines))

    return Explanation(derivation.pod, admission_result, render(brief=False), encoded, brief=render(brief=True))


def _encode_shared_pool_reason(reason: SharingReason, manifest: PodManifest | None) -> dict[str, Any]:
    changes = [
        {
            "field": manifest.locate(each.field) if manifest and each.field.startswith("spec.") else each.field,
            "value": each.value,
        }
        for each in reason.changes
    ]
    return {"cause": str(reason.cause), "message": reason.message, "advice": reason.advice, "changes": changes}


def _encode_explanation(
    derivation: Derivation,
    grants: Grants,
    gates: FeatureGates,
    manifest: PodManifest | None = None,
    *,
    machine: Machine | None = None,
) -> dict[str, Any]:
    """Return the JSON output of `pinfold explain`, with CPU sets in kernel list format and memory in bytes.

    manifest: the pod's template, for the paths of its fields.
    """
    shared = {name: _encode_shared_pool_reason(reason, manifest) for name, reason in derivation.shared.items()}
    near = derivation.nearest
    return {
        "pod": derivation.pod.namespaced_name,
        "qos": str(derivation.exclusive_requests.qos),
        "admitted": derivation.admitted,
        "reason": derivation.reason,
        "message": derivation.message,
        "rule": derivation.rule,
        "hint": derivation.hint,
        "exact": derivation.exact,
        "containers": [
            {
                "name": placed.container,
                "cpus": str(placed.cpus),
                "isolation": str(placed.isolation),
                "memory": block_objects(placed.memory),
                "whyShared": shared.get(placed.container),
                **encode_core_types(machine, placed.cpus, placed.isolation),
                **(encode_idle_cpus(machine, grants, derivation.pod, placed.container) if machine else {}),
            }
            for placed in (placements(grants, derivation.pod, gates) if derivation.admitted else ())
        ],
        "resources": [
            {
                "resource": report.resource,
                "asked": report.asked,
                "nodes": [_encode_numa_node(each) for each in report.nodes],
            }
            for report in derivation.resources
        ],
        "merges": [
            {
                "container": step.container,
                "best": _encode_hint(step.merged.best),
                "admit": step.merged.admit,
                "providers": [
                    {resource: _encode_hints(hints) for resource, hints in (provider or {}).items()}
                    for provider in step.providers
                ],
            }
            for step in derivation.merges
        ],
        "nearest": None
        if near is None
        else {"container": near.container, "resource": near.resource, "asked": near.asked, "fits": near.fits},
        "podsInTheWay": list(derivation.pods_in_the_way),
        "allInTheWay": list(derivation.all_in_the_way),
    }


def _encode_numa_node(node: NUMAReport) -> dict[str, Any]:
    group = {"group": list(node_ids(node.group)), "freeInGroup": node.free_in_group} if node.group else {}
    return {"numa": node.node, "capacity": node.capacity, "free": node.free, "held": dict(node.held), **group}


def _encode_hint(hint: Hint) -> Mapping[str, Any]:
    nodes = None if hint.affinity is None else list(node_ids(hint.affinity))
    return {"nodes": nodes, "preferred": hint.preferred}


def _encode_hints(hints: ResourceHints) -> Any:
    """Encode topology hints as a list.

    `CapacityHints` are encoded as constraints instead, because the list can grow exponentially with the NUMA node count.
    """
    if hints is None:
        return None
    if isinstance(hints, CapacityHints):
        return {
            "nodes": list(node_ids(hints.nodes)),
            "containing": list(node_ids(hints.required)),
            "preferredSize": hints.preferred_size,
            "needs": [{"atLeast": need.at_least, "have": dict(need.amounts)} for need in hints.needs],
        }
    return [_encode_hint(hint) for hint in hints]


def encode_core_types(machine: Machine | None, cpus: CPUSet, isolation: Isolation) -> dict[str, dict[str, str]]:
    """Return the `coreTypes` field for these CPUs. It is omitted for the node's shared pool, and if the CPU is not hybrid."""
    types = {} if machine is None or isolation is Isolation.HOST else machine.split_by_core_type(cpus)
    return {"coreTypes": {name: str(own) for name, own in types.items()}} if types else {}


def encode_preferences(managers: Managers, grants: Grants, pod: Pod) -> dict[str, str]:
    """Return the fields `cpuPreferences` and `unmetPreferences` of an admitted pod. Empty ones are omitted."""
    granted = str(granted_preferences(pod)) if pod.annotations and grants.cpu.held_by(pod.uid) else ""
    fields = {"cpuPreferences": granted, "unmetPreferences": describe_unmet(managers, grants, pod)}
    return {name: text for name, text in fields.items() if text}


def encode_idle_cpus(machine: Machine, grants: Grants, pod: Pod, container: str) -> dict[str, str]:
    """Return the `idleCpus` field of a container that runs on one thread per core; it is omitted for others."""
    return (
        {"idleCpus": str(idle)} if pod.annotations and (idle := find_idle_cpus(machine, grants, pod, container)) else {}
    )


def block_objects(blocks: Blocks) -> list[dict[str, Any]]:
    """Encode memory blocks as JSON objects, each with its type, its size in bytes and a list of NUMA node IDs."""
    return [{"type": block.type, "size": block.size, "numa": list(node_ids(block.nodes))} for block in blocks]

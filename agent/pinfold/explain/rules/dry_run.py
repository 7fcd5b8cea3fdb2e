"""Admits or resizes a pod on a copy of the node, for `pinfold explain`. ../display/explanation.py presents the result."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Protocol

from pinfold.checkpoints.repair.replacement import fewest_to_release
from pinfold.explain.rules.advice import AdmissionTrials, advised
from pinfold.explain.rules.derivation import Derivation, contain_search_errors, derive
from pinfold.explain.rules.findings import Advice, FindingKind, Findings, PodFacts, list_findings
from pinfold.explain.rules.memory_groups import describe_running_split, describe_split
from pinfold.explain.rules.pod_state import DEGRADED, RESIZE, PodState, find_pod_state
from pinfold.explain.rules.queue_finding import QueueFinding
from pinfold.explain.rules.replicas import ReplicaFit, count_replicas
from pinfold.explain.rules.sharing_reasons import find_sharing_reasons
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.explain.rules.suspension import without_allocations
from pinfold.model.cpuset import format_list, node_mask, union_of
from pinfold.model.derived import without_key
from pinfold.model.pod import Pod
from pinfold.model.problems import describe_failure
from pinfold.model.quantity import Quantity
from pinfold.model.resource_claims import NO_CLAIMS, ClaimedDevice
from pinfold.model.state import Grants, PodRecord, Resize, State
from pinfold.model.text.plurals import join_names
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.manifest_findings import describe_misspelled_fields
from pinfold.pods.lint.device_preferences import find_uncounted_preferences, lint_device_preferences
from pinfold.pods.lint.findings import LintFinding
from pinfold.pods.lint.resources import NEEDS_POD_SCOPE, lint_pod
from pinfold.policies.accepted_cpus import count_exclusive_cpus, with_whole_cores
from pinfold.policies.admission.pod import INVALID_POD, admit_pod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepagesRule, missing_hugepages
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import PodAmounts
from pinfold.policies.pods.cpu_preferences import valid_preferences, with_granted
from pinfold.policies.pods.foreign_annotations import describe_ignored_annotations
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED
from pinfold.policies.resize.state import same_sizes
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.beside_kubelet import unplaced
from pinfold.reconcile.devices.assigned import asks_for_a_place, devices_for_admission
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import DUPLICATE_UID, describe_duplicate_uid
from pinfold.reconcile.preview import ResizeOutcome, changes_pin_preferences, is_in_place_resize, preview_resize
from pinfold.reconcile.queue_gate import Answer
from pinfold.reconcile.tokens.device_choice import (
    DeviceInventory,
    Prediction,
    list_device_requests,
    predict_admission,
)
lazy from pinfold.explain.rules.resize_remedies import RemedyFinder

_UNLIMITED = Quantity.of(2**62)


class LintNote(str):
    """A note that is a lint finding. It begins with its severity, and so needs no label."""

    __slots__ = ()


class Template(Protocol):
    """What a dry run needs to know about the workload that creates a pod."""

    @property
    def kind(self) -> str: ...

    @property
    def name(self) -> str: ...

    @property
    def replicas(self) -> int | None: ...

    @property
    def idle(self) -> str: ...
    def prefix_finding_paths(self, findings: Iterable[LintFinding]) -> list[LintFinding]: ...


@dataclass(frozen=True, slots=True)
class DryRun:
    """What the node would decide for one pod, and why."""

    verdict: AdmissionResult
    derivation: Derivation
    notes: Sequence[str]
    queue: QueueFinding = field(default_factory=QueueFinding)
    record: PodRecord | None = None  # the pod's new record; None keeps its current one
    inventory: DeviceInventory | None = None  # the node's devices after the admission; None if they are unchanged
    resize: ResizeOutcome | None = None  # if the manifest resizes a running pod
    released: Sequence[str] = ()  # the UIDs of the pods that would give way to it
    replicas: ReplicaFit | None = None  # if the workload has several
    claimed: Sequence[ClaimedDevice] = ()  # the devices of an admitted pod's resource claims
    state: PodState = field(default_factory=PodState)  # if the node has the pod already
    # findings, in_force: that pod's findings, and the node's allocations that are in force
    findings: Findings | None = None
    in_force: Grants | None = None


def try_pod(
    node: NodeSnapshot, desired: DesiredPod, enforcement_notes: Iterable[str] = (), facts: PodFacts | None = None
) -> DryRun:
    """Try a pod that the node may have already. If it is admitted with these sizes, it keeps its allocation.

    facts: what a running agent knows about its pods.
    """
    pod = desired.pod
    here = _find_running_pod(node.state, pod)
    if here is not None and (same_sizes(pod, here.pod) or same_sizes(pod, here.resize.desired or here.pod)):
        return _review_admitted_pod(node, here, enforcement_notes, facts)
    return _try_new_pod(node, DeviceInventory.of(node.devices, node.state), desired, here)


def try_template(node: NodeSnapshot, inventory: DeviceInventory, desired: DesiredPod, template: Template) -> DryRun:
    """Try the first pod of a workload, and count how many of its replicas fit."""
    return _try_new_pod(node, inventory, desired, template=template, assumes_devices=True)


def try_manifest(node: NodeSnapshot, inventory: DeviceInventory, desired: DesiredPod) -> DryRun:
    """Try a Pod manifest. A manifest with the name of a running pod is treated as an update.

    inventory: the node's devices, without those that earlier manifests have taken.
    """
    here = _find_running_pod(node.state, desired.pod)
    if here is None or not is_in_place_resize(here, desired):
        return _try_new_pod(node, inventory, desired, here, assumes_devices=node.capacity.has_kubelet)
    notes = format_lint_findings(desired.findings)
    desired = ask(node.handlers, lambda handler: handler.amend(desired, here)) or desired
    keeps_cpus = same_sizes(here.pod, desired.pod) and not changes_pin_preferences(node.state, here, desired.pod)
    keeps_queue = node.queues is None or node.queues.keeps_queue(here, desired)
    if keeps_cpus and keeps_queue:
        # The manifest has the allocated size, so it would end a pending resize.
        return _review_admitted_pod(node, replace(here, resize=Resize()), notes)
    managers = node.managers
    preview = preview_resize(
        node, node.devices, here, desired.pod, fingerprint=desired.fingerprint, handlers=node.handlers
    )
    accepted, record = preview.outcome is ResizeOutcome.ACCEPTED, preview.state.pods[here.pod.uid]
    pod, grants = record.resize.desired or record.pod, preview.state.grants
    change = "moves it to its new queue" if keeps_cpus else "is an in-place resize"
    rule = f"a pod with this name is running, so the edit {change}"
    verdict = AdmissionResult(True, grants, exclusive_requests(pod, managers.gates), rule=rule)
    derivation = _analyze_admission(AdmissionTrials(node, pod, None, PodAmounts()), verdict)
    after = replace(node, state=preview.state)
    derivation = replace(
        derivation,
        admitted=accepted,
        reason=preview.reason,
        message=preview.message,
        hint=preview.hint,
        shared=find_sharing_reasons(record.pod, managers, (record, grants), node=after) if accepted else {},
    )
    derivation = _with_remedies(after, derivation)
    verdict = replace(verdict, admitted=accepted, reason=preview.reason, message=preview.message, hint=derivation.hint)
    queue = QueueFinding()
    if node.queues is not None and not admitted_by_kubelet(here.source):
        queue = node.queues.check_edit(node.state, here, desired)
    notes += [*preview.notes, *queue.notes(), *_collect_pod_warnings(managers, pod)]
    notes += _note_memory_group(describe_running_split(managers, preview.state, record, node.devices))
    run = DryRun(verdict, derivation, notes, queue, record, resize=preview.outcome)
    is_standalone = not admitted_by_kubelet(here.source)
    if not _is_stalled(node, run, is_standalone=is_standalone):
        return run
    return replace(_as_stalled(node, run), resize=ResizeOutcome.DEFERRED if is_standalone else ResizeOutcome.DEGRADED)


def _find_running_pod(state: State, pod: Pod) -> PodRecord | None:
    return next((each for each in state.pods.values() if each.pod.namespaced_name == pod.namespaced_name), None)


def _assume_unlimited_devices(node: NodeSnapshot, pod: Pod) -> tuple[NodeSnapshot, list[str]]:
    """Return a copy of the snapshot in which the pod's unknown extended resources have unlimited capacity, and their names.

    These are the resources that the node does not report as allocatable. Only the kubelet can check them.
    """
    allocatable = node.capacity.allocatable
    requests = pod_requests(pod, SizingOptions())
    devices = sorted(name for name, amount in requests.items() if "/" in name and amount and name not in allocatable)
    capacity = replace(node.capacity, allocatable={**allocatable, **dict.fromkeys(devices, _UNLIMITED)})
    return replace(node, capacity=capacity), devices


def _try_new_pod(
    node: NodeSnapshot,
    inventory: DeviceInventory,
    desired: DesiredPod,
    replaced_pod: PodRecord | None = None,
    *,
    template: Template | None = None,
    assumes_devices: bool = False,
) -> DryRun:
    """Try the admission of a new pod. As in `decide`, the fewest releasable pods give way to it.

    replaced_pod: the running pod that the new one replaces.
    assumes_devices: whether a kubelet would check the extended resources that the node does not report.
    """

    @cache
    def try_without(*uids: str) -> DryRun:
        return _try_admission(
            node.without(uids), inventory, desired, replaced_pod, template, assumes_devices=assumes_devices
        )

    # The agent checks an edit before it releases any pod.
    if try_without().verdict.admitted or replaced_pod is not None:
        return try_without()
    candidates = [uid for uid in node.releasable if uid in node.state.pods]
    released = fewest_to_release(candidates, lambda uids: not try_without(*uids).verdict.admitted)
    run = try_without(*released)
    if not released:
        return run
    names = join_names([node.state.pods[uid].pod.namespaced_name for uid in released])
    note = f"the pod would get the room of {names}, because a deleted pod or a pin without a unit gives way"
    return replace(run, released=released, notes=[note, *run.notes])


def _try_admission(
    node: NodeSnapshot,
    inventory: DeviceInventory,
    desired: DesiredPod,
    replaced_pod: PodRecord | None,
    template: Template | None,
    *,
    assumes_devices: bool,
) -> DryRun:
    unchecked: list[str] = []
    if assumes_devices:
        node, assumed = _assume_unlimited_devices(node, desired.pod)
        unchecked = [name for name in assumed if name != CPU_TOKENS and name not in inventory.allocatable]
    desired = ask(node.handlers, lambda handler: handler.amend(desired, replaced_pod)) or desired
    pod, notes = desired.pod, list[str]()
    if replaced_pod is not None:
        uid = replaced_pod.pod.uid
        devices = replace(node.devices, pods=without_key(node.devices.pods, uid))
        node, pod = replace(_without_replaced_pod(node, replaced_pod), devices=devices), replace(pod, uid=uid)
        inventory = DeviceInventory.of(devices, node.state)
        notes.append("a pod with this name is running and would be recreated; this is the result for the new pod")
    managers, state, hugepages = node.managers, node.state, node.hugepages
    uid_owner = state.pods.get(pod.uid)
    if not pod.uid or template is not None or uid_owner is not None:
        pod = replace(pod, uid=f"explained-{len(state.pods)}-{pod.namespace}-{pod.name}")
    pod = with_granted(pod, valid_preferences(pod))  # as in its record, if it is admitted
    is_workload = template is not None and template.kind != "Pod"
    if is_workload or list_device_requests(pod, inventory):
        node = replace(node, is_standalone=False)
    predicted, verdict, derivation = _admit_new_pod(node, inventory, pod)
    notes += filter(None, (predicted.caveat, predicted.misaligned and f"misaligned: {predicted.misaligned}"))
    if node.capacity.has_kubelet and node.is_standalone:
        notes += _note_preferences_beside_kubelet(managers, pod)
    if replaced_pod is not None and not admitted_by_kubelet(replaced_pod.source):
        verdict, derivation = _reject_if_misspelled(node, desired, verdict, derivation)
    if uid_owner is not None and node.is_standalone and template is None:  # an API server assigns a new UID
        verdict, derivation = _reject_duplicate_uid(node, uid_owner.pod, verdict, derivation)
    queue = QueueFinding()
    if node.queues is not None and verdict.reason not in (INVALID_POD, DUPLICATE_UID):
        # a recreated pod does not wait behind the others of its queue
        queue = node.queues.check_new_pod(state, pod, has_room=verdict.admitted and replaced_pod is None)
    if queue.rejection is not None and not verdict.admitted:
        notes.append(f"the node would also reject the pod: {verdict.reason}: {verdict.message}")
    verdict, derivation = _apply_queue_finding(node, queue, verdict, derivation)
    notes += queue.notes()
    notes += format_lint_findings(desired.findings)
    notes += _collect_pod_warnings(managers, pod, template)
    notes += _warn_about_memory_without_cpus(managers, verdict.grants, pod)
    if verdict.admitted:
        after = replace(state, grants=verdict.grants)
        notes += _note_memory_group(describe_split(managers, after, PodRecord(pod), predicted.devices))
    notes += _note_devices(managers, unchecked, pod, predicted, template, is_admitted=verdict.admitted)
    if hugepages is not None and verdict.admitted and hugepages.rule is FreeHugepagesRule.WARN:
        notes += [f"too few free hugepages, {each}" for each in missing_hugepages(verdict.grants, pod, hugepages.free)]
    replicas = None
    if (
        template is not None
        and (count := template.replicas or 0) > 1
        and not template.idle
        and queue.verdict.answer is not Answer.REJECTED
    ):
        replicas = count_replicas(node, inventory, pod, count)
    # cannot clash with a Pod's name
    named = pod if template is None else replace(pod, name=template.name)
    record = PodRecord(named, fingerprint=desired.fingerprint)
    run = DryRun(verdict, derivation, notes, queue, record, predicted.inventory, replicas=replicas)
    return _as_stalled(node, run) if _is_stalled(node, run, is_standalone=node.is_standalone) else run


def _is_stalled(node: NodeSnapshot, run: DryRun, *, is_standalone: bool) -> bool:
    """Return whether a pod that has room waits for a stalled agent. A kubelet runs a shared pod without a decision."""
    if not node.stall or not run.verdict.has_room:
        return False
    return is_standalone or asks_for_a_place(node.managers, run.derivation.pod)


def _as_stalled(node: NodeSnapshot, run: DryRun) -> DryRun:
    """Reject the pod with the reason that the node's annotation gives to the extender and to `kubectl pinfold fit`."""
    message = f"the agent cannot decide on any pod now: {node.stall}"
    hint = "fix the problems that `pinfold status` lists"
    verdict = AdmissionResult(False, node.state.grants, run.verdict.claims, PAUSED, message, hint)
    derivation = _as_rejected(run.derivation, verdict, "a decision takes effect only after it is saved")
    return replace(run, verdict=verdict, derivation=derivation, inventory=None, replicas=None)


def _without_replaced_pod(node: NodeSnapshot, record: PodRecord) -> NodeSnapshot:
    """Return the node as a pod's replacement finds it. A kubelet's pod comes after the pods that wait for its room."""
    left = node.without([record.pod.uid])
    if not admitted_by_kubelet(record.source):
        return left
    return replace(left, state=RemedyFinder(node, node.devices, ()).delete(record.pod.uid).state)


def _admit_new_pod(
    node: NodeSnapshot, inventory: DeviceInventory, pod: Pod
) -> tuple[Prediction, AdmissionResult, Derivation]:
    """Admit a pod with the devices that the kubelet would choose. The verdict of a rejected pod has advice."""
    amounts = PodAmounts()
    admit = partial(admit_pod, node, pod, amounts=amounts)
    predicted = predict_admission(node.managers, node.state, pod, inventory, admit)
    verdict, devices = predicted.verdict, predicted.devices
    if not verdict.admitted and not predicted.is_rejected_by_kubelet:
        verdict = contain_search_errors(verdict, partial(advised, node, pod, verdict, devices, amounts))
    derivation = _analyze_admission(AdmissionTrials(node, pod, devices, amounts), verdict)
    if predicted.is_rejected_by_kubelet:  # the trial admissions know nothing about the kubelet's choice
        derivation = replace(derivation, nearest=None, pods_in_the_way=(), all_in_the_way=())
    return predicted, verdict, derivation


def _note_preferences_beside_kubelet(managers: Managers, pod: Pod) -> list[str]:
    """Say which of a pod's preferences would not count if a kubelet ran it."""
    preferences, directory = valid_preferences(pod), "the agent's manifest directory"
    if not preferences:
        return []
    if preferences.names_numa_node:
        return [f"a pod can choose its NUMA node only in {directory}, and not through a kubelet"]
    if not count_exclusive_cpus(managers, pod):
        return [f"this is the result in {directory}; through a kubelet, its preferences are ignored"]
    return []


def _reject_if_misspelled(
    node: NodeSnapshot, desired: DesiredPod, verdict: AdmissionResult, derivation: Derivation
) -> tuple[AdmissionResult, Derivation]:
    """Reject the new manifest of a running pod if it has a misspelled field."""
    mistakes = describe_misspelled_fields(desired)
    if not mistakes:
        return verdict, derivation
    rule = "the running pod is not replaced if its new manifest has a misspelt field"
    verdict = AdmissionResult(False, node.state.grants, verdict.claims, INVALID_POD, mistakes)
    return verdict, replace(derivation, admitted=False, reason=INVALID_POD, message=mistakes, rule=rule, merges=())


def _reject_duplicate_uid(
    node: NodeSnapshot, owner: Pod, verdict: AdmissionResult, derivation: Derivation
) -> tuple[AdmissionResult, Derivation]:
    message = describe_duplicate_uid(derivation.pod.namespaced_name, owner.namespaced_name, owner.uid)
    verdict = AdmissionResult(False, node.state.grants, verdict.claims, DUPLICATE_UID, message, "remove metadata.uid")
    return verdict, _as_rejected(derivation, verdict, "no two pods may have the same UID")


def _apply_queue_finding(
    node: NodeSnapshot, queue: QueueFinding, verdict: AdmissionResult, derivation: Derivation
) -> tuple[AdmissionResult, Derivation]:
    """Let the queue's rejection and advice replace the node's."""
    if (rejection := queue.rejection) is not None:
        verdict = AdmissionResult(
            False, node.state.grants, verdict.claims, rejection.reason, rejection.message, rejection.hint
        )
        derivation = _as_rejected(derivation, verdict, queue.rule)
    if queue.wait.advice and not verdict.admitted:
        verdict = replace(verdict, hint=queue.wait.advice)
        derivation = replace(derivation, hint=queue.wait.advice, nearest=None)
    return verdict, derivation


def _note_devices(
    managers: Managers,
    unchecked: Sequence[str],
    pod: Pod,
    predicted: Prediction,
    template: Template | None,
    *,
    is_admitted: bool,
) -> list[str]:
    notes = []
    may_have_local_devices = unchecked or (predicted.devices is not None and predicted.devices.containers)
    if may_have_local_devices and is_admitted and not predicted.misaligned:  # otherwise it has the remedy already
        notes += _warn_about_device_preferences(managers, pod, template)
    if unchecked:
        notes.append(
            f"{', '.join(unchecked)} is not checked: only a kubelet assigns devices, "
            "and their NUMA nodes can change which CPUs the pod is allocated"
        )
    return notes


def _warn_about_memory_without_cpus(managers: Managers, grants: Grants, pod: Pod) -> list[str]:
    with_cpus = node_mask(managers.machine.topology.numa_masks)
    nodes = union_of(block.nodes for block in charged_blocks(grants.memory, pod.uid) if not block.nodes & with_cpus)
    if not nodes:
        return []
    warning = (
        f"memory is pinned to NUMA node {format_list(nodes)}, which has no CPUs and may be slower, as CXL memory is: "
        "request less memory, or reserve all of that node in reservedMemory"
    )
    return [warning]


def _note_memory_group(split: str) -> list[str]:
    return [f"{FindingKind.SPLIT.label}: {split}"] if split else []


def _warn_about_device_preferences(managers: Managers, pod: Pod, template: Template | None) -> list[str]:
    uncounted = find_uncounted_preferences(valid_preferences(pod), managers)
    findings = list(lint_device_preferences(pod, managers.gates, uncounted))
    return [*format_lint_findings(findings if template is None else template.prefix_finding_paths(findings))]


def _as_rejected(derivation: Derivation, verdict: AdmissionResult, rule: str) -> Derivation:
    """Return the derivation of a pod that is rejected whatever room the node has."""
    rejected = replace(
        derivation, admitted=False, reason=verdict.reason, message=verdict.message, hint=verdict.hint, rule=rule
    )
    return replace(rejected, merges=(), nearest=None, pods_in_the_way=(), all_in_the_way=())


def format_lint_findings(findings: Iterable[LintFinding]) -> list[str]:
    return [LintNote(f"{each}: {each.advice}") for each in findings]


def _review_admitted_pod(
    snapshot: NodeSnapshot, record: PodRecord, enforcement_notes: Iterable[str], facts: PodFacts | None = None
) -> DryRun:
    """Explain the allocation of an admitted pod. If the pod runs without the allocation that it requested, explain why."""
    managers = snapshot.managers
    state = snapshot.state
    devices = snapshot.devices
    if snapshot.suspension is not None:
        state = without_allocations(managers, replace(state, pods={**state.pods, record.pod.uid: record}))
        record = state.pods[record.pod.uid]
    facts = facts or PodFacts(devices=devices, suspension=snapshot.suspension)
    findings = list_findings(managers, state.grants, record, facts, Advice(state, snapshot))
    pod, mark = record.pod, record.unplaced
    rule = "already admitted; its allocation is " + ("degraded" if FindingKind.DEGRADED in findings else "unchanged")
    if managers.cpu is None:
        rule = "cpuManagerPolicy none: no container is allocated exclusive CPUs"
    verdict = AdmissionResult(True, snapshot.state.grants, exclusive_requests(pod, managers.gates), rule=rule)
    why = replace(verdict, grants=state.grants)
    node = snapshot.for_source(record.source)
    own = devices_for_admission(pod, devices)
    if mark is not None:
        why = admit_pod(node, pod, own)
        if why.reason == mark.reason:
            mark = unplaced(contain_search_errors(why, partial(advised, node, pod, why, own)))
    elif snapshot.suspension is not None:  # nothing is held, and nothing is set aside for a resize
        node = replace(node, state=replace(state, pods={}))
    node = replace(node, is_paused=why.reason == PAUSED)  # otherwise, a pause would hide what is free or in the way
    derivation = _analyze_admission(AdmissionTrials(node, pod, own, PodAmounts()), why)
    derivation = replace(
        derivation, shared=find_sharing_reasons(pod, managers, (record, state.grants), facts.suspension, snapshot)
    )
    if mark is not None:
        verdict = replace(verdict, reason=mark.reason, message=mark.message)
        derivation = replace(derivation, admitted=True, reason=mark.reason, message=mark.message, hint="")
    derivation = _with_remedies(snapshot, derivation)
    pod_state = find_pod_state(managers, state.grants, record, findings)
    notes = [each.note for each in pod_state.conditions if each.kind == DEGRADED]
    notes += enforcement_notes
    notes += [each.note for each in pod_state.conditions if each.kind == RESIZE]
    notes += _collect_pod_warnings(managers, pod)
    notes += _warn_about_memory_without_cpus(managers, state.grants, pod)
    claimed = devices.claims.get(pod.uid, NO_CLAIMS).devices
    return DryRun(
        verdict, derivation, notes, claimed=claimed, state=pod_state, findings=findings, in_force=state.grants
    )


def _with_remedies(node: NodeSnapshot, derivation: Derivation) -> Derivation:
    """Add what would end the pod's resize, if it waits."""
    return contain_search_errors(derivation, partial(_search_for_remedies, node, derivation))


def _search_for_remedies(node: NodeSnapshot, derivation: Derivation) -> Derivation:
    remedies = RemedyFinder(node, node.devices, node.rejected).find(derivation.pod.uid)
    if not remedies.hint:
        return derivation
    return replace(derivation, hint=remedies.hint, pods_in_the_way=remedies.pods_in_the_way)


def _analyze_admission(trials: AdmissionTrials, verdict: AdmissionResult) -> Derivation:
    node, pods = trials.node, trials.state.pods
    owners = {uid: record.pod.namespaced_name for uid, record in pods.items()}
    return derive(
        node.managers,
        node.state.grants,
        trials.pod,
        verdict,
        owners,
        trials.admit,
        pods.values(),
        node.hugepages,
        is_paused=node.is_paused,
    )


def _collect_pod_warnings(managers: Managers, pod: Pod, template: Template | None = None) -> list[str]:
    try:
        return _lint_for_node(managers, pod, template)
    except Exception as error:  # noqa: BLE001 - `pinfold pin` needs the verdict
        return [describe_failure("the manifest is not checked", error)]


def _lint_for_node(managers: Managers, pod: Pod, template: Template | None) -> list[str]:
    asked = exclusive_requests(pod, managers.gates)
    pins_memory = managers.memory is not None
    # the pod's limit is checked later, by the allocation instead of the spec
    linted = lint_pod(pod, managers.gates, managers.effective_scope, removes_pod_quota=False, pins_memory=pins_memory)
    findings = [finding for finding in linted if finding.rule != NEEDS_POD_SCOPE]
    notes: list[str] = [
        # the other findings are followed by a rejection's hint, or by the fix for a missing exclusive CPU
        LintNote(f"{each}: {each.advice}" if each.rule in ("too-few-bytes", "too-many-cpus") else each)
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

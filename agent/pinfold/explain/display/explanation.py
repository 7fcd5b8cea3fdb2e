"""Builds the output of `pinfold explain`, as text and JSON: whether a pod is admitted, and why.

The offline command and the running agent both use it. `pinfold.explain.rules.dry_run` makes the decisions.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from pinfold.checkpoints.formats.evictions import encode_eviction
from pinfold.explain.display.encoding import encode_explanation, encode_queue_finding, encode_replica_fit
from pinfold.explain.display.text import render_explanation
from pinfold.explain.rules.dry_run import (
    DryRun,
    LintNote,
    format_lint_findings,
    try_manifest,
    try_pod,
    try_template,
)
from pinfold.explain.rules.findings import NO_FACTS, FindingKind, PodFacts, list_findings
from pinfold.explain.rules.pod_state import WAITING, Condition, PodState
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.model.cpuset import union
from pinfold.model.derived import without_keys
from pinfold.model.eviction import Eviction
from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, State
from pinfold.model.text.safe_text import visible
from pinfold.model.text.verdicts import format_cause
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.allocation_fields import encode_granted_preferences
from pinfold.pods.formats.resource_claims import describe_claimed_devices, encode_claimed_devices
from pinfold.pods.formats.workloads.pod_templates import PodTemplate, find_unevaluated_constraints
from pinfold.pods.lint.resources import lint_limit_excess
from pinfold.policies.accepted_cpus import find_idle_cpus
from pinfold.policies.allocation.container_resources import find_allocated_limit_excess, with_shared_pool
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.managers import Managers
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.queue_gate import AWAITING_QUEUE, ROOM_RESERVED
from pinfold.reconcile.tokens.device_choice import DeviceInventory
from pinfold.support.display.table import describe_granted
from pinfold.support.parsing.fields import Field, FieldError

# These findings are not notes of their own. They are the pod's state, the reasons of its containers, and a lint finding.
_SHOWN_OTHERWISE = (
    FindingKind.WAITING,
    FindingKind.UNPLACED,
    FindingKind.DEGRADED,
    FindingKind.RESIZE,
    FindingKind.SUSPENDED,
    FindingKind.NOT_PINNED,
    FindingKind.WHY_SHARED,
    FindingKind.CAN_EXCEED_LIMIT,
)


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
    released: Sequence[str] = ()  # the UIDs of the pods that would give way to it

    def encode_all_forms(self) -> dict[str, Any]:
        """Return the explanation as the control socket sends it."""
        return {"text": self.text, "brief": self.brief, "json": self.encoded}

    def after(self, state: State) -> State:
        """Return the node state that would result from this admission decision. It is used to check the next pod."""
        if not self.verdict.admitted:
            return state
        record = self.record or state.pods.get(self.pod.uid, PodRecord(self.pod))
        pods = {**without_keys(state.pods, self.released), self.pod.uid: record}
        return replace(state, grants=self.verdict.grants, pods=pods)


def explain(
    node: NodeSnapshot,
    pod: Pod,
    *,
    enforcement: Iterable[str] = (),
    facts: PodFacts | None = None,
    rejection: RejectedPod | None = None,
) -> Explanation:
    """Run admission for `pod` on the node, and explain the result.

    A pod that is already admitted is shown with its state and its current allocation.

    enforcement: notes on the node's mode and the pod's workload (`NodeVerification.enforcement_notes`).
    facts: what a running agent knows about its pods.
    rejection: why the node has not admitted this pod so far. If the pod would fit now, it is shown as waiting.
    """
    run = try_pod(node, DesiredPod(pod), enforcement, facts)
    is_running = any(each.pod.namespaced_name == pod.namespaced_name for each in node.state.pods.values())
    if rejection is not None and run.verdict.admitted and not is_running:
        run = replace(run, state=PodState((Condition(WAITING, note=_describe_wait(rejection)),)))
    return _build_explanation(node.managers, run)


def _describe_wait(rejection: RejectedPod) -> str:
    return f"the pod is not admitted yet: {rejection.message}"


def explain_each(node: NodeSnapshot, pods: Iterable[DesiredPod | PodTemplate]) -> Iterator[Explanation]:
    """Simulate admitting the pods in order, and explain each result.

    Each admitted pod reduces the resources available to later pods, unless it is a Helm hook or belongs to a workload
    that currently creates no pods. A workload's replicas are counted, but only the first one affects later pods.
    A manifest with the name of a running pod is checked as a resize or a replacement of that pod.
    """
    inventory = DeviceInventory.of(node.devices, node.state)
    for each in pods:
        desired = node.locate_device(each if isinstance(each, DesiredPod) else each.desired)
        if isinstance(each, DesiredPod) or each.is_named_pod:
            explanation = _build_explanation(node.managers, try_manifest(node, inventory, desired))
        else:
            explanation = _build_explanation(node.managers, try_template(node, inventory, desired, each), each)
        yield explanation
        if not (isinstance(each, PodTemplate) and (each.hook or each.idle or each.other_use)):
            node, inventory = replace(node, state=explanation.after(node.state)), explanation.inventory or inventory


def with_queue_history(found: Explanation, rejected: RejectedPod | None, evictions: Sequence[Eviction]) -> Explanation:
    """Add notes on the evictions that involve a pod of the node, and on a wait that a new admission would not show."""
    notes = [f"{each} ({each.rule}, {each.phase})" for each in evictions]
    encoded = {**found.encoded, "evictions": list(map(encode_eviction, evictions))} if evictions else found.encoded
    found = _with_notes(replace(found, encoded=encoded), notes, "note: ")
    if rejected is None or rejected.reason not in (AWAITING_QUEUE, ROOM_RESERVED) or not found.verdict.admitted:
        return found
    noted = _with_notes(found, [_describe_wait(rejected)], "note: ")
    is_in_text = found.encoded["state"] == WAITING
    return replace(found, encoded=noted.encoded) if is_in_text else noted


def with_warnings(found: Explanation, warnings: Iterable[str]) -> Explanation:
    """Add the node's warnings about the pod."""
    return _with_notes(found, [f"warning: {warning}" for warning in warnings], "")


def with_note(found: Explanation, note: str) -> Explanation:
    """Add a note, unless it is empty."""
    return _with_notes(found, [note] if note else [], "note: ")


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


def _collect_notes(run: DryRun, template: PodTemplate | None) -> list[str]:
    """Return the notes of a dry run, with those about its workload and its claimed devices."""
    notes = list(run.notes)
    if template is not None:
        notes[:0] = _describe_workload(template)
        if run.replicas is not None:
            notes += _describe_unevaluated_constraints(template)
    if run.claimed:
        notes.append(f"the pod has claimed {describe_claimed_devices(encode_claimed_devices(run.claimed))}")
    return notes


def _build_explanation(managers: Managers, run: DryRun, template: PodTemplate | None = None) -> Explanation:
    derivation = run.derivation
    resize = run.resize
    replicas = run.replicas
    notes = _collect_notes(run, template)
    grants = with_shared_pool(managers, run.in_force or run.verdict.grants)
    kind = "Pod" if template is None else template.kind
    outcome = "" if resize is None else f"resize {resize}"
    pod, findings = derivation.pod, run.findings
    if findings is None:
        findings = list_findings(managers, grants, PodRecord(pod), NO_FACTS) if derivation.admitted else {}
    # For a manifest without exclusive CPUs, a lint finding says that its preferences are ignored.
    is_linted = run.findings is None and not grants.cpu.held_by(pod.uid)
    for finding in findings.values():
        if finding.kind not in _SHOWN_OTHERWISE and not (is_linted and finding.kind is FindingKind.UNMET_PREFERENCES):
            notes.append(f"{finding.kind.label}: {finding}")
    excess = lint_limit_excess(find_allocated_limit_excess(managers, grants, derivation.pod))
    notes = [*notes, *format_lint_findings(excess if template is None else template.prefix_finding_paths(excess))]
    preferences = encode_granted_preferences(grants, pod) if derivation.admitted else {}
    if granted := preferences.get("cpuPreferences"):
        idle = union(find_idle_cpus(managers.machine, grants, pod, each.name) for each in pod.containers)
        notes = [*notes, f"CPU preferences: {describe_granted(granted, idle)}"]
    if replicas is not None and replicas.fit:
        outcome = replicas.verdict
    manifest = None if template is None else template.manifest
    encoded: dict[str, Any] = {
        **encode_explanation(derivation, grants, managers, manifest),
        "kind": kind,
        "path": "" if template is None else template.path,
        "replicas": 1 if template is None else template.replicas,
        "resize": resize and str(resize),
        "state": run.state.conditions[0].name if run.state.conditions else None,
        "notes": list(map(str, notes)),
        **preferences,
        **({"unmetPreferences": str(unmet)} if (unmet := findings.get(FindingKind.UNMET_PREFERENCES)) else {}),
        **({} if replicas is None else {"capacity": encode_replica_fit(replicas)}),
        **encode_queue_finding(run.queue),
    }
    core_types = {each["name"]: each.get("coreTypes", {}) for each in encoded["containers"]}

    reasons = {condition.note for condition in run.state.conditions}  # these follow the heading
    notes = [note for note in notes if note not in reasons]

    def render(*, brief: bool) -> str:
        heading, *details = render_explanation(
            derivation,
            grants,
            managers,
            kind,
            outcome,
            core_types,
            brief=brief,
            part=template.part if template else "",
            state=run.state,
        )
        counted = [] if replicas is None else [*replicas.describe(), "the first replica:"]
        lines = [
            heading,
            *(f"  {each}" for each in counted),
            *details,
            *(f"  {note}" if isinstance(note, LintNote) else f"  note: {format_cause(note)}" for note in notes),
        ]
        return "\n".join(map(visible, lines))

    return Explanation(
        derivation.pod,
        run.verdict,
        render(brief=False),
        encoded,
        run.record,
        run.inventory,
        render(brief=True),
        run.released,
    )

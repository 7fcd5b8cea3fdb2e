"""`pinfold explain`: whether a pod fits and why, as text and as JSON, offline and from the running agent alike."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from agent.formats.table import cpu_names
from agent.formats.topology_text import format_bytes
from agent.model.cpuset import node_ids, union_of
from agent.model.pod import Pod
from agent.model.podresources import NO_DEVICES, NodeDevices, PodDevices
from agent.model.state import Blocks, Grants, PodRecord, ResizeState, State
from agent.policy.admission.advice import advised
from agent.policy.admission.eligibility import exclusive_requests
from agent.policy.admission.explain import Derivation, NUMAReport, aligned_nodes, derive, why_not_pinned
from agent.policy.admission.lint import LintFinding, lint_pod
from agent.policy.admission.node_fit import NodeCapacity, PodAmounts, in_words
from agent.policy.admission.placements import placements, with_shared_pool
from agent.policy.admission.pod import admit_pod
from agent.policy.admission.result import AdmissionResult
from agent.policy.feature_gates import FeatureGates
from agent.policy.go_text import print_bytes
from agent.policy.grants import holds, remove
from agent.policy.managers import Managers
from agent.policy.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule, missing_hugepages
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet, paused
from agent.policy.reconcile.observation import DesiredPod
from agent.policy.topologymanager.hints import CapacityHints, Hint, ResourceHints
from agent.policy.topologymanager.options import TopologyScope
from agent.policy.topologymanager.providers import enumerate_hints

_LISTED_NODES = 4  # with more, the hints are described instead of listed
_LISTED_PLACES = 6


@dataclass(frozen=True, slots=True)
class Explanation:
    """One pod: whether it fits, and why."""

    pod: Pod
    verdict: AdmissionResult
    text: str  # lines for people
    encoded: Mapping[str, Any]  # the same as JSON

    def after(self, state: State) -> State:
        """The state as if the pod had come, for the pods after it: nothing is saved."""
        if not self.verdict.admitted:
            return state
        record = state.pods.get(self.pod.uid, PodRecord(self.pod))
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
) -> Explanation:
    """Judge `pod` on the node as it is, and say why. A pod that is here already is shown as it runs.

    devices: what is known of those that pods have. hugepages: what is really free; None if the configuration ignores them.
    is_paused: the agent gives nothing exclusive now. enforcement: notes for a pod that is here (`Verification.notes`).
    """
    here = next((each for each in state.pods.values() if each.pod.namespaced_name == pod.namespaced_name), None)
    if here is not None and _is_that(pod, here):
        return _explain_here(managers, capacity, state, here, devices, enforcement)
    notes: list[str] = []
    if here is not None:
        uid = here.pod.uid
        left = {other: record for other, record in state.pods.items() if other != uid}
        state = replace(state, grants=remove(managers, state.grants, uid), pods=left)
        notes.append("a pod of this name runs here: this says whether the changed one fits in its place")
    if not pod.uid:
        pod = replace(pod, uid=f"explained-{pod.namespace}-{pod.name}")
    held_devices, amounts = devices.of(pod.uid), PodAmounts()
    verdict = admit_pod(managers, capacity, state, pod, hugepages, held_devices, amounts)
    verdict = advised(managers, capacity, state, pod, verdict, held_devices, amounts)
    if is_paused:
        verdict = _while_paused(verdict, pod)
    derivation = _derive(managers, capacity, state, pod, verdict, hugepages, held_devices, amounts, is_paused=is_paused)
    notes += [f"{each}: {each.advice}" for each in findings]  # of the manifest, which says more than the pod
    notes += _notes(managers, pod)
    if hugepages is not None and verdict.admitted and hugepages.rule is FreeHugepagesRule.WARN:
        notes += [f"too few free hugepages, {each}" for each in missing_hugepages(verdict.grants, pod, hugepages.free)]
    return _explanation(managers, verdict, derivation, notes)


def _while_paused(verdict: AdmissionResult, pod: Pod) -> AdmissionResult:
    return paused(verdict) if verdict.admitted and holds(verdict.grants, pod.uid) else verdict


def _is_that(pod: Pod, here: PodRecord) -> bool:
    """Whether the pod asks for what the one that is here asks for, or has been asked to become."""
    known = (here.pod, here.resize.desired or here.pod)
    return any((pod.containers, pod.resources) == (each.containers, each.resources) for each in known)


def _explain_here(
    managers: Managers,
    capacity: NodeCapacity,
    state: State,
    record: PodRecord,
    devices: NodeDevices,
    enforcement: Iterable[str],
) -> Explanation:
    """A pod that is here has been admitted. Of an unplaced one the CPUs and the memory that it lacks are explained."""
    pod, mark = record.pod, record.unplaced
    rule = why_not_pinned(managers, state.grants, record)
    rule = rule or "the pod is here: it keeps what it holds, and its admission is not judged again"
    if managers.cpu is None:
        rule = "cpuManagerPolicy none: no container gets CPUs of its own"
    verdict = AdmissionResult(True, state.grants, exclusive_requests(pod, managers.gates), rule=rule)
    why = verdict
    node = None if admitted_by_kubelet(record.source) else capacity
    if mark is not None:
        why = admit_pod(managers, node, state, pod, devices=devices.of(pod.uid))
    derivation = _derive(managers, node, state, pod, why, None, devices.of(pod.uid), PodAmounts())
    if mark is not None:
        verdict = replace(verdict, reason=mark.reason, message=mark.message)
        derivation = replace(derivation, admitted=True, reason=mark.reason, message=mark.message, hint="")
    return _explanation(managers, verdict, derivation, [*enforcement, *_resize_notes(record), *_notes(managers, pod)])


def _resize_notes(record: PodRecord) -> Iterator[str]:
    resize = record.resize
    if resize.state is not ResizeState.NONE:
        why = resize.message or resize.error
        yield f"resize {resize.state}" + (f": {why}" if why else "")


def _derive(
    managers: Managers,
    capacity: NodeCapacity | None,
    state: State,
    pod: Pod,
    verdict: AdmissionResult,
    hugepages: FreeHugepages | None,
    devices: PodDevices | None,
    amounts: PodAmounts,
    *,
    is_paused: bool = False,
) -> Derivation:
    owners = {uid: record.pod.namespaced_name for uid, record in state.pods.items()}

    def try_with(grants: Grants, changed: Pod) -> AdmissionResult:
        """A pod that holds nothing in these grants and did before has been taken away to try: node fit must not count it."""
        here = {uid: record for uid, record in state.pods.items() if holds(grants, uid) or not holds(state.grants, uid)}
        here_now = replace(state, grants=grants, pods=here)
        found = admit_pod(managers, capacity, here_now, changed, hugepages, devices, amounts)
        return _while_paused(found, changed) if is_paused else found

    return derive(
        managers, state.grants, pod, verdict, owners, try_with, state.pods.values(), hugepages, is_paused=is_paused
    )


def _notes(managers: Managers, pod: Pod) -> list[str]:
    asked = exclusive_requests(pod, managers.gates)
    notes = [str(finding) for finding in lint_pod(pod, managers.gates, managers.effective_scope)]
    if asked.pod_level and managers.config.topology_scope == TopologyScope.POD and not managers.aligned:
        notes.append(
            "topologyManagerScope: pod has no effect with topologyManagerPolicy: none: each container is placed alone"
        )
    manager = managers.cpu
    if manager is not None and managers.effective_scope is TopologyScope.POD:
        loose = [name for name, cpus in asked.cpus.items() if asked.pod_level and not manager.allows(cpus)]
        if loose:
            notes.append(
                f"{', '.join(loose)} shares a core inside the pod: full-pcpus-only holds for the pod as a whole"
            )
    return notes


def _explanation(
    managers: Managers, verdict: AdmissionResult, derivation: Derivation, notes: Sequence[str]
) -> Explanation:
    grants = with_shared_pool(managers, verdict.grants)
    lines = [*_render(derivation, grants, managers.gates), *(f"  note: {note}" for note in notes)]
    encoded = {**_encode(derivation, grants, managers.gates), "notes": notes}
    return Explanation(derivation.pod, verdict, "\n".join(lines), encoded)


def explain_each(
    managers: Managers,
    capacity: NodeCapacity,
    state: State,
    pods: Iterable[Pod | DesiredPod],
    hugepages: FreeHugepages | None = None,
    *,
    is_paused: bool = False,
) -> Iterator[Explanation]:
    """Decide on pods one after the other, each as if those before it that fit had come."""
    for each in pods:
        pod, findings = (each.pod, each.findings) if isinstance(each, DesiredPod) else (each, ())
        explanation = explain(
            managers, capacity, state, pod, hugepages=hugepages, findings=findings, is_paused=is_paused
        )
        yield explanation
        state = explanation.after(state)


def _render(derivation: Derivation, grants: Grants, gates: FeatureGates) -> Iterator[str]:
    """Lines for people. grants: those after the verdict."""
    pod = derivation.pod
    if derivation.admitted:
        yield f"pod {pod.namespaced_name}  {derivation.exclusive_requests.qos}, admitted"
        for placed in placements(grants, pod, gates):
            memory = "".join(
                f"  {block.type} {_amount(block.type, block.size)} on {aligned_nodes(block.nodes)}"
                for block in placed.memory
            )
            yield f"  {placed.container}  {cpu_names(placed.cpus)} ({placed.isolation.words}){memory}"
        if derivation.reason:
            yield f"  unplaced: {derivation.reason}: {derivation.message}"
    else:
        yield f"pod {pod.namespaced_name}  {derivation.exclusive_requests.qos}, refused"
        yield f"  {derivation.reason}: {derivation.message}"
    yield f"  rule: {derivation.rule}"
    for report in derivation.resources:
        yield f"  {report.resource}: asks for {_amount(report.resource, report.asked)}"
        for node in [each for each in report.nodes if each.capacity or each.held] or report.nodes:
            yield f"    NUMA {node.node}: {_node(report.resource, node)}"
    for step in derivation.merges:
        best, there = step.merged.best, derivation.cpu_nodes.get(step.container, 0)
        elsewhere = best.affinity is not None and there & ~best.affinity
        note = f"; its CPUs are on {aligned_nodes(there)}" if elsewhere else ""
        yield f"  alignment of {step.container or 'the pod'}: {_hint(best)}{note}"
        for said in step.merged.considered:
            if said.resource:
                yield f"    {said.resource}: {_said(said.hints)}"
    if not derivation.exact:
        yield "  the search ran out of its work budget: the answer is safe, but may not be the best one"
    if derivation.hint:
        yield f"  hint: {derivation.hint}"
    if derivation.nearest is not None:
        near = derivation.nearest
        who = f"container {near.container}" if near.container else "the pod"
        fits, asked = _exact(near.resource, near.fits), _exact(near.resource, near.asked)
        yield f"  would fit: {near.resource} {fits} instead of {asked} for {who}"
    if derivation.pods_in_the_way:
        yield f"  would fit without any one of: {', '.join(derivation.pods_in_the_way)}"
    if derivation.all_in_the_way:
        yield f"  would fit without all of: {', '.join(derivation.all_in_the_way)}"


def _encode(derivation: Derivation, grants: Grants, gates: FeatureGates) -> dict[str, Any]:
    """The same as JSON. CPU sets in kernel form, memory in bytes."""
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
            }
            for placed in (placements(grants, derivation.pod, gates) if derivation.admitted else ())
        ],
        "resources": [
            {
                "resource": report.resource,
                "asked": report.asked,
                "nodes": [
                    {"numa": n.node, "capacity": n.capacity, "free": n.free, "held": dict(n.held)} for n in report.nodes
                ],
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


def _amount(resource: str, amount: int) -> str:
    return in_words("cpu", amount) if resource == "cpu" else format_bytes(amount)


def _exact(resource: str, amount: int) -> str:
    """An amount as a manifest has it."""
    return str(amount) if resource == "cpu" else print_bytes(amount)


def _node(resource: str, node: NUMAReport) -> str:
    held = ", ".join(f"{owner} {_amount(resource, amount)}" for owner, amount in sorted(node.held.items()))
    free, capacity = _amount(resource, node.free), _amount(resource, node.capacity)
    return f"{free} free of {node.capacity if resource == 'cpu' else capacity}" + (f"; held by {held}" if held else "")


def _hint(hint: Hint) -> str:
    return f"{aligned_nodes(hint.affinity)}{'' if hint.preferred else ', not preferred'}"


def _said(hints: ResourceHints) -> str:
    """One resource's hints in a phrase: where it could go, and how wide that must be."""
    if hints is None:
        return "any NUMA node"
    if isinstance(hints, CapacityHints):
        if (hints.nodes | union_of(hints.others)).bit_count() > _LISTED_NODES:
            return f"{_rule(hints)}{_others(hints)}" if hints.is_open() or hints.others else "nowhere"
        hints = enumerate_hints(hints)
    if not hints:
        return "nowhere"
    preferred = [aligned_nodes(hint.affinity) for hint in hints if hint.preferred]
    others = [aligned_nodes(hint.affinity) for hint in hints if not hint.preferred]
    return f"preferred on {_either(preferred)}; possible on {_either(others)}"


def _rule(hints: CapacityHints) -> str:
    here = f"containing {aligned_nodes(hints.required)}, " if hints.required else ""
    return f"within {aligned_nodes(hints.nodes)}, {here}preferred on {hints.preferred_size} node(s)"


def _others(hints: CapacityHints) -> str:
    return f", or on {_either([aligned_nodes(mask) for mask in hints.others])}" if hints.others else ""


def _either(places: Sequence[str]) -> str:
    listed = " or ".join(place.removeprefix("NUMA ") for place in places[:_LISTED_PLACES])
    return f"NUMA {listed}{' or others' if len(places) > _LISTED_PLACES else ''}" if places else "none"


def _encode_hint(hint: Hint) -> Mapping[str, Any]:
    nodes = None if hint.affinity is None else list(node_ids(hint.affinity))
    return {"nodes": nodes, "preferred": hint.preferred}


def _encode_hints(hints: ResourceHints) -> Any:
    """Explicit hints as a list; a family by its rule, since listing it is exponential in the NUMA nodes."""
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


def block_objects(blocks: Blocks) -> list[dict[str, Any]]:
    """Memory blocks as status, explanations and recorded decisions have them: sizes in bytes, NUMA ids as a list."""
    return [{"type": block.type, "size": block.size, "numa": list(node_ids(block.nodes))} for block in blocks]

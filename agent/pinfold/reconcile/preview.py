"""Previews the effect of editing a running pod's manifest, by running `decide` on a copy of the state."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from pinfold.model.devices import NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Grants, PodRecord, Resize, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED, PAUSED_HINT, PAUSED_MESSAGE
from pinfold.policies.resize.state import answered, edited
from pinfold.policies.start_cpus import describe_new_displacements
from pinfold.reconcile.devices.assigned import alignment_notes
from pinfold.reconcile.granted_preferences import has_new_preferences
from pinfold.reconcile.observation import Observation, ReconciliationScope
from pinfold.reconcile.queue_gate import Victim
from pinfold.reconcile.wanted_pods import goes_on
lazy from pinfold.policies.resize.decide import decide_resize
lazy from pinfold.reconcile.decide import decide
lazy from pinfold.reconcile.steps.reconciliation import Handlers

_NEED_EXCLUSIVE_RESIZE = ("guaranteed_pod_cpu_manager_static_policy", "guaranteed_pod_memory_manager_static_policy")


class ResizeOutcome(StrEnum):
    """The result of a resize. The values are part of `explain -o json`."""

    ACCEPTED = "accepted"
    DEFERRED = "deferred"
    INFEASIBLE = "infeasible"
    DEGRADED = "degraded"  # the kubelet accepts the resize, but the pod's CPU or memory allocation cannot be resized


@dataclass(frozen=True, slots=True)
class ResizePreview:
    """The result of a resize, and the state after it."""

    outcome: ResizeOutcome
    state: State
    reason: str = ""
    message: str = ""
    hint: str = ""
    notes: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class WaitPreview:
    """What happens about a manifest pod that is not admitted: a reclaim, a wait behind another pod, or neither."""

    victims: Sequence[Victim] = ()  # those that would be evicted for it
    held_back: str = ""  # why it is not admitted although it fits
    advice: str = ""  # replaces the hint of its rejection
    obstacle: str = ""  # why nothing is evicted for it


@dataclass(frozen=True, slots=True)
class LocalWait:
    """A waiting pod as the accountant inside its agent shows it."""

    victims: Sequence[str]  # "namespace/name" of the pods that are being evicted for it, or would be
    reason: str  # why it waits


def is_in_place_resize(record: PodRecord, desired: DesiredPod) -> bool:
    """Return whether an edited manifest resizes the running pod in place, rather than replacing it."""
    if admitted_by_kubelet(record.source):  # there is no manifest to compare with
        return _container_names_and_kinds(record.pod) == _container_names_and_kinds(desired.pod)
    return goes_on(record, desired)


def changes_pin_preferences(state: State, record: PodRecord, pod: Pod) -> bool:
    """Return whether an edited manifest asks for other CPUs for a `pinfold pin` pod."""
    return is_host_workload(record.pod.uid) and has_new_preferences(record.pod, pod, state.grants)


def _container_names_and_kinds(pod: Pod) -> list[tuple[str, str]]:
    return [(each.name, each.kind) for each in pod.containers]


def preview_resize(
    node: AdmissionNode, devices: NodeDevices, record: PodRecord, pod: Pod, *, fingerprint: str, handlers: Handlers = ()
) -> ResizePreview:
    """Simulate an in-place resize of a running pod to the resources of `pod`.

    fingerprint: that of the edited manifest. Only that of a pin counts, because its other fields also change in place.
    """
    managers, state, uid = node.managers, node.state, record.pod.uid
    assert node.capacity is not None
    desired = replace(record.pod, containers=pod.containers, resources=pod.resources)
    if not admitted_by_kubelet(record.source):
        desired = replace(desired, labels=pod.labels, annotations=pod.annotations, facts=pod.facts)
        desired = replace(desired, priority=pod.priority, priority_class_name=pod.priority_class_name)
    if admitted_by_kubelet(record.source):
        # the kubelet's resource managers are disabled when pinfold runs
        kubelet = replace(managers, cpu=None, memory=None)

        verdict = decide_resize(kubelet, node.capacity, Grants(), state.pods, record, desired)
        if verdict.state is not ResizeState.IN_PROGRESS:
            waiting = answered(edited(record, desired, 0.0), verdict)
            return _preview_pending_resize(replace(state, pods={**state.pods, uid: waiting}), waiting.resize)
    wanted = [
        DesiredPod(desired, record.source, fingerprint if fingerprint and is_host_workload(uid) else record.fingerprint)
    ]
    scope = ReconciliationScope(managers, state, wanted, wanted, [uid])
    seen = replace(Observation.of(node, devices), wanted=wanted, scope=scope)

    plan = decide(managers, node.capacity, state, seen, {}, retry=True, handlers=handlers)
    after = plan.state
    for rejected in plan.refused.values():
        return ResizePreview(ResizeOutcome.INFEASIBLE, after, rejected.reason, rejected.message, rejected.hint)
    resized = after.pods[uid]
    if resized.resize.desired is not None:
        return _preview_pending_resize(after, resized.resize)
    notes = [*alignment_notes(plan.misaligned, record.pod), *describe_new_displacements(managers, state, after)]
    if (mark := resized.unplaced or resized.degraded) is not None:
        return ResizePreview(ResizeOutcome.DEGRADED, after, mark.reason, mark.message, notes=notes)
    return ResizePreview(ResizeOutcome.ACCEPTED, after, notes=notes)


def _preview_pending_resize(state: State, resize: Resize) -> ResizePreview:
    if resize.state is ResizeState.PENDING:
        return ResizePreview(ResizeOutcome.DEFERRED, state, PAUSED, PAUSED_MESSAGE, PAUSED_HINT)
    outcome = ResizeOutcome.DEFERRED if resize.state is ResizeState.DEFERRED else ResizeOutcome.INFEASIBLE
    return ResizePreview(outcome, state, resize.reason, resize.message, hint_for_infeasible_resize(resize))


def hint_for_infeasible_resize(resize: Resize) -> str:
    """Return a hint that names the setting that would make an infeasible resize possible; "" if there is no such setting."""
    if resize.reason in _NEED_EXCLUSIVE_RESIZE:
        return "set resize.exclusive: true in the node's configuration, or recreate the pod"
    return ""

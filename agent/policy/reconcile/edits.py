"""Validates manifest edits that would replace a running pod, so that a mistake in an edit never terminates the pod."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from agent.model.problems import Problem, ProblemKind
from agent.model.state import PodPhase, PodRecord, State
from agent.model.verdicts import format_cause
from agent.policy.admission.lint import LintSeverity
from agent.policy.admission.pod import admit_pod
from agent.policy.grants import holds, remove
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity
from agent.policy.pods.kai import PRIORITY_CLASS_LABEL
from agent.policy.pods.priority_classes import PriorityClasses
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet, paused
from agent.policy.reconcile.desired import goes_on
from agent.policy.reconcile.observation import DesiredPod
from agent.policy.reconcile.queue_gate import QueueGate, resolve_priority

_MAX_PIDS = 20  # in one message


def keep_running(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    wanted: Iterable[DesiredPod],
    *,
    is_paused: bool = False,
    queues: QueueGate | None = None,
) -> tuple[list[DesiredPod], tuple[str, ...]]:
    """Return the desired pods, keeping the running version of any pod whose edited manifest would be rejected.

    The second result has one message per rejected edit. Rejected edits are checked again whenever the state changes.
    """
    if not wanted:
        return [], ()
    running = {record.pod.namespaced_name: record for record in state.pods.values()}
    kept: list[DesiredPod] = []
    rejected: list[str] = []
    for each in wanted:
        name = each.pod.namespaced_name
        record = running.get(name)
        each = with_priority(each, record, queues)
        if (
            record is None
            or admitted_by_kubelet(each.source)
            or record.source != each.source
            or record.phase is PodPhase.TERMINATING
            or goes_on(record, each)
        ):
            kept.append(each)
            continue
        if mistakes := describe_misspelled_fields(each):
            kept.append(_revert_to_running_pod(each, record))
            rejected.append(describe_rejected_edit(name, mistakes))
            continue
        uid = record.pod.uid
        others = {other: held for other, held in state.pods.items() if other != uid}
        without = replace(state, pods=others, grants=remove(managers, state.grants, uid))
        result = admit_pod(managers, node, without, replace(each.pod, uid=uid))
        if is_paused and result.admitted and holds(result.grants, uid):
            result = paused(result)
        queue = queues.check(state, replace(each.pod, uid=uid)) if queues is not None and result.admitted else None
        if queue is not None and queue.allowed is False:
            result = replace(result, admitted=False, message=queue.message, hint=queue.hint)
        if result.admitted:
            kept.append(each)
            continue
        kept.append(_revert_to_running_pod(each, record))
        rejected.append(describe_rejected_edit(name, result.message, result.hint))
    return kept, tuple(rejected)


def with_priority(desired: DesiredPod, record: PodRecord | None, queues: QueueGate | None) -> DesiredPod:
    """Resolve a manifest's priority class. While that class is unknown, the running pod keeps its priority, and so its quota."""
    pod = resolve_priority(desired.pod, queues)
    if queues is not None and record is not None and _has_lost_class(record, desired, queues.priority_classes):
        pod = replace(pod, priority=record.pod.priority, priority_class_name=record.pod.priority_class_name)
    return desired if pod is desired.pod else replace(desired, pod=pod)


def _has_lost_class(record: PodRecord, desired: DesiredPod, classes: PriorityClasses | None) -> bool:
    """Return whether a manifest still means the class of the running pod, but that class is not known."""
    earlier = record.pod.priority_class_name
    if not earlier or record.pod.priority is None or desired.pod.priority is not None or earlier in (classes or ()):
        return False
    if name := desired.pod.labels.get(PRIORITY_CLASS_LABEL) or desired.pod.priority_class_name:
        return name == earlier
    return classes is None or record.fingerprint == desired.fingerprint  # it was the global default


def describe_misspelled_fields(edited_pod: DesiredPod) -> str:
    """Describe the misspelled fields that prevent a manifest from replacing a running pod; "" if there are none."""
    return "; ".join(
        f"{each.path}: {each.advice}" for each in edited_pod.findings if each.severity is LintSeverity.ERROR
    )


def _revert_to_running_pod(edited_pod: DesiredPod, record: PodRecord) -> DesiredPod:
    return replace(edited_pod, pod=record.resize.desired or record.pod, fingerprint=record.fingerprint)


def describe_rejected_edit(pod_name: str, reason: str, hint: str = "") -> Problem:
    """Return the problem of a running pod that does not follow its manifest."""
    message = f"pod {pod_name} keeps running unchanged because its edited manifest was rejected: {format_cause(reason)}"
    return Problem(message, ProblemKind.MANIFESTS, [pod_name], remedy=hint or "correct or restore the manifest")


def describe_termination(pod_name: str, pids: Sequence[int], *, is_recreated: bool) -> Problem:
    """Return the problem of a manifest pod that stays terminating, because nothing stops its processes."""
    cause = "its edited manifest recreates it" if is_recreated else "its manifest was removed"
    command = f"kill {' '.join(map(str, pids[:_MAX_PIDS]))}"
    more = f" ({len(pids) - _MAX_PIDS} more are not listed)" if pids[_MAX_PIDS:] else ""
    message = f"pod {pod_name} waits for its processes to exit, because {cause}"
    remedy = f"stop them with `{command}`{more}, or restore the manifest to keep the pod"
    return Problem(message, ProblemKind.MANIFESTS, [pod_name], remedy=remedy)

"""Pods that a kubelet has already admitted: they are here, whatever pinfold's own checks would have said.

The sizes of such a pod and the state of its resize are those of its status. Only the CPUs and the NUMA memory that
pinfold gives may be
lacking: a pod without room runs in the shared pool, `unplaced`, until there is some; one whose pins cannot follow a
resize keeps them, `degraded`.
"""

from __future__ import annotations

from dataclasses import replace

from agent.model.pod import Pod
from agent.model.state import PodPhase, PodProblem, PodRecord, ResizeState, Shortfall
from agent.policy.admission.result import AdmissionResult
from agent.policy.pods.qos import pod_qos
from agent.policy.reconcile.observation import DesiredPod
from agent.policy.resize.decide import describe
from agent.policy.resize.pinned import PinnedResizeRefusal
from agent.policy.resize.state import same_sizes

KUBELET_SOURCES = frozenset({"kubelet", "pods", "apiserver"})
RESIZE_SHORT = "ResizeDoesNotFit"  # tried again when something becomes free
PINS_KEPT = "PinsKept"  # a running container neither becomes exclusive nor stops being so
_KEPT_FOR_LIFE = ("exclusiveness_changed", "cpu_manager_policy_none")
PAUSED = "Paused"
PAUSED_MESSAGE = "no new exclusive CPUs or memory are given while the agent is paused"
PAUSED_HINT = "go on with: pinfold pause --off"
CRITICAL_PRIORITY = 2_000_000_000  # scheduling SystemCriticalPriority, that of system-cluster-critical
_CRITICAL_CLASSES = ("system-cluster-critical", "system-node-critical")
_STATIC = (
    "kubernetes.io/config.mirror",
    "kubernetes.io/config.hash",
)  # annotations of a mirror pod and of its original
_CONFIG_SOURCE = "kubernetes.io/config.source"  # "api" if the kubelet has the pod from the API server


def is_static(pod: Pod) -> bool:
    """Return whether the kubelet has this pod from a file or a URL, and not from the API server."""
    return any(name in pod.annotations for name in _STATIC) or pod.annotations.get(_CONFIG_SOURCE, "api") != "api"


def is_critical(pod: Pod) -> bool:
    """Return whether the pod has a system-critical priority."""
    return (pod.priority or 0) >= CRITICAL_PRIORITY or pod.priority_class_name in _CRITICAL_CLASSES


def admitted_by_kubelet(source: str) -> bool:
    """Whether a kubelet has admitted the pods of this source."""
    return source in KUBELET_SOURCES


def paused(verdict: AdmissionResult) -> AdmissionResult:
    """What becomes, while the agent is paused, of an admission that would give something exclusive."""
    return replace(verdict, admitted=False, reason=PAUSED, message=PAUSED_MESSAGE, hint=PAUSED_HINT)


def unplaced(verdict: AdmissionResult) -> PodProblem:
    """Why a pod has to run in the shared pool."""
    return PodProblem(verdict.reason, f"{verdict.message} ({verdict.hint})" if verdict.hint else verdict.message)


def followed(record: PodRecord, *, terminating: bool, running: bool) -> PodRecord:
    """The record with the phase that its source shows. A pod that is listed again after all goes on."""
    if terminating:
        phase = PodPhase.TERMINATING
    elif running or record.phase is PodPhase.RUNNING:
        phase = PodPhase.RUNNING
    else:
        phase = PodPhase.ADMITTED
    return record if phase is record.phase else replace(record, phase=phase)


def follow_sizes(record: PodRecord, wanted: DesiredPod, now_seconds: float) -> PodRecord:
    """The record with the sizes of the pod's status: the kubelet decides what is allocated, and when a resize has ended."""
    wanted = _with_known_sizes(wanted, record.pod)
    before, told = record.resize, wanted.resize
    listed = wanted.pod if wanted.pod.status.qos_class else replace(wanted.pod, status=record.pod.status)
    pod = record.pod if same_sizes(record.pod, listed) and _same_class(record.pod, listed) else listed
    edited = not same_sizes(before.desired or record.pod, told.desired or wanted.pod)
    waited = before.desired is not None
    resize = replace(
        told,
        desired=_same_or_new(before.desired, told.desired),
        actual=_same_or_new(before.actual, told.actual),
        since_seconds=0.0 if told.desired is None else before.since_seconds if waited else now_seconds,
        generation=before.generation + edited,
    )
    return replace(record, pod=pod, resize=resize)


def _with_known_sizes(wanted: DesiredPod, known: Pod) -> DesiredPod:
    """The listed pod with the sizes known before in place of those that its kubelet has not confirmed."""
    if not wanted.unconfirmed:
        return wanted
    kept = {each.name: each for each in known.containers if each.name in wanted.unconfirmed}

    def restored(pod: Pod) -> Pod:
        own = known.resources if "" in wanted.unconfirmed else pod.resources
        return replace(pod, containers=tuple(kept.get(each.name, each) for each in pod.containers), resources=own)

    allocated, resize = restored(wanted.pod), wanted.resize
    if resize.actual is not None:
        resize = replace(resize, actual=restored(resize.actual))
    if resize.desired is None and not same_sizes(allocated, wanted.pod):
        resize = replace(resize, state=ResizeState.PENDING, desired=wanted.pod)
    return replace(wanted, pod=allocated, resize=resize)


def _same_class(one: Pod, other: Pod) -> bool:
    """Whether two pods of equal sizes are in one QoS class. A pod may have been recorded without its `qosClass`."""
    return one.status.qos_class == other.status.qos_class or all(
        pod_qos(one, pod_level_resources=gate) is pod_qos(other, pod_level_resources=gate) for gate in (True, False)
    )


def _same_or_new(before: Pod | None, now: Pod | None) -> Pod | None:
    """Labels and annotations of a waiting pod may change as they like: only other sizes are news."""
    return before if before is not None and now is not None and same_sizes(before, now) else now


def pins_stay(record: PodRecord, refusal: PinnedResizeRefusal, lacks: tuple[Shortfall, ...]) -> PodRecord:
    """The record of a resized pod whose pins could not follow."""
    reason = PINS_KEPT if refusal.reason in _KEPT_FOR_LIFE else RESIZE_SHORT
    text = f"the kubelet resized it, its pins stay: {refusal}" + (f"; {describe(lacks)}" if lacks else "")
    return replace(record, degraded=PodProblem(reason, text))


def pins_wait(record: PodRecord) -> PodRecord:
    """The record of a resized pod whose pins stay while the agent is paused."""
    return replace(
        record, degraded=PodProblem(RESIZE_SHORT, f"the kubelet resized it, its pins stay: {PAUSED_MESSAGE}")
    )


def resized() -> PodProblem:
    """Why a pod that shared CPUs until its resize has none of its own yet."""
    return PodProblem("Resized", "the kubelet resized it, and it has no CPUs or memory of its own yet")


def pins_follow(record: PodRecord) -> PodRecord:
    """The record without the mark that its pins do not follow a resize."""
    ours = record.degraded is not None and record.degraded.reason in (RESIZE_SHORT, PINS_KEPT)
    return replace(record, degraded=None) if ours else record

"""Rules for pods that a kubelet has already admitted, which pinfold cannot reject.

The sizes and the resize state of such a pod come from its status. pinfold decides only its exclusive CPUs and pinned
memory. If these do not fit, the pod is marked `unplaced` and runs in the shared pool until they do. If they cannot
grow, the pod is marked `degraded` and keeps what it has.
"""

from collections.abc import Iterable
from dataclasses import replace

from pinfold.model.pod import Pod, QOSClass
from pinfold.model.state import PodPhase, PodProblem, PodRecord, ResizeState, Shortfall, State
from pinfold.model.text.kubelet_texts import describe_cause
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.differences import Difference, Reason
from pinfold.policies.pods.cpu_preferences import change_record
from pinfold.policies.pods.metadata import with_queue_metadata_of
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.source_kinds import CONFIG_SOURCE, admitted_by_kubelet, source_traits
from pinfold.policies.resize.decide import describe
from pinfold.policies.resize.pinned import ResizeRejectionError
from pinfold.policies.resize.state import same_sizes
from pinfold.policies.resize_reservations import waiting_target

PINS_KEPT = str(Reason.PINS_KEPT)
RESIZE_SHORT = str(Reason.RESIZE_SHORT)
CRITICAL_PRIORITY = 2_000_000_000  # Kubernetes' SystemCriticalPriority, the priority of system-cluster-critical
_CRITICAL_CLASSES = ("system-cluster-critical", "system-node-critical")
_MIRROR = "kubernetes.io/config.mirror"  # the kubelet never runs a Pod object that has this annotation


def is_static_pod(pod: Pod) -> bool:
    """Return whether this is a static pod, which the kubelet reads from a file or a URL and not from the API server.

    Only the kubelet's copy of a pod may have CONFIG_SOURCE, because the kubelet overwrites what the owner has put there.
    """
    return _MIRROR in pod.annotations or pod.annotations.get(CONFIG_SOURCE, "api") != "api"


def is_critical_pod(pod: Pod) -> bool:
    """Return whether the pod has a system-critical priority."""
    return (pod.priority or 0) >= CRITICAL_PRIORITY or pod.priority_class_name in _CRITICAL_CLASSES


def unplaced(verdict: AdmissionResult) -> PodProblem:
    """Convert an admission rejection into a PodProblem that explains why the pod runs in the shared pool (is unplaced)."""
    cause = describe_cause(verdict.message)
    return PodProblem(verdict.reason, f"{cause} ({verdict.hint})" if verdict.hint else cause)


def followed(record: PodRecord, *, terminating: bool, running: bool) -> PodRecord:
    """Return the pod record with its phase updated to match what the pod source reports.

    A terminating pod becomes active again if its source no longer reports it as terminating.
    """
    if terminating:
        phase = PodPhase.TERMINATING
    elif running or record.phase is PodPhase.RUNNING:
        phase = PodPhase.RUNNING
    else:
        phase = PodPhase.ADMITTED
    return record if phase is record.phase else replace(record, phase=phase)


def with_labels_of(desired: DesiredPod, other: Pod) -> DesiredPod:
    """Return the desired pod with the labels and queue annotations of `other`; the same object if they are equal."""
    pod = with_queue_metadata_of(desired.pod, other)
    return desired if pod is desired.pod else replace(desired, pod=pod)


def follow_labels(
    record: PodRecord, desired: DesiredPod, silent_sources: Iterable[str]
) -> tuple[PodRecord, DesiredPod]:
    """Give the record and the desired pod the newest labels and queue annotations. An unchanged value is the same object.

    The kubelet's list lags behind the API server's watch. While the watch is silent, as after a restart of the agent, that
    list could bring back an earlier label, so the record keeps its own.
    """
    if any(source_traits(name).is_watch for name in silent_sources):
        return record, with_labels_of(desired, record.pod)
    return change_record(record, lambda pod: with_queue_metadata_of(pod, desired.pod)), desired


def follow_sizes(record: PodRecord, wanted: DesiredPod, now_seconds: float) -> PodRecord:
    """Return the pod record with the resources and the resize state that the kubelet reports in the pod's status."""
    wanted = _revert_unconfirmed_resources(wanted, record.pod)
    before, reported = record.resize, wanted.resize
    listed = wanted.pod if wanted.pod.status.qos_class else replace(wanted.pod, status=record.pod.status)
    pod = record.pod if same_sizes(record.pod, listed) and _has_same_qos_class(record.pod, listed) else listed
    edited = not same_sizes(before.desired or record.pod, reported.desired or wanted.pod)
    is_lagging = waiting_target(record) is record.pod
    since = 0.0 if reported.desired is None else before.since_seconds if before.desired is not None else now_seconds
    resize = replace(
        reported,
        desired=_reuse_pod_if_resources_unchanged(before.desired, reported.desired),
        actual=_reuse_pod_if_resources_unchanged(before.actual, reported.actual),
        since_seconds=before.since_seconds if is_lagging else since,
        generation=before.generation + edited,
    )
    return replace(record, pod=pod, resize=resize)


def find_unsaved_resizes(state: State, wanted: Iterable[DesiredPod]) -> dict[str, PodRecord]:
    """Return the records that `follow_sizes` would change, with those changes, by UID."""
    unsaved = {}
    for desired in wanted:
        record = state.pods.get(desired.pod.uid)
        if record is None or record.is_force_deleted or not admitted_by_kubelet(desired.source):
            continue
        if (reported := follow_sizes(record, desired, now_seconds=0.0)) != record:
            unsaved[desired.pod.uid] = reported
    return unsaved


def find_applied_generations(wanted: Iterable[DesiredPod]) -> dict[str, int]:
    """Return the newest generation of each Guaranteed pod's spec that the kubelet can have applied, by UID.

    During a resize, that is the one before the present one, so the pod's annotation needs no write when a resize begins.
    """
    generations = {}
    for desired in wanted:
        pod = desired.pod
        if pod.status.qos_class in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
            continue
        if desired.applied_generation is not None:
            generations[pod.uid] = desired.applied_generation
        elif pod.generation:
            generations[pod.uid] = pod.generation - 1
    return generations


def _revert_unconfirmed_resources(desired: DesiredPod, last_known: Pod) -> DesiredPod:
    """Return the desired pod, with any resources that the kubelet has not confirmed reset to their last known values."""
    if not desired.unconfirmed:
        return desired
    kept = {each.name: each for each in last_known.containers if each.name in desired.unconfirmed}

    def restore_confirmed_resources(pod: Pod) -> Pod:
        own = last_known.resources if "" in desired.unconfirmed else pod.resources
        return replace(pod, containers=tuple(kept.get(each.name, each) for each in pod.containers), resources=own)

    allocated, resize = restore_confirmed_resources(desired.pod), desired.resize
    if resize.actual is not None:
        resize = replace(resize, actual=restore_confirmed_resources(resize.actual))
    if resize.desired is None and not same_sizes(allocated, desired.pod):
        resize = replace(resize, state=ResizeState.PENDING, desired=desired.pod)
    return replace(desired, pod=allocated, resize=resize)


def _has_same_qos_class(pod: Pod, other_pod: Pod) -> bool:
    """Return whether two pods with equal resources have the same QoS class.

    If their `qosClass` fields differ, the classes are recomputed from the specs, because a saved pod may lack the field.
    """
    return pod.status.qos_class == other_pod.status.qos_class or all(
        pod_qos(pod, pod_level_resources=gate) is pod_qos(other_pod, pod_level_resources=gate) for gate in (True, False)
    )


def _reuse_pod_if_resources_unchanged(previous: Pod | None, current: Pod | None) -> Pod | None:
    """Return the previous pod object if its resources are unchanged, otherwise the new one.

    Changes to labels and annotations are ignored.
    """
    return previous if previous is not None and current is not None and same_sizes(previous, current) else current


def describe_obstacle(refusal: ResizeRejectionError, lacks: tuple[Shortfall, ...]) -> Difference:
    """Explain why a pod's allocation could not be resized, for `pinfold.policies.marks.with_mark`."""
    text = describe_cause(str(refusal))
    if lacks:
        text += f"; {describe(lacks)}"
    return Difference(Reason.PINS_KEPT if refusal.never else Reason.RESIZE_SHORT, text)


def resized() -> PodProblem:
    """Return the PodProblem for a pod that a resize made eligible for exclusive resources, but that has none yet."""
    return PodProblem("Resized", "the kubelet resized the pod, but the pod has no exclusive CPUs or pinned memory yet")

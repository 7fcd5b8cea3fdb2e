"""Kubernetes Events for kubelet-managed pods that become unplaced, degraded, unpinned or split, or that recover."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from pinfold.model.derived import find_changed_keys
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import CPUState, PodPhase, PodProblem, PodRecord, State
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.policies.managers import Managers
from pinfold.policies.pods.foreign_annotations import IRQ_BALANCING, disables_irq_balancing
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.splits import find_new_splits
from pinfold.reconcile.devices.assigned import DEVICES_ELSEWHERE, is_awaiting


@dataclass(frozen=True, slots=True)
class PodEvent:
    """A Kubernetes Event about a pod."""

    pod: Pod
    reason: str  # in CamelCase, as is conventional for Events
    message: str
    warning: bool


@dataclass(frozen=True, slots=True)
class _ReportedReasons:
    """The Event reasons already reported for an unplaced or degraded pod. They are not repeated until the pod recovers."""

    unplaced: frozenset[str] = frozenset()
    degraded: frozenset[str] = frozenset()

    def record_current_reasons(self, unplaced: PodProblem | None, degraded: PodProblem | None) -> _ReportedReasons:
        return _ReportedReasons(
            self.unplaced | {unplaced.reason} if unplaced else frozenset(),
            self.degraded | {degraded.reason} if degraded else frozenset(),
        )


_NONE_REPORTED = _ReportedReasons()


class PodEvents:
    """Computes the Events to emit between successive states. Each reason is reported once until the pod recovers.

    Deduplication is needed because a pod's reason can switch back and forth as other pods start and terminate.

    state: the state at agent startup. Its problems are assumed to have been reported by the previous agent process.
    repeat_unplaced: whether to emit Events again for the pods that were already unplaced at startup. The previous
        process may have had Events disabled, or may have failed to send them.
    """

    def __init__(self, state: State, *, repeat_unplaced: bool = False) -> None:
        self._reported: dict[str, _ReportedReasons] = {}
        self._pods: Mapping[str, PodRecord] = {}
        self._cpu = state.grants.cpu
        self._created: frozenset[str] = frozenset()
        self._repeat: list[str] = []
        self.update(state)
        self._repeat = [uid for uid, reported in self._reported.items() if reported.unplaced and repeat_unplaced]

    def update(self, state: State, created: frozenset[str] = frozenset()) -> list[PodEvent]:
        """Return the Events for the changes since the previous call. Only kubelet-managed pods get Events.

        created: UIDs of pods for which the runtime has begun to create a container.
        """
        state = state.without_deleted_pods()
        due = dict.fromkeys((*find_changed_keys(self._pods, state.pods), *(created - self._created), *self._repeat))
        events: list[PodEvent] = []
        repeat, self._repeat, self._pods, self._created = self._repeat, [], state.pods, created
        before, self._cpu = self._cpu, state.grants.cpu
        for uid in due:
            reported, record = self._reported.pop(uid, _NONE_REPORTED), state.pods.get(uid)
            if (
                record is not None
                and record.first.is_unpinned
                and (moved := _unpinned_event(record, before, self._cpu))
            ):
                events.append(moved)
                reported = replace(reported, degraded=frozenset())  # nothing was restored
            if record is not None and (untuned := _untuned_event(record, before, self._cpu)):
                events.append(untuned)
            if record is not None and is_awaiting(record.unplaced):
                self._reported[uid] = reported  # it is not placed, and the reason is not known yet
            elif record is not None and admitted_by_kubelet(record.source):
                unplaced = _unplaced_reason_to_report(
                    record, accepted_by_kubelet=uid in created or bool(reported.unplaced)
                )
                if unplaced is not None and uid in repeat:
                    reported = _ReportedReasons(degraded=reported.degraded)
                events += _generate_pod_events(reported, record, unplaced)
                self._reported[uid] = reported.record_current_reasons(unplaced, record.degraded)
        return events


def _generate_pod_events(
    reported: _ReportedReasons, record: PodRecord, unplaced: PodProblem | None
) -> Iterator[PodEvent]:
    pod, degraded = record.pod, record.degraded
    yield from _generate_warning_or_recovery_event(
        pod, reported.unplaced, unplaced, "Unplaced", "Placed", "the pod now has its requested allocation"
    )
    reason = degraded.reason if degraded else ""
    yield from _generate_warning_or_recovery_event(
        pod, reported.degraded, degraded, reason, "Restored", "the pod's full CPU and memory allocation is restored"
    )


def _unpinned_event(record: PodRecord, before: CPUState, after: CPUState) -> PodEvent | None:
    """Return a warning if a resize has moved containers of the pod to the shared pool."""
    uid = record.pod.uid
    lost = before.entries.get(uid, {}).keys() - after.entries.get(uid, {}).keys()
    names = [each.name for each in record.pod.containers if each.name in lost and each.kind is not ContainerKind.INIT]
    if not names:
        return None
    text = (
        f"container {', '.join(names)} moved to the shared pool, because the new CPU request is not a whole number; "
        "resize it to a whole number of CPUs to pin it again"
    )
    return PodEvent(record.pod, "Unpinned", text, True)


def _untuned_event(record: PodRecord, before: CPUState, after: CPUState) -> PodEvent | None:
    """Return a warning if a running container has other exclusive CPUs than CRI-O has tuned."""
    pod = record.pod
    if record.phase is not PodPhase.RUNNING or not disables_irq_balancing(pod):
        return None
    old, new = before.entries.get(pod.uid, {}), after.entries.get(pod.uid, {})
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    if not old or all(old.get(name) == new.get(name) for name in lasting):
        return None
    text = (
        f"the pod's exclusive CPUs have changed, but CRI-O applies {IRQ_BALANCING} only when a container starts: new CPUs "
        "still get interrupts, and released ones stay banned; recreate the pod"
    )
    return PodEvent(pod, "InterruptsNotMoved", text, True)


def _unplaced_reason_to_report(record: PodRecord, *, accepted_by_kubelet: bool) -> PodProblem | None:
    """Return the reason why the pod is unplaced, or None if it is too early to report one.

    It is too early while the kubelet may still reject the pod.
    """
    uncertain = record.phase is PodPhase.ADMITTED and not accepted_by_kubelet
    return None if uncertain else record.unplaced


def _generate_warning_or_recovery_event(
    pod: Pod,
    reported_reasons: frozenset[str],
    problem: PodProblem | None,
    warning_reason: str,
    recovery_reason: str,
    recovery_message: str,
) -> Iterator[PodEvent]:
    if problem is not None and problem.reason not in reported_reasons:
        yield PodEvent(pod, warning_reason, problem.message, True)
    elif problem is None and reported_reasons:
        yield PodEvent(pod, recovery_reason, recovery_message, False)


def split_events(managers: Managers, before: State, after: State, devices: NodeDevices) -> Iterator[PodEvent]:
    """Yield a warning for each pod that a resize has split across NUMA nodes between two states."""
    for uid in find_changed_keys(before.pods, after.pods):
        splits = list(find_new_splits(managers, before, after, uid, devices))
        if not splits or not admitted_by_kubelet(after.pods[uid].source):
            continue
        places = []
        for container, nodes in splits:
            subject = f"container {container}" if container else "the pod"
            places.append(f"{subject} uses {format_numa_nodes(nodes)}")
        text = (
            f"after the resize, {' and '.join(places)}, although the new size fits on one empty NUMA node; "
            "recreate the pod if remote memory access slows it down"
        )
        yield PodEvent(after.pods[uid].pod, "SplitByResize", text, True)


def device_events(
    before: Mapping[str, PodProblem], after: Mapping[str, PodProblem], state: State
) -> Iterator[PodEvent]:
    """Yield Events for pods whose devices have become misaligned with their CPUs, or aligned again.

    before, after: the previous and the current device misalignments, by pod UID.
    """
    for uid, record in state.without_deleted_pods().pods.items():
        if admitted_by_kubelet(record.source):
            text = "the pod's devices are now on the same NUMA nodes as its CPUs"
            reported = frozenset({before[uid].reason}) if uid in before else frozenset()
            yield from _generate_warning_or_recovery_event(
                record.pod, reported, after.get(uid), DEVICES_ELSEWHERE, "DevicesNear", text
            )

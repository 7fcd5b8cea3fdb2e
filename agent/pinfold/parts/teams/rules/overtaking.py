"""Keeps later pods from overtaking the first waiting pod of their queue forever.

The first pod waits for its predecessors: the pods of its queue that ran when it began to hold back others. A later pod starts
only if the first one can still start, by a reclaim if necessary, once they have ended. That covers the queue's limits and quotas,
and the node's room. A pod that could not start even then holds nothing back, and the next pod takes its place.
A pod that requests nothing is never held back. A pod that waits for its quota holds back no preemptible pod, which takes
none of that quota; such a pod becomes one of its predecessors. Once the quota is free, the first pod may therefore have to wait
for that pod's CPUs, because a queue does not evict its own pods.

Pods in no queue are admitted first. An evicted pod waits like a new one, and a further pod of a running PodGroup does too. A
resize is never held back. An invalid pod, or a pin whose unit is deleted or masked, holds nothing back, evicts nothing, and
requests nothing from its queue. A restart of the agent resets the waiting times. A separate accountant holds no pod back.
"""

from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pinfold.model.pod import Pod, ResourceList
from pinfold.model.quantity import ZERO
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.state import PodRecord, State
from pinfold.model.text.plurals import join_names
from pinfold.parts.teams.rules.candidates import VictimFinder
from pinfold.parts.teams.rules.membership import QueueGate
from pinfold.parts.teams.rules.trial import Trial
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.observation import Admission, RejectedPod
from pinfold.reconcile.queue_gate import ROOM_RESERVED, Answer, is_queued


@dataclass(frozen=True, slots=True)
class QueueReservation:
    """The room that the first waiting pod of a queue keeps from the later ones."""

    first: Pod
    queue: str
    ending: frozenset[str]  # the UIDs of the predecessors that still run, and of the victims that it would then need
    future: State  # the state without them
    awaited: Sequence[str]  # the names of those predecessors; none if it waits for its reclaim or a resume instead
    overtakers: tuple[Pod, ...]  # the queue's other pods
    finder: VictimFinder | None  # for the node without the queue's pods, if it needs victims
    # later pods that take too much of the queue, with their requests; larger ones need no check
    too_large: list[tuple[Pod, ResourceList]] = field(default_factory=list)

    @property
    def key(self) -> tuple[str, frozenset[str]]:
        """A value that changes if the node may have more room beside the first pod, although no pod was released."""
        return self.first.uid, self.ending

    @property
    def message(self) -> str:
        """Why a later pod waits."""
        return f"the pod would take room that {self.first.namespaced_name} needs, which is ahead of it in queue {self.queue}"

    def advise(self, pod: Pod) -> str:
        """Return what to do about a later pod that waits. A predecessor may be a service that never ends."""
        name = self.first.namespaced_name
        choices = "or delete it" if is_host_workload(pod.uid) else "delete it, or give this pod a higher priority"
        if not self.awaited:
            return f"wait until {name} is admitted, {choices}"
        return (
            f"{name} waits for running pods to end ({join_names(self.awaited)}); wait until it is admitted, {choices}"
        )


class _EmptiedQueue(NamedTuple):
    """The node without one queue's running pods. All waiting pods of the queue share it, and its finder's limit of effort."""

    before: State
    pods: frozenset[Admission]
    after: State
    finder: VictimFinder | None


class WaitingLines:
    """The waiting pods of each queue, during one pass in queue order. No pod may be released during the pass.

    waiting: all pods whose requests count for the fair shares.
    """

    def __init__(self, trial: Trial, queues: QueueGate, waiting: Sequence[Pod]) -> None:
        self._trial = trial
        self._queues = queues
        self._waiting = waiting
        self._unsorted: list[RejectedPod] = []  # not in `_lines` yet; most passes need no line
        self._lines: dict[str, list[RejectedPod]] = {}
        self._names: dict[Hashable, str] = {}
        # by queue and whether the later pod is preemptible, for the last state
        self._reservations: dict[tuple[str, bool], tuple[State, QueueReservation]] = {}
        self._emptied: dict[str, _EmptiedQueue] = {}  # by queue, for the last state
        self.predecessors: dict[str, frozenset[Admission] | None] = {}  # by name: new values for `RejectedPod`

    def add(self, rejection: RejectedPod) -> None:
        """Append a pod that stays waiting to the line of its queue."""
        if rejection.claims_room and is_queued(rejection.pod, self._queues.label):
            self._unsorted.append(rejection)

    def find_reservation(self, state: State, pod: Pod) -> QueueReservation | None:
        """Return the reservation of the pods that are ahead of this one in its queue, if there is one."""
        if not (self._unsorted or self._lines) or not (queue := self._find_queue(state, pod)):
            return None
        for rejection in self._unsorted:
            self._lines.setdefault(self._find_queue(state, rejection.pod), []).append(rejection)
        self._unsorted.clear()
        if not (line := self._lines.get(queue)):
            return None
        is_preemptible = self._queues.check(state, pod).is_preemptible
        if (known := self._reservations.get((queue, is_preemptible))) is not None and known[0] is state:
            return known[1]
        for first in tuple(line):
            if is_preemptible and self._queues.check(state, first.pod).exceeds_quota:
                continue
            if (reservation := self._build_reservation(state, queue, first)) is not None:
                self._reservations[queue, is_preemptible] = state, reservation
                return reservation
            line.remove(first)
        return None

    def record_admission(self, before: State, record: PodRecord) -> None:
        """Make a preemptible pod a predecessor of the pods that it has passed because they wait for their quota."""
        line = self._lines.get(self._find_queue(before, record.pod), ())
        if not line or not self._queues.check(before, record.pod).is_preemptible:
            return
        for first in line:
            name = first.pod.namespaced_name
            earlier = self.predecessors.get(name, first.detail.predecessors)
            if earlier is not None and self._queues.check(before, first.pod).exceeds_quota:
                self.predecessors[name] = earlier | {(record.pod.uid, record.admitted_seconds)}

    def find_violated_reservation(
        self, state: State, pod: Pod, admitted: State | None = None
    ) -> QueueReservation | None:
        """Return the reservation that keeps this pod waiting, if there is one.

        admitted: the state with the pod; None if it has no room yet, and would reclaim.
        """
        reservation = self.find_reservation(state, pod)
        if reservation is None or not any(pod_requests(pod, SizingOptions()).values()):
            return None
        if self.takes_queue_room(state, pod):
            return reservation
        trial = self._trial
        future = (
            trial.admit(reservation.future, pod) if admitted is None else trial.release(admitted, reservation.ending)
        )
        return reservation if future is None or trial.admit(future, reservation.first) is None else None

    def describe_violated_reservation(self, state: State, pod: Pod) -> str:
        """Return why a pod that has no room may not reclaim before another pod of its queue; "" if it may."""
        if reason := self.describe_known_reservation(pod):
            return reason
        reservation = self.find_violated_reservation(state, pod)
        return "" if reservation is None else reservation.message

    def describe_known_reservation(self, pod: Pod) -> str:
        """Return why the last reconciliation has held this pod back; "" if it has not."""
        known = self._trial.rejected.get(pod.namespaced_name)
        return known.message if known is not None and known.reason == ROOM_RESERVED and known.pod is pod else ""

    def takes_queue_room(self, state: State, pod: Pod) -> bool:
        """Return whether a pod would take what the first one needs of its queue's limit, quota or fair share."""
        if (reservation := self.find_reservation(state, pod)) is None:
            return False
        requests = pod_requests(pod, SizingOptions())
        for other, amounts in reservation.too_large:
            is_alike = (other.labels, other.annotations, other.facts) == (pod.labels, pod.annotations, pod.facts)
            if is_alike and all(requests.get(name, ZERO) >= amount for name, amount in amounts.items()):
                return True
        future = replace(reservation.future, pods={**reservation.future.pods, pod.uid: PodRecord(pod)})
        is_too_large = self._queues.check(future, reservation.first).answer is Answer.REJECTED or bool(
            reservation.finder is not None
            and reservation.finder.rules.find_obstacle(reservation.first, (*reservation.overtakers, pod))
        )
        if is_too_large:
            reservation.too_large.append((pod, requests))
        return is_too_large

    def _build_reservation(self, state: State, queue: str, first: RejectedPod) -> QueueReservation | None:
        """Return the room that a waiting pod keeps; None if it could not start without the queue's running pods either."""
        trial = self._trial
        name = first.pod.namespaced_name
        _, own, emptied, finder = self._empty_queue(state, queue)
        victims: Collection[str] | None = None
        if trial.fits(emptied, first.pod):
            victims = ()
        elif finder is not None:
            victims = [victim.uid for victim in finder.find(first.pod).victims] or None
        if victims is None:
            self.predecessors[name] = None
            return None
        earlier = self.predecessors.get(name, first.detail.predecessors)
        predecessors = self.predecessors[name] = own if earlier is None else earlier & own
        ending = frozenset((*victims, *(uid for uid, _ in predecessors)))
        overtakers = tuple(state.pods[uid].pod for uid, _ in sorted(own - predecessors))
        future = trial.release(state, ending)
        awaited = self._name_awaited(state, first.pod, predecessors)
        return QueueReservation(first.pod, queue, ending, future, awaited, overtakers, finder if victims else None)

    def _empty_queue(self, state: State, queue: str) -> _EmptiedQueue:
        known = self._emptied.get(queue)
        if known is not None and known.before is state:
            return known
        own = set()
        for uid, record in state.pods.items():
            if not admitted_by_kubelet(record.source) and self._find_queue(state, record.pod) == queue:
                own.add((uid, record.admitted_seconds))
        trial, reclaim = self._trial, self._trial.queues.reclaim
        emptied = trial.release(state, [uid for uid, _ in own])
        finder = None if reclaim is None else VictimFinder(trial, reclaim, emptied, self._waiting)
        self._emptied[queue] = _EmptiedQueue(state, frozenset(own), emptied, finder)
        return self._emptied[queue]

    def _name_awaited(self, state: State, first: Pod, predecessors: Collection[Admission]) -> list[str]:
        reclaimers = [eviction.reclaimer for eviction in self._trial.queues.list_stopping(state)]
        if self._trial.seen.paused or first.namespaced_name in reclaimers:
            return []
        return sorted(state.pods[uid].pod.namespaced_name for uid, _ in predecessors)

    def _find_queue(self, state: State, pod: Pod) -> str:
        label = self._queues.label
        if not is_queued(pod, label):
            return ""
        group = pod.annotations.get(POD_GROUP_ANNOTATION)
        key = (pod.labels.get(label), group and (pod.namespace, group))
        if key not in self._names:
            self._names[key] = self._queues.check(state, pod).queue
        return self._names[key]


def line_up(
    trial: Trial, queues: QueueGate, state: State, waiting: Sequence[Pod]
) -> Iterator[tuple[Pod, WaitingLines]]:
    """Yield the waiting pods in queue order, each with the lines of the pods that are ahead of it."""
    lines = WaitingLines(trial, queues, waiting)
    for pod in queues.order(trial.node, state, waiting):
        yield pod, lines
        known = trial.rejected.get(pod.namespaced_name)
        lines.add(RejectedPod(pod, "", "") if known is None else known)

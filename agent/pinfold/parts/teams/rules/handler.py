"""The admission handler that applies the queues' limits, order and reclaims to the manifest pods."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from pinfold.explain.rules.waiting import repeat_admission
from pinfold.model.pod import Pod
from pinfold.model.queue import Preemptibility
from pinfold.model.state import PodRecord, ResizeState, State
from pinfold.parts.teams.rules.membership import QueueGate, is_in_same_queue, stays_in_queue, with_priority
from pinfold.parts.teams.rules.overtaking import WaitingLines
from pinfold.parts.teams.rules.reclaim import finish_reclaim, preview_waits
from pinfold.parts.teams.rules.trial import QueueInputs, Trial, find_waiting_pods
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.grants import free_again
from pinfold.policies.pods.charge import combine_sizes
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.decide import ResizeResult
from pinfold.policies.resize.state import answered, same_sizes
from pinfold.reconcile.handlers import AdmissionHandler
from pinfold.reconcile.observation import DecisionKind, RejectedPod, WaitDetail
from pinfold.reconcile.pin_changes import change_as_a_whole
from pinfold.reconcile.queue_gate import (
    AWAITING_QUEUE,
    OVER_QUEUE,
    ROOM_RESERVED,
    Answer,
    QueueVerdict,
    charged_pod,
    is_queued,
)
from pinfold.reconcile.steps.known_pods import cancel_termination
from pinfold.reconcile.steps.reconciliation import Reconciliation


@dataclass
class QueueHandler(AdmissionHandler[Reconciliation]):
    """Without a gate, it only finishes the saved evictions."""

    queues: QueueInputs
    metadata_keys: tuple[str, ...]  # the labels and annotations that put a pod into a queue
    name: str = "host queues"
    _reclaimer: Pod | None = None  # the waiting pod for which victims are being stopped
    _lines: WaitingLines | None = None  # set once new pods are admitted

    def amend(self, desired: DesiredPod, record: PodRecord | None) -> DesiredPod | None:
        return None if self.queues.gate is None else with_priority(desired, record, self.queues.gate)

    def check_replacement(self, state: State, pod: Pod) -> RejectedPod | None:
        verdict = self._check(state, pod)
        return (
            RejectedPod(pod, OVER_QUEUE, verdict.message, verdict.hint) if verdict.answer is Answer.REJECTED else None
        )

    def list_stopping(self, state: State) -> list[str]:
        return [eviction.uid for eviction in self.queues.list_stopping(state)]

    def takes_over(self, run: Reconciliation, record: PodRecord, desired: DesiredPod | None) -> bool:
        if record.pod.uid in self.list_stopping(run.state):
            return True  # all victims are released together
        if desired is None or self.queues.gate is None or stays_in_queue(record, desired, self.queues.gate.label):
            return False
        if not is_host_workload(record.pod.uid):  # a rejected `pinfold pin` must change nothing
            cancel_termination(run, record)
        run.postponed.append((self, desired))
        return True

    def after_releases(self, run: Reconciliation) -> None:
        self._reclaimer = finish_reclaim(run, self.queues)

    def change(self, run: Reconciliation, desired: DesiredPod) -> None:
        change_as_a_whole(run, desired)

    def blocks_change(self, run: Reconciliation, desired: DesiredPod, changed: Reconciliation | None) -> bool:
        pod = desired.pod
        record = run.state.pods[pod.uid]
        held = charged_pod(record, run.managers.resize_rule)
        is_new = self._enters_queue(record, desired)  # it then counts as a new pod, and with what it still holds
        claim = combine_sizes(held, pod, run.managers.resize_rule) if is_new else pod
        verdict = self._check(run.state, claim, None if is_new else held)
        if verdict.answer is Answer.REJECTED and not same_sizes(claim, pod):
            remedy = "resize it first"
            if is_host_workload(pod.uid):
                remedy = "first shrink it with --cpu or --memory in a separate command"
            verdict = replace(verdict, hint=f"the pod counts with its present size, so {remedy}; {verdict.hint}")
        if changed is None:
            return _reject_unless_allowed(run, claim, verdict, has_room=False)
        is_reserved = self._takes_reclaimed_room(run, changed.state)
        if _reject_unless_allowed(run, claim, verdict, has_room=not is_reserved):
            return True
        if is_reserved:
            message = "the pod would take the room that is being reclaimed for another pod"
            run.refused[pod.namespaced_name] = RejectedPod(pod, ROOM_RESERVED, message)
        elif verdict.is_unchecked:
            changed.say(DecisionKind.UNCHECKED, pod, message=verdict.message)
        return is_reserved

    def check_resize(self, run: Reconciliation, record: PodRecord, result: ResizeResult) -> ResizeResult | None:
        resize = record.resize
        assert resize.desired is not None
        # The queue has allowed the size of a deferred resize, even if an edit has just replaced that resize.
        earlier = run.before.pods.get(record.pod.uid, record)
        charged = earlier if earlier.resize.state is ResizeState.DEFERRED else record
        verdict = self._check(run.state, resize.desired, charged_pod(charged, run.managers.resize_rule))
        if verdict.answer is Answer.REJECTED:
            return ResizeResult(ResizeState.INFEASIBLE, run.state.grants, OVER_QUEUE, verdict.message)
        if result.state is ResizeState.INFEASIBLE:
            return None
        if verdict.answer is Answer.PENDING or self._resize_takes_reclaimed_room(run, record, result):
            undecided = ResizeResult(ResizeState.PENDING, run.state.grants)
            if resize.state is ResizeState.INFEASIBLE and resize.reason != OVER_QUEUE:
                run.put(answered(record, undecided))
            return undecided
        if verdict.is_unchecked:
            run.say(DecisionKind.UNCHECKED, resize.desired, message=verdict.message)
        return None

    def order(self, run: Reconciliation, wanted: Iterable[DesiredPod]) -> Iterator[DesiredPod]:
        """Yield the waiting manifest pods of queues last, in queue order. A pod that an edit recreates has not waited."""
        if (gate := self.queues.gate) is None:
            yield from wanted
            return
        claims = [desired.pod for desired in run.wanted if _is_waiting(run, desired) and _claims_room(run, desired.pod)]
        self._lines = WaitingLines(Trial.of(run, self.queues), gate, claims)
        waiting: dict[str, DesiredPod] = {}
        recreated = run.find_recreated_pods()
        repeated = []  # the first listed pod of a name must be tried first
        for desired in wanted:
            name = desired.pod.namespaced_name
            if name in waiting:
                repeated.append(desired)
            elif _is_waiting(run, desired) and is_queued(desired.pod, gate.label) and name not in recreated:
                waiting[name] = desired
            else:
                yield desired
        for name in _in_queue_order(run, gate, waiting):
            yield waiting[name]
            if name in run.refused:
                self._lines.add(run.refused[name])
        yield from repeated

    def renew(self, run: Reconciliation, rejection: RejectedPod) -> RejectedPod | None:
        pod = rejection.pod
        detail = rejection.detail
        if rejection.reason == OVER_QUEUE and (verdict := self._check(run.state, pod)).answer is Answer.REJECTED:
            detail = replace(detail, pods=run.state.pods)
            return replace(rejection, message=verdict.message, hint=verdict.hint, detail=detail)
        if rejection.reason != ROOM_RESERVED or self._lines is None:
            return None
        reservation = self._lines.find_reservation(run.state, pod)
        if reservation is None or detail.behind != (reservation.first.namespaced_name, reservation.queue):
            return None
        still_applies = reservation.key == detail.reservation or self._lines.takes_queue_room(run.state, pod)
        return rejection if still_applies else None

    def blocks_admission(self, run: Reconciliation, record: PodRecord, result: AdmissionResult) -> bool:
        verdict = self._check(run.state, record.pod)
        if _reject_unless_allowed(run, record.pod, verdict, has_room=result.admitted):
            return True
        if not result.admitted:
            return False
        if rejection := self._check_reservations(run, record, result):
            run.reject(rejection, DecisionKind.WAITING)
            return True
        if self._lines is not None:
            self._lines.record_admission(run.state, record)
        if verdict.is_unchecked:
            run.say(DecisionKind.UNCHECKED, record.pod, message=verdict.message)
        return False

    def finish(self, run: Reconciliation) -> None:
        if self._lines is not None:
            for name, predecessors in self._lines.predecessors.items():
                rejection = run.refused[name]
                if predecessors != rejection.detail.predecessors:
                    run.refused[name] = replace(rejection, detail=replace(rejection.detail, predecessors=predecessors))

    def advise(self, run: Reconciliation) -> None:
        waiting = find_waiting_pods(run.state, run.rejected)
        for name, preview in preview_waits(Trial.of(run, self.queues), run.state, waiting).items():
            rejection = self.repeat_check(run.state, run.refused[name])
            if rejection.reason == ROOM_RESERVED:
                rejection = repeat_admission(run, rejection)
            if preview.advice:
                rejection = replace(rejection, hint=preview.advice)
            elif preview.obstacle and rejection.reason not in (ROOM_RESERVED, AWAITING_QUEUE):
                rejection = replace(rejection, hint="; ".join(filter(None, (rejection.hint, preview.obstacle))))
            run.refused[name] = rejection

    def is_provisional(self, state: State, rejection: RejectedPod) -> bool:
        return rejection.reason == AWAITING_QUEUE or bool(self.list_stopping(state))

    def repeat_check(self, state: State, rejection: RejectedPod) -> RejectedPod:
        """Return the rejection that a waiting pod would get from its queue now; the same one if it would get none."""
        verdict = self._check(state, rejection.pod)
        if rejection.reason == AWAITING_QUEUE or verdict.answer is not Answer.REJECTED:
            return rejection
        return replace(rejection, reason=OVER_QUEUE, message=verdict.message, hint=verdict.hint)

    def _check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        return QueueVerdict() if self.queues.gate is None else self.queues.gate.check(state, pod, held)

    def _enters_queue(self, record: PodRecord, desired: DesiredPod) -> bool:
        """Return whether an edit asks for other limits or quotas. Becoming preemptible only gives up a quota."""
        gate = self.queues.gate
        if gate is None or stays_in_queue(record, desired, gate.label):
            return False
        labels = {**record.pod.labels, PREEMPTIBILITY_LABEL: Preemptibility.PREEMPTIBLE}
        return not is_in_same_queue(replace(record.pod, labels=labels), desired.pod, gate.label)

    def _check_reservations(
        self, run: Reconciliation, record: PodRecord, result: AdmissionResult
    ) -> RejectedPod | None:
        """Return the rejection of a pod that fits, if it would take room that is kept for another waiting pod."""
        pod = record.pod
        lines = self._lines
        if lines is not None and lines.find_reservation(run.state, pod) is None and self._reclaimer is None:
            return None
        after = replace(run.state, grants=result.grants, pods={**run.state.pods, pod.uid: record})
        if self._reclaimer is not None and self._takes_reclaimed_room(run, after):
            message = f"the pod would take the room that is being reclaimed for {self._reclaimer.namespaced_name}"
            return RejectedPod(pod, ROOM_RESERVED, message, detail=WaitDetail(is_from_handler=True))
        if lines is None or (reservation := lines.find_violated_reservation(run.state, pod, after)) is None:
            return None
        key = None if lines.takes_queue_room(run.state, pod) else reservation.key
        behind = (reservation.first.namespaced_name, reservation.queue)
        detail = WaitDetail(is_from_handler=True, behind=behind, reservation=key)
        return RejectedPod(pod, ROOM_RESERVED, reservation.message, reservation.advise(pod), detail=detail)

    def _resize_takes_reclaimed_room(self, run: Reconciliation, record: PodRecord, result: ResizeResult) -> bool:
        if self._reclaimer is None:
            return False
        grants = run.state.grants
        if result.state is ResizeState.IN_PROGRESS:
            grants = free_again(grants, run.free_for(record), result.grants, record.pod.uid)
        pods = {**run.state.pods, record.pod.uid: answered(record, result)}
        return self._takes_reclaimed_room(run, replace(run.state, grants=grants, pods=pods))

    def _takes_reclaimed_room(self, run: Reconciliation, after: State) -> bool:
        """Return whether a change of the state would keep the reclaimer from fitting once its victims have stopped."""
        if (pod := self._reclaimer) is None or pod.uid in after.pods:
            return False
        trial = Trial.of(run, self.queues)
        victims = self.list_stopping(run.state)
        return not trial.fits(trial.release(after, victims), pod) and trial.fits(trial.release(run.state, victims), pod)


def _reject_unless_allowed(run: Reconciliation, pod: Pod, verdict: QueueVerdict, *, has_room: bool) -> bool:
    """Record that a pod's queue has rejected it or has not answered yet, and return whether it has."""
    # A separate accountant charges the pod when it answers, so it is asked only if the node has room.
    if verdict.allowed or (verdict.answer is Answer.PENDING and not has_room):
        return False
    detail = WaitDetail(awaits_queue=has_room, is_from_handler=True, pods=run.state.pods)
    if verdict.answer is Answer.PENDING:
        run.reject(RejectedPod(pod, AWAITING_QUEUE, verdict.message, verdict.hint, detail=detail), DecisionKind.WAITING)
    else:
        run.reject(RejectedPod(pod, OVER_QUEUE, verdict.message, verdict.hint, detail=detail), DecisionKind.REFUSED)
    return True


def _is_waiting(run: Reconciliation, desired: DesiredPod) -> bool:
    uid = desired.pod.uid
    return not (uid in run.state.pods or uid in run.seen.without_unit or admitted_by_kubelet(desired.source))


def _claims_room(run: Reconciliation, pod: Pod) -> bool:
    rejection = run.rejected.get(pod.namespaced_name)
    return rejection is None or rejection.claims_room or rejection.pod != pod


def _in_queue_order(run: Reconciliation, gate: QueueGate, waiting: Mapping[str, DesiredPod]) -> Iterator[str]:
    """Yield the name of each waiting pod once. The order is computed again after every admission."""
    by_arrival = [waiting[name].pod for name in {**run.rejected, **waiting} if name in waiting]
    untried = {id(desired.pod): name for name, desired in waiting.items()}
    state = None
    while untried and run.state is not state:
        state = run.state
        for pod in gate.order(run.node, state, [pod for pod in by_arrival if pod.uid not in state.pods]):
            if id(pod) in untried:
                yield untried.pop(id(pod))
            if run.state is not state:
                break
    yield from untried.values()

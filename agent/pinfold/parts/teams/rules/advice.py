"""What the node's report, `pinfold explain` and `pinfold queues` say about the waiting pods. Nothing here decides."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.explain.rules.queue_finding import QueueFinding
from pinfold.explain.rules.waiting import WaitingPods, repeat_admission
from pinfold.model.occupancy import PendingPod
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State
from pinfold.model.versions import ResizeRule
from pinfold.parts.teams.rules.handler import QueueHandler
from pinfold.parts.teams.rules.membership import QueueGate, stays_in_queue
from pinfold.parts.teams.rules.reclaim import NO_RECLAIM, preview_waits
from pinfold.parts.teams.rules.trial import QueueInputs, Trial, find_waiting_pods
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.handler_errors import SuspendedHandler
from pinfold.reconcile.handlers import HandlerError
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.preview import LocalWait, WaitPreview
from pinfold.reconcile.queue_gate import (
    OVER_QUEUE,
    ROOM_RESERVED,
    Answer,
    QueueVerdict,
    charged_pod,
    describe_claim,
    grows,
    is_queued,
)
from pinfold.reconcile.steps.reconciliation import Handlers

_QUEUE_RULE = (
    "the pod must fit the limits of its queue and the queue's ancestors, and their quotas unless it is preemptible"
)
_ORDER_RULE = "a pod must leave the first waiting pod of its queue the room that it needs"


@dataclass(frozen=True, slots=True)
class HostQueuePreview:
    """The `QueuePreview` of a running agent. Only `gate` may wait for a separate accountant."""

    gate: QueueGate
    handler: QueueHandler
    waiting: WaitingPods

    @property
    def handlers(self) -> Handlers:
        return [replace(self.handler, queues=QueueInputs(self.gate))]

    def keeps_queue(self, record: PodRecord, desired: DesiredPod) -> bool:
        return stays_in_queue(record, desired, self.gate.label)

    def check_edit(self, state: State, record: PodRecord, desired: DesiredPod) -> QueueFinding:
        held = charged_pod(record, self.waiting.managers.resize_rule) if self.keeps_queue(record, desired) else None
        try:
            return QueueFinding(self.gate.check(state, replace(desired.pod, uid=record.pod.uid), held))
        except Exception as error:  # noqa: BLE001 - a pod in no queue is still explained
            return SuspendedPreview(self.handler, error).check_edit(state, record, desired)

    def check_new_pod(self, state: State, pod: Pod, *, has_room: bool) -> QueueFinding:
        try:
            verdict = self.gate.check(state, pod)
            wait = _preview_wait(self.waiting, self.handler.queues, state, pod)
        except Exception as error:  # noqa: BLE001 - a pod in no queue is still explained
            return SuspendedPreview(self.handler, error).check_new_pod(state, pod, has_room=has_room)
        names = {victim.uid: state.pods[victim.uid].pod.namespaced_name for victim in wait.victims}
        if verdict.answer is Answer.REJECTED:
            rejection = RejectedPod(pod, OVER_QUEUE, verdict.message, verdict.hint)
            return QueueFinding(verdict, wait, names, rejection, _QUEUE_RULE)
        if wait.held_back and has_room:
            return QueueFinding(verdict, wait, names, RejectedPod(pod, ROOM_RESERVED, wait.held_back), _ORDER_RULE)
        return QueueFinding(verdict, wait, names)


class SuspendedPreview:
    """The `QueuePreview` while the queues fail. As in a decision, their pods wait, and the node alone decides on the others."""

    def __init__(self, handler: QueueHandler, error: Exception) -> None:
        self.handlers = (SuspendedHandler(handler, error),)
        self._note = QueueFinding(wait=WaitPreview(obstacle=str(HandlerError(handler.name, error))))

    def keeps_queue(self, record: PodRecord, desired: DesiredPod) -> bool:
        (handler,) = self.handlers
        return record.fingerprint == desired.fingerprint or not (handler.owns(record.pod) or handler.owns(desired.pod))

    def check_edit(self, state: State, record: PodRecord, desired: DesiredPod) -> QueueFinding:
        return self._note

    def check_new_pod(self, state: State, pod: Pod, *, has_room: bool) -> QueueFinding:
        (handler,) = self.handlers
        if not handler.owns(pod):
            return self._note
        return QueueFinding(QueueVerdict(Answer.REJECTED), rejection=handler.build_rejection(pod), rule=_QUEUE_RULE)


def _preview_wait(waiting: WaitingPods, queues: QueueInputs, state: State, pod: Pod) -> WaitPreview:
    """Return what would happen about a manifest pod that is not admitted, beside the other waiting pods."""
    if pod.uid in waiting.seen.without_unit:
        return WaitPreview(obstacle=f"{NO_RECLAIM}: its unit is deleted or masked")
    name = pod.namespaced_name
    pods = {other.namespaced_name: other for other in find_waiting_pods(state, waiting.rejected)} | {name: pod}
    trial = Trial.of(waiting.start_run(), queues)
    return preview_waits(trial, state, list(pods.values()), only=name).get(name, WaitPreview())


def describe_wait(waiting: WaitingPods, queues: QueueInputs, name: str) -> LocalWait | None:
    """Return the reclaim for the waiting pod with this "namespace/name"; None if there is no such pod, or no reclaim."""
    state = waiting.state
    if queues.reclaim is None or (rejection := waiting.advised.get(name)) is None or rejection.pod.uid in state.pods:
        return None
    victims = [eviction.pod for eviction in queues.list_stopping(state) if eviction.reclaimer == name]
    preview = _preview_wait(waiting, queues, state, rejection.pod)
    victims += [state.pods[victim.uid].pod.namespaced_name for victim in preview.victims]
    return LocalWait(victims, "; ".join(filter(None, (rejection.message, rejection.hint))))


def update_messages(waiting: WaitingPods, handler: QueueHandler, label: str) -> Mapping[str, RejectedPod]:
    """Return the rejections, with current amounts in the messages of the pods in queues. The hints are not usable."""
    rejections = dict(waiting.rejected)
    run = waiting.start_run()
    for pod in find_waiting_pods(run.state, waiting.rejected):
        name = pod.namespaced_name
        rejection = rejections[name]
        if rejection.detail.pods is run.state.pods or not is_queued(pod, label):
            continue
        if name in waiting.repeated and waiting.repeated[name][0] == rejection:
            rejections[name] = waiting.repeated[name][1]
        elif rejection.reason == OVER_QUEUE:
            rejections[name] = handler.repeat_check(run.state, rejection)
        elif not rejection.detail.is_from_handler:
            rejections[name] = repeat_admission(run, rejection)
        waiting.repeated[name] = (rejection, rejections[name])
    return rejections


def find_pending_pods(
    state: State,
    rejected: Mapping[str, RejectedPod],
    queue_label: str,
    rule: ResizeRule,
    *,
    asks_accountant: bool = False,
    reclaims: bool = False,
) -> dict[str, PendingPod]:
    """Return the waiting manifest pods of queues.

    asks_accountant: also return the resizes and moves that their queues have not allowed, and mark what awaits an answer.
    reclaims: whether `queues.reclaim` is set.
    """
    pending = {}
    for uid, record in state.pods.items() if asks_accountant else ():
        desired, resize = record.resize.desired, record.resize
        if desired is None or admitted_by_kubelet(record.source) or not is_queued(desired, queue_label):
            continue
        claim = describe_claim(desired, charged_pod(record, rule), queue_label)
        is_undecided = resize.state is ResizeState.PENDING or resize.reason == OVER_QUEUE
        if is_undecided and grows(claim) and record.phase is not PodPhase.TERMINATING:
            pending[uid] = replace(claim, reason=resize.reason, message=resize.message, awaits_queue=True)
    for wait in rejected.values():
        held, asks = state.pods.get(wait.pod.uid), asks_accountant and wait.detail.awaits_queue
        if is_queued(wait.pod, queue_label) and (held is None or asks) and wait.claims_room:
            allowed = None if held is None else charged_pod(held, rule)
            claim = describe_claim(wait.pod, allowed, queue_label, needs_mark=reclaims)
            pending[wait.pod.uid] = replace(claim, reason=wait.reason, message=wait.message, awaits_queue=asks)
    return pending

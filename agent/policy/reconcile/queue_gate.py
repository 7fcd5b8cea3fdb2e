"""What a reconciliation asks the queues about manifest pods, for which no scheduler or webhook does that.

An accountant inside the agent answers at once (`agent.queues.host`). A separate accountant answers the node's report,
whose `pending` pods are the questions; `RemoteAnswers` has its answers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from agent.model.occupancy import PendingPod
from agent.model.pod import Pod
from agent.model.quantity import ZERO
from agent.model.queue import POD_GROUP_ANNOTATION
from agent.model.state import PodRecord, ResizeState, State
from agent.model.versions import ResizeRule
from agent.policy.node_fit import NodeCapacity
from agent.policy.pods.charge import combine_sizes, pod_with_effective_resources
from agent.policy.pods.kai import (
    PREEMPTIBILITY_LABEL,
    PRIORITY_CLASS_LABEL,
    gpu_request,
    labeled_preemptibility,
    pod_preemptibility,
)
from agent.policy.pods.priority_classes import PriorityClasses, with_class_priority
from agent.policy.pods.requests import SizingOptions, pod_requests
from agent.policy.reconcile.deficits import RoomNeeded

OVER_QUEUE = "OverQueue"  # the reason for a pod or resize that its queue rejects
AWAITING_QUEUE = "AwaitingQueue"  # the reason for a pod about which a separate accountant has not answered yet
ROOM_RESERVED = "RoomReserved"  # the reason for a pod that would take the room that is kept for another waiting pod
MAX_GROUP_NAME = 253  # accountants of earlier versions reject a whole report that has a longer name


@dataclass(frozen=True, slots=True)
class QueueVerdict:
    """Whether a pod's queues allow it to be admitted or resized."""

    allowed: bool | None = True  # None until a separate accountant has answered
    queue: str = ""  # "" if the pod is in no queue
    message: str = ""
    hint: str = ""
    is_unchecked: bool = False  # the pod could not be checked, and `allowed` follows `queues.failOpen`
    # Only an accountant inside the agent sets these two, for a pod that is not admitted.
    is_preemptible: bool = field(default=False, compare=False)
    exceeds_quota: bool = field(default=False, compare=False)  # whether or not it also exceeds a limit

    @classmethod
    def unchecked(cls, pod_name: str, queue: str, why: str, *, fail_open: bool) -> QueueVerdict:
        """Return the verdict on a pod that cannot be checked."""
        message = f"pod {pod_name} cannot be checked against its queue: {why}"
        hint = "" if fail_open else "fix the cause, or set queues.failOpen to admit such pods with a warning"
        return cls(fail_open, queue, message, hint, is_unchecked=True)


class Victim(NamedTuple):
    """A pod that the reclaim rules allow to be evicted."""

    uid: str
    queue: str
    rule: str
    message: str
    units: tuple[str, ...] = ()  # see `StopEffect`


class VictimChoice(NamedTuple):
    """The result of a search for victims."""

    victims: Sequence[Victim] = ()  # in an order in which the rules allow them
    obstacle: str = ""  # why there are none


class ReclaimRules(Protocol):
    """The reclaim rules for one state of the node and the queues. Not thread-safe."""

    def find_obstacle(self, reclaimer: Pod, beside: Sequence[Pod] = ()) -> str:
        """Return why a waiting pod may not reclaim at all; "" if it may.

        beside: pods of its queue that count as admitted, although the state does not have them.
        """

    def explain_protection(self, reclaimer: Pod) -> Mapping[str, str]:
        """Return why the rules keep each candidate of another queue from being a victim, by UID."""

    def choose_victims(self, room: RoomNeeded, spared: Collection[str] = ()) -> VictimChoice:
        """Choose the victims for a pod that may reclaim.

        spared: the UIDs of the candidates that are no victims for this pod.
        """


class QueueGate(Protocol):
    """The queues at one moment. All methods are pure: the node's own pods count as they are in `state`."""

    @property
    def label(self) -> str:
        """The pod label that names a pod's queue."""

    @property
    def priority_classes(self) -> PriorityClasses | None:
        """The accountant's classes; None until a separate one has answered."""

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """Decide whether a pod may have these requests in place of what `state` has under its UID.

        held: for a resize, the pod at the size that its queue has already allowed.
        """

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """Yield the waiting pods in the order in which to try them. It holds until one of them is admitted."""


class ReclaimingGate(QueueGate, Protocol):
    """Queues that may evict the node's pods."""

    @property
    def rules(self) -> str:
        """A text that changes whenever a queue or a setting of the reclaim rules does."""

    def explain_not_preemptible(self, pod: Pod) -> str:
        """Return why a manifest pod is never a victim, as in "it is in no queue"; "" if it is preemptible."""

    def prepare_reclaim(
        self, node: NodeCapacity, state: State, waiting: Sequence[Pod], candidates: Collection[str]
    ) -> ReclaimRules:
        """Return the reclaim rules for a state.

        waiting: the pods whose requests count for the fair shares.
        candidates: the UIDs of the pods that the node is able to evict.
        """


def charged_pod(record: PodRecord, rule: ResizeRule) -> Pod:
    """Return the pod at the size that its queue has allowed: a deferred resize counts, and an undecided one does not."""
    if record.resize.state is ResizeState.PENDING:
        return combine_sizes(record.resize.actual, record.pod, rule)
    return pod_with_effective_resources(record, rule)


def describe_claim(pod: Pod, held: Pod | None, label: str, *, needs_mark: bool = False) -> PendingPod:
    """Return what a pod asks of its queue; see `QueueGate.check` and `PendingPod.needs_mark`."""
    requested = pod_requests(pod, SizingOptions())
    return PendingPod(
        namespace=pod.namespace,
        name=pod.name,
        queue=pod.labels.get(label, ""),
        pod_group=pod.annotations.get(POD_GROUP_ANNOTATION, "")[:MAX_GROUP_NAME],
        preemptible=labeled_preemptibility(pod) if needs_mark else pod_preemptibility(pod),
        priority=pod.priority,
        effective={} if held is None else pod_requests(held, SizingOptions()),
        requested=requested,
        gpu_hundredths=gpu_request(pod, requested).hundredths(None),
        needs_mark=needs_mark,
    )


def is_queued(pod: Pod, label: str) -> bool:
    """Return whether a pod names a queue, or a pod group that may have one."""
    return bool(pod.labels.get(label) or pod.annotations.get(POD_GROUP_ANNOTATION))


def resolve_priority(pod: Pod, queues: QueueGate | None) -> Pod:
    """Return a manifest pod of a queue with the priority of its class, and any other pod as it is."""
    if queues is None or queues.priority_classes is None or not is_queued(pod, queues.label):
        return pod
    return with_class_priority(pod, queues.priority_classes)


def is_in_same_queue(one: Pod, other: Pod, label: str) -> bool:
    """Return whether two versions of a pod ask for the same limits and quotas."""

    def describe_membership(pod: Pod) -> tuple[object, ...]:
        group = pod.annotations.get(POD_GROUP_ANNOTATION)
        return group, [pod.labels.get(key) for key in (label, PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL)]

    return describe_membership(one) == describe_membership(other)


def grows(claim: PendingPod) -> bool:
    """Return whether a pod asks for more of any resource than its queue has allowed."""
    return any(amount > claim.effective.get(name, ZERO) for name, amount in claim.requested.items())


def question_of(claim: PendingPod) -> PendingPod:
    """Return the part of a pending pod on which the accountant's answer depends."""
    return replace(claim, effective={}, reason="", message="", awaits_queue=False)


@dataclass(frozen=True, slots=True)
class RemoteAnswers:
    """A `QueueGate` with the answers of a separate accountant, which has charged each pod that it has allowed."""

    label: str
    # by UID, in queue order: the question (`question_of`) and its answer
    answers: Mapping[str, tuple[PendingPod, QueueVerdict]] = field(default_factory=dict)
    priority_classes: PriorityClasses | None = None

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """See `QueueGate.check`."""
        if not is_queued(pod, self.label) or not grows(claim := describe_claim(pod, held, self.label)):
            return QueueVerdict()
        question, verdict = self.answers.get(pod.uid, (None, QueueVerdict()))
        if question == question_of(claim):
            return verdict
        return QueueVerdict(None, claim.queue, "waiting for the accountant to check the pod against its queue")

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """See `QueueGate.order`."""
        ranks = {uid: rank for rank, uid in enumerate(self.answers)}
        return iter(sorted(waiting, key=lambda pod: ranks.get(pod.uid, len(ranks))))

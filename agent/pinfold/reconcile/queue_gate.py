"""The values of host queues that codecs and clients share: what a manifest pod asks of its queue, and the answer."""

from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from pinfold.model.occupancy import PendingPod
from pinfold.model.pod import Pod
from pinfold.model.quantity import ZERO
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.state import PodRecord, ResizeState
from pinfold.model.versions import ResizeRule
from pinfold.policies.pods.charge import combine_sizes, pod_with_effective_resources
from pinfold.policies.pods.kai import gpu_request, labeled_preemptibility, pod_preemptibility
from pinfold.policies.pods.requests import SizingOptions, pod_requests

OVER_QUEUE = "OverQueue"  # the reason for a pod or resize that its queue rejects
AWAITING_QUEUE = "AwaitingQueue"  # the reason for a pod about which a separate accountant has not answered yet
ROOM_RESERVED = "RoomReserved"  # the reason for a pod that would take the room that is kept for another waiting pod
MAX_GROUP_NAME = 253  # the longest name of a Kubernetes object, so no PodGroup has a longer one
FAIL_OPEN_HINT = "fix the cause, or set queues.failOpen to admit such pods with a warning"


class Answer(Enum):
    """A queue's answer to a request."""

    ALLOWED = auto()
    REJECTED = auto()
    PENDING = auto()  # a separate accountant has not answered yet


@dataclass(frozen=True, slots=True)
class QueueVerdict:
    """Whether a pod's queues allow it to be admitted or resized."""

    answer: Answer = Answer.ALLOWED
    queue: str = ""  # "" if the pod is in no queue
    message: str = ""
    hint: str = ""
    is_unchecked: bool = False  # the pod could not be checked, and the answer follows `queues.failOpen`
    # Only an accountant inside the agent sets these two, for a pod that is not admitted.
    is_preemptible: bool = field(default=False, compare=False)
    exceeds_quota: bool = field(default=False, compare=False)  # whether or not it also exceeds a limit

    @classmethod
    def unchecked(cls, pod_name: str, queue: str, why: str, *, fail_open: bool) -> QueueVerdict:
        """Return the verdict on a pod that cannot be checked."""
        message = f"pod {pod_name} cannot be checked against its queue: {why}"
        if fail_open:
            return cls(Answer.ALLOWED, queue, message, is_unchecked=True)
        return cls(Answer.REJECTED, queue, message, FAIL_OPEN_HINT, is_unchecked=True)

    @property
    def allowed(self) -> bool:
        return self.answer is Answer.ALLOWED


class Victim(NamedTuple):
    """A pod that the reclaim rules allow to be evicted."""

    uid: str
    queue: str
    rule: str
    message: str
    units: tuple[str, ...] = ()  # see `StopEffect`


def charged_pod(record: PodRecord, rule: ResizeRule) -> Pod:
    """Return the pod at the size that its queue has allowed: a deferred resize counts, and an undecided one does not."""
    if record.resize.state is ResizeState.PENDING:
        return combine_sizes(record.resize.actual, record.pod, rule)
    return pod_with_effective_resources(record, rule)


def describe_claim(pod: Pod, held: Pod | None, label: str, *, needs_mark: bool = False) -> PendingPod:
    """Return what a pod asks of its queue; `held` is the pod at the size that the queue has already allowed."""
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


def grows(claim: PendingPod) -> bool:
    """Return whether a pod asks for more of any resource than its queue has allowed."""
    return any(amount > claim.effective.get(name, ZERO) for name, amount in claim.requested.items())


def question_of(claim: PendingPod) -> PendingPod:
    """Return the part of a pending pod on which the accountant's answer depends."""
    return replace(claim, effective={}, reason="", message="", awaits_queue=False)

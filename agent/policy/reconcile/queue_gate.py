"""What a reconciliation asks the queues about manifest pods, for which no scheduler or webhook does that.

An accountant inside the agent answers at once (`agent.queues.host`). A separate accountant answers the node's report,
whose `pending` pods are the questions; `RemoteAnswers` has its answers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from agent.model.cpuset import NodeMask
from agent.model.occupancy import PendingPod
from agent.model.pod import Pod
from agent.model.quantity import ZERO
from agent.model.queue import POD_GROUP_ANNOTATION
from agent.model.state import PodRecord, ResizeState, State
from agent.model.versions import ResizeRule
from agent.policy.node_fit import NodeCapacity
from agent.policy.pods.charge import combine_sizes, pod_with_effective_resources
from agent.policy.pods.kai import gpu_request, pod_preemptibility
from agent.policy.pods.requests import SizingOptions, pod_requests

OVER_QUEUE = "OverQueue"  # the reason for a pod or resize that its queue rejects
AWAITING_QUEUE = "AwaitingQueue"  # the reason for a pod about which a separate accountant has not answered yet
ROOM_RESERVED = "RoomReserved"  # the reason for a pod that would take the room for which other pods are evicted
MAX_GROUP_NAME = 253  # accountants of earlier versions reject a whole report that has a longer name


@dataclass(frozen=True, slots=True)
class QueueVerdict:
    """Whether a pod's queues allow it to be admitted or resized."""

    allowed: bool | None = True  # None until a separate accountant has answered
    queue: str = ""  # "" if the pod is in no queue
    message: str = ""
    hint: str = ""
    is_unchecked: bool = False  # the pod could not be checked, and `allowed` follows `queues.failOpen`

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


class QueueGate(Protocol):
    """The queues at one moment. All methods are pure: the node's own pods count as they are in `state`."""

    @property
    def label(self) -> str:
        """The pod label that names a pod's queue."""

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

    def find_reclaimers(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """Yield the waiting pods that may reclaim at all, in queue order."""

    def find_victims(
        self,
        node: NodeCapacity,
        state: State,
        waiting: Sequence[Pod],
        reclaimer: Pod,
        candidates: Mapping[str, NodeMask],
        fits_without: Callable[[Collection[str]], bool],
    ) -> Sequence[Victim]:
        """Return the candidates to evict for one of the waiting pods; nothing if no allowed choice lets it fit.

        candidates: by UID, the NUMA nodes on which each pod has exclusive CPUs or pinned memory.
        """


def charged_pod(record: PodRecord, rule: ResizeRule) -> Pod:
    """Return the pod at the size that its queue has allowed: a deferred resize counts, and an undecided one does not."""
    if record.resize.state is ResizeState.PENDING:
        return combine_sizes(record.resize.actual, record.pod, rule)
    return pod_with_effective_resources(record, rule)


def describe_claim(pod: Pod, held: Pod | None, label: str) -> PendingPod:
    """Return what a pod asks of its queue; see `QueueGate.check`."""
    requested = pod_requests(pod, SizingOptions())
    return PendingPod(
        namespace=pod.namespace,
        name=pod.name,
        queue=pod.labels.get(label, ""),
        pod_group=pod.annotations.get(POD_GROUP_ANNOTATION, "")[:MAX_GROUP_NAME],
        preemptible=pod_preemptibility(pod),
        priority=pod.priority,
        effective={} if held is None else pod_requests(held, SizingOptions()),
        requested=requested,
        gpu_hundredths=gpu_request(pod, requested).hundredths(None),
    )


def is_queued(pod: Pod, label: str) -> bool:
    """Return whether a pod names a queue, or a pod group that may have one."""
    return bool(pod.labels.get(label) or pod.annotations.get(POD_GROUP_ANNOTATION))


def is_in_same_queue(one: Pod, other: Pod, label: str) -> bool:
    """Return whether two versions of a pod count against the same limits and quotas."""
    return (one.labels.get(label), pod_preemptibility(one)) == (other.labels.get(label), pod_preemptibility(other))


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

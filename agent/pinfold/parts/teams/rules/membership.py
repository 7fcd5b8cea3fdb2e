"""Which queue and priority a manifest pod asks for, and the gate that answers it.

An accountant inside the agent answers at once. A separate one answers the node's report, whose `pending` pods are the questions.

With `queues.reclaim`, the label `kai.scheduler/preemptibility` decides whether a manifest pod is preemptible:
* With `preemptible`, it is, unless its PodGroup is `non-preemptible`, or says nothing and has a priority of 100 or more.
* Without the label, it is preemptible only if its PodGroup is `preemptible`.
* With any other value, it is not.

Without `queues.reclaim`, and for Kubernetes pods, KAI-Scheduler's defaults apply: a priority of 100 or more makes a pod
non-preemptible unless the label says otherwise. The priority is that of the pod's class: a PriorityClass of the accountant, one
of KAI-Scheduler's, or the global default. `spec.priority` alone only orders pods.

An admitted pod that changes its queue, PodGroup, preemptibility or priority class is checked like a new one. It keeps its CPUs,
and does not wait behind other pods. With a separate accountant, an edit that recreates a pod is checked only after the old pod
has ended, and running pods are checked again at least once per heartbeat.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from pinfold.model.occupancy import PendingPod
from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.state import PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL
from pinfold.policies.pods.priority_classes import PriorityClasses, with_class_priority
from pinfold.reconcile.queue_gate import Answer, QueueVerdict, describe_claim, grows, is_queued, question_of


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


@dataclass(frozen=True, slots=True)
class RemoteAnswers:
    """A `QueueGate` with the answers of a separate accountant, which has charged each pod that it has allowed."""

    label: str
    # by UID, in queue order: the question (`question_of`) and its answer
    answers: Mapping[str, tuple[PendingPod, QueueVerdict]] = frozendict()
    priority_classes: PriorityClasses | None = None

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """See `QueueGate.check`."""
        if not is_queued(pod, self.label) or not grows(claim := describe_claim(pod, held, self.label)):
            return QueueVerdict()
        question, verdict = self.answers.get(pod.uid, (None, QueueVerdict()))
        if question == question_of(claim):
            return verdict
        return QueueVerdict(
            Answer.PENDING, claim.queue, "waiting for the accountant to check the pod against its queue"
        )

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """See `QueueGate.order`."""
        ranks = {uid: rank for rank, uid in enumerate(self.answers)}
        return iter(sorted(waiting, key=lambda pod: ranks.get(pod.uid, len(ranks))))


def resolve_priority(pod: Pod, queues: QueueGate) -> Pod:
    """Return a manifest pod of a queue with the priority of its class, and any other pod as it is."""
    if queues.priority_classes is None or not is_queued(pod, queues.label):
        return pod
    return with_class_priority(pod, queues.priority_classes)


def with_priority(desired: DesiredPod, record: PodRecord | None, queues: QueueGate) -> DesiredPod:
    """Resolve a manifest's priority class. While that class is unknown, the running pod keeps its priority, and so its quota."""
    pod = resolve_priority(desired.pod, queues)
    if record is not None and _has_lost_class(record, desired, queues.priority_classes):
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


def is_in_same_queue(one: Pod, other: Pod, label: str) -> bool:
    """Return whether two versions of a pod ask for the same limits and quotas."""

    def describe_membership(pod: Pod) -> tuple[object, ...]:
        group = pod.annotations.get(POD_GROUP_ANNOTATION)
        return group, [pod.labels.get(key) for key in (label, PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL)]

    return describe_membership(one) == describe_membership(other)


def stays_in_queue(record: PodRecord, wanted: DesiredPod, label: str) -> bool:
    """Return whether a manifest, with its priority resolved, asks for the limits and quotas of the admitted pod.

    Another priority counts only after an edit: a running pod stays when its class appears or changes.
    """
    before, after = record.pod, wanted.pod
    has_same_priority = (before.priority_class_name, before.priority) == (after.priority_class_name, after.priority)
    return is_in_same_queue(before, after, label) and (has_same_priority or record.fingerprint == wanted.fingerprint)

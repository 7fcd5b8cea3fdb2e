"""What the queues say about the manifest pods after a reconciliation: which rejections stand, and which pods are problems.

Running pods are checked again as if they were new, so the result does not depend on how they were admitted, or on a
restart of the agent.

A queue that is duplicated, or has no `resources` or a negative bound, cannot lift a rejection.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.queue import Preemptibility
from pinfold.model.state import PodPhase, State
from pinfold.model.text.plurals import join_names
from pinfold.model.versions import ResizeRule
from pinfold.parts.teams.rules.membership import QueueGate, resolve_priority, stays_in_queue
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import INVALID_POD
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.policies.pods.priority_classes import PriorityClasses, describe_ignored_priority
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.observation import HANDLER_FAILED, RejectedPod
from pinfold.reconcile.queue_gate import (
    FAIL_OPEN_HINT,
    ROOM_RESERVED,
    Answer,
    QueueVerdict,
    charged_pod,
    describe_claim,
    grows,
    is_queued,
)
from pinfold.reconcile.wanted_pods import goes_on

_MAX_NAMED = 5  # pods that one message names; `Problem.pods` has all
_STANDS = "its queue has rejected it before, and that stands until a valid queue allows it"


@dataclass(frozen=True, slots=True)
class StandingRejections:
    """A `QueueGate` that does not let `queues.failOpen` admit a pod or resize that its queue has rejected before."""

    gate: QueueGate
    rejected: frozenset[str]  # by "namespace/name"
    is_record_lost: bool = False  # any pod may have been rejected

    @property
    def label(self) -> str:
        """See `QueueGate.label`."""
        return self.gate.label

    @property
    def priority_classes(self) -> PriorityClasses | None:
        """See `QueueGate.priority_classes`."""
        return self.gate.priority_classes

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """See `QueueGate.check`."""
        verdict = self.gate.check(state, pod, held)
        if not verdict.is_unchecked or not (self.is_record_lost or pod.namespaced_name in self.rejected):
            return verdict
        return replace(verdict, answer=Answer.REJECTED, message=f"{verdict.message}; {_STANDS}", hint=_advise(verdict))

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """See `QueueGate.order`."""
        return self.gate.order(node, state, waiting)


def check_waiting_pods(
    gate: QueueGate,
    state: State,
    manifests: Iterable[DesiredPod],
    rejected: Mapping[str, RejectedPod],
    rule: ResizeRule,
) -> dict[str, QueueVerdict]:
    """Return the verdict on each manifest that asks its queue for more than it has, by "namespace/name"."""
    records = {record.pod.namespaced_name: record for record in state.pods.values()}
    verdicts = {}
    for manifest in manifests:
        name = manifest.pod.namespaced_name
        record, rejection = records.get(name), rejected.get(name)
        pod = resolve_priority(manifest.pod, gate) if rejection is None else rejection.pod
        if not is_queued(pod, gate.label):
            continue
        if rejection is not None and rejection.reason in (INVALID_POD, HANDLER_FAILED):
            verdicts[name] = QueueVerdict(Answer.PENDING)
        elif record is None and rejection is not None and rejection.reason == ROOM_RESERVED:
            # Each held pod fits its queue, but all together may not. A rejection that already stands needs no check.
            stands = isinstance(gate, StandingRejections) and name in gate.rejected
            verdicts[name] = replace(QueueVerdict() if stands else gate.check(state, pod), answer=Answer.REJECTED)
        elif record is None:
            verdicts[name] = gate.check(state, pod)
        elif not (goes_on(record, manifest) and stays_in_queue(record, replace(manifest, pod=pod), gate.label)):
            verdicts[name] = gate.check(state, replace(pod, uid=record.pod.uid))
        elif rejection is not None or record.resize.desired is not None:
            held = charged_pod(record, rule)
            if grows(describe_claim(pod, held, gate.label)):
                verdicts[name] = gate.check(state, replace(pod, uid=record.pod.uid), held)
    return verdicts


def update_rejections(
    before: frozenset[str], verdicts: Mapping[str, QueueVerdict], *, is_complete: bool
) -> frozenset[str]:
    """Return the pods whose rejection stands. Only a verdict of a valid queue adds or removes a waiting pod.

    verdicts: the result of `check_waiting_pods`.
    is_complete: whether all manifests could be read, so that a pod without a verdict no longer waits.
    """
    standing = set(before & verdicts.keys() if is_complete else before)
    for name, verdict in verdicts.items():
        if verdict.answer is Answer.PENDING or verdict.is_unchecked:
            continue
        if verdict.allowed:
            standing.discard(name)
        else:
            standing.add(name)
    return frozenset(standing)


def group_running_pods(state: State, label: str, rule: ResizeRule) -> list[list[Pod]]:
    """Return the admitted manifest pods of queues at their charged size, in groups that count against the same bounds.

    A check of a group's last pod, which is its newest, holds for the whole group.
    """
    groups: dict[object, list[Pod]] = {}
    for record in state.pods.values():
        has_ended = record.phase in (PodPhase.TERMINATING, PodPhase.TERMINAL)
        if has_ended or admitted_by_kubelet(record.source) or not is_queued(record.pod, label):
            continue
        pod = charged_pod(record, rule)
        claim = describe_claim(pod, None, label)
        pod_group = (claim.namespace, claim.pod_group) if claim.pod_group else None
        resources = frozenset(name for name, amount in claim.requested.items() if amount)
        preemptibility = (claim.preemptible, pod.labels.get(PREEMPTIBILITY_LABEL))
        key = (claim.queue, pod_group, preemptibility, resources, bool(claim.gpu_hundredths))
        groups.setdefault(key, []).append(pod)
    return list(groups.values())


def describe_running_pods(pods: Sequence[Pod], verdict: QueueVerdict, source: str) -> Iterator[Problem]:
    """Yield the problem of a group of running pods, if it has one. `verdict` is that on its last pod as a new pod.

    source: where the queues are defined.
    """
    names = [pod.namespaced_name for pod in pods]
    advice = _advise(verdict)
    if verdict.is_unchecked:
        message = f"running unchecked: {verdict.message} ({advice}; the queues are those of {source})"
    elif verdict.answer is Answer.REJECTED:
        advice = "no pod is evicted for this: delete pods of the queue, or raise its limit or quota"
        message = f"running beyond a queue's limit or quota: {verdict.message.removeprefix('admission rejected: ')} ({advice})"
    elif verdict.hint:
        message = f"pod {names[-1]}: {verdict.hint}"
    else:
        return
    if others := names[:-1]:
        message += f"; this also concerns {join_names(others, _MAX_NAMED)}"
    yield Problem(message, ProblemKind.QUEUES, names, remedy=advice)


def describe_waiting_pods(verdicts: Mapping[str, QueueVerdict], source: str) -> Iterator[Problem]:
    """Yield a problem for each waiting pod that cannot be checked. `source` is where the queues are defined."""
    for name, verdict in verdicts.items():
        if verdict.is_unchecked:
            message = f"waiting unchecked: {verdict.message} ({_advise(verdict)}; the queues are those of {source})"
            yield Problem(message, ProblemKind.QUEUES, [name], remedy=_advise(verdict))


def _advise(verdict: QueueVerdict) -> str:
    """Return the hint of an unchecked verdict, for a pod that `queues.failOpen` would not help."""
    return "fix the cause" if verdict.hint in ("", FAIL_OPEN_HINT) else verdict.hint


def find_unknown_preemptibility(pods: Iterable[Pod]) -> Iterator[Problem]:
    """Yield a problem for each manifest pod whose preemptibility label has a value without an effect."""
    valid = (Preemptibility.PREEMPTIBLE, Preemptibility.NON_PREEMPTIBLE)
    for pod in pods:
        value = pod.labels.get(PREEMPTIBILITY_LABEL)
        if value is not None and value not in valid:
            text = f"the label {PREEMPTIBILITY_LABEL}: {value[:63]!r} is ignored"
            yield advise(
                f"pod {pod.namespaced_name}: {text}",
                f"write {' or '.join(valid)}",
                ProblemKind.QUEUES,
                [pod.namespaced_name],
            )


def find_ignored_priorities(pods: Iterable[Pod], gate: QueueGate, *, reclaims: bool) -> Iterator[Problem]:
    """Yield a problem for each manifest pod of a queue whose priority or class has no effect."""
    if gate.priority_classes is None:
        return
    for pod in pods:
        if is_queued(pod, gate.label) and (
            why := describe_ignored_priority(pod, gate.priority_classes, reclaims=reclaims)
        ):
            text, remedy = why
            yield Problem(
                f"pod {pod.namespaced_name}: {text}", ProblemKind.QUEUES, [pod.namespaced_name], remedy=remedy
            )

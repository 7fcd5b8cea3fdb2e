"""A separate accountant's answer to the pods that wait for their queue in a node's report.

A pod that is allowed is charged at once, as a part of that report, before the node hears of it. Two nodes therefore cannot
spend the same headroom. The charge needs no timeout: the node's next report has the pod as admitted, or asks again, or omits it.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from operator import ge

from pinfold.model.occupancy import PendingPod
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.mistakes import advise_on_unknown_queue, describe_wrong_queue
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportedPod, charge_of_reported
from pinfold.parts.queues.accounting.resize_check import CheckBasis, check_claim
from pinfold.parts.queues.rules.capacity import UNSET_LIMIT
from pinfold.parts.queues.rules.charge import NO_AMOUNTS, QueueAmounts, Totals
from pinfold.parts.queues.rules.fair_share import with_fair_shares
from pinfold.parts.queues.rules.order import jobs_in_order
from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.rules.resize_admission import BoundKind, ResizeAnswer, ResizeReason
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.reconcile.queue_gate import Answer, QueueVerdict

_NOT_CHARGED = "the accountant watches an API server, and charges only the pods that it has"


def answer_claims(
    accountant: Accountant, report: NodeReport, total: ResourceQuantities | None, now: float
) -> tuple[NodeReport, Mapping[str, QueueVerdict]]:
    """Decide on a full report's claims, without changing the accountant.

    total: the configured cluster capacity, if any.

    Returns the report to apply, in which only the allowed pods have their new size, and the verdicts by UID in queue order.
    """
    stored, directory = accountant.report_of(report.node), accountant.directory
    observed = frozenset(accountant.observed.of_node(report.node))
    pods = dict(report.pods)
    for uid, claim in report.claims.items():
        # The node may already have acted on an earlier answer, so that answer stands.
        before = stored.pods.get(uid) if stored is not None else None
        is_granted = (
            before is not None
            and _is_same_queue(before, claim)
            and all(map(ge, before.allocated, claim.requested, strict=True))
        )
        pods[uid] = _granted(pods[uid], claim) if is_granted else pods[uid]._replace(allocated=claim.allocated)
    totals = totals_without(accountant, report.node, observed)
    for uid in pods.keys() - observed:
        totals.add(charge_of_reported(pods[uid], directory))
    basis, options = CheckBasis.of(accountant, now), accountant.queue_options()
    total = total or summed(accountant.allocatable().values())
    jobs = [
        (uid, charge_of_reported(each, directory).queue, each.requested.quantities())
        for uid, each in report.claims.items()
    ]
    verdicts = {}
    for uid in jobs_in_order(jobs, with_fair_shares(totals.tree, totals.shares(), total, options), total, options):
        claim, pod = report.claims[uid], pods[uid]
        held = pod.allocated if _is_same_queue(pod, claim) else NO_AMOUNTS
        totals.remove(charge_of_reported(pod, directory))
        answer, why = check_claim(basis.with_totals(totals), claim._replace(allocated=held), is_new=held == NO_AMOUNTS)
        if accountant.pods_followed and answer.allowed and answer.steps:
            why = _NOT_CHARGED
        verdicts[uid] = verdict = to_verdict(basis, claim, answer, why)
        # The node keeps an earlier rejection if the pod cannot be checked. A charge would count as a checked answer later.
        stays_rejected = verdict.is_unchecked and uid in report.rejected
        pods[uid] = _granted(pod, claim) if verdict.allowed and not stays_rejected else pod
        totals.add(charge_of_reported(pods[uid], directory))
    return replace(report, pods=pods, claims={}, rejected=frozenset()), verdicts


def _is_same_queue(one: ReportedPod, other: ReportedPod) -> bool:
    return (one.queue, one.pod_group, one.preemptible) == (other.queue, other.pod_group, other.preemptible)


def _granted(pod: ReportedPod, claim: ReportedPod) -> ReportedPod:
    return claim._replace(
        allocated=QueueAmounts(*map(max, claim.allocated, claim.requested, strict=True)), resize=pod.resize
    )


def to_verdict(
    basis: CheckBasis, pod: PendingPod | ReportedPod, answer: ResizeAnswer, why_unchecked: str
) -> QueueVerdict:
    """Convert the result of `check_claim`. A pod that could not be checked, or lacks its PodGroup, follows `queues.failOpen`.

    A queue that may have lost a bound applies as it is written, but its verdict is marked as unchecked, so that it ends no
    earlier rejection. The hint of an allowed pod says why it should be in another queue.
    """
    name, tree = f"{pod.namespace}/{pod.name}", basis.totals.tree
    queue = answer.group.queue if answer.group is not None else ""
    if why_unchecked:
        verdict = QueueVerdict.unchecked(name, queue, why_unchecked, fail_open=basis.options.fail_open)
        if why_unchecked != answer.message or not queue:
            return verdict
        return replace(verdict, hint=advise_on_unknown_queue(queue, tree))
    doubt = _describe_doubt(basis, pod, answer, queue)
    if answer.allowed and doubt:
        if queue:
            return QueueVerdict.unchecked(name, queue, doubt, fail_open=True)
        verdict = QueueVerdict.unchecked(name, queue, doubt, fail_open=basis.options.fail_open)
        return replace(
            verdict, hint="create the group in the pod's namespace, or correct the annotation pod-group-name"
        )
    if answer.allowed:
        return QueueVerdict(
            Answer.ALLOWED, queue, answer.message, describe_wrong_queue(queue, tree) if queue in tree.queues else ""
        )
    message = f"{answer.message}; also, {doubt}" if doubt else answer.message
    return QueueVerdict(Answer.REJECTED, queue, message, _advise_on_rejection(basis, answer), is_unchecked=bool(doubt))


def _describe_doubt(basis: CheckBasis, pod: PendingPod | ReportedPod, answer: ResizeAnswer, queue: str) -> str:
    """Return why the check may have missed a bound; "" if there is no such reason."""
    if answer.reason in (ResizeReason.NO_GROWTH, ResizeReason.VALIDATION_OFF):
        return ""
    if pod.pod_group and not queue:
        return f"PodGroup {pod.pod_group} does not exist, or has no spec.queue"
    doubts = (basis.unknown.doubtful.get(ancestor.name) for ancestor in basis.totals.tree.path(queue))
    return next(filter(None, doubts), "")


def _advise_on_rejection(basis: CheckBasis, answer: ResizeAnswer) -> str:
    if (rejection := answer.rejection) is None:
        return ""
    hint = f"request less, wait for other pods of queue {rejection.queue} to end, or raise its {rejection.bound_kind}"
    if rejection.bound_kind is BoundKind.QUOTA:
        hint += "; a preemptible pod may exceed the quota"
    elif rejection.resource in basis.directory.queues[rejection.queue].unset_limits:
        hint = UNSET_LIMIT
    return hint


def totals_without(accountant: Accountant, node: str, kept: Collection[str]) -> Totals:
    """Return a copy of the queues' totals without the pods that a node has reported, except those with a UID in `kept`."""
    totals = accountant.accounting.totals.copy()
    for uid, charge in accountant.accounting.charges_of_node(node):
        if uid not in kept:
            totals.remove(charge)
    return totals


def capacity_without(accountant: Accountant, node: str) -> ResourceQuantities:
    """Return the allocatable resources of all other nodes."""
    return summed(amounts for name, amounts in sorted(accountant.allocatable().items()) if name != node)

"""Explanations of why a job does not start, or why it is scheduled after another job.

Each explanation names the deciding condition and its values.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import islice, pairwise

from pinfold.parts.queues.rules.capacity import explained
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.order import Contender, Order, compare, in_order
from pinfold.parts.queues.rules.quantities import format_amount, summed
from pinfold.parts.queues.rules.reclaim import level_queues
from pinfold.parts.queues.rules.tree import QueueTree
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reclaim_search import ReclaimProposal, Trial, VictimPiece, may_stop
from pinfold.parts.queues.simulator.room import JobPod, Room
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.simulator.victims import Finding
from pinfold.parts.queues.values import RESOURCES, QueueShares, ResourceName, ResourceQuantities

SHORTENED = (
    "the search for victims was shortened because the cluster is large, so KAI-Scheduler may choose different victims"
)


@dataclass(frozen=True, slots=True)
class Precedence:
    """Two sibling queues, of which `first` is scheduled before `second`."""

    parent: str  # "" for top-level queues
    first: str
    second: str
    order: Order  # the deciding criterion, with its value for each queue


def queue_order(
    tree: QueueTree, jobs: Iterable[Job], shares: QueueShares, total: ResourceQuantities, options: QueueOptions
) -> list[Precedence]:
    """Return the scheduling order of the queues with pending jobs, with the deciding criterion for each adjacent pair."""
    ranked: dict[str, Work] = {}
    for work in map(Work, jobs):
        queue = work.job.queue
        if (
            work.next_pods()
            and not hindrance(work.job, tree)
            and (queue not in ranked or work.rank() < ranked[queue].rank())
        ):
            ranked[queue] = work
    asked = {queue: summed(pod.amounts for pod in work.next_pods()) for queue, work in ranked.items()}
    found: list[list[Precedence]] = []
    for parent in reversed(["", *tree.queues]):  # children before parents
        contenders = [Contender(shares[name], asked[name]) for name in tree.children.get(parent, ()) if name in asked]
        if contenders:
            ordered = in_order(contenders, total, options)
            asked[parent] = ordered[0].job
            found.append(
                [
                    Precedence(parent, a.share.queue.name, b.share.queue.name, compare(a, b, total, options))
                    for a, b in pairwise(ordered)
                ]
            )
    return [*level for level in reversed(found)]


def why_first(first: Job, job: Job, shares: QueueShares, total: ResourceQuantities, options: QueueOptions) -> str:
    """Describe the criterion by which the job `first` is scheduled before `job`."""
    if first.queue == job.queue:
        if first.priority != job.priority:
            return f"{first.name} has priority {first.priority}, and {job.name} has {job.priority}"
        return f"{first.name} has the same priority, but is ordered first by its size relative to minMember, its age or its name"
    level = level_queues(shares, job.queue, first.queue)
    if level is None:
        return ""
    ours, theirs = level.reclaimer_side, level.victim_side
    left, right = (
        Contender(side, summed(pod.amounts for pod in Work(each).next_pods()))
        for side, each in ((theirs, first), (ours, job))
    )
    order = compare(left, right, total, options)
    return f"queue {theirs.queue.name} is scheduled before {ours.queue.name} by {order.rule} ({order.left:g}, {order.right:g})"


def is_bounded(proposal: ReclaimProposal) -> bool:
    """Return whether a limit or a quota blocks the job no matter which pods are evicted."""
    return proposal.capacity is not None and not proposal.capacity.schedulable


def hindrance(job: Job, tree: QueueTree) -> str:
    """Return why the scheduler ignores a job, or "" if it does not."""
    if job.hindrance:
        return job.hindrance
    if job.queue not in tree.queues:
        if not job.queue:
            return "the job has no queue"
        similar = get_close_matches(job.queue, tree.queues, 1)
        return f"queue {job.queue} does not exist, or was rejected" + (
            f"; did you mean {similar[0]}?" if similar else ""
        )
    if not tree.is_leaf(job.queue):
        below = tree.children[job.queue][0]
        return f"queue {job.queue} has child queues, such as {below}; jobs can run only in leaf queues"
    return ""


def no_room(pods: Sequence[JobPod], room: Room) -> str:
    """Describe why the pods do not fit on the nodes."""
    placed, rest = room.first_without_place(pods)
    pod = pods[placed]
    before = (
        f"the nodes can fit {placed} of the {len(pods)} pods that must start together; for the next pod, "
        if placed
        else ""
    )
    if "" in room.free:
        return f"the cluster lacks at least {amounts_text(rest.shortage(pods))}"
    nodes = list(islice(rest.free, _MAX_NODES_COUNTED))
    barred = Counter(filter(None, (rest.why_not(pod, node) for node in nodes)))
    others = len(nodes) - barred.total()
    if barred and not others:
        return before + _describe_ineligible_nodes(barred, len(nodes))
    lacking, also = (
        amounts_text(rest.shortage(pods[placed:])),
        f"; {_describe_ineligible_nodes(barred, len(nodes))}" if barred else "",
    )
    if lacking:
        return f"{before}{'every node' if not barred else 'every eligible node'} lacks at least {lacking}{also}"
    if rest.has_only_parts(pod):
        wanted = (
            f"{format_amount(ResourceName.GPU, pod.amounts.gpu / pod.shares)} on one device"
            if pod.shares
            else "a whole GPU"
        )
        return f"{before}the free GPU capacity is fragmented across shared GPUs, and the pod needs {wanted}{also}"
    return f"no topology domain can fit all of the job's pods{also}"


_MAX_NODES_COUNTED = 500  # the maximum number of nodes whose rejection reasons are counted


def _describe_ineligible_nodes(node_counts_by_reason: Counter[str], total_nodes: int) -> str:
    """Describe why nodes are ineligible, most frequent reason first."""
    parts = []
    for why, count in node_counts_by_reason.most_common(3):
        which = (
            "no node is eligible"
            if count == total_nodes
            else f"{count} of {total_nodes} nodes {'is' if count == 1 else 'are'} ineligible"
        )
        parts.append(f"{which}: {why}")
    return "; ".join(parts)


def why_no_reclaim(proposal: ReclaimProposal) -> str:
    """Describe why a job cannot reclaim resources, including the values that were compared."""
    if not proposal.decision.gate.allowed:
        return f"the job is not eligible to reclaim: {_describe_failure(proposal.decision.gate.steps[-1])}"
    if proposal.nodes is not None:
        return _describe_failure(proposal.decision.steps[-1])
    if proposal.capacity is not None and not proposal.capacity.schedulable:
        return explained(proposal.capacity)
    if proposal.refusals:
        return "; ".join(map(_describe_failure, list(proposal.refusals.values())[:3]))
    rejected = [each.steps[-1] for each in proposal.candidates.values() if not each.allowed and each.steps]
    if rejected:
        return "; ".join(map(_describe_failure, rejected[:3]))
    if not proposal.candidates:
        return "no other queue has preemptible pods"
    return f"even after reclaiming from other queues, the job would still lack {amounts_text(proposal.lacking)}"


def why_no_preemption(
    work: Work, lower: Turns, shares: QueueShares, room: Room, options: QueueOptions, now: float
) -> str:
    """Return why preemption within the job's queue cannot start the job, or "" if it can."""
    trial, queue, protected = Trial(work, shares, room, options), work.job.queue, ""
    while (victim := lower.next()) is not None:
        whole = may_stop(victim.job, queue, shares, now, options)
        protected = protected if whole else f"{victim.job.name} has not run for its minimum runtime yet"
        if pods := victim.next_piece(whole=whole):
            trial.take(VictimPiece.of(victim.job, pods))
        lower.done(victim.without(pods) if pods else None)
    if not trial.taken:
        return protected or f"queue {queue} has no running preemptible pods of lower priority"
    if not (capacity := trial.capacity()).schedulable:
        return f"even after preempting the lower-priority pods, {capacity.message}"
    return "" if trial.nodes() is not None else protected or "the lower-priority pods do not free enough resources"


def why_no_scenario(found: Finding, precedent: str) -> str:
    """Explain why the scheduler's victim search fails for a job even though evictions could free enough resources.

    precedent: the name of a similar job for which the search already failed.
    """
    if precedent:
        return f"the scheduler skips this job: it found no victims for {precedent}, and this job is at least as large"
    if found.refusal is not None:
        return f"after evicting the victims that the scheduler picks, {_describe_failure(found.refusal)}"
    if found.ahead:
        return f"evicting {found.ahead} would free enough resources, but that job would be rescheduled first and reuse them"
    return "no set of victims that the scheduler tries frees enough resources"


_FAILURE_TEXTS = frozendict(
    {
        QueueRule.GUARANTEE_QUOTA: "is within its deserved quota",
        QueueRule.MAINTAIN_FAIR_SHARE: "is within its fair share",
        QueueRule.QUOTA_CANDIDATE: "is below its quota",
        QueueRule.IN_QUOTA_PRIORITY: "does not have a higher priority than the victim's queue",
        QueueRule.CAN_RECLAIM_FAIR_SHARE: "would be above its fair share",
        QueueRule.CAN_RECLAIM_QUOTA: "would have non-preemptible pods above its quota",
        QueueRule.NON_PREEMPTIBLE_QUOTA: "would have non-preemptible pods above its quota",
        QueueRule.UNDER_QUOTA: "would be above its quota",
        QueueRule.SATURATION: "would use more, relative to its fair share, than a victim's queue",
        QueueRule.NO_TAKE_BACK: "could immediately reverse the reclaim",
    }
)


def _describe_failure(step: QueueStep) -> str:
    """Describe a failed rule in one sentence."""
    numbers = step.format_details()
    of = f" for {step.resource}" if step.resource is not None else ""
    return f"queue {step.queue} {_FAILURE_TEXTS.get(step.rule, str(step.rule))}{of}" + (
        f" ({', '.join(numbers)})" if numbers else ""
    )


def amounts_text(amounts: ResourceQuantities) -> str:
    """Format the nonzero amounts as a comma-separated list."""
    given = [(name, amount) for name, amount in zip(RESOURCES, amounts, strict=True) if amount]
    return ", ".join(f"{name} {format_amount(name, amount)}" for name, amount in given)

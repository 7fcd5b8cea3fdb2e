"""Why a job does not start, and who comes before it, in words: the first condition or bound that decides, with its numbers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import islice, pairwise

from agent.model.queue import RESOURCES, QueueShares, ResourceName, ResourceQuantities
from agent.queues.rules.capacity import explained
from agent.queues.rules.derivation import QueueRule, QueueStep
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.order import Contender, Order, compare, in_order
from agent.queues.rules.quantities import format_amount, summed
from agent.queues.rules.reclaim import level_queues
from agent.queues.rules.tree import QueueTree
from agent.queues.scheduler.jobs import Job
from agent.queues.scheduler.reclaim_search import ReclaimProposal, Trial, VictimPiece, may_stop
from agent.queues.scheduler.room import JobPod, Room
from agent.queues.scheduler.turns import Turns, Work
from agent.queues.scheduler.victims import Finding

SHORTENED = "the search for victims was shortened in this large cluster, so the scheduler may find others"


@dataclass(frozen=True, slots=True)
class Precedence:
    """Two queues below one parent, of which the first is served before the second."""

    parent: str  # "" is the cluster
    first: str
    second: str
    order: Order  # the criterion that decided, with its values for the two


def queue_order(
    tree: QueueTree, jobs: Iterable[Job], shares: QueueShares, total: ResourceQuantities, options: QueueOptions
) -> list[Precedence]:
    """The order in which queues with waiting jobs are served, with the criterion between each two that follow one another."""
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
    return [each for level in reversed(found) for each in level]


def why_first(first: Job, job: Job, shares: QueueShares, total: ResourceQuantities, options: QueueOptions) -> str:
    """The criterion by which one job has its turn before another."""
    if first.queue == job.queue:
        if first.priority != job.priority:
            return f"{first.name} has priority {first.priority}, {job.name} {job.priority}"
        return f"{first.name} is older, or lacks its minimum, or comes first by name"
    level = level_queues(shares, job.queue, first.queue)
    if level is None:
        return ""
    ours, theirs = level.reclaimer_side, level.victim_side
    left, right = (
        Contender(side, summed(pod.amounts for pod in Work(each).next_pods()))
        for side, each in ((theirs, first), (ours, job))
    )
    order = compare(left, right, total, options)
    return f"queue {theirs.queue.name} is served before {ours.queue.name} by {order.rule} ({order.left:g}, {order.right:g})"


def is_bounded(proposal: ReclaimProposal) -> bool:
    """Whether a limit or a quota stops the job, whatever others give."""
    return proposal.capacity is not None and not proposal.capacity.schedulable


def hindrance(job: Job, tree: QueueTree) -> str:
    """Why the scheduler does not look at a job; "" where it does."""
    if job.hindrance:
        return job.hindrance
    if job.queue not in tree.queues:
        if not job.queue:
            return "it names no queue"
        similar = get_close_matches(job.queue, tree.queues, 1)
        return f"queue {job.queue} does not exist, or was refused" + (
            f"; did you mean {similar[0]}?" if similar else ""
        )
    if not tree.is_leaf(job.queue):
        below = tree.children[job.queue][0]
        return f"queue {job.queue} has queues below it, such as {below}; jobs start in queues without any"
    return ""


def no_room(pods: Sequence[JobPod], room: Room) -> str:
    """What is missing where pods have no place."""
    placed, rest = room.first_without_place(pods)
    pod = pods[placed]
    before = f"{placed} of the {len(pods)} pods that must start together have room; for the next one " if placed else ""
    if "" in room.free:
        return f"the cluster lacks at least {amounts_text(rest.shortage(pods))}"
    nodes = list(islice(rest.free, _MOST_NODES))
    barred = Counter(filter(None, (rest.why_not(pod, node) for node in nodes)))
    others = len(nodes) - barred.total()
    if barred and not others:
        return before + _said(barred, len(nodes))
    lacking, also = amounts_text(rest.shortage(pods[placed:])), f"; {_said(barred, len(nodes))}" if barred else ""
    if lacking:
        return f"{before}{'every node' if not barred else 'every other node'} lacks at least {lacking}{also}"
    if rest.has_only_parts(pod):
        wanted = (
            f"a part of {format_amount(ResourceName.GPU, pod.amounts.gpu / pod.shares)}"
            if pod.shares
            else "a whole GPU"
        )
        return f"{before}the free GPUs are parts of devices that pods share, and it needs {wanted}{also}"
    return f"no topology domain has room for all of its pods{also}"


_MOST_NODES = 500  # of which a refusal is counted up


def _said(barred: Counter[str], nodes: int) -> str:
    """Why nodes are out of the question, the most frequent reason first."""
    told = []
    for why, count in barred.most_common(3):
        which = "no node will do" if count == nodes else f"{count} of {nodes} nodes will not do"
        told.append(f"{which}: {why}")
    return "; ".join(told)


def why_no_reclaim(proposal: ReclaimProposal) -> str:
    """The condition that decided against a reclaim, with its numbers."""
    if not proposal.decision.gate.allowed:
        return f"it may not reclaim: {_step(proposal.decision.gate.steps[-1])}"
    if proposal.nodes is not None:
        return _step(proposal.decision.steps[-1])
    if proposal.capacity is not None and not proposal.capacity.schedulable:
        return explained(proposal.capacity)
    if proposal.refusals:
        return "; ".join(map(_step, list(proposal.refusals.values())[:3]))
    refused = [each.steps[-1] for each in proposal.candidates.values() if not each.allowed and each.steps]
    if refused:
        return "; ".join(map(_step, refused[:3]))
    if not proposal.candidates:
        return "no other queue has preemptible pods"
    return f"the other queues' preemptible pods are not enough: {amounts_text(proposal.lacking)} more are missing"


def why_no_preemption(
    work: Work, lower: Turns, shares: QueueShares, room: Room, options: QueueOptions, now: float
) -> str:
    """Why the pods of lower priority in a job's own queue do not help it; "" where they would."""
    trial, queue, protected = Trial(work, shares, room, options), work.job.queue, ""
    while (victim := lower.next()) is not None:
        whole = may_stop(victim.job, queue, shares, now, options)
        protected = protected if whole else f"{victim.job.name} has not run for its minimum runtime yet"
        if pods := victim.next_piece(whole=whole):
            trial.take(VictimPiece.of(victim.job, pods))
        lower.done(victim.without(pods) if pods else None)
    if not trial.taken:
        return protected or f"no preemptible pod of lower priority runs in queue {queue}"
    if not (capacity := trial.capacity()).schedulable:
        return f"even without them {capacity.message}"
    return "" if trial.nodes() is not None else protected or "they do not make enough room"


def why_no_scenario(found: Finding, precedent: str) -> str:
    """Why the scheduler takes nothing for a job although victims would make room. precedent: a like job that failed before."""
    if precedent:
        return f"the scheduler passes it over, since it found no victims for {precedent}, and this job is no smaller"
    if found.refusal is not None:
        return f"with the victims that the scheduler picks, {_step(found.refusal)}"
    if found.ahead:
        return f"{found.ahead} could make room, but then has its turn first and takes that room again"
    return "no choice of victims that the scheduler tries makes room"


_NOT = {
    QueueRule.GUARANTEE_QUOTA: "holds nothing above its quota, which is protected",
    QueueRule.MAINTAIN_FAIR_SHARE: "holds nothing above its fair share",
    QueueRule.QUOTA_CANDIDATE: "is below its quota",
    QueueRule.IN_QUOTA_PRIORITY: "has no higher priority than the queue that would lose",
    QueueRule.CAN_RECLAIM_FAIR_SHARE: "would be above its fair share",
    QueueRule.CAN_RECLAIM_QUOTA: "would have pods that are not preemptible above its quota",
    QueueRule.NON_PREEMPTIBLE_QUOTA: "would have pods that are not preemptible above its quota",
    QueueRule.UNDER_QUOTA: "would be above its quota",
    QueueRule.SATURATION: "would be more saturated than a queue that loses",
    QueueRule.NO_TAKE_BACK: "could take its resources back at once",
}


def _step(step: QueueStep) -> str:
    """A rule that was not met, as a sentence."""
    numbers = [f"{label} {format_amount(step.resource, amount)}" for label, amount in step.amounts if step.resource]
    numbers += [f"{label} {value}" for label, value in step.values]
    of = f" of {step.resource}" if step.resource is not None else ""
    return f"queue {step.queue} {_NOT.get(step.rule, str(step.rule))}{of}" + (
        f" ({', '.join(numbers)})" if numbers else ""
    )


def amounts_text(amounts: ResourceQuantities) -> str:
    """Amounts by resource in words; resources of which there is none are left out."""
    given = [(name, amount) for name, amount in zip(RESOURCES, amounts, strict=True) if amount]
    return ", ".join(f"{name} {format_amount(name, amount)}" for name, amount in given)

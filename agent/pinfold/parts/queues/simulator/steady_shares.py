"""Reclaim by steady fair shares: the shares that would result if every queue that can borrow GPUs requested all of them.

Normal fair shares depend on the queues' current requests. While some GPUs are free, every queue is therefore within
its fair share, so no reclaim is possible, even if the pending job cannot use the free GPUs. Steady fair shares avoid
this problem. Only GPUs are compared. KAI-Scheduler does this only if a shard sets `steadyFairShareReclaim`.
Source: KAI-Scheduler docs/developer/designs/steady-fair-share-reclaim.md.
"""

from dataclasses import replace
from math import inf

from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import format_amount
from pinfold.parts.queues.rules.reclaim import QueueLevel, level_queues
from pinfold.parts.queues.rules.tree import QueueTree, ancestry
from pinfold.parts.queues.simulator.reclaim_search import Trial, VictimPiece, may_stop
from pinfold.parts.queues.simulator.room import Room
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.values import UNLIMITED, QueueShare, QueueShares, ResourceName, ResourceQuantities


class SteadyShares:
    """The steady fair shares of GPUs: the fair shares if every queue that can borrow GPUs requested all of them.

    due: the steady fair share of each queue, in GPUs.
    keeps: the number of GPUs that cannot be reclaimed from each queue.
    """

    def __init__(self, tree: QueueTree, shares: QueueShares, total: ResourceQuantities, options: QueueOptions) -> None:
        asked = dict(shares)
        for name, share in shares.items():
            queue = share.queue
            if tree.is_leaf(name) and queue.over_quota_weight.gpu > 0 and queue.deserved.gpu != UNLIMITED:
                for above in ancestry(shares, name):
                    request = above.request._replace(gpu=total.gpu)
                    asked[above.queue.name] = replace(above, request=request)
        fair = divide_cluster(tree, asked, total, options).shares
        self.due = {name: fair[name].gpu for name in shares}
        self.keeps = {name: _count_reclaim_protected_gpus(share, self.due[name]) for name, share in shares.items()}

    def may_enter(self, share: QueueShare, job: ResourceQuantities) -> bool:
        """Return whether a job may reclaim GPUs from other queues.

        The job must request GPUs, and its queue must be using fewer GPUs than it is entitled to. That entitlement is the
        larger of the queue's quota and its steady fair share, capped at its limit.
        """
        return job.gpu > 0 and share.allocated.gpu < self.keeps[share.queue.name]

    def is_balanced(self, level: QueueLevel, held: float, left: float, options: QueueOptions) -> bool:
        """Return whether a GPU reclaim passes the saturation check, which keeps it fair to the victim's queue.

        The check passes if the reclaiming queue stays within the GPUs it is entitled to. Otherwise that queue must
        end up less saturated than the victim's queue, even after the saturation multiplier is applied. Saturation is
        a queue's allocated GPUs divided by its steady fair share (its share if every borrowing queue requested all
        GPUs).

        level: the two queues to compare, one containing the reclaiming job and one containing the victim.
        held: the number of GPUs allocated to the reclaiming queue after the reclaim.
        left: the number of GPUs allocated to the victim's queue after the reclaim.
        """
        ours, theirs = level.reclaimer_side.queue.name, level.victim_side.queue.name
        if held <= self.keeps[ours]:
            return True
        due, others = self.due[ours], self.due[theirs]
        return due > 0 and (others <= 0 or held / due * options.saturation_multiplier < left / others)


def _count_reclaim_protected_gpus(share: QueueShare, steady_fair_share: float) -> float:
    quota, limit = share.queue.deserved.gpu, share.queue.limit.gpu
    kept = inf if quota == UNLIMITED else max(quota, steady_fair_share)
    return kept if limit == UNLIMITED else min(kept, limit)


class _RemainingGPUs:
    """The number of GPUs that each queue has left during a victim search.

    An eviction is rejected if it would leave a queue with fewer GPUs than the queue is entitled to.
    """

    def __init__(
        self, steady: SteadyShares, shares: QueueShares, reclaimer_queue: str, request: ResourceQuantities
    ) -> None:
        self.left = {name: share.allocated.gpu for name, share in shares.items()}
        self._steady, self._shares, self._request = steady, shares, request
        self._reclaimer, self._path = reclaimer_queue, {share.queue.name for share in ancestry(shares, reclaimer_queue)}

    def can_reclaim_from(self, queue: str) -> bool:
        """Return whether GPUs may be reclaimed from a queue. A parent queue must be checked before its children.

        The queue must be using more GPUs than it is entitled to, and the queue that contains the reclaiming job must be
        using fewer GPUs than it is entitled to.
        """
        if queue in self._path:
            return queue != self._reclaimer
        level = level_queues(self._shares, self._reclaimer, queue)
        enters = level is not None and self._steady.may_enter(level.reclaimer_side, self._request)
        return enters and self.left[queue] > self._steady.keeps[queue]

    def try_evict(self, victim: VictimPiece) -> bool:
        """Subtract a victim's GPUs from its queues, and return whether the eviction is allowed.

        If a queue would be left with fewer GPUs than it is entitled to, nothing is subtracted and the result is False.
        """
        sides = [
            each.queue.name for each in ancestry(self._shares, victim.job.queue) if each.queue.name not in self._path
        ]
        gpus = victim.resources.gpu
        if any(self.left[name] - gpus < self._steady.keeps[name] for name in sides):
            return False
        for name in sides:
            self.left[name] -= gpus
        return True


def search_steady(
    work: Work, order: Turns, shares: QueueShares, room: Room, options: QueueOptions, now: float, steady: SteadyShares
) -> Trial | None:
    """Select victims for a GPU job from queues that use more GPUs than their quota and steady fair share entitle them to.

    A victim is skipped if evicting it would take its queue below that entitlement. Returns None if no allowed set of
    victims makes the job fit.
    """
    trial, queue = Trial(work, shares, room, options), work.job.queue
    if not steady.may_enter(shares[queue], trial.request):
        return None
    floor = _RemainingGPUs(steady, shares, queue, trial.request)
    turns = order.fork(floor.can_reclaim_from, queue)
    while trial.nodes() is None:
        if (victim := turns.next(trial.could_use)) is None:
            return None
        pods = victim.next_piece(whole=may_stop(victim.job, queue, shares, now, options))
        piece = VictimPiece.of(victim.job, pods)
        if not pods or not floor.try_evict(piece):
            turns.done()
            continue
        trial.take(piece)
        turns.done(victim.without(pods), piece.resources)
    trial.spare()
    gone: dict[str, float] = {}
    for piece in trial.taken:
        for share in ancestry(shares, piece.job.queue):
            gone[share.queue.name] = gone.get(share.queue.name, 0.0) + piece.resources.gpu
    for name in {piece.job.queue for piece in trial.taken}:
        level = level_queues(shares, queue, name)
        if level is None:
            return None
        ours, theirs = level.reclaimer_side, level.victim_side
        held = ours.allocated.gpu - gone.get(ours.queue.name, 0.0) + trial.request.gpu
        if not steady.is_balanced(level, held, theirs.allocated.gpu - gone[theirs.queue.name], options):
            return None
    return trial


def told(steady: SteadyShares, queue: str) -> str:
    """Return a note with a queue's steady fair share: its GPU share if every borrowing queue requested all GPUs."""
    return f"the steady fair share of queue {queue} is {format_amount(ResourceName.GPU, steady.due[queue])}"

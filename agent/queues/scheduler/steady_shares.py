"""Reclaim by steady fair shares: the shares that would result if every borrowing queue requested all GPUs.

Normal fair shares follow the queues' current requests. Free GPUs therefore keep every queue within its share and
block reclaim, even if the pending job cannot use those GPUs. Steady shares avoid this. Only GPUs are compared.

KAI-Scheduler does this only if a shard sets `steadyFairShareReclaim`.
Source: KAI-Scheduler docs/developer/designs/steady-fair-share-reclaim.md.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

from agent.model.queue import UNLIMITED, QueueShare, QueueShares, ResourceName, ResourceQuantities
from agent.queues.rules.fair_share import divide_cluster
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.quantities import format_amount
from agent.queues.rules.reclaim import QueueLevel, level_queues
from agent.queues.rules.tree import QueueTree, ancestry
from agent.queues.scheduler.reclaim_search import Trial, VictimPiece, may_stop
from agent.queues.scheduler.room import Room
from agent.queues.scheduler.turns import Turns, Work


class SteadyShares:
    """Each queue's steady fair share of GPUs (`due`), and the number of GPUs protected from reclaim (`keeps`)."""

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
        self.keeps = {name: _protected_gpus(share, self.due[name]) for name, share in shares.items()}

    def may_enter(self, share: QueueShare, job: ResourceQuantities) -> bool:
        """Return whether a job in this queue is eligible to reclaim by steady fair shares."""
        return job.gpu > 0 and share.allocated.gpu < self.keeps[share.queue.name]

    def is_balanced(self, level: QueueLevel, held: float, left: float, options: QueueOptions) -> bool:
        """Return whether a reclaim passes the saturation check with steady fair shares.

        held: the GPUs of the reclaimer's branch after the reclaim.
        left: the GPUs of the victim's branch after the reclaim.
        """
        ours, theirs = level.reclaimer_side.queue.name, level.victim_side.queue.name
        if held <= self.keeps[ours]:
            return True
        due, others = self.due[ours], self.due[theirs]
        return due > 0 and (others <= 0 or held / due * options.saturation_multiplier < left / others)


def _protected_gpus(share: QueueShare, due: float) -> float:
    quota, limit = share.queue.deserved.gpu, share.queue.limit.gpu
    kept = inf if quota == UNLIMITED else max(quota, due)
    return kept if limit == UNLIMITED else min(kept, limit)


class _RemainingGPUs:
    """The queues' remaining GPU allocations during a search. No queue may drop below its protected amount."""

    def __init__(self, steady: SteadyShares, shares: QueueShares, reclaimer: str, request: ResourceQuantities) -> None:
        self.left = {name: share.allocated.gpu for name, share in shares.items()}
        self._steady, self._shares, self._request = steady, shares, request
        self._reclaimer, self._path = reclaimer, {share.queue.name for share in ancestry(shares, reclaimer)}

    def can_reclaim_from(self, queue: str) -> bool:
        """Return whether GPUs may be reclaimed from a queue. Call it for parents before children.

        The queue must be above its protected GPU count, and the reclaiming branch below its own protected count.
        """
        if queue in self._path:
            return queue != self._reclaimer
        level = level_queues(self._shares, self._reclaimer, queue)
        enters = level is not None and self._steady.may_enter(level.reclaimer_side, self._request)
        return enters and self.left[queue] > self._steady.keeps[queue]

    def try_evict(self, piece: VictimPiece) -> bool:
        """Evict a victim and return True, unless one of its queues would drop below its protected amount."""
        sides = [
            each.queue.name for each in ancestry(self._shares, piece.job.queue) if each.queue.name not in self._path
        ]
        gpus = piece.resources.gpu
        if any(self.left[name] - gpus < self._steady.keeps[name] for name in sides):
            return False
        for name in sides:
            self.left[name] -= gpus
        return True


def search_steady(
    work: Work, order: Turns, shares: QueueShares, room: Room, options: QueueOptions, now: float, steady: SteadyShares
) -> Trial | None:
    """Select victims from queues above their protected amount. Return None if the job still does not fit.

    A job whose next unit of eviction exceeds its queue's surplus is skipped in favour of smaller ones.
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
    """Return the note that explains a reclaim by steady fair shares."""
    return f"the steady fair share of queue {queue} is {format_amount(ResourceName.GPU, steady.due[queue])}"

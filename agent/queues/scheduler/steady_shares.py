"""Steady fair share reclaim: what queues would be due if all that may borrow asked for everything.

The usual fair share follows what queues ask for now. While free GPUs are left that a job cannot use, no queue is above its share
and nothing can be reclaimed. Steady shares do not depend on that. Off in KAI-Scheduler unless a shard sets
`steadyFairShareReclaim`. GPUs alone are compared. Source: KAI-Scheduler docs/developer/designs/steady-fair-share-reclaim.md.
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
    """GPUs that each queue is due, and that it keeps."""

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
        self.keeps = {name: _keeps(share, self.due[name]) for name, share in shares.items()}

    def may_enter(self, share: QueueShare, job: ResourceQuantities) -> bool:
        """Whether a job of the queue may reclaim by these shares at all."""
        return job.gpu > 0 and share.allocated.gpu < self.keeps[share.queue.name]

    def is_balanced(self, level: QueueLevel, held: float, left: float, options: QueueOptions) -> bool:
        """Whether the reclaimer's side may hold so much, with so much left to the victim's side."""
        ours, theirs = level.reclaimer_side.queue.name, level.victim_side.queue.name
        if held <= self.keeps[ours]:
            return True
        due, others = self.due[ours], self.due[theirs]
        return due > 0 and (others <= 0 or held / due * options.saturation_multiplier < left / others)


def _keeps(share: QueueShare, due: float) -> float:
    quota, limit = share.queue.deserved.gpu, share.queue.limit.gpu
    kept = inf if quota == UNLIMITED else max(quota, due)
    return kept if limit == UNLIMITED else min(kept, limit)


class _Floor:
    """What queues still hold, none of which may fall below what it keeps."""

    def __init__(self, steady: SteadyShares, shares: QueueShares, reclaimer: str, request: ResourceQuantities) -> None:
        self.left = {name: share.allocated.gpu for name, share in shares.items()}
        self._steady, self._shares, self._request = steady, shares, request
        self._reclaimer, self._path = reclaimer, {share.queue.name for share in ancestry(shares, reclaimer)}

    def may_give(self, queue: str) -> bool:
        """Whether a queue has more than it keeps, and the reclaimer's side beside it less. Parents are asked before children."""
        if queue in self._path:
            return queue != self._reclaimer
        level = level_queues(self._shares, self._reclaimer, queue)
        enters = level is not None and self._steady.may_enter(level.reclaimer_side, self._request)
        return enters and self.left[queue] > self._steady.keeps[queue]

    def take(self, piece: VictimPiece) -> bool:
        """Take a piece, unless one of its queues would fall below what it keeps."""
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
    """Victims of queues that hold more than they keep; None where the job does not fit with them.

    A job whose next piece is larger than its queue's surplus is passed over, and smaller ones are asked.
    """
    trial, queue = Trial(work, shares, room, options), work.job.queue
    if not steady.may_enter(shares[queue], trial.request):
        return None
    floor = _Floor(steady, shares, queue, trial.request)
    turns = order.fork(floor.may_give, queue)
    while trial.nodes() is None:
        if (victim := turns.next(trial.could_use)) is None:
            return None
        pods = victim.next_piece(whole=may_stop(victim.job, queue, shares, now, options))
        piece = VictimPiece.of(victim.job, pods)
        if not pods or not floor.take(piece):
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
    """By what a job took GPUs."""
    return f"by steady fair shares, of which queue {queue} has {format_amount(ResourceName.GPU, steady.due[queue])}"

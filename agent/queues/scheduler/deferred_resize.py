"""Preemption for deferred resizes, in which a running pod cannot be upsized until other pods leave its node.

The pod's desired size is already subtracted from the node's free capacity, so a shortage appears as a negative free
amount. Victims are selected on that node only, until it has enough CPU and memory. Limits and quotas were checked when
the resize was admitted, so the increase is not counted against them again. KAI-Scheduler does this only with the flag
`--deferred-resize-preemption`.
Source: KAI-Scheduler docs/in-place-resize.
"""

from __future__ import annotations

from collections.abc import Iterator

from agent.model.queue import ZERO, QueueShares, ResourceQuantities
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.quantities import plus
from agent.queues.rules.reclaim import Reclaimer, ReclaimScenario, Victims, can_reclaim
from agent.queues.scheduler.reclaim_search import Givers, VictimPiece, may_stop
from agent.queues.scheduler.room import JobPod, Room
from agent.queues.scheduler.turns import Turns, Work


def growing(work: Work, room: Room) -> Iterator[JobPod]:
    """Yield a job's pods whose resize is deferred for lack of node capacity, sorted by name."""
    for pod in sorted(work.held):
        if pod.deferred and pod.node is not None and _is_overcommitted(room.free.get(pod.node, ZERO)):
            yield pod


def _is_overcommitted(free: ResourceQuantities) -> bool:
    return free.cpu < 0 or free.memory < 0


def make_room_for(
    pod: JobPod,
    work: Work,
    order: Turns,
    shares: QueueShares,
    room: Room,
    options: QueueOptions,
    now: float,
    *,
    reclaims: bool,
) -> list[VictimPiece] | None:
    """Select the pods to evict from a node so that a deferred resize fits, or return None if too little can be freed.

    reclaims: whether the victims come from other queues, so that the reclaim rules apply. False means preemption
        within the pod's own queue.
    """
    node = pod.node or ""
    free, taken, queue = room.free.get(node, ZERO), list[VictimPiece](), work.job.queue
    reclaimer = Reclaimer(queue, ZERO, work.job.preemptible)
    if reclaims and not can_reclaim(shares, reclaimer, options).allowed:
        return None
    givers, scenario = Givers(shares, reclaimer, options), ReclaimScenario(shares, reclaimer, options)
    turns = order.fork(givers.may_give if reclaims else None, queue)
    while _is_overcommitted(free):
        victim = turns.next(lambda each: each is not work and each.is_on(node))
        if victim is None:
            return None
        pods = victim.next_piece_on(node, whole=may_stop(victim.job, queue, shares, now, options))
        piece = VictimPiece.of(victim.job, pods)
        if not pods or (reclaims and scenario.add(Victims(victim.job.queue, (piece.resources,))) is not None):
            turns.done()
            continue
        taken.append(piece)
        for each in pods:
            free = plus(free, each.amounts) if each.node == node else free
        turns.done(victim.without(pods), piece.resources)
    return taken

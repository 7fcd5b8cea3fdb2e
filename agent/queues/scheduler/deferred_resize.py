"""Preemption for deferred resizes: a running pod may not grow before others on its node have gone.

The node is charged what the pod wants already, so what it lacks is a negative free amount. Victims are looked for on that node
alone, until it has enough CPU and memory again. The growth was compared with limits and quotas when it was admitted, so here
it counts as nothing. Off in KAI-Scheduler unless the scheduler has the flag `--deferred-resize-preemption`.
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
    """The pods of a job whose resize waits for room on their nodes, by name."""
    for pod in sorted(work.held):
        if pod.deferred and pod.node is not None and _lacks(room.free.get(pod.node, ZERO)):
            yield pod


def _lacks(free: ResourceQuantities) -> bool:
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
    """Victims on the pod's node; None where they do not make enough room.

    reclaims: they are of other queues, by the usual rules, and `order` has them; else it has those of lower priority in its own.
    """
    node = pod.node or ""
    free, taken, queue = room.free.get(node, ZERO), list[VictimPiece](), work.job.queue
    reclaimer = Reclaimer(queue, ZERO, work.job.preemptible)
    if reclaims and not can_reclaim(shares, reclaimer, options).allowed:
        return None
    givers, scenario = Givers(shares, reclaimer, options), ReclaimScenario(shares, reclaimer, options)
    turns = order.fork(givers.may_give if reclaims else None, queue)
    while _lacks(free):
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

"""One scenario: some victims leave their nodes, then they and the waiting job are placed anew, each in its turn.

A victim that gets its old place stays, one that gets another place moves, and the others are evicted. A victim whose turn comes
before the job's can take the room again; then the scenario fails. Source: KAI-Scheduler pkg/scheduler/actions/common/action.go.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from agent.model.queue import ZERO, QueueShare, ResourceQuantities
from agent.queues.rules.capacity import job_over_capacity
from agent.queues.rules.charge import charge_shares
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.quantities import minus, summed
from agent.queues.rules.tree import ancestry
from agent.queues.scheduler.gang import place
from agent.queues.scheduler.reclaim_search import VictimPiece
from agent.queues.scheduler.room import JobPod, Room
from agent.queues.scheduler.turns import Turns, Work

_MOST_BYSTANDERS = 16  # other waiting jobs below one queue that count for the order in a scenario


@dataclass(frozen=True, slots=True)
class Session:
    """The cluster as an action sees it. A scenario changes nothing of it."""

    works: Mapping[str, Work]
    waiting: Mapping[str, Sequence[Work]]  # by queue, the jobs in and below it that waited when the action began
    shares: dict[str, QueueShare]
    total: ResourceQuantities
    room: Room
    options: QueueOptions


class Placement(NamedTuple):
    """A pod that goes to a node."""

    job: str
    pod: JobPod  # with its new node


@dataclass(slots=True)
class Outcome:
    """What comes of a scenario."""

    victims: Sequence[VictimPiece]
    started: Sequence[JobPod] = ()  # the job's pods with their nodes; empty: the scenario fails
    placed: list[Placement] = field(default_factory=list)  # pods of the victims' jobs that go to a new place
    stayed: set[str] = field(default_factory=set)  # pods that got their old place
    ahead: list[str] = field(default_factory=list)  # victims that were placed before the job had its turn

    def displaced(self) -> list[VictimPiece]:
        """The victims that move or are evicted."""
        return list(_without(self.victims, self.stayed))

    def evicted(self) -> list[VictimPiece]:
        """The victims that found no place."""
        return list(_without(self.victims, self.stayed | {each.pod.name for each in self.placed}))


def _without(pieces: Iterable[VictimPiece], names: set[str]) -> Iterator[VictimPiece]:
    for piece in pieces:
        if pods := tuple(pod for pod in piece.pods if pod.name not in names):
            yield VictimPiece.of(piece.job, pods)


def play(session: Session, work: Work, victims: Sequence[VictimPiece]) -> Outcome:
    """Try the scenario in which these victims make room for the next pods of a job."""
    outcome, room = Outcome(victims), session.room.copy()
    before = {pod.name: room.located(pod, pod.node or "") for piece in victims for pod in piece.pods}
    for pod in before.values():
        room.give_back(pod)
    if not room.may_hold(work.next_pods()):
        return outcome
    shares = ChainMap(dict[str, QueueShare](), session.shares)
    players = {piece.job.name: session.works[piece.job.name] for piece in victims}
    players = {name: each.unplaced(before) for name, each in players.items()} | {work.job.name: work}
    for piece in victims:
        charge_shares(shares, piece.job.queue, minus(ZERO, piece.resources))
    order = Turns((_bystanders(session, players) | players).values(), shares, session.total, session.options)
    only_gpus = all(pod.amounts.gpu for pod in work.job.pods)
    while players and (turn := order.next()) is not None:
        if players.pop(turn.job.name, None) is not None:
            among = None
            if only_gpus and not all(pod.amounts.gpu for pod in turn.next_pods()):  # the job's nodes are everyone's
                among = dict.fromkeys((*session.room.with_free_gpus(), *(pod.node or "" for pod in before.values())), 0)
            pods = _place(turn, shares, room, among, session.options)
            if turn is work:
                outcome.started = pods
                if not pods:
                    break
            else:
                _note(outcome, turn.job.name, pods, before)
        order.done()
    return outcome


def _place(
    work: Work, shares: ChainMap[str, QueueShare], room: Room, among: Mapping[str, int] | None, options: QueueOptions
) -> list[JobPod]:
    """The next pods of a job with their nodes, charged to its queues; none where room or a bound forbids them."""
    pods, job = work.next_pods(), work.job
    bounded = summed(pod.bounded or pod.amounts for pod in pods)
    if not job_over_capacity(shares, job.queue, bounded, preemptible=work.preemptible, options=options).schedulable:
        return []
    if not (nodes := place(job.gang, room, pods, work.held, among)):
        return []
    charge_shares(shares, job.queue, summed(pod.amounts for pod in pods))
    return [room.located(pod, node) for pod, node in zip(pods, nodes, strict=True)]


def _note(outcome: Outcome, job: str, pods: Sequence[JobPod], before: Mapping[str, JobPod]) -> None:
    if pods and not outcome.started:
        outcome.ahead.append(job)
    for pod in pods:
        if pod == before.get(pod.name):
            outcome.stayed.add(pod.name)
        else:
            outcome.placed.append(Placement(job, pod))


def _bystanders(session: Session, players: Mapping[str, Work]) -> dict[str, Work]:
    """Other waiting jobs beside the players. They get no place, but a queue's turn depends on the size of its next job."""
    queues = {share.queue.name for each in players.values() for share in ancestry(session.shares, each.job.queue)}
    groups = (session.waiting.get(queue, ()) for queue in sorted(queues))
    return {each.job.name: each for group in groups if len(group) <= _MOST_BYSTANDERS for each in group if each.waiting}

"""The simulation of one eviction scenario: remove some victims, then schedule the pending job and the victims again.

A victim that is scheduled to its old node stays. A victim that is scheduled to another node moves. All other victims
are evicted. If a victim is scheduled before the job and takes the freed resources back, the scenario fails.
Source: KAI-Scheduler pkg/scheduler/actions/common/action.go.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pinfold.parts.queues.rules.capacity import job_over_capacity
from pinfold.parts.queues.rules.charge import charge_shares
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import minus, summed
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.simulator.gang import place
from pinfold.parts.queues.simulator.reclaim_search import VictimPiece
from pinfold.parts.queues.simulator.room import JobPod, Room, have_exact_requests
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.values import ZERO, QueueShare, QueueShares, ResourceQuantities

# other pending jobs affect a scenario's queue order only if their queue has at most this many pending jobs
_MAX_OTHER_JOBS = 16


@dataclass(frozen=True, slots=True)
class Session:
    """The read-only cluster state from which a scheduler action simulates evictions."""

    works: Mapping[str, Work]
    waiting: Mapping[str, Sequence[Work]]  # by queue, including descendants: the jobs pending when the action began
    shares: dict[str, QueueShare]
    total: ResourceQuantities
    room: Room
    options: QueueOptions
    before_trial: Callable[[], None]  # called before each scenario; it may raise, to end the search
    only_moves: bool = False  # the action is consolidation, so a scenario fails as soon as it evicts a pod


class Placement(NamedTuple):
    """The placement of a job's pod on a node."""

    job: str
    pod: JobPod  # with its new node


@dataclass(slots=True)
class Outcome:
    """The result of simulating one set of evictions."""

    victims: Sequence[VictimPiece]
    started: Sequence[JobPod] = ()  # the job's pods with their nodes; empty if the scenario fails
    placed: list[Placement] = field(default_factory=list)  # pods of the victims' jobs that have a new placement
    stayed: set[str] = field(default_factory=set)  # pods that kept their old placement
    ahead: list[str] = field(default_factory=list)  # victims that were placed before the job

    def displaced(self) -> list[VictimPiece]:
        """Return the victims that are moved or evicted."""
        return list(_exclude_pods(self.victims, self.stayed))

    def evicted(self) -> list[VictimPiece]:
        """Return the victims that could not be rescheduled, and are therefore evicted."""
        return list(_exclude_pods(self.victims, self.stayed | {each.pod.name for each in self.placed}))


def _exclude_pods(victims: Iterable[VictimPiece], pod_names: set[str]) -> Iterator[VictimPiece]:
    for piece in victims:
        if pods := tuple(pod for pod in piece.pods if pod.name not in pod_names):
            yield VictimPiece.of(piece.job, pods)


def play(session: Session, work: Work, victims: Sequence[VictimPiece]) -> Outcome:
    """Simulate evicting these victims to make room for a job's next pending pods."""
    outcome, room = Outcome(victims), session.room.copy()
    before = {pod.name: room.located(pod, pod.node or "") for piece in victims for pod in piece.pods}
    for pod in before.values():
        room.give_back(pod)
    if not room.may_hold(wanted := work.next_pods()):
        return outcome
    shares = session.shares.copy()
    players = {piece.job.name: session.works[piece.job.name] for piece in victims}
    players = {name: each.unplaced(before) for name, each in players.items()} | {work.job.name: work}
    if session.only_moves and not all(_starts_all_again(each, before) for each in players.values()):
        return outcome
    for piece in victims:
        charge_shares(shares, piece.job.queue, minus(ZERO, piece.resources))
    only_gpus = all(pod.amounts.gpu for pod in work.job.pods)
    for turn in _iter_in_scheduling_order(session, players, shares):
        among = None
        # victims can use only the job's candidate nodes
        if only_gpus and not all(pod.amounts.gpu for pod in turn.next_pods()):
            among = dict.fromkeys((*session.room.with_free_gpus(), *(pod.node or "" for pod in before.values())), 0)
        pods = _place_next_pods(turn, shares, room, among, session.options)
        if turn is work:
            outcome.started = pods
            if not pods:
                break
        elif session.only_moves and not pods:
            return Outcome(victims)
        else:
            _record_placement(outcome, turn.job.name, pods, before)
            if pods and not outcome.started and have_exact_requests(wanted) and not room.may_hold(wanted):
                break  # the victims have taken the resources back
    return outcome


def _starts_all_again(work: Work, removed: Container[str]) -> bool:
    """Return whether a job's next pods include all its removed pods. A job has only one turn in a scenario."""
    return {pod.name for pod in work.waiting if pod.name in removed} <= {pod.name for pod in work.next_pods()}


def _iter_in_scheduling_order(session: Session, players: Mapping[str, Work], shares: QueueShares) -> Iterator[Work]:
    """Yield a scenario's jobs in scheduling order. The caller charges each job to `shares` before it asks for the next."""
    left = {name: each for name, each in players.items() if each.job.queue in shares}
    jobs = _find_other_pending_jobs(session, players) | left
    order = Turns(jobs.values(), shares, session.total, session.options)
    while len(left) > 1 and (turn := order.next()) is not None:
        if left.pop(turn.job.name, None) is not None:
            yield turn
        if len(left) > 1:
            order.done()
    yield from left.values()


def _place_next_pods(
    work: Work,
    shares: dict[str, QueueShare],
    room: Room,
    candidate_nodes: Mapping[str, int] | None,
    options: QueueOptions,
) -> list[JobPod]:
    """Assign a job's next pending pods to nodes, and add their requests to the allocations of the job's queues.

    Returns the placed pods, or an empty list if they do not fit.
    """
    pods, job = work.next_pods(), work.job
    bounded = summed(pod.bounded or pod.amounts for pod in pods)
    if not job_over_capacity(shares, job.queue, bounded, preemptible=work.preemptible, options=options).schedulable:
        return []
    if not (nodes := place(job.gang, room, pods, work.held, candidate_nodes)):
        return []
    charge_shares(shares, job.queue, summed(pod.amounts for pod in pods))
    return [room.located(pod, node) for pod, node in zip(pods, nodes, strict=True)]


def _record_placement(
    outcome: Outcome, job_name: str, pods: Sequence[JobPod], original_placements: Mapping[str, JobPod]
) -> None:
    if pods and not outcome.started:
        outcome.ahead.append(job_name)
    for pod in pods:
        if pod == original_placements.get(pod.name):
            outcome.stayed.add(pod.name)
        else:
            outcome.placed.append(Placement(job_name, pod))


def _find_other_pending_jobs(session: Session, scenario_jobs: Mapping[str, Work]) -> dict[str, Work]:
    """Return the other pending jobs in the affected queues.

    These jobs are used only for ordering: a queue's position depends on the size of its next job.
    """
    queues = {share.queue.name for each in scenario_jobs.values() for share in ancestry(session.shares, each.job.queue)}
    groups = (session.waiting.get(queue, ()) for queue in sorted(queues))
    return {each.job.name: each for group in groups if len(group) <= _MAX_OTHER_JOBS for each in group if each.waiting}

"""Victim selection for consolidation, reclaim and preemption: which pods each action considers, and which it may evict.

KAI-Scheduler stops its searches after some minutes. This module limits the amount of work instead, so results are
deterministic. Once that budget is exhausted, candidates are added node by node and searches stop early. The resulting
evictions obey the same rules, but KAI may pick different victims.

With more than 17 running jobs, KAI tries to move only a random subset of them, so a predicted move can take several cycles.

Source: KAI-Scheduler pkg/scheduler/actions (consolidation, reclaim, preempt), plugins/proportion.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from pinfold.parts.queues.rules.capacity import job_over_capacity
from pinfold.parts.queues.rules.derivation import QueueStep
from pinfold.parts.queues.rules.quantities import minus, summed
from pinfold.parts.queues.rules.reclaim import Reclaimer, Victims, is_protected
from pinfold.parts.queues.rules.reclaim_decision import ReclaimDecision, decide_reclaim
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.simulator.reclaim_search import (
    Givers,
    ReclaimProposal,
    VictimPiece,
    can_give,
    grouped,
    may_stop,
)
from pinfold.parts.queues.simulator.room import WHOLE, JobPod, Room, have_exact_requests
from pinfold.parts.queues.simulator.scenario import Outcome, Session
from pinfold.parts.queues.simulator.solver import Precheck, Solver
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.values import RESOURCES, ZERO

_MAX_SCENARIOS, _MAX_SCENARIOS_SHORTENED = 100, 8  # per search step
_MAX_NODES_SHORTENED = 30  # the number of nodes that a shortened search examines for each pod of the job
_ROUNDING = 0.001  # an amount that is larger than the rounding errors and tolerances of any scenario


class Finding(NamedTuple):
    """The result of a victim search."""

    outcome: Outcome | None = None  # None if the job does not start
    ahead: str = ""  # a victim that was scheduled before the job and took the resources again
    shortened: bool = False  # KAI would have searched further
    proposal: ReclaimProposal | None = None  # set for a successful reclaim
    refusal: QueueStep | None = None  # the reclaim rule that rejected the last scenario in which the job fit


class VictimSearch:
    """The victim searches of one scheduler action: consolidation, reclaim or preemption.

    now: the current Unix time.
    effort: the remaining work budget, counted in simulated victims. When it runs out, searches stop early.
    """

    def __init__(self, session: Session, now: float, effort: int) -> None:
        self.effort = effort
        self._session, self._now = session, now

    def consolidate(self, work: Work, order: Callable[[], Turns]) -> Finding:
        """Search all queues for running pods that can be moved to other nodes to make room for the job."""
        session, pods = self._session, work.next_pods()
        room, options = session.room, session.options
        if not options.most_moved or WHOLE in room.free or not room.has_in_all(pods):
            return Finding()
        bounded = summed(pod.bounded or pod.amounts for pod in pods)
        if not job_over_capacity(
            session.shares, work.job.queue, bounded, preemptible=True, options=options
        ).schedulable:
            return Finding()
        # With more jobs than this, KAI tries a random subset in each cycle. Jobs that fit elsewhere eventually succeed.
        chooses = 0 < options.most_moved < len(self._evictable_jobs) - can_give(work) - 1

        def pods_to_evict(victim: Work) -> tuple[JobPod, ...]:
            piece = victim.next_piece() if victim.job is not work.job else ()
            return () if chooses and not all(map(room.has_node_for, piece)) else piece

        def is_outcome_allowed(outcome: Outcome) -> bool:
            jobs = {piece.job.name for piece in outcome.displaced()}
            return not outcome.evicted() and not (chooses and len(jobs) > options.most_moved + 1)

        turns = order().fork()
        turns.changed(work, belongs=False)
        return self._search_victims(work, turns, pods_to_evict, is_outcome_allowed)

    def reclaim(self, work: Work, reclaimer: Reclaimer, order: Turns, *, explains: bool = True) -> Finding:
        """Search other queues for victims that the reclaim rules allow. Pods moved to another node do not count as reclaimed.

        explains: whether a failed search must say why it failed. If not, it skips the scenarios that cannot succeed.
        """
        shares, options = self._session.shares, self._session.options
        givers = Givers(shares, reclaimer, options)
        rejections: list[QueueStep] = []

        def check_reclaim_rules(outcome: Outcome) -> ReclaimDecision:
            lost = outcome.evicted() if options.consolidating_reclaim else outcome.victims
            part = Reclaimer(reclaimer.queue, summed(pod.amounts for pod in outcome.started), reclaimer.preemptible)
            return decide_reclaim(
                shares, part, grouped(_group_into_eviction_units(outcome.victims, lost)), options, whole=reclaimer
            )

        def is_outcome_allowed(outcome: Outcome) -> bool:
            if not (decision := check_reclaim_rules(outcome)).allowed:
                rejections.append(decision.steps[-1])
            return decision.allowed

        def pods_to_evict(victim: Work) -> tuple[JobPod, ...]:
            return self._next_victim_pods(victim, work) if givers.includes(victim.job.queue) else ()

        turns = order.fork(givers.may_give, reclaimer.queue)
        may_allow = None if explains else _ReclaimPrecheck(self._session, reclaimer).may_allow
        found = self._search_victims(work, turns, pods_to_evict, is_outcome_allowed, may_allow)
        if (outcome := found.outcome) is None:
            return found._replace(refusal=rejections[-1] if rejections else None)
        nodes = tuple(pod.node or "" for pod in outcome.started)
        proposal = ReclaimProposal(
            reclaimer, givers.asked, tuple(outcome.evicted()), ZERO, check_reclaim_rules(outcome), nodes
        )
        return found._replace(proposal=proposal)

    def preempt(self, work: Work, lower: Turns) -> Finding:
        """Search for lower-priority victims in the job's own queue."""

        def pods_to_evict(victim: Work) -> tuple[JobPod, ...]:
            is_lower = victim.job.queue == work.job.queue and victim.job.priority < work.job.priority
            return self._next_victim_pods(victim, work) if is_lower else ()

        if lower.fork().next() is None:
            return Finding()
        return self._search_victims(work, lower, pods_to_evict, lambda _: True)

    def _next_victim_pods(self, victim: Work, pending_job: Work) -> tuple[JobPod, ...]:
        shares, options = self._session.shares, self._session.options
        return victim.next_piece(whole=may_stop(victim.job, pending_job.job.queue, shares, self._now, options))

    def _search_victims(
        self,
        work: Work,
        eviction_order: Turns,
        pods_to_evict: Callable[[Work], tuple[JobPod, ...]],
        is_outcome_allowed: Callable[[Outcome], bool],
        may_allow: Precheck | None = None,
    ) -> Finding:
        pods = work.next_pods()
        if not self._capacity_if_all_evicted.may_hold(pods):
            return Finding()
        if self.effort > 0:
            solver = Solver(
                self._session,
                self._iter_victims_in_kai_order(eviction_order.fork(), pods_to_evict),
                is_outcome_allowed,
                may_allow,
                _MAX_SCENARIOS,
            )
            outcome = solver.solve(work)
            shortened = solver.gave_up or self.effort <= 0
            self.effort -= solver.effort
            if outcome is not None or not shortened:
                return Finding(outcome, solver.ahead, shortened)
        solver = Solver(
            self._session,
            self._iter_victims_node_by_node(eviction_order, pods_to_evict, pods),
            is_outcome_allowed,
            may_allow,
            _MAX_SCENARIOS_SHORTENED,
        )
        return Finding(
            solver.solve(work), solver.ahead, shortened=solver.effort > 0 or eviction_order.next() is not None
        )

    def _iter_victims_in_kai_order(
        self, eviction_order: Turns, pods_to_evict: Callable[[Work], tuple[JobPod, ...]]
    ) -> Iterator[VictimPiece]:
        """Yield the candidate victims in the order that KAI uses."""
        while self.effort > 0 and (victim := eviction_order.next()) is not None:
            self.effort -= 1
            pods = pods_to_evict(victim)
            eviction_order.done(victim.without(pods) if pods else None, victim.allocated() if pods else None)
            if pods:
                yield VictimPiece.of(victim.job, pods)

    def _iter_victims_node_by_node(
        self, eviction_order: Turns, pods_to_evict: Callable[[Work], tuple[JobPod, ...]], pending_pods: Sequence[JobPod]
    ) -> Iterator[VictimPiece]:
        """Yield each candidate victim, followed by the other candidates on its nodes.

        Nodes that cannot fit a pending pod even after all evictions are skipped.
        """
        room, seen, left = self._session.room, set[str](), _MAX_NODES_SHORTENED * len(pending_pods)
        sizes, has_room = {pod._replace(name="") for pod in pending_pods}, room.may_hold(pending_pods)

        def candidate_nodes(victim: Work) -> list[str]:
            nodes = {room.home(pod.node or ""): None for pod in victim.held}
            return [
                node
                for node in nodes
                if has_room or any(self._capacity_if_all_evicted.fits(pod, node) for pod in sizes)
            ]

        while left and (
            first := eviction_order.next(useful=lambda each: each.job.name not in seen and bool(candidate_nodes(each)))
        ):
            left -= 1
            eviction_order.done(None, first.allocated())
            neighbors = [*self._evictable_jobs_by_node.get(node, ()) for node in candidate_nodes(first)]
            for victim in (first, *neighbors):
                rest = None if victim.job.name in seen else victim
                seen.add(victim.job.name)
                while rest is not None and (piece := pods_to_evict(rest)):
                    yield VictimPiece.of(victim.job, piece)
                    rest = rest.without(piece)

    @cached_property
    def _evictable_jobs(self) -> list[Work]:
        return [each for each in self._session.works.values() if can_give(each)]

    @cached_property
    def _evictable_jobs_by_node(self) -> dict[str, list[Work]]:
        """The jobs with evictable pods on each node, least important first."""
        found: dict[str, list[Work]] = {}
        for work in sorted(self._evictable_jobs, key=Work.rank, reverse=True):
            for node in {self._session.room.home(pod.node or "") for pod in work.held}:
                found.setdefault(node, []).append(work)
        return found

    @cached_property
    def _capacity_if_all_evicted(self) -> Room:
        """The nodes' free capacity if all preemptible pods were evicted, which is an upper bound for any set of victims."""
        return self._session.room.without(*work.held for work in self._evictable_jobs)


class _ReclaimPrecheck:
    """A test of whether the reclaim rules could accept a scenario, which is much cheaper than its simulation.

    If all nodes together lack two GPUs for a job, moving pods cannot help: victims with two GPUs must be evicted. The
    scenario fails if the rules protect too many of its victims for that. The same holds for CPU and memory.
    """

    def __init__(self, session: Session, reclaimer: Reclaimer) -> None:
        self._session, self._reclaimer = session, reclaimer
        self._path = {share.queue.name for share in ancestry(session.shares, reclaimer.queue)}

    def may_allow(self, pods: Sequence[JobPod], victims: Sequence[VictimPiece]) -> bool:
        """Return False if the rules would reject every way to start these pods at the expense of these victims."""
        request = summed(pod.amounts for pod in pods)
        shortage = minus(request, self._session.room.free_in_all())
        position = next((each for each in (2, 1, 0) if shortage[each] > _ROUNDING), None)  # GPUs are the scarcest
        if position is None or not have_exact_requests(chain(pods, *(piece.pods for piece in victims))):
            return True
        shares, options, part = self._session.shares, self._session.options, replace(self._reclaimer, resources=request)
        holders = Counter(
            (each.job.queue, pod.amounts) for each in victims for pod in each.pods if pod.amounts[position]
        )
        missing, closest, protected = shortage[position], 0, list[tuple[int, float]]()
        for (queue, amounts), count in holders.items():
            closeness = sum(share.queue.name in self._path for share in ancestry(shares, queue))
            if is_protected(shares, part, Victims(queue, (amounts,)), RESOURCES[position], options):
                protected.append((closeness, count * amounts[position]))
            else:
                missing, closest = missing - count * amounts[position], max(closest, closeness)
                if missing <= _ROUNDING:
                    return True
        return missing - sum(amount for closeness, amount in protected if closeness < closest) <= _ROUNDING


def _group_into_eviction_units(victims: Iterable[VictimPiece], evicted: Iterable[VictimPiece]) -> list[VictimPiece]:
    """Group the evicted pods into the victims that the reclaim rules check.

    Each pod in excess of its job's minimum gang size is one victim. The job's remaining pods together are another.
    """
    names = {pod.name for piece in evicted for pod in piece.pods}
    of_job: dict[str, list[VictimPiece]] = {}
    for piece in victims:
        of_job.setdefault(piece.job.name, []).append(piece)
    found: list[VictimPiece] = []
    for pieces in of_job.values():
        job, core = pieces[0].job, list[JobPod]()
        left = Counter({leaf.name: leaf.least for leaf in job.gang.leaves()})
        for pod in (*piece.pods for piece in pieces):
            part = pod.part if job.gang.parts else ""
            left[part] -= 1
            if pod.name in names and left[part] >= 0 and not job.semi_preemptible:
                core.append(pod)
            elif pod.name in names:
                found.append(VictimPiece.of(job, (pod,)))
        if core:
            found.append(VictimPiece.of(job, tuple(core)))
    return found


class Failures:
    """A record of the jobs that a scheduler action failed to start.

    As in KAI, the action uses it to skip similar jobs that are at least as large as a failed one.
    """

    def __init__(self, *, by_queue: bool) -> None:
        self._by_queue = by_queue
        self._smallest: dict[object, Work] = {}

    def precedent(self, work: Work) -> str:
        """Return the name of a similar job that is no larger and has already failed to start, or "" if there is none."""
        failed = self._smallest.get(self._scheduling_signature(work))
        if failed is None or any(
            ours != theirs and _is_within_bounds(ours, theirs)
            for ours, theirs in _zip_pending_pod_requests(work, failed)
        ):
            return ""
        return failed.job.name

    def add(self, work: Work) -> None:
        """Record that the action found no victims for a job."""
        failed = self._smallest.setdefault(self._scheduling_signature(work), work)
        if all(_is_within_bounds(ours, theirs) for ours, theirs in _zip_pending_pod_requests(work, failed)):
            self._smallest[self._scheduling_signature(work)] = work

    def _scheduling_signature(self, work: Work) -> object:
        job = work.job
        pods = Counter((pod.part, pod.selector, pod.needs) for pod in work.waiting)
        levels = tuple((part.topology, part.preferred) for part in job.gang.all_parts())
        return job.queue if self._by_queue else "", job.priority, levels, frozenset(pods.items())


def _zip_pending_pod_requests(work: Work, other_work: Work) -> Iterator[tuple[Sequence[float], Sequence[float]]]:
    return zip(
        sorted(pod.amounts for pod in work.waiting), sorted(pod.amounts for pod in other_work.waiting), strict=False
    )


def _is_within_bounds(amounts: Sequence[float], bounds: Sequence[float]) -> bool:
    return all(amount <= bound for amount, bound in zip(amounts, bounds, strict=True))

"""One scheduling cycle, with decisions made in the same order as in KAI-Scheduler.

1. Select the jobs that can be considered (`hindrance`).
2. Pick the next job (`pinfold.parts.queues.simulator.turns`). A job that cannot start is skipped until the next action.
3. Pick its next pods: those needed to reach its minimum, or else one pod. Limits, quota, fair share and node
   capacity are checked for these pods only.
4. Run the action: place pods on free capacity (allocate), move running pods (consolidate), evict pods of other
   queues (reclaim), or evict lower-priority pods in the same queue (preempt). The last three try each job once and
   find victims through `pinfold.parts.queues.simulator.victims`. Evicted pods are pending again from the next cycle.
5. Evict the gangs that run with fewer pods than their minimum.

Allocate also uses the capacity that terminating pods will release. Victims are scheduled again together with the pending job, so
a victim can stay, move, or take the capacity back. A queue's own minimum runtime takes precedence over the shard's default.

Source: KAI-Scheduler pkg/scheduler/actions.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.parts.queues.rules.capacity import explained, job_over_capacity
from pinfold.parts.queues.rules.charge import charge_shares
from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import minus, summed
from pinfold.parts.queues.rules.reclaim import Reclaimer, Strategy, can_reclaim
from pinfold.parts.queues.rules.reclaim_decision import TakeBack
from pinfold.parts.queues.rules.tree import QueueTree, ancestry
from pinfold.parts.queues.simulator.deferred_resize import growing, search_for_resize
from pinfold.parts.queues.simulator.gang import is_met, place
from pinfold.parts.queues.simulator.ignored import IgnoredConstraint, find_ignored_constraints
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reasons import (
    SHORTENED,
    hindrance,
    is_bounded,
    no_room,
    why_first,
    why_no_preemption,
    why_no_reclaim,
    why_no_scenario,
)
from pinfold.parts.queues.simulator.reclaim_search import (
    ReclaimProposal,
    Trial,
    VictimPiece,
    can_give,
    candidates,
    search_reclaim,
    victim_order,
)
from pinfold.parts.queues.simulator.room import JobPod, Room
from pinfold.parts.queues.simulator.scenario import Outcome, Session
from pinfold.parts.queues.simulator.steady_shares import SteadyShares, search_steady, told
from pinfold.parts.queues.simulator.turns import Turns, Work
from pinfold.parts.queues.simulator.victims import Failures, Finding, VictimSearch
from pinfold.parts.queues.values import ZERO, QueueShares, ResourceQuantities


class EventKind(StrEnum):
    """The scheduler action that started or evicted a job."""

    ALLOCATED = "allocated"
    CONSOLIDATED = "consolidated"
    RECLAIMED = "reclaimed"
    PREEMPTED = "preempted"
    EVICTED = "evicted"  # the job was stopped because its gang ran with too few pods


_EVICTING_ACTIONS = frozendict(
    consolidation=EventKind.CONSOLIDATED,
    reclaim=EventKind.RECLAIMED,
    preempt=EventKind.PREEMPTED,
)


@dataclass(frozen=True, slots=True)
class SimulatedEvent:
    """A scheduling decision in a simulation: a job starts, gains pods or is evicted."""

    round: int
    kind: EventKind
    job: str
    queue: str
    victims: tuple[str, ...] = ()  # the jobs whose pods were evicted or moved for this job
    strategies: tuple[Strategy, ...] = ()
    take_backs: tuple[TakeBack, ...] = ()  # the ways in which the victims could immediately reverse this reclaim
    pods: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()  # one per pod; "" if the nodes are not known
    moves: Mapping[str, str] = frozendict()  # the new node of each victim pod that moved


@dataclass(slots=True)
class Attempts:
    """The explanations recorded for one job during a scheduling cycle, such as why each action failed to start it."""

    refused: dict[EventKind, str] = field(default_factory=dict)
    proposal: ReclaimProposal | None = None
    note: str = ""  # a remark on how the job started
    surprise: str = ""  # why the job does not start although victims would free enough resources


@dataclass(frozen=True, slots=True)
class JobAnswer:
    """The scheduler's decision for one job in the next cycle."""

    job: Job
    event: SimulatedEvent | None  # None if the job does not start
    reason: str = ""  # why the job does not start, or not immediately
    refused: Mapping[EventKind, str] = frozendict()  # why each action did not start the job
    proposal: ReclaimProposal | None = None  # None if reclaim was not attempted
    victims: tuple[VictimPiece, ...] = ()
    ignored: tuple[IgnoredConstraint, ...] = ()  # constraints that were not checked


class Cycle:
    """The mutable state of the simulated cluster during scheduling cycles.

    now: the current Unix time, which determines whether preemption delays have passed.
    explained: the name of the job for which detailed reasons are recorded. The reasons of other jobs can then be empty.
    before_trial: called before each job and each scenario is tried. It may raise, to end a run that is no longer needed.
    """

    def __init__(
        self,
        tree: QueueTree,
        jobs: Iterable[Job],
        shares: QueueShares,
        total: ResourceQuantities,
        room: Room,
        options: QueueOptions,
        now: float = 0.0,
        explained: str = "",
        before_trial: Callable[[], None] = lambda: None,
    ) -> None:
        self._explained, self._before_trial = explained, before_trial
        self.works = {job.name: Work(job) for job in jobs}
        self.shares = dict(shares)
        self.attempts: dict[str, Attempts] = {}
        # the most recent victims of each job, by the evicting job's name
        self.victims: dict[str, tuple[VictimPiece, ...]] = {}
        self._tree, self._total, self._options, self._now = tree, total, options, now
        self._room = room.without(pod for work in self.works.values() for pod in work.job.pods if pod.leaving)
        self._idle = self._room.idle = room.copy()
        self._room.spread = options.spread
        self.shortened = False  # a search for victims was less thorough than KAI's
        self._effort = options.search_effort
        self._exclude_terminating_pods()
        self._schedulable = {name for name, work in self.works.items() if not hindrance(work.job, tree)}
        self._pending = {name: work for name, work in self.works.items() if work.waiting and name in self._schedulable}
        self._of_queue: dict[str, list[Work]] = {}
        for work in self.works.values():
            self._of_queue.setdefault(work.job.queue, []).append(work)
        self._growing = [
            work
            for work in self.works.values()
            if options.deferred_resize_preemption and any(pod.deferred for pod in work.held)
        ]
        self._moved: dict[str, Work] = {}  # jobs whose pods have started or stopped
        self._steady: SteadyShares | None = None
        if options.steady_fair_share_reclaim:
            self._steady = SteadyShares(tree, self.shares, total, options)
        self._order: Turns | None = None  # the eviction order of all victims
        self._waiting: Turns | None = None  # the job order of the current action
        self._open: set[str] = set()  # jobs that the current action has not tried yet

    def run(self, number: int = 1) -> Iterator[SimulatedEvent]:
        """Run one scheduling cycle: run all configured scheduler actions in order, and yield their events."""
        self.attempts = {}
        if number > 1:
            self._prepare_next_cycle()
        for action in self._options.actions:
            if action == "allocate":
                yield from self._run_allocate_action(number)
            elif action == "stalegangeviction":
                yield from self.evict_stale(number)
            elif (kind := _EVICTING_ACTIONS.get(action)) is not None:
                yield from self._run_evicting_action(number, kind)
                if kind is not EventKind.CONSOLIDATED:
                    yield from self._evict_for_resizes(number, kind)

    def _prepare_next_cycle(self) -> None:
        """Advance to the next cycle: remove terminating pods, start the pods that waited for them, and requeue evicted pods."""
        self._room.idle = self._waiting = None
        self._idle = self._room.idle = self._room.copy()
        for work in list(self._moved.values()):
            if work.evicted or work.promised:
                work.waiting, work.evicted, work.promised = [*work.evicted, *work.waiting], (), ()
                self._update_job_order(work)

    def has_room(self, work: Work) -> bool:
        """Return whether the job's next pending pods could start now, without any eviction."""
        return bool(work.next_pods()) and Trial(work, self.shares, self._room, self._options).nodes() is not None

    def evict_stale(self, number: int, *, later: bool = False) -> Iterator[SimulatedEvent]:
        """Evict gangs that have run below their minimum size for longer than the grace period.

        later: whether to treat the grace period as already expired.
        """
        for work in list(self.works.values()):
            job, held = work.job, tuple(work.held)
            if not held or (job.gang.least <= 1 and not job.gang.parts) or is_met(job.gang, held):
                continue
            grace = self._options.staleness_seconds if job.stale_seconds is None else job.stale_seconds
            over = job.stale_since is not None and self._now >= job.stale_since + grace
            if grace < 0 or not (later or over):
                continue
            piece = VictimPiece(job, summed(pod.amounts for pod in held), held)
            self._evict([piece])
            yield SimulatedEvent(number, EventKind.EVICTED, job.name, job.queue, pods=tuple(pod.name for pod in held))

    def jobs(self) -> Iterator[Job]:
        """Yield the jobs in their current state."""
        return (work.now() if name in self._moved else work.job for name, work in self.works.items())

    def state(self) -> frozenset[object]:
        """Return a fingerprint of how the pods' node assignments have changed since the start of the simulation.

        Equal fingerprints mean equal states.
        """

        def placement_fingerprint(pods: Iterable[JobPod]) -> tuple[object, ...]:
            return tuple(sorted((*pod.amounts, pod.node or "") for pod in pods))

        found = (
            (name, placement_fingerprint(work.held), placement_fingerprint(work.job.held))
            for name, work in self._moved.items()
        )
        return frozenset((name, now) for name, now, before in found if now != before)

    def _jobs_in_scheduling_order(self, action: EventKind) -> Turns:
        """Return the pending jobs that a scheduler action may try to start, in scheduling order."""
        works = [
            work
            for work in self._pending.values()
            if work.next_pods()
            and (action is EventKind.ALLOCATED or work.job.delayed_until <= self._now)
            and (action is not EventKind.CONSOLIDATED or work.preemptible)
        ]
        self._open = {work.job.name for work in works}
        enters = None if self._steady is None else self._steady.may_enter
        return Turns(works, self.shares, self._total, self._options, enters=enters)

    def _run_allocate_action(self, cycle_number: int) -> Iterator[SimulatedEvent]:
        turns, started = self._jobs_in_scheduling_order(EventKind.ALLOCATED), dict[str, list[tuple[str, str]]]()
        self._waiting = None
        while (work := turns.next()) is not None:
            self._before_trial()
            if (rejection := self._start_without_eviction(work, started)) is not None:
                self._record_failure(work, EventKind.ALLOCATED, rejection)
            turns.done(work if rejection is None and work.next_pods() else None)
        for name, pods in started.items():
            names, nodes = zip(*pods, strict=True)
            queue = self.works[name].job.queue
            yield SimulatedEvent(cycle_number, EventKind.ALLOCATED, name, queue, pods=names, nodes=nodes)

    def _start_without_eviction(self, work: Work, started_pods_by_job: dict[str, list[tuple[str, str]]]) -> str | None:
        """Start the next pods of a job on free capacity. Return None on success, or the reason why they cannot start."""
        pods, job = work.next_pods(), work.job
        bounded = summed(pod.bounded or pod.amounts for pod in pods)
        capacity = job_over_capacity(
            self.shares, job.queue, bounded, preemptible=work.preemptible, options=self._options
        )
        if not capacity.schedulable:
            return explained(capacity)
        nodes = place(job.gang, self._room, pods, work.held)
        if nodes is None:
            return no_room(pods, self._room) if self._explained in ("", job.name) else ""
        located = [self._room.located(pod, node) for pod, node in zip(pods, nodes, strict=True)]
        self._start_pods(work, located, immediately=self._bind_to_idle_capacity(located))
        started_pods_by_job.setdefault(job.name, []).extend(
            (pod.name, node) for pod, node in zip(pods, nodes, strict=True)
        )
        return None

    def _exclude_terminating_pods(self) -> None:
        """Remove terminating pods from their queues' allocations and requests, and recompute the fair shares."""
        leaving = [work.job for work in self.works.values() if any(pod.leaving for pod in work.job.pods)]
        for job in leaving:
            asked, held, fixed = (
                summed(pod.amounts for pod in pods if pod.leaving) for pods in (job.pods, job.held, job.core(job.held))
            )
            charge_shares(self.shares, job.queue, minus(ZERO, held), minus(ZERO, fixed))
            for share in ancestry(self.shares, job.queue):
                self.shares[share.queue.name] = replace(share, request=minus(share.request, asked))
        if leaving:
            fair = divide_cluster(self._tree, self.shares, self._total, self._options).shares
            self.shares = {name: replace(share, fair_share=fair[name]) for name, share in self.shares.items()}

    def _bind_to_idle_capacity(self, pods: Sequence[JobPod]) -> bool:
        """Bind the pods to node capacity that is free right now, and return whether all of them fit.

        If any pod must wait for a terminating pod, no pod is bound.
        """
        for count, pod in enumerate(pods):
            if not self._idle.fits(pod, pod.node or ""):
                for bound in pods[:count]:
                    self._idle.give_back(bound)
                return False
            self._idle.take(pod, pod.node or "")
        return True

    def _run_evicting_action(self, cycle_number: int, action: EventKind) -> Iterator[SimulatedEvent]:
        """Run a consolidation, reclaim or preempt action, trying each pending job once."""
        turns = self._waiting = self._jobs_in_scheduling_order(action)
        session = replace(self._create_scheduling_session(), only_moves=action is EventKind.CONSOLIDATED)
        search = VictimSearch(session, self._now, self._effort)
        failures = Failures(by_queue=action is not EventKind.CONSOLIDATED)
        while (work := turns.next()) is not None:
            self._before_trial()
            self._open.discard(work.job.name)
            event = (
                self._try_start_with_victims(work, action, search, failures, cycle_number) if work.next_pods() else None
            )
            if event is None and action is EventKind.RECLAIMED and work.next_pods():
                event = self._reclaim_steady_fair_share(work, cycle_number)
            turns.done()
            if event is not None:
                yield event
        self._effort = search.effort

    def _create_scheduling_session(self) -> Session:
        waiting: dict[str, list[Work]] = {}
        for work in self._pending.values():
            for share in ancestry(self.shares, work.job.queue):
                waiting.setdefault(share.queue.name, []).append(work)
        return Session(self.works, waiting, self.shares, self._total, self._room, self._options, self._before_trial)

    def _try_start_with_victims(
        self, work: Work, action: EventKind, search: VictimSearch, failures: Failures, cycle_number: int
    ) -> SimulatedEvent | None:
        """Search for victims for one job. If the search succeeds, evict or move them and start the job."""
        reclaimer = Reclaimer(work.job.queue, summed(pod.amounts for pod in work.next_pods()), work.preemptible)
        precedent = failures.precedent(work) if self._options.scheduling_signatures else ""
        barred = action is EventKind.RECLAIMED and not can_reclaim(self.shares, reclaimer, self._options).allowed
        if barred or precedent:
            found = Finding()
        elif action is EventKind.CONSOLIDATED:
            found = search.consolidate(work, self._get_eviction_order)
        elif action is EventKind.RECLAIMED:
            found = search.reclaim(
                work, reclaimer, self._get_eviction_order(), explains=work.job.name == self._explained
            )
        else:
            found = search.preempt(work, self._find_lower_priority_jobs(work))
        self.shortened |= found.shortened
        if work.job.name == self._explained:
            self._record_search_reasons(work, action, found, precedent)
        if found.outcome is None:
            if not barred and not precedent:
                failures.add(work)
            return None
        event = self._evict_victims_and_start_job(work, found.outcome, cycle_number, action)
        if found.proposal is None or (scenario := found.proposal.decision.scenario) is None:
            return event
        strategies = tuple(dict.fromkeys(each.strategy for each in scenario.taken))
        return replace(event, strategies=strategies, take_backs=found.proposal.decision.take_backs)

    def _record_search_reasons(
        self, work: Work, action: EventKind, search_result: Finding, similar_failed_job: str
    ) -> None:
        """Record the explanation of a job's victim search, including why the search failed if it did."""
        attempts, shares, options = self.attempts.setdefault(work.job.name, Attempts()), self.shares, self._options
        if action is EventKind.RECLAIMED:
            proposal = search_result.proposal or search_reclaim(
                work, self._get_eviction_order(), shares, self._room, options, self._now
            )
            every = candidates(self.works.values(), shares, proposal.reclaimer, options)
            attempts.proposal = replace(proposal, candidates=every)
            why = "" if proposal.possible else why_no_reclaim(attempts.proposal)
        elif action is EventKind.PREEMPTED:
            why = why_no_preemption(work, self._find_lower_priority_jobs(work), shares, self._room, options, self._now)
        else:
            return
        if search_result.outcome is None:
            attempts.refused[action] = why or why_no_scenario(search_result, similar_failed_job)
            attempts.surprise = attempts.surprise if why else attempts.refused[action]

    def _reclaim_steady_fair_share(self, work: Work, cycle_number: int) -> SimulatedEvent | None:
        if self._steady is None:
            return None
        steady, shares = self._steady, self.shares
        trial = search_steady(work, self._get_eviction_order(), shares, self._room, self._options, self._now, steady)
        nodes = None if trial is None else trial.nodes()
        if trial is None or nodes is None or not trial.taken:
            return None
        self.attempts.setdefault(work.job.name, Attempts()).note = told(steady, work.job.queue)
        pods = [pod._replace(node=node) for pod, node in zip(trial.pods, nodes, strict=True)]
        event = self._evict_victims_and_start_job(work, Outcome(trial.taken, pods), cycle_number, EventKind.RECLAIMED)
        return replace(event, strategies=(Strategy.STEADY_FAIR_SHARE,))

    def _evict_for_resizes(self, cycle_number: int, action: EventKind) -> Iterator[SimulatedEvent]:
        """Evict or move pods to make room for deferred resizes."""
        if not self._growing:
            return
        session = self._create_scheduling_session()
        search = VictimSearch(session, self._now, self._effort)
        for work in sorted(self._growing, key=Work.rank):
            if not is_met(work.job.gang, work.held) or work.job.delayed_until > self._now:
                continue
            for pod in growing(work, self._room):
                finding = search_for_resize(pod, work.job, session, search, reclaims=action is EventKind.RECLAIMED)
                self.shortened |= finding.shortened
                if finding.outcome is not None:
                    self.attempts.setdefault(work.job.name, Attempts()).note = f"to resize pod {pod.name} on its node"
                    outcome = replace(finding.outcome, started=())  # the pod is already running
                    event = self._evict_victims_and_start_job(work, outcome, cycle_number, action)
                    yield replace(event, pods=(pod.name,), nodes=(pod.node or "",))
        self._effort = search.effort

    def _get_eviction_order(self) -> Turns:
        if self._order is None:
            self._order = victim_order(self.works.values(), self.shares, self._total, self._options)
        return self._order

    def _find_lower_priority_jobs(self, work: Work) -> Turns:
        """Return the preemptible jobs of lower priority in the job's own queue, in eviction order."""
        lower = (each for each in self._of_queue[work.job.queue] if each.job.priority < work.job.priority)
        return victim_order(lower, self.shares, self._total, self._options)

    def _evict_victims_and_start_job(
        self, work: Work, outcome: Outcome, cycle_number: int, action: EventKind
    ) -> SimulatedEvent:
        """Evict or move the victims, and start the job on the freed capacity."""
        job, pieces = work.job, outcome.displaced()
        self.victims[job.name] = tuple(pieces)
        self._evict(pieces)
        for owner, pods in (*((self.works[name], [pod]) for name, pod in outcome.placed), (work, outcome.started)):
            for pod in pods:
                self._room.take(pod, pod.node or "")
            self._start_pods(owner, pods, immediately=False)
        if not outcome.evicted():  # no eviction was needed: pods moved, or an earlier job's victims freed enough
            action = EventKind.CONSOLIDATED if pieces else EventKind.ALLOCATED
        return SimulatedEvent(
            cycle_number,
            action,
            job.name,
            job.queue,
            tuple(dict.fromkeys(piece.job.name for piece in pieces)),
            pods=tuple(pod.name for pod in outcome.started),
            nodes=tuple(pod.node or "" for pod in outcome.started),
            moves={pod.name: pod.node or "" for _, pod in outcome.placed},
        )

    def _evict(self, victims: Sequence[VictimPiece]) -> None:
        """Evict the victims' pods and release their resources."""
        for piece in victims:
            victim, gone = self.works[piece.job.name], {pod.name for pod in piece.pods}
            fixed = summed(pod.amounts for pod in victim.job.core(victim.held) if pod.name in gone)
            victim.held = [pod for pod in victim.held if pod.name not in gone]
            victim.evicted = (*(pod.unplaced() for pod in piece.pods), *victim.evicted)
            charge_shares(self.shares, victim.job.queue, minus(ZERO, piece.resources), minus(ZERO, fixed))
            for pod in piece.pods:
                self._room.give_back(pod)
            self._update_job_order(victim)

    def _start_pods(self, work: Work, pods: Sequence[JobPod], *, immediately: bool) -> None:
        """Mark pods as started, and add them to their queues' allocations. Their node capacity must already be allocated.

        immediately: whether the pods start immediately, rather than after terminating pods have exited.
        """
        names = {pod.name for pod in pods}
        # fast path for the usual case, which must not scan all pods
        if names == {pod.name for pod in work.waiting[: len(pods)]}:
            del work.waiting[: len(pods)]
        else:
            work.waiting = [pod for pod in work.waiting if pod.name not in names]
        work.held.extend(pods)
        if any(pod.name in names for pod in work.evicted):  # a moved pod keeps its position in the job
            places = {pod.name: place for place, pod in enumerate(work.job.pods)}
            work.held.sort(key=lambda pod: places[pod.name])
            work.evicted = tuple(pod for pod in work.evicted if pod.name not in names)
        if not immediately:
            work.promised = (*work.promised, *sorted(names))
        core = work.job.core(work.held if work.job.semi_preemptible else pods)
        fixed = summed(pod.amounts for pod in core if pod.name in names)
        charge_shares(self.shares, work.job.queue, summed(pod.amounts for pod in pods), fixed)
        self._update_job_order(work)

    def _update_job_order(self, work: Work) -> None:
        """Update the scheduling and eviction orders after a job's pods changed."""
        self._moved[work.job.name] = work
        if work.waiting and work.job.name in self._schedulable:
            self._pending[work.job.name] = work
        else:
            self._pending.pop(work.job.name, None)
        if self._order is not None:
            self._order.changed(work, belongs=can_give(work))
        if self._waiting is not None:
            self._waiting.changed(work, belongs=work.job.name in self._open)

    def _record_failure(self, work: Work, action: EventKind, reason: str) -> None:
        self.attempts.setdefault(work.job.name, Attempts()).refused[action] = reason


def ask(
    name: str,
    tree: QueueTree,
    jobs: Iterable[Job],
    shares: QueueShares,
    total: ResourceQuantities,
    room: Room,
    options: QueueOptions,
    now: float = 0.0,
    before_trial: Callable[[], None] = lambda: None,
) -> JobAnswer:
    """Simulate one scheduling cycle, and return the decision for the named job with its reasons."""
    jobs = tuple(jobs)
    cycle = Cycle(tree, jobs, shares, total, room, options, now, name, before_trial)
    answer = _run_cycle_for_job(name, cycle, tree, shares, total, options, now)
    displaced = {piece.job.name for pieces in cycle.victims.values() for piece in pieces}
    return replace(answer, ignored=find_ignored_constraints(jobs, room, options, displaced, name))


def _run_cycle_for_job(
    job_name: str,
    cycle: Cycle,
    tree: QueueTree,
    shares: QueueShares,
    total: ResourceQuantities,
    options: QueueOptions,
    now: float,
) -> JobAnswer:
    """Run the scheduling cycle until the named job starts or the cycle ends, and return the decision for that job."""
    work = cycle.works[job_name]
    job, pods = work.job, work.next_pods()
    waits = next((pod for pod in work.held if pod.deferred), None)
    if why := hindrance(job, tree) or ("" if pods or (waits and options.deferred_resize_preemption) else job.idle):
        if waits is not None and not pods:
            why += (
                f"; the resize of pod {waits.name} is deferred, and KAI does not evict pods to make room for a resize "
                "unless the scheduler runs with --deferred-resize-preemption"
            )
        return JobAnswer(job, None, why)
    at_first = cycle.has_room(work)
    before = list[SimulatedEvent]()
    for event in cycle.run():
        if event.job == job_name and event.kind is not EventKind.EVICTED:
            attempts = cycle.attempts.get(job_name, Attempts())
            reason, victims = attempts.note, cycle.victims.get(job_name, ())
            if work.promised and not victims:
                late = ", ".join(dict.fromkeys(pod.node or "nodes" for pod in work.held if pod.name in work.promised))
                reason = f"the job starts when the terminating pods on {late} have exited"
            return JobAnswer(
                job, event, _append_truncated_search_note(reason, cycle), attempts.refused, attempts.proposal, victims
            )
        before.append(event)
    attempts = cycle.attempts.get(job_name, Attempts())
    rejected = attempts.refused
    if not pods:
        return JobAnswer(
            job, None, f"evicting pods would not free enough resources on the node of pod {waits and waits.name}"
        )
    lacks = rejected.get(EventKind.ALLOCATED, "the scheduler's allocate action is disabled")
    takers = [event.job for event in before if event.victims]
    if takers and cycle.has_room(work):
        reason = f"{lacks}; evictions for {takers[-1]} free enough resources, so this job can start in a later cycle"
    elif at_first and before:
        first = ", ".join(event.job for event in before[:3])
        reason = f"jobs ahead of this one use up the free capacity: {first}" + (
            " and others" if len(before) > 3 else ""
        )
        reason += f"; {why_first(cycle.works[before[0].job].job, job, shares, total, options)}"
    elif job.delayed_until > now:
        reason = f"{lacks}; the job's preemption delay expires in {job.delayed_until - now:.0f} s"
    elif attempts.surprise:
        reason = f"{lacks}; {attempts.surprise}"
    elif attempts.proposal is None or is_bounded(attempts.proposal):
        reason = lacks
    else:
        reason = f"{lacks}; {rejected[EventKind.RECLAIMED]}"
    return JobAnswer(job, None, _append_truncated_search_note(reason, cycle), rejected, attempts.proposal)


def _append_truncated_search_note(reason: str, cycle: Cycle) -> str:
    return "; ".join(filter(None, (reason, SHORTENED if cycle.shortened else "")))

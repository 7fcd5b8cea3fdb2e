"""The reclaim rules for the waiting pods of one host. What does not depend on the pod is computed once."""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.parts.queues.host.branches import ROUNDING, Branch, Candidate
from pinfold.parts.queues.host.deficits import Deficit, Holdings, RoomNeeded, VictimChoice
from pinfold.parts.queues.host.judge import ReclaimJudge
from pinfold.parts.queues.host.victims import SEARCH_EFFORT, VictimSearch
from pinfold.parts.queues.rules.charge import charge_shares
from pinfold.parts.queues.rules.derivation import QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import fits, plus, summed
from pinfold.parts.queues.rules.reclaim import (
    QueueLevel,
    Reclaimer,
    can_reclaim,
    explain,
    keeps_victim,
    level_queues,
    reclaimable,
)
from pinfold.parts.queues.rules.tree import ancestry
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reclaim_search import may_stop
from pinfold.parts.queues.values import UNLIMITED, QueueShares, ResourceQuantities
from pinfold.reconcile.queue_gate import Victim

_TOTAL_EFFORT = 2 * SEARCH_EFFORT  # for all waiting pods together
_LOOKAHEAD_EFFORT = SEARCH_EFFORT // 20
_TOO_LITTLE = "the evictions that the reclaim rules allow would not make room for it"
_CUT_SHORT = "the search for victims has reached its limit without a result"


@dataclass(slots=True)
class _Reach:
    """The candidates as one reclaiming queue sees them."""

    # by the name of the victims' side
    levels: dict[str, QueueLevel] = field(default_factory=dict)
    candidates: dict[str, list[Candidate]] = field(default_factory=dict)
    protected: dict[str, str] = field(default_factory=dict)  # by UID: why the others are no victims


class HostReclaimRules:
    """The reclaim rules for one state of the node and the queues. Not thread-safe.

    total: the capacity that the queues share.
    candidates: the preemptible pods of valid queues, each with the Unix time of its admission.
    """

    def __init__(
        self,
        shares: QueueShares,
        total: ResourceQuantities,
        options: QueueOptions,
        now: float,
        candidates: Sequence[tuple[Candidate, float]],
        as_reclaimer: Callable[[Pod], Reclaimer],
    ) -> None:
        self._shares = shares
        self._total = total
        self._options = options
        self._now = now
        self._as_reclaimer = as_reclaimer
        self._started = {candidate.uid: started for candidate, started in candidates}
        self._by_queue: dict[str, list[Candidate]] = {}
        for candidate, _ in candidates:
            self._by_queue.setdefault(candidate.queue, []).append(candidate)
        self._effort = _TOTAL_EFFORT
        self._reaches: dict[str, _Reach] = {}
        self._branches: dict[Hashable, Branch | None] = {}
        self._below: dict[tuple[str, int], Holdings] = {}

    def find_obstacle(self, reclaimer: Pod, beside: Sequence[Pod] = ()) -> str:
        """Return why a waiting pod may not reclaim at all, or "". The pods in `beside` count as admitted to its queue."""
        own, shares = self._as_reclaimer(reclaimer), self._shares
        if own.queue not in shares:
            return f"its queue {own.queue} is unknown or invalid" if own.queue else "it is in no queue"
        if beside:
            shares = {share.queue.name: share for share in ancestry(shares, own.queue)}
            charge_shares(shares, own.queue, summed(self._as_reclaimer(pod).resources for pod in beside))
        refusal = can_reclaim(shares, own, self._options).refusal
        if refusal is None and not own.preemptible:  # no victim helps with the quota of an ancestor
            refusal = reclaimable(shares, own, (), self._options).refusal
        return "" if refusal is None else _describe_failure(refusal)

    def explain_protection(self, reclaimer: Pod) -> Mapping[str, str]:
        """Return why the rules keep each candidate of another queue from being a victim, by UID."""
        own = self._as_reclaimer(reclaimer)
        reach = self._get_reach(own.queue)
        reasons = dict(reach.protected)
        for name, candidates in reach.candidates.items():
            branch = self._find_branch(own, name)
            if branch is None or not (branch.excess or branch.yields_to_priority):
                bound = "quota" if self._is_under_quota(own, reach.levels[name]) else "fair share"
                reasons |= {candidate.uid: f"queue {name} is within its {bound}" for candidate in candidates}
        return reasons

    def choose_victims(self, room: RoomNeeded, spared: Collection[str] = ()) -> VictimChoice:
        """Choose the victims for a pod that may reclaim, among the candidates whose UIDs are not in `spared`."""
        own, branches = self._as_reclaimer(room.pod), []
        for name in self._get_reach(own.queue).candidates:
            branch = self._find_branch(own, name)
            if branch is not None and (branch.excess or branch.yields_to_priority):
                branches.append(branch.without(spared))
        if not any(branch.candidates for branch in branches):
            return VictimChoice(obstacle="no pod may be evicted")
        limits = self._find_limit_deficits(own)
        judge = ReclaimJudge(self._shares, self._total, self._options, own, branches, self._by_queue)
        # Most pods that keep waiting fail here, which is much quicker than listing their places.
        requests = {CPU: int(own.resources.cpu), MEMORY: int(own.resources.memory)}
        if not all(map(judge.could_cover, (*limits, *room.holdings.list_request_deficits(requests)))):
            return VictimChoice(obstacle=_TOO_LITTLE)
        places = [place._replace(deficits=(*place.deficits, *limits)) for place in room.holdings.list_places(room.pod)]
        if not any(all(map(judge.could_cover, place.deficits)) for place in places):
            return VictimChoice(obstacle=_TOO_LITTLE)
        if reservation := room.find_reservation():
            return VictimChoice(obstacle=reservation)
        effort = min(self._effort, SEARCH_EFFORT if room.count_reclaims is not None else _LOOKAHEAD_EFFORT)
        search = VictimSearch(judge, room, places, effort)
        choice = search.run()
        self._effort -= effort - search.effort
        if not choice:
            return VictimChoice(obstacle=_TOO_LITTLE if search.is_complete else _CUT_SHORT)
        scenario = judge.decide(choice).scenario
        assert scenario is not None
        return VictimChoice(
            [
                Victim(victim.uid, victim.queue, str(taken.strategy), explain(taken, self._options).describe())
                for victim, taken in zip(choice, scenario.taken, strict=True)
            ]
        )

    def _get_reach(self, queue: str) -> _Reach:
        if queue in self._reaches:
            return self._reaches[queue]
        reach = self._reaches[queue] = _Reach()
        for other, candidates in self._by_queue.items():
            level = level_queues(self._shares, queue, other)
            assert level is not None
            side = level.victim_side.queue.name
            for candidate in candidates:
                job = Job(candidate.uid, other, preemptible=True, started=self._started[candidate.uid])
                if other == queue:
                    reach.protected[candidate.uid] = "it is in the same queue"
                elif level.reclaimer_side is level.victim_side:  # the rules compare two branches of the tree
                    reach.protected[candidate.uid] = f"queue {side} contains both pods' queues"
                elif not may_stop(job, queue, self._shares, self._now, self._options):
                    reach.protected[candidate.uid] = "it has not run for its queue's minimum runtime"
                else:
                    reach.levels[side] = level
                    reach.candidates.setdefault(side, []).append(candidate)
        return reach

    def _is_under_quota(self, own: Reclaimer, level: QueueLevel) -> bool:
        ours = level.reclaimer_side
        return fits(plus(ours.allocated, own.resources), ours.queue.deserved, self._options.profile.tolerance)

    def _find_branch(self, own: Reclaimer, name: str) -> Branch | None:
        """Return the branch with this name; None if its pods are no candidates for this reclaimer."""
        reach = self._get_reach(own.queue)
        level, candidates = reach.levels[name], reach.candidates[name]
        is_under_quota = self._is_under_quota(own, level)
        requested = tuple(map(bool, own.resources))
        key = (own.queue, name, is_under_quota, requested)  # all that `keeps_victim` reads of the reclaimer
        if key not in self._branches:
            branch = None
            if keeps_victim(self._shares, own, name, self._options).allowed:
                branch = Branch.of(level, candidates, self._options, is_under_quota=is_under_quota)
            self._branches[key] = branch
        return self._branches[key]

    def _find_limit_deficits(self, own: Reclaimer) -> list[Deficit]:
        """Return what the reclaimer lacks below the limits of its queue's ancestors."""
        deficits = []
        for share in ancestry(self._shares, own.queue):
            for index, limit in enumerate(share.queue.limit if share.queue.has_resources else ()):
                missing = share.allocated[index] + own.resources[index] - limit
                if limit != UNLIMITED and own.resources[index] and missing > self._options.profile.tolerance:
                    deficits.append(
                        Deficit(missing * (1 - ROUNDING), self._get_holdings_below(share.queue.name, index))
                    )
        return deficits

    def _get_holdings_below(self, ancestor: str, index: int) -> Holdings:
        if (ancestor, index) not in self._below:
            sizes: dict[str, float] = {}
            for queue, candidates in self._by_queue.items():
                if self._shares[ancestor] in ancestry(self._shares, queue):
                    sizes |= {candidate.uid: candidate.resources[index] for candidate in candidates}
            self._below[ancestor, index] = Holdings.of(sizes)
        return self._below[ancestor, index]


def _describe_failure(step: QueueStep) -> str:
    amounts = ", ".join(step.format_details())
    return f"a pod may reclaim only if {step.rule} (queue {step.queue}, {step.resource}: {amounts})"

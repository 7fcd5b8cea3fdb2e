"""The search for the pods of one host to evict: the reclaim rules must allow it, and the node must then admit the reclaimer.

Neither condition implies the other. The rules allow only so much from a queue, and only some pods hold the CPUs or memory that
the reclaimer accepts. For each place in which it could run, a depth-first search takes the preferred holder of what is still
missing there. It backtracks only if that fails, needs the priority rule, or leaves a victim that could reclaim in turn.

Every result is minimal: without any one of its victims, the reclaimer would not fit. Among the results, the best one has the
fewest victims of the priority rule, then the fewest that could reclaim in turn, and then the preferred victims.

The preferred victims are the pods whose manifest is deleted, then those of queues over their fair share, of queues over their
quota, and of the last queue in order. Pods are evicted one by one, not as gangs. The search always tries the preferred pods of
each NUMA node, L3 cache or core type. It tries other combinations only up to a limit, and `pinfold status` says if it has
reached that.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest
from typing import Any, NamedTuple

from pinfold.parts.queues.host.branches import ROUNDING, Branch, Candidate
from pinfold.parts.queues.host.deficits import Deficit, Holders, Place, RoomNeeded
from pinfold.parts.queues.host.judge import Choice, ReclaimJudge

# Effort is counted in candidates that are looked at, each of which takes a few microseconds.
SEARCH_EFFORT = 60_000
_STEP_EFFORT = 20  # besides the candidates
_TRIAL_EFFORT = 200  # of an admission, likewise
_LOOKAHEAD_EFFORT = 50  # for each candidate, of a victim's own search


class Cost(NamedTuple):
    """How much harm a choice does. The smaller one is better."""

    by_priority: int  # the victims that only the priority rule allows
    reclaimers: int  # the victims that could reclaim in turn
    last: tuple[Any, ...]  # the position of the victim that should have gone last
    victims: int


@dataclass(frozen=True, slots=True)
class _Move:
    """Pods that are taken together, because they share a core."""

    uids: Holders
    victims: Choice
    kind: Hashable  # equal for interchangeable moves
    sizes: Sequence[tuple[Branch, Sequence[tuple[float, float]]]]  # see `Branch.summarize`


class VictimSearch:
    """One search for the victims of one reclaimer.

    effort: how much it may backtrack. The first attempt in each place is free.
    """

    def __init__(self, judge: ReclaimJudge, room: RoomNeeded, places: Sequence[Place], effort: int) -> None:
        self.effort = effort
        self.is_complete = True  # no choice was left untried
        self._judge = judge
        self._room = room
        self._places = places
        self._pool = {victim.uid: victim for branch in judge.branches for victim in branch.candidates}
        self._trials: dict[Holders, bool] = {}
        self._judged: dict[Holders, Cost | None] = {}
        self._best: tuple[Cost, Choice] | None = None

    def run(self) -> Choice:
        """Return the best choice that was found; nothing if there is none."""
        places = [place for place in self._places if all(map(self._judge.could_cover, place.deficits))]
        if not places or not self._fits(frozenset(self._pool)):
            return ()
        for position, place in enumerate(places):
            if place.is_fallback and self._best is not None and self._best[0][:2] == (0, 0):
                break
            moves = _Moves(self._judge, self._room, place, self._pool)
            share = max(self.effort, 0) // (len(places) - position)
            # Taking large pods first gets the most from a queue, and taking them from the nearest branch best satisfies the
            # saturation rule. Backtracking finds such a choice only among few candidates.
            if not self._search(place, moves, share // 2, prefers_large=False):
                self.is_complete &= self._search(place, moves, share // 2, prefers_large=True)
        return () if self._best is None else self._best[1]

    def _search(self, place: Place, moves: _Moves, effort: int, *, prefers_large: bool) -> bool:
        """Search one place. Return False if the effort ran out first."""
        stop_at = self.effort - effort
        is_free = not place.is_fallback
        own: Cost | None = None  # of the best choice in this place
        stack: list[tuple[Choice, frozenset[Hashable]]] = [((), frozenset())]  # the victims, and the kinds ruled out
        while stack:
            if not is_free:
                self.effort -= _STEP_EFFORT + len(self._pool)
                if self.effort < stop_at:
                    return False
            chosen, excluded = stack.pop()
            limit = self._find_priority_limit(own)
            if self._judge.count_by_priority(chosen) > limit or self._judge.is_too_saturated(chosen):
                is_free = False
                continue
            uids = frozenset(victim.uid for victim in chosen)
            missing = [(deficit, left) for deficit in place.deficits if (left := deficit.left_without(uids)) > 0]
            available = uids | {uid for uid, move in moves.single.items() if move.kind not in excluded}
            move = None
            if missing:
                if all(self._could_cover(deficit, available, limit) for deficit, _ in missing):
                    options = moves.list_open(missing[0][0], uids, available, excluded)
                    move = self._pick(options, chosen, missing[0], limit, prefers_large=prefers_large)
            elif self._fits(uids):
                cost = self._offer(chosen)
                own = cost if own is None or (cost is not None and cost < own) else own
            elif self._fits(available):  # the admission needs something that the deficits do not describe
                is_free = False
                options = (moves.single[uid] for uid in available - uids)
                move = self._pick(options, chosen, None, limit, prefers_large=False)
            if own is not None and own[:2] == (0, 0):
                break
            if move is None:
                is_free = False
                continue
            stack.append((chosen, excluded | {move.kind}))
            stack.append(((*chosen, *(victim for victim in move.victims if victim.uid not in uids)), excluded))
        return True

    def _find_priority_limit(self, own: Cost | None) -> int:
        """Return the most victims of the priority rule with which a choice can still be the best."""
        limit = len(self._pool) if self._best is None else self._best[0].by_priority
        return limit if own is None or own.reclaimers else min(limit, own.by_priority - 1)

    def _could_cover(self, deficit: Deficit, available: Holders, priority_limit: int) -> bool:
        shares = deficit.holdings.shares
        total = without_priority = 0.0
        by_priority: list[float] = []
        for branch in self._judge.branches:
            gains = [
                shares[victim.uid] for victim in branch.candidates if victim.uid in available and victim.uid in shares
            ]
            total += sum(gains)
            without_priority += min(sum(gains), branch.bound(deficit.holdings, by_priority=False))
            by_priority += gains if branch.yields_to_priority else ()
        most = min(total, without_priority + sum(nlargest(priority_limit, by_priority)))
        return most >= deficit.size * (1 - ROUNDING)

    def _pick(
        self,
        options: Iterator[_Move],
        chosen: Choice,
        missing: tuple[Deficit, float] | None,
        priority_limit: int,
        *,
        prefers_large: bool,
    ) -> _Move | None:
        """Return the move to try next: by preference one that needs no priority rule, and else the nearest and largest."""
        judge = self._judge
        uids = {victim.uid for victim in chosen}
        taken = {branch: branch.summarize(victims) for branch, victims in judge.split(chosen).items()}
        turns = judge.order_queues(chosen)
        best: tuple[tuple[Any, ...], _Move] | None = None
        for move in options:
            victims, sizes = move.victims, move.sizes
            if not uids.isdisjoint(move.uids):
                victims = tuple(victim for victim in victims if victim.uid not in uids)
                sizes = judge.summarize(victims)
            beyond = [branch for branch, more in sizes if not branch.has_excess_for(taken[branch], more)]
            if beyond and not (priority_limit and all(branch.yields_to_priority for branch in beyond)):
                continue
            gain = 0.0
            if missing is not None and (beyond or prefers_large):
                shares = missing[0].holdings.shares
                gain = min(sum(shares.get(uid, 0.0) for uid in move.uids), missing[1]) / len(victims)
            position = max((not victim.is_deleted, turns[victim.queue], victim.rank) for victim in victims)
            relief = min(map(judge.count_relieved_queues, victims)) if prefers_large else 0
            key = (bool(beyond), -relief, -gain, position)
            if best is None or key < best[0]:
                best = key, move
        return None if best is None else best[1]

    def _fits(self, uids: Holders) -> bool:
        if uids not in self._trials:
            self.effort -= _TRIAL_EFFORT + len(self._pool)
            self._trials[uids] = self._room.fits_without(uids)
        return self._trials[uids]

    def _offer(self, chosen: Choice) -> Cost | None:
        """Spare the needless victims of a choice that fits, and keep it if it is the best. Return None if it is not allowed."""
        uids = frozenset(victim.uid for victim in chosen)
        before = None
        while before != uids:  # an admission can fail with more room, so a victim that was needed may no longer be
            before = uids
            for victim in reversed(chosen):
                rest = uids - {victim.uid}
                if rest != uids and self._covers_some_place(rest) and self._fits(rest):
                    uids = rest
        if uids not in self._judged:
            self.effort -= _TRIAL_EFFORT
            choice = self._judge.arrange(tuple(victim for victim in chosen if victim.uid in uids))
            cost = self._judged[uids] = self._find_cost(choice)
            if cost is not None and (self._best is None or cost < self._best[0]):
                self._best = cost, choice
        return self._judged[uids]

    def _covers_some_place(self, uids: Holders) -> bool:
        return any(all(deficit.left_without(uids) <= 0 for deficit in place.deficits) for place in self._places)

    def _find_cost(self, choice: Choice) -> Cost | None:
        judge = self._judge
        if not choice or not judge.decide(choice).allowed:
            return None
        turns = judge.order_queues(())
        last = max((not victim.is_deleted, turns[victim.queue], victim.rank) for victim in choice)
        return Cost(int(judge.count_by_priority(choice)), self._count_reclaimers(choice), last, len(choice))

    def _count_reclaimers(self, choice: Choice) -> int:
        """Return how many victims would reclaim in turn. Without the effort to find out, count those that the rules allow to."""
        if self._room.count_reclaims is None or not (allowed := self._judge.list_reclaimers(choice)):
            return 0
        effort = len(allowed) * (_TRIAL_EFFORT + _LOOKAHEAD_EFFORT * len(self._pool))
        if effort > self.effort:
            return len(allowed)
        self.effort -= effort
        return self._room.count_reclaims([victim.uid for victim in choice], allowed)


class _Moves:
    """The moves in one place. Of interchangeable moves, the search tries only the number to take, and not which ones."""

    def __init__(self, judge: ReclaimJudge, room: RoomNeeded, place: Place, pool: Mapping[str, Candidate]) -> None:
        holdings = [deficit.holdings for deficit in place.deficits]
        groups = {holders for held in holdings for holders in held.lots if len(holders) > 1 and holders <= pool.keys()}
        memberships = Counter(*holders for holders in groups)
        numbers: dict[Hashable, int] = {}  # they are quicker to compare

        def describe(uid: str) -> Hashable:
            shares = tuple(held.shares.get(uid, 0.0) for held in holdings)
            alone = tuple(held.lots.get(frozenset([uid]), 0.0) for held in holdings)
            return judge.describe(pool[uid]), room.holdings.locate(uid), shares, alone

        def build(uids: Holders, kind: Hashable) -> _Move:
            victims = tuple(pool[uid] for uid in sorted(uids))
            return _Move(uids, victims, numbers.setdefault(kind, len(numbers)), judge.summarize(victims))

        self.single = {uid: build(frozenset([uid]), uid if uid in memberships else describe(uid)) for uid in pool}
        by_holders = {move.uids: move for move in self.single.values()}
        for holders in sorted(groups, key=sorted):
            is_separate = all(memberships[uid] == 1 for uid in holders)
            kind = frozenset(Counter(map(describe, holders)).items()) if is_separate else holders
            by_holders[holders] = build(holders, kind)
        ranked = sorted(
            by_holders.values(), key=lambda move: max((not pod.is_deleted, pod.rank) for pod in move.victims)
        )
        self._of_holdings = {held: [move for move in ranked if move.uids in held.lots] for held in holdings}

    def list_open(
        self, deficit: Deficit, chosen: Holders, available: Holders, excluded: frozenset[Hashable]
    ) -> Iterator[_Move]:
        """Yield the preferred move of each kind that frees more of a deficit, and is not ruled out."""
        listed = set(excluded)
        for move in self._of_holdings[deficit.holdings]:
            if move.kind not in listed and move.uids <= available and not move.uids <= chosen:
                listed.add(move.kind)
                yield move

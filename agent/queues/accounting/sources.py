"""Charges every pod to its queue, from two sources: the API server's pods and the agents' node reports.

If the API server's pods are watched, they decide which pods exist, on which node and in which queue. A report can only raise the
size of a pod on its own node, for example while a shrink is incomplete. The report of a stale node is ignored.

Otherwise a node counts as its report says, even when stale, and as the known pod objects say if it has no report. If the two
differ on a pod for longer than `patience_seconds`, the larger counts.

If the pods are watched or the reports are untrusted, a report cannot raise a node's total above its allocatable resources.
Time is an argument.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from operator import ge, sub
from typing import TypeAlias, TypeVar

from agent.model.state import Epoch
from agent.queues.rules.charge import NO_AMOUNTS, UTILITY_NAMESPACES, PodCharge, QueueAmounts, Totals, larger
from agent.queues.rules.tree import QueueTree

Stamp: TypeAlias = tuple[Epoch, int]  # epoch and generation: the order of a node's reports
PodCharges: TypeAlias = Mapping[str, PodCharge]  # by pod UID

_Key = TypeVar("_Key")

UNPLACED = ""  # the node of pods that have none yet


class Taken(StrEnum):
    """What became of a report."""

    APPLIED = "applied"
    OLD = "old"  # this or a later one was applied before
    GAP = "gap"  # changes to a report that never arrived: ask for a full one


@dataclass(slots=True)
class _Node:
    """What is known of one node."""

    name: str
    stamp: Stamp | None = None
    # report, api: the two views; None where that source has none
    report: dict[str, PodCharge] | None = None
    api: dict[str, PodCharge] | None = None
    claims: dict[str, PodCharge] = field(default_factory=dict)  # what follows
    differs: dict[str, float] = field(default_factory=dict)  # pods on which the views differ, and since when
    trimmed: bool = False  # its report claims more than the node has
    alone: tuple[str] = field(init=False)  # its name, as the only claimant

    def __post_init__(self) -> None:
        self.alone = (self.name,)


class Accounting:
    """The charges of all nodes. Updates cost what changed; the same reports in any order give the same sums.

    untrusted_reports: limit reports to the node's capacity even if the pods are not watched.
    """

    def __init__(self, tree: QueueTree, *, patience_seconds: float = 60.0, untrusted_reports: bool = False) -> None:
        self._untrusted = untrusted_reports
        self.totals = Totals(tree)
        self._patience = patience_seconds
        self._nodes: dict[str, _Node] = {}
        self._claimants: dict[str, tuple[str, ...]] = {}  # pod UID -> the nodes that claim it, nearly always one
        self._counted: dict[str, tuple[str, PodCharge]] = {}  # pod UID -> where it counts, and what is charged
        self._conflicts: dict[str, list[tuple[str, PodCharge]]] = {}  # pod UID -> further claims that count
        self._of_queue: dict[str, set[str]] = {}  # the UIDs in `_counted`, by queue
        self._capacity: dict[str, QueueAmounts] = {}  # allocatable, by Node object
        self.watched = False  # see `watch_pods`
        self._stale = Totals(tree)  # the part of `totals` from silent nodes
        self._silent: dict[str, float] = {}  # silent nodes, and since when
        self._stamps: dict[str, Stamp | None] = {}  # of every node but UNPLACED, the last report's
        self._differing: set[str] = set()  # nodes whose two views differ on some pod
        self._unpaid: dict[str, QueueAmounts] = {}  # by node, what pods hold that no queue pays for
        # since when, node and pod of new differences, as they came
        self._waiting: deque[tuple[float, str, str]] = deque()

    def watch_pods(self, now: float) -> None:
        """Record that the observed pods are all pods of the cluster, and are kept current."""
        self.watched = True
        for node, state in self._nodes.items():
            if state.report is not None:
                self._recount(node, state.claims.keys() | (state.api or {}).keys(), now)

    def set_capacity(self, node: str, capacity: QueueAmounts | None, now: float) -> None:
        """Set the most that reports can charge for a node; None if it is unknown."""
        if capacity is None:
            self._capacity.pop(node, None)
        else:
            self._capacity[node] = capacity
        if (state := self._nodes.get(node)) is not None and state.report is not None:
            self._recount(node, (), now)

    def take_report(self, node: str, stamp: Stamp, pods: PodCharges, now: float) -> Taken:
        """A full report: the node's pods are exactly these."""
        state = self._node(node)
        self._wake(state)
        if state.stamp is not None and stamp <= state.stamp:
            return Taken.OLD
        before = state.report or {}
        changed = {uid for uid in before.keys() | pods.keys() if before.get(uid) != pods.get(uid)}
        first = state.report is None
        state.stamp = self._stamps[node] = stamp
        state.report = _shared(pods, state.api)
        self._recount(node, changed | state.claims.keys() | (state.api or {}).keys() if first else changed, now)
        return Taken.APPLIED

    def take_changes(
        self, node: str, base: Stamp, stamp: Stamp, changed: PodCharges, gone: Collection[str], now: float
    ) -> Taken:
        """Changes since the report `base`: pods that are new or different, and pods that are gone."""
        state = self._nodes.get(node)
        if state is None or state.report is None or state.stamp is None or state.stamp < base:
            return Taken.GAP
        self._wake(state)
        if stamp <= state.stamp:
            return Taken.OLD
        if state.stamp != base:
            return Taken.GAP
        state.stamp = self._stamps[node] = stamp
        state.report.update(_shared(changed, state.api))
        for uid in gone:
            state.report.pop(uid, None)
        self._recount(node, {*changed, *gone}, now)
        return Taken.APPLIED

    def restate(self, node: str, pods: PodCharges, now: float) -> None:
        """The node's last report again, some of its pods charged otherwise: their pod groups have changed."""
        state = self._nodes.get(node)
        if state is not None and state.report is not None:
            changed = {uid for uid, charge in pods.items() if state.report.get(uid, charge) != charge}
            state.report.update((uid, pods[uid]) for uid in changed)
            self._recount(node, changed, now)

    def observe(self, node: str, pods: PodCharges, now: float) -> None:
        """The API server's pods of a node, or of UNPLACED: exactly these."""
        state = self._node(node)
        before = state.api or {}
        state.api = dict(pods)
        self._recount(node, {uid for uid in before.keys() | pods.keys() if before.get(uid) != pods.get(uid)}, now)

    def observe_pod(self, node: str, uid: str, pod: PodCharge | None, now: float) -> None:
        """One pod of the API server as it is now; None: it is gone from this node."""
        state = self._node(node)
        state.api = {} if state.api is None else state.api
        if pod is None:
            state.api.pop(uid, None)
        else:
            state.api[uid] = pod
        self._recount(node, {uid}, now)

    def silent(self, node: str, since: float) -> None:
        """Mark a node as stale: it has sent nothing since then."""
        state = self._nodes.get(node)
        if state is not None and node not in self._silent:
            self._silent[node] = since
            for charge in self._counted_of(state):
                self._stale.add(charge)
            self._recount_differing(state)

    def heard(self, node: str) -> None:
        """The node has sent something again."""
        if node in self._nodes:
            self._wake(self._nodes[node])

    def _wake(self, state: _Node) -> None:
        if self._silent.pop(state.name, None) is not None:
            for charge in self._counted_of(state):
                self._stale.remove(charge)
            self._recount_differing(state)

    def _recount_differing(self, state: _Node) -> None:
        """Apply a change between stale and alive, which matters only if the pods are watched."""
        if self.watched and state.differs:
            self._recount(state.name, list(state.differs), max(state.differs.values()))

    def _counted_of(self, state: _Node) -> Iterator[PodCharge]:
        """Return those of the node's claims that count."""
        for uid in state.claims:
            yield from (charge for node, charge in self._charged(uid) if node == state.name)

    def _charged(self, uid: str) -> list[tuple[str, PodCharge]]:
        return [self._counted[uid], *self._conflicts.get(uid, ())] if uid in self._counted else []

    def release(self, node: str, now: float) -> None:
        """The node is gone for good, or an operator says so: nothing of it counts any more."""
        state = self._nodes.get(node)
        if state is not None:
            state.report = state.api = None
            self._recount(node, list(state.claims), now)
            self._differing.discard(node)
            del self._nodes[node]
            self._silent.pop(node, None)
            self._stamps.pop(node, None)

    def tick(self, now: float) -> None:
        """Let time pass: views that have differed for too long are counted by the larger."""
        while self._waiting and self._waiting[0][0] + self._patience <= now:
            since, node, uid = self._waiting.popleft()
            state = self._nodes.get(node)
            if state is not None and state.differs.get(uid) == since:
                self._recount(node, (uid,), now)

    def move_to(self, tree: QueueTree) -> None:
        """Another queue tree."""
        self.totals.move_to(tree)
        self._stale.move_to(tree)

    def stale(self) -> Mapping[str, float]:
        """Silent nodes, and since when: a copy."""
        return self._silent.copy()

    def is_stale(self, node: str) -> bool:
        """Return whether the node has stopped reporting."""
        return node in self._silent

    def stale_totals(self) -> Totals:
        """The part of all charges that comes from silent nodes, as it is now."""
        return self._stale.copy()

    def disagreements(self) -> Mapping[str, Mapping[str, float]]:
        """By node and pod UID since when, for every pod on which report and API server differ: a copy."""
        return {node: self._nodes[node].differs.copy() for node in sorted(self._differing)}

    def unpaid(self) -> Mapping[str, QueueAmounts]:
        """By node, what pods hold there that no queue pays for: a copy."""
        return self._unpaid.copy()

    def charge_of(self, uid: str) -> PodCharge | None:
        """What a pod is charged for now."""
        counted = self._counted.get(uid)
        return None if counted is None else counted[1]

    def is_reported(self, uid: str) -> bool:
        """Whether a pod is charged for what its node reports, not for what the API server says."""
        counted = self._counted.get(uid)
        return not self.watched and counted is not None and self._nodes[counted[0]].report is not None

    def pods_of(self, node: str) -> list[str]:
        """The UIDs of the pods that the node claims."""
        state = self._nodes.get(node)
        return [] if state is None else list(state.claims)

    def nodes(self) -> Mapping[str, Stamp | None]:
        """Every node that counts, with the stamp of its last report; None where the API server's view counts: a copy."""
        return self._stamps.copy()

    def has_nodes(self) -> bool:
        """Whether any node counts."""
        return bool(self._stamps)

    def observed(self) -> set[str]:
        """The nodes, UNPLACED too, whose pods are known from the API server."""
        return {node for node, state in self._nodes.items() if state.api is not None}

    def observed_of(self, node: str) -> list[str]:
        """The UIDs of the node's pods that are known from the API server."""
        state = self._nodes.get(node)
        return [] if state is None or state.api is None else list(state.api)

    def counted(self) -> Mapping[str, tuple[str, PodCharge]]:
        """Node and charge of everything that counts, by pod UID: a copy, for a reader that takes its time."""
        return self._counted.copy()

    def counted_in(self, queue: str) -> Mapping[str, tuple[str, PodCharge]]:
        """Like `counted`, for the pods directly in one queue."""
        return {uid: self._counted[uid] for uid in self._of_queue.get(queue, ())}

    def _node(self, name: str) -> _Node:
        """The node, which begins to count with this."""
        if (state := self._nodes.get(name)) is None:
            state = self._nodes[name] = _Node(name)
            if name != UNPLACED:
                self._stamps[name] = None
        return state

    def _recount(self, node: str, uids: Iterable[str], now: float) -> None:
        """Recount these pods of a node."""
        state = self._nodes[node]
        for uid, new in self._views(state, uids, now).items():
            old = state.claims.get(uid)
            if new == old:
                continue
            if new is None:
                del state.claims[uid]
                others = tuple(each for each in self._claimants[uid] if each != node)
                if others:
                    self._claimants[uid] = others
                else:
                    del self._claimants[uid]
            else:
                state.claims[uid] = new
                if old is None:
                    others = self._claimants.get(uid, ())
                    self._claimants[uid] = (*others, node) if others else state.alone
            self._charge(uid)
        if state.differs:
            self._differing.add(node)
        else:
            self._differing.discard(node)

    def _views(self, state: _Node, uids: Iterable[str], now: float) -> Mapping[str, PodCharge | None]:
        """Return what counts of these pods, and of the node's other pods if its capacity may affect them."""
        views = {uid: self._view(state, uid, now) for uid in uids}
        capacity = self._capacity.get(state.name) if self.watched or self._untrusted else None
        reports_more = state.report is not None and (state.api is None or bool(state.differs))
        if not state.trimmed and (capacity is None or not reports_more):
            return views
        views |= {uid: self._view(state, uid, now) for uid in state.claims if uid not in views}
        trimmed = {} if capacity is None else _trimmed(views, state.api or {}, capacity)
        state.trimmed = bool(trimmed)
        return views | trimmed

    def _charge(self, uid: str) -> None:
        """Update the totals after a change of the claims on a pod."""
        if old := self._charged(uid):
            for node, charge in old:
                self._pay(node, charge, -1)
                self.totals.remove(charge)
                if node in self._silent:
                    self._stale.remove(charge)
            if queue := self._counted.pop(uid)[1].queue:
                discard(self._of_queue, queue, uid)
            self._conflicts.pop(uid, None)
        if new := _counting([(node, self._nodes[node].claims[uid]) for node in self._claimants.get(uid, ())]):
            for node, charge in new:
                self._pay(node, charge, 1)
                self.totals.add(charge)
                if node in self._silent:
                    self._stale.add(charge)
            self._counted[uid] = new[0]
            if queue := new[0][1].queue:
                self._of_queue.setdefault(queue, set()).add(uid)
            if new[1:]:
                self._conflicts[uid] = new[1:]

    def _pay(self, node: str, charge: PodCharge, sign: int) -> None:
        """Sum up what queues cannot have on the node. KAI's own helpers do not count."""
        if charge.queue or charge.allocated == NO_AMOUNTS or charge.pod.startswith(UTILITY_NAMESPACES):
            return
        held = self._unpaid.pop(node, NO_AMOUNTS)
        left = QueueAmounts(*(more + sign * amount for more, amount in zip(held, charge.allocated, strict=True)))
        if left != NO_AMOUNTS:
            self._unpaid[node] = left

    def _view(self, state: _Node, uid: str, now: float) -> PodCharge | None:
        """Return what counts of a pod on a node, by the rules of this module except the node's capacity."""
        seen = None if state.api is None else state.api.get(uid)
        told = seen if state.report is None else state.report.get(uid)
        if told == seen or (state.api is None and not self.watched):
            state.differs.pop(uid, None)
            return told
        since = state.differs.get(uid)
        if since is None:
            since = state.differs[uid] = now
            self._waiting.append((now, state.name, uid))
        if self.watched:
            if seen is None or told is None or state.name in self._silent:
                return seen
            return larger(seen, told)._replace(queue=seen.queue, preemptible=seen.preemptible)
        if now - since < self._patience:
            return told
        return (told or seen) if told is None or seen is None else larger(told, seen)


def _counting(claims: list[tuple[str, PodCharge]]) -> list[tuple[str, PodCharge]]:
    """Return which of the nodes' claims on one pod count, the largest first. The order of arrival does not matter.

    A claim that the largest does not cover counts too. Otherwise one node could cancel the charge of another node's pod.
    """
    if len(claims) < 2:
        return claims
    first, *others = sorted(claims, key=lambda claim: (claim[0] != UNPLACED, *claim[1][3:], claim[0]), reverse=True)
    return [first, *(each for each in others if each[0] != UNPLACED and not _covers(first[1], each[1]))]


def _covers(charge: PodCharge, other: PodCharge) -> bool:
    return (
        charge.queue == other.queue
        and (other.preemptible or not charge.preemptible)
        and all(map(ge, charge.allocated, other.allocated))
    )


def _trimmed(views: Mapping[str, PodCharge | None], api: PodCharges, capacity: QueueAmounts) -> dict[str, PodCharge]:
    """Return reduced charges for the pods of one node, if its report raises their sum above the node's capacity.

    Only the part above the API server's size is reduced, by the same factor for all pods.
    """
    pods = {uid: view for uid, view in views.items() if view is not None}
    excess = [sum(view.allocated[index] for view in pods.values()) - most for index, most in enumerate(capacity)]
    if max(excess) <= 0:
        return {}
    above = {
        uid: [
            max(0, a - b) for a, b in zip(view.allocated, api[uid].allocated if uid in api else NO_AMOUNTS, strict=True)
        ]
        for uid, view in pods.items()
    }
    totals = [sum(each) for each in zip(*above.values(), strict=True)]
    found = {}
    for uid, surplus in above.items():
        cut = [
            min(own, -(-own * over // total)) if own and over > 0 else 0
            for own, over, total in zip(surplus, excess, totals, strict=True)
        ]
        if any(cut):
            allocated = QueueAmounts(*map(sub, pods[uid].allocated, cut))
            found[uid] = pods[uid]._replace(allocated=allocated, requested=allocated)
    return found


def discard(index: dict[_Key, set[str]], key: _Key, uid: str) -> None:
    """Remove a UID from an index, and the key with its last UID."""
    members = index[key]
    members.discard(uid)
    if not members:
        del index[key]


def _shared(pods: PodCharges, others: PodCharges | None) -> dict[str, PodCharge]:
    """The charges, with those of the other view in place of equal ones: most are, and of 50,000 pods each is kept once."""
    if others is None:
        return dict(pods)
    return {
        uid: other if (other := others.get(uid)) == charge and other is not None else charge
        for uid, charge in pods.items()
    }

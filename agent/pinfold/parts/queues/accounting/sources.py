"""Accounting of pods to queues, based on two sources: the API server's pods and the agents' node reports.

A pod's charge is the amount of resources that it counts against its queue.

* If pods are watched, the API server determines which pods exist, on which node and in which queue. A node report can
  raise the charge of a pod on that node, but never lower it. For example, a pod is charged for its old size until the
  node has applied a downsize. The report of a stale node is ignored.
* If pods are not watched, a node's charges come from its report, even if the node is stale. For a node without a
  report, they come from the known Pod objects.

If the two sources differ on a pod's size for longer than `patience_seconds`, the larger size is used. If pods are
watched or reports are untrusted, a report cannot raise a node's total above its allocatable resources.

Callers pass in the time.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from operator import ge, sub

from pinfold.model.state import Epoch
from pinfold.parts.queues.rules.charge import NO_AMOUNTS, UTILITY_NAMESPACES, PodCharge, QueueAmounts, Totals, larger
from pinfold.parts.queues.rules.tree import QueueTree
from pinfold.policies.pods.host_workloads import is_host_workload

type Stamp = tuple[Epoch, int]  # epoch and generation, which order a node's reports
type PodCharges = Mapping[str, PodCharge]  # by pod UID


UNPLACED = ""  # the node name of unscheduled pods


class Taken(StrEnum):
    """The result of applying a node report."""

    APPLIED = "applied"
    OLD = "old"  # this report or a later one was already applied
    GAP = "gap"  # the base report never arrived; the node must send a full report


@dataclass(slots=True)
class _NodeState:
    """The accounting state of one node."""

    name: str
    stamp: Stamp | None = None
    # report, api: the pod charges from each source; None if that source has no data
    report: dict[str, PodCharge] | None = None
    api: dict[str, PodCharge] | None = None
    claims: dict[str, PodCharge] = field(default_factory=dict)  # the charges after merging both sources
    differs: dict[str, float] = field(default_factory=dict)  # pods on which the sources differ, and since when
    trimmed: bool = False  # the report exceeds the node's capacity
    # the tuple (name,), allocated once and shared by all pods that are charged to this node only
    sole_claimant: tuple[str] = field(init=False)

    def __post_init__(self) -> None:
        self.sole_claimant = (self.name,)


class Accounting:
    """The resource usage of the pods on all nodes, summed by queue.

    Updates are incremental, and the sums do not depend on the order in which reports arrive.

    untrusted_reports: whether to cap each node's reported usage at its capacity even if pods are not watched.
    """

    def __init__(self, tree: QueueTree, *, patience_seconds: float = 60.0, untrusted_reports: bool = False) -> None:
        self._untrusted = untrusted_reports
        self.totals = Totals(tree)
        self._grace_seconds = patience_seconds
        self._nodes: dict[str, _NodeState] = {}
        self._claimants: dict[str, tuple[str, ...]] = {}  # pod UID -> the nodes that claim it, nearly always one
        self._counted: dict[str, tuple[str, PodCharge]] = {}  # pod UID -> its node and charge
        # pod UID -> other nodes' claims that are also charged
        self._conflicts: dict[str, list[tuple[str, PodCharge]]] = {}
        self._of_queue: dict[str, set[str]] = {}  # the UIDs in `_counted`, by queue
        self._capacity: dict[str, QueueAmounts] = {}  # allocatable resources from the Node objects
        self.watched = False  # see `mark_pods_watched`
        self._stale = Totals(tree)  # the part of `totals` from stale nodes
        self._stale_since: dict[str, float] = {}  # stale nodes, and since when
        self._stamps: dict[str, Stamp | None] = {}  # the stamp of each node's last report, except UNPLACED
        self._differing: set[str] = set()  # nodes whose two sources differ on some pod
        self._unpaid: dict[str, QueueAmounts] = {}  # by node, the resources of pods that belong to no queue
        # the start time, node and pod UID of each new difference, oldest first
        self._waiting: deque[tuple[float, str, str]] = deque()

    def mark_pods_watched(self, now: float) -> None:
        """Record that the API server's pods come from a watch, so the list of pods is complete and up to date."""
        self.watched = True
        for node, state in self._nodes.items():
            if state.report is not None:
                self._recompute_pod_charges(node, state.claims.keys() | (state.api or {}).keys(), now)

    def set_capacity(self, node: str, capacity: QueueAmounts | None, now: float) -> None:
        """Set a node's capacity, which caps the usage that the node can report. Pass None if the capacity is unknown."""
        if capacity is None:
            self._capacity.pop(node, None)
        else:
            self._capacity[node] = capacity
        if (state := self._nodes.get(node)) is not None and state.report is not None:
            self._recompute_pod_charges(node, (), now)

    def take_report(self, node: str, stamp: Stamp, pods: PodCharges, now: float, *, again: bool = False) -> Taken:
        """Apply a full report, which replaces all reported pods of the node. With `again`, its stamp may repeat."""
        state = self._get_or_create_node(node)
        self._clear_stale_flag(state)
        if state.stamp is not None and stamp <= state.stamp and not (again and stamp == state.stamp):
            return Taken.OLD
        before = state.report or {}
        changed = {uid for uid in before.keys() | pods.keys() if before.get(uid) != pods.get(uid)}
        first = state.report is None
        state.stamp = self._stamps[node] = stamp
        state.report = _reuse_equal_charges(pods, state.api)
        self._recompute_pod_charges(
            node, changed | state.claims.keys() | (state.api or {}).keys() if first else changed, now
        )
        return Taken.APPLIED

    def take_changes(
        self, node: str, base: Stamp, stamp: Stamp, changed: PodCharges, gone: Collection[str], now: float
    ) -> Taken:
        """Apply an incremental report with the pods that were added, changed or removed since the report `base`."""
        state = self._nodes.get(node)
        if state is None or state.report is None or state.stamp is None or state.stamp < base:
            return Taken.GAP
        self._clear_stale_flag(state)
        if stamp <= state.stamp:
            return Taken.OLD
        if state.stamp != base:
            return Taken.GAP
        state.stamp = self._stamps[node] = stamp
        state.report.update(_reuse_equal_charges(changed, state.api))
        for uid in gone:
            state.report.pop(uid, None)
        self._recompute_pod_charges(node, {*changed, *gone}, now)
        return Taken.APPLIED

    def restate(self, node: str, pods: PodCharges, now: float) -> None:
        """Replace the queue usage of these pods in the node's last report, after their pod groups changed."""
        state = self._nodes.get(node)
        if state is not None and state.report is not None:
            changed = {uid for uid, charge in pods.items() if state.report.get(uid, charge) != charge}
            state.report.update((uid, pods[uid]) for uid in changed)
            self._recompute_pod_charges(node, changed, now)

    def observe(self, node: str, pods: PodCharges, now: float) -> None:
        """Set the queue usage of a node's pods from the API server's pod list.

        Unscheduled pods are stored under the placeholder node name UNPLACED.
        """
        state = self._get_or_create_node(node)
        before = state.api or {}
        state.api = dict(pods)
        self._recompute_pod_charges(
            node, {uid for uid in before.keys() | pods.keys() if before.get(uid) != pods.get(uid)}, now
        )

    def observe_pod(self, node: str, uid: str, pod: PodCharge | None, now: float) -> None:
        """Update the queue usage of one pod from the API server. A value of None removes the pod from the node."""
        state = self._get_or_create_node(node)
        state.api = {} if state.api is None else state.api
        if pod is None:
            state.api.pop(uid, None)
        else:
            state.api[uid] = pod
        self._recompute_pod_charges(node, {uid}, now)

    def silent(self, node: str, since: float) -> None:
        """Mark a node as stale. `since` is the time of its last message."""
        state = self._nodes.get(node)
        if state is not None and node not in self._stale_since:
            self._stale_since[node] = since
            for charge in self._list_node_charges(state):
                self._stale.add(charge)
            self._recompute_mismatched_pods(state)

    def heard(self, node: str) -> None:
        """Mark a node as no longer stale."""
        if node in self._nodes:
            self._clear_stale_flag(self._nodes[node])

    def _clear_stale_flag(self, state: _NodeState) -> None:
        if self._stale_since.pop(state.name, None) is not None:
            for charge in self._list_node_charges(state):
                self._stale.remove(charge)
            self._recompute_mismatched_pods(state)

    def _recompute_mismatched_pods(self, state: _NodeState) -> None:
        """Recompute the queue usage of the pods on which the node report and the API server disagree.

        This is needed when the node becomes stale or recovers.
        """
        if self.watched and state.differs:
            self._recompute_pod_charges(state.name, list(state.differs), max(state.differs.values()))

    def _list_node_charges(self, state: _NodeState) -> Iterator[PodCharge]:
        """Yield the resources that each of the node's pods currently contributes to the queue totals."""
        return (charge for _, charge in self.charges_of_node(state.name))

    def charges_of_node(self, name: str) -> Iterator[tuple[str, PodCharge]]:
        """Yield the UID of each pod that counts against a queue because of this node, with its charge."""
        for uid in self.pods_of(name):
            yield from ((uid, charge) for node, charge in self._list_pod_charges(uid) if node == name)

    def _list_pod_charges(self, uid: str) -> list[tuple[str, PodCharge]]:
        return [self._counted[uid], *self._conflicts.get(uid, ())] if uid in self._counted else []

    def release(self, node: str, now: float) -> None:
        """Remove a node's pods from the queue totals, after the node was deleted or an administrator released it."""
        state = self._nodes.get(node)
        if state is not None:
            state.report = state.api = None
            self._recompute_pod_charges(node, list(state.claims), now)
            self._differing.discard(node)
            del self._nodes[node]
            self._stale_since.pop(node, None)
            self._stamps.pop(node, None)

    def tick(self, now: float) -> None:
        """Use the larger size for each pod whose node report and API server object have disagreed for too long."""
        while self._waiting and self._waiting[0][0] + self._grace_seconds <= now:
            since, node, uid = self._waiting.popleft()
            state = self._nodes.get(node)
            if state is not None and state.differs.get(uid) == since:
                self._recompute_pod_charges(node, (uid,), now)

    def move_to(self, tree: QueueTree) -> None:
        """Regroup the queue totals under a new queue tree."""
        self.totals.move_to(tree)
        self._stale.move_to(tree)

    def stale(self) -> Mapping[str, float]:
        """Return the nodes that have stopped reporting, each with the time of its last message."""
        return self._stale_since.copy()

    def is_stale(self, node: str) -> bool:
        """Return whether the node has stopped reporting."""
        return node in self._stale_since

    def stale_totals(self) -> Totals:
        """Return a copy of the queue totals that counts only the pods on stale nodes."""
        return self._stale.copy()

    def disagreements(self) -> Mapping[str, Mapping[str, float]]:
        """Return the start time of each mismatch between a node report and the API server, by node and pod UID."""
        return {node: self._nodes[node].differs.copy() for node in sorted(self._differing)}

    def unpaid(self) -> Mapping[str, QueueAmounts]:
        """Return, by node, the resources allocated to pods that belong to no queue."""
        return self._unpaid.copy()

    def charge_of(self, uid: str) -> PodCharge | None:
        """Return the resources that a pod currently counts against its queue, or None if the pod is not counted."""
        counted = self._counted.get(uid)
        return None if counted is None else counted[1]

    def is_reported(self, uid: str) -> bool:
        """Return whether a pod's queue usage comes from its node's report rather than from the API server."""
        counted = self._counted.get(uid)
        return not self.watched and counted is not None and self._nodes[counted[0]].report is not None

    def pods_of(self, node: str) -> list[str]:
        """Return the UIDs of the pods that are attributed to the node."""
        state = self._nodes.get(node)
        return [] if state is None else list(state.claims)

    def nodes(self) -> Mapping[str, Stamp | None]:
        """Return the epoch and generation of each node's last report, or None for a node that has not reported."""
        return self._stamps.copy()

    def has_nodes(self) -> bool:
        """Return whether there is accounting data for at least one node."""
        return bool(self._stamps)

    def observed(self) -> set[str]:
        """Return the nodes whose pods are known from the API server, including the placeholder node for unscheduled pods."""
        return {node for node, state in self._nodes.items() if state.api is not None}

    def observed_of(self, node: str) -> list[str]:
        """Return the UIDs of the node's pods that are known from the API server."""
        state = self._nodes.get(node)
        return [] if state is None or state.api is None else list(state.api)

    def counted(self) -> Mapping[str, tuple[str, PodCharge]]:
        """Return the node and queue usage of every counted pod by UID, as a copy that can be read without the lock."""
        return self._counted.copy()

    def charges_in_queue(self, queue: str) -> Mapping[str, tuple[str, PodCharge]]:
        """Return the node and queue usage of every pod in one queue, by UID. Pods in child queues are excluded."""
        return {uid: self._counted[uid] for uid in self._of_queue.get(queue, ())}

    def _get_or_create_node(self, name: str) -> _NodeState:
        """Return a node's state, creating it if needed."""
        if (state := self._nodes.get(name)) is None:
            state = self._nodes[name] = _NodeState(name)
            if name != UNPLACED:
                self._stamps[name] = None
        return state

    def _recompute_pod_charges(self, node: str, uids: Iterable[str], now: float) -> None:
        """Recompute the queue usage of these pods on a node, and update the queue totals."""
        state = self._nodes[node]
        for uid, new in self._merge_and_cap_charges(state, uids, now).items():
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
                    self._claimants[uid] = (*others, node) if others else state.sole_claimant
            self._update_totals_for_pod(uid)
        if state.differs:
            self._differing.add(node)
        else:
            self._differing.discard(node)

    def _merge_and_cap_charges(
        self, state: _NodeState, uids: Iterable[str], now: float
    ) -> Mapping[str, PodCharge | None]:
        """Return the queue usage of these pods, merged from the node report and the API server.

        The usage is capped at the node's capacity. Capping can affect the node's other pods, so the result may include them.
        """
        views = {uid: self._merge_pod_charge(state, uid, now) for uid in uids}
        capacity = self._capacity.get(state.name) if self.watched or self._untrusted else None
        reports_more = state.report is not None and (state.api is None or bool(state.differs))
        if not state.trimmed and (capacity is None or not reports_more):
            return views
        views |= {uid: self._merge_pod_charge(state, uid, now) for uid in state.claims if uid not in views}
        trimmed = {} if capacity is None else _cap_charges_to_capacity(views, state.api or {}, capacity)
        state.trimmed = bool(trimmed)
        return views | trimmed

    def _update_totals_for_pod(self, uid: str) -> None:
        """Update the queue totals after a pod's usage has changed on any node."""
        if old := self._list_pod_charges(uid):
            for node, charge in old:
                self._update_unqueued_total(node, charge, -1)
                self.totals.remove(charge)
                if node in self._stale_since:
                    self._stale.remove(charge)
            if queue := self._counted.pop(uid)[1].queue:
                remove_from_index(self._of_queue, queue, uid)
            self._conflicts.pop(uid, None)
        claims = [(node, self._nodes[node].claims[uid]) for node in self._claimants.get(uid, ())]
        # A pin's UID comes from its service's name, so on two hosts it stands for two pods.
        if new := sorted(claims) if claims[1:] and is_host_workload(uid) else _deduplicate_pod_charges(claims):
            for node, charge in new:
                self._update_unqueued_total(node, charge, 1)
                self.totals.add(charge)
                if node in self._stale_since:
                    self._stale.add(charge)
            self._counted[uid] = new[0]
            if queue := new[0][1].queue:
                self._of_queue.setdefault(queue, set()).add(uid)
            if new[1:]:
                self._conflicts[uid] = new[1:]

    def _update_unqueued_total(self, node: str, charge: PodCharge, sign: int) -> None:
        """Update the total resources of the node's pods that belong to no queue. KAI's utility pods are excluded."""
        if charge.queue or charge.allocated == NO_AMOUNTS or charge.pod.startswith(UTILITY_NAMESPACES):
            return
        held = self._unpaid.pop(node, NO_AMOUNTS)
        left = QueueAmounts(*(more + sign * amount for more, amount in zip(held, charge.allocated, strict=True)))
        if left != NO_AMOUNTS:
            self._unpaid[node] = left

    def _merge_pod_charge(self, state: _NodeState, uid: str, now: float) -> PodCharge | None:
        """Return a pod's queue usage, merged from the node report and the API server but not capped at the node's capacity."""
        seen = None if state.api is None else state.api.get(uid)
        reported = seen if state.report is None else state.report.get(uid)
        if reported == seen or (state.api is None and not self.watched):
            state.differs.pop(uid, None)
            return reported
        since = state.differs.get(uid)
        if since is None:
            since = state.differs[uid] = now
            self._waiting.append((now, state.name, uid))
        if self.watched:
            if seen is None or reported is None or state.name in self._stale_since:
                return seen
            return larger(seen, reported)._replace(queue=seen.queue, preemptible=seen.preemptible)
        if now - since < self._grace_seconds:
            return reported
        return (reported or seen) if reported is None or seen is None else larger(reported, seen)


def _deduplicate_pod_charges(charges_by_node: list[tuple[str, PodCharge]]) -> list[tuple[str, PodCharge]]:
    """Deduplicate the usage entries of a pod that several nodes report, and return them largest first.

    An entry is dropped only if the largest entry already counts at least as much against the same queue. This
    prevents one node from hiding the usage of another node's pod. The result is independent of report order.
    """
    if len(charges_by_node) < 2:
        return charges_by_node
    first, *others = sorted(
        charges_by_node, key=lambda claim: (claim[0] != UNPLACED, *claim[1][3:], claim[0]), reverse=True
    )
    return [first, *(each for each in others if each[0] != UNPLACED and not _is_charge_at_least(first[1], each[1]))]


def _is_charge_at_least(charge: PodCharge, other: PodCharge) -> bool:
    return (
        charge.queue == other.queue
        and (other.preemptible or not charge.preemptible)
        and all(map(ge, charge.allocated, other.allocated, strict=True))
    )


def _cap_charges_to_capacity(
    merged_charges: Mapping[str, PodCharge | None], api_server_charges: PodCharges, capacity: QueueAmounts
) -> dict[str, PodCharge]:
    """Scale down the pod sizes that a node reports so that they fit its capacity, and return the reduced sizes.

    Only the amount above each pod's size in the API server is scaled. The factor is the same for all pods.
    """
    pods = {uid: view for uid, view in merged_charges.items() if view is not None}
    excess = [sum(view.allocated[index] for view in pods.values()) - most for index, most in enumerate(capacity)]
    if max(excess) <= 0:
        return {}
    above = {
        uid: [
            max(0, a - b)
            for a, b in zip(
                view.allocated,
                api_server_charges[uid].allocated if uid in api_server_charges else NO_AMOUNTS,
                strict=True,
            )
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
            allocated = QueueAmounts(*map(sub, pods[uid].allocated, cut, strict=True))
            found[uid] = pods[uid]._replace(allocated=allocated, requested=allocated)
    return found


def remove_from_index[Key](index: dict[Key, set[str]], key: Key, uid: str) -> None:
    """Remove a UID from an index, and delete the key if no UIDs remain."""
    members = index[key]
    members.discard(uid)
    if not members:
        del index[key]


def _reuse_equal_charges(charges: PodCharges, existing: PodCharges | None) -> dict[str, PodCharge]:
    """Return a copy of `charges` that shares equal values with `existing`, to save memory."""
    if existing is None:
        return dict(charges)
    return {
        uid: other if (other := existing.get(uid)) == charge and other is not None else charge
        for uid, charge in charges.items()
    }

"""Synchronization of the ledger with the pods: updating and releasing reservations, and rebuilding a lost ledger.

The ledger, and the code that reserves quota for a single resize, are in `pinfold.parts.queues.accounting.ledger`.

A reservation ends when the resize is not stored, when the pod is gone, or when the node has seen the resize
(`status.observedGeneration`) and the pod is charged for the result. It also ends after `ledgerSeconds`, unless the pod still has
the Infeasible condition of an earlier spec. What its current spec needs is then renewed until the node answers. Restoring the
allocated size or deleting the pod stops the renewals, and the reservation expires after half to all of `ledgerSeconds`.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from math import inf

from pinfold.model.pod import Pod
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.cluster import ObservedPods
from pinfold.parts.queues.accounting.ledger import (
    STORE_SECONDS,
    Ledger,
    LedgerOptions,
    Reservation,
    awaits_node,
    decided_size,
    end_unstored,
    expire,
    follow,
    rebuild,
    settle,
)
from pinfold.parts.queues.accounting.sources import Accounting
from pinfold.parts.queues.rules.charge import PodCharge
from pinfold.parts.queues.rules.resize_admission import NOTHING, CPUMemory
from pinfold.policies.pods.requests import SizingOptions, pod_requests, resize_infeasible

# longer than an API server takes to store a pod after the webhook responds (its request timeout is 34 s)
CATCH_UP_SECONDS = 60.0


class LedgerWatch:
    """A controller that keeps the reservation ledger consistent with the pods' current sizes and queues.

    limits: the ledger's settings, or None to disable reservations.
    accounting: the resources that each pod currently counts against its queue.
    observed: the API server's pods.
    find_resize_rule: returns the rule of a pod's node.
    """

    def __init__(
        self,
        limits: LedgerOptions | None,
        accounting: Accounting,
        observed: ObservedPods,
        find_resize_rule: Callable[[Pod], ResizeRule] = lambda pod: ResizeRule.PER_CONTAINER,
    ) -> None:
        self.ledger = Ledger()
        # a rebuild is pending because the API server's pods are not known yet
        self.waits_for_pods = False
        self._limits = limits
        self._accounting = accounting
        self._observed = observed
        self._find_resize_rule = find_resize_rule
        self._lost_until = 0.0  # the time by which all lost reservations have expired
        self.unreadable_at = -inf  # when a stored ledger was found damaged or too new
        self._rebuilt = False
        self._catching_up_until = 0.0

    def is_lost(self, now: float) -> bool:
        """Return whether the ledger may be missing reservations."""
        if self._limits is None:
            return False
        # Watched pods show admitted growth once the API server has stored it. Pods from files may never show it.
        wait = min(STORE_SECONDS, self._limits.ttl_seconds) if self._accounting.watched else self._limits.ttl_seconds
        return now < max(self._lost_until, self.unreadable_at + wait)

    def import_reservations(self, reservations: Mapping[str, Reservation], now: float) -> None:
        """Import another replica's reservations. Their timeouts restart now, because the replicas' clocks may differ."""
        if self._limits is None:
            return
        merged = {}
        for uid, theirs in reservations.items():
            ours = self.ledger.reservations.get(uid, theirs)
            merged[uid] = replace(
                theirs,
                target=CPUMemory(*map(max, ours.target, theirs.target, strict=True)),
                generation=max(ours.generation, theirs.generation),
                expires=now + self._limits.ttl_seconds,
            )
        self.ledger = self.ledger.changed(merged)
        # the other pods may not have appeared in the watch yet
        self.settle([uid for uid in merged if uid in self._observed.pods])

    def keep_until_answered(self, earlier_charges: Mapping[str, PodCharge], now: float) -> None:
        """Reserve the amount by which a watched pod's charge has fallen before its node has answered the latest spec.

        earlier_charges: the charges of the changed pods before the change, by UID.
        """
        if self._limits is None or not self._accounting.watched:
            return
        found = {}
        for uid, earlier in earlier_charges.items():
            charge = self._observed.charges.get(uid)
            if charge is None or not awaits_node(self._observed.pods[uid]):
                continue
            sizes = earlier.allocated.cpu_memory(), charge.allocated.cpu_memory()
            fall = self._build_reservation(uid, *sizes, now + self._limits.ttl_seconds)
            # Any other change of the pod updates the generation of its reservation, but does not extend it.
            found[uid] = replace(fall, expires=now) if fall.held == NOTHING else fall
        self.ledger = rebuild(self.ledger, found)

    def _build_reservation(self, uid: str, target: CPUMemory, seen: CPUMemory, expires: float) -> Reservation:
        charge, generation = self._observed.charges[uid], self._observed.pods[uid].generation
        return Reservation(charge.pod, charge.queue, charge.preemptible, target, seen, expires, generation)

    def _find_uncharged_spec(self, uid: str) -> CPUMemory | None:
        """Return a watched pod's requests if the Infeasible condition of an earlier resize keeps them out of its charge.

        A deletion also raises the generation, and a dead node never answers it. No node resizes such a pod.
        """
        pod = self._observed.pods.get(uid)
        if not self._accounting.watched or pod is None or pod.terminating:
            return None
        if not resize_infeasible(pod) or not awaits_node(pod):
            return None
        return CPUMemory.of(pod_requests(pod, SizingOptions()))

    def settle(self, uids: Iterable[str]) -> None:
        """Release the reservations of pods that were deleted, or whose queue now counts their new size."""
        concerned = [uid for uid in uids if uid in self.ledger.reservations] if self.ledger.reservations else []
        if concerned:
            charges = {uid: self._accounting.charge_of(uid) for uid in concerned}
            occupied = {
                uid: NOTHING if each is None else each.allocated.cpu_memory()
                for uid, each in charges.items()
                if each is not None or uid in self._observed.charges
            }
            gone = [uid for uid in concerned if uid not in occupied]
            decided = self._get_stored_resize_targets(concerned)
            kept = [uid for uid in concerned if self._is_charge_possibly_outdated(uid, decided)]
            self.ledger = settle(self.ledger, occupied, gone, decided, kept)
            self.follow(concerned)

    def _get_stored_resize_targets(self, uids: Iterable[str]) -> dict[str, CPUMemory]:
        """Return the target size of each pod whose resize the API server has stored and the node has answered."""
        pods, charges, reservations = self._observed.pods, self._observed.charges, self.ledger.reservations
        sizes = {
            uid: decided_size(reservations[uid], pods[uid], self._find_resize_rule(pods[uid]))
            for uid in uids
            if uid in charges
        }
        return {uid: size for uid, size in sizes.items() if size is not None}

    def _is_charge_possibly_outdated(self, uid: str, stored_resize_uids: Collection[str]) -> bool:
        """Return whether the pod's queue may still be counting the size that the pod had before its resize."""
        reservation = self.ledger.reservations[uid]
        if not reservation.generation or uid not in self._observed.charges:
            return False
        return uid not in stored_resize_uids or (reservation.behind and self._accounting.is_reported(uid))

    def follow(self, uids: Iterable[str]) -> None:
        """Update the reservations of pods whose queue or preemptibility has changed."""
        charges = {uid: self._accounting.charge_of(uid) for uid in uids if uid in self.ledger.reservations}
        charged = {uid: (each.queue, each.preemptible) for uid, each in charges.items() if each is not None}
        self.ledger = follow(self.ledger, charged)

    def expire(self, now: float, pods_seen: float | None = None) -> None:
        """Release expired reservations, and those whose resize the API server never stored.

        pods_seen: when the pods were last in sync with the API server, or None if they are not watched.
        """
        self._renew_uncharged_specs(now)
        self.ledger = expire(self.ledger, now)
        if pods_seen is not None and self._limits is not None:
            pods, reservations = self._observed.pods, self.ledger.reservations
            generations = {}
            for uid, reservation in reservations.items():
                if uid in pods and not awaits_node(pods[uid]):
                    generations[uid] = pods[uid].generation
                elif uid in pods or self._accounting.charge_of(uid) is not None:
                    # Count it as stored: it may cover an earlier resize too, or only a node's report shows the pod.
                    generations[uid] = reservation.generation
            self.ledger = end_unstored(self.ledger, generations, pods_seen, self._limits)

    def _renew_uncharged_specs(self, now: float) -> None:
        """Extend the reservations that alone account for a stored spec. The node applies that spec however late it is.

        Growth that was reverted or never stored is not extended.
        """
        if self._limits is None:
            return
        ttl = self._limits.ttl_seconds
        renewed = {}
        for uid, each in self.ledger.reservations.items():
            if each.expires - now >= ttl / 2 or (spec := self._find_uncharged_spec(uid)) is None:
                continue
            needed = replace(each, target=CPUMemory(*map(min, each.target, spec, strict=True)), expires=now + ttl)
            if needed.held != NOTHING:
                renewed[uid] = needed
        if renewed:
            self.ledger = self.ledger.changed(renewed)

    def begin_empty(self) -> None:
        """Record that this is the first start, so no reservations can have been lost."""
        self._lost_until = 0.0

    def rebuild(self, now: float, *, pods_known: bool) -> bool:
        """Rebuild the ledger by reserving the pod requests that queues do not count yet. See `Accountant.rebuild_ledger`."""
        limits = self._limits
        if limits is None:
            return True
        self.waits_for_pods = not pods_known
        if self.waits_for_pods:
            self._lost_until = now + limits.ttl_seconds
            return False
        self._lost_until = 0.0
        self._rebuilt = True
        self._catching_up_until = now + CATCH_UP_SECONDS
        self._reserve_uncharged_growth(self._observed.charges, now)
        return True

    def catch_up(self, uids: Collection[str], now: float, *, first: bool = False) -> None:
        """Add reservations for upsizes that are first seen shortly after a ledger rebuild.

        first: whether the pods come from a node's first report. If so, the time since the rebuild does not matter.
        """
        if now < self._catching_up_until or (first and self._rebuilt):
            self._reserve_uncharged_growth(uids, now)

    def _reserve_uncharged_growth(self, uids: Iterable[str], now: float) -> None:
        """Reserve for each pod the difference between its requests in the API server and the size that its queue counts."""
        if self._limits is None:
            return
        found: dict[str, Reservation] = {}
        for uid in uids:
            requested, charged = self._observed.charges.get(uid), self._accounting.charge_of(uid)
            if requested is None:
                continue
            if (spec := self._find_uncharged_spec(uid)) is not None:
                target = spec
            elif self._accounting.watched or requested == charged:  # other watched pods are charged in full
                continue
            else:
                target = requested.allocated.cpu_memory()
            seen = NOTHING if charged is None else charged.allocated.cpu_memory()
            found[uid] = self._build_reservation(uid, target, seen, now + self._limits.ttl_seconds)
        self.ledger = rebuild(self.ledger, found)

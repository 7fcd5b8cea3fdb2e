"""The queues as the reconciliation of the agent that hosts the accountant sees them (`QueueGate`).

The node's own pods are charged from the state that is being decided, and not from its last report. The first decisions after
a start therefore count the restored pods, and each admission counts for the next.
"""

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from pinfold.model.derived import find_changed_keys
from pinfold.model.occupancy import PendingPod
from pinfold.model.pod import Pod
from pinfold.model.queue import Preemptibility
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.node_report import charge_of_reported, to_claim
from pinfold.parts.queues.accounting.resize_check import CheckBasis, check_claim, manifest_growth
from pinfold.parts.queues.host.branches import Candidate
from pinfold.parts.queues.host.claims import capacity_without, to_verdict, totals_without
from pinfold.parts.queues.host.reclaim_rules import HostReclaimRules
from pinfold.parts.queues.rules.capacity import job_over_capacity, non_preemptible_over_quota
from pinfold.parts.queues.rules.charge import PodCharge, Totals, quantities_of
from pinfold.parts.queues.rules.fair_share import with_fair_shares
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.order import jobs_in_order
from pinfold.parts.queues.rules.quantities import minus, plus
from pinfold.parts.queues.rules.reclaim import Reclaimer
from pinfold.parts.queues.rules.resize_admission import BoundKind
from pinfold.parts.queues.rules.workloads import is_preemptible, pod_group_of, priority_of
from pinfold.parts.queues.values import QueueShares, ResourceQuantities
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL
from pinfold.policies.pods.priority_classes import PriorityClasses
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.queue_gate import QueueVerdict, charged_pod, describe_claim

_RECENT_STATES = 4  # a search alternates between the real state and a few trials
type _Entries[V] = dict[tuple[int, Hashable], tuple[Pod, V]]


class PodCache[V]:
    """Results by the identity of a pod. Thread-safe: a result may be computed twice, but is then the same.

    The accountant changes after every report, but rarely in a way that matters to a waiting pod. So each copy of the queues
    passes its results on to the next.

    earlier: the cache whose results are still valid. Those that are not used are forgotten by the next one.
    """

    def __init__(self, earlier: PodCache[V] | None = None) -> None:
        self._entries: _Entries[V] = {}
        self._inherited: _Entries[V] = {}
        if earlier is not None:
            self._inherited = earlier._entries or earlier._inherited

    def get(self, pod: Pod, inputs: Hashable, compute: Callable[[], V]) -> V:
        """Return the result for a pod and the other inputs of `compute`."""
        key = (id(pod), inputs)  # keeping the pod prevents the reuse of its ID
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = self._inherited.get(key) or (pod, compute())
        return entry[1]


@dataclass(frozen=True, slots=True, eq=False)
class HostQueues:
    """A copy of the accountant without the host's own pods. Thread-safe."""

    label: str
    basis: CheckBasis
    options: QueueOptions
    capacity_elsewhere: ResourceQuantities  # of the other nodes
    configured_total: ResourceQuantities | None
    observed: frozenset[str]  # the host's pods that the API server knows; `basis` has their charges
    resize_rule: ResizeRule  # the host's, so that its pods count as in its reports
    # the pods of the last calls, newest first, and the totals with them; most calls differ by one pod
    _last: list[tuple[Mapping[str, PodRecord], Totals]] = field(default_factory=list)
    _usage: dict[str, tuple[Totals, Hashable]] = field(default_factory=dict)  # by queue, for the last totals
    _charges: PodCache[PodCharge] = field(default_factory=PodCache)
    _verdicts: PodCache[QueueVerdict] = field(default_factory=PodCache)  # on pods that are not admitted

    @classmethod
    def of(
        cls, accountant: Accountant, label: str, total: ResourceQuantities | None, now: float, resize_rule: ResizeRule
    ) -> HostQueues:
        """Copy the accountant, which must not change during the call."""
        node = accountant.local_node
        observed = frozenset(accountant.observed.of_node(node))
        basis = CheckBasis.of(accountant, now, is_local=True).with_totals(totals_without(accountant, node, observed))
        return cls(
            label, basis, accountant.queue_options(), capacity_without(accountant, node), total, observed, resize_rule
        )

    def following(self, earlier: HostQueues) -> HostQueues:
        """Return these queues with the results of an earlier copy, as far as they are still valid."""
        if self.label != earlier.label or not _has_same_objects(self.basis, earlier.basis):
            return self
        return replace(self, _charges=PodCache(earlier._charges), _verdicts=PodCache(earlier._verdicts))

    @property
    def priority_classes(self) -> PriorityClasses:
        """See `QueueGate.priority_classes`."""
        return self.basis.directory.priority_classes

    @property
    def rules(self) -> str:
        """A text that changes whenever a queue or a setting of the reclaim rules does."""
        queues = self.basis.totals.tree.queues.values()
        bounds = [
            (each.name, each.parent, each.priority, each.deserved, each.limit, each.over_quota_weight)
            for each in queues
        ]
        return repr((bounds, self.options, self.configured_total))

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        """See `QueueGate.check`."""
        if held is not None or pod.uid in state.pods:
            return self._check(state, pod, held)
        usage = self._describe_usage(state, self._charge(pod).queue)
        return self._verdicts.get(pod, usage, partial(self._check_waiting_pod, state, pod))

    def _check_waiting_pod(self, state: State, pod: Pod) -> QueueVerdict:
        verdict = self._check(state, pod, None)
        charge = self._charge(pod)
        if verdict.allowed or charge.preemptible:
            return replace(verdict, is_preemptible=charge.preemptible)
        shares = self._totals_with(state).bounding_shares(charge.queue)
        requested = charge.requested.quantities()
        quota = non_preemptible_over_quota(shares, charge.queue, requested, preemptible=False, options=self.options)
        return replace(verdict, exceeds_quota=not quota.schedulable)

    def _describe_usage(self, state: State, queue: str) -> Hashable:
        """Return all that a check of a new pod reads about the other pods of its queue and the ancestors."""
        totals = self._totals_with(state)
        known = self._usage.get(queue)
        if known is None or known[0] is not totals:
            usage = []
            for name, charge in self.basis.with_totals(totals).charges(queue).items():
                own = totals.of(name)
                usage.append(
                    (charge.allocated, charge.allocated_non_preemptible, own.allocated, own.allocated_non_preemptible)
                )
            known = self._usage[queue] = totals, tuple(usage)
        return known[1]

    def _check(self, state: State, pod: Pod, held: Pod | None) -> QueueVerdict:
        claim = self._describe_claim(pod, held)
        if not claim.queue and not claim.pod_group:
            return QueueVerdict()
        totals = self._totals_with(state).copy()
        if (record := state.pods.get(pod.uid)) is not None:
            self._apply_record(record, totals.remove)
        delta = None if held is None else manifest_growth(self.basis, held, pod)
        answer, why = check_claim(self.basis.with_totals(totals), to_claim(claim), delta, is_new=held is None)
        verdict = to_verdict(self.basis, claim, answer, why)
        if not claim.needs_mark or answer.allowed or answer.preemptible:
            return verdict
        if answer.rejection is None:
            is_limit = self._exceeds_gpu_limit(totals, self._charge(pod))
        else:
            is_limit = answer.rejection.bound_kind is not BoundKind.QUOTA
        if is_limit:
            return verdict
        return replace(verdict, message=f"{verdict.message}; the quota applies because {self._explain_mark(pod)}")

    def _exceeds_gpu_limit(self, totals: Totals, charge: PodCharge) -> bool:
        gpus = ResourceQuantities(gpu=charge.requested.quantities().gpu)
        found = job_over_capacity(
            totals.bounding_shares(charge.queue), charge.queue, gpus, preemptible=True, options=self.options
        )
        return bool(found.message)

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        """See `QueueGate.order`. Within a queue, the pod with the higher priority is first."""
        if len(waiting) < 2:
            return iter(waiting)
        shares, total = self._divide(node, state, waiting)
        charges = [(pod, self._charge(pod)) for pod in sorted(waiting, key=lambda pod: -self._priority(pod))]
        jobs = [(pod, charge.queue, charge.requested.quantities()) for pod, charge in charges]
        return jobs_in_order(jobs, shares, total, self.options)

    def explain_not_preemptible(self, pod: Pod) -> str:
        """Return why a manifest pod is never a victim, as in "it is in no queue"; "" if it is preemptible."""
        charge = self._charge(pod, is_admitted=True)
        if not charge.queue:
            return "it is in no queue"
        if charge.queue not in self.basis.totals.tree.queues or charge.queue in self.basis.unknown.queues:
            return f"its queue {charge.queue} is unknown or invalid"
        return "" if charge.preemptible else self._explain_mark(pod)

    def _explain_mark(self, pod: Pod) -> str:
        """Return why a pod of a queue counts against its quota."""
        group, value = pod_group_of(pod, self.basis.directory), pod.labels.get(PREEMPTIBILITY_LABEL)
        if value is not None and value != Preemptibility.PREEMPTIBLE:
            return f"its label {PREEMPTIBILITY_LABEL} is {value[:63]!r}, not 'preemptible'"
        if group is not None and not is_preemptible(group, self.basis.directory):
            return f"its PodGroup {group.name} is not preemptible"
        return f"it lacks the label {PREEMPTIBILITY_LABEL}: preemptible"

    def prepare_reclaim(
        self, node: NodeCapacity, state: State, waiting: Sequence[Pod], candidates: Collection[str]
    ) -> HostReclaimRules:
        """Return the reclaim rules for a state. Within a queue, the lowest priority goes first, and then the newest pod.

        waiting: the pods whose requests count for the fair shares.
        candidates: the UIDs of the pods that the node is able to evict.
        """
        shares, total = self._divide(node, state, waiting)
        records = [state.pods[uid] for uid in candidates]
        records.sort(key=lambda record: (-self._priority(record.pod), record.admitted_seconds))
        ranked = []
        for rank, record in enumerate(reversed(records)):
            charge, is_deleted = self._charge_of_record(record), record.phase is PodPhase.TERMINATING
            candidate = Candidate(record.pod.uid, charge.queue, charge.allocated.quantities(), rank, is_deleted)
            ranked.append((candidate, record.admitted_seconds))
        return HostReclaimRules(shares, total, self.options, self.basis.now, ranked, self._as_reclaimer)

    def _as_reclaimer(self, pod: Pod) -> Reclaimer:
        charge = self._charge(pod)
        return Reclaimer(charge.queue, charge.requested.quantities(), charge.preemptible)

    def _divide(
        self, node: NodeCapacity, state: State, waiting: Sequence[Pod]
    ) -> tuple[QueueShares, ResourceQuantities]:
        """Return the queues with their fair shares, and the capacity that they share: what pods in no queue leave."""
        totals = self._totals_with(state).copy()
        total = plus(self.capacity_elsewhere, quantities_of(node.allocatable))
        if (unqueued := totals.unknown().get("")) is not None:
            total = minus(total, unqueued.allocated.quantities())
        for pod in waiting:
            totals.add(self._charge(pod))
        total = self.configured_total or total
        return with_fair_shares(totals.tree, totals.shares(), total, self.options), total

    def _totals_with(self, state: State) -> Totals:
        """Return the totals including the pods of `state`. The result must not be changed."""
        recent = tuple(self._last)
        for pods, totals in recent:
            if pods is state.pods:
                return totals
        pods, totals = recent[0] if recent else ({}, self.basis.totals)
        if changed := find_changed_keys(pods, state.pods):
            totals = totals.copy()
            for uid in changed:
                if uid in pods:
                    self._apply_record(pods[uid], totals.remove)
                if uid in state.pods:
                    self._apply_record(state.pods[uid], totals.add)
            self._last[:] = [(state.pods, totals), *recent[: _RECENT_STATES - 1]]
        return totals

    def _apply_record(self, record: PodRecord, change: Callable[[PodCharge], None]) -> None:
        if record.phase is not PodPhase.TERMINAL and record.pod.uid not in self.observed:
            change(self._charge_of_record(record))

    def _charge_of_record(self, record: PodRecord) -> PodCharge:
        pod = charged_pod(record, self.resize_rule)
        return self._charge(pod, is_admitted=True, is_manifest=not admitted_by_kubelet(record.source))

    def _charge(self, pod: Pod, *, is_admitted: bool = False, is_manifest: bool = True) -> PodCharge:
        def compute() -> PodCharge:
            claim = self._describe_claim(pod, pod if is_admitted else None, is_manifest=is_manifest)
            return charge_of_reported(to_claim(claim), self.basis.directory)

        return self._charges.get(pod, (is_admitted, is_manifest), compute)

    def _describe_claim(self, pod: Pod, held: Pod | None, *, is_manifest: bool = True) -> PendingPod:
        return describe_claim(pod, held, self._label_of(pod), needs_mark=self.basis.options.reclaim and is_manifest)

    def _label_of(self, pod: Pod) -> str:
        """Return the label that names the pod's queue: the one of the reports, or else the accountant's own."""
        return self.label if self.label in pod.labels else self.basis.options.queue_label

    def _priority(self, pod: Pod) -> int:
        if (group := pod_group_of(pod, self.basis.directory)) is not None:
            return priority_of(group.priority_class, self.basis.directory)
        named = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
        return priority_of(named, self.basis.directory) if pod.priority is None else pod.priority


def _has_same_objects(one: CheckBasis, other: CheckBasis) -> bool:
    """Return whether two checks of a pod can differ only through the queues' usage."""
    if one.directory is not other.directory or one.totals.tree is not other.totals.tree:
        return False
    return replace(one, totals=other.totals, status_watch=other.status_watch, now=other.now) == other

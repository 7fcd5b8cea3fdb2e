"""The queue accountant's in-memory state: cluster objects, node reports and reservations.

The state is mutable and has no clock, lock or I/O. Callers pass in the time, and must lock it if threads share it.
`view` and `resize_check` read it.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.queue import QUEUE_LABEL, Preemptibility
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.cluster import NodeRegistry, ObservedPods, ReportedNodes
from pinfold.parts.queues.accounting.known_objects import KnownObjects, ObjectChanges, PodChanges, compare
from pinfold.parts.queues.accounting.ledger import Ledger, LedgerOptions
from pinfold.parts.queues.accounting.ledger_watch import LedgerWatch
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportedPod, charge_of_reported
from pinfold.parts.queues.accounting.queue_status import StatusWatch
from pinfold.parts.queues.accounting.sources import Accounting, Taken
from pinfold.parts.queues.accounting.unchecked import UnknownInput, find_unknown_input
from pinfold.parts.queues.formats.dra_gpus import with_claimed_gpus
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.charge import (
    NANO,
    ChargeOptions,
    PodCharge,
    compute_max_node_charge,
    with_core,
)
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.resize_admission import (
    ResizeOptions,
)
from pinfold.parts.queues.rules.workloads import Directory, GroupKey, kept_once, pod_group_of
from pinfold.parts.queues.simulator.jobs import Member, core_names
from pinfold.parts.queues.simulator.shards import part_of
from pinfold.parts.queues.values import ClusterNode, ResourceQuantities

_HEARTBEATS_PER_SECOND = 100  # target rate for all nodes together
_CHECK_SETTINGS = {"schedulerName", "queueLabelKey", "validateQuota", "blockUpsizeOnBoundedQueues"}


@dataclass(frozen=True, slots=True)
class AccountantOptions:
    """The settings of the accountant."""

    queues: QueueOptions = field(default_factory=QueueOptions)
    resize: ResizeOptions = field(default_factory=ResizeOptions)
    ledger: LedgerOptions | None = None  # None disables reservations
    queue_label: str = QUEUE_LABEL
    silent_seconds: float = 120.0  # a node that sends nothing for this long is stale
    # how long after startup to wait for unknown nodes, if there are no Node objects
    settle_seconds: float = 30.0
    # how long a node report and the API server may disagree on a pod's size before the larger size is charged
    patience_seconds: float = 60.0
    fixed: frozenset[str] = frozenset()  # KAI settings that the local configuration overrides
    # node reports arrive over the network, so each node's reported charges are capped at its capacity
    untrusted_reports: bool = False
    fail_open: bool = True  # admit a manifest pod, or its upsize, that cannot be checked
    reclaim: bool = False  # the agent that hosts the accountant evicts its manifest pods

    def with_settings(self, settings: Mapping[str, object]) -> AccountantOptions:
        """Return a copy of these options with the accounting and resize settings from KAI's Config applied.

        Options that the local configuration sets (listed in `fixed`) keep their values.
        """
        found = {key: value for key, value in settings.items() if key not in self.fixed}
        resize = replace(
            self.resize,
            scheduler_name=str(found.get("schedulerName", self.resize.scheduler_name)),
            validate_quota=found.get("validateQuota", self.resize.validate_quota) is True,
            block_upsize_on_bounded_queues=found.get(
                "blockUpsizeOnBoundedQueues", self.resize.block_upsize_on_bounded_queues
            )
            is True,
        )
        return replace(self, resize=resize, queue_label=str(found.get("queueLabelKey", self.queue_label)))


class Accountant:
    """The accounting state of all queues in a cluster.

    started: the start time, on the caller's clock.
    """

    def __init__(self, options: AccountantOptions, started: float) -> None:
        self.options = options
        self._configured = options
        self.known = KnownObjects.none()
        self.has_objects = False
        self.file_error: AgentError | None = None  # why the object files cannot be read at present
        self.accounting = Accounting(
            self.known.tree, patience_seconds=options.patience_seconds, untrusted_reports=options.untrusted_reports
        )
        self.status_watch = StatusWatch(patience_seconds=options.patience_seconds)
        self.groups: dict[str, str] = {}  # pod UID -> its job, as "namespace/name"
        self.observed = ObservedPods()
        self.ledger_watch = LedgerWatch(options.ledger, self.accounting, self.observed, self.find_resize_rule)
        self.reports = ReportedNodes()
        # the non-preemptible pods of each semi-preemptible group, as "namespace/name"
        self.cores: dict[GroupKey, frozenset[str]] = {}
        self._registry = NodeRegistry()
        self.node_labels: Mapping[str, Mapping[str, str]] = {}
        self.pods_known = False  # whether the API server's pods are known
        self.pods_followed = False  # whether they are watched, rather than read with the other objects
        # when the objects were last in sync with the API server, on the caller's clock; None without an API server
        self.objects_seen: float | None = None
        self.is_stalled = False  # a watch has stalled, so the objects are out of date however recently they were seen
        self.unknown = UnknownInput()
        self.local_node = ""  # the node of the agent that hosts this accountant
        self._started = started

    @property
    def directory(self) -> Directory:
        """The index used to look up a pod's pod group, queue and priority."""
        return self.known.directory

    @property
    def charging(self) -> ChargeOptions:
        """The settings that determine how pod resources are counted against queues."""
        options = self.options
        return ChargeOptions(
            self._registry.device_memory,
            options.queue_label,
            options.resize.scheduler_name,
            self._registry.resize_rules,
        )

    def find_resize_rule(self, pod: Pod) -> ResizeRule:
        """Return how the pod's node counts it during a resize."""
        return self.charging.find_resize_rule(pod)

    @property
    def ledger(self) -> Ledger:
        """The reservations for admitted resizes that no node has reported yet."""
        return self.ledger_watch.ledger

    @ledger.setter
    def ledger(self, ledger: Ledger) -> None:
        self.ledger_watch.ledger = ledger

    def take_objects(
        self, changes: QueueObjects | ObjectChanges, now: float, pods: PodChanges | None = None
    ) -> Collection[str]:
        """Update the accountant with the current cluster objects, and return the names of the deleted nodes.

        changes: all queues, pod groups, priority classes, nodes and pods, or only their changes since the last update.
        pods: additional pod changes from the API server watch, or None if pods are not watched.
        """
        if isinstance(changes, QueueObjects):
            changes = compare(self.known, changes)
        before, self.known, self.has_objects = self.known, changes.known, True
        if changes.known.objects.settings != before.objects.settings:
            self.options = self._configured.with_settings(changes.known.objects.settings)
            changes = replace(changes, groups=None)  # new settings can change any pod's scheduler and queue
        if self.known is not before:
            self.unknown = find_unknown_input(self.known, self.options.queue_label, self.options.resize.scheduler_name)
            if self.options.fixed >= _CHECK_SETTINGS:
                self.unknown = replace(self.unknown, settings="")
        if self.known.tree is not before.tree:
            self.accounting.move_to(self.known.tree)
        for key in list(self.cores) if changes.groups is None else changes.groups & self.cores.keys():
            del self.cores[key]  # `_update_non_preemptible_pods` recomputes them
        changed_nodes = (
            self._registry.list_all(before.objects.nodes, self.known.objects.nodes) if changes.nodes else set()
        )
        if changes.nodes:
            self.node_labels = {node.name: node.labels for node in self.known.objects.nodes}
            self._update_node_capacities(before.objects.nodes, now)
        self._recompute_reported_charges(changes.groups, changed_nodes, now)
        knew_pods, self.pods_known = self.pods_known, self.pods_known or pods is not None or bool(changes.pods)
        if pods is not None and not self.pods_followed:
            self.pods_followed = True
            self.accounting.mark_pods_watched(now)
        changed_pods = {**self.observed.find_claim_users(changes.claims), **changes.pods, **(pods or {})}
        changed_pods = {uid: pod and with_claimed_gpus(pod, self.known.gpu_counts) for uid, pod in changed_pods.items()}
        touched = self._find_pod_groups_to_recheck(changed_pods)
        self._update_observed_pods(changed_pods, changes.groups, changed_nodes, now)
        self._update_non_preemptible_pods(changes.groups, touched | self._find_pod_groups_to_recheck(changed_pods), now)
        if changes.groups is None or changes.groups:
            self.ledger_watch.follow(self.ledger.reservations)
        gone: Collection[str] = ()
        if changes.nodes:
            gone = {node.name for node in before.objects.nodes} - self._registry.listed.keys()
            for node in gone:
                self.release(node, now)
        if self.pods_known and (changes.nodes or not knew_pods):
            for node in self._registry.listed.keys() - self.accounting.observed():
                self.accounting.observe(node, {}, now)  # a listed node with no known pods is empty, not missing
            self._registry.look_again()
        if self.ledger_watch.waits_for_pods and self.pods_known:
            self.rebuild_ledger(now)
        return gone

    def _update_node_capacities(self, previous_nodes: Iterable[ClusterNode], now: float) -> None:
        old = {node.name: node for node in previous_nodes}
        for node in self.known.objects.nodes:
            if old.pop(node.name, None) is not node:
                self.accounting.set_capacity(node.name, compute_max_node_charge(node.allocatable), now)
        for name in old:
            self.accounting.set_capacity(name, None, now)

    def _recompute_reported_charges(
        self, changed_groups: Collection[GroupKey] | None, changed_nodes: Collection[str], now: float
    ) -> None:
        """Recompute the queue usage of node-reported pods whose pod group, priority or GPU memory size has changed.

        changed_groups: the changed pod groups, or None for all.
        """
        concerned = self.reports.everything() if changed_groups is None else self.reports.concerned(changed_groups)
        concerned |= {
            node: set(report.pods) for node in changed_nodes if (report := self.reports.get(node)) is not None
        }
        for node, uids in concerned.items():
            if (report := self.reports.get(node)) is not None:
                pods = {uid: self._compute_reported_pod_charge(node, uid, report.pods[uid]) for uid in uids}
                self.accounting.restate(node, pods, now)

    def _compute_reported_pod_charge(self, node: str, uid: str, pod: ReportedPod) -> PodCharge:
        if self._is_owned_by_other_scheduler(uid):
            pod = pod._replace(queue="")
        if (stored := self.observed.pods.get(uid)) is not None and stored.claimed_gpus:  # a report has no claims
            pod = pod._replace(allocated=pod.allocated._replace(gpu=pod.allocated.gpu + stored.claimed_gpus * NANO))
        charge = charge_of_reported(pod, self.directory, self._registry.device_memory.get(node))
        if pod.needs_mark:
            return charge
        return with_core(charge, self.cores.get((pod.namespace, pod.pod_group)))

    def _is_owned_by_other_scheduler(self, uid: str) -> bool:
        """Return whether another scheduler owns the pod, in which case the pod's queue label is ignored."""
        pod = self.observed.pods.get(uid)
        return pod is not None and pod.scheduler_name not in ("", self.options.resize.scheduler_name)

    def _update_observed_pods(
        self,
        changes: PodChanges,
        changed_groups: Collection[GroupKey] | None,
        changed_nodes: Collection[str],
        now: float,
    ) -> None:
        """Apply pod changes from the API server, and recompute the queue usage of the affected pods.

        A pod is affected if it changed, or if it belongs to one of the given pod groups or nodes.

        changed_groups: the changed pod groups, or None for all.
        """
        observed = self.observed
        left = {uid: place for uid in changes if (place := observed.place(uid)) is not None}
        earlier_charges = {uid: observed.charges[uid] for uid in changes if uid in observed.charges}
        observed.take(changes)
        again = set(observed.pods) if changed_groups is None else observed.concerned(changed_groups, changed_nodes)
        charging = self.charging
        for uid in changes.keys() | again:
            charge, place = observed.charge(uid, self.directory, charging, self.cores), observed.place(uid)
            if (earlier := left.get(uid)) is not None and earlier != place:
                self.accounting.observe_pod(earlier, uid, None, now)
                self._drop_node_if_empty(earlier, now)
            if place is not None:
                self.accounting.observe_pod(place, uid, charge, now)
                report = self.reports.get(place)
                if (
                    report is not None
                    and uid in report.pods
                    and uid in changes
                    and (self._is_owned_by_other_scheduler(uid) or observed.pods[uid].claims)
                ):
                    self.accounting.restate(
                        place, {uid: self._compute_reported_pod_charge(place, uid, report.pods[uid])}, now
                    )
            if charge is not None:
                group = pod_group_of(observed.pods[uid], self.directory)
                self.groups[uid] = charge.pod if group is None else kept_once(f"{group.namespace}/{group.name}")
            elif self.accounting.charge_of(uid) is None:
                self.groups.pop(uid, None)
        self.ledger_watch.keep_until_answered(earlier_charges, now)
        self.ledger_watch.settle(changes.keys() | observed.concerned((), changed_nodes))
        self.ledger_watch.catch_up(changes, now)

    def _find_pod_groups_to_recheck(self, uids: Iterable[str]) -> set[GroupKey]:
        """Return the pod groups of these pods, or an empty set if the KAI profile has no semi-preemptible pod groups."""
        if self.options.queues.profile is not Profile.MAIN:
            return set()
        found = (self.groups[uid].partition("/") for uid in uids if uid in self.groups)
        return {(namespace, name) for namespace, _, name in found}

    def _update_non_preemptible_pods(
        self, changed_groups: Collection[GroupKey] | None, groups_with_changed_pods: Collection[GroupKey], now: float
    ) -> None:
        """Recompute which pods are non-preemptible in each semi-preemptible pod group.

        changed_groups: the pod groups whose object changed, or None for all pod groups.
        groups_with_changed_pods: the pod groups whose member pods changed.
        """
        if self.options.queues.profile is not Profile.MAIN:
            return
        known = self.directory.pod_groups
        for key in known if changed_groups is None else {*changed_groups, *groups_with_changed_pods}:
            group = known.get(key)
            if group is None or group.preemptibility is not Preemptibility.SEMI_PREEMPTIBLE:
                continue
            observed, reported = self.observed.concerned([key], ()), self.reports.concerned([key])
            uids = observed.union(*reported.values())
            members = [
                Member(charge, place or "", self.observed.pods.get(uid))
                for uid in uids
                if (charge := self.accounting.charge_of(uid)) is not None
                for place in (self.observed.place(uid),)
            ]
            core = core_names(group, members, self.directory, self.charging)
            if core == self.cores.get(key):
                continue
            self.cores[key] = core
            for uid in observed:
                charge, place = (
                    self.observed.charge(uid, self.directory, self.charging, self.cores),
                    self.observed.place(uid),
                )
                if place is not None:
                    self.accounting.observe_pod(place, uid, charge, now)
            self._recompute_reported_charges([key], (), now)

    def _drop_node_if_empty(self, node: str, now: float) -> None:
        """Forget a node that has no pods, no Node object and no reports."""
        if node not in self._registry.listed and node not in self.reports and not self.accounting.observed_of(node):
            self.accounting.release(node, now)

    def take_report(self, report: NodeReport, now: float, *, again: bool = False) -> Taken:
        """Apply a node report, and return whether it was applied, was already known, or follows a missed report.

        After a missed report (`Taken.GAP`), the node must send a full report.

        again: also apply a full report with the version of the last one, because its claims have another answer now.
        """
        was_stale = self.accounting.is_stale(report.node)
        charges = {uid: self._compute_reported_pod_charge(report.node, uid, pod) for uid, pod in report.pods.items()}
        if report.base is None:
            taken = self.accounting.take_report(report.node, report.stamp, charges, now, again=again)
        else:
            taken = self.accounting.take_changes(report.node, report.base, report.stamp, charges, report.gone, now)
        if taken is not Taken.GAP:
            self._registry.mark_alive(report.node, now)
            if was_stale:
                self._update_node_reservations(report.node)
        if taken is Taken.APPLIED:
            first = report.node not in self.reports
            known = self.reports.get(report.node)
            groups = self._find_pod_groups_to_recheck(
                report.pods.keys() if known is None else report.pods.keys() | known.pods.keys()
            )
            touched = self._merge_report(report)
            self._update_non_preemptible_pods((), groups | self._find_pod_groups_to_recheck(touched), now)
            self.ledger_watch.settle(touched)
            touched = [*touched, *self.accounting.observed_of(report.node)] if first else touched
            self.ledger_watch.catch_up(touched, now, first=first)
        return taken

    def _update_node_reservations(self, node: str) -> None:
        """Update the reservations of a node's pods after the node stopped or resumed reporting."""
        if self.pods_followed:
            self.ledger_watch.settle(self.observed.of_node(node))

    def _merge_report(self, report: NodeReport) -> Collection[str]:
        """Merge a report into the node's full report, and return the UIDs of the pods that may have changed."""
        before, gone = self.reports.merge(report)
        whole = self.reports.get(report.node)
        if whole is not None and (before is None or before.allocatable != whole.allocatable):
            self._registry.report(report.node, whole.allocatable)
        if before is None:
            self._registry.remember(report.node)
        for uid, pod in report.pods.items():
            if not self.pods_followed:
                self.groups[uid] = kept_once(f"{pod.namespace}/{pod.pod_group or pod.name}")
        for uid in gone:
            if self.accounting.charge_of(uid) is None:
                self.groups.pop(uid, None)
        return report.pods.keys() | gone

    def rebuild_ledger(self, now: float) -> bool:
        """Rebuild the reservation ledger after it was lost or another replica was the leader.

        Each pod gets a reservation for the part of its request that its queue does not count yet. Existing reservations
        are retained. Upsizes that the API server reports shortly after the rebuild also get a reservation.

        Returns False, and defers the rebuild, if the API server's pods are not known yet. Resize checks then wait
        until the rebuild is done or the lost reservations have expired.
        """
        return self.ledger_watch.rebuild(now, pods_known=self.pods_known)

    def resume(self, report: NodeReport, now: float) -> None:
        """Restore a node report saved before a restart. The node is marked stale, but its pods count against their queues."""
        if self.take_report(report, now) is Taken.APPLIED:
            self._registry.mark_stale(report.node)
            self.accounting.silent(report.node, now)

    def heartbeat_seconds(self) -> float:
        """Return the agents' heartbeat interval. It grows with the node count, up to a third of the timeout for stale nodes."""
        return min(self.reports.count_nodes() / _HEARTBEATS_PER_SECOND, self.options.silent_seconds / 3)

    def mark_alive(self, node: str, now: float) -> None:
        """Record a heartbeat from the node."""
        if node in self.reports:
            self._registry.mark_alive(node, now)
            self.accounting.heard(node)

    def release(self, node: str, now: float) -> bool:
        """Discard the report of a permanently removed node. Return False if the node is unknown.

        Pods that the API server still lists on the node then count against their queues according to their specs.
        """
        known = node in self.accounting.nodes()
        uids = self.accounting.pods_of(node) if self.ledger.reservations else []
        self.accounting.release(node, now)
        charges, left = self.observed.charges, self.observed.of_node(node)
        if self.pods_known and (left or node in self._registry.listed):
            self.accounting.observe(node, {uid: charges[uid] for uid in left if uid in charges}, now)
        self.reports.remove(node)
        known |= self._registry.strike(node)
        self.ledger_watch.settle(uids)
        return known

    def tick(self, now: float) -> Collection[str]:
        """Run periodic work: mark stale nodes, expire reservations and resolve persistent pod size mismatches.

        If Node objects are known, a stale node that has no Node object is removed. Returns the removed nodes.
        """
        for node, heard in self._registry.silent(now, self.options.silent_seconds):
            if not self.accounting.is_stale(node):
                self.accounting.silent(node, heard)
                self._update_node_reservations(node)
        gone = self._registry.deleted(self.accounting.stale())
        for node in gone:
            self.release(node, now)
        self.accounting.tick(now)
        self.status_watch.update(self.accounting.totals, now)
        self.ledger_watch.expire(now, self.objects_seen if self.pods_followed else None)
        return gone

    def report_of(self, node: str) -> NodeReport | None:
        """Return the node's reports merged into one full report, or None if it has not reported."""
        return self.reports.get(node)

    def allocatable(self) -> Mapping[str, ResourceQuantities]:
        """Return each node's allocatable resources, from its Node object or else from its report."""
        return self._registry.allocatable()

    def missing_nodes(self) -> frozenset[str]:
        """Return the known nodes that have no accounting data, including nodes known from before a restart."""
        return self._registry.missing(self.accounting.nodes)

    def is_outdated(self, now: float) -> bool:
        """Return whether the cached queues and pods are stale because the API server has been unreachable too long."""
        is_silent = self.objects_seen is not None and now - self.objects_seen > self.options.silent_seconds
        return is_silent or self.is_stalled

    def queue_options(self) -> QueueOptions:
        """Return the settings of the queue rules, with those of KAI's objects that the local configuration leaves open."""
        part = part_of(self.known.objects)
        settings = {key: each for key, each in part.settings.items() if key not in self.options.fixed}
        return replace(part, settings=settings).build_queue_options(self.options.queues)

    def has_other_nodes_reported(self) -> bool:
        """Return whether no report of a node other than `local_node` is missing, or can still arrive over the network."""
        return not self.options.untrusted_reports and self.missing_nodes() <= {self.local_node}

    def is_alone(self) -> bool:
        """Return whether the objects and the report of `local_node` are all that the accountant has, and waits for."""
        is_only_node = bool(self.local_node) and self.accounting.nodes().keys() == {self.local_node}
        return self.has_objects and is_only_node and self.has_other_nodes_reported()

    def is_complete(self, now: float) -> bool:
        """Return whether there is accounting data for every node, and the cached API objects are up to date."""
        if not self.has_objects or self.missing_nodes() or not self.accounting.has_nodes() or self.is_outdated(now):
            return False
        return bool(self._registry.listed) or now - self._started >= self.options.settle_seconds

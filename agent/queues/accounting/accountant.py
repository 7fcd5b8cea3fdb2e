"""The queue accountant: what it knows of objects, node reports and reservations.

One value that changes in place, without clock, lock or I/O. Time is an argument, and threads that share the value lock it.
`view` and `resize_check` read it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from agent.formats.queue_objects import QueueObjects
from agent.model.queue import (
    QUEUE_LABEL,
    ClusterNode,
    Preemptibility,
    ResourceQuantities,
)
from agent.queues.accounting.cluster import NodeRegistry, ObservedPods, ReportedNodes
from agent.queues.accounting.known_objects import KnownObjects, ObjectChanges, PodChanges, compare
from agent.queues.accounting.ledger import Ledger, LedgerOptions
from agent.queues.accounting.ledger_watch import LedgerWatch
from agent.queues.accounting.node_report import NodeReport, ReportedPod, charge_of_reported
from agent.queues.accounting.queue_status import StatusWatch
from agent.queues.accounting.sources import Accounting, Taken
from agent.queues.rules.charge import (
    ChargeOptions,
    PodCharge,
    capacity_of,
    with_core,
)
from agent.queues.rules.options import Profile, QueueOptions
from agent.queues.rules.resize_admission import (
    ResizeOptions,
)
from agent.queues.rules.workloads import Directory, GroupKey, kept_once, pod_group_of
from agent.queues.scheduler.jobs import Member, core_names

_HEARTBEATS_PER_SECOND = 100  # of all nodes together


@dataclass(frozen=True, slots=True)
class AccountantOptions:
    """What the accountant goes by."""

    queues: QueueOptions = field(default_factory=QueueOptions)
    resize: ResizeOptions = field(default_factory=ResizeOptions)
    ledger: LedgerOptions | None = None  # None keeps no reservations
    queue_label: str = QUEUE_LABEL
    silent_seconds: float = 120.0  # a node that sends nothing for so long is stale
    # how long after the start unknown nodes are waited for, where there are no Node objects
    settle_seconds: float = 30.0
    patience_seconds: float = 60.0  # how long two sources may disagree before the larger counts
    fixed: frozenset[str] = frozenset()  # settings of KAI's objects that count for nothing, since they are set here
    untrusted_reports: bool = False  # nodes report over the network, so their reports are limited to their capacity

    def with_settings(self, settings: Mapping[str, object]) -> AccountantOptions:
        """With what KAI's Config says about charges and resizes, by its names."""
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
    """started: when it began, on the caller's clock."""

    def __init__(self, options: AccountantOptions, started: float) -> None:
        self.options = options
        self._configured = options
        self.known = KnownObjects.none()
        self.has_objects = False
        self.accounting = Accounting(
            self.known.tree, patience_seconds=options.patience_seconds, untrusted_reports=options.untrusted_reports
        )
        self.status_watch = StatusWatch(patience_seconds=options.patience_seconds)
        self.groups: dict[str, str] = {}  # pod UID -> the job it is part of, "namespace/name"
        self.observed = ObservedPods()
        self.ledger_watch = LedgerWatch(options.ledger, self.accounting, self.observed)
        self.reports = ReportedNodes()
        # of semi-preemptible groups, the pods that are not preemptible, "namespace/name"
        self.cores: dict[GroupKey, frozenset[str]] = {}
        self._roll = NodeRegistry()
        self.node_labels: Mapping[str, Mapping[str, str]] = {}
        self.pods_known = False  # whether the API server's pods are known
        self.pods_followed = False  # and new ones are told, not read with other objects
        # when the API server's objects were known last, on the caller's clock; None where no API server is followed
        self.objects_seen: float | None = None
        self._started = started

    @property
    def directory(self) -> Directory:
        """The objects that pods are resolved with."""
        return self.known.directory

    @property
    def charging(self) -> ChargeOptions:
        """What charges depend on beside the objects."""
        options = self.options
        return ChargeOptions(self._roll.device_memory, options.queue_label, options.resize.scheduler_name)

    @property
    def ledger(self) -> Ledger:
        """Growth that was admitted and that no report shows yet. Set: what a resize has made of it."""
        return self.ledger_watch.ledger

    @ledger.setter
    def ledger(self, ledger: Ledger) -> None:
        self.ledger_watch.ledger = ledger

    def take_objects(
        self, changes: QueueObjects | ObjectChanges, now: float, pods: PodChanges | None = None
    ) -> Collection[str]:
        """Queues, pod groups, priority classes, nodes and pods, all of them as they are now. The nodes that are gone by it.

        changes: the objects, or what `compare` with `known` has found. pods: what is new of an API server's pods, besides those
        of the objects; None where none is asked.
        """
        if isinstance(changes, QueueObjects):
            changes = compare(self.known, changes)
        before, self.known, self.has_objects = self.known, changes.known, True
        if changes.known.objects.settings != before.objects.settings:
            self.options = self._configured.with_settings(changes.known.objects.settings)
            changes = replace(changes, groups=None)  # other pods may belong to the scheduler, and to other queues
        if self.known.tree is not before.tree:
            self.accounting.move_to(self.known.tree)
        for key in list(self.cores) if changes.groups is None else changes.groups & self.cores.keys():
            del self.cores[key]  # `_settle_cores` finds them anew
        refitted = self._roll.list_all(before.objects.nodes, self.known.objects.nodes) if changes.nodes else set()
        if changes.nodes:
            self.node_labels = {node.name: node.labels for node in self.known.objects.nodes}
            self._set_capacities(before.objects.nodes, now)
        self._recharge(changes.groups, refitted, now)
        knew_pods, self.pods_known = self.pods_known, self.pods_known or pods is not None or bool(changes.pods)
        if pods is not None and not self.pods_followed:
            self.pods_followed = True
            self.accounting.watch_pods(now)
        news = {**changes.pods, **(pods or {})}
        touched = self._groups_of(news)
        self._observe(news, changes.groups, refitted, now)
        self._settle_cores(changes.groups, touched | self._groups_of(news), now)
        if changes.groups is None or changes.groups:
            self.ledger_watch.follow(self.ledger.reservations)
        gone: Collection[str] = ()
        if changes.nodes:
            gone = {node.name for node in before.objects.nodes} - self._roll.listed.keys()
            for node in gone:
                self.release(node, now)
        if self.pods_known and (changes.nodes or not knew_pods):
            for node in self._roll.listed.keys() - self.accounting.observed():
                self.accounting.observe(node, {}, now)  # a listed node without any pods has none
            self._roll.look_again()
        if self.ledger_watch.waits_for_pods and self.pods_known:
            self.rebuild_ledger(now)
        return gone

    def _set_capacities(self, before: Iterable[ClusterNode], now: float) -> None:
        old = {node.name: node for node in before}
        for node in self.known.objects.nodes:
            if old.pop(node.name, None) is not node:
                self.accounting.set_capacity(node.name, capacity_of(node.allocatable), now)
        for name in old:
            self.accounting.set_capacity(name, None, now)

    def _recharge(self, groups: Collection[GroupKey] | None, nodes: Collection[str], now: float) -> None:
        """Reported pods whose pod group, or the priorities or the GPUs behind it, are others now. groups: None is all."""
        concerned = self.reports.everything() if groups is None else self.reports.concerned(groups)
        concerned |= {node: set(report.pods) for node in nodes if (report := self.reports.get(node)) is not None}
        for node, uids in concerned.items():
            if (report := self.reports.get(node)) is not None:
                pods = {uid: self._charge(node, uid, report.pods[uid]) for uid in uids}
                self.accounting.restate(node, pods, now)

    def _charge(self, node: str, uid: str, pod: ReportedPod) -> PodCharge:
        if self._is_others(uid):
            pod = pod._replace(queue="")
        charge = charge_of_reported(pod, self.directory, self._roll.device_memory.get(node))
        return with_core(charge, self.cores.get((pod.namespace, pod.pod_group)))

    def _is_others(self, uid: str) -> bool:
        """Whether another scheduler has placed the pod, which only the API server's pod says: no queue pays for its label."""
        pod = self.observed.pods.get(uid)
        return pod is not None and pod.scheduler_name not in ("", self.options.resize.scheduler_name)

    def _observe(
        self, changes: PodChanges, groups: Collection[GroupKey] | None, nodes: Collection[str], now: float
    ) -> None:
        """The API server's pods that have changed, or whose charge may have. groups: None is all of them."""
        observed = self.observed
        left = {uid: place for uid in changes if (place := observed.place(uid)) is not None}
        observed.take(changes)
        again = set(observed.pods) if groups is None else observed.concerned(groups, nodes)
        charging = self.charging
        for uid in changes.keys() | again:
            charge, place = observed.charge(uid, self.directory, charging, self.cores), observed.place(uid)
            if (earlier := left.get(uid)) is not None and earlier != place:
                self.accounting.observe_pod(earlier, uid, None, now)
                self._drop_if_empty(earlier, now)
            if place is not None:
                self.accounting.observe_pod(place, uid, charge, now)
                report = self.reports.get(place)
                if report is not None and uid in report.pods and uid in changes and self._is_others(uid):
                    self.accounting.restate(place, {uid: self._charge(place, uid, report.pods[uid])}, now)
            if charge is not None:
                group = pod_group_of(observed.pods[uid], self.directory)
                self.groups[uid] = charge.pod if group is None else kept_once(f"{group.namespace}/{group.name}")
            elif self.accounting.charge_of(uid) is None:
                self.groups.pop(uid, None)
        self.ledger_watch.settle(changes)
        self.ledger_watch.catch_up(changes, now)

    def _groups_of(self, uids: Iterable[str]) -> set[GroupKey]:
        """The pod groups that these pods are charged for, where pods of one group may differ."""
        if self.options.queues.profile is not Profile.MAIN:
            return set()
        found = (self.groups[uid].partition("/") for uid in uids if uid in self.groups)
        return {(namespace, name) for namespace, _, name in found}

    def _settle_cores(self, groups: Collection[GroupKey] | None, more: Collection[GroupKey], now: float) -> None:
        """Which pods of semi-preemptible groups are not preemptible, after these groups or pods of theirs have changed.

        groups: None is all.
        """
        if self.options.queues.profile is not Profile.MAIN:
            return
        known = self.directory.pod_groups
        for key in known if groups is None else {*groups, *more}:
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
            self._recharge([key], (), now)

    def _drop_if_empty(self, node: str, now: float) -> None:
        """Forget a node that has neither an object nor reports once its last pod is gone."""
        if node not in self._roll.listed and node not in self.reports and not self.accounting.observed_of(node):
            self.accounting.release(node, now)

    def take_report(self, report: NodeReport, now: float) -> Taken:
        """A node's report; see `Accounting`. GAP: the node must send a full one."""
        was_stale = self.accounting.is_stale(report.node)
        charges = {uid: self._charge(report.node, uid, pod) for uid, pod in report.pods.items()}
        if report.base is None:
            taken = self.accounting.take_report(report.node, report.stamp, charges, now)
        else:
            taken = self.accounting.take_changes(report.node, report.base, report.stamp, charges, report.gone, now)
        if taken is not Taken.GAP:
            self._roll.mark_alive(report.node, now)
            if was_stale:
                self._settle_node(report.node)
        if taken is Taken.APPLIED:
            first = report.node not in self.reports
            known = self.reports.get(report.node)
            groups = self._groups_of(report.pods.keys() if known is None else report.pods.keys() | known.pods.keys())
            touched = self._merge(report)
            self._settle_cores((), groups | self._groups_of(touched), now)
            self.ledger_watch.settle(touched)
            touched = [*touched, *self.accounting.observed_of(report.node)] if first else touched
            self.ledger_watch.catch_up(touched, now, first=first)
        return taken

    def _settle_node(self, node: str) -> None:
        """Update the reservations of a node's pods after the node became stale or alive, which can change their charges."""
        if self.pods_followed:
            self.ledger_watch.settle(self.observed.of_node(node))

    def _merge(self, report: NodeReport) -> Collection[str]:
        """Keep what the node says altogether; the pods that may have changed."""
        before, gone = self.reports.merge(report)
        whole = self.reports.get(report.node)
        if whole is not None and (before is None or before.allocatable != whole.allocatable):
            self._roll.report(report.node, whole.allocatable)
        if before is None:
            self._roll.remember(report.node)
        for uid, pod in report.pods.items():
            if not self.pods_followed:
                self.groups[uid] = kept_once(f"{pod.namespace}/{pod.pod_group or pod.name}")
        for uid in gone:
            if self.accounting.charge_of(uid) is None:
                self.groups.pop(uid, None)
        return report.pods.keys() | gone

    def rebuild_ledger(self, now: float) -> bool:
        """Reserve what another replica may have admitted: all that the API server's pods request beyond what is charged.

        To be called when no ledger was found, or when another replica has answered so far. What has been reserved here stays.
        False: the API server's pods are not known yet; it is done as soon as they are, and until then, or until every reservation
        that may exist has ended, growth cannot be judged.

        For some time after it, growth that the API server's pods show late is reserved too.
        """
        return self.ledger_watch.rebuild(now, pods_known=self.pods_known)

    def resume(self, report: NodeReport, now: float) -> None:
        """A report kept from before a restart: it counts, and is stale until the node sends another."""
        if self.take_report(report, now) is Taken.APPLIED:
            self._roll.mark_stale(report.node)
            self.accounting.silent(report.node, now)

    def heartbeat_seconds(self) -> float:
        """Return the heartbeat interval to ask of agents: long in a large cluster, but with three before a node is stale."""
        return min(self.reports.count() / _HEARTBEATS_PER_SECOND, self.options.silent_seconds / 3)

    def mark_alive(self, node: str, now: float) -> None:
        """The node lives, though it has nothing new to say."""
        if node in self.reports:
            self._roll.mark_alive(node, now)
            self.accounting.heard(node)

    def release(self, node: str, now: float) -> bool:
        """The node is gone for good: what it has reported counts no more. False where it is not known.

        Pods that the API server still has there count as it says, as they would after a restart.
        """
        known = node in self.accounting.nodes()
        uids = self.accounting.pods_of(node) if self.ledger.reservations else []
        self.accounting.release(node, now)
        charges, left = self.observed.charges, self.observed.of_node(node)
        if self.pods_known and (left or node in self._roll.listed):
            self.accounting.observe(node, {uid: charges[uid] for uid in left if uid in charges}, now)
        self.reports.remove(node)
        known |= self._roll.strike(node)
        self.ledger_watch.settle(uids)
        return known

    def tick(self, now: float) -> Collection[str]:
        """Let time pass: nodes fall silent, reservations end, the larger of two lasting views counts.

        The silent nodes that are released by it: where Node objects are known, those without one.
        """
        for node, heard in self._roll.silent(now, self.options.silent_seconds):
            if not self.accounting.is_stale(node):
                self.accounting.silent(node, heard)
                self._settle_node(node)
        gone = self._roll.deleted(self.accounting.stale())
        for node in gone:
            self.release(node, now)
        self.accounting.tick(now)
        self.status_watch.update(self.accounting.totals, now)
        self.ledger_watch.expire(now, self.objects_seen if self.pods_followed else None)
        return gone

    def report_of(self, node: str) -> NodeReport | None:
        """What all reports of a node say together, as one full report."""
        return self.reports.get(node)

    def allocatable(self) -> Mapping[str, ResourceQuantities]:
        """What each node has to give: as its object says, else as it reports."""
        return self._roll.allocatable()

    def missing_nodes(self) -> frozenset[str]:
        """Nodes that exist, or existed before the restart, and of which nothing is known."""
        return self._roll.missing(self.accounting.nodes)

    def is_outdated(self, now: float) -> bool:
        """Whether the API server was away for so long that queues and pods may have changed."""
        return self.objects_seen is not None and now - self.objects_seen > self.options.silent_seconds

    def is_complete(self, now: float) -> bool:
        """Whether every node of the cluster is accounted for, by knowledge that is not too old."""
        if not self.has_objects or self.missing_nodes() or not self.accounting.has_nodes() or self.is_outdated(now):
            return False
        return bool(self._roll.listed) or now - self._started >= self.options.settle_seconds

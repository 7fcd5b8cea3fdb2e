"""Separate stores for the API server's pods, the node reports and the Node objects.

A pod's charge (the resources that count against its queue) depends on its pod group, on priorities and on the memory
of its node's GPUs. When one of these changes, an index finds the pods whose charges must be recomputed.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from pinfold.model.pod import Pod, ResourceList
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.known_objects import PodChanges
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportedPod
from pinfold.parts.queues.accounting.sources import UNPLACED, remove_from_index
from pinfold.parts.queues.rules.charge import (
    ChargeOptions,
    PodCharge,
    index_resize_rules,
    pod_charge,
    quantities_of,
    with_core,
)
from pinfold.parts.queues.rules.workloads import Directory, GroupKey
from pinfold.parts.queues.values import ZERO, ClusterNode, ResourceQuantities


class ObservedPods:
    """The API server's pods by UID, with the resources that each counts against its queue (none for a terminated pod)."""

    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        self.charges: dict[str, PodCharge] = {}
        self._of_group: dict[GroupKey, set[str]] = {}
        self._of_node: dict[str, set[str]] = {}
        self._of_claim: dict[str, set[str]] = {}  # by the key of a claim or a template
        self.with_unknown_claims: set[str] = set()
        self.gpu_users: dict[str, set[str]] = {}  # by node
        self._names: dict[tuple[str, str], str] = {}

    def take(self, changes: PodChanges) -> None:
        """Store added and updated pods, and remove deleted ones.

        The caller must then call `charge` to recompute the queue usage of each changed pod.
        """
        for uid, pod in changes.items():
            if (old := self.pods.pop(uid, None)) is not None:
                self._remove_from_indexes(uid, old)
            if pod is None:
                self.charges.pop(uid, None)
            else:
                self.pods[uid] = pod
                self._names[pod.namespace, pod.name] = uid
                self._of_node.setdefault(pod.node_name, set()).add(uid)
                if group := pod.annotations.get(POD_GROUP_ANNOTATION):
                    self._of_group.setdefault((pod.namespace, group), set()).add(uid)
                for key in _list_claim_keys(pod):
                    self._of_claim.setdefault(key, set()).add(uid)
                if pod.has_unknown_claims:
                    self.with_unknown_claims.add(uid)

    def _remove_from_indexes(self, uid: str, pod: Pod) -> None:
        if self._names.get((pod.namespace, pod.name)) == uid:
            del self._names[pod.namespace, pod.name]
        remove_from_index(self._of_node, pod.node_name, uid)
        if group := pod.annotations.get(POD_GROUP_ANNOTATION):
            remove_from_index(self._of_group, (pod.namespace, group), uid)
        for key in _list_claim_keys(pod):
            remove_from_index(self._of_claim, key, uid)
        self.with_unknown_claims.discard(uid)
        if pod.node_name in self.gpu_users:
            remove_from_index(self.gpu_users, pod.node_name, uid)

    def find_claim_users(self, keys: Iterable[str]) -> dict[str, Pod]:
        """Return the pods that use any of these claims or templates, by UID."""
        return {uid: self.pods[uid] for key in keys for uid in self._of_claim.get(key, ())}

    def named(self, namespace: str, name: str) -> Pod | None:
        """Return the newest pod with this namespace and name, or None."""
        uid = self._names.get((namespace, name))
        return None if uid is None else self.pods[uid]

    def place(self, uid: str) -> str | None:
        """Return a pod's node name, "" (UNPLACED) if it is not scheduled, or None if the pod is unknown."""
        pod = self.pods.get(uid)
        return None if pod is None else pod.node_name or UNPLACED

    def of_node(self, node: str) -> Collection[str]:
        """Return the UIDs of the pods on a node."""
        return self._of_node.get(node, ())

    def concerned(self, groups: Collection[GroupKey], nodes: Collection[str]) -> set[str]:
        """Return the UIDs of the pods that belong to any of these pod groups or nodes."""
        found = {*self._of_group.get(key, ()) for key in groups}
        return found.union(*(self.of_node(node) for node in nodes))

    def charge(
        self,
        uid: str,
        directory: Directory,
        options: ChargeOptions,
        cores: Mapping[GroupKey, frozenset[str]] | None = None,
    ) -> PodCharge | None:
        """Recompute and return the resources that a pod counts against its queue, or None if it is deleted or terminated.

        cores: the non-preemptible pods of each semi-preemptible group.
        """
        pod = self.pods.get(uid)
        found = None if pod is None else pod_charge(pod, directory, options)
        if found is None or pod is None:
            self.charges.pop(uid, None)
            return None
        if cores:
            found = with_core(found, cores.get((pod.namespace, pod.annotations.get(POD_GROUP_ANNOTATION, ""))))
        if found.allocated.gpu:
            self.gpu_users.setdefault(pod.node_name, set()).add(uid)
        self.charges[uid] = found
        return found


def _list_claim_keys(pod: Pod) -> set[str]:
    return {*(claim.key, claim.template) for claim in pod.claims}


class ReportedNodes:
    """The full report of each node, merged from its incremental reports.

    The time for an update is proportional to the number of pods on the node.
    """

    def __init__(self) -> None:
        self._reports: dict[str, NodeReport] = {}
        self._of_group: dict[GroupKey, dict[str, int]] = {}  # pod group -> node -> number of pods

    def get(self, node: str) -> NodeReport | None:
        """Return the node's reports merged into one full report, or None if it has not reported."""
        return self._reports.get(node)

    def count_nodes(self) -> int:
        """Return the number of nodes that have reported."""
        return len(self._reports)

    def __contains__(self, node: str) -> bool:
        return node in self._reports

    def merge(self, report: NodeReport) -> tuple[NodeReport | None, set[str]]:
        """Merge a new report into the node's full report. Return the previous full report and the UIDs of the removed pods."""
        before = self._reports.get(report.node)
        old: Mapping[str, ReportedPod] = {} if before is None else before.pods
        pods = dict(report.pods) if report.base is None or before is None else {**old, **report.pods}
        for uid in report.gone:
            pods.pop(uid, None)
        allocatable: ResourceList = report.allocatable or ({} if before is None else before.allocatable)
        gone = old.keys() - pods.keys()
        self._update_group_index(report.node, (old[uid] for uid in (*gone, *report.pods) if uid in old), add=False)
        self._update_group_index(report.node, (pods[uid] for uid in report.pods if uid in pods), add=True)
        self._reports[report.node] = replace(report, base=None, pods=pods, gone=(), allocatable=allocatable)
        return before, gone

    def remove(self, node: str) -> None:
        """Remove a node's report."""
        report = self._reports.pop(node, None)
        if report is not None:
            self._update_group_index(node, report.pods.values(), add=False)

    def concerned(self, groups: Collection[GroupKey]) -> dict[str, set[str]]:
        """Return the UIDs of the pods in these pod groups, by node."""
        found: dict[str, set[str]] = {}
        for key in groups:
            for node in self._of_group.get(key, ()):
                pods = self._reports[node].pods.items()
                found.setdefault(node, set()).update(uid for uid, pod in pods if (pod.namespace, pod.pod_group) == key)
        return found

    def everything(self) -> dict[str, set[str]]:
        """Return the UIDs of all reported pods, by node."""
        return {node: set(report.pods) for node, report in self._reports.items()}

    def _update_group_index(self, node: str, pods: Iterable[ReportedPod], *, add: bool) -> None:
        for pod in pods:
            if not pod.pod_group:
                continue
            key = pod.namespace, pod.pod_group
            nodes = self._of_group.setdefault(key, {})
            nodes[node] = nodes.get(node, 0) + (1 if add else -1)
            if not nodes[node]:
                del nodes[node]
            if not nodes:
                del self._of_group[key]


def _find_changed_keys(before: Mapping[str, object], after: Mapping[str, object]) -> set[str]:
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


class NodeRegistry:
    """The known nodes with their allocatable resources and heartbeat times. Callers pass in the time.

    listed: the allocatable resources of the nodes that have a Node object.
    device_memory: the memory of one GPU in MiB, for the nodes that publish it.
    resize_rules: the rule of each listed node's Kubernetes version.
    """

    def __init__(self) -> None:
        self.listed: Mapping[str, ResourceQuantities] = {}
        self.device_memory: Mapping[str, int] = {}
        self.resize_rules: Mapping[str, ResizeRule] = {}
        self._reported: dict[str, ResourceQuantities] = {}  # allocatable resources from node reports
        self._remembered: set[str] = set()  # nodes that have reported, possibly before a restart
        self._last_heartbeat: dict[str, float] = {}
        self._missing: frozenset[str] | None = None  # cache; None means that it must be recomputed

    def list_all(self, before: Sequence[ClusterNode], nodes: Sequence[ClusterNode]) -> set[str]:
        """Replace the known Node objects, and return the nodes whose GPU memory size or resize rule changed.

        before: the previous Node objects.
        nodes: the current Node objects.
        """
        old, listed, had = {node.name: node for node in before}, self.listed, self.device_memory
        self.listed = {
            node.name: ZERO
            if node.not_ready
            else listed[node.name]
            if (known := old.get(node.name)) is node or known == node
            else quantities_of(node.allocatable)
            for node in nodes
        }
        self._missing = None
        self.device_memory = {node.name: node.gpu_memory_mib for node in nodes if node.gpu_memory_mib is not None}
        old_rules, self.resize_rules = self.resize_rules, index_resize_rules(nodes)
        return _find_changed_keys(had, self.device_memory) | _find_changed_keys(old_rules, self.resize_rules)

    def report(self, node: str, allocatable: ResourceList) -> None:
        """Record the allocatable resources that a node reported."""
        self._reported[node] = quantities_of(allocatable)

    def remember(self, node: str) -> None:
        """Record that the node has reported for the first time."""
        self._remembered.add(node)
        self._missing = None

    def mark_alive(self, node: str, now: float) -> None:
        """Record a heartbeat from the node."""
        self._last_heartbeat[node] = now

    def mark_stale(self, node: str) -> None:
        """Mark a node as stale after restoring its saved report. The node's next message clears the mark."""
        del self._last_heartbeat[node]

    def silent(self, now: float, seconds: float) -> Iterator[tuple[str, float]]:
        """Yield each node whose last message is more than `seconds` old, with the time of that message."""
        return ((node, heard) for node, heard in self._last_heartbeat.items() if now - heard > seconds)

    def strike(self, node: str) -> bool:
        """Forget a node's reports and heartbeats, but not its Node object. Return False if the node never sent a report."""
        remembered = node in self._remembered
        self._reported.pop(node, None)
        self._last_heartbeat.pop(node, None)
        self._remembered.discard(node)
        self._missing = None
        return remembered

    def deleted(self, stale: Collection[str]) -> list[str]:
        """Return the stale nodes that have no Node object.

        Such a node was deleted while the accountant was down, or sent a late report after its deletion.
        """
        return [node for node in stale if node not in self.listed] if self.listed else []

    def allocatable(self) -> Mapping[str, ResourceQuantities]:
        """Return each node's allocatable resources, from its Node object or else from its report."""
        return {**self._reported, **self.listed}

    def look_again(self) -> None:
        """Invalidate the cached set of missing nodes."""
        self._missing = None

    def missing(self, accounted: Callable[[], Collection[str]]) -> frozenset[str]:
        """Return the nodes that have no accounting data, including nodes known from before a restart.

        accounted: a function that returns the nodes with accounting data. It is called only on a cache miss.
        """
        if self._missing is None:
            self._missing = frozenset((self.listed.keys() | self._remembered).difference(accounted()))
        return self._missing

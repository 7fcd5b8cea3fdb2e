"""The pods and nodes of the cluster, each source by itself: the API server's pods, the node reports, the Node objects.

A pod's charge follows from its pod group, from priorities and from the memory of its node's GPUs. When one of these changes,
an index finds the pods that are to be charged anew.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from agent.model.pod import Pod, ResourceList
from agent.model.queue import POD_GROUP_ANNOTATION, ZERO, ClusterNode, ResourceQuantities
from agent.queues.accounting.known_objects import PodChanges
from agent.queues.accounting.node_report import NodeReport, ReportedPod
from agent.queues.accounting.sources import UNPLACED, discard
from agent.queues.rules.charge import ChargeOptions, PodCharge, pod_charge, quantities_of, with_core
from agent.queues.rules.workloads import Directory, GroupKey


class ObservedPods:
    """Pods by UID with their charges. A pod without a charge costs nothing: it has ended."""

    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        self.charges: dict[str, PodCharge] = {}
        self._of_group: dict[GroupKey, set[str]] = {}
        self._of_node: dict[str, set[str]] = {}
        self._names: dict[tuple[str, str], str] = {}

    def take(self, changes: PodChanges) -> None:
        """Keep the pods; `charge` is to be asked next for each of them."""
        for uid, pod in changes.items():
            if (old := self.pods.pop(uid, None)) is not None:
                self._forget(uid, old)
            if pod is None:
                self.charges.pop(uid, None)
            else:
                self.pods[uid] = pod
                self._names[pod.namespace, pod.name] = uid
                self._of_node.setdefault(pod.node_name, set()).add(uid)
                if group := pod.annotations.get(POD_GROUP_ANNOTATION):
                    self._of_group.setdefault((pod.namespace, group), set()).add(uid)

    def _forget(self, uid: str, pod: Pod) -> None:
        if self._names.get((pod.namespace, pod.name)) == uid:
            del self._names[pod.namespace, pod.name]
        discard(self._of_node, pod.node_name, uid)
        if group := pod.annotations.get(POD_GROUP_ANNOTATION):
            discard(self._of_group, (pod.namespace, group), uid)

    def named(self, namespace: str, name: str) -> Pod | None:
        """The pod of this name, the newest of them."""
        uid = self._names.get((namespace, name))
        return None if uid is None else self.pods[uid]

    def place(self, uid: str) -> str | None:
        """The node of a pod, UNPLACED where it has none yet; None where there is no such pod."""
        pod = self.pods.get(uid)
        return None if pod is None else pod.node_name or UNPLACED

    def of_node(self, node: str) -> Collection[str]:
        """The pods of a node."""
        return self._of_node.get(node, ())

    def concerned(self, groups: Collection[GroupKey], nodes: Collection[str]) -> set[str]:
        """The pods of these pod groups and nodes."""
        found = {uid for key in groups for uid in self._of_group.get(key, ())}
        return found.union(*(self.of_node(node) for node in nodes))

    def charge(
        self,
        uid: str,
        directory: Directory,
        options: ChargeOptions,
        cores: Mapping[GroupKey, frozenset[str]] | None = None,
    ) -> PodCharge | None:
        """Charge one of the pods anew; None where it is gone or costs nothing.

        cores: of semi-preemptible groups, the pods that are not preemptible.
        """
        pod = self.pods.get(uid)
        found = None if pod is None else pod_charge(pod, directory, options)
        if found is None or pod is None:
            self.charges.pop(uid, None)
            return None
        if cores:
            found = with_core(found, cores.get((pod.namespace, pod.annotations.get(POD_GROUP_ANNOTATION, ""))))
        self.charges[uid] = found
        return found


class ReportedNodes:
    """One full report a node, however many differences it came in. The cost of a change is the pods of its node."""

    def __init__(self) -> None:
        self._reports: dict[str, NodeReport] = {}
        self._of_group: dict[GroupKey, dict[str, int]] = {}  # pod group -> node -> number of pods

    def get(self, node: str) -> NodeReport | None:
        """What all reports of a node say together, as one full report."""
        return self._reports.get(node)

    def count(self) -> int:
        """Return the number of nodes that have reported."""
        return len(self._reports)

    def __contains__(self, node: str) -> bool:
        return node in self._reports

    def merge(self, report: NodeReport) -> tuple[NodeReport | None, set[str]]:
        """Take in a report that was accepted. The node's report before, and the UIDs of pods that are gone by it."""
        before = self._reports.get(report.node)
        old: Mapping[str, ReportedPod] = {} if before is None else before.pods
        pods = dict(report.pods) if report.base is None or before is None else {**old, **report.pods}
        for uid in report.gone:
            pods.pop(uid, None)
        allocatable: ResourceList = report.allocatable or ({} if before is None else before.allocatable)
        gone = old.keys() - pods.keys()
        self._index(report.node, (old[uid] for uid in (*gone, *report.pods) if uid in old), known=False)
        self._index(report.node, (pods[uid] for uid in report.pods if uid in pods), known=True)
        self._reports[report.node] = replace(report, base=None, pods=pods, gone=(), allocatable=allocatable)
        return before, gone

    def remove(self, node: str) -> None:
        """The node is gone."""
        report = self._reports.pop(node, None)
        if report is not None:
            self._index(node, report.pods.values(), known=False)

    def concerned(self, groups: Collection[GroupKey]) -> dict[str, set[str]]:
        """The pods of these pod groups: UIDs by node."""
        found: dict[str, set[str]] = {}
        for key in groups:
            for node in self._of_group.get(key, ()):
                pods = self._reports[node].pods.items()
                found.setdefault(node, set()).update(uid for uid, pod in pods if (pod.namespace, pod.pod_group) == key)
        return found

    def everything(self) -> dict[str, set[str]]:
        """All pods: UIDs by node."""
        return {node: set(report.pods) for node, report in self._reports.items()}

    def _index(self, node: str, pods: Iterable[ReportedPod], *, known: bool) -> None:
        for pod in pods:
            if not pod.pod_group:
                continue
            key = pod.namespace, pod.pod_group
            nodes = self._of_group.setdefault(key, {})
            nodes[node] = nodes.get(node, 0) + (1 if known else -1)
            if not nodes[node]:
                del nodes[node]
            if not nodes:
                del self._of_group[key]


class NodeRegistry:
    """Nodes by name. Time is an argument.

    listed: what the nodes with a Node object have to give. device_memory: of one GPU, in MiB, of those that say so.
    """

    def __init__(self) -> None:
        self.listed: Mapping[str, ResourceQuantities] = {}
        self.device_memory: Mapping[str, int] = {}
        self._reported: dict[str, ResourceQuantities] = {}  # what nodes have to give by their reports
        self._remembered: set[str] = set()  # nodes that have reported, be it before a restart
        self._heard: dict[str, float] = {}
        self._missing: frozenset[str] | None = None  # None: to be found out anew

    def list_all(self, before: Sequence[ClusterNode], nodes: Sequence[ClusterNode]) -> set[str]:
        """The Node objects as they are now, and as they were. The nodes whose GPUs have another memory now."""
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
        return {
            node for node in had.keys() | self.device_memory.keys() if had.get(node) != self.device_memory.get(node)
        }

    def report(self, node: str, allocatable: ResourceList) -> None:
        """A report says what the node has to give."""
        self._reported[node] = quantities_of(allocatable)

    def remember(self, node: str) -> None:
        """The node has reported for the first time."""
        self._remembered.add(node)
        self._missing = None

    def mark_alive(self, node: str, now: float) -> None:
        """The node sent something at this moment."""
        self._heard[node] = now

    def mark_stale(self, node: str) -> None:
        """What is known of the node is from before the start; it has sent nothing since."""
        del self._heard[node]

    def silent(self, now: float, seconds: float) -> Iterator[tuple[str, float]]:
        """The nodes that have said nothing for longer than that, and when they did last."""
        return ((node, heard) for node, heard in self._heard.items() if now - heard > seconds)

    def strike(self, node: str) -> bool:
        """The node is gone for good, but for its object where it has one. False where it has never reported."""
        remembered = node in self._remembered
        self._reported.pop(node, None)
        self._heard.pop(node, None)
        self._remembered.discard(node)
        self._missing = None
        return remembered

    def deleted(self, stale: Collection[str]) -> list[str]:
        """The stale nodes without an object: deleted while the accountant was down, or reported once more since."""
        return [node for node in stale if node not in self.listed] if self.listed else []

    def allocatable(self) -> Mapping[str, ResourceQuantities]:
        """What each node has to give: as its object says, else as it reports."""
        return {**self._reported, **self.listed}

    def look_again(self) -> None:
        """Other nodes are accounted for now, so the missing ones have to be found anew."""
        self._missing = None

    def missing(self, accounted: Callable[[], Collection[str]]) -> frozenset[str]:
        """Nodes that exist, or existed before the restart, and are not among those accounted for, which is asked when needed."""
        if self._missing is None:
            self._missing = frozenset((self.listed.keys() | self._remembered).difference(accounted()))
        return self._missing

"""Finds what would end a waiting resize now. Each remedy is verified on a copy of the node.

The search tries to remove the pod's 12 largest neighbors, those on its NUMA nodes first, and fewer if more than 4 pods wait.
It assumes that a recreated pod keeps its devices, and that no new pod arrives. The pods that already wait come first, even if
their queues hold them back.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from pinfold.model.cpuset import NodeMask
from pinfold.model.devices import NodeDevices
from pinfold.model.state import PodPhase, PodRecord, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.rejection_hints import refer_to_explain
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.differences import RESIZE_REASONS
from pinfold.policies.grants import holds
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import PodAmounts
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.rejection import PAUSED_HINT
from pinfold.policies.resize_reservations import numa_nodes_of_pod, waiting_target
from pinfold.policies.topologymanager.options import TopologyPolicyName
from pinfold.reconcile.beside_kubelet import is_critical_pod, is_static_pod
from pinfold.reconcile.decide import serve_running_pods
from pinfold.reconcile.observation import Observation, RejectedPod
from pinfold.reconcile.preview import hint_for_infeasible_resize
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.reconcile.steps.admissions import place, try_admit
from pinfold.reconcile.steps.reconciliation import Reconciliation
lazy from pinfold.explain.rules.advice import LESS_STRICT

# A trial repeats every waiting resize, and competes with the reconcile loop for the interpreter.
_MAX_NEIGHBORS = 12
_MAX_REPEATED_RESIZES = 48  # in the trials without the neighbors of one pod
LAST_RESORT = "request another size, such as the previous one"
_GAVE_UP = f"{LAST_RESORT}; the search for other remedies stopped at its limit"


@dataclass(frozen=True, slots=True)
class Remedies:
    """The ways out of a waiting resize; empty if the pod has none that waits."""

    hint: str = ""
    pods_in_the_way: tuple[str, ...] = ()  # the resize ends if any one of them is deleted


class _Neighbor(NamedTuple):
    """A pod, and the place and size of its allocation."""

    record: PodRecord
    numa_nodes: NodeMask = 0
    cpus: int = 0
    memory_bytes: int = 0


def has_waiting_resize(record: PodRecord) -> bool:
    """Return whether the pod waits for pinfold, and not for its kubelet or its queue, to get a new size."""
    if record.phase is PodPhase.TERMINATING:
        return False
    if admitted_by_kubelet(record.source):
        is_unplaced = record.unplaced is not None and waiting_target(record) is record.pod
        return is_unplaced or record.degraded_reason in RESIZE_REASONS
    return record.resize.state in (ResizeState.DEFERRED, ResizeState.INFEASIBLE) and record.resize.reason != OVER_QUEUE


class RemedyFinder:
    """The trials for one state, which its waiting resizes share. Not thread-safe.

    rejected: the manifest pods that are not admitted, in the order in which they are tried.
    """

    def __init__(self, node: AdmissionNode, devices: NodeDevices, rejected: Iterable[RejectedPod]) -> None:
        self.managers = node.managers
        self.state = state = node.state
        self.is_paused = node.is_paused
        self._node = replace(node, is_paused=False)  # a remedy is for the time after a pause
        self._devices = devices
        self._rejected = [entry.pod for entry in rejected if entry.claims_room and entry.pod.uid not in state.pods]
        self._amounts = PodAmounts()
        self._without: dict[str, Reconciliation] = {}
        self._with_policy: dict[TopologyPolicyName, Reconciliation] = {}
        self.waiting = [uid for uid, record in state.pods.items() if has_waiting_resize(record)]

    def find(self, uid: str, *, may_search: bool = True) -> Remedies:
        """Return the remedies for a pod of the state."""
        if uid not in self.waiting:
            return Remedies()
        if hint := hint_for_infeasible_resize(self.state.pods[uid].resize):
            return Remedies(hint)
        if self.is_paused:
            return Remedies(PAUSED_HINT)
        if not may_search:
            return Remedies(refer_to_explain(self.state.pods[uid].pod.namespaced_name))
        ways = ["recreate the pod with the new size"] if self.fits_if_recreated(uid) else []
        neighbors, is_complete = self._list_neighbors(uid)
        in_the_way = [other for other in neighbors if _is_resized(self.delete(other.pod.uid), uid)]
        if in_the_way:
            ways.append(self._advise_on_neighbors(in_the_way))
        for policy in LESS_STRICT.get(self.managers.topology.name, ()):
            if _is_resized(self._use_policy(policy), uid):
                ways.append(f"use topologyManagerPolicy: {policy}")
                break
        fallback = LAST_RESORT if is_complete else _GAVE_UP
        return Remedies(", or ".join(ways) or fallback, tuple(other.pod.namespaced_name for other in in_the_way))

    def _advise_on_neighbors(self, in_the_way: list[PodRecord]) -> str:
        """Name the least disruptive change of one neighbor."""
        for record in in_the_way:
            if record.phase is PodPhase.TERMINATING:
                return f"wait for {record.pod.namespaced_name} to terminate"
        for record in in_the_way:
            if self.fits_if_recreated(record.pod.uid):
                return f"recreate {record.pod.namespaced_name}"
        return f"it would fit without {in_the_way[0].pod.namespaced_name}"

    def _list_neighbors(self, uid: str) -> tuple[list[PodRecord], bool]:
        """Return the largest pods, preferably on the pod's NUMA nodes, and whether those are all.

        The smallest with the lowest priority comes first.
        """
        own_nodes = numa_nodes_of_pod(self.managers, self.state.grants, uid)
        neighbors = [each for each in self._neighbors if each.record.pod.uid != uid]
        count = min(_MAX_NEIGHBORS, max(1, _MAX_REPEATED_RESIZES // len(self.waiting)))
        neighbors.sort(key=lambda each: (bool(each.numa_nodes & own_nodes), each.cpus, each.memory_bytes))
        largest = [each.record for each in neighbors[-count:]]
        return sorted(largest, key=lambda record: record.pod.priority or 0), len(neighbors) <= count

    @cached_property
    def _neighbors(self) -> list[_Neighbor]:
        """The pods that a remedy may name."""
        grants, neighbors = self.state.grants, []
        for uid, record in self.state.pods.items():
            if is_critical_pod(record.pod) or is_static_pod(record.pod):
                continue
            if not holds(grants, uid):
                neighbors.append(_Neighbor(record))
                continue
            memory_bytes = sum(block.size for block in charged_blocks(grants.memory, uid))
            numa_nodes = numa_nodes_of_pod(self.managers, grants, uid)
            neighbors.append(_Neighbor(record, numa_nodes, len(grants.cpu.held_by(uid)), memory_bytes))
        return neighbors

    def fits_if_recreated(self, uid: str) -> bool:
        """Return whether a replacement with the pod's newest size gets its allocation now."""
        return self.try_replacement(uid) is not None

    def try_replacement(self, uid: str) -> AdmissionResult | None:
        """Return the admission of a replacement with the pod's newest size, after the pods that already wait; None if it fails.

        A pod that waits for its queue counts too, because the deletion may be what lets it in.
        """
        record = self.state.pods[uid]
        pod = record.resize.desired or record.pod
        if is_host_workload(uid) or not (result := self.delete(uid).admit(pod, record.source)).admitted:
            return None
        run = self._start_run(self.delete(uid).as_admission_node())
        for earlier in self._rejected:
            try_admit(run, DesiredPod(earlier))
        if run.state is not run.before:
            result = run.admit(pod, record.source)
        return result if result.admitted else None

    def try_empty_node(self, uid: str) -> AdmissionResult | None:
        """Return the admission of that replacement if the node had no other pod; None if it fails."""
        record = self.state.pods[uid]
        if record.resize.state is ResizeState.INFEASIBLE:
            return None
        run = self._start_run(self._node.without_any_pod())
        result = run.admit(record.resize.desired or record.pod, record.source)
        return result if result.admitted else None

    def delete(self, uid: str) -> Reconciliation:
        """Return the node after a pod has ended, and the admitted pods that wait have been served."""
        if uid not in self._without:
            node = replace(self._node.without([uid]), state=self.state)  # the run releases the pod itself
            self._without[uid] = self._retry(node, self.state.pods[uid])
        return self._without[uid]

    def _use_policy(self, policy: TopologyPolicyName) -> Reconciliation:
        if policy not in self._with_policy:
            looser = replace(self.managers, topology=replace(self.managers.topology, name=policy))
            self._with_policy[policy] = self._retry(replace(self._node, managers=looser))
        return self._with_policy[policy]

    def _retry(self, node: AdmissionNode, deleted: PodRecord | None = None) -> Reconciliation:
        """Serve every admitted pod that waits, because another pod may take the room first."""
        run = self._start_run(node)
        if deleted is not None:
            run.release(deleted)
        serve_running_pods(run, retry=True)
        place(run, retry=True)
        return run

    def _start_run(self, node: AdmissionNode) -> Reconciliation:
        assert node.capacity is not None
        seen, state = Observation.of(node, self._devices), node.state
        return Reconciliation(node.managers, node.capacity, state, seen, state, self._amounts, needs_messages=False)


def _is_resized(run: Reconciliation, uid: str) -> bool:
    return not has_waiting_resize(run.state.pods[uid])

"""Watches pinned memory: full NUMA nodes, OOM kills below a limit, and containers that may use all NUMA nodes.

The findings are problems that affect neither readiness nor admission. Without pinned memory, nothing is read.

On cgroup v2, an OOM kill below a pinned pod's limit is a problem for an hour, and names the NUMA node. The kernel may kill an
unpinned process instead, which only its own log shows.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.daemon.decide.state import Snapshot, StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature
from pinfold.enforcement.cgroups.hugetlb import read_hugepage_usage
from pinfold.enforcement.cgroups.usage import read_oom_events, read_resident_memory
from pinfold.enforcement.rules.pin_health import PinHealth, PinReading
from pinfold.model.cpuset import union_of
from pinfold.model.derived import reuse_equal_values
from pinfold.model.pod import MEMORY
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.state import PodProblem
from pinfold.policies.admission.earlier_pins import advise_on_unpinned_memory
from pinfold.policies.differences import RESIZE_REASONS
from pinfold.policies.managers import suggest_spreading
from pinfold.policies.memorymanager.missing_memory import (
    Available,
    ByNode,
    MissingMemory,
    Pool,
    describe_shortage,
    find_unused,
    update_shortages,
)
from pinfold.policies.memorymanager.overflow import SHORT, Overflow, Owner
from pinfold.policies.memorymanager.tables import blocks_by_owner
from pinfold.policies.memorymanager.widened import (
    PinAdviser,
    describe_overflow,
    find_widened_pods,
    format_pods,
    list_pod_names,
)
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.events import PodEvent
from pinfold.status.node_view import NodeView
from pinfold.topology.sysfs.numa import read_available_memory

# Reading a pod takes about 0.15 ms, so with many pods, only some periods of 10 s have a sample.
_INTERVAL_SECONDS_PER_POD = 0.22
_MAX_INTERVAL_SECONDS = 55.0


def read_available(options: LoopOptions) -> Available:
    """Return the available memory of each NUMA node, and its free hugepages unless `node.freeHugepages` is `ignore`."""
    available = read_available_memory(options.root)
    if (hugepages := options.free_hugepages()) is not None:
        for node, sizes in hugepages.free.items():
            available.setdefault(node, {}).update(sizes)
    return available


class MemoryWatch(Feature):
    """Used only by the reconcile loop.

    announce: writes a Kubernetes Event.
    """

    name = "memory watch"
    delays_pods = False

    def __init__(
        self, state_manager: StateManager, enforcement: Enforcement, announce: Callable[[PodEvent], None]
    ) -> None:
        self._state_manager = state_manager
        self._announce = announce
        self._marks: Mapping[str, PodProblem] = {}  # by UID, of the pods that may use all NUMA nodes for another's sake
        self._enforcement = enforcement
        self._next_sample_seconds = -math.inf
        self._shortages: Mapping[Pool, MissingMemory] = {}
        self._unused: Mapping[Pool, Mapping[str, int]] = {}  # at the last sample
        self._kills = PinHealth()  # of the pods that `PinWatch` does not cover
        self._announced: set[str] = set()  # the UIDs of the pods whose last Event says that they are not confined
        self.missing_bytes: Mapping[Pool, int] = {}

    def sample(self, snapshot: Snapshot, now_seconds: float) -> None:
        """Read the NUMA nodes. Also read the pods, if that is due at this monotonic time or a node seems to have filled up."""
        hierarchy = self._enforcement.hierarchy
        promises = snapshot.enforcement_target.promises
        if hierarchy is None or not (promises or self._shortages or self._kills.readings):
            return
        before = read_available(snapshot.rules.options)
        suspected = update_shortages({}, self._unused, [before])
        if now_seconds < self._next_sample_seconds and suspected.keys() <= self._shortages.keys():
            return
        groups = self._enforcement.located.find_pod_cgroups()

        def read_usage(uid: str, resource: str) -> ByNode | None:
            if uid not in groups:
                return {}  # it has not started
            if resource == MEMORY:
                return read_resident_memory(hierarchy.directory("memory", groups[uid]))
            return read_hugepage_usage(hierarchy, groups[uid], resource)

        unconfined = self._list_unconfined(snapshot)
        at_risk = dict(promises)
        for uid in promises:
            if all((uid, name) in unconfined for name in blocks_by_owner(snapshot.state.grants.memory, uid)):
                del at_risk[uid]  # a full NUMA node cannot kill a pod that may use the others
        self._unused = find_unused(at_risk, read_usage)
        after = read_available(snapshot.rules.options)
        self._shortages = update_shortages(self._shortages, self._unused, (before, after))
        self.missing_bytes = {pool: shortage.missing_bytes for pool, shortage in self._shortages.items()}

        readings = []
        widened = {uid for uid, _ in unconfined}
        for uid, pools in promises.items():
            if uid in groups and not is_host_workload(uid):
                kills, at_limit = read_oom_events(hierarchy, groups[uid])
                if kills:
                    nodes = 0 if uid in widened else union_of(nodes for nodes, _ in pools)
                    readings.append(PinReading(snapshot.state.pods[uid].pod, kills, limit_ooms=at_limit, nodes=nodes))
        self._kills = self._kills.updated(readings, now_seconds)
        self._next_sample_seconds = now_seconds + min(len(promises) * _INTERVAL_SECONDS_PER_POD, _MAX_INTERVAL_SECONDS)

    def check_containers(self, snapshot: Snapshot) -> None:
        marks = find_widened_pods(snapshot.state, self._list_overflows(snapshot), _build_pin_adviser(snapshot))
        self._marks = reuse_equal_values(self._marks, marks)  # the reports rebuild each pod whose mark is a new object
        for event in self._list_events(snapshot):
            self._announce(event)

    def add_to_view(self, view: NodeView) -> NodeView:
        return replace(view, widened=self._marks, missing_memory=self.missing_bytes)

    def problems(self) -> list[Problem]:
        return list(self._describe_findings(self._state_manager.snapshot))

    def _describe_findings(self, snapshot: Snapshot) -> Iterator[Problem]:
        state = snapshot.state
        for pool, shortage in self._shortages.items():
            if names := list_pod_names(state, shortage.uids):
                spreading = suggest_spreading(snapshot.rules.managers)
                yield describe_shortage(pool, shortage.missing_bytes, format_pods(names), spreading).with_pods(names)
        for uid in self._kills.killed_seconds:
            if (reading := self._kills.readings[uid]).is_below_limit:
                yield reading.describe_oom_kills()
        by_cause: dict[tuple[Overflow, bool], list[str]] = {}
        for (uid, _), overflow in self._list_overflows(snapshot).items():
            if uid in state.pods and not state.pods[uid].is_force_deleted:
                is_resizing = overflow == SHORT and state.pods[uid].degraded_reason in RESIZE_REASONS
                by_cause.setdefault((overflow, is_resizing), []).append(uid)
        for (overflow, is_resizing), uids in by_cause.items():
            if names := list_pod_names(state, uids):
                finding, remedy = describe_overflow(
                    state, overflow, is_resizing=is_resizing, advise=_build_pin_adviser(snapshot)
                )
                yield Problem(f"{format_pods(names)} {finding}", ProblemKind.MEMORY, names, remedy=remedy)
        waits = {uid: wait for (uid, _), wait in self._enforcement.narrowing.waits.items()}
        for uid, wait in waits.items():
            if names := list_pod_names(state, [uid]):
                reason, remedy = wait.describe(state, uid)
                finding = f"{format_pods(names)} is not confined to its NUMA nodes: {reason}"
                yield advise(finding, remedy, ProblemKind.MEMORY, names)

    def _list_events(self, snapshot: Snapshot) -> Iterator[PodEvent]:
        """Yield an Event for each pod that was marked since the last call, or is confined again."""
        if snapshot.mode is Mode.RELEASED:
            return
        pods = snapshot.state.pods
        self._announced &= pods.keys()
        for uid, mark in self._marks.items():
            if uid not in self._announced and admitted_by_kubelet(pods[uid].source):
                self._announced.add(uid)
                yield PodEvent(pods[uid].pod, mark.reason, mark.message, warning=True)
        for uid in sorted(self._announced - {uid for uid, _ in self._list_unconfined(snapshot)}):
            self._announced.remove(uid)
            yield PodEvent(
                pods[uid].pod, "MemoryConfined", "the pod is confined to its NUMA nodes again", warning=False
            )

    def _list_overflows(self, snapshot: Snapshot) -> Mapping[Owner, Overflow]:
        is_enforced = snapshot.mode is not Mode.RELEASED and not self._enforcement.observe_reason
        if not is_enforced or len(snapshot.state.grants.memory.machine) < 2:
            return {}
        return {**self._enforcement.narrowing.widened, **snapshot.enforcement_target.overflows}

    def _list_unconfined(self, snapshot: Snapshot) -> set[Owner]:
        return {*self._list_overflows(snapshot), *self._enforcement.narrowing.waits}


def _build_pin_adviser(snapshot: Snapshot) -> PinAdviser:
    return partial(advise_on_unpinned_memory, snapshot.describe_node_for_pin())

"""Watches pinned memory: full NUMA nodes, OOM kills below a limit, and containers that may use all NUMA nodes.

The findings are problems that affect neither readiness nor admission. Without pinned memory, nothing is read.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.daemon.decide.state import LoopOptions, Snapshot
from agent.daemon.enforce.enforcement import Enforcement
from agent.model.cpuset import union_of
from agent.model.plurals import join_names
from agent.model.pod import MEMORY
from agent.model.problems import Problem, ProblemKind
from agent.model.state import State
from agent.node.cgroups.hugetlb import read_hugepage_usage
from agent.node.cgroups.usage import read_oom_events, read_resident_memory
from agent.node.machine.numa import read_available_memory
from agent.node.state.mode import Mode
from agent.policy.memorymanager.overflow import Overflow
from agent.policy.memorymanager.shortage import (
    Available,
    ByNode,
    Pool,
    Shortage,
    describe_shortage,
    find_unused,
    update_shortages,
)
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.pods.pin_health import PinHealth, PinReading

# Reading a pod takes about 0.15 ms, so with many pods, only some periods of 10 s have a sample.
_INTERVAL_SECONDS_PER_POD = 0.22
_MAX_INTERVAL_SECONDS = 55.0
_MAX_NAMED_PODS = 5


def read_available(options: LoopOptions) -> Available:
    """Return the available memory of each NUMA node, and its free hugepages unless `node.freeHugepages` is `ignore`."""
    available = read_available_memory(options.root)
    if (hugepages := options.free_hugepages()) is not None:
        for node, sizes in hugepages.free.items():
            available.setdefault(node, {}).update(sizes)
    return available


class MemoryWatch:
    """Used only by the reconcile loop."""

    def __init__(self, enforcement: Enforcement) -> None:
        self._enforcement = enforcement
        self._next_sample_seconds = -math.inf
        self._shortages: Mapping[Pool, Shortage] = {}
        self._unused: Mapping[Pool, Mapping[str, int]] = {}  # at the last sample
        self._kills = PinHealth()  # of the pods that `PinWatch` does not cover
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
        self._next_sample_seconds = now_seconds + min(len(promises) * _INTERVAL_SECONDS_PER_POD, _MAX_INTERVAL_SECONDS)
        groups = self._enforcement.located.find_pod_cgroups()

        def read_usage(uid: str, resource: str) -> ByNode | None:
            if uid not in groups:
                return {}  # it has not started
            if resource == MEMORY:
                return read_resident_memory(hierarchy.directory("memory", groups[uid]))
            return read_hugepage_usage(hierarchy, groups[uid], resource)

        self._unused = find_unused(promises, read_usage)
        after = read_available(snapshot.rules.options)
        self._shortages = update_shortages(self._shortages, self._unused, (before, after))
        self.missing_bytes = {pool: shortage.missing_bytes for pool, shortage in self._shortages.items()}

        readings = []
        widened = {uid for uid, _ in snapshot.enforcement_target.overflows}
        for uid, pools in promises.items():
            if uid in groups and not is_host_workload(uid):
                kills, at_limit = read_oom_events(hierarchy, groups[uid])
                if kills:
                    nodes = 0 if uid in widened else union_of(nodes for nodes, _ in pools)
                    readings.append(PinReading(snapshot.state.pods[uid].pod, kills, limit_ooms=at_limit, nodes=nodes))
        self._kills = self._kills.updated(readings, now_seconds)

    def problems(self, snapshot: Snapshot) -> Iterator[Problem]:
        """Describe the findings."""
        state = snapshot.state
        for pool, shortage in self._shortages.items():
            if names := _list_names(state, shortage.uids):
                yield describe_shortage(pool, shortage.missing_bytes, _format_pods(names)).with_pods(names)
        for uid in self._kills.killed_seconds:
            if (reading := self._kills.readings[uid]).is_below_limit:
                yield reading.describe_oom_kills()
        if snapshot.mode is Mode.RELEASED or len(state.grants.memory.machine) < 2:
            return
        overflows = snapshot.enforcement_target.overflows
        for cause in Overflow:
            if names := _list_names(state, (uid for (uid, _), why in overflows.items() if why is cause)):
                yield Problem(
                    f"{_format_pods(names)} may use the memory of all NUMA nodes while {cause}",
                    ProblemKind.MEMORY,
                    names,
                    remedy="free memory on the allocated nodes, or see `pinfold checkpoint repair --plan`",
                )


def _list_names(state: State, uids: Iterable[str]) -> list[str]:
    return sorted({state.pods[uid].pod.namespaced_name for uid in uids if uid in state.pods})


def _format_pods(names: Sequence[str]) -> str:
    return f"pod{'s' if len(names) > 1 else ''} {join_names(names, _MAX_NAMED_PODS)}"

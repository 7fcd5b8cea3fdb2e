"""The node's side of a month. The agent's own functions allocate, delay starts, confine memory, and find shortages.

The agent's process is left out, and so is the time that it needs to react.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

import yaml

from benchmarks.month.pages import NODE_MIB, count_free_mib, place_pages
from benchmarks.month.pods import APP, GIB, Kind, Pod, Size
from pinfold.checkpoints.mode import Mode
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_rules
from pinfold.daemon.decide.state import Snapshot
from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.files import KernelCgroupFiles
from pinfold.enforcement.cgroups.v2 import CgroupV2
from pinfold.enforcement.passes.narrowing import Narrowing, NarrowingPass
from pinfold.enforcement.target import EnforcementTarget, compute_cgroup_intents
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import MEMORY
from pinfold.model.state import EMPTY_STATE, ResizeState, State, nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.pods.sources.listed_pods import _to_desired_pod
from pinfold.policies.grants import fresh
from pinfold.policies.memorymanager.missing_memory import (
    CALM_SAMPLES,
    ByNode,
    MissingMemory,
    Pool,
    find_unused,
    update_shortages,
)
from pinfold.policies.node_fit import PodAmounts
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.start_waits import WAIT, container_start_delay_reason
from pinfold.reconcile.unchanged_pods import UnchangedPodTracker
from pinfold.topology.machine import Machine
from tests.docs.pages import ROOT
from tests.policies.cpu_machines import regular

MACHINE = Machine(
    regular(64, sockets=2, numa=2, smt=2, cache_cores=8), {node: {MEMORY: NODE_MIB << 20} for node in (0, 1)}, {}
)
NUMA_NODE = Size(30_000, NODE_MIB - 2 * GIB)  # what one can allocate with the values of the guide
_MOST_PASSES = 8  # each migration of pages can let further pods be confined


def read_guide_values() -> Mapping[str, Any]:
    """Return the chart's values for two sockets, with the first core of each of this machine's sockets reserved."""
    values = yaml.safe_load((ROOT / "charts/pinfold/values-two-sockets.yaml").read_text())["config"]
    return {**values, "reservedSystemCPUs": "0,32,16,48"}


def read_guide_config() -> Config:
    return Config.model_validate(read_guide_values())


@dataclass(frozen=True, slots=True)
class Condition:
    """What holds on the node from one change to the next."""

    databases: int = 0
    pinned_databases: int = 0  # with all their CPUs, and any pinned memory, on one NUMA node
    alerts: frozenset[str] = frozenset()  # those whose expression is true
    down_databases: int = 0
    down_hours: float | None = None  # for how long a replica has been down, at most; None if all run
    job_wait_hours: float | None = None  # the same for a Job that has not started
    marked_hours: float | None = None  # the same for a running pod that is unplaced or degraded, and may be evicted
    outages: int = 0  # workloads with several replicas, none of which runs


class Node:
    """A node with the chart's `enforcement.unplaced: wait`.

    scratch: an empty directory, for the kernel's files that the agent reads.
    """

    def __init__(self, config: Config, scratch: Path) -> None:
        self.config, self.rules = config, build_rules(MACHINE, config)
        self.clock: Callable[[], float] = lambda: self.state.generation + 1  # in seconds
        self.seen = Observation()  # the inputs of the last decision
        empty = State(EMPTY_STATE.epoch, policy=self.rules.policy, grants=fresh(self.rules.managers))
        self._snapshot = Snapshot(empty, self.rules, Mode.RUNNING)
        self.homes: Mapping[str, int] = {}  # the NUMA node of each confined pod, by UID
        self._scratch = scratch
        self._pods: dict[str, Pod] = {}
        self._desired: dict[str, DesiredPod] = {}  # only Guaranteed pods affect the decisions
        self._amounts = PodAmounts()
        self._unchanged = UnchangedPodTracker()
        self._narrowing = Narrowing()
        self._unconfined: set[str] = set()  # the running Guaranteed pods that may use both NUMA nodes
        self._shortages: Mapping[Pool, MissingMemory] = {}

    @property
    def state(self) -> State:
        return self._snapshot.state

    @property
    def has_marked_pods(self) -> bool:
        return any(record.unplaced or record.degraded for record in self.state.pods.values())

    def update(self, pod: Pod) -> None:
        """Report a new or changed pod."""
        self._pods[pod.uid] = pod
        if pod.is_guaranteed:
            self._desired[pod.uid] = _to_desired_pod(decode_node_pod(pod.encode()), "apiserver")
            self._decide()

    def delete(self, pod: Pod) -> None:
        del self._pods[pod.uid]
        if self._desired.pop(pod.uid, None):
            self._decide()

    def may_start(self, pod: Pod) -> bool:
        record, desired = self.state.pods.get(pod.uid), self._desired.get(pod.uid)
        return not container_start_delay_reason(self.rules.managers, record, desired, WAIT, is_restart=False)

    def settle(self, hours: float) -> Condition:
        """Let the pages follow the decisions, this many hours after the last call, and return the result."""
        target = self._snapshot.enforcement_target
        running = [pod for pod in self._pods.values() if pod.is_running]
        cpu_shares = self._find_cpu_shares(running)
        for _ in range(_MOST_PASSES):
            before = self._unconfined
            self._confine(target, running)
            place_pages(running, self.homes, cpu_shares, hours)
            hours = 0
            if self._unconfined == before:
                break
        self._sample_shortages(target, running)
        databases = [pod for pod in running if pod.kind is Kind.DATABASE and not pod.is_ending]
        return Condition(len(databases), sum(map(self._is_pinned, databases)), self._find_alerts())

    def _decide(self) -> None:
        managers, wanted = self.rules.managers, tuple(self._desired.values())
        scope = self._unchanged.select_pods_to_reconcile(managers, self.state, wanted)
        instances = {}
        for desired in wanted:
            for key in desired.running_containers:
                instances[key.pod, key.container] = (key.instance,)
        self.seen = Observation(wanted, instances=instances, now_seconds=self.clock(), cgroups_seen=True, scope=scope)
        plan = decide(managers, self.rules.node, self.state, self.seen, {}, amounts=self._amounts)
        if plan.state is not self.state:
            self._snapshot = replace(self._snapshot, state=plan.state)

    def _get_exclusive_cpus(self, pod: Pod) -> CPUSet | None:
        return self.state.grants.cpu.entries.get(pod.uid, {}).get(APP)

    def _find_cpu_shares(self, running: list[Pod]) -> Mapping[str, float]:
        shares = {}
        for pod in running:
            cpus = (self._get_exclusive_cpus(pod) or self.state.grants.cpu.default).mask
            shares[pod.uid] = (cpus & MACHINE.topology.numa_masks[0]).bit_count() / cpus.bit_count()
        return shares

    def _confine(self, target: EnforcementTarget, running: list[Pod]) -> None:
        """Update `homes`, as one pass over the cgroups does."""
        if self.rules.managers.memory is None:
            return
        if self._unconfined or self._narrowing.waits:
            self._narrowing = self._follow_narrowing(target, running)
        exempt = {*target.overflows, *self._narrowing.waits, *self._narrowing.widened}
        homes, unconfined = {}, set()
        for pod in running:
            if (pod.uid, APP) in exempt:
                unconfined.add(pod.uid)
            elif pod.is_guaranteed:
                homes[pod.uid] = nodes_of(self.state.grants.memory.entries[pod.uid][APP]).bit_length() - 1
        self.homes, self._unconfined = homes, unconfined

    def _follow_narrowing(self, target: EnforcementTarget, running: list[Pod]) -> Narrowing:
        """Show the pages of the unconfined pods to the agent, which decides whether they fit their NUMA nodes."""
        for node, free_mib in enumerate(count_free_mib(running)):
            meminfo = f"Node {node} MemFree: {max(free_mib, 0) << 10} kB\nNode {node} Inactive(file): 0 kB\n"
            self._write(f"sys/devices/system/node/node{node}/meminfo", meminfo)
        groups: dict[CgroupKey, Observed] = {}
        paths: dict[CgroupKey, PurePosixPath] = {}
        for pod in running:
            is_too_wide = pod.uid in self._unconfined and (pod.uid, APP) not in target.overflows
            if is_too_wide:
                key = ContainerCgroup(pod.uid, APP)
                groups[key], paths[key] = Observed(), PurePosixPath(pod.uid, APP)
            if is_too_wide or pod.uid in self._narrowing.spread:
                self._write(f"{pod.uid}/memory.numa_stat", f"anon N0={pod.pages[0] << 20} N1={pod.pages[1] << 20}\n")
        hierarchy = CgroupV2(self._scratch, frozenset({"memory"}), KernelCgroupFiles())
        seen = CgroupSnapshot(groups, paths=paths)
        narrowing_pass = NarrowingPass(target, compute_cgroup_intents(target), seen, hierarchy, self._scratch)
        return narrowing_pass.follow(self._narrowing, None)

    def _write(self, name: str, text: str) -> None:
        path = self._scratch / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def _sample_shortages(self, target: EnforcementTarget, running: list[Pod]) -> None:
        def get_usage(uid: str, resource: str) -> ByNode:
            return {node: mib << 20 for node, mib in enumerate(self._pods[uid].pages)}

        at_risk = {uid: pools for uid, pools in target.promises.items() if uid not in self._unconfined}
        unused = find_unused(at_risk, get_usage)
        available = {node: {MEMORY: max(mib, 0) << 20} for node, mib in enumerate(count_free_mib(running))}
        for _ in range(CALM_SAMPLES if self._shortages else 1):  # a shortage ends after several samples
            self._shortages = update_shortages(self._shortages, unused, [available])

    def _is_pinned(self, pod: Pod) -> bool:
        cpus = self._get_exclusive_cpus(pod)
        if not cpus:
            return False
        for node, mask in MACHINE.topology.numa_masks.items():
            has_memory = self.rules.managers.memory is None or self.homes.get(pod.uid) == node
            if has_memory and 1000 * (cpus.mask & mask).bit_count() == pod.sizes[APP].millis:
                return True
        return False

    def _find_alerts(self) -> frozenset[str]:
        records = self.state.pods.values()
        is_unconfined = bool(self._unconfined - {uid for uid, _ in self._narrowing.waits})
        expressions = {
            "PinfoldPodsBelowGrant": self.has_marked_pods or is_unconfined,
            "PinfoldNotApplied": bool(self._narrowing.waits),
            "PinfoldNUMANodeFull": bool(self._shortages),
            "PinfoldResizeWaits": any(record.resize.state is ResizeState.DEFERRED for record in records),
        }
        return frozenset(name for name, is_true in expressions.items() if is_true)

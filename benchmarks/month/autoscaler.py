"""A month in which an autoscaler also resizes each database about daily, and controllers replace the evicted pods.

The agent's own `EvictionScheduler` evicts. Times are in hours. docs/performance.md states these assumptions beside the results.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from agent.daemon.enforce.unplaced_pods import EvictionScheduler, build_eviction_rule
from agent.kube.evictor import EvictionOutcome, EvictionResult
from agent.model.pod import Pod as AgentPod
from agent.serve.series import Counters
from benchmarks.month.node import NUMA_NODE, Condition, Node
from benchmarks.month.pods import APP, Kind, Pod, Size, choose_sizes
from benchmarks.month.workload import DAY, MINUTE, Profile, Workload, choose_new_size

SECOND = MINUTE / 60
_TIMER_PERIOD = 20 * SECOND  # how often the eviction timers are checked
_DEFERRED_LIMIT = 5 * MINUTE  # after which the autoscaler evicts a pod whose resize the kubelet has deferred
_STATIC_ALERTS = frozenset({"PinfoldNUMANodeFull"})  # the others are about what only pinfold accepts
_CONTROLLERS = {Kind.DATABASE: "StatefulSet", Kind.BATCH: "Job"}


@dataclass(frozen=True, slots=True)
class Cluster:
    """What the rest of the cluster does."""

    return_chance: float = 1 / 3  # that a replacement comes to this node; 1 if it cannot go elsewhere
    has_static_kubelet: bool = False  # which needs a new pod for each resize, and fails a pod without room


@dataclass(eq=False)
class Replica:
    """A replica of a workload, which outlives its pods."""

    name: str
    kind: Kind
    sizes: Mapping[str, Size]  # as recommended now
    first: Size
    used_share: float
    chance: random.Random  # its own, so that an eviction does not change the recommendations for other replicas
    pod: Pod | None = None
    down_since: float | None = None  # None while a pod of it runs, and is not ending

    @property
    def request(self) -> Size:
        return Pod("", self.kind, self.sizes, self.used_share).request


class AutoscaledWorkload(Workload):
    """Runs the replicas of one seed on a node."""

    def __init__(self, node: Node, profile: Profile, seed: int, cluster: Cluster) -> None:
        super().__init__(node, profile, seed)
        self._cluster = cluster
        self._replicas: list[Replica] = []
        self._unscheduled: list[Replica] = []  # they wait for room in this node's totals
        self._moved: deque[Kind] = deque()  # of the replicas that went elsewhere; as many come from there
        self._evictions: EvictionScheduler | None = None
        self._is_timer_set = False
        node.clock = self._read_clock
        if section := node.config.enforcement.eviction:
            rule = build_eviction_rule(section)
            self._evictions = EvictionScheduler(rule, self._evict, Counters(), lambda event: None, self._read_clock)

    def _read_clock(self) -> float:
        return 3600 * (self._now + DAY)  # positive while the node is filled

    def _settle(self, hours: float) -> Condition:
        """A database that is down counts as not pinned."""
        condition = super()._settle(hours)
        alerts = condition.alerts & _STATIC_ALERTS if self._cluster.has_static_kubelet else condition.alerts
        databases = sum(replica.kind is Kind.DATABASE for replica in self._replicas)
        down_since = [each.down_since for each in self._replicas if each.down_since is not None]
        down_hours = self._now - max(min(down_since), 0) if down_since else None
        down = databases - condition.databases
        return replace(condition, databases=databases, down_databases=down, alerts=alerts, down_hours=down_hours)

    # The agent

    def _follow_change(self) -> None:
        super()._follow_change()
        self._update_evictions()

    def _update_evictions(self) -> None:
        if self._evictions is None:
            return
        node = self._node
        seen = replace(node.seen, now_seconds=self._read_clock())
        self._evictions.update(node.state, seen, ready=True, rules=node.rules)
        while self._evictions.is_busy():
            self._evictions.update(node.state, seen, ready=True, rules=node.rules)
        if node.has_marked_pods and not self._is_timer_set:
            self._is_timer_set = True
            self._after(_TIMER_PERIOD, self._on_timer)

    def _on_timer(self) -> None:
        self._is_timer_set = False
        self._update_evictions()

    def _evict(self, evicted: AgentPod) -> None:
        assert self._evictions is not None
        self._evictions.submit_result(EvictionResult(evicted, EvictionOutcome.EVICTED))
        (pod,) = (pod for pod in self._pods if pod.uid == evicted.uid)
        self._after(0, partial(self._recreate, pod))

    # The controllers and the scheduler

    def _create(self, kind: Kind, sizes: Mapping[str, Size] | None = None, most_fullness: float = 1.0) -> None:
        is_from_elsewhere = most_fullness < 1
        if is_from_elsewhere and self._moved:
            kind = self._moved.popleft()
        sizes = sizes or choose_sizes(kind, self._chance, self._profile.database_factor)
        self._add_replica(kind, sizes, sizes[APP], most_fullness)

    def _add_replica(self, kind: Kind, sizes: Mapping[str, Size], first: Size, most_fullness: float = 1.0) -> None:
        name, used_share = f"{kind}{next(self._numbers)}", self._chance.uniform(0.6, 0.9)
        replica = Replica(name, kind, sizes, first, used_share, random.Random(self._chance.random()))
        replica.down_since = self._now
        if self._compute_fullness(replica.request) > most_fullness:
            return  # the scheduler chooses another node
        self._replicas.append(replica)
        self._schedule_rollout(kind, partial(self._roll_replica, replica))
        if kind in (Kind.DATABASE, Kind.AUTOSCALED):
            self._after(replica.chance.expovariate(1 / DAY), partial(self._recommend, replica))
        self._bind(replica)

    def _bind(self, replica: Replica) -> None:
        controller = _CONTROLLERS.get(replica.kind, "ReplicaSet")
        uid = f"{replica.name}-{next(self._numbers)}"
        replica.pod = pod = Pod(uid, replica.kind, replica.sizes, replica.used_share, controller=controller)
        self._pods.append(pod)
        self._requested = self._requested.plus(pod.request)
        self._report(pod)
        if self._cluster.has_static_kubelet and not pod.is_running and not self._must_return(replica):
            replica.pod = None  # otherwise, the failed pods that follow each other are like one that waits
            self._delete(pod)
            self._after(10 * SECOND, partial(self._replace, replica))

    def _find_replica(self, pod: Pod) -> Replica | None:
        return next((replica for replica in self._replicas if replica.pod is pod), None)

    def _start(self, pod: Pod) -> None:
        replica = self._find_replica(pod)
        assert replica is not None
        pod.is_running, replica.down_since = True, None
        self._schedule_completion(pod.kind, partial(self._remove_replica, replica))
        if pod.sizes != replica.sizes:
            self._after(MINUTE, partial(self._send_resize, replica))
        self._report(pod)

    def _end(self, pod: Pod) -> float:
        """Begin to terminate a pod, and return how long that takes."""
        hours = MINUTE if pod.is_running else 2 * SECOND
        pod.is_ending = True
        self._report(pod)
        self._after(hours, partial(self._delete, pod))
        return hours

    def _delete(self, pod: Pod) -> None:
        super()._delete(pod)
        self._retry_unscheduled()

    def _retry_unscheduled(self) -> None:
        for replica in list(self._unscheduled):
            if replica in self._unscheduled and self._compute_fullness(replica.request) <= 1:
                self._unscheduled.remove(replica)
                self._bind(replica)

    def _remove_replica(self, replica: Replica) -> None:
        if replica not in self._replicas:
            return
        self._replicas.remove(replica)
        self._has_changed = True
        if replica in self._unscheduled:
            self._unscheduled.remove(replica)
        pod, replica.pod = replica.pod, None
        if pod is not None:
            self._end(pod)

    def _roll_replica(self, replica: Replica) -> None:
        kind = replica.kind
        if replica in self._replicas and (kind is Kind.DAEMON or replica.chance.random() < 1 / 3):
            delay = 2 * MINUTE if kind in (Kind.DATABASE, Kind.DAEMON) else 0
            self._after(delay, partial(self._add_replica, kind, replica.sizes, replica.first))
        self._remove_replica(replica)

    def _recreate(self, pod: Pod) -> None:
        """Evict a pod. A StatefulSet creates the replacement after the pod has ended, and other controllers at once."""
        if (replica := self._find_replica(pod)) is None:
            return
        self._tally.restarts += pod.is_running
        self._tally.evicted_pending += not pod.is_running
        replica.pod = None
        if replica.down_since is None:
            replica.down_since = self._now
        hours = self._end(pod)
        self._after(SECOND + (hours if pod.kind is Kind.DATABASE else 0), partial(self._replace, replica))

    def _must_return(self, replica: Replica) -> bool:
        """A size that fits no NUMA node would be down on any node, so the replica stays to be counted here."""
        request = replica.request
        is_too_large = request.millis > NUMA_NODE.millis or request.mib > NUMA_NODE.mib
        return is_too_large or self._cluster.return_chance == 1

    def _replace(self, replica: Replica) -> None:
        if replica not in self._replicas:
            return
        is_offered = replica.chance.random() < self._cluster.return_chance or self._must_return(replica)
        if is_offered and self._compute_fullness(replica.request) <= 1:
            self._bind(replica)
        elif self._must_return(replica):
            self._unscheduled.append(replica)
        else:
            if replica.kind in self._profile.weights:
                self._moved.append(replica.kind)
            self._remove_replica(replica)

    # The autoscaler

    def _recommend(self, replica: Replica) -> None:
        if replica not in self._replicas:
            return
        self._after(replica.chance.expovariate(1 / DAY), partial(self._recommend, replica))
        replica.sizes = {**replica.sizes, APP: choose_new_size(replica.kind, replica.first, replica.chance)}
        self._send_resize(replica)
        self._retry_unscheduled()

    def _send_resize(self, replica: Replica) -> None:
        """Give a running pod its recommended size. The autoscaler leaves a pending pod alone."""
        pod, size = replica.pod, replica.sizes[APP]
        if pod is None or not pod.is_running or size == (pod.deferred or pod.sizes[APP]):
            return
        self._tally.requested_resizes += 1
        if self._cluster.has_static_kubelet:
            self._recreate(pod)
            return
        pod.deferred = None if size == pod.sizes[APP] else size
        self._accept_resize(pod)
        self._report(pod)
        self._after(_DEFERRED_LIMIT, partial(self._recreate_if_deferred, pod, size))

    def _recreate_if_deferred(self, pod: Pod, size: Size) -> None:
        if pod.deferred == size:
            self._recreate(pod)

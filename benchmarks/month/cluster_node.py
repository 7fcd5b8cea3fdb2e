"""One node of `benchmarks.month.cluster`: its kubelet, and the agent's own `EvictionScheduler`. Times are in hours."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from benchmarks.month.node import Condition, Node
from benchmarks.month.pods import APP, Kind, Pod, Size
from benchmarks.month.replicas import Budget, Replica
from benchmarks.month.workload import DAY, MINUTE, Profile, Workload
from pinfold.daemon.evictions.evictor import EvictionResult, classify_status
from pinfold.daemon.evictions.unplaced_pods import EvictionScheduler, build_eviction_rule
from pinfold.explain.rules.eviction_backoff import History
from pinfold.model.pod import Pod as AgentPod
from pinfold.pods.formats.workloads.replicas import decode_replicas
from pinfold.policies.pods.replicas import ReplicaListing
from pinfold.policies.pods.replicas import Workload as Controller
from pinfold.status.series import Counters
lazy from benchmarks.month.cluster import Cluster

SECOND = MINUTE / 60
_TIMER_PERIOD = 10 * SECOND  # `enforcement.periodSeconds`
_MEAN_HOURS_TO_RESTART = 2 * DAY  # of the agent
_REFUSED_SHARE = 0.05  # of the agent's requests, by an overloaded API server
_LOST_SHARE = 0.1  # of the responses to evictions that were made
_STATIC_ALERTS = frozenset({"PinfoldNUMANodeFull"})  # the others are about what only pinfold accepts


class ClusterNode(Workload):
    """Runs the pods that the cluster binds to a node, and offers it further workloads while it is emptier than usual."""

    def __init__(self, node: Node, profile: Profile, seed: int, cluster: Cluster, index: int) -> None:
        super().__init__(node, profile, seed, cluster.time)
        self._cluster = cluster
        self._index = index
        self._marked_since: Mapping[str, float] = {}  # by UID
        self._evictions: EvictionScheduler | None = None
        self._saved: History = {}
        self._is_timer_set = False
        node.clock = self._read_clock
        if node.config.enforcement.eviction is not None:
            self._start_agent()

    def _read_clock(self) -> float:
        return 3600 * (self._time.now + DAY)  # positive while the node is filled

    # What is counted

    def _list_replicas(self) -> list[Replica]:
        return [replica for replica in self._cluster.replicas if replica.node == self._index]

    def follow_replicas(self) -> None:
        """Count again after this event, if a workload of this node may have lost or regained its last replica."""
        self._time.after(0, self._compare_outages)

    def _compare_outages(self) -> None:
        self.has_changed |= self._count_outages() != self._condition.outages

    def _count_outages(self) -> int:
        """An outage belongs to the node of the workload's first replica that is simulated."""
        count = 0
        for replica in self._list_replicas():
            application = replica.application
            if application.count > 1 and not application.running:
                count += replica is next(each for each in application.replicas if each.node is not None)
        return count

    def _settle(self, hours: float) -> Condition:
        """A database that is down counts as not pinned."""
        condition = super()._settle(hours)
        is_static, replicas = self._cluster.setting.has_static_kubelet, self._list_replicas()
        databases = sum(replica.application.kind is Kind.DATABASE for replica in replicas)
        down = [replica for replica in replicas if not replica.is_up]
        self._marked_since = {
            uid: self._marked_since.get(uid, self._time.now) for uid in self._list_marked_pods(replicas)
        }
        return replace(
            condition,
            databases=databases,
            down_databases=databases - condition.databases,
            alerts=condition.alerts & _STATIC_ALERTS if is_static else condition.alerts,
            down_hours=self._measure([each.down_since for each in down if each.application.controller != "Job"]),
            job_wait_hours=self._measure([each.down_since for each in down if each.application.controller == "Job"]),
            marked_hours=None if is_static else self._measure(list(self._marked_since.values())),
            outages=self._count_outages(),
        )

    def _measure(self, since: list[float]) -> float | None:
        return self._time.now - max(min(since), 0) if since else None

    def _list_marked_pods(self, replicas: list[Replica]) -> list[str]:
        """Return the running pods that are unplaced or degraded, except those of Jobs and of misconfigured workloads."""
        uids = []
        for replica in replicas:
            application, pod = replica.application, replica.pod
            if application.budget is Budget.OVERLAPPING or application.starts_small or application.controller == "Job":
                continue
            record = self._node.state.pods.get(pod.uid) if pod and pod.is_running else None
            if record is not None and (record.unplaced or record.degraded):
                uids.append(record.pod.uid)
        return uids

    # The kubelet

    def _create(self, kind: Kind, sizes: Mapping[str, Size] | None = None, most_fullness: float = 1.0) -> None:
        is_from_elsewhere = most_fullness < 1
        if is_from_elsewhere and self._cluster.moved:
            kind = self._cluster.moved.popleft()
        self._cluster.create(kind, self._index, self._chance, most_fullness)

    def _find_replica(self, uid: str) -> Replica | None:
        return next((each for each in self._cluster.replicas if each.pod and each.pod.uid == uid), None)

    def bind(self, pod: Pod) -> None:
        self._pods.append(pod)
        self._requested = self._requested.plus(pod.request)
        self._report(pod)
        setting, replica = self._cluster.setting, self._find_replica(pod.uid)
        # With local volumes, the failed pods that follow each other are like one that waits.
        is_retried_here = setting.has_local_volumes and pod.kind is not Kind.BATCH
        if setting.has_static_kubelet and replica and not pod.is_running and not is_retried_here:
            self._cluster.replace(replica, 10 * SECOND)

    def _start(self, pod: Pod) -> None:
        replica = self._find_replica(pod.uid)
        assert replica is not None
        pod.is_running = True
        self._schedule_completion(pod.kind, partial(self._cluster.remove, replica))
        self._cluster.follow_start(replica)
        self._report(pod)

    def resize(self, pod: Pod, size: Size) -> None:
        pod.deferred = None if size == pod.sizes[APP] else size
        self._accept_resize(pod)
        self._report(pod)
        self._cluster.retry_unscheduled()

    def terminate(self, pod: Pod, hours: float) -> None:
        self._report(pod)
        self._after(hours, partial(self._delete, pod))

    def _delete(self, pod: Pod) -> None:
        super()._delete(pod)
        self._cluster.retry_unscheduled()

    # The agent

    def _start_agent(self) -> None:
        section = self._node.config.enforcement.eviction
        assert section is not None
        rule = build_eviction_rule(section)
        self._evictions = EvictionScheduler(
            rule, self, Counters(), lambda event: None, self._read_clock, history=self._saved, save=self._save
        )
        self._after_about(_MEAN_HOURS_TO_RESTART, self._start_agent)

    def _save(self, history: History) -> None:
        self._saved = history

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

    # The API server, as an `EvictionClient`. A response to an agent that has restarted is lost.

    def list_replicas(self, pod: AgentPod, workload: Controller, delay_seconds: float) -> None:
        assert self._evictions is not None
        self._after((delay_seconds + 0.1) * SECOND, partial(self._answer_listing, self._evictions, pod, workload))

    def _answer_listing(self, sender: EvictionScheduler, pod: AgentPod, workload: Controller) -> None:
        listing, replica = ReplicaListing(pod.uid, self._read_clock()), self._find_replica(pod.uid)
        if self._cluster.chance.random() < _REFUSED_SHARE:
            listing = replace(listing, error="too many requests")
        elif replica is not None:
            found = decode_replicas(replica.application.list_pods(), workload)
            listing = replace(listing, replicas=found, desired=replica.application.count)
        sender.submit_result(listing)
        self._update_evictions()

    def evict(self, pod: AgentPod, deadline_seconds: float) -> None:
        assert self._evictions is not None
        self._after(SECOND, partial(self._answer_eviction, self._evictions, pod))

    def _answer_eviction(self, sender: EvictionScheduler, pod: AgentPod) -> None:
        replica, chance = self._find_replica(pod.uid), self._cluster.chance
        if replica is None or chance.random() < _REFUSED_SHARE:
            status = 404 if replica is None else 429
        else:
            application, was_up = replica.application, replica.is_up
            status = self._cluster.evict(replica)
            if status == 201 and was_up:
                recent = [at for at in application.evicted_at if at > self._time.now - DAY]
                application.evicted_at = [*recent, self._time.now]
                self.tally.most_evictions = max(self.tally.most_evictions, len(application.evicted_at))
            if status == 201 and chance.random() < _LOST_SHARE:
                status = 504
        sender.submit_result(EvictionResult(pod, classify_status(status)))
        self._update_evictions()

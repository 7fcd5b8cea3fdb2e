"""Three simulated nodes of a larger cluster under an autoscaler: its controllers, its scheduler and its API server.

Times are in hours. benchmarks/README.md states these assumptions.
"""

import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from benchmarks.month.autoscaler import Autoscaler, MemoryRules
from benchmarks.month.cluster_node import SECOND, ClusterNode
from benchmarks.month.node import NUMA_NODE, Node
from benchmarks.month.pods import APP, Kind, Pod, Size, choose_sizes
from benchmarks.month.replicas import Application, Budget, Replica
from benchmarks.month.workload import MEAN_HOURS_TO_ROLLOUT, MINUTE, Profile, Timeline
from pinfold.config.schema import Config

NODES = 3
_FRACTION_MILLIS = 1500  # in the template of a database that starts small


@dataclass(frozen=True, slots=True)
class Setting:
    """What differs between the clusters that are compared."""

    has_static_kubelet: bool = False  # which needs a new pod for each resize, and fails a pod without room
    has_local_volumes: bool = False  # an evicted pod's replacement must return to its node
    misconfigured_share: float = 0.0  # of the workloads: this many have overlapping budgets, and as many start small
    memory: MemoryRules = field(default_factory=MemoryRules)


class Cluster:
    """Runs the workloads of one seed."""

    def __init__(self, config: Config, profile: Profile, setting: Setting, seed: int, scratch: Path) -> None:
        self.setting = setting
        self.time = Timeline()
        self.chance = random.Random(seed)
        self.replicas: list[Replica] = []
        self.moved: deque[Kind] = deque()  # of the evicted replicas that went elsewhere; as many come from there
        self._profile = profile
        self.autoscaler = Autoscaler(self)
        self.nodes = [
            ClusterNode(Node(config, scratch / str(index)), profile, NODES * seed + index, self, index)
            for index in range(NODES)
        ]

    def create(self, kind: Kind, index: int, chance: random.Random, most_fullness: float) -> None:
        """Create a workload whose first replica is on this node, unless the node would be too full."""
        sizes = choose_sizes(kind, chance, self._profile.database_factor)
        count = chance.randint(1, 3) if kind in self._profile.weights else 1
        name, used_share = f"{kind}{next(self.time.numbers)}", chance.uniform(0.6, 0.9)
        application = Application(
            name, kind, count, sizes, sizes, sizes[APP], used_share, random.Random(chance.random())
        )
        self._configure(application, chance)
        if self.nodes[index].compute_fullness(Pod("", kind, sizes, used_share).request) > most_fullness:
            return  # the scheduler chooses another node
        others = [(index + ordinal) % NODES for ordinal in range(1, count)]
        self.add(application, [index, *(each if self.nodes[each].is_emptier_than_usual() else None for each in others)])
        self.autoscaler.manage(application)
        self._schedule_rollout(application)

    def add(self, application: Application, indexes: Sequence[int | None]) -> None:
        """Create the replicas of a workload, and offer each to one of these nodes."""
        application.replicas = [Replica(application, ordinal, 0, self.time.now) for ordinal in range(len(indexes))]
        self.replicas += application.replicas
        for replica, index in zip(list(application.replicas), indexes, strict=True):
            self._schedule(replica, index)

    def _configure(self, application: Application, chance: random.Random) -> None:
        if application.count > 1 and chance.random() < 1 / 3:
            application.budget = Budget.ONE_UNAVAILABLE
        draw, share = chance.random(), self.setting.misconfigured_share
        if application.kind in (Kind.DATABASE, Kind.AUTOSCALED) and draw < share:
            application.budget = Budget.OVERLAPPING
        elif application.kind is Kind.DATABASE and draw < 2 * share:
            application.starts_small = True
            application.template = {**application.sizes, APP: Size(_FRACTION_MILLIS, application.first.mib // 2)}

    # The scheduler

    def _schedule(self, replica: Replica, index: int | None, *, must_stay: bool = False) -> None:
        """Create the replica's pod on this node if its totals allow that, and otherwise on one that is not simulated."""
        application = replica.application
        if replica not in application.replicas:
            return
        self._note_change(replica)
        replica.pod = pod = application.build_pod(replica, next(self.time.numbers))
        # A size that fits no NUMA node would be down on any node, so the replica stays to be counted here.
        is_too_large = pod.request.millis > NUMA_NODE.millis or pod.request.mib > NUMA_NODE.mib
        if replica.node is not None and (must_stay or is_too_large):
            replica.is_scheduled = False
            self.retry_unscheduled()
        elif index is not None and self.nodes[index].compute_fullness(pod.request) <= 1:
            replica.node, replica.is_scheduled = index, True
            self.nodes[index].bind(pod)
        else:
            replica.node, replica.is_scheduled, pod.is_running = None, True, True
            self.follow_start(replica)

    def _choose_node(self, replica: Replica) -> int | None:
        """Draw a simulated node. If that is not the replica's last one, it must be emptier than usual."""
        index = replica.application.chance.randrange(NODES)
        return index if index == replica.node or self.nodes[index].is_emptier_than_usual() else None

    def retry_unscheduled(self) -> None:
        for replica in list(self.replicas):
            if not replica.is_scheduled and replica.pod is not None and replica.node is not None:
                node = self.nodes[replica.node]
                if node.compute_fullness(replica.pod.request) <= 1:
                    replica.is_scheduled = True
                    node.bind(replica.pod)

    # The API server and the controllers

    def evict(self, replica: Replica) -> int:
        """Answer an Eviction with an HTTP status."""
        pod = replica.pod
        assert pod is not None
        assert replica.node is not None
        status = replica.application.answer_eviction(pod)
        if status == 201:
            tally = self.nodes[replica.node].tally
            tally.restarts[pod.kind] += pod.is_running
            tally.evicted_pending += not pod.is_running
            self.replace(replica)
        return status

    def replace(self, replica: Replica, delay_hours: float = SECOND) -> None:
        """End a pod. A StatefulSet creates the replacement after that, and a ReplicaSet at once. A Job fails."""
        application = replica.application
        assert replica.node is not None
        if application.controller == "Job":
            self.nodes[replica.node].tally.failed_jobs += 1
            self.remove(replica)
            return
        hours = self._end(replica)
        if application.controller == "StatefulSet":
            delay_hours += hours
        self.time.after(delay_hours, partial(self._create_replacement, replica))

    def _create_replacement(self, replica: Replica) -> None:
        self._schedule(replica, self._choose_node(replica), must_stay=self.setting.has_local_volumes)
        if replica.node is None:
            self.moved.append(replica.application.kind)

    def _end(self, replica: Replica) -> float:
        """Begin to terminate the replica's pod, and return how long that takes."""
        application, pod = replica.application, replica.pod
        if replica.is_up:
            replica.down_since = self.time.now
        replica.pod = None
        self._note_change(replica)
        if pod is None or not replica.is_scheduled:
            return 0
        hours = MINUTE if pod.is_running else 2 * SECOND
        pod.is_ending = True
        application.ending.append(pod)
        self.time.after(hours, partial(application.ending.remove, pod))
        if replica.node is not None:
            self.nodes[replica.node].terminate(pod, hours)
        return hours

    def remove(self, replica: Replica) -> None:
        if replica in self.replicas:
            self._end(replica)
            self.replicas.remove(replica)
            replica.application.replicas.remove(replica)

    def follow_start(self, replica: Replica) -> None:
        application = replica.application
        self._note_change(replica)
        self.autoscaler.look_again(application)
        if replica.replaces is not None:
            self.time.after(0, partial(self.remove, replica.replaces))
            replica.replaces = None
        self.time.after(MINUTE, partial(self._forget_if_elsewhere, application))

    def _forget_if_elsewhere(self, application: Application) -> None:
        if all(replica.node is None for replica in application.replicas):
            for replica in list(application.replicas):
                self.remove(replica)

    def _note_change(self, changed: Replica) -> None:
        if changed.node is not None:
            self.nodes[changed.node].has_changed = True
        for replica in changed.application.replicas:
            if replica.node not in (None, changed.node):
                self.nodes[replica.node].follow_replicas()

    # Rollouts

    def _schedule_rollout(self, application: Application) -> None:
        if application.kind in self._profile.weights:
            mean_hours = MEAN_HOURS_TO_ROLLOUT[application.kind] * self._profile.lifetime_factor
            self.time.after(application.chance.expovariate(1 / mean_hours), partial(self._start_rollout, application))

    def _start_rollout(self, application: Application) -> None:
        application.revision += 1
        self._roll(application)

    def _roll(self, application: Application) -> None:
        """Replace one replica at a time, once all are up. A Deployment's new pod starts before the old one ends."""
        old = next((each for each in application.replicas if each.revision < application.revision), None)
        if old is None:
            if application.replicas:
                self._schedule_rollout(application)
            return
        self.time.after(2 * MINUTE, partial(self._roll, application))
        if not application.running == application.count == len(application.replicas):
            return
        index = self._choose_node(old)
        if application.controller == "StatefulSet":
            old.revision = application.revision
            self.time.after(self._end(old) + SECOND, partial(self._schedule, old, index))
        else:
            new = Replica(application, old.ordinal, application.revision, self.time.now, replaces=old)
            application.replicas.append(new)
            self.replicas.append(new)
            self._schedule(new, index)

"""The cluster's side of a month: the controllers, the scheduler and the kubelet, which count only the node's totals.

Times are in hours. benchmarks/README.md states these assumptions.
"""

import heapq
import itertools
import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from benchmarks.month.node import Condition, Node
from benchmarks.month.pods import APP, GIB, NOTHING, Kind, Pod, Size, choose_sizes
from benchmarks.month.tally import Tally

DAY = 24
MINUTE = 1 / 60
_FILLING_HOURS = 1  # the empty node is filled first; that is not counted
_DAEMONS = 6
MEAN_HOURS_TO_ROLLOUT = {
    Kind.DATABASE: 14 * DAY,
    Kind.SERVICE: 3 * DAY,
    Kind.AUTOSCALED: 3 * DAY,
    Kind.WEB: 3 * DAY,
    Kind.DAEMON: 20 * DAY,
}
_MEAN_HOURS_TO_RESIZE = {Kind.DATABASE: 14 * DAY, Kind.AUTOSCALED: DAY}
_MEAN_JOB_HOURS = {Kind.BATCH: 1, Kind.CRON: 3 * MINUTE}
_JOB_PERIOD_HOURS = {Kind.BATCH: 6, Kind.CRON: DAY}
_RESIZE_SIGMA = 0.2  # of the logarithm of a new size, around the pod's first one
_WEEKLY_SWING = 0.06  # of `Profile.fullness`
_MOST_OVERSHOOT = 0.12  # by how much a new pod may exceed `Profile.fullness`


@dataclass(frozen=True, slots=True)
class Profile:
    """A kind of node."""

    name: str
    weights: Mapping[Kind, int]  # of the pods that the scheduler offers
    fullness: float = 0.78  # the scheduler offers pods until this share of the CPUs or the memory is requested
    lifetime_factor: int = 1
    database_factor: int = 1  # of their sizes


_DEDICATED = {Kind.DATABASE: 2, Kind.SERVICE: 8, Kind.AUTOSCALED: 4}
MIXED = Profile("mixed", {Kind.DATABASE: 1, Kind.SERVICE: 8, Kind.AUTOSCALED: 4, Kind.WEB: 6})
QUIET = Profile("quiet", _DEDICATED, lifetime_factor=5)
FULL = Profile("full", _DEDICATED, fullness=0.88)
# Some of its databases are resized beyond the size of a NUMA node.
LARGE = Profile("large", {Kind.DATABASE: 4, Kind.SERVICE: 2, Kind.AUTOSCALED: 1}, database_factor=2)


def choose_new_size(kind: Kind, first: Size, chance: random.Random) -> Size:
    """Return a recommended size. Only that of a database has whole CPUs."""
    millis, mib = (int(amount * chance.lognormvariate(0, _RESIZE_SIGMA)) for amount in first)
    if kind is Kind.DATABASE:
        return Size(round(millis, -3), round(mib / GIB) * GIB)
    return Size(millis | 1, mib)


class Timeline:
    """The simulated time, and what is scheduled in it."""

    def __init__(self) -> None:
        self.now = -float(_FILLING_HOURS)
        self.numbers = itertools.count()
        self._events: list[tuple[float, int, Callable[[], object]]] = []

    def after(self, hours: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + hours, next(self.numbers), action))

    def run(self, workloads: Sequence[Workload], days: int) -> None:
        """Fill the nodes, and then count in the tally of each."""
        for workload in workloads:
            workload.fill()
        while self._events[0][0] < 0:
            self._run_next_event()
        self.now = 0.0
        for workload in workloads:
            workload.start_counting()
        while self._events[0][0] < days * DAY:
            self._run_next_event()
            for workload in workloads:
                if workload.has_changed:
                    workload.count()
        self.now = days * DAY
        for workload in workloads:
            workload.count()

    def _run_next_event(self) -> None:
        self.now, _, action = heapq.heappop(self._events)
        action()


class Workload:
    """Runs the pods of one seed on a node."""

    def __init__(self, node: Node, profile: Profile, seed: int, time: Timeline) -> None:
        self.tally = Tally()
        self.has_changed = False  # since the last `count`
        self._time = time
        self._after = time.after
        self._node = node
        self._profile = profile
        self._chance = random.Random(seed)
        allocatable = node.rules.node.allocatable
        self._allocatable = Size(allocatable["cpu"].milli_value(), allocatable["memory"].value() >> 20)
        self._pods: list[Pod] = []
        self._requested = NOTHING
        self._condition, self._fullness = Condition(), 0.0  # at the last `count`

    def fill(self) -> None:
        for _ in range(_DAEMONS):
            self._create(Kind.DAEMON)
        self._schedule()

    def start_counting(self) -> None:
        self.tally = Tally()
        for kind in _JOB_PERIOD_HOURS:
            self._repeat_job(kind)
        self.count()

    def count(self) -> None:
        """Add the hours since the last call to the tally, and let the node settle after its changes."""
        hours = self._time.now - self.tally.hours
        self.tally.add(self._condition, self._fullness, hours)
        self._condition, self._fullness, self.has_changed = self._settle(hours), self.compute_fullness(), False

    def _settle(self, hours: float) -> Condition:
        return self._node.settle(hours)

    def _after_about(self, mean_hours: float, action: Callable[[], object]) -> None:
        self._after(self._chance.expovariate(1 / mean_hours), action)

    def _schedule_completion(self, kind: Kind, action: Callable[[], object]) -> None:
        if kind in _MEAN_JOB_HOURS:
            self._after_about(_MEAN_JOB_HOURS[kind], action)

    def compute_fullness(self, more: Size = NOTHING) -> float:
        """Return the requested share of the CPUs or of the memory, whichever is larger."""
        total = self._requested.plus(more)
        return max(total.millis / self._allocatable.millis, total.mib / self._allocatable.mib)

    def is_emptier_than_usual(self) -> bool:
        """Return whether the scheduler prefers this node to the rest of the cluster, at this time of the week."""
        swing = _WEEKLY_SWING * math.sin(2 * math.pi * self._time.now / (7 * DAY))
        return self.compute_fullness() < self._profile.fullness + swing

    def _schedule(self) -> None:
        """Offer a pod from the rest of the cluster."""
        profile, is_filling = self._profile, self._time.now < 0
        if self.is_emptier_than_usual():
            weights = dict(profile.weights)
            if is_filling:  # databases live longer, so more of them run than arrive
                weights[Kind.DATABASE] *= 3
            (kind,) = self._chance.choices(list(weights), list(weights.values()))
            self._create(kind, most_fullness=profile.fullness + _MOST_OVERSHOOT)
        self._after(0.01 if is_filling else 15 * MINUTE, self._schedule)

    def _repeat_job(self, kind: Kind) -> None:
        self._create(kind)
        self._after(_JOB_PERIOD_HOURS[kind], partial(self._repeat_job, kind))

    def _create(self, kind: Kind, sizes: Mapping[str, Size] | None = None, most_fullness: float = 1.0) -> None:
        sizes = sizes or choose_sizes(kind, self._chance, self._profile.database_factor)
        pod = Pod(f"{kind}-{next(self._time.numbers)}", kind, sizes, self._chance.uniform(0.6, 0.9))
        if self.compute_fullness(pod.request) > most_fullness:
            return  # the scheduler chooses another node
        self._pods.append(pod)
        self._requested = self._requested.plus(pod.request)
        self._report(pod)
        if kind in MEAN_HOURS_TO_ROLLOUT:
            self._after_about(MEAN_HOURS_TO_ROLLOUT[kind] * self._profile.lifetime_factor, partial(self._roll, pod))
        self.tally.arrived[kind] += 1
        self.tally.waited[kind] += not pod.is_running

    def _delete(self, pod: Pod) -> None:
        self._pods.remove(pod)
        self._requested = self._requested.minus(pod.request)
        self._node.delete(pod)
        self._follow_change()

    def _roll(self, pod: Pod) -> None:
        """Replace a pod. A Deployment's new pod starts before the old one ends, and often on another node."""
        self._after(MINUTE, partial(self._delete, pod))
        if pod.kind is Kind.DAEMON or self._chance.random() < 1 / 3:
            delay = 2 * MINUTE if pod.kind in (Kind.DATABASE, Kind.DAEMON) else 0
            self._after(delay, partial(self._create, pod.kind, pod.sizes))

    def _resize(self, pod: Pod, first: Size) -> None:
        if pod not in self._pods:
            return
        self._after_about(_MEAN_HOURS_TO_RESIZE[pod.kind], partial(self._resize, pod, first))
        size = choose_new_size(pod.kind, first, self._chance)
        pod.deferred = None if size == pod.sizes[APP] else size
        self._accept_resize(pod)
        self._report(pod)

    def _accept_resize(self, pod: Pod) -> bool:
        """Apply the pod's pending resize if the node's totals allow it, and return whether they do."""
        if pod.deferred is None:
            return False
        growth = pod.deferred.minus(pod.sizes[APP])
        if self.compute_fullness(growth) > 1:
            return False
        pod.sizes, pod.deferred = {**pod.sizes, APP: pod.deferred}, None
        self._requested = self._requested.plus(growth)
        self.tally.resizes += 1
        return True

    def _report(self, pod: Pod) -> None:
        self._node.update(pod)
        self._follow_change()

    def _follow_change(self) -> None:
        """Retry the deferred resizes and the waiting pods, as the kubelet does."""
        self.has_changed = True
        for pod in self._pods:
            if pod.is_ending:
                continue
            if self._accept_resize(pod):
                self._report(pod)
            elif not pod.is_running and self._node.may_start(pod):
                self._start(pod)

    def _start(self, pod: Pod) -> None:
        pod.is_running = True
        self._schedule_completion(pod.kind, partial(self._delete, pod))
        if pod.kind in _MEAN_HOURS_TO_RESIZE:
            self._after_about(_MEAN_HOURS_TO_RESIZE[pod.kind], partial(self._resize, pod, pod.sizes[APP]))
        self._report(pod)

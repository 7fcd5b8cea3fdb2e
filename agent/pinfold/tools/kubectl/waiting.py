"""Follows pods with one list and one watch, until they are pinned or that cannot be expected any more."""

import time
from collections.abc import Generator, Set
from contextlib import closing
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import inf

from pinfold.model.pod import Pod
from pinfold.occupancy.cluster.nodes import decode_object_name
from pinfold.pods.formats.pods import JSONObject, decode_pod
from pinfold.support.output import print_line
from pinfold.tools.kubectl.client import PODS, Kubectl, KubectlError, PassingError, Selection, WatchRefusedError
from pinfold.tools.kubectl.rules.pinned_size import FINISHED, Obstacle, find_obstacle

_PAUSE_SECONDS = 0.5  # before the next list; doubled while requests fail
_MAX_PAUSE_SECONDS = 4.0

type Obstacles = dict[str, Obstacle | None]  # by pod name; None for a pod that is pinned


class _FollowedPods:
    """The obstacles of the pods that are waited for. No method but `keep_only` looks at all pods."""

    def __init__(self) -> None:
        self.obstacles: Obstacles = {}
        self._decoded: dict[str, tuple[JSONObject, Pod]] = {}  # each pod's last version
        self._unpinned: set[str] = set()
        self._give_up_at: dict[str, float] = {}  # by pod name
        self._limits: list[tuple[float, str]] = []  # a heap of those times, with outdated ones

    @property
    def are_pinned(self) -> bool:
        return bool(self.obstacles) and not self._unpinned

    def decode(self, name: str, document: JSONObject) -> Pod:
        """Decode a pod. An update by the agent leaves its status as it was. Raises PodError."""
        pod = decode_pod(document, self._decoded.get(name))
        self._decoded[name] = {"status": document.get("status")}, pod
        return pod

    def record(self, name: str, obstacle: Obstacle | None, now: float) -> None:
        """Record a pod's obstacle. The patience with it runs from the time at which it first appeared."""
        if name in self.obstacles and self.obstacles[name] == obstacle:
            return
        self.obstacles[name] = obstacle
        self._give_up_at.pop(name, None)
        if obstacle is None:
            self._unpinned.discard(name)
            return
        self._unpinned.add(name)
        if obstacle.patience_seconds < inf:
            self._give_up_at[name] = now + obstacle.patience_seconds
            heappush(self._limits, (self._give_up_at[name], name))

    def forget(self, name: str) -> None:
        self.obstacles.pop(name, None)
        self._decoded.pop(name, None)
        self._unpinned.discard(name)
        self._give_up_at.pop(name, None)

    def keep_only(self, names: Set[str]) -> None:
        for name in self.obstacles.keys() - names:
            self.forget(name)

    def find_end_of_patience(self) -> float:
        """Return the earliest time at which waiting for one of the pods cannot help any more."""
        while self._limits:
            seconds, name = self._limits[0]
            if self._give_up_at.get(name) == seconds:
                return seconds
            heappop(self._limits)
        return inf


@dataclass(slots=True, kw_only=True)
class PodWaiter:
    """One run of `kubectl pinfold wait`.

    names: the pods to wait for; empty for all that match `selector`.
    deadline: on the monotonic clock. The pods are listed once even if it has passed.
    """

    kubectl: Kubectl
    namespace: str
    names: Set[str]
    selector: str
    needs_cpus: bool
    deadline: float
    _pods: _FollowedPods = field(default_factory=_FollowedPods)

    def wait(self) -> Obstacles:
        """Return the obstacles once there is none, one is final, or the time is up. Raises AgentError.

        A pod that does not exist ends the wait too, and is absent from the result.
        """
        obstacles = self._pods.obstacles
        with closing(self._follow_pods()) as changes:
            for count, _ in enumerate(changes):
                # A selector that has matched before may match a replacement.
                is_missing = len(obstacles) < len(self.names) or (not obstacles and count == 0)
                if self._pods.are_pinned or is_missing or self._count_seconds_left() <= 0:
                    break
        return obstacles

    def _count_seconds_left(self) -> float:
        return min(self.deadline, self._pods.find_end_of_patience()) - time.monotonic()

    def _follow_pods(self) -> Generator[None]:
        """Update the pods, and yield after each change. They are listed again whenever the watch ends, or if it is refused."""
        selection = Selection(PODS, self.namespace, self.selector)
        lists = selection.split_by_name(self.names)
        if len(lists) == 1:
            selection = lists[0]
        may_watch, pause_seconds = True, _PAUSE_SECONDS
        while True:
            try:
                listed, version = self.kubectl.list_with_version(lists)
            except PassingError as error:
                if self._count_seconds_left() <= 0:
                    raise
                if pause_seconds == _PAUSE_SECONDS:
                    print_line(f"Warning: {error}; retrying", err=True)
                self._sleep(pause_seconds)
                pause_seconds = min(2 * pause_seconds, _MAX_PAUSE_SECONDS)
                continue
            pause_seconds = _PAUSE_SECONDS
            self._pods.keep_only(set(map(decode_object_name, listed)))
            for pod in listed:
                self._update(pod)
            yield
            try:
                if may_watch:
                    yield from self._watch(selection, version)
            except WatchRefusedError:
                may_watch = False
            except KubectlError:
                pass  # the next list shows whether the error lasts
            self._sleep(_PAUSE_SECONDS)

    def _watch(self, selection: Selection, version: str) -> Generator[None]:
        with closing(self.kubectl.watch(selection, version, self._count_seconds_left)) as events:
            for is_deleted, pod in events:
                if is_deleted:
                    self._pods.forget(decode_object_name(pod))
                else:
                    self._update(pod)
                yield

    def _update(self, document: JSONObject) -> None:
        name = decode_object_name(document)
        if self.names and name not in self.names:  # a watch cannot choose several names
            return
        pod = self._pods.decode(name, document)
        obstacle = find_obstacle(pod, needs_cpus=self.needs_cpus, may_be_replaced=not self.names)
        if obstacle is FINISHED and not self.names:
            self._pods.forget(name)
        else:
            self._pods.record(name, obstacle, time.monotonic())

    def _sleep(self, seconds: float) -> None:
        time.sleep(max(min(seconds, self._count_seconds_left()), 0))

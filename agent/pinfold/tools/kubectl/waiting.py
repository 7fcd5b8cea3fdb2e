"""Follows pods with one list and one watch, until they are pinned or that cannot be expected any more."""

import time
from collections.abc import Generator, Iterable
from contextlib import closing
from dataclasses import dataclass, field
from math import inf
from typing import Any

from pinfold.occupancy.cluster.nodes import decode_object_name
from pinfold.support.output import print_line
from pinfold.tools.kubectl.client import PODS, Kubectl, KubectlError, PassingError, Selection, WatchRefusedError
from pinfold.tools.kubectl.rules.pinned_size import Obstacle, allow_replacements, find_obstacle

_PAUSE_SECONDS = 0.5  # before the next list; doubled while requests fail
_MAX_PAUSE_SECONDS = 4.0

type Obstacles = dict[str, Obstacle | None]  # by pod name; None for a pod that is pinned


@dataclass(slots=True, kw_only=True)
class PodWaiter:
    """One run of `kubectl pinfold wait`.

    names: the pods to wait for; empty for all that match `selector`.
    deadline: on the monotonic clock. The pods are listed once even if it has passed.
    """

    kubectl: Kubectl
    namespace: str
    names: tuple[str, ...]
    selector: str
    needs_cpus: bool
    deadline: float
    _give_up_at: dict[tuple[str, Obstacle], float] = field(default_factory=dict)  # by pod name and obstacle

    def wait(self) -> Obstacles:
        """Return the obstacles once there is none, one is final, or the time is up. Raises AgentError.

        A pod that does not exist ends the wait too, and is absent from the result.
        """
        obstacles: Obstacles = {}
        with closing(self._follow_pods()) as versions:
            for count, found in enumerate(versions):
                obstacles = found if self.names else allow_replacements(found)
                self._track_patience(obstacles)
                is_pinned = bool(obstacles) and not any(obstacles.values())
                # A selector that has matched before may match a replacement.
                is_missing = len(obstacles) < len(self.names) or (not obstacles and count == 0)
                if is_pinned or is_missing or self._count_seconds_left() <= 0:
                    break
        return obstacles

    def _track_patience(self, obstacles: Obstacles) -> None:
        now = time.monotonic()
        self._give_up_at = {
            (name, obstacle): self._give_up_at.get((name, obstacle), now + obstacle.patience_seconds)
            for name, obstacle in obstacles.items()
            if obstacle is not None and obstacle.patience_seconds < inf
        }

    def _count_seconds_left(self) -> float:
        return min([self.deadline, *self._give_up_at.values()]) - time.monotonic()

    def _follow_pods(self) -> Generator[Obstacles]:
        """Yield the obstacles after each change. The pods are listed again whenever the watch ends, or if it is refused."""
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
            obstacles = self._find_obstacles(listed)
            yield obstacles
            try:
                if may_watch:
                    yield from self._watch(selection, version, obstacles)
            except WatchRefusedError:
                may_watch = False
            except KubectlError:
                pass  # the next list shows whether the error lasts
            self._sleep(_PAUSE_SECONDS)

    def _watch(self, selection: Selection, version: str, obstacles: Obstacles) -> Generator[Obstacles]:
        with closing(self.kubectl.watch(selection, version, self._count_seconds_left)) as events:
            for is_deleted, pod in events:
                if is_deleted:
                    obstacles.pop(decode_object_name(pod), None)
                else:
                    obstacles |= self._find_obstacles([pod])
                yield obstacles

    def _find_obstacles(self, pods: Iterable[dict[str, Any]]) -> Obstacles:
        """A watch cannot choose several names, so the other pods of the namespace are skipped here."""
        by_name = {decode_object_name(pod): pod for pod in pods}
        return {
            name: find_obstacle(by_name[name], needs_cpus=self.needs_cpus)
            for name in self.names or by_name
            if name in by_name
        }

    def _sleep(self, seconds: float) -> None:
        time.sleep(max(min(seconds, self._count_seconds_left()), 0))

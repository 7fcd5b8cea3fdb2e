"""A pod source that is asked over a network: its thread, and the view of its pods that the loop reads.

The thread never blocks the loop. While the source cannot be read its last view stays: silence ends no pod.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from agent.errors import AgentError
from agent.model.pod import Pod
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.reconcile.observation import DesiredPod
from agent.worker import Follower

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True)
class SourceView:
    """The pods that a source wants on this node."""

    wanted: tuple[DesiredPod, ...] = ()
    synced: bool = False  # the source has been read at least once
    fault: str = ""  # why it cannot be read now, "" while it can
    problems: tuple[str, ...] = ()  # objects that cannot be used, one sentence each
    instances: Mapping[str, ContainerCgroup] = field(default_factory=dict)  # by container id
    running: frozenset[str] = frozenset()  # UIDs of pods whose status has a running container
    deleted: frozenset[str] = frozenset()  # UIDs of pods of which the source has said that they are gone
    heard: float = 0.0  # time.monotonic() of the last sign of life, 0 where there was none

    @property
    def silent(self) -> bool:
        """Whether a pod that it does not list may run all the same."""
        return not self.synced or bool(self.fault)


class Feed:
    """Runs `work` again and again in a thread, and holds the view that it publishes.

    name: as in the configuration's `sources`, and in the pods' records. work: follows the source once, and returns the
    seconds until its next turn. wake: ends a wait for the server. local: the server is this node's kubelet.

    An AgentError of `work` means that the source cannot be read. The log shows any other error as a defect.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], float],
        wake: Callable[[], None],
        rng: random.Random | None = None,
        *,
        local: bool = False,
    ) -> None:
        self.name = name
        self._standing = False
        self._view = SourceView()
        self._changed: Callable[[], None] = lambda: None
        self._follower = Follower(f"source-{name}", work, self._failed, wake, rng, eager=local)

    def view(self) -> SourceView:
        """The newest view; returns at once."""
        return replace(self._view, heard=time.monotonic()) if self._standing else self._view

    def publish(self, view: SourceView) -> None:
        """Replace the view. Notifies the loop if the difference can cause a decision."""
        before, self._view = self._view, view
        if _needs_decision(before, view):
            self._changed()

    def heard(self) -> None:
        """A sign of life without news."""
        self._follower.answered()
        self.publish(replace(self._view, fault="", heard=time.monotonic()))

    @contextmanager
    def standing(self) -> Iterator[None]:
        """Count every `view` as a sign of life, while a connection stands that breaks when the server goes."""
        self._standing = True
        try:
            yield
        finally:
            self._standing = False
            self.publish(replace(self._view, heard=time.monotonic()))

    def start(self, changed: Callable[[], None]) -> None:
        """Begin; `changed` is called, in any thread, when there is another view."""
        self._changed = changed
        self._follower.worker.start()

    def refresh(self) -> None:
        """Poll now. A local source also retries now: after a boot, its backoff may be long when the first pod starts."""
        self._follower.refresh()

    def stop(self) -> None:
        """End the thread."""
        self._follower.worker.stop()

    def _failed(self, error: Exception) -> None:
        self.publish(replace(self._view, fault=_in_words(error)))


def _needs_decision(before: SourceView, now: SourceView) -> bool:
    if len(before.wanted) != len(now.wanted) or replace(before, heard=now.heard, wanted=now.wanted) != now:
        return True
    pairs = zip(before.wanted, now.wanted, strict=True)
    return any(_without_metadata(old) != _without_metadata(new) for old, new in pairs if old is not new)


def _without_metadata(wanted: DesiredPod) -> DesiredPod:
    """Labels and annotations are read when a pod is admitted, resized or evicted, but cause none of these."""

    def bare(pod: Pod) -> Pod:
        return replace(pod, labels={}, annotations={}, generation=0)

    desired, actual = wanted.resize.desired, wanted.resize.actual
    resize = replace(wanted.resize, desired=desired and bare(desired), actual=actual and bare(actual))
    return replace(wanted, pod=bare(wanted.pod), resize=resize)


def _in_words(error: Exception) -> str:
    if isinstance(error, AgentError):
        return f"{error} ({error.hint})" if error.hint else str(error)
    _log.error("a pod source failed", exc_info=error)
    return f"internal error: {type(error).__name__}: {error} (please report this with the agent's log)"

"""The code shared by remote pod sources: a worker thread that publishes snapshots of the pods for the reconcile loop.

The thread never blocks the loop. While a source is unreachable, its last snapshot is kept, so an outage does not cause
any pod to be treated as terminated.
"""

import logging
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.derived import find_changed_keys, find_changed_slices
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem
from pinfold.pods.desired import DesiredPod, is_plain_shared_pod
from pinfold.pods.lint.findings import LintFinding
from pinfold.policies.pods.metadata import with_decision_metadata
from pinfold.policies.resize.state import same_sizes
from pinfold.support.process.worker import RetryLoop

_log = logging.getLogger("pinfold")
_REPEAT_SECONDS = 0.05  # between the polls for a change that is expected
_EXPECT_SECONDS = 2.0  # a change that takes longer is left to the periodic poll
_MAX_EXPECTED = 64  # a source that is unreachable or never polls must not collect them without a limit


@dataclass(frozen=True, slots=True)
class SourceView:
    """A snapshot of the pods that a pod source reports for this node."""

    wanted: tuple[DesiredPod, ...] = ()
    synced: bool = False  # the source has been read at least once
    fault: str = ""  # the current read error; empty while the source is reachable
    problems: tuple[Problem, ...] = ()  # one message for each invalid object
    # the labels and annotations without an effect, by "namespace/name"; other pods are omitted
    ignored_keys: Mapping[str, tuple[LintFinding, ...]] = frozendict()
    instances: Mapping[str, ContainerCgroup] = frozendict()  # by container id
    running: frozenset[str] = frozenset()  # UIDs of pods whose status has a running container
    deleted: frozenset[str] = frozenset()  # UIDs of the pods whose deletion the source has reported
    heard: float = 0.0  # time.monotonic() of the last contact with the server; 0 if there was none

    @property
    def is_stale(self) -> bool:
        """Whether the pod list may be outdated, because the source has not synced yet or is unreachable."""
        return not self.synced or bool(self.fault)


@dataclass(frozen=True, slots=True)
class _ExpectedChange:
    is_listed: Callable[[], bool]
    deadline: float  # on the monotonic clock


class PodSourceRunner:
    """Polls or watches a pod source in a background thread, and stores the latest snapshot of its pods.

    An AgentError from `work` means that the source is unreachable. Any other exception is logged as a bug.

    name: the source's key under `sources` in the configuration; also stored in the pod records.
    work: polls or watches the source once, and returns the seconds until the next call.
    interrupt: interrupts a blocking request.
    is_local_kubelet: whether the server is this node's kubelet.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], float],
        interrupt: Callable[[], None],
        rng: random.Random | None = None,
        *,
        is_local_kubelet: bool = False,
    ) -> None:
        self.name = name
        self._is_watching = False
        self._view = SourceView()
        self._changed: Callable[[], None] = lambda: None
        self._shared_changed = self._changed
        # A watch of the API server calls this in its thread, with each Pod object and whether it was deleted.
        self.on_pod: Callable[[Mapping[str, Any], bool], None] = lambda pod, is_deleted: None
        self._work = work
        self._expected: deque[_ExpectedChange] = deque(maxlen=_MAX_EXPECTED)
        self._follower = RetryLoop(
            f"source-{name}", self._read_source, self._record_failure, interrupt, rng, eager=is_local_kubelet
        )

    def view(self) -> SourceView:
        """Return the latest snapshot of the pods without blocking."""
        return replace(self._view, heard=time.monotonic()) if self._is_watching else self._view

    def publish(self, view: SourceView) -> bool:
        """Store a new snapshot of the pods, and wake the reconcile loop if the change can affect allocations or reports.

        Return whether the change is urgent. The loop handles other changes in batches.
        """
        before, self._view = self._view, view
        if not _needs_reconcile(before, view):
            return False
        is_urgent = not _affects_only_shared_pods(before, view)
        (self._changed if is_urgent else self._shared_changed)()
        return is_urgent

    def record_contact(self) -> None:
        """Update the time of the last successful contact with the server, leaving the pods unchanged."""
        self._follower.record_response()
        before, self._view = self._view, replace(self._view, fault="", heard=time.monotonic())
        if before.fault:
            self._changed()

    @contextmanager
    def track_open_watch(self) -> Iterator[None]:
        """Return a context manager that marks the source as up to date while a watch is open.

        An open watch proves that the server is reachable.
        """
        self._is_watching = True
        try:
            yield
        finally:
            self._is_watching = False
            self.publish(replace(self._view, heard=time.monotonic()))

    def start(self, on_change: Callable[[], None], on_shared_change: Callable[[], None] | None = None) -> None:
        """Start the worker thread. `on_change` is called, from any thread, whenever the snapshot of the pods changes.

        on_shared_change: called instead if shared pods without devices have only come, gone, or changed their phase or labels.
        """
        self._changed, self._shared_changed = on_change, on_shared_change or on_change
        self._follower.worker.start()

    def refresh(self) -> None:
        """Poll the source now.

        A kubelet source also skips its retry backoff, which can grow long while the node boots.
        """
        self._follower.run_now()

    def refresh_until(self, is_listed: Callable[[], bool]) -> None:
        """Poll the source now, and repeat that for a short time until a change is listed. Any thread may call this.

        is_listed: called in the source's thread, after each poll.
        """
        self._expected.append(_ExpectedChange(is_listed, time.monotonic() + _EXPECT_SECONDS))
        self.refresh()

    def stop(self) -> None:
        """Stop the worker thread."""
        self._follower.worker.stop()

    def _read_source(self) -> float:
        """Poll or watch once, and return the seconds until the next call."""
        earlier = len(self._expected)  # the response may be older than a change that is expected during the request
        began = time.monotonic()
        wait_seconds = self._work()
        repeat_seconds = max(_REPEAT_SECONDS, time.monotonic() - began)  # a slow kubelet gets as much rest as work
        for _ in range(earlier):
            change = self._expected.popleft()
            if time.monotonic() < change.deadline and not change.is_listed():
                self._expected.append(change)
                wait_seconds = min(wait_seconds, repeat_seconds)
        return wait_seconds

    def _record_failure(self, error: Exception) -> None:
        self.publish(replace(self._view, fault=_format_source_error(error)))


def _needs_reconcile(old_view: SourceView, new_view: SourceView) -> bool:
    if (
        len(old_view.wanted) != len(new_view.wanted)
        or replace(old_view, heard=new_view.heard, wanted=new_view.wanted) != new_view
    ):
        return True
    changed = find_changed_slices(old_view.wanted, new_view.wanted)[0]
    pairs = zip(old_view.wanted[changed], new_view.wanted[changed], strict=True)
    return any(_select_decision_inputs(old) != _select_decision_inputs(new) for old, new in pairs if old is not new)


def _affects_only_shared_pods(old_view: SourceView, new_view: SourceView) -> bool:
    if (old_view.synced, old_view.fault) != (new_view.synced, new_view.fault):
        return False
    old, new = (
        {each.pod.uid: each for each in view.wanted[changed]}
        for view, changed in zip(
            (old_view, new_view), find_changed_slices(old_view.wanted, new_view.wanted), strict=True
        )
    )
    for uid in find_changed_keys(old, new):
        versions = [each[uid] for each in (old, new) if uid in each]
        if not all(map(is_plain_shared_pod, versions)) or not same_sizes(versions[0].pod, versions[-1].pod):
            return False
    return True


def _select_decision_inputs(desired_pod: DesiredPod) -> DesiredPod:
    """Return the pod without the metadata that no decision and no report reads."""

    def strip_metadata(pod: Pod) -> Pod:
        return replace(with_decision_metadata(pod), generation=0)

    desired, actual = desired_pod.resize.desired, desired_pod.resize.actual
    resize = replace(
        desired_pod.resize, desired=desired and strip_metadata(desired), actual=actual and strip_metadata(actual)
    )
    return replace(desired_pod, pod=strip_metadata(desired_pod.pod), resize=resize)


def _format_source_error(error: Exception) -> Problem:
    if isinstance(error, AgentError):
        return Problem.from_error(error)
    _log.error("a pod source failed", exc_info=error)
    return Problem(f"internal error: {type(error).__name__}: {error}", remedy="please report this with the agent's log")

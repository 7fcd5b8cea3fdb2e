"""Lets the kubelet's memory decreases complete if only cache is in their way (`pinfold.enforcement.rules.memory_reclaim`).

Each size of a pod gets one attempt, because further ones would search for a gap between two peaks of the program. An attempt has
its own thread, because a write that reclaims can wait for the pod's disk. It leaves nothing to undo, so no stop waits for it.
"""

import errno
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.features import Feature
from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError
from pinfold.enforcement.cgroups.files import CgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups, find_container_cgroups
from pinfold.enforcement.cgroups.memory import STEP_BYTES, can_reclaim, read_decrease, reclaim
from pinfold.enforcement.rules.memory_reclaim import POD, Decrease, list_memory_limits, may_await_decrease, plan_reclaim
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.reconcile.events import PodEvent
from pinfold.reconcile.observation import Observation
from pinfold.support.log import log_event
from pinfold.support.process.worker import Worker

_log = logging.getLogger("pinfold")
ATTEMPT_SECONDS = 120  # the kubelet's statistics lag by up to 30 s, and its retries by 15 s
# Reclaimed cache does not return at once, so the kubelet may apply a limit although the attempt has ended at a peak.
WATCH_SECONDS = 10  # before the first write, if the program may be between two peaks
_REFILL_SECONDS = 0.02  # between two writes
_QUIET_SECONDS = 0.1  # between two looks at a pod that has not refilled its cache
_KUBELET_REFUSAL = "cannot decrease memory limits"
_GONE = (errno.ENOENT, errno.ENODEV)
_NEXT_ATTEMPT = "pinfold does not try this size again; request another one, or recreate the pod"


class Attempt:
    """The work on one size of one pod.

    directories: the memory cgroups, by container name and for POD.
    clock: returns monotonic seconds.
    """

    def __init__(
        self,
        desired: DesiredPod,
        directories: Mapping[str, str],
        files: CgroupFiles,
        announce: Callable[[PodEvent], None],
        clock: Callable[[], float],
    ) -> None:
        self.limits = list_memory_limits(desired.pod)
        self.has_given_up = False
        self.worker = Worker("memory-reclaim", self._run)
        self._pod = desired.pod
        self._directories = directories
        self._files = files
        self._announce = announce
        self._clock = clock
        self._began = clock()
        self._watched_since = self._began  # a peak of unwritten cache begins the watch again
        self._is_reclaiming = False

    def _run(self) -> None:
        pause_seconds: float | None = 0.0
        while pause_seconds is not None and not self.worker.stopping.wait(pause_seconds):
            pause_seconds = self.step()

    def step(self) -> float | None:
        """Look at the pod and reclaim once. Return the seconds until the next step, or None at the end of the attempt."""
        try:
            return self._reclaim(self._read_decreases())
        except OSError as error:
            if error.errno in _GONE:  # a container has ended since it was read
                return _QUIET_SECONDS
            self.give_up(f"{error}; give the agent a writable cgroup mount, or recreate the pod with the new size")
            return None

    def _read_decreases(self) -> dict[str, Decrease]:
        decreases = {}
        for name, directory in self._directories.items():
            with suppress(FileNotFoundError):  # its successor starts with the new limit
                if decrease := read_decrease(self._files, directory, self.limits[name]):
                    decreases[name] = decrease
        return decreases

    def _reclaim(self, decreases: Mapping[str, Decrease]) -> float | None:
        if not decreases:
            return None
        for name, decrease in decreases.items():
            if not decrease.fits:  # the kubelet applies all limits or none
                subject = "the pod" if name == POD else f"container {name}"
                sizes = f"{decrease.needed_bytes >> 20}Mi without its cache, and its new limit is {decrease.limit_bytes >> 20}Mi"
                self.give_up(f"{subject} needs {sizes}; {_NEXT_ATTEMPT}")
                return None
        now = self._clock()
        is_blocked = any(each.is_blocked for each in decreases.values())
        has_too_much_unwritten = not all(each.fits_with_unwritten_cache for each in decreases.values())
        is_over = now - self._began >= ATTEMPT_SECONDS
        if has_too_much_unwritten and (self._is_reclaiming or is_over):
            self.give_up(
                f"the new limit is too small for the pod's cache that is not written back yet; {_NEXT_ATTEMPT}"
            )
            return None
        if is_over:
            if self._is_reclaiming or is_blocked:
                self.give_up(f"the kubelet has not applied the limit within {ATTEMPT_SECONDS} s; {_NEXT_ATTEMPT}")
            return None
        if not self._is_reclaiming:
            if has_too_much_unwritten:  # a program that has stopped writing fits after the writeback
                self._watched_since = now
            has_had_peak = self._watched_since > self._began
            may_have_peaks = has_had_peak or any(each.may_be_between_peaks for each in decreases.values())
            if not is_blocked or (may_have_peaks and now - self._watched_since < WATCH_SECONDS):
                return _QUIET_SECONDS
            self._is_reclaiming = True
            message = (
                "only cache blocks the memory decrease; pinfold reclaims it until the kubelet has applied the limit"
            )
            self._report("ReclaimingCache", message, is_warning=False)
        pause_seconds = _QUIET_SECONDS
        for name, size_bytes in plan_reclaim(decreases).items():
            has_more = reclaim(self._files, self._directories[name], size_bytes) and size_bytes > STEP_BYTES
            pause_seconds = min(pause_seconds, 0.0 if has_more else _REFILL_SECONDS)
        return pause_seconds

    def give_up(self, why: str) -> None:
        """Tell the pod's owner that the resize stays as it is without pinfold."""
        self.has_given_up = True
        self._report("CacheNotReclaimed", f"pinfold cannot complete the memory decrease: {why}", is_warning=True)

    def _report(self, reason: str, message: str, *, is_warning: bool) -> None:
        level = logging.WARNING if is_warning else logging.INFO
        log_event(_log, level, "memory decrease", pod=self._pod.namespaced_name, message=message)
        self._announce(PodEvent(self._pod, reason, message, warning=is_warning))


class MemoryReclaimer(Feature):
    """Begins an attempt for each decrease that the kubelet has admitted, and ends it when the pod's size changes."""

    name = "memory decreases"
    delays_pods = False

    def __init__(
        self,
        hierarchy: Hierarchy,
        kubelet: KubeletCgroups,
        files: CgroupFiles,
        announce: Callable[[PodEvent], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.attempts: dict[str, Attempt] = {}  # by UID
        self._hierarchy = hierarchy
        self._kubelet = kubelet
        self._files = files
        self._announce = announce
        self._clock = clock

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        """This needs no decision, so it also works while the state cannot be saved."""
        earlier, self.attempts = self.attempts, {}
        try:
            for desired in () if snapshot.mode is Mode.RELEASED else seen.wanted:
                if attempt := self._continue_or_begin(desired, earlier.get(desired.pod.uid)):
                    self.attempts[desired.pod.uid] = attempt
        finally:
            for uid, attempt in earlier.items():
                if self.attempts.get(uid) is not attempt:
                    attempt.worker.stopping.set()
        return seen

    def stop(self) -> None:
        """End all attempts, without waiting for their writes."""
        for attempt in self.attempts.values():
            attempt.worker.stopping.set()

    def _continue_or_begin(self, desired: DesiredPod, last: Attempt | None) -> Attempt | None:
        is_decreasing = may_await_decrease(desired.pod, desired.resize, awaits_restart=desired.awaits_restart)
        if last and (is_decreasing or last.has_given_up) and last.limits == list_memory_limits(desired.pod):
            return last
        if not is_decreasing or not (directories := self._locate(desired)):
            return None
        attempt = Attempt(desired, directories, self._files, self._announce, self._clock)
        if all(map(can_reclaim, directories.values())):
            attempt.worker.start()
        elif _KUBELET_REFUSAL in desired.resize.error:
            attempt.give_up(
                "only cgroup v2 on Linux 5.19 or later can reclaim cache; recreate the pod with the new size"
            )
        else:
            return None
        return attempt

    def _locate(self, desired: DesiredPod) -> dict[str, str]:
        """Return the memory cgroups that have a limit: those of the pod's running containers, and last its own."""
        try:
            pod_cgroup = self._kubelet.locate_pod(desired.pod.uid)
        except CgroupError:  # the pod has ended, or the passes over the cgroups report the error
            return {}
        groups = {}
        for key in desired.running_containers:
            with suppress(CgroupGoneError):  # it has ended, or runs in a sandbox
                groups[key.container] = find_container_cgroups(self._hierarchy, pod_cgroup, key.instance)[0]
        groups[POD] = pod_cgroup
        limits = list_memory_limits(desired.pod)
        directories = {}
        for name, group in groups.items():
            if name in limits and (directory := self._hierarchy.directory("memory", group)):
                directories[name] = directory
        return directories

"""Lets the kubelet's memory decreases complete if only page cache is in their way (`pinfold.enforcement.rules.memory_holds`).

The work has its own thread, because a write that reclaims can block, and because a held program must be watched closely.

The earlier values are first saved in the file `memory_holds`. When a hold ends, those that the kubelet has not replaced are
restored.

| a hold ends when | it begins again |
| --- | --- |
| the kubelet applies the resize, or the pod gets another size | for the next decrease |
| the program has allocated half of the room below the hold | after a second or more, if it fits |
| the cache cannot be reclaimed, a container restarts, or systemd resets the cgroup | after a second or more, if it fits |
| `HOLD_SECONDS` have passed | after `REPEAT_SECONDS` |
| the agent stops, or the node is released (but not paused) | when an agent runs or resumes |

The next agent, a release, an uninstall and a return to the kubelet's managers lift the holds of a killed agent. There is no
hold with backend `none`, in observe-only mode, or on a read-only cgroup mount. With `enforcement.containersOnly`, the pod's
cgroup is not held.

If the program allocates faster than the hold is lifted, or the agent was killed, the program stalls at the limit until the
agent lifts it. On cgroup v1, its system calls can fail meanwhile.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.mode import Mode
from pinfold.config.schema import Config
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature
from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError
from pinfold.enforcement.cgroups.files import CgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups, find_container_cgroups
from pinfold.enforcement.cgroups.memory import MemoryCgroups
from pinfold.enforcement.formats.nri import NRIContainer, UpdateRejectedError
from pinfold.enforcement.records.hold_record import MemoryHoldsError, MemoryHoldsFile
from pinfold.enforcement.rules.memory_holds import (
    POD,
    CgroupMemory,
    HeldPod,
    MemoryHold,
    choose_next_step,
    find_reason_to_lift,
    is_blocked_by_more_than_cache,
    is_throttled,
    list_memory_limits,
    may_await_decrease,
    plan_holds,
)
from pinfold.enforcement.rules.resize_writes import REPORT_SECONDS
from pinfold.errors import AgentError
from pinfold.model.problems import Problem, advise
from pinfold.model.state import ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.reconcile.observation import Observation
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.worker import RetryLoop

_log = logging.getLogger("pinfold")
HOLD_SECONDS = 60.0  # the kubelet's statistics and its retries each lag by up to 20 s
REPEAT_SECONDS = 600.0  # until the next attempt at a decrease that has outlasted its holds
_WATCH_SECONDS = 0.01  # between two looks at a held program
_THROTTLED_SECONDS = 0.2  # a reader exceeds `memory.high` only for moments
_WAITING_SECONDS = 1.0  # between two looks at a pod that is not held
_STOP_SECONDS = 10.0
_IDLE_SECONDS = 3600.0


@dataclass(slots=True)
class _Attempt:
    """The work on one size of one pod. Its times are monotonic seconds."""

    limits: Mapping[str, int]
    ends: float = inf  # set by the first hold
    resumes: float = -inf
    pause_seconds: float = _WAITING_SECONDS  # doubles with each lift
    first: dict[str, CgroupMemory] = field(default_factory=dict)  # by name: each held cgroup before its hold
    written: dict[str, int] = field(default_factory=dict)  # by name: the last step
    throttled_since: float = inf


@dataclass(slots=True)
class _Lift:
    """Lifted holds stay saved until the status would show a write of the kubelet that has coincided with the lift.

    Meanwhile, `preserve_other_settings` can also write a held value back.
    """

    ends: float
    restored: set[str] = field(default_factory=set)  # see `MemoryCgroups.lift`
    error: CgroupError | None = None


class MemoryHolder(Feature):
    """Holds the cgroups of the pods whose decrease the kubelet refuses, and lifts the holds again.

    holds_pods: whether pod cgroups may be written.
    clock: returns monotonic seconds.
    """

    name = "memory decreases"
    delays_pods = False

    def __init__(
        self,
        hierarchy: Hierarchy,
        kubelet: KubeletCgroups,
        cgroups: MemoryCgroups,
        file: MemoryHoldsFile,
        *,
        holds_pods: bool = True,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._hierarchy = hierarchy
        self._kubelet = kubelet
        self._cgroups = cgroups
        self._file = file
        self._holds_pods = holds_pods
        self._clock = clock
        self._calls = BoundedCalls()  # no program is watched during a save
        # replaced by the reconcile loop
        self._pods: Sequence[DesiredPod] = ()
        self._decreasing: Mapping[str, DesiredPod] = {}
        self._problems: Sequence[Problem] = ()  # replaced by `step`
        # by UID, and guarded by the lock; a saved pod is held unless it has a lift
        self._lock = threading.Lock()
        self._saved = _load_or_warn(file)
        self._lifts = {uid: _Lift(clock() + REPORT_SECONDS) for uid in self._saved}
        self._attempts: dict[str, _Attempt] = {}
        self._loop = RetryLoop("memory-holds", self.step, self._report_crash, lambda: None)
        self.worker = self._loop.worker

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        """Pass the pods to the thread. This needs no decision, so it also works while the state cannot be saved."""
        pods = () if snapshot.mode is Mode.RELEASED else seen.wanted
        decreasing = {}
        for desired in pods:
            if may_await_decrease(desired.pod, desired.resize, awaits_restart=desired.awaits_restart):
                decreasing[desired.pod.uid] = desired
        has_changed = decreasing != self._decreasing
        self._pods, self._decreasing = seen.wanted, decreasing
        if has_changed:
            self._loop.run_now()
        return seen

    def problems(self) -> Sequence[Problem]:
        """Return the pods whose holds cannot be lifted."""
        return self._problems

    def check_update(self, container: NRIContainer, limit_bytes: int) -> None:
        """Raise UpdateRejectedError if the kubelet applies a decrease that the pod has outgrown since its hold.

        The kubelet's statistics can be from the hold. On cgroup v2, its write would then kill the program.
        Any thread may call this.
        """
        desired = self._decreasing.get(container.pod_uid)
        if desired is None or (limits := list_memory_limits(desired.pod)).get(container.name) != limit_bytes:
            return
        with suppress(CgroupError):  # the kubelet's own check has passed
            if is_blocked_by_more_than_cache(limits, self._read_memory(self._locate(desired, limits))):
                raise UpdateRejectedError(
                    f"pod {container.pod} needs more than its new memory limits, even without page cache"
                )

    def step(self) -> float:
        """Lift, begin or lower each hold once, and return the seconds until the next call is due."""
        with self._lock:
            decreasing = self._decreasing
            for uid in list(self._lifts):
                self._continue_lift(uid)
            for uid, attempt in list(self._attempts.items()):
                if uid not in decreasing or list_memory_limits(decreasing[uid].pod) != attempt.limits:
                    self._lift(uid, "the resize has ended or changed")
                    del self._attempts[uid]
            waits = [self._follow(desired) for desired in decreasing.values()]
            self._forget_lifted(self._clock())
            return min([*waits, _WAITING_SECONDS if self._lifts else _IDLE_SECONDS])

    def lift_all(self) -> Sequence[Problem]:
        """Lift every hold now, for a release or a stop, and return the failures. Any thread may call this."""
        self._decreasing = {}
        if not self._lock.acquire(timeout=_STOP_SECONDS):
            return [advise("a write of a memory limit has not returned", "run `pinfold release --apply` later")]
        try:
            for uid in list(self._lifts):
                self._continue_lift(uid)
            for uid in list(self._saved):
                self._lift(uid, "the agent stops or is released")
            self._forget_lifted(inf)
            return self._problems
        finally:
            self._lock.release()

    def stop(self) -> None:
        """End the thread and all holds."""
        self.worker.stopping.set()
        for problem in self.lift_all():
            log_event(_log, logging.ERROR, "memory holds are not lifted", error=problem)
        self.worker.stop()

    def _report_crash(self, error: Exception) -> None:
        self.worker.record_crash(error, 0.0)
        self.lift_all()  # nothing watches the programs until the next call

    # --- holding ---

    def _follow(self, desired: DesiredPod) -> float:
        """Take the next step for a pod whose decrease is in progress, and return the seconds until the one after it."""
        uid, now = desired.pod.uid, self._clock()
        if uid not in self._attempts or now >= self._attempts[uid].ends + REPEAT_SECONDS:
            self._lift(uid, "the time has passed")
            self._attempts[uid] = _Attempt(list_memory_limits(desired.pod))
        attempt = self._attempts[uid]
        if now >= attempt.ends:
            self._lift(uid, "the time has passed")
        if not attempt.resumes <= now < attempt.ends or (uid in self._lifts and self._lifts[uid].error):
            return _WAITING_SECONDS
        try:
            return self._hold(desired, attempt)
        except (CgroupError, OSError) as error:
            if not isinstance(error, CgroupGoneError):
                facts = {"pod": desired.pod.namespaced_name, "error": error}
                log_event(_log, logging.WARNING, "the page cache of a memory decrease is not reclaimed", **facts)
            attempt.ends = min(attempt.ends, now + HOLD_SECONDS)
            self._pause(uid, attempt, "a cgroup was removed, or a write has failed")
            return _WAITING_SECONDS

    def _hold(self, desired: DesiredPod, attempt: _Attempt) -> float:
        """Raises CgroupError, and OSError if the holds cannot be saved."""
        uid, version = desired.pod.uid, self._hierarchy.version
        directories = self._locate(desired, attempt.limits)
        cgroups = self._read_memory(directories)
        holds = self._list_holds(uid)
        if reason := self._watch(attempt, holds, directories, cgroups):
            self._pause(uid, attempt, reason)
            return _WAITING_SECONDS
        if is_blocked_by_more_than_cache(attempt.limits, cgroups):
            if holds:
                self._pause(uid, attempt, "the pod needs more than its new limits")
            return _WAITING_SECONDS
        unheld = {name: memory for name, memory in cgroups.items() if name not in attempt.first}
        added = [
            MemoryHold(name, directories[name], version, cgroups[name].hold_file_bytes, held_bytes)
            for name, held_bytes in plan_holds(attempt.limits, unheld).items()
            if name != POD or self._holds_pods
        ]
        if added:
            self._begin(desired, attempt, directories[POD], added)
            attempt.first.update({hold.container: cgroups[hold.container] for hold in added})
            return 0.0  # the kubelet may have written during the save
        for hold in holds:
            if (value_bytes := choose_next_step(hold, cgroups[hold.container])) is not None:
                self._cgroups.lower(hold, value_bytes)
                attempt.written[hold.container] = value_bytes
                return 0.0
        return _WATCH_SECONDS if holds else _WAITING_SECONDS

    def _locate(self, desired: DesiredPod, limits: Mapping[str, int]) -> dict[str, str]:
        """Return the memory cgroups of the pod's running containers, and last its own. Raises CgroupError."""
        pod_cgroup = self._kubelet.locate_pod(desired.pod.uid)
        groups = {}
        for key in desired.running_containers:
            with suppress(CgroupGoneError):  # it has ended, or runs in a sandbox
                groups[key.container] = find_container_cgroups(self._hierarchy, pod_cgroup, key.instance)[0]
        groups[POD] = pod_cgroup
        return {
            name: self._cgroups.relative(self._hierarchy.directory("memory", group) or "")
            for name, group in groups.items()
            if name in limits
        }

    def _read_memory(self, directories: Mapping[str, str]) -> dict[str, CgroupMemory]:
        read = partial(self._cgroups.read_memory, version=self._hierarchy.version)
        return {name: read(directory, is_pod=name == POD) for name, directory in directories.items()}

    def _list_holds(self, uid: str) -> Sequence[MemoryHold]:
        return self._saved[uid].holds if uid in self._saved and uid not in self._lifts else ()

    def _watch(
        self,
        attempt: _Attempt,
        holds: Sequence[MemoryHold],
        directories: Mapping[str, str],
        cgroups: Mapping[str, CgroupMemory],
    ) -> str:
        """Return why the pod's holds must be lifted; "" if they may stay."""
        is_any_throttled = False
        for hold in holds:
            if directories.get(hold.container) != hold.directory:
                return "a container has ended"
            memory, written_bytes = cgroups[hold.container], attempt.written.get(hold.container, hold.original_bytes)
            if reason := find_reason_to_lift(hold, written_bytes, attempt.first[hold.container], memory):
                return reason
            is_any_throttled |= is_throttled(hold, attempt.limits[hold.container], memory)
        now = self._clock()
        attempt.throttled_since = min(attempt.throttled_since, now) if is_any_throttled else inf
        return "the kernel cannot reclaim the cache" if now - attempt.throttled_since >= _THROTTLED_SECONDS else ""

    def _begin(self, desired: DesiredPod, attempt: _Attempt, directory: str, added: Sequence[MemoryHold]) -> None:
        """Save further holds of a pod. Raises CgroupError and OSError."""
        uid, name = desired.pod.uid, desired.pod.namespaced_name
        if self._list_holds(uid):
            pod = self._saved[uid]
        else:
            is_v1 = self._hierarchy.version == 1
            pod = HeldPod(name, directory, self._cgroups.list_without_oom_killer(directory) if is_v1 else ())
        self._save({**self._saved, uid: replace(pod, holds=(*pod.holds, *added))})
        self._lifts.pop(uid, None)
        attempt.ends = min(attempt.ends, self._clock() + HOLD_SECONDS)
        for hold in added:
            facts = {"pod": name, "container": hold.container, "bytes": hold.held_bytes}
            log_event(_log, logging.INFO, "holding memory below its new limit", **facts)

    def _save(self, pods: dict[str, HeldPod]) -> None:
        self._calls.run("save", partial(self._file.save, pods))
        self._saved = pods

    # --- lifting ---

    def _pause(self, uid: str, attempt: _Attempt, reason: str) -> None:
        """Lift a pod's holds, which may begin again until the attempt ends."""
        self._lift(uid, reason)
        attempt.resumes = self._clock() + attempt.pause_seconds
        attempt.pause_seconds *= 2

    def _lift(self, uid: str, reason: str) -> None:
        if not self._list_holds(uid):
            return
        self._lifts[uid] = _Lift(self._clock() + REPORT_SECONDS)
        self._continue_lift(uid)
        attempt = self._attempts[uid]
        attempt.first, attempt.written, attempt.throttled_since = {}, {}, inf
        log_event(_log, logging.INFO, "memory is no longer held", pod=self._saved[uid].name, why=reason)

    def _continue_lift(self, uid: str) -> None:
        lift = self._lifts[uid]
        desired = next((each for each in self._pods if each.pod.uid == uid), None)
        settled_limits: Mapping[str, int] = {}
        if desired is not None and desired.resize.state is ResizeState.NONE:
            settled_limits = list_memory_limits(desired.pod)
        try:
            self._cgroups.lift(self._saved[uid], lift.restored, settled_limits)
            lift.error = None
        except CgroupError as error:
            lift.error = error

    def _forget_lifted(self, now: float) -> None:
        done = {uid for uid, lift in self._lifts.items() if now >= lift.ends and lift.error is None}
        if done:
            with suppress(OSError):  # the next call tries again, and a saved hold that was lifted does no harm
                self._save({uid: pod for uid, pod in self._saved.items() if uid not in done})
                self._lifts = {uid: lift for uid, lift in self._lifts.items() if uid not in done}
        self._problems = [
            _describe_failed_lift(self._saved[uid], lift.error) for uid, lift in self._lifts.items() if lift.error
        ]


def _describe_failed_lift(pod: HeldPod, error: CgroupError) -> Problem:
    finding = f"pod {pod.name} keeps the lower limit that pinfold has set for its memory decrease: {error}"
    return advise(finding, "if that lasts, recreate the pod", pods=[pod.name])


def _load_or_warn(file: MemoryHoldsFile) -> dict[str, HeldPod]:
    try:
        return file.load()
    except MemoryHoldsError as error:
        log_event(_log, logging.ERROR, "memory holds are not lifted", error=error, hint=error.hint)
        return {}


def build_memory_holder(
    config: Config, enforcement: Enforcement, kernel: CgroupFiles, clock: Callable[[], float] = time.monotonic
) -> MemoryHolder | None:
    """Return None if this backend has no memory cgroups of a kubelet."""
    hierarchy, kubelet = enforcement.hierarchy, enforcement.kubelet
    if hierarchy is None or kubelet is None or "memory" not in hierarchy.controllers:
        return None
    cgroups = MemoryCgroups(Path(config.enforcement.cgroupRoot), kernel)
    file = MemoryHoldsFile(Path(config.state.directory), FileOps())
    holds_pods = not (enforcement.through_runtime and config.enforcement.containersOnly)
    return MemoryHolder(hierarchy, kubelet, cgroups, file, holds_pods=holds_pods, clock=clock)


def start_memory_holder(
    config: Config, enforcement: Enforcement, kernel: CgroupFiles, stack: ExitStack
) -> MemoryHolder | None:
    """Start the thread. An agent that needs none only lifts the holds of one that was killed."""
    holder = build_memory_holder(config, enforcement, kernel)
    if holder is None:
        for subject, why in lift_saved_holds(config, kernel).items():
            log_event(_log, logging.ERROR, "memory holds are not lifted", subject=subject, error=why, hint=why.hint)
        return None
    holder.worker.start()
    stack.callback(holder.stop)
    return holder


def lift_saved_holds(config: Config, kernel: CgroupFiles) -> Mapping[str, AgentError]:
    """Lift the holds that a killed agent has left, and return the failures by subject. No holder may be running."""
    cgroups = MemoryCgroups(Path(config.enforcement.cgroupRoot), kernel)
    file = MemoryHoldsFile(Path(config.state.directory), FileOps())
    try:
        saved = file.load()
    except MemoryHoldsError as error:
        return {"memory holds": error}
    failed: dict[str, AgentError] = {}
    for pod in saved.values():
        try:
            cgroups.lift(pod, set(), {})
        except CgroupError as error:
            failed[f"the memory limits of pod {pod.name}"] = error
    if saved and not failed:
        with suppress(OSError):  # a saved hold that was lifted does no harm
            file.save({})
    return failed

"""What a starting container waits for. Runs in the NRI client's thread, while no other container of the node can start.

The gate waits for the reconcile loop as long as it may (`nri.waitSeconds`), and then always writes the container from the latest
snapshot. The loop saves the allocation, moves the neighbors, and writes the pod's cgroup. If it is late or fails, the container
still gets its own CPUs, or the shared pool if no allocation is saved.

The creation and the start each have that time. When it is over, a warning names the cause:

* If the allocation is saved but the neighbors have not left its CPUs, the container starts pinned, and shares the CPUs until
  they are moved (`pinfold_starts_before_neighbors_total`).
* If no allocation is saved, it starts in the shared pool, unless its pod waits when it is unplaced (`PinfoldStartsMissed`).
* If the write to its cgroup fails or hangs, it starts unpinned (`PinfoldStartsMissed`).

A container that restarts for a resize counts as started unpinned if the pod's status does not show the new size in time.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.gate.runtime_containers import to_container_cgroup
from pinfold.daemon.gate.starts import (
    StartOutcome,
    StartRequest,
    exclusive_cgroup_settings,
    has_allocation_decision,
    is_placed,
    start_outcome,
)
from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError
from pinfold.enforcement.formats.nri import NRIContainer
from pinfold.enforcement.passes.progress import Applied, Progress
from pinfold.enforcement.rules.intents import AddedCPUs
from pinfold.enforcement.start_writer import StartWriter
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.start_waits import can_get_exclusive_resources, has_other_cpu_request
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls

_log = logging.getLogger("pinfold")
_POLL_SECONDS = 0.1  # while a container waits for the status of its resize
_BUSY_LOOP = "the reconcile loop is busy or has failed; see `pinfold status`"


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopAccess:
    """The parts of the agent that the start gate uses from its own thread."""

    get_snapshot: Callable[[], Snapshot]  # returns the saved state, the rules and the mode
    progress: Progress
    writer: StartWriter | None  # None if the backend does not write the kubelet's cgroups
    submit: Callable[[StartRequest], None]  # queues a request for the reconcile loop
    wake: Callable[[], None]  # triggers a poll of the pod sources and an iteration
    poll: Callable[[], None]  # triggers only the poll; an iteration follows if the pods have changed
    follow_resize: Callable[[str, bool], None]  # see `PodSources.follow_resize`
    find_pod: Callable[[str], DesiredPod | None]  # looks up a UID in the pod sources
    wait_for_host: Callable[[CPUSet, float], object]  # waits until the host has left these CPUs, with a timeout
    describe_save_delay: Callable[[], str] = str  # returns why a new state is not saved; "" if the disk works


@dataclass(frozen=True, slots=True)
class Deadlines:
    """The monotonic times that limit one NRI event."""

    began: float
    loop: float  # for everything that the reconcile loop does
    write: float  # for the write of the container's own cgroup; later than `loop`

    @property
    def resize(self) -> float:
        """The time by which a new size must be saved, so that half of the wait remains for the loop's other work."""
        return (self.began + self.loop) / 2


@dataclass(frozen=True, slots=True)
class Start:
    """How a container starts."""

    outcome: StartOutcome
    why_unpinned: str = ""  # for the log; empty if the container has what the saved state gives it
    is_before_resize: bool = False  # whether the saved state still has its old size


def needs_decision(snapshot: Snapshot, container: NRIContainer) -> bool:
    """Return whether the container's pod may get exclusive resources."""
    return snapshot.mode is not Mode.RELEASED and can_get_exclusive_resources(container.qos, snapshot.rules.managers)


def awaits_resize(snapshot: Snapshot, container: NRIContainer) -> bool:
    """Return whether the container has a size that the agent does not know yet, as with `resizePolicy: RestartContainer`."""
    record = snapshot.state.pods.get(container.pod_uid)
    return needs_decision(snapshot, container) and has_other_cpu_request(record, container.name, container.cpu_millis)


def _is_decided(snapshot: Snapshot, container: NRIContainer) -> bool:
    return not needs_decision(snapshot, container) or has_allocation_decision(snapshot.state, container.pod_uid)


def _is_pinned_by_spec(snapshot: Snapshot, container: NRIContainer, spec: Settings) -> bool:
    """Return whether a sandboxed container has its exclusive CPUs in its spec, or needs none."""
    wanted = exclusive_cgroup_settings(snapshot, to_container_cgroup(container))
    return wanted is None or (wanted.cpus, wanted.mems) == (spec.cpus, spec.mems)


class StartWaits:
    """Takes one container at a time through its creation or its start."""

    def __init__(self, loop: LoopAccess, counters: Counters) -> None:
        self._loop = loop
        self._counters = counters
        self._calls = BoundedCalls()
        # These two keep a stuck loop from delaying every container of the node.
        self._oldest: tuple[StartRequest, float] | None = None  # the first unhandled request, and its deadline
        self._overdue: Applied | None = None  # the last pass, if a container has waited in vain for the next

    def wait_for_resize(self, container: NRIContainer, due: float) -> None:
        """Poll the pod sources until the container's new size is saved, or until `due`."""

        def is_saved() -> bool:
            return not awaits_resize(self._loop.get_snapshot(), container)

        while not is_saved() and (now := time.monotonic()) < due:
            self._loop.wake()
            self._loop.progress.wait_for(is_saved, min(due, now + _POLL_SECONDS))

    def wait_for_allocation(self, container: NRIContainer, deadlines: Deadlines) -> None:
        """Wait until the pod's allocation is saved, or the loop has found again that the pod cannot get one."""
        self.wait_for_resize(container, deadlines.resize)
        request = self._build_request(container, check_cgroups=False)

        def is_done() -> bool:
            snapshot = self._loop.get_snapshot()
            is_final = request.handled.done() and _is_decided(snapshot, container)
            return is_final or is_placed(snapshot.state, container.pod_uid)

        self._ask_loop(request, deadlines, is_done)

    def wait_for_pod_cpus(self, container: NRIContainer, cpus: CPUSet, deadlines: Deadlines) -> None:
        """Wait for the loop's pass if the pod's cgroup lacks the CPUs of a new spec. cgroup v1 would reject that spec."""
        writer = self._loop.writer
        with suppress(CgroupError):
            if writer is not None and not cpus <= writer.read_pod_cpus(container.pod_uid):
                self._wait_for_neighbors(container, deadlines)

    def _wait_for_host(self, container: NRIContainer, deadlines: Deadlines) -> None:
        """Give host isolation half of the remaining time to leave the exclusive CPUs of the container's pod."""
        cpus = self._loop.get_snapshot().state.grants.cpu.held_by(container.pod_uid)
        self._loop.wait_for_host(cpus, (deadlines.loop - time.monotonic()) / 2)

    def pin(self, container: NRIContainer, deadlines: Deadlines, added: AddedCPUs, spec: Settings | None) -> Start:
        """Wait for the loop, and then write the cgroup of a container whose program is about to begin.

        spec: the settings that a sandboxed container got in its spec; None for other containers.
        """
        if _is_decided(self._loop.get_snapshot(), container):
            self.wait_for_resize(container, deadlines.resize)
        else:
            self.wait_for_allocation(container, deadlines)
        self._wait_for_neighbors(container, deadlines)
        write = partial(self._write_cgroup, container, deadlines, added, spec)
        # Most pods are ready now. Otherwise the loop gets the rest of the wait, because only it may save or call systemd.
        is_ready = spec is None and not self._must_be_counted(container)
        if not is_ready or (start := write(has_asked_loop=False)).outcome is StartOutcome.FAILED:
            request = self._build_request(container, check_cgroups=True)
            self._ask_loop(request, deadlines, request.handled.done)
            start = write(has_asked_loop=True)
        if start.outcome is StartOutcome.PINNED:
            self._wait_for_host(container, deadlines)
        if not start.why_unpinned and (not self._has_room(container) or self._must_be_counted(container)):
            self._counters.add("pinfold_starts_before_neighbors_total")
            why = self._loop.describe_save_delay() or _BUSY_LOOP
            facts = {"pod": container.pod, "container": container.name, "why": why}
            log_event(_log, logging.WARNING, "a container starts before its neighbors have moved", **facts)
        return start

    def _judge(self, snapshot: Snapshot, container: NRIContainer) -> Start:
        """Return how a container starts with the settings of this snapshot, and what has kept it from its allocation."""
        is_before_resize = awaits_resize(snapshot, container)
        if _is_decided(snapshot, container) and not is_before_resize:
            return Start(start_outcome(snapshot, to_container_cgroup(container)))
        record = snapshot.state.pods.get(container.pod_uid)
        listed = self._loop.find_pod(container.pod_uid)
        if listed is None:
            why = "no pod source has reported the pod yet"
        elif record and has_other_cpu_request(replace(record, pod=listed.pod), container.name, container.cpu_millis):
            why = "no pod source has reported the pod's resize yet"
        elif record and record.unplaced and not is_before_resize:
            why = self._loop.describe_save_delay() or record.unplaced.message
        else:
            why = self._loop.describe_save_delay() or _BUSY_LOOP
        return Start(
            StartOutcome.UNKNOWN if is_before_resize or not listed else StartOutcome.LATE, why, is_before_resize
        )

    def _write_cgroup(
        self,
        container: NRIContainer,
        deadlines: Deadlines,
        added: AddedCPUs,
        spec: Settings | None,
        *,
        has_asked_loop: bool,
    ) -> Start:
        """Write the container's cgroup from the latest snapshot, and make the loop check its pod afterward."""
        snapshot = self._loop.get_snapshot()
        start = self._judge(snapshot, container)
        writer = self._loop.writer
        if snapshot.mode is Mode.RELEASED or writer is None:
            return start
        check = self._build_request(container, check_cgroups=True)
        try:
            plan = writer.plan(snapshot.enforcement_target, self._loop.progress.applied, added, check.container)
            if plan.needs_loop and not (has_asked_loop or start.why_unpinned):
                return Start(StartOutcome.FAILED, "the cgroup of its pod is not ready")
            if plan.writes:
                call = self._calls.start_call(container.id, partial(writer.write, plan))
                try:
                    call.result.result(deadlines.write - time.monotonic())
                finally:  # the loop may have saved a newer state by the time that the write ends
                    call.result.add_done_callback(lambda _: self._loop.submit(check))
            elif check.decide:  # the pod's quota is removed only once a container exists
                self._loop.submit(check)
        except TimeoutError:
            failure = Start(StartOutcome.LATE, "timed out waiting for a write to its cgroup")
        except CgroupError as error:
            if (
                isinstance(error, CgroupGoneError)
                and spec is not None
                and _is_pinned_by_spec(snapshot, container, spec)
            ):
                return start
            failure = Start(StartOutcome.FAILED, str(error))
        else:
            return start
        if start.why_unpinned:
            return replace(start, why_unpinned=f"{start.why_unpinned}; {failure.why_unpinned}")
        return failure

    def _must_be_counted(self, container: NRIContainer) -> bool:
        """Return whether the loop has yet to save this start, and to widen the pods whose memory the container could take."""
        snapshot = self._loop.get_snapshot()
        target = snapshot.enforcement_target
        return needs_decision(snapshot, container) and target.counts_once_started(container.pod_uid, container.name)

    def _has_room(self, container: NRIContainer) -> bool:
        snapshot = self._loop.get_snapshot()
        if not needs_decision(snapshot, container):
            return True
        return self._loop.progress.applied.has_made_room(snapshot.enforcement_target, container.pod_uid, container.name)

    def _wait_for_neighbors(self, container: NRIContainer, deadlines: Deadlines) -> None:
        progress = self._loop.progress
        applied = progress.applied
        if applied is not self._overdue and not progress.wait_for(partial(self._has_room, container), deadlines.loop):
            self._overdue = applied

    def _build_request(self, container: NRIContainer, *, check_cgroups: bool) -> StartRequest:
        decide = needs_decision(self._loop.get_snapshot(), container)
        return StartRequest(to_container_cgroup(container), decide=decide, check_cgroups=check_cgroups)

    def _ask_loop(self, request: StartRequest, deadlines: Deadlines, is_done: Callable[[], bool]) -> None:
        """Submit a request, and wait until `is_done` or the deadline."""
        if self._oldest is None or self._oldest[0].handled.done():
            self._oldest = request, deadlines.loop
        elif deadlines.began - self._oldest[1] > deadlines.loop - deadlines.began:  # overdue by another full wait
            return
        request.handled.add_done_callback(lambda _: self._loop.progress.notify())
        self._loop.submit(request)
        self._loop.progress.wait_for(lambda: is_done() or request.handled.cancelled(), deadlines.loop)

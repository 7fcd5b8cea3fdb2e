"""What a starting container waits for. Runs in the NRI client's thread, while no other container of the node can start.

A container waits until its allocation is saved and its neighbors have left its CPUs, but for at most `nri.waitSeconds`.
Its own cgroup is written after that in any case. It waits for a response of the reconcile loop only if it needs more.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from agent.daemon.decide.state import Snapshot
from agent.daemon.enforce.progress import Applied, Progress
from agent.daemon.enforce.runtime_containers import to_container_cgroup
from agent.daemon.enforce.start_writer import StartWriter
from agent.daemon.enforce.starts import (
    StartOutcome,
    StartRequest,
    has_allocation_decision,
    is_pinned_by_spec,
    start_outcome,
)
from agent.formats.protocols.nri import NRIContainer
from agent.log import log_event
from agent.model.cpuset import CPUSet
from agent.node.cgroups.errors import CgroupError
from agent.node.state.mode import Mode
from agent.policy.cgroups.intents import AddedCPUs
from agent.policy.cgroups.settings import Settings
from agent.policy.reconcile.holding import can_get_exclusive_resources, has_other_cpu_request
from agent.policy.reconcile.observation import DesiredPod
from agent.process.bounded_calls import BoundedCalls
from agent.serve.series import Counters

_log = logging.getLogger("pinfold")
_POLL_SECONDS = 0.1  # while a container waits for the status of its resize


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopAccess:
    """The parts of the agent that the start gate uses from its own thread."""

    get_snapshot: Callable[[], Snapshot]  # returns the saved state, the rules and the mode
    progress: Progress
    writer: StartWriter | None  # None if the backend does not write the kubelet's cgroups
    submit: Callable[[StartRequest], None]  # queues a request for the reconcile loop
    wake: Callable[[], None]  # triggers a poll of the pod sources and an iteration
    poll: Callable[[], None]  # triggers only the poll; an iteration follows if the pods have changed
    find_pod: Callable[[str], DesiredPod | None]  # looks up a UID in the pod sources
    wait_for_host: Callable[[CPUSet, float], object]  # waits until the host has left these CPUs, with a timeout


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


def needs_decision(snapshot: Snapshot, container: NRIContainer) -> bool:
    """Return whether the container's pod may get exclusive resources."""
    return snapshot.mode is not Mode.RELEASED and can_get_exclusive_resources(container.qos, snapshot.rules.managers)


def awaits_resize(snapshot: Snapshot, container: NRIContainer) -> bool:
    """Return whether the container has a size that the agent does not know yet, as with `resizePolicy: RestartContainer`."""
    record = snapshot.state.pods.get(container.pod_uid)
    return needs_decision(snapshot, container) and has_other_cpu_request(record, container.name, container.cpu_millis)


def is_placed(snapshot: Snapshot, uid: str) -> bool:
    """Return whether the saved state has the pod, with all the exclusive resources that it needs."""
    record = snapshot.state.pods.get(uid)
    return record is not None and record.unplaced is None


class StartWaits:
    """Takes one container at a time through its creation or its start."""

    def __init__(self, loop: LoopAccess, counters: Counters) -> None:
        self._loop = loop
        self._counters = counters
        self._calls = BoundedCalls()
        # These two keep a stuck loop from delaying every container of the node.
        self._oldest: StartRequest | None = None  # the oldest unhandled request, or the newest if all are handled
        self._overdue: Applied | None = None  # the last pass, if a container has waited in vain for the next

    def wait_for_resize(self, container: NRIContainer, due: float) -> None:
        """Poll the pod sources until the container's new size is saved, or until `due`."""

        def is_saved() -> bool:
            return not awaits_resize(self._loop.get_snapshot(), container)

        while not is_saved() and (now := time.monotonic()) < due:
            self._loop.wake()
            self._loop.progress.wait_for(is_saved, min(due, now + _POLL_SECONDS))

    def wait_for_allocation(self, container: NRIContainer, deadlines: Deadlines) -> StartOutcome:
        """Make the loop decide on the container's pod. Return as soon as an allocation is saved."""
        key = to_container_cgroup(container)
        self.wait_for_resize(container, deadlines.resize)
        request = StartRequest(key, container.pod, deadlines.loop, pin=False)
        self._ask_loop(request, deadlines, lambda: is_placed(self._loop.get_snapshot(), key.pod))
        snapshot = self._loop.get_snapshot()
        if has_allocation_decision(snapshot.state, key.pod):
            return start_outcome(snapshot, key)
        return StartOutcome.UNKNOWN if request.pod_unknown else StartOutcome.LATE

    def wait_for_pod_cpus(self, container: NRIContainer, cpus: CPUSet, deadlines: Deadlines) -> None:
        """Wait for the loop's pass if the pod's cgroup lacks the CPUs of a new spec. cgroup v1 would reject that spec."""
        writer = self._loop.writer
        with suppress(CgroupError):
            if writer is not None and not cpus <= writer.read_pod_cpus(container.pod_uid):
                self._wait_for_neighbors(StartRequest(to_container_cgroup(container), container.pod, deadlines.loop))

    def wait_for_host(self, container: NRIContainer, deadlines: Deadlines) -> None:
        """Give host isolation half of the remaining time to leave the exclusive CPUs of the container's pod."""
        cpus = self._loop.get_snapshot().state.grants.cpu.held_by(container.pod_uid)
        self._loop.wait_for_host(cpus, (deadlines.loop - time.monotonic()) / 2)

    def pin(
        self, container: NRIContainer, deadlines: Deadlines, added: AddedCPUs, spec: Settings | None
    ) -> StartOutcome:
        """Apply the settings of a container whose program is about to begin.

        spec: the settings that a sandboxed container got in its spec; None for other containers.
        """
        key = to_container_cgroup(container)
        self.wait_for_resize(container, deadlines.resize)
        may_be_exclusive = needs_decision(self._loop.get_snapshot(), container)
        request = StartRequest(key, container.pod, deadlines.loop, needs_decision=may_be_exclusive, spec=spec)
        outcome = None
        if self._is_decided(request) and spec is None and not self._must_be_counted(request):
            self._wait_for_neighbors(request)
            outcome = self._write_cgroup(request, deadlines, added, is_last_resort=False)
        outcome = outcome or self._ask_loop(request, deadlines)
        # The loop confines the container of an unknown pod to the shared pool, but only once it has seen the request.
        if outcome is None and (self._is_decided(request) or (spec is None and not request.pod_unknown)):
            outcome = self._write_cgroup(request, deadlines, added, is_last_resort=True)
        if outcome is None:
            return StartOutcome.UNKNOWN if request.pod_unknown else StartOutcome.LATE
        if outcome is StartOutcome.PINNED:
            self.wait_for_host(container, deadlines)
        if not self._has_room(request) or self._must_be_counted(request):
            self._counters.add("pinfold_starts_before_neighbors_total")
            facts = {"pod": container.pod, "container": container.name, "why": "the reconcile loop is busy"}
            log_event(_log, logging.WARNING, "a container starts before its neighbors have moved", **facts)
        return outcome

    def _is_decided(self, request: StartRequest) -> bool:
        state = self._loop.get_snapshot().state
        return not request.needs_decision or has_allocation_decision(state, request.container.pod)

    def _must_be_counted(self, request: StartRequest) -> bool:
        """Return whether the loop has yet to save this start, and to widen the pods whose memory the container could take."""
        key = request.container
        target = self._loop.get_snapshot().enforcement_target
        return request.needs_decision and target.counts_once_started(key.pod, key.container)

    def _has_room(self, request: StartRequest) -> bool:
        key = request.container
        target = self._loop.get_snapshot().enforcement_target
        return not request.needs_decision or self._loop.progress.applied.has_made_room(target, key.pod, key.container)

    def _wait_for_neighbors(self, request: StartRequest) -> None:
        progress = self._loop.progress
        applied = progress.applied
        if applied is not self._overdue and not progress.wait_for(partial(self._has_room, request), request.due):
            self._overdue = applied

    def _write_cgroup(
        self, request: StartRequest, deadlines: Deadlines, added: AddedCPUs, *, is_last_resort: bool
    ) -> StartOutcome | None:
        """Write the container's cgroup. Without a decision, it gets the shared pool.

        Return None in that case, to leave the cgroup to the loop, or if the write is still blocked.
        """
        key = request.container
        writer = self._loop.writer
        is_decided = self._is_decided(request)
        snapshot = self._loop.get_snapshot()
        if snapshot.mode is Mode.RELEASED or is_pinned_by_spec(snapshot, request):
            return start_outcome(snapshot, key)
        if writer is None:
            return None
        check = StartRequest(key, request.pod, 0.0, needs_decision=not is_decided)
        try:
            plan = writer.plan(snapshot.enforcement_target, self._loop.progress.applied, added, key)
            if plan.is_last_resort and not is_last_resort:
                return None
            if plan.writes:
                call = self._calls.start_call("start", partial(writer.write, plan))
                try:
                    call.result.result(deadlines.write - time.monotonic())
                finally:  # the loop may have saved a newer state by the time that the write ends
                    call.result.add_done_callback(lambda _: self._loop.submit(check))
            elif request.needs_decision and is_decided:  # the pod's quota is removed only once a container exists
                self._loop.submit(check)
        except TimeoutError:
            return None
        except CgroupError as error:
            if not is_last_resort or not is_decided:
                return None
            facts = {"pod": request.pod, "container": key.container, "why": error}
            log_event(_log, logging.WARNING, "a container starts unpinned", **facts)
            return StartOutcome.FAILED
        return start_outcome(snapshot, key) if is_decided else None

    def _ask_loop(
        self, request: StartRequest, deadlines: Deadlines, is_needless: Callable[[], bool] = lambda: False
    ) -> StartOutcome | None:
        """Submit a request, and return the response; None if there is none in time, or once it `is_needless`."""
        oldest = self._oldest
        if oldest is None or oldest.pod_unknown or oldest.response.done():
            self._oldest = request
        elif deadlines.began - oldest.due > deadlines.loop - deadlines.began:  # overdue by another full wait
            return None
        response = request.response
        response.add_done_callback(lambda _: self._loop.progress.notify())
        self._loop.submit(request)
        self._loop.progress.wait_for(lambda: response.done() or is_needless(), request.due)
        return response.result() if response.done() and not response.cancelled() else None

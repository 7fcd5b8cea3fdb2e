"""Containers that wait to start until the loop has pinned them. `agent.daemon.gate` submits them."""

from __future__ import annotations

import logging
import time
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from enum import StrEnum

from agent.daemon.enforcement import Enforcement
from agent.daemon.state import Snapshot, StateManager
from agent.log import say
from agent.node.cgroups.errors import CgroupError
from agent.node.state.mode import Mode
from agent.policy.cgroups.intents import CgroupOptions, intent
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.cgroups.settings import Settings
from agent.policy.reconcile.devices import is_awaiting

_log = logging.getLogger("pinfold")


class StartOutcome(StrEnum):
    """How a container started."""

    PINNED = "pinned"
    """On its own CPUs or NUMA nodes from the first instruction on."""
    SHARED = "shared"
    """In the shared pool, where it belongs."""
    UNKNOWN = "unknown"
    """Before any pod source listed its pod."""
    LATE = "late"
    """Before the loop handled it."""
    FAILED = "failed"
    """Its cgroup could not be written."""


@dataclass(slots=True, eq=False)
class StartRequest:
    """A container that waits for the loop."""

    container: ContainerCgroup
    """With the runtime's id as its instance."""
    pod: str
    """namespace/name, for the log."""
    due: float
    """The monotonic time at which the container starts even without a response."""
    pin: bool = True
    """Its cgroup exists, and is to be written."""
    response: Future[StartOutcome] = field(default_factory=Future)
    pod_unknown: bool = False
    """The loop has not found its pod yet."""


class PendingStarts:
    """The containers that wait until their pod is decided. Only the loop calls it."""

    def __init__(self, state_manager: StateManager, enforcement: Enforcement) -> None:
        self._state_manager = state_manager
        self._enforcement = enforcement
        self._waiting: list[StartRequest] = []

    def add(self, request: StartRequest) -> None:
        """Queue a request for `respond`."""
        self._waiting.append(request)

    def respond(self) -> bool:
        """Pin and release the containers whose pods are decided; return whether none is left."""
        if self._waiting:
            now = time.monotonic()
            self._waiting = [each for each in self._waiting if not self._try_respond(each) and now < each.due]
        return not self._waiting

    def _try_respond(self, request: StartRequest) -> bool:
        record = self._state_manager.state.pods.get(request.container.pod)
        if record is None or is_awaiting(record.unplaced):
            request.pod_unknown = True
            return False
        outcome = self._pinned(request)
        if request.response.set_running_or_notify_cancel():
            request.response.set_result(outcome)
        return True

    def _pinned(self, request: StartRequest) -> StartOutcome:
        container, snapshot = request.container, self._state_manager.snapshot
        if request.pin:
            key = replace(container, instance="")
            try:
                self._enforcement.pin(snapshot.target, container.instance, key)
            except Exception as error:  # noqa: BLE001 - the container must start and the loop continue after any error
                if not isinstance(error, CgroupError):
                    _log.error("pinning a container failed", exc_info=error)
                elif time.monotonic() < request.due:  # otherwise it has started, and the next iteration pins it
                    facts = {"pod": request.pod, "container": container.container, "why": error}
                    say(_log, logging.WARNING, "a container starts unpinned", **facts)
                return StartOutcome.FAILED
        return StartOutcome.PINNED if own_settings(snapshot, container) is not None else StartOutcome.SHARED


def own_settings(snapshot: Snapshot, container: ContainerCgroup) -> Settings | None:
    """Return a container's CPUs, memory nodes and quota; None if it has nothing exclusive or the node is released."""
    state = snapshot.state
    record = state.pods.get(container.pod)
    if record is None or snapshot.mode is Mode.RELEASED:
        return None
    machine = snapshot.rules.managers.machine
    options = CgroupOptions(online=machine.topology.all, nodes=machine.numa_mask)
    found = intent(container, state.grants, {container.pod: record.pod}, options)
    wanted = found.settings
    return Settings(wanted.cpus, wanted.mems, wanted.quota_us) if found.own or wanted.mems else None

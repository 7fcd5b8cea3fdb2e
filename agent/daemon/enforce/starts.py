"""The reconcile loop's part of a container start: it decides on the pod, and applies what the gate has left to it.

The NRI plugin in `agent.daemon.enforce.gate` submits the start requests.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from enum import StrEnum

from agent.daemon.decide.state import Snapshot, StateManager
from agent.daemon.enforce.enforcement import Enforcement
from agent.log import log_event
from agent.model.state import State
from agent.node.cgroups.errors import CgroupError, CgroupGoneError
from agent.node.state.mode import Mode
from agent.policy.cgroups.intents import intent
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.cgroups.settings import Settings
from agent.policy.cgroups.spec_quotas import without_own_quota
from agent.policy.grants import holds
from agent.policy.reconcile.devices import is_awaiting

_log = logging.getLogger("pinfold")


class StartOutcome(StrEnum):
    """The outcome of a container start, such as pinned, shared or late."""

    PINNED = "pinned"
    """The container was pinned to its exclusive CPUs or NUMA nodes before it started."""
    SHARED = "shared"
    """The container started in the shared pool, as intended."""
    UNPLACED = "unplaced"
    """The container started in the shared pool, because its pod could not be allocated exclusive resources."""
    UNKNOWN = "unknown"
    """The container started before any pod source reported its pod, or its resize."""
    LATE = "late"
    """The container started before the reconcile loop decided on its pod, or while a write to its cgroup was blocked."""
    FAILED = "failed"
    """The container started although its cgroup could not be written."""
    HELD = "held"
    """The container did not start: CreateContainer is rejected until its pod can be allocated exclusive resources."""


@dataclass(slots=True, eq=False)
class StartRequest:
    """A request to pin a container that is waiting to start."""

    container: ContainerCgroup
    """The container to pin. Its `instance` field is the runtime's container ID."""
    pod: str
    """The pod's "namespace/name", used in log messages."""
    due: float
    """The deadline (monotonic clock) after which the container starts without a response from the reconcile loop."""
    pin: bool = True
    """Whether the container's cgroup exists and must be written."""
    needs_decision: bool = True
    """Whether to wait for the pod's allocation decision; False if the pod's QoS class rules out exclusive resources."""
    spec: Settings | None = None
    """The settings that a sandboxed container got in its spec; None for other containers."""
    response: Future[StartOutcome] = field(default_factory=Future)
    pod_unknown: bool = False
    """Whether the reconcile loop has seen this request but has no allocation decision for the pod yet."""


class PendingStarts:
    """The containers that are waiting to start until their pod has an allocation decision. Used only by the reconcile loop.

    before_start: called for a container of a Guaranteed pod, between its pinning and its start.
    """

    def __init__(
        self,
        state_manager: StateManager,
        enforcement: Enforcement,
        before_start: Callable[[ContainerCgroup], None],
    ) -> None:
        self._before_start = before_start
        self._state_manager = state_manager
        self._enforcement = enforcement
        self._waiting: list[StartRequest] = []

    def add(self, request: StartRequest) -> None:
        """Queue a container start until its pod has an allocation decision."""
        self._waiting.append(request)

    def respond_to_start_requests(self) -> bool:
        """Pin each waiting container whose pod has an allocation decision, and let it start.

        Return True if no container is still waiting.
        """
        if self._waiting:
            now = time.monotonic()
            self._waiting = [
                each for each in self._waiting if not self._pin_and_respond_if_decided(each) and now < each.due
            ]
        return not self._waiting

    def _pin_and_respond_if_decided(self, request: StartRequest) -> bool:
        if request.needs_decision and not has_allocation_decision(self._state_manager.state, request.container.pod):
            if not request.pod_unknown:
                request.pod_unknown = True
                # Pin now, so that the container avoids other pods' exclusive CPUs even if the wait times out. Skip this
                # while the state is unsaved, because adopted pods may be missing from it.
                if not self._state_manager.needs_save:
                    self._pin_container(request)
            return False
        outcome = self._pin_container(request)
        if request.pin and request.needs_decision:
            self._before_start(request.container)
        if request.response.set_running_or_notify_cancel():
            request.response.set_result(outcome)
        return True

    def _pin_container(self, request: StartRequest) -> StartOutcome:
        container, snapshot = request.container, self._state_manager.snapshot
        if request.pin:
            key, target = replace(container, instance=""), snapshot.enforcement_target
            try:
                self._enforcement.pin_container(target, container.instance, key)
            except Exception as error:  # noqa: BLE001 - the container must start and the loop continue after any error
                if isinstance(error, CgroupGoneError) and is_pinned_by_spec(snapshot, request):
                    return start_outcome(snapshot, container)
                if not isinstance(error, CgroupError):
                    _log.error("pinning a container failed", exc_info=error)
                elif time.monotonic() < request.due:  # after the deadline, the next iteration pins the container
                    facts = {"pod": request.pod, "container": container.container, "why": error}
                    log_event(_log, logging.WARNING, "a container starts unpinned", **facts)
                return StartOutcome.FAILED
        return start_outcome(snapshot, container)


def is_pinned_by_spec(snapshot: Snapshot, request: StartRequest) -> bool:
    """Return whether a sandboxed container, which has no cgroup, has its exclusive CPUs in its spec or needs none."""
    if request.spec is None:
        return False
    wanted = exclusive_cgroup_settings(snapshot, request.container)
    return wanted is None or (wanted.cpus, wanted.mems) == (request.spec.cpus, request.spec.mems)


def has_allocation_decision(state: State, uid: str) -> bool:
    """Return whether the allocation decision for a pod has been made."""
    record = state.pods.get(uid)
    return record is not None and not is_awaiting(record.unplaced)


def start_outcome(snapshot: Snapshot, container: ContainerCgroup) -> StartOutcome:
    """Return whether a container starts pinned, shared or unplaced, according to the snapshot."""
    if exclusive_cgroup_settings(snapshot, container) is not None:
        return StartOutcome.PINNED
    record = snapshot.state.pods.get(container.pod)
    return StartOutcome.UNPLACED if record is not None and record.unplaced is not None else StartOutcome.SHARED


def exclusive_cgroup_settings(
    snapshot: Snapshot, container: ContainerCgroup, *, include_shared: bool = False
) -> Settings | None:
    """Return the CPUs, memory nodes and quota for the spec of a container with exclusive resources.

    Return None for other containers, and after `pinfold release`.

    include_shared: also return settings for the shared containers of a pod with exclusive resources. Otherwise they
        would inherit the exclusive CPUs from the pod's cgroup.
    """
    state = snapshot.state
    record = state.pods.get(container.pod)
    if record is None or snapshot.mode is Mode.RELEASED or not holds(state.grants, container.pod):
        return None
    found = intent(container, state.grants, {container.pod: record.pod}, snapshot.enforcement_target.cgroup_options())
    wanted = found.settings
    return without_own_quota(wanted) if found.own or wanted.mems or include_shared else None

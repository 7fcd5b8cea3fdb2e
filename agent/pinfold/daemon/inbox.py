"""The reconcile loop's inbox, which receives notifications and requests from other threads and signal handlers."""

import enum
import queue
import threading
import time
from collections.abc import Mapping
from concurrent.futures import CancelledError, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any

from pinfold.daemon.control.server import PATIENT_CALLER, Caller
from pinfold.daemon.gate.starts import StartRequest
from pinfold.errors import AgentError

_POLL_SECONDS = 0.25
_STALLED_SECONDS = 2.0


class RequestCancelledError(AgentError):
    """A control request was cancelled, and has no effect."""

    hint = "nothing was changed; run `pinfold status` to see whether the agent is stalled, then repeat the command"


class ChangedInput(enum.Enum):
    """A flag that marks one input of the reconcile loop as changed. Repeated notifications are coalesced."""

    PODS = enum.auto()
    """Pods, containers or devices have changed, or a timed-out disk operation has finished."""
    SHARED_PODS = enum.auto()
    """Only pods without exclusive resources or devices have changed. The loop handles such changes in batches."""
    CONFIGURATION = enum.auto()
    """The agent received SIGHUP, so the configuration must be reloaded."""
    MACHINE = enum.auto()
    """CPUs, memory or NUMA nodes were added or removed, or the kubelet's settings have changed."""
    CGROUPS = enum.auto()
    """A timed-out cgroup write has finished, and may have written an outdated value."""


@dataclass(frozen=True, slots=True)
class ControlRequest:
    """A request received on the control socket."""

    method: str
    params: Mapping[str, Any]
    response: Future[Mapping[str, Any]] = field(default_factory=Future)
    caller: Caller = PATIENT_CALLER

    def begin(self) -> bool:
        """Return whether to handle the request. If so, it can no longer be cancelled."""
        if self.caller.has_given_up:
            self.response.cancel()
        return self.response.set_running_or_notify_cancel()


class Inbox:
    """Change flags and a request queue. Any thread may add to them; only the reconcile loop consumes them."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[ControlRequest | StartRequest | None] = queue.SimpleQueue()
        self._changed: set[ChangedInput] = set()
        self._wakeup = threading.Lock()  # held while a wakeup is queued, because duplicates would delay requests
        self._busy_since = inf
        self.stopping = False

    def notify(self, changed: ChangedInput = ChangedInput.PODS) -> None:
        """Mark an input as changed and wake the reconcile loop. Never blocks, so it is safe to call from a signal handler."""
        is_batched = changed is ChangedInput.SHARED_PODS and changed in self._changed
        self._changed.add(changed)
        if not is_batched:
            self._wake()

    def stop(self) -> None:
        """Stop the loop after its current iteration."""
        self.stopping = True
        self._wake()

    def submit(self, request: ControlRequest | StartRequest) -> None:
        """Queue a request for the reconcile loop, which later completes the request's future."""
        self._queue.put(request)

    def submit_and_wait(
        self, method: str, params: Mapping[str, Any], caller: Caller = PATIENT_CALLER, *, wait_until: float = inf
    ) -> Mapping[str, Any]:
        """Submit a control request and wait for the response. Re-raises the handler's exception.

        Raises RequestCancelledError if the caller gives up before the loop begins the request.

        wait_until: the monotonic time after which to raise that error even if the loop has begun.
        """
        request = ControlRequest(method, params, caller=caller)
        self.submit(request)
        with suppress(CancelledError):
            while not wait([request.response], _POLL_SECONDS).done:
                if (caller.has_given_up and request.response.cancel()) or time.monotonic() > wait_until:
                    break
            else:
                return request.response.result()
        raise RequestCancelledError(f"the request {method[:40]!r} was cancelled, because the reconcile loop is busy")

    def next_request(self, timeout_seconds: float) -> ControlRequest | StartRequest | None:
        """Wait for the next queued request and return it. Return None on timeout, or if the loop is woken without a request."""
        self._busy_since = inf
        try:
            request = self._queue.get(timeout=timeout_seconds)
        except queue.Empty:
            return None
        finally:
            self._busy_since = time.monotonic()
        if request is None:
            self._wakeup.release()
        return request

    def is_empty(self) -> bool:
        """Return whether neither a request nor a wakeup waits for the reconcile loop."""
        return self._queue.empty()

    def is_loop_stalled(self) -> bool:
        """Return whether the reconcile loop has not looked at the inbox for much longer than an iteration takes."""
        return time.monotonic() - self._busy_since > _STALLED_SECONDS

    @property
    def has_changes(self) -> bool:
        """Whether any input other than SHARED_PODS is marked as changed."""
        return not self._changed.issubset((ChangedInput.SHARED_PODS,))

    @property
    def has_batched_changes(self) -> bool:
        """Whether SHARED_PODS is marked as changed."""
        return ChangedInput.SHARED_PODS in self._changed

    def take_changes(self) -> set[ChangedInput]:
        """Return and clear the change flags. Call this before reading the inputs, so that no change is missed."""
        taken = self._changed.copy()
        self._changed.difference_update(taken)
        return taken

    def reject_pending(self, error: AgentError) -> None:
        """Fail every queued control request with `error`, and cancel every queued container start request."""
        while not self._queue.empty():
            request = self._queue.get()
            if isinstance(request, ControlRequest):
                if request.begin():
                    request.response.set_exception(error)
            elif request is not None:
                request.handled.cancel()

    def _wake(self) -> None:
        if self._wakeup.acquire(blocking=False):
            self._queue.put(None)

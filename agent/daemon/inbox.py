"""The reconcile loop's inbox, which receives notifications and requests from other threads and signal handlers."""

from __future__ import annotations

import enum
import queue
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from agent.daemon.starts import StartRequest
from agent.errors import AgentError


class ChangedInput(enum.Enum):
    """A flag that marks one input of the reconcile loop as changed. Repeated notifications are coalesced."""

    PODS = enum.auto()
    """A pod source, the runtime or the kubelet's devices changed, or a disk access that had timed out completed."""
    CONFIGURATION = enum.auto()
    """SIGHUP."""
    MACHINE = enum.auto()
    """CPUs, memory or NUMA nodes were added or removed, or the kubelet's settings have changed."""
    CGROUPS = enum.auto()
    """A cgroup write that had timed out completed, possibly with an outdated value."""


@dataclass(frozen=True, slots=True)
class ControlRequest:
    """A request received on the control socket."""

    method: str
    params: Mapping[str, Any]
    response: Future[Mapping[str, Any]] = field(default_factory=Future)


class Inbox:
    """Change flags and a request queue. Any thread may add to them; only the reconcile loop consumes them."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[ControlRequest | StartRequest | None] = queue.SimpleQueue()
        self._changed: set[ChangedInput] = set()
        self._wakeup = threading.Lock()  # held while a wakeup is queued, because duplicates would delay requests
        self.stopping = False

    def notify(self, changed: ChangedInput = ChangedInput.PODS) -> None:
        """Set a flag and wake the loop. Never blocks, so a signal handler may call it."""
        self._changed.add(changed)
        self._wake()

    def stop(self) -> None:
        """Stop the loop after its current iteration."""
        self.stopping = True
        self._wake()

    def submit(self, request: ControlRequest | StartRequest) -> None:
        """Queue a request; the caller waits for its `response`."""
        self._queue.put(request)

    def submit_and_wait(self, method: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Submit a control request and wait for the response. Re-raises the handler's exception."""
        request = ControlRequest(method, params)
        self.submit(request)
        return request.response.result()

    def next_request(self, timeout_seconds: float) -> ControlRequest | StartRequest | None:
        """Return the oldest request, or None after a wakeup or the timeout."""
        try:
            request = self._queue.get(timeout=timeout_seconds)
        except queue.Empty:
            return None
        if request is None:
            self._wakeup.release()
        return request

    @property
    def has_changes(self) -> bool:
        """Whether any change flag is set."""
        return bool(self._changed)

    def take_changes(self) -> set[ChangedInput]:
        """Return and clear the change flags. Call this before reading the inputs, so that no change is missed."""
        taken = self._changed.copy()
        self._changed.difference_update(taken)
        return taken

    def reject_queued(self, error: AgentError) -> None:
        """Fail every queued request."""
        while not self._queue.empty():
            request = self._queue.get()
            if isinstance(request, ControlRequest):
                request.response.set_exception(error)
            elif request is not None:
                request.response.cancel()

    def _wake(self) -> None:
        if self._wakeup.acquire(blocking=False):
            self._queue.put(None)

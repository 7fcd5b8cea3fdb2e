"""Runs calls that may hang, such as a write to an unresponsive disk, in other threads and with a timeout.

Each call has a name, and only one call with a given name runs at a time, unless the caller allows an overlap.

A timeout does not cancel the call, so the call may still take effect. After a write times out, the caller has two options:
collect the result later from the `BackgroundCall`, or check the value and retry in `on_late_completion`.
"""

import errno
import threading
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

_WAIT_SECONDS = 2.0
# shorter timeout while another call is blocked: calls that block together must not each take the full timeout
_SHORT_WAIT_SECONDS = 0.2
# the polling intervals of `wait_for_effect`: by default, and while another call is blocked
_FIRST_POLL_SECONDS, _POLL_SECONDS = 0.05, 0.002
_MOST = 16


class BackgroundCall[T]:
    """A call that runs in a background thread."""

    def __init__(self, name: str, function: Callable[[], T]) -> None:
        self.name = name
        self.function = function
        self.began = time.monotonic()
        self.result: Future[T] = Future()
        self.late = False

    @property
    def elapsed_seconds(self) -> float:
        """The seconds elapsed since the call started."""
        return time.monotonic() - self.began


class BoundedCalls:
    """Runs a limited number of calls in background threads, each with a timeout. Thread-safe.

    timeout_seconds: how long a caller waits for each call.
    on_late_completion: called from another thread when a call that timed out completes.
    """

    def __init__(
        self, timeout_seconds: float = _WAIT_SECONDS, on_late_completion: Callable[[], None] = lambda: None
    ) -> None:
        self.on_late_completion: Final = on_late_completion
        self._wait = timeout_seconds
        self._lock = threading.Lock()
        self._idle: SimpleQueue[Callable[[], bool]] | None = None  # the work queue of the idle thread
        self._calls: list[BackgroundCall[Any]] = []  # in progress

    @property
    def timed_out_count(self) -> int:
        """The number of calls that have timed out and are still blocked."""
        with self._lock:
            return sum(call.late for call in self._calls)

    def running_call_names(self) -> list[str]:
        """Return the names of the calls in progress."""
        with self._lock:
            return [call.name for call in self._calls]

    def late_call_names(self) -> list[str]:
        """Return the names of the calls in progress whose callers have stopped waiting."""
        with self._lock:
            return [call.name for call in self._calls if call.late]

    def run[T](self, name: str, function: Callable[[], T]) -> T:
        """Call `function` in a background thread and return its result.

        Raises TimeoutError (an OSError) if this call, or an earlier one with the same name, is blocked.
        """
        return self.wait(self.start_call(name, function))

    def start_call[T](self, name: str, function: Callable[[], T], *, may_overlap: bool = False) -> BackgroundCall[T]:
        """Start a call; collect its result with `wait`.

        Raises TimeoutError if a call with this name is still in progress, or if the limit of concurrent calls is reached.

        may_overlap: run beside a call with this name for which another thread is still waiting.
        """
        call = BackgroundCall(name, function)
        with self._lock:
            if any(other.name == name and (other.late or not may_overlap) for other in self._calls):
                raise _timeout_error()
            if len(self._calls) >= _MOST:
                raise TimeoutError(errno.ETIMEDOUT, f"not attempted: {_MOST} other calls are blocked")
            self._calls.append(call)
            work, self._idle = self._idle, None
        if work is None:
            work = SimpleQueue()
            try:
                threading.Thread(target=_run_queued_calls, args=(work,), name="calls", daemon=True).start()
            except RuntimeError:  # out of memory or processes: run the call in this thread instead
                self._execute(call, None)
                return call
        work.put(partial(self._execute, call, work))
        return call

    def wait[T](self, call: BackgroundCall[T]) -> T:
        """Return the result of a call, or raise TimeoutError. May be called again after a timeout."""
        try:
            # raises only if there is no result yet
            call.result.exception(min(_SHORT_WAIT_SECONDS, self._wait) if self.timed_out_count else self._wait)
        except TimeoutError as error:
            with self._lock:
                call.late = call in self._calls
            if call.late:
                raise _timeout_error() from error
        return call.result.result()

    def wait_for_effect(self, call: BackgroundCall[None], has_effect: Callable[[], bool]) -> None:
        """Wait until the call completes or `has_effect` returns true, whichever happens first.

        Raises TimeoutError if neither happens before the timeout.
        """
        end, step = time.monotonic() + self._wait, _POLL_SECONDS if self.timed_out_count else _FIRST_POLL_SECONDS
        while not futures.wait([call.result], min(step, self._wait)).done:
            effective = has_effect()
            if effective or time.monotonic() >= end:
                with self._lock:
                    call.late = call in self._calls
                if not call.late:
                    break
                if effective:
                    return
                raise _timeout_error()
        call.result.result()

    def __del__(self) -> None:
        if self._idle is not None:
            self._idle.put(lambda: False)

    def _execute(self, call: BackgroundCall[Any], work_queue: SimpleQueue[Callable[[], bool]] | None) -> bool:
        """Run the call and return whether this thread should wait for more work.

        The thread is marked idle before the result is set, so that the caller's next call can reuse it.
        """
        try:
            outcome, error = call.function(), None
        except Exception as raised:  # noqa: BLE001 - re-raised in the caller
            outcome, error = None, raised
        with self._lock:
            self._calls.remove(call)
            stays = self._idle is None and work_queue is not None
            if stays:
                self._idle = work_queue
        if error is None:
            call.result.set_result(outcome)
        else:
            call.result.set_exception(error)
        if call.late:
            self.on_late_completion()
        return stays


def _run_queued_calls(work_queue: SimpleQueue[Callable[[], bool]]) -> None:
    """Run calls from the work queue until one returns False.

    An idle thread has no reference to its `BoundedCalls`, so that object can be garbage-collected.
    """
    while work_queue.get()():
        pass


def _timeout_error() -> TimeoutError:
    """Return a TimeoutError with a fixed message, so that repeated timeouts can be deduplicated in the log."""
    return TimeoutError(errno.ETIMEDOUT, "timed out")

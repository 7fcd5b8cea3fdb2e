"""Runs calls that may hang, such as a write to an unresponsive disk, in other threads and with a timeout.

A timeout does not cancel the call: it may still take effect, and no second call of its name starts until it completes. A caller
that writes must either keep the `Call` and collect its result, or read back and retry when `ended` is called.
"""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, Generic, TypeVar

_T = TypeVar("_T")
_WAIT_SECONDS = 2.0
_WAIT_BESIDE_SECONDS = 0.2  # for another call while one hangs: what hangs together must not be waited for one by one
_FIRST_POLL_SECONDS, _POLL_SECONDS = 0.05, 0.002  # for an effect: alone, and while another call hangs
_MOST = 16


class Call(Generic[_T]):
    """One call in progress."""

    def __init__(self, name: str, make: Callable[[], _T]) -> None:
        self.name = name
        self.make = make
        self.began = time.monotonic()
        self.result: Future[_T] = Future()
        self.late = False

    @property
    def seconds(self) -> float:
        """Since it began."""
        return time.monotonic() - self.began


class BoundedCalls:
    """A bounded number of calls; thread-safe.

    ended: called from another thread when a call that timed out completes.
    """

    def __init__(self, wait_seconds: float = _WAIT_SECONDS, ended: Callable[[], None] = lambda: None) -> None:
        self.ended: Final = ended
        self._wait = wait_seconds
        self._lock = threading.Lock()
        self._idle: SimpleQueue[Callable[[], bool]] | None = None  # to the thread that waits for work
        self._calls: dict[str, Call[Any]] = {}  # under way

    @property
    def late(self) -> int:
        """How many calls hang."""
        with self._lock:
            return sum(call.late for call in self._calls.values())

    def names(self) -> list[str]:
        """Return the names of the calls in progress."""
        with self._lock:
            return list(self._calls)

    def run(self, name: str, make: Callable[[], _T]) -> _T:
        """Return the result of `make`. Raises TimeoutError, an OSError, if it or an earlier call of this name hangs."""
        return self.wait(self.begin(name, make))

    def begin(self, name: str, make: Callable[[], _T]) -> Call[_T]:
        """Begin a call, to be followed by `wait`. Raises TimeoutError while one of this name is under way, or too many."""
        call = Call(name, make)
        with self._lock:
            if name in self._calls:
                raise _timeout()
            if len(self._calls) >= _MOST:
                raise TimeoutError(errno.ETIMEDOUT, f"not tried while {_MOST} others are blocked")
            self._calls[name] = call
            work, self._idle = self._idle, None
        if work is None:
            work = SimpleQueue()
            try:
                threading.Thread(target=_work, args=(work,), name="calls", daemon=True).start()
            except RuntimeError:  # no memory, or too many processes: better made here than not at all
                self._make(call, None)
                return call
        work.put(partial(self._make, call, work))
        return call

    def wait(self, call: Call[_T]) -> _T:
        """As `run`; may be called again for a call that was late."""
        try:
            # raises only if there is no result yet
            call.result.exception(min(_WAIT_BESIDE_SECONDS, self._wait) if self.late else self._wait)
        except TimeoutError as error:
            with self._lock:
                call.late = self._calls.get(call.name) is call
            if call.late:
                raise _timeout() from error
        return call.result.result()

    def wait_for_effect(self, call: Call[None], has_effect: Callable[[], bool]) -> None:
        """As `wait`, but return as soon as `has_effect`. The call then continues like one that timed out."""
        end, step = time.monotonic() + self._wait, _POLL_SECONDS if self.late else _FIRST_POLL_SECONDS
        while not futures.wait([call.result], min(step, self._wait)).done:
            effective = has_effect()
            if effective or time.monotonic() >= end:
                with self._lock:
                    call.late = self._calls.get(call.name) is call
                if not call.late:
                    break
                if effective:
                    return
                raise _timeout()
        call.result.result()

    def __del__(self) -> None:
        if self._idle is not None:
            self._idle.put(lambda: False)

    def _make(self, call: Call[Any], work: SimpleQueue[Callable[[], bool]] | None) -> bool:
        """Whether this thread waits for more work. It does so before the caller knows: the next call comes at once."""
        try:
            outcome, error = call.make(), None
        except Exception as raised:  # noqa: BLE001 - the caller gets it
            outcome, error = None, raised
        with self._lock:
            del self._calls[call.name]
            stays = self._idle is None and work is not None
            if stays:
                self._idle = work
        if error is None:
            call.result.set_result(outcome)
        else:
            call.result.set_exception(error)
        if call.late:
            self.ended()
        return stays


def _work(work: SimpleQueue[Callable[[], bool]]) -> None:
    """While it waits, the thread holds nothing of its owner, so both can end."""
    while work.get()():
        pass


def _timeout() -> TimeoutError:
    """Return an error with a constant message, so that it is logged only once."""
    return TimeoutError(errno.ETIMEDOUT, "timed out")

"""Stops the work on a query whose client has gone, and pauses it while a container starts.

A server runs each query in `working_for`. The query's searches are pure, so they get `pause_or_stop` as
`Managers.before_trial`. Outside `working_for`, as in the reconcile loop, that function does nothing.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from pinfold.errors import AgentError

_POLL_SECONDS = 0.1
_PAUSE_SECONDS = 0.02  # at each check; a limit, so that `status` still answers while one start after another hangs
_is_client_gone: ContextVar[Callable[[], bool] | None] = ContextVar("is_client_gone", default=None)
_nothing_is_urgent = threading.Event()  # one for the process, like the interpreter for which the threads compete
_nothing_is_urgent.set()


class ClientGoneError(AgentError):
    """A query was stopped because its client had disconnected."""

    hint = "keep the connection open until the response arrives"


class _Abandoned(BaseException):
    """Not an Exception, because a search turns those into a hint, which later readers would get too."""


def pause_or_stop() -> None:
    """Let urgent work go first, and leave the enclosing `working_for` if its client has gone."""
    if (is_client_gone := _is_client_gone.get()) is not None:
        _nothing_is_urgent.wait(_PAUSE_SECONDS)
        if is_client_gone():
            raise _Abandoned


@contextmanager
def pausing_queries() -> Iterator[None]:
    """Leave the interpreter to this thread and to those that it waits for. Only one thread may use this."""
    _nothing_is_urgent.clear()
    try:
        yield
    finally:
        _nothing_is_urgent.set()


@contextmanager
def working_for(is_client_gone: Callable[[], bool]) -> Iterator[None]:
    """Run a query in this thread. Raises ClientGoneError if it is stopped."""
    token = _is_client_gone.set(is_client_gone)
    try:
        pause_or_stop()
        yield
    except _Abandoned:
        raise ClientGoneError("the client has disconnected") from None
    finally:
        _is_client_gone.reset(token)


@contextmanager
def taking_turns(lock: threading.Lock) -> Iterator[None]:
    """Hold a lock. A query whose client goes stops waiting for it."""
    while not lock.acquire(timeout=_POLL_SECONDS):
        pause_or_stop()
    try:
        pause_or_stop()
        yield
    finally:
        lock.release()

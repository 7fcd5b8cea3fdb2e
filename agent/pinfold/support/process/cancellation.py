"""Stops the work on a query whose client has gone.

A server runs each query in `working_for`. The query's searches are pure, so they get `stop_if_abandoned` as
`Managers.before_trial`. Outside `working_for`, as in the reconcile loop, that function does nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from pinfold.errors import AgentError

_POLL_SECONDS = 0.1
_is_client_gone: ContextVar[Callable[[], bool]] = ContextVar("is_client_gone", default=lambda: False)


class ClientGoneError(AgentError):
    """A query was stopped because its client had disconnected."""

    hint = "keep the connection open until the response arrives"


class _Abandoned(BaseException):
    """Not an Exception, because a search turns those into a hint, which later readers would get too."""


def stop_if_abandoned() -> None:
    """Leave the enclosing `working_for` if its client has gone."""
    if _is_client_gone.get()():
        raise _Abandoned


@contextmanager
def working_for(is_client_gone: Callable[[], bool]) -> Iterator[None]:
    """Run a query in this thread. Raises ClientGoneError if it is stopped."""
    token = _is_client_gone.set(is_client_gone)
    try:
        stop_if_abandoned()
        yield
    except _Abandoned:
        raise ClientGoneError("the client has disconnected") from None
    finally:
        _is_client_gone.reset(token)


@contextmanager
def taking_turns(lock: threading.Lock) -> Iterator[None]:
    """Hold a lock. A query whose client goes stops waiting for it."""
    while not lock.acquire(timeout=_POLL_SECONDS):
        stop_if_abandoned()
    try:
        stop_if_abandoned()
        yield
    finally:
        lock.release()

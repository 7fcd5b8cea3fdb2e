"""Follows a gRPC stream across restarts and hangs of the agent.

A hung agent keeps its socket open, so only the absence of its heartbeats reveals it. HTTP/2 pings would not: gRPC's own
threads answer them while the interpreter is blocked.

A hang takes at least 3 seconds to detect.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import cast

import grpc

_log = logging.getLogger("pinfold.client")
_MAX_BEAT_SECONDS = 5
_MISSED_BEATS = 3  # the stream is reopened after this many heartbeat intervals without an event
_RETRY_SECONDS = (0.1, 0.5, 1.0, 2.0, 5.0)
_QUIET_RETRIES = 2  # retries before a warning is logged; a closed stream usually resumes at once
_RETRYABLE_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
)


class SilentStreamError(grpc.RpcError):
    """The agent has stopped sending heartbeats."""

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.DEADLINE_EXCEEDED

    def details(self) -> str:
        return str(self)


def follow_stream[Event](open_stream: Callable[[int], Iterable[Event]], patience_seconds: float) -> Iterator[Event]:
    """Yield the events of a stream, and reopen it whenever it breaks or falls silent.

    open_stream: starts the call, given the heartbeat interval in seconds.
    patience_seconds: how long the agent may be unreachable before grpc.RpcError is raised.
    """
    beat_seconds = int(max(1, min(patience_seconds / _MISSED_BEATS, _MAX_BEAT_SECONDS)))
    failures, quiet_retries, has_warned, last_contact = 0, 0, False, time.monotonic()
    while True:
        try:
            for event in _read_with_timeout(open_stream(beat_seconds), beat_seconds * _MISSED_BEATS):
                yield event
                # after the yield, because time spent by the caller does not count toward the timeout
                failures, quiet_retries, has_warned, last_contact = 0, _QUIET_RETRIES, False, time.monotonic()
        except grpc.RpcError as error:
            if error.code() not in _RETRYABLE_CODES or time.monotonic() - last_contact > patience_seconds:
                raise
            if not has_warned and (failures >= quiet_retries or isinstance(error, SilentStreamError)):
                has_warned = True
                _log.warning("pinfold does not answer, still retrying: %s", error.details())
        time.sleep(_RETRY_SECONDS[min(failures, len(_RETRY_SECONDS) - 1)])
        failures += 1


def _read_with_timeout[Event](stream: Iterable[Event], timeout_seconds: float) -> Iterator[Event]:
    """Yield the events of one call, and cancel it at the end. Raises SilentStreamError if an event takes too long."""
    call, events = cast("grpc.Future[Event]", stream), iter(stream)
    try:
        while True:
            timer = threading.Timer(timeout_seconds, call.cancel)
            timer.daemon = True
            deadline = time.monotonic() + timeout_seconds
            timer.start()
            try:
                event = next(events, None)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.CANCELLED and time.monotonic() >= deadline:
                    raise SilentStreamError(f"the agent has sent nothing for {timeout_seconds:g} s") from None
                raise
            finally:
                timer.cancel()
            if event is None:
                return
            yield event
    finally:
        call.cancel()

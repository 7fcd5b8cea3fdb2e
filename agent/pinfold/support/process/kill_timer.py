"""A timer with which the kernel kills this process. It also works while the process is stopped, unlike a signal handler.

It does not work for process 1 of a PID namespace. Python has no binding for timer_create(2).
"""

import ctypes
import math
import os
import signal
import time
from typing import Self

_SIGEV_SIGNAL = 0


class _SignalEvent(ctypes.Structure):
    _fields_ = (
        ("value", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("notify", ctypes.c_int),
        ("padding", ctypes.c_char * 64),
    )


class KillTimer:
    """A context manager. Its methods raise OSError."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(None, use_errno=True)
        self._timer = ctypes.c_void_p()

    def __enter__(self) -> Self:
        event = _SignalEvent(None, signal.SIGKILL, _SIGEV_SIGNAL)
        _check(self._library.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(self._timer)))
        return self

    def __exit__(self, *exception: object) -> None:
        _check(self._library.timer_delete(self._timer))

    def restart(self, seconds: float) -> None:
        """Kill the process after this long, rounded up to whole seconds, unless this is called again."""
        interval_and_value = (ctypes.c_long * 4)(0, 0, math.ceil(seconds), 0)  # struct itimerspec
        _check(self._library.timer_settime(self._timer, 0, interval_and_value, None))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))

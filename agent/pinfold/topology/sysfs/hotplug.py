"""Watches the kernel's CPU, memory and NUMA node hotplug events (netlink uevents), and coalesces bursts.

The events do not depend on udevd. An event is only a trigger: the new topology is read from sysfs afterwards.
"""

import math
import os
import select
import socket
import struct
import time
from array import array
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import pyudev

from pinfold.errors import AgentError
from pinfold.support.process.worker import Worker

SUBSYSTEMS = ("cpu", "memory", "node")
DEBOUNCE_SECONDS = 0.2  # hotplugging a memory module or a core causes a burst of events
LONGEST_SECONDS = 2.0
_ACTION_LENGTHS = range(len("add"), len("offline") + 1)
_SO_ATTACH_FILTER = 26


class HotplugError(AgentError):
    """The agent cannot subscribe to the kernel's hotplug events."""

    hint = "run `pinfold config reload` or restart the agent after a CPU or memory hotplug"


class HotplugEventSource(Protocol):
    """A source of hotplug events."""

    def next(self, timeout_seconds: float | None) -> str | None:
        """Wait for the next event and describe it, such as "offline cpu1". Return None on timeout or after `wake`.

        timeout_seconds: None to wait indefinitely.

        Raises OSError if events were lost.
        """

    def wake(self) -> None:
        """Make the current and all later calls of `next` return immediately. Thread-safe."""

    def close(self) -> None:
        """Release the resources of the event source."""


def attach_system_filter(receiver: socket.socket) -> None:
    """Make the kernel drop the events of devices outside /devices/system. Raises OSError.

    libudev filters the kernel's events only after it has received them, and each pod's network interfaces cause dozens.
    An event begins with "ACTION@/devices/system/", so this classic BPF program (filter.rst) tries each length of an action.
    """
    load_word, jump_if_equal, finish = 0x20, 0x15, 0x06
    program: list[tuple[int, int, int, int]] = []
    for length in _ACTION_LENGTHS:
        program += [(load_word, 0, 0, length + len("@/devices/")), (jump_if_equal, 0, 1, int.from_bytes(b"syst"))]
        program.append((finish, 0, 0, 0xFFFFFFFF))
    program.append((finish, 0, 0, 0))
    code = array("B", b"".join(struct.pack("HBBI", *each) for each in program))
    receiver.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), code.buffer_info()[0]))


class KernelEventSource:
    """The kernel's hotplug events. Raises HotplugError if they are unavailable."""

    def __init__(self) -> None:
        try:
            self._monitor = pyudev.Monitor.from_netlink(pyudev.Context(), "kernel")
            for subsystem in SUBSYSTEMS:
                self._monitor.filter_by(subsystem)
            self._monitor.start()
        except (OSError, ImportError) as error:
            raise HotplugError(f"cannot subscribe to kernel events: {error}") from error
        self._woken = os.eventfd(0)
        self._socket = socket.socket(fileno=os.dup(self._monitor.fileno()))
        with suppress(OSError):  # it only saves CPU time
            attach_system_filter(self._socket)
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._poll.register(self._woken, select.POLLIN)

    def next(self, timeout_seconds: float | None) -> str | None:
        ready = self._poll.poll(None if timeout_seconds is None else math.ceil(timeout_seconds * 1000))
        if not ready or any(found == self._woken for found, _ in ready):
            return None
        # an overflow sets a socket error, and pyudev cannot read until it is cleared
        if error := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, os.strerror(error))
        device = self._monitor.poll(0)
        return None if device is None else f"{device.action} {device.sys_name}"

    def wake(self) -> None:
        os.eventfd_write(self._woken, 1)  # the eventfd is never read, so every later poll returns at once

    def close(self) -> None:
        self._socket.close()
        os.close(self._woken)


class HotplugWatcher:
    """A thread that calls `on_change` once for each burst of hotplug events, passing a summary of the events."""

    def __init__(self, events: HotplugEventSource, on_change: Callable[[str], None]) -> None:
        self._events = events
        self._changed = on_change
        self._worker = Worker("hotplug", self._run)

    def start(self) -> None:
        self._worker.start()

    def stop(self) -> None:
        self._worker.stopping.set()
        self._events.wake()
        self._worker.join()
        self._events.close()

    def _run(self) -> None:
        if self._worker.crash_error:
            self._changed("events were lost")
        while not self._worker.stopping.is_set():
            first = self._wait_for_event(None)
            if first is None:
                continue
            seen = [first]
            end = time.monotonic() + LONGEST_SECONDS
            while time.monotonic() < end and (event := self._wait_for_event(DEBOUNCE_SECONDS)) is not None:
                seen.append(event)
            self._changed(_summarize_events(seen))

    def _wait_for_event(self, timeout_seconds: float | None) -> str | None:
        try:
            return self._events.next(timeout_seconds)
        except OSError:  # ENOBUFS: the socket's buffer overflowed
            return "events were lost"


def _summarize_events(events: list[str]) -> str:
    shown = list(dict.fromkeys(events))
    return ", ".join(shown[:8]) + (f" and {len(shown) - 8} more" if len(shown) > 8 else "")

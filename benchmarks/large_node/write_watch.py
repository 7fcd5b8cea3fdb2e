"""Applies an agent's cgroup writes to the simulated kernel from outside its process, with fanotify(7).

The agent uses a second mount of the cgroups. Each of its opens there waits until its earlier writes have been applied, so
it reads back effective CPUs as on a real kernel. That is too slow for timing a start, which is what `launcher` is for.
Without the watch, the agent reads the same files at full speed.
"""

import ctypes
import os
import select
import struct
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

from benchmarks.harness.problems import CannotRunError
from benchmarks.large_node import kernel

MOUNT = "/run/cgroup"  # the agent's `enforcement.cgroupRoot`

# include/uapi/linux/fanotify.h
_CLOEXEC, _CLASS_CONTENT, _MARK_ADD, _MARK_MOUNT = 0x1, 0x4, 0x1, 0x10
_CLOSE_WRITE, _OPEN_PERMISSION, _ALLOW = 0x8, 0x10000, 0x1
_EVENT = struct.Struct("=8xQi4x")  # the mask and the descriptor
_RESPONSE = struct.Struct("=iI")
_POLL_SECONDS = 0.1


def mount_cgroups() -> None:
    Path(MOUNT).mkdir()
    subprocess.run(["mount", "--bind", kernel.CGROUPS, MOUNT], check=True)


@contextmanager
def applying_writes() -> Iterator[None]:
    """Watch the agent's mount. Raises CannotRunError."""
    stopped = Event()
    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(_serve, _open_watch(), stopped)
        try:
            yield
        finally:
            stopped.set()
            serving.result()


def _open_watch() -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    watch: int = libc.fanotify_init(_CLOEXEC | _CLASS_CONTENT, os.O_RDONLY | os.O_CLOEXEC)
    events = ctypes.c_uint64(_CLOSE_WRITE | _OPEN_PERMISSION)
    if watch < 0 or libc.fanotify_mark(watch, _MARK_ADD | _MARK_MOUNT, events, 0, MOUNT.encode()) < 0:
        raise CannotRunError(f"needs fanotify's permission events: {os.strerror(ctypes.get_errno())}")
    return watch


def _serve(watch: int, stopped: Event) -> None:
    try:
        while not stopped.is_set():
            if select.select([watch], [], [], _POLL_SECONDS)[0]:
                _handle_event(watch)
    finally:
        os.close(watch)  # allows the opens that still wait


def _handle_event(watch: int) -> None:
    mask, descriptor = _EVENT.unpack(os.read(watch, _EVENT.size))
    path = kernel.CGROUPS + str(Path(f"/proc/self/fd/{descriptor}").readlink()).removeprefix(MOUNT)
    if mask & _CLOSE_WRITE:
        with suppress(FileNotFoundError):  # the cgroup is gone
            kernel.complete_write(path)
    if mask & _OPEN_PERMISSION:
        with suppress(FileNotFoundError):
            kernel.prepare_write(path)
        with suppress(FileNotFoundError):  # the agent has exited
            os.write(watch, _RESPONSE.pack(descriptor, _ALLOW))
    os.close(descriptor)

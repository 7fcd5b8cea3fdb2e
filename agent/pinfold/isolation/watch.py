"""Wakes the host isolation thread when a cgroup, a cpuset or a unit file changes (inotify(7))."""

import errno
import os
import select
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
lazy import ctypes  # only an agent that isolates the host needs it

_MODIFY, _CLOSE_WRITE, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE, _IGNORED = 0x2, 0x8, 0x40, 0x80, 0x100, 0x200, 0x8000
NEW_CHILDREN = _CREATE | _MOVED_TO  # the events to watch in a cgroup
REMOVED_CHILDREN = _DELETE
WRITES = _MODIFY  # in a cgroup's file
FILE_CHANGES = _CLOSE_WRITE | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE  # in a directory of unit files
_EVENT = struct.Struct("iIII")  # watch, mask, cookie, length of the name


class ChangeWatch:
    """A set of watched paths. Without inotify, or beyond its limits, changes are missed, so the caller must then poll.

    is_complete: an attribute; whether every existing path is watched.
    Any thread may call `wake`. Only one thread may call the other methods.
    """

    def __init__(self) -> None:
        # File objects, so that a late `wake` fails instead of writing to a reused descriptor.
        self._wakeup = os.fdopen(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK), "r+b", buffering=0)
        self._poll = select.poll()
        self._poll.register(self._wakeup, select.POLLIN)
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._inotify: int = self._libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._watches: dict[int, int] = {}  # the events of each watch
        self.is_complete = False
        if self._inotify >= 0:
            self._poll.register(self._inotify, select.POLLIN)

    def watch(self, paths: Mapping[str, int]) -> set[int]:
        """Watch exactly these paths for their events. Return the masks of new watches, whose events may have been missed."""
        watches, self.is_complete = {}, True
        for path, mask in paths.items():
            if (watch := self._libc.inotify_add_watch(self._inotify, os.fsencode(path), mask)) >= 0:
                watches[watch] = mask
            elif ctypes.get_errno() != errno.ENOENT:
                self.is_complete = False
        for each in self._watches.keys() - watches.keys():  # the kernel keeps the watch of a removed cgroup's file
            self._libc.inotify_rm_watch(self._inotify, each)
        new, self._watches = watches.items() - self._watches.items(), watches
        return {mask for _, mask in new}

    def wait(self, timeout_seconds: float | None, is_ignored: Callable[[str], bool]) -> set[int]:
        """Wait for an event, `wake` or the timeout. Return the masks of the watches with a change whose name is not ignored."""
        self._poll.poll(None if timeout_seconds is None else timeout_seconds * 1000)
        self._wakeup.read(8)
        changed = set[int]()
        with suppress(OSError):  # all events are read
            while events := os.read(self._inotify, 1 << 16):
                for watch, name in _decode_events(events):
                    if not is_ignored(name):
                        changed.add(self._watches.get(watch, FILE_CHANGES))  # an overflow of the queue has no watch
        return changed

    def wake(self) -> None:
        """End the current or the next `wait`."""
        with suppress(ValueError):  # closed
            self._wakeup.write(struct.pack("Q", 1))

    def close(self) -> None:
        self._wakeup.close()
        if self._inotify >= 0:
            os.close(self._inotify)
            self._inotify = -1


def _decode_events(events: bytes) -> Iterator[tuple[int, str]]:
    """Yield the watch and the name of each event. The name is "" for the watched path itself."""
    offset = 0
    while offset < len(events):
        watch, mask, _, length = _EVENT.unpack_from(events, offset)
        offset += _EVENT.size + length
        if not mask & _IGNORED:
            yield watch, os.fsdecode(events[offset - length : offset].rstrip(b"\0"))

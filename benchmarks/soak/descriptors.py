"""Counts a process's open file descriptors by kind at quiet points. Any increase is a leak."""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

_READINGS = 10


@dataclass(frozen=True, slots=True)
class DescriptorCounts:
    """The open descriptors of one process.

    points: the count of each kind, at each quiet point.
    """

    name: str
    points: Sequence[Mapping[str, int]]

    @property
    def by_kind(self) -> dict[str, list[int]]:
        """The counts at all quiet points, for each kind."""
        kinds = sorted({*point for point in self.points})
        return {kind: [point.get(kind, 0) for point in self.points] for kind in kinds}

    @property
    def leaked(self) -> dict[str, int]:
        """The largest increase since the first quiet point, for each kind that has one."""
        return {kind: max(counts) - counts[0] for kind, counts in self.by_kind.items() if max(counts) > counts[0]}


def count_descriptors(pid: int, seconds: float) -> Counter[str]:
    """Count the descriptors that stay open for `seconds`, by kind. Raises OSError if the process has exited.

    That excludes the files of periodic work, which the agent opens and closes even when it is idle.
    """
    held = _read_descriptors(pid)
    for _ in range(_READINGS):
        time.sleep(seconds / _READINGS)
        held &= _read_descriptors(pid)
    return Counter(kind for _, _, kind in held)


def _read_descriptors(pid: int) -> set[tuple[str, str, str]]:
    """Return the number, the target and the kind of each open descriptor."""
    found = set()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # it has just been closed
            target = str(path.readlink())
            found.add((path.name, target, _kind(path, target)))
    return found


def _kind(path: Path, target: str) -> str:
    """Classify a link in /proc/PID/fd: a path, `TYPE:[INODE]` or `anon_inode:TYPE` (proc_pid_fd(5))."""
    if target.startswith("/"):
        return "directory" if path.is_dir() else "file"
    kind, _, rest = target.partition(":")
    if kind == "socket":
        protocol = os.getxattr(path, "system.sockprotoname").rstrip(b"\0").decode()
        return f"{protocol.removesuffix('-STREAM')} socket"  # Linux 5.15 added the suffix to Unix sockets
    return rest.strip("[]") if kind == "anon_inode" else kind

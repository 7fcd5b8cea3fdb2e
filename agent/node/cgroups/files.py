"""The few system calls that a cgroup hierarchy is made of, so that a test can answer them as a scripted kernel would.

Plain os calls on text paths: reading a hundred containers takes a thousand of them, and pathlib would cost more than the kernel.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import Protocol

from agent.bounded_calls import BoundedCalls
from agent.model.cpuset import CPUSet
from agent.policy.cgroups.names import CgroupNameError

MAX_FILE_BYTES = 1 << 20  # cgroup.procs of a cgroup with 100,000 tasks

_HALF_A_PAGE = 2048
_CPUS, _MEMS = "/cpuset.cpus", "/cpuset.mems"


class CgroupFiles(Protocol):
    """Every method raises OSError with the kernel's errno."""

    def read(self, path: str) -> str:
        """The whole text without the newline at its end."""

    def write(self, path: str, text: str) -> None:
        """One write(2): the kernel takes a setting in one piece or not at all."""

    def mkdir(self, path: str) -> None: ...

    def rmdir(self, path: str) -> None: ...

    def children(self, path: str) -> list[str]:
        """The names of the cgroups directly below, sorted."""


class KernelFiles:
    """The real system calls."""

    def read(self, path: str) -> str:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            parts: list[bytes] = []
            size = 0
            while size < MAX_FILE_BYTES and (part := os.read(fd, 1 << 16)):
                parts.append(part)
                size += len(part)
                if len(part) < _HALF_A_PAGE:  # the kernel fills a page before it stops short: that was the end
                    break
        finally:
            os.close(fd)
        return b"".join(parts).decode("ascii", "replace").strip()

    def write(self, path: str, text: str) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        try:
            os.write(fd, text.encode("ascii"))
        finally:
            os.close(fd)

    def mkdir(self, path: str) -> None:
        os.mkdir(path, 0o755)  # noqa: PTH102 - one system call

    def rmdir(self, path: str) -> None:
        os.rmdir(path)  # noqa: PTH106 - one system call

    def children(self, path: str) -> list[str]:
        with os.scandir(path) as entries:
            return sorted([entry.name for entry in entries if entry.is_dir(follow_symlinks=False)])


class BoundedFiles:
    """What changes a cgroup may take long, or hang: the kernel moves memory, reclaims some, or waits for another program's write.

    The caller waits for a bounded time. A write that is late still takes effect; until then its file takes no other. Raises
    TimeoutError meanwhile.

    A write to `cpuset.mems` takes effect at once but returns only when the pages have migrated, and until then so does every
    other write to a cpuset (kernel/cgroup/cpuset.c, cpuset_write_resmask). The caller waits for the effect only.
    """

    def __init__(self, calls: BoundedCalls, files: CgroupFiles) -> None:
        self._calls = calls
        self._files = files
        self.read = files.read
        self.children = files.children

    def is_migrating(self) -> bool:
        """Return whether the kernel may still be moving pages for one of these writes."""
        return any(name.endswith(_MEMS) for name in self._calls.names())

    def write(self, path: str, text: str) -> None:
        call = self._calls.begin(path, partial(self._files.write, path, text))
        if path.endswith(_MEMS) or (path.endswith(_CPUS) and self.is_migrating()):
            self._calls.wait_for_effect(call, partial(self._shows, path, text))
        else:
            self._calls.wait(call)

    def _shows(self, path: str, text: str) -> bool:
        """Raises OSError."""
        if self.read(path) != text:
            return False
        try:
            return self.read(f"{path}.effective") == text
        except FileNotFoundError:  # cgroup v1, where what is configured is effective
            return True

    def mkdir(self, path: str) -> None:
        self._calls.run(path, partial(self._files.mkdir, path))

    def rmdir(self, path: str) -> None:
        self._calls.run(path, partial(self._files.rmdir, path))


@lru_cache(maxsize=128)
def parse_ids(text: str) -> CPUSet:
    """Parse a list of CPUs or memory nodes. Most cgroups of a node have the same one."""
    return CPUSet.parse(text)


MAX_DEPTH = 32  # groups inside a container's own; a workload cannot make us walk for ever


def directory(mount: str, group: PurePosixPath) -> str:
    """The group's directory. Raises CgroupNameError for an absolute path or one with "..".

    Joining an absolute path to a mount point would replace the mount point.
    """
    text = str(group)  # kept in the path, unlike its parts; a cache of the results would outlive the groups
    if text.startswith("/") or (".." in text and ".." in group.parts):
        raise CgroupNameError(f"{text[:200]!r} is not a path inside the cgroup hierarchy")
    return mount if text == "." else f"{mount}/{text}"


def levels(group: PurePosixPath) -> list[PurePosixPath]:
    """The group and the groups around it, from the hierarchy's root inwards."""
    return [*reversed(group.parents), group]


def subgroups(path: str, files: CgroupFiles) -> list[str]:
    """The directory itself and every cgroup below it, parents first. One that goes away meanwhile has none below it."""
    found = [path]
    level = [path]
    for _ in range(MAX_DEPTH):
        level = [f"{below}/{name}" for below in level for name in _children(below, files)]
        if not level:
            break
        found += level
    return found


def _children(path: str, files: CgroupFiles) -> list[str]:
    try:
        return files.children(path)
    except OSError:
        return []


# A cgroup's own note of whose it is: an extended attribute, which lives exactly as long as the cgroup does. With it a pod is
# known again by its name after the state was lost. Kernels before 5.7 have no user attributes on cgroups and go without.


_POD = "user.pinfold.pod"


def write_label(directories: Iterable[Path], text: str) -> None:
    """Note `text` on a group, which has one directory on cgroup v2 and one per controller on v1."""
    for directory in directories:
        with contextlib.suppress(OSError):  # a kernel or file system without them: a log line then names the group only
            os.setxattr(directory, _POD, text.encode())


def read_label(directories: Iterable[Path]) -> str:
    """What was noted on a group; "" where nothing was."""
    for directory in directories:
        with contextlib.suppress(OSError, UnicodeDecodeError):  # none there, or not ours
            return os.getxattr(directory, _POD).decode()
    return ""

"""The system calls for cgroup files, behind an interface that tests replace with a scripted kernel.

Paths are plain strings: reading 100 containers takes about 1,000 calls, and pathlib would cost more than the kernel.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Sequence
from functools import cache, lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import Protocol

from pinfold.model.cgroup_names import CgroupNameError
from pinfold.model.cpuset import CPUSet
from pinfold.support.process.bounded_calls import BoundedCalls

MAX_FILE_BYTES = 1 << 20  # cgroup.procs of a cgroup with 100,000 tasks

type CpusetBatch = Sequence[tuple[PurePosixPath, CPUSet]]
type BatchWriter = Callable[[CpusetBatch], Sequence[bool]]  # returns for each cgroup whether it has its CPUs

_HALF_A_PAGE = 2048
_CPUS, _MEMS = "/cpuset.cpus", "/cpuset.mems"


class CgroupFiles(Protocol):
    """File operations on a cgroup file system. Every method raises OSError with the kernel's errno."""

    def read(self, path: str) -> str:
        """Return the file's content without the trailing newline."""

    def write(self, path: str, text: str) -> None:
        """Write the text with a single write(2), because the kernel parses each write as one complete value."""

    def mkdir(self, path: str) -> None: ...

    def rmdir(self, path: str) -> None: ...

    def children(self, path: str) -> list[str]:
        """Return the sorted names of the direct child cgroups."""


class KernelCgroupFiles:
    """Cgroup file operations that make the real system calls."""

    def read(self, path: str) -> str:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            parts: list[bytes] = []
            size = 0
            while size < MAX_FILE_BYTES and (part := os.read(fd, 1 << 16)):
                parts.append(part)
                size += len(part)
                if len(part) < _HALF_A_PAGE:  # the kernel fills a page at a time, so a short read means end of file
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


class TimeLimitedCgroupFiles:
    """Cgroup file operations with a timeout on writes.

    A write can block while the kernel migrates or reclaims memory, or waits for another program's write. On timeout,
    TimeoutError is raised and the write continues in the background. Further writes to that file raise TimeoutError
    until it completes. Before the timeout, the start gate and the loop may write the same file, and the kernel orders them.

    A write to `cpuset.mems` takes effect immediately, but the system call blocks until the pages have migrated. Other
    cpuset writes block during that time too (cpuset_write_resmask in kernel/cgroup/cpuset.c). For these writes, the
    caller waits until the new value is in effect, not until the system call returns.
    """

    def __init__(self, calls: BoundedCalls, files: CgroupFiles) -> None:
        self._calls = calls
        self._files = files
        self.read = files.read
        self.children = files.children

    def is_migrating_memory(self) -> bool:
        """Return whether a `cpuset.mems` write continues in the background, as it does while the kernel migrates pages.

        The start gate's short write for a new container does not count.
        """
        return any(name.endswith(_MEMS) for name in self._calls.late_call_names())

    def _is_writing_memory_nodes(self) -> bool:
        return any(name.endswith(_MEMS) for name in self._calls.running_call_names())

    def write(self, path: str, text: str) -> None:
        call = self._calls.start_call(path, partial(self._files.write, path, text), may_overlap=True)
        if path.endswith(_MEMS) or (path.endswith(_CPUS) and self._is_writing_memory_nodes()):
            self._calls.wait_for_effect(call, partial(self._is_value_effective, path, text))
        else:
            self._calls.wait(call)

    def write_cpus(self, cpusets: Sequence[tuple[str, CPUSet]], *, verify: bool) -> Sequence[bool]:
        """Write the CPUs of many cgroup directories, and return for each whether that succeeded. Never raises.

        Passing a write to another thread costs as much as the write itself, so all of them are passed at once. The caller
        repeats a failed one with `write`, which reports the error.

        verify: whether the CPUs must be effective afterwards.
        """
        written = [False] * len(cpusets)
        is_abandoned = False
        to_text = cache(CPUSet.__str__)  # most cgroups get the same CPUs

        def write_all() -> None:
            for index, (directory, cpus) in enumerate(cpusets):
                if is_abandoned:
                    return
                text = to_text(cpus)
                with contextlib.suppress(OSError):
                    self._files.write(f"{directory}{_CPUS}", text)
                    written[index] = not verify or self.read(f"{directory}{_CPUS}.effective") == text

        if not self._calls.running_call_names():  # otherwise these writes would probably block too
            with contextlib.suppress(TimeoutError):
                self._calls.run("shared pool", write_all)
        is_abandoned = True
        return tuple(written)

    def _is_value_effective(self, path: str, text: str) -> bool:
        """Return whether both the cgroup file and its `.effective` file, if any, contain `text`. Raises OSError."""
        if self.read(path) != text:
            return False
        try:
            return self.read(f"{path}.effective") == text
        except FileNotFoundError:  # cgroup v1, where the configured value is the effective one
            return True

    def mkdir(self, path: str) -> None:
        self._calls.run(path, partial(self._files.mkdir, path))

    def rmdir(self, path: str) -> None:
        self._calls.run(path, partial(self._files.rmdir, path))


@lru_cache(maxsize=128)
def parse_cpuset_cached(text: str) -> CPUSet:
    """Parse a list of CPUs or memory nodes. The result is cached, because most cgroups have the same list."""
    return CPUSet.parse(text)


def parse_counters(text: str) -> dict[str, int]:
    """Parse a file with one "name number" pair per line, such as memory.stat."""
    pairs = (line.partition(" ") for line in text.splitlines())
    return {name: int(number) for name, _, number in pairs if number.isdecimal()}


MAX_DEPTH = 32  # limits the walk of the nested cgroups that a workload can create


def cgroup_directory(mount: str, group: PurePosixPath) -> str:
    """Return the path of the cgroup's directory under the mount point.

    Raises CgroupNameError if the path is absolute or contains "..", since it would escape the mount point.
    """
    text = str(group)  # pathlib caches str(), unlike `parts`; a cache here would outlive the cgroups
    if text.startswith("/") or (".." in text and ".." in group.parts):
        raise CgroupNameError(f"{text[:200]!r} is not a path inside the cgroup hierarchy")
    return mount if text == "." else f"{mount}/{text}"


def cgroup_and_ancestors(group: PurePosixPath) -> list[PurePosixPath]:
    """Return the cgroup's ancestors, starting at the hierarchy root, followed by the cgroup itself."""
    return [*reversed(group.parents), group]


def cgroup_and_descendants(path: str, files: CgroupFiles) -> list[str]:
    """Return the paths of a cgroup and all its descendants, parents first.

    It is not an error if a cgroup is removed during the walk.
    """
    found = [path]
    level = [path]
    for _ in range(MAX_DEPTH):
        level = [f"{below}/{name}" for below in level for name in _list_children(below, files)]
        if not level:
            break
        found += level
    return found


def _list_children(path: str, files: CgroupFiles) -> list[str]:
    try:
        return files.children(path)
    except OSError:
        return []


# A pod's cgroup is labelled with an extended attribute, which lasts exactly as long as the cgroup. The label identifies
# the pod by name if the state is lost. Kernels before 5.7 do not support user attributes on cgroups.


_POD = "user.pinfold.pod"


def write_label(directories: Iterable[Path], label: str) -> None:
    """Write a label to each of a cgroup's directories: one on cgroup v2, and one per controller on v1."""
    for directory in directories:
        with contextlib.suppress(OSError):  # no extended attributes: log lines then show the cgroup instead of the pod
            os.setxattr(directory, _POD, label.encode())


def read_label(directories: Iterable[Path]) -> str:
    """Return a cgroup's label; "" if it has none."""
    for directory in directories:
        with contextlib.suppress(OSError, UnicodeDecodeError):  # the label is missing, or was not written by pinfold
            return os.getxattr(directory, _POD).decode()
    return ""

"""Fault injection for file operations: fail or kill the process at a chosen system call."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pinfold.checkpoints.files import FileOps

# called with the operation's name and index; may raise, kill the process, or return
Strike = Callable[[str, int], None]


class StruckOps(FileOps):
    """Real file operations that call `strike` before each modifying operation. A write may be interrupted halfway."""

    def __init__(self, strike: Strike) -> None:
        self.count = 0
        self._strike = strike

    def _next(self, name: str) -> None:
        number, self.count = self.count, self.count + 1
        self._strike(name, number)

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        self._next("open")
        return super().open(path, flags, mode)

    def write(self, fd: int, data: memoryview) -> int:
        self._next("write")
        half = super().write(fd, data[: len(data) // 2 + 1])  # so that a fault can leave a truncated file
        self._next("write-rest")
        return half

    def fsync(self, fd: int) -> None:
        self._next("fsync")
        super().fsync(fd)

    def close(self, fd: int) -> None:
        try:
            self._next("close")
        finally:
            super().close(fd)

    def link(self, source: Path, target: Path) -> None:
        self._next("link")
        super().link(source, target)

    def rename(self, source: Path, target: Path) -> None:
        self._next("rename")
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._next("unlink")
        super().unlink(path)


def kill_at(place: int) -> Strike:
    """Return a fault that kills this process with SIGKILL before the operation at index `place`."""

    def strike(name: str, number: int) -> None:
        if number == place:
            os.kill(os.getpid(), signal.SIGKILL)

    return strike


def fail_at(place: int, error: int) -> Strike:
    """Return a fault that makes the operation at index `place` fail with this errno."""

    def strike(name: str, number: int) -> None:
        if number == place:
            raise OSError(error, os.strerror(error))

    return strike


def crash_once(function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function so that its first call raises KeyError, as a bug would."""
    errors = [KeyError("injected")]

    def wrapper(*arguments: object, **keywords: object) -> object:
        if errors:
            raise errors.pop()
        return function(*arguments, **keywords)

    return wrapper


def nothing(name: str, number: int) -> None:
    """Inject no fault."""


@contextmanager
def in_child() -> Iterator[bool]:
    """Fork, and yield True in the child. The parent waits until the child exits or is killed."""
    pid = os.fork()
    if pid == 0:
        try:
            yield True
        finally:
            os._exit(0)
    yield False
    os.waitpid(pid, 0)

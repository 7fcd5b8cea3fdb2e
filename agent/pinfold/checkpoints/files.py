"""Crash-safe file operations. Each system call is a separate method, so that a test can inject a failure or a kill."""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path

_PROBE_SECONDS = 2.0  # for how long `lock_exclusively` waits for the callers of `is_locked`


class FileOps:
    """File operations that make the real system calls. Every method raises OSError on failure."""

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        return os.open(path, flags | os.O_CLOEXEC, mode)

    def read(self, fd: int, size: int) -> bytes:
        return os.read(fd, size)

    def write(self, fd: int, data: memoryview) -> int:
        return os.write(fd, data)

    def fsync(self, fd: int) -> None:
        os.fsync(fd)

    def close(self, fd: int) -> None:
        os.close(fd)

    def link(self, source: Path, target: Path) -> None:
        os.link(source, target, follow_symlinks=False)

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)  # noqa: PTH104 - the system call, which replaces the target

    def unlink(self, path: Path) -> None:
        os.unlink(path)  # noqa: PTH108 - the system call

    def exists(self, path: Path) -> bool:
        return os.path.lexists(path)


def write_all(files: FileOps, fd: int, data: bytes) -> None:
    """Write all of `data`, retrying after short writes, which occur for example on a nearly full disk."""
    rest = memoryview(data)
    while rest:
        rest = rest[files.write(fd, rest) :]


def replace_file(
    files: FileOps, path: Path, data: bytes, mode: int = 0o600, *, sync: bool = True, temporary: Path | None = None
) -> None:
    """Replace a file atomically by writing a temporary file and renaming it.

    sync: flush the content before the rename. The rename itself is durable only after `sync_directory`.
    temporary: the path of the temporary file; an existing regular file there is overwritten. By default, a new hidden
        file is created next to `path`.

    Raises OSError on failure, leaving the old file unchanged.
    """
    new = temporary or path.with_name(f".{path.name}.new")
    if temporary is None and files.exists(new):
        files.unlink(new)
    try:
        fd = files.open(new, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | (os.O_TRUNC if temporary else os.O_EXCL), mode)
        try:
            write_all(files, fd, data)
            if sync:
                files.fsync(fd)
        finally:
            files.close(fd)
        files.rename(new, path)
    except OSError:
        with suppress(OSError):
            files.unlink(new)
        raise


def sync_directory(files: FileOps, directory: Path) -> None:
    """Fsync a directory, so that created, renamed and removed entries are durable. Raises OSError."""
    fd = files.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        files.fsync(fd)
    finally:
        files.close(fd)


def read_first_bytes(files: FileOps, path: Path, limit: int) -> bytes:
    """Return the first `limit` bytes of a file. Raises OSError, with ELOOP for a symbolic link."""
    fd = files.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        parts: list[bytes] = []
        while limit > 0 and (part := files.read(fd, min(limit, 1 << 20))):
            parts.append(part)
            limit -= len(part)
        return b"".join(parts)
    finally:
        files.close(fd)


def is_locked(path: Path) -> bool:
    """Return whether a process has an exclusive flock(2) on this file or directory. Raises OSError if that is unknown."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        return False
    try:
        return not try_flock(fd, fcntl.LOCK_SH)
    finally:
        os.close(fd)


def lock_exclusively(fd: int) -> bool:
    """Take an exclusive flock(2), or return False if another process has one. Raises OSError.

    `is_locked` holds a shared lock for a moment. That must not fail an agent's start, so a shared lock is waited for.
    """
    deadline = time.monotonic() + _PROBE_SECONDS
    while not try_flock(fd, fcntl.LOCK_EX):
        if time.monotonic() >= deadline or not try_flock(fd, fcntl.LOCK_SH):
            return False
        fcntl.flock(fd, fcntl.LOCK_UN)
        time.sleep(0.01)
    return True


def try_flock(fd: int, kind: int) -> bool:
    """Take a flock(2) of this kind, LOCK_SH or LOCK_EX, or return False if that would block. Raises OSError."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True

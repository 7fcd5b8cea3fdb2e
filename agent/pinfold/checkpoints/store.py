"""Locks, loads and atomically saves `pinfold_state`. pinfold.checkpoints.formats.state defines its format.

Files in the state directory:
    pinfold_state                         the current state
    pinfold_state.previous                the previous generation (a hard link), used as a fallback
    pinfold_state.damaged-<time>[-<n>]    corrupt files, preserved for troubleshooting; never deleted
    pinfold_state.pid                     the PID of the lock holder
    .pinfold_state.next                   a save in progress, or the remains of an interrupted one

A save writes and fsyncs the new file, links the old one as `previous`, renames the new one, and fsyncs the directory.
A crash between any two system calls leaves either the old state or the new one.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from types import TracebackType
from typing import Self

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, lock_exclusively, read_first_bytes, write_all
from pinfold.checkpoints.formats.state import (
    MAX_BYTES,
    DamagedStateError,
    NewerStateError,
    StateEncoder,
    UnreadableStateError,
    decode,
)
from pinfold.errors import AgentError
from pinfold.model.state import State
from pinfold.support.file_sizes import check_file_size
from pinfold.support.file_types import is_dir

_LOW_SPACE_BYTES = 8 << 20
_ADVICE = frozendict(
    {
        errno.ENOSPC: "free up space on this file system; the agent retries automatically",
        errno.EDQUOT: "raise the disk quota; the agent retries automatically",
        errno.EROFS: "the file system is mounted read-only: check dmesg for the cause, then remount it read-write",
        errno.ETIMEDOUT: "the disk is not responding: check dmesg; the change takes effect when the write completes",
        errno.EIO: "the disk reports errors: check dmesg; the agent retries automatically",
        errno.EACCES: "give the agent's user write permission on the state directory",
        errno.EPERM: "give the agent's user write permission on the state directory",
        errno.ENOENT: "recreate the state directory; the agent then saves its state there automatically",
        errno.ENOTDIR: "state.directory must be a directory",
    }
)


def _hint_for_os_error(error: OSError) -> str:
    return _ADVICE.get(error.errno or 0, "fix the error above; the agent retries automatically")


class StateWriteError(AgentError):
    """The state could not be saved durably, so the change did not take effect.

    path, errno: the file and the error number.
    undone: False only if the rollback failed too. The next start may then find the new state on disk.
    """

    def __init__(self, path: Path, action: str, error: OSError) -> None:
        name = errno.errorcode.get(error.errno or 0, "unknown error")
        super().__init__(f"{path}: cannot {action}: {error.strerror} ({name})", hint=_hint_for_os_error(error))
        self.path = path
        self.errno = error.errno
        self.undone = True


class StateReadError(AgentError):
    """The state file exists but cannot be read."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(f"{path}: cannot read: {error.strerror}", hint=_hint_for_os_error(error))
        self.path = path
        self.errno = error.errno


class StateLockedError(AgentError):
    """Another agent has locked the state directory."""

    def __init__(self, directory: Path, pid: int | None) -> None:
        super().__init__(f"{directory}: locked by another pinfold{f', pid {pid}' if pid else ''}")
        self.pid = pid
        self.hint = "stop the other agent, or give this one its own state.directory"


class NewerStateFileError(AgentError):
    """The state file was written by a newer version of pinfold, and is left unchanged.

    state: the part that this version can read, or None.
    """

    def __init__(self, path: Path, error: NewerStateError) -> None:
        super().__init__(f"{path}: {error}", hint=error.hint)
        self.path = path
        self.schema = error.schema
        self.state = error.state


@contextlib.contextmanager
def translate_write_errors(path: Path, action: str) -> Iterator[None]:
    """Convert an OSError in the block into a StateWriteError. `action` names the failed step in the message."""
    try:
        yield
    except OSError as error:
        raise StateWriteError(path, action, error) from error


NAME = file_names.STATE
PID_NAME = file_names.PID

_NO_HARD_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})


class StateOrigin(StrEnum):
    """The source of a loaded state."""

    CURRENT = "current"
    PREVIOUS = "previous"  # fallback; starts a new epoch
    LOST = "lost"  # all files were corrupt: start a new epoch and recover from the cgroups
    FRESH = "fresh"  # no file: the first start in this directory


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A corrupt state file that was moved aside.

    kept_as: its new path, or the original path if it could not be moved yet.
    """

    path: Path
    kept_as: Path
    why: str


@dataclass(frozen=True, slots=True)
class LoadedState:
    """The result of `StateStore.load`.

    state: None if the origin is LOST or FRESH.
    """

    state: State | None
    origin: StateOrigin
    set_aside: tuple[DamagedFile, ...] = ()


def check_directory(directory: Path) -> None:
    """Raise StateWriteError if the path is not a directory.

    If the path does not exist, its nearest existing ancestor is checked instead. Nothing is created.
    """
    there = next(each for each in (directory, *directory.parents) if os.path.lexists(each))
    if not is_dir(there):
        raise StateWriteError(
            directory, "open the state directory", NotADirectoryError(errno.ENOTDIR, f"{there} is not a directory")
        )


def detect_storage_problem(directory: Path) -> str:
    """Return why saving the state in this directory would probably fail, or "". Nothing is written."""
    try:
        free, files = _read_free_space(directory)
    except OSError as error:
        return f"{directory}: {error.strerror}"
    if not os.access(directory, os.W_OK):
        return f"{directory}: not writable"
    if not files:
        return f"{directory}: no free inodes"
    return f"{directory}: only {free >> 10} KiB free" if free < _LOW_SPACE_BYTES else ""


def _read_free_space(directory: Path) -> tuple[int, int]:
    """Return the free bytes and free inodes (1 if the file system has no inode limit). Raises OSError."""
    found = os.statvfs(directory)
    return found.f_bavail * found.f_frsize, found.f_favail if found.f_files else 1


def needs_saving(path: Path) -> bool:
    """Return whether the state must be saved again, because its file is missing or its directory is unwritable or full."""
    try:
        return not path.exists() or not os.access(path.parent, os.W_OK) or not all(_read_free_space(path.parent))
    except OSError:
        return True


class StateStore:
    """Loads and saves the agent's state, and keeps the state directory locked until it is closed.

    Not thread-safe. State files are accessed through `files`, which tests can replace.
    """

    def __init__(self, directory: Path, files: FileOps | None = None, *, read_only: bool = False) -> None:
        """Lock the directory, creating it with mode 0700 if it is missing.

        read_only: make `save` a no-op.

        Raises StateLockedError if another process has the lock, and StateWriteError if the directory cannot be opened.
        """
        self._directory = directory
        self._files = files or FileOps()
        self._read_only = read_only
        self._encoder = StateEncoder()
        self._newer: NewerStateFileError | None = None
        self._loaded = False
        self._damaged: dict[Path, datetime] = {}  # corrupt files that could not be moved yet -> when they were found
        self._lock: int | None = None
        self._saving = False
        self._valid_stamp: object = None  # of the state file, when it was last known to be valid
        check_directory(directory)
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = self._acquire_lock()
        except OSError as error:
            raise StateWriteError(directory, "open the state directory", error) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Unlock the state directory. If another thread is blocked in `save`, the lock is held until the process exits."""
        if not self._saving:
            self._unlock()

    def _unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    @property
    def files(self) -> FileOps:
        """The `FileOps` of this store, for accessing other files in the state directory."""
        return self._files

    @property
    def path(self) -> Path:
        """The path of the state file."""
        return self._directory / NAME

    @property
    def previous_path(self) -> Path:
        """The path of the previous generation of the state file."""
        return self._directory / file_names.PREVIOUS_STATE

    def load(self, now: datetime) -> LoadedState:
        """Load the newest valid state. Each corrupt file is renamed to `pinfold_state.damaged-<now>`.

        Raises NewerStateFileError if a newer version wrote the file. Later calls of `save` then raise it too.
        Raises StateReadError if access is denied.
        """
        aside: list[DamagedFile] = []
        for path, origin in ((self.path, StateOrigin.CURRENT), (self.previous_path, StateOrigin.PREVIOUS)):
            try:
                check_file_size(path, MAX_BYTES)
                state = decode(read_first_bytes(self._files, path, MAX_BYTES + 1))
            except FileNotFoundError:
                continue
            except NewerStateError as newer:
                self._newer = NewerStateFileError(path, newer)
                raise self._newer from newer
            except (DamagedStateError, UnreadableStateError) as error:
                aside.append(self._quarantine_damaged_file(path, str(error), now))
            except OSError as error:
                if error.errno not in (errno.EIO, errno.ELOOP, errno.EISDIR, errno.EFBIG):
                    raise StateReadError(path, error) from error
                aside.append(self._quarantine_damaged_file(path, error.strerror or "cannot be read", now))
            else:
                self._loaded = True
                self._valid_stamp = self._read_stamp()
                return LoadedState(state, origin, tuple(aside))
        self._loaded = True
        return LoadedState(None, StateOrigin.LOST if aside else StateOrigin.FRESH, tuple(aside))

    def save(self, state: State) -> None:
        """Save the state atomically and durably. On failure, the previous state stays in place.

        Raises StateWriteError if the write fails; the caller must roll back and may retry.
        Raises NewerStateFileError if `load` found a file from a newer version.
        """
        if self._newer is not None:
            raise self._newer.with_traceback(None)
        if not self._loaded:
            raise RuntimeError("save() called before load(); this could overwrite the existing state")
        if self._read_only:
            return
        self._saving = True
        try:
            self._save(self._encoder.encode(state))
            self._valid_stamp = self._read_stamp()
        finally:
            self._saving = False

    @property
    def is_damaged(self) -> bool:
        """Whether a state file that was found unusable is still in place."""
        return self.path in self._damaged

    def find_damage(self, now: datetime) -> str:
        """Return why the state file is unusable, if another program has just changed it. The next save sets it aside."""
        stamp = self._read_stamp()
        if stamp in (None, self._valid_stamp) or self._read_only or self.path in self._damaged:
            return ""
        try:
            with self.path.open("rb") as stream:
                decode(stream.read(MAX_BYTES + 1))
        except (DamagedStateError, UnreadableStateError) as error:
            self._damaged[self.path] = now
            return str(error)
        except OSError, NewerStateError:
            return ""
        self._valid_stamp = stamp
        return ""

    def _read_stamp(self) -> tuple[int, int, int] | None:
        try:
            facts = self.path.lstat()
        except OSError:
            return None
        return (facts.st_ino, facts.st_size, facts.st_mtime_ns) if stat.S_ISREG(facts.st_mode) else None

    def _save(self, data: bytes) -> None:
        with translate_write_errors(self._directory, "open the state directory"):
            directory = self._files.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._relock_if_recreated(directory)
            self._write_temporary_file(data)
            self._replace_state_file(directory)
        except StateWriteError:
            with contextlib.suppress(OSError):
                self._files.unlink(self._temporary_path)  # a partial file wastes space on a disk that may be full
            raise
        finally:
            with contextlib.suppress(OSError):  # nothing was written through this descriptor
                self._files.close(directory)

    @property
    def _temporary_path(self) -> Path:
        return self._directory / file_names.NEXT_STATE

    def _acquire_lock(self) -> int:
        fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        pid_file = self._directory / PID_NAME
        # Whoever can list the directory can lock it, and the kubelet creates a hostPath with mode 0755.
        with contextlib.suppress(OSError):  # it is read-only, or another user's
            if (mode := stat.S_IMODE(os.fstat(fd).st_mode)) & stat.S_IROTH:
                os.fchmod(fd, mode & ~stat.S_IROTH)
        if not lock_exclusively(fd):
            os.close(fd)
            raise StateLockedError(self._directory, _read_pid(pid_file))
        with contextlib.suppress(OSError):  # the PID file is optional; a read-only directory can still be locked
            pid_file.write_text(f"{os.getpid()}\n", encoding="ascii")
        return fd

    def _relock_if_recreated(self, directory_fd: int) -> None:
        """Lock the directory again if it was deleted and recreated."""
        if self._lock is not None and os.path.samestat(os.fstat(self._lock), os.fstat(directory_fd)):
            return
        self._unlock()
        with translate_write_errors(self._directory, "lock the state directory"):
            self._lock = self._acquire_lock()

    def _quarantine_damaged_file(self, path: Path, reason: str, now: datetime) -> DamagedFile:
        try:
            return DamagedFile(path, self._rename_as_damaged(path, now), reason)
        except OSError:
            # the disk is read-only; `save` moves the corrupt file later, so it never becomes `previous`
            self._damaged[path] = now
            return DamagedFile(path, path, reason)

    def _rename_as_damaged(self, path: Path, now: datetime) -> Path:
        stem = f"{NAME}.damaged-{now.astimezone(UTC):%Y%m%dT%H%M%SZ}"
        target = self._directory / stem
        number = 1
        while self._files.exists(target):
            number += 1
            target = self._directory / f"{stem}-{number}"
        self._files.rename(path, target)
        return target

    def _write_temporary_file(self, data: bytes) -> None:
        new = self._temporary_path
        with translate_write_errors(new, "write the new state"):
            with contextlib.suppress(FileNotFoundError):
                self._files.unlink(new)  # left over from an interrupted save; may be any kind of file
            fd = self._files.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW)
            try:
                write_all(self._files, fd, data)
                self._files.fsync(fd)
            finally:
                self._files.close(fd)

    def _replace_state_file(self, directory_fd: int) -> None:
        for path, time in list(self._damaged.items()):
            with translate_write_errors(path, "move the damaged state aside"), contextlib.suppress(FileNotFoundError):
                self._rename_as_damaged(path, time)
            del self._damaged[path]
        with translate_write_errors(self.previous_path, "back up the previous state"):
            had_current = self._back_up_current_file()
        try:
            with translate_write_errors(self.path, "rename the new state file"):
                self._files.rename(self._temporary_path, self.path)
            with translate_write_errors(self._directory, "flush the state directory"):
                self._files.fsync(directory_fd)
        except StateWriteError as error:
            error.undone = self._roll_back(had_current)
            raise

    def _back_up_current_file(self) -> bool:
        """Hard-link the current state file as `previous`. Return False if there is no current file.

        On a file system without hard links, the file is renamed instead. Repeating this step after a failed save is
        safe, because rename(2) does nothing if both names refer to the same file.
        """
        link = self._directory / f".{NAME}.previous"
        with contextlib.suppress(FileNotFoundError):
            self._files.unlink(link)
        try:
            self._files.link(self.path, link)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno not in _NO_HARD_LINKS:
                raise
            link = self.path
        self._files.rename(link, self.previous_path)
        return True

    def _roll_back(self, had_state_file: bool) -> bool:
        """Restore the old state file after a failed rename or fsync, and return whether that succeeded."""
        try:
            if had_state_file:
                self._files.rename(self.previous_path, self.path)
            elif self._files.exists(self.path):
                self._files.unlink(self.path)
        except OSError:
            return False
        return True


def lock_holder_pid(directory: Path) -> int | None:
    """Return the PID of the agent that last locked this state directory; None if unknown."""
    return _read_pid(directory / PID_NAME)


def _read_pid(path: Path) -> int | None:
    try:
        return int(path.read_text(encoding="ascii"))
    except OSError, ValueError:
        return None

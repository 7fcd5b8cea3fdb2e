"""Writes and removes pinfold's systemd drop-ins durably. Only a file that starts with pinfold's marker comment is changed."""

import contextlib
import errno
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePosixPath

from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.errors import AgentError

_MAX_BYTES = 64 * 1024


class HostServicesError(AgentError):
    """A drop-in cannot be read or written."""

    hint = "run as root, with /etc/systemd writable"


class FileAction(StrEnum):
    """The action to take on a drop-in file."""

    WRITE = "write"
    REPLACE = "replace"
    REMOVE = "remove"
    KEEP = "keep"  # the content is already correct


@dataclass(frozen=True, slots=True)
class FileChange:
    """A planned change to one drop-in file.

    content: the desired content; "" if the file is removed.
    """

    path: Path
    verb: FileAction
    content: str = ""


def plan_drop_in_changes(
    directory: Path, desired: Mapping[PurePosixPath, str], managed_paths: Iterable[PurePosixPath], marker: str
) -> tuple[FileChange, ...]:
    """Return the changes that install the `desired` drop-ins and remove all other files in `managed_paths`.

    directory: /etc/systemd.
    marker: the header line that identifies pinfold's files. Only files that start with it are replaced or removed.

    Raises HostServicesError.
    """
    changes: list[FileChange] = []
    for name in sorted({*managed_paths, *desired}):
        path = directory / name
        here, content = _read_drop_in(path, marker), desired.get(name)
        if content is None:
            if here is not None:
                changes.append(FileChange(path, FileAction.REMOVE))
        elif here is None:
            changes.append(FileChange(path, FileAction.WRITE, content))
        else:
            changes.append(FileChange(path, FileAction.KEEP if here == content else FileAction.REPLACE, content))
    return tuple(changes)


def apply_drop_in_changes(changes: Iterable[FileChange], files: FileOps | None = None, *, prune: bool = True) -> None:
    """Write or remove the drop-in files, and flush the changes to disk. Safe to retry after an interruption.

    prune: also remove directories that become empty.

    Raises HostServicesError.
    """
    files = files or FileOps()
    for change in changes:
        try:
            if change.verb is FileAction.REMOVE:
                _remove_drop_in(change.path, files, prune=prune)
            elif change.verb is not FileAction.KEEP:
                _write_drop_in(change.path, change.content, files)
        except OSError as error:
            raise HostServicesError(
                f"{change.path}: {error.strerror}", hint=_advise_on_write(change.path, error)
            ) from error


def _advise_on_write(path: Path, error: OSError) -> str:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"free up space on the file system of {path.parent}, then run the command again"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return f"run as root, with {path.parent} writable"
    return "fix the error above, then run the command again; dmesg shows the errors of a disk"


def _read_drop_in(path: Path, marker: str) -> str | None:
    try:
        text = read_first_bytes(FileOps(), path, _MAX_BYTES).decode("utf-8", "replace")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise HostServicesError(
            f"{path}: {error.strerror}", hint="remove the path, or replace it with a regular file"
        ) from error
    if not text.startswith(marker):
        raise HostServicesError(f"{path}: not written by pinfold", hint="move or rename the file first")
    return text


def _write_drop_in(path: Path, content: str, files: FileOps) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(files, path, content.encode(), 0o644)
    sync_directory(files, path.parent)


def _remove_drop_in(path: Path, files: FileOps, *, prune: bool) -> None:
    files.unlink(path)
    sync_directory(files, path.parent)
    if prune:
        with contextlib.suppress(OSError):  # the directory contains other drop-ins
            path.parent.rmdir()

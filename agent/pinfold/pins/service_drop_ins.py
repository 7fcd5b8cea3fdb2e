"""Generates and installs the systemd drop-ins that keep host services off exclusive CPUs.

On cgroup v2, the drop-ins set `AllowedCPUs=` on the units that contain all non-container processes
(systemd.resource-control(5)). kubepods and pinfold's own cgroups are outside these units.

On cgroup v1, systemd has no such property, so services inherit a CPU affinity from PID 1 (`CPUAffinity=`,
systemd-system.conf(5)). Containers would inherit that affinity too, and since Linux 6.2 a cpuset cannot widen it.
The drop-ins therefore reset the affinity of container runtimes to all CPUs.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePosixPath

from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.errors import AgentError
from pinfold.model.cpuset import MAX_CPUS, CPUSet

FILE_NAME = "50-pinfold.conf"
MARK = "# Written by `pinfold host-services --apply`, taken back by `pinfold host-services --remove`."
HOST_UNITS: Mapping[str, str] = {
    "system.slice": "Slice",
    "user.slice": "Slice",
    "machine.slice": "Slice",
    "init.scope": "Scope",
}
_RUNTIMES = ("containerd.service", "crio.service", "docker.service")
_EVERY_CPU = f"0-{MAX_CPUS - 1}"


def drop_ins(cpus: CPUSet, version: int, needed: Mapping[str, CPUSet] | None = None) -> Mapping[PurePosixPath, str]:
    """Return the content of each drop-in, by path relative to /etc/systemd.

    cpus: the CPUs for host services; must not be empty.
    version: the version of the cgroup hierarchy that has the cpuset controller.
    needed: additional CPUs by host unit, for cgroup v2.
    """
    if not cpus:
        raise ValueError("host services need at least one CPU")
    if version == 2:
        return {
            _unit_drop_in_path(unit): _format_drop_in(part, "AllowedCPUs", str(cpus | (needed or {}).get(unit, cpus)))
            for unit, part in HOST_UNITS.items()
        }
    manager = {PurePosixPath("system.conf.d", FILE_NAME): _format_drop_in("Manager", "CPUAffinity", str(cpus))}
    return manager | {
        _unit_drop_in_path(unit): _format_drop_in("Service", "CPUAffinity", _EVERY_CPU) for unit in _RUNTIMES
    }


def every_path() -> tuple[PurePosixPath, ...]:
    """Return every path that `drop_ins` can return, relative to /etc/systemd."""
    one = CPUSet.of([0])
    return tuple(sorted({*drop_ins(one, 1), *drop_ins(one, 2)}))


def host_unit_of(group: PurePosixPath) -> str:
    """Return the top-level host unit (such as system.slice) that contains the cgroup; "" if there is none."""
    return group.parts[0] if group.parts and group.parts[0] in HOST_UNITS else ""


def _unit_drop_in_path(unit: str) -> PurePosixPath:
    return PurePosixPath("system", f"{unit}.d", FILE_NAME)


def _format_drop_in(section: str, key: str, value: str) -> str:
    return f"{MARK}\n[{section}]\n{key}={value}\n"


# Only files that start with pinfold's marker comment are replaced or removed.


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

"""systemd drop-ins that keep host services off exclusive CPUs: which files, and what they say.

cgroup v2: `AllowedCPUs=` of the units that hold everything that is not a container (systemd.resource-control(5)); kubepods and
pinfold's own cgroups are beside them, not below. cgroup v1: systemd has no such property there, so the services get an affinity
from PID 1 (`CPUAffinity=`, systemd-system.conf(5)). Children inherit it, and since Linux 6.2 a cpuset only narrows it: container
runtimes get every CPU back, or their containers would stay on the reserved ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePosixPath

from agent.errors import AgentError
from agent.model.cpuset import MAX_CPUS, CPUSet
from agent.node.state.files import FileOps, read_up_to, replace_file, sync_directory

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


def drop_ins(cpus: CPUSet, version: int) -> Mapping[PurePosixPath, str]:
    """Path below /etc/systemd -> content. cpus: for host services, not empty. version: of the cgroup hierarchy with cpuset."""
    if not cpus:
        raise ValueError("no CPUs for host services")
    if version == 2:
        return {_of_unit(unit): _text(part, "AllowedCPUs", str(cpus)) for unit, part in HOST_UNITS.items()}
    manager = {PurePosixPath("system.conf.d", FILE_NAME): _text("Manager", "CPUAffinity", str(cpus))}
    return manager | {_of_unit(unit): _text("Service", "CPUAffinity", _EVERY_CPU) for unit in _RUNTIMES}


def every_path() -> tuple[PurePosixPath, ...]:
    """Every file that `drop_ins` may name, below /etc/systemd."""
    one = CPUSet.of([0])
    return tuple(sorted({*drop_ins(one, 1), *drop_ins(one, 2)}))


def host_unit_of(group: PurePosixPath) -> str:
    """The host unit that a cgroup is in, "" where it is in none: its tasks would be narrowed too."""
    return group.parts[0] if group.parts and group.parts[0] in HOST_UNITS else ""


def _of_unit(unit: str) -> PurePosixPath:
    return PurePosixPath("system", f"{unit}.d", FILE_NAME)


def _text(section: str, key: str, value: str) -> str:
    return f"{MARK}\n[{section}]\n{key}={value}\n"


# Only files that begin with our own mark are replaced or removed: a file of the same name without it is not ours.


_MAX_BYTES = 64 * 1024


class DropInError(AgentError):
    """A drop-in cannot be read or written."""

    hint = "run as root, with /etc/systemd writable"


class Verb(StrEnum):
    """What becomes of one file."""

    WRITE = "write"
    REPLACE = "replace"
    REMOVE = "remove"
    KEEP = "keep"  # it says what it shall


@dataclass(frozen=True, slots=True)
class FileChange:
    """One file. content: what it shall say; "" where it is removed."""

    path: Path
    verb: Verb
    content: str = ""


def plan(
    directory: Path, wanted: Mapping[PurePosixPath, str], every_path: Iterable[PurePosixPath], mark: str
) -> tuple[FileChange, ...]:
    """What has to change so that of `every_path` exactly `wanted` is there. directory: /etc/systemd. Raises DropInError."""
    changes: list[FileChange] = []
    for name in sorted({*every_path, *wanted}):
        path = directory / name
        here, content = _read(path, mark), wanted.get(name)
        if content is None:
            if here is not None:
                changes.append(FileChange(path, Verb.REMOVE))
        elif here is None:
            changes.append(FileChange(path, Verb.WRITE, content))
        else:
            changes.append(FileChange(path, Verb.KEEP if here == content else Verb.REPLACE, content))
    return tuple(changes)


def apply(changes: Iterable[FileChange], files: FileOps | None = None, *, prune: bool = True) -> None:
    """Make the changes, durable when it returns; one that was cut off can be done again. Raises DropInError.

    prune: also remove a directory that has become empty.
    """
    files = files or FileOps()
    for change in changes:
        try:
            if change.verb is Verb.REMOVE:
                _remove(change.path, files, prune=prune)
            elif change.verb is not Verb.KEEP:
                _write(change.path, change.content, files)
        except OSError as error:
            raise DropInError(f"{change.path}: {error.strerror}") from error


def _read(path: Path, mark: str) -> str | None:
    try:
        text = read_up_to(FileOps(), path, _MAX_BYTES).decode("utf-8", "replace")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise DropInError(f"{path}: {error.strerror}", hint="expected a plain file, or none") from error
    if not text.startswith(mark):
        raise DropInError(f"{path}: not written by pinfold", hint="move it away, or give it another name, first")
    return text


def _write(path: Path, content: str, files: FileOps) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(files, path, content.encode(), 0o644)
    sync_directory(files, path.parent)


def _remove(path: Path, files: FileOps, *, prune: bool) -> None:
    files.unlink(path)
    sync_directory(files, path.parent)
    if prune:
        with contextlib.suppress(OSError):  # other drop-ins are in it
            path.parent.rmdir()

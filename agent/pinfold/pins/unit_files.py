"""Reads systemd's unit files and system.conf. `pinfold.pins.formats.unit_files` interprets them.

The files show the units that systemd has not loaded, and reading them costs systemd nothing. Transient units and the
properties of `systemctl set-property` are files too.
"""

import errno
import os
import re
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.rules.systemd_units import is_pod_unit
from pinfold.pins.formats.unit_files import (
    WITH_CGROUP,
    DropIn,
    UnitFiles,
    decode_assignments,
    template_of,
)
from pinfold.policies.host_units.conflicts import AFFINITY
from pinfold.support.parsing.systemd_syntax import Assignment
lazy from pinfold.pins.rules.start_commands import MAX_SCRIPT_CHARACTERS

RUNTIME_DIRECTORY = "run/systemd"  # a daemon-reload replaces the generators' directories in it
_SEARCH_PATH = (  # systemd.unit(5), in order of precedence
    *("etc/systemd/system.control", "run/systemd/system.control", "run/systemd/transient"),
    *("run/systemd/generator.early", "etc/systemd/system", "etc/systemd/system.attached", "run/systemd/system"),
    *("run/systemd/system.attached", "run/systemd/generator", "usr/local/lib/systemd/system", "lib/systemd/system"),
    *("usr/lib/systemd/system", "run/systemd/generator.late"),
)
_WITH_POD_UNITS = ("run/systemd/system.control", "run/systemd/transient")  # every container changes these
_MANAGER_PATH = ("etc/systemd", RUNTIME_DIRECTORY, "usr/local/lib/systemd", "usr/lib/systemd")
_TYPES = tuple(each.removeprefix(".") for each in WITH_CGROUP)
_MAX_BYTES = 1 << 20
_MAX_LINKS = 8
_HEADER_BYTES = 16  # of an ELF file; they include a NUL

type _Version = tuple[int, int, int]  # of a file: inode, size and ctime


@dataclass(slots=True)
class UnitFileScan:
    """The result of reading all unit files once."""

    files: UnitFiles = field(default_factory=UnitFiles)
    directories: list[str] = field(default_factory=list)  # the existing directories that were listed
    # Units whose file is a link to a missing file. The agent's sandbox hides /home, /root and /tmp.
    dangling: set[str] = field(default_factory=set)
    transient: set[str] = field(default_factory=set)
    unreadable: dict[str, str] = field(default_factory=dict)  # path -> why


class UnitFileReader:
    """Reads the unit files below `root`, and decodes only those that have changed. Thread-safe.

    with_commands: also decode the commands that start services.
    """

    def __init__(self, root: Path, *, with_commands: bool = False) -> None:
        self._with_commands = with_commands
        self._root = str(root).rstrip("/")
        self._decoded: dict[str, tuple[_Version, tuple[Assignment, ...]]] = {}

    def read_stamp(self, workloads: Collection[PurePosixPath]) -> list[object]:
        """Return a value that changes with a daemon-reload or a new unit, but not with pods. Much cheaper than `scan`."""
        stamp: list[object] = []
        for directory in (RUNTIME_DIRECTORY, *_SEARCH_PATH):
            if directory in _WITH_POD_UNITS:
                stamp.append(self._list_host_files(directory, workloads))
            else:
                stamp.append(self.read_directory_time(directory))
        return stamp

    def _list_host_files(self, directory: str, workloads: Collection[PurePosixPath]) -> dict[str, int]:
        """Return when each entry of a directory last changed, except for those of pods."""
        times = {}
        with suppress(OSError), os.scandir(f"{self._root}/{directory}") as entries:
            for entry in entries:
                if not is_pod_unit(entry.name, workloads):
                    times[entry.name] = self.read_directory_time(f"{directory}/{entry.name}")
        return times

    def read_directory_time(self, name: str) -> int:
        """Return when a directory last changed; 0 if it does not exist."""
        try:
            return os.stat(f"{self._root}/{name}").st_mtime_ns  # noqa: PTH116 - one system call
        except OSError:
            return 0

    def scan(self, workloads: Collection[PurePosixPath]) -> UnitFileScan:
        """Read all unit files except those of pods. Errors are part of the result."""
        walk = _Walk(self._root, workloads, self._with_commands, self._decoded)
        for rank, directory in enumerate(_SEARCH_PATH):
            if directory != "lib/systemd/system" or not Path(self._root or "/", "lib").is_symlink():
                walk.read_unit_directory(rank, f"{self._root}/{directory}")
        walk.read_manager_configuration()
        self._decoded = walk.decoded
        return walk.scan


def read_script(path: str) -> str | None:
    """Return the beginning of a regular file, or None. That of a compiled program is only its first bytes.

    Files of size 0 are not opened, because those in /proc can block.
    """
    with suppress(OSError, ValueError):
        if stat.S_ISREG((found := os.stat(path)).st_mode) and found.st_size:  # noqa: PTH116 - one system call
            with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - as above
                start = file.read(_HEADER_BYTES)
                rest = b"" if b"\0" in start else file.read(MAX_SCRIPT_CHARACTERS)
            return (start + rest).decode(errors="replace")[:MAX_SCRIPT_CHARACTERS]
    return None


@dataclass(slots=True)
class _Walk:
    root: str
    workloads: Collection[PurePosixPath]
    with_commands: bool
    earlier: dict[str, tuple[_Version, tuple[Assignment, ...]]]
    decoded: dict[str, tuple[_Version, tuple[Assignment, ...]]] = field(default_factory=dict)
    scan: UnitFileScan = field(default_factory=UnitFileScan)

    def read_unit_directory(self, rank: int, directory: str) -> None:
        files = self.scan.files
        for entry in self._list(directory):
            name, (unit, _, suffix) = entry.name, entry.name.rpartition(".")
            if is_pod_unit(name, self.workloads):
                continue
            if suffix == "d" and (unit.endswith(WITH_CGROUP) or unit in _TYPES):
                drop_ins = (each for each in self._list(entry.path) if _is_drop_in(each.name))
                files.drop_ins.setdefault(unit, []).extend(
                    DropIn(rank, each.name, self._decode(self._resolve(each), unit) or ()) for each in drop_ins
                )
            elif suffix in ("wants", "requires", "upholds"):
                files.instances.update(each.name for each in self._list(entry.path) if "@" in each.name)
            elif name.endswith(WITH_CGROUP) and name not in files.fragments and name not in files.aliases:
                self._read_unit(name, self._resolve(entry), is_link=entry.is_symlink())
                if directory.endswith(TRANSIENT_UNITS):
                    self.scan.transient.add(name)

    def _read_unit(self, name: str, path: str, *, is_link: bool) -> None:
        files, (directory, _, target) = self.scan.files, path.rpartition("/")
        if not is_link or directory.removeprefix(f"{self.root}/") not in _SEARCH_PATH:
            files.fragments[name] = self._decode(path, name)
        elif target == template_of(name):  # also a link to the same name: the file is found in its own directory
            files.instances.add(name)
        else:
            files.aliases[name] = target

    def read_manager_configuration(self) -> None:
        main: list[str] = []
        drop_ins: dict[str, str] = {}
        for directory in (f"{self.root}/{each}" for each in _MANAGER_PATH):
            main += [self._resolve(each) for each in self._list(directory) if each.name == "system.conf"]
            for each in self._list(f"{directory}/system.conf.d"):
                if _is_drop_in(each.name):
                    drop_ins.setdefault(each.name, self._resolve(each))
        lines = self.scan.files.manager
        for path in (*main[:1], *(drop_ins[name] for name in sorted(drop_ins))):
            lines += self._decode(path, "") or ()
        with suppress(OSError):
            arguments = Path(f"{self.root}/proc/cmdline").read_text(errors="replace")
            for value in re.findall(r"(?<!\S)systemd\.cpu[-_]affinity=(\S+)", arguments)[-1:]:
                lines += [Assignment("Manager", AFFINITY, each) for each in ("", value)]

    def _list(self, directory: str) -> Iterable[os.DirEntry[str]]:
        try:
            with os.scandir(directory) as entries:
                self.scan.directories.append(directory)
                return list(entries)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR):
                self.scan.unreadable[directory] = error.strerror or str(error)
            return ()

    def _resolve(self, entry: os.DirEntry[str]) -> str:
        """Follow symbolic links. An absolute target is relative to the root."""
        path = entry.path
        with suppress(OSError):  # no longer a link
            for _ in range(_MAX_LINKS if entry.is_symlink() else 0):
                target = os.readlink(path)  # noqa: PTH115 - one system call
                base = self.root if target.startswith("/") else f"{path.rpartition('/')[0]}/"
                path = os.path.normpath(base + target)
        return path

    def _decode(self, path: str, unit: str) -> tuple[Assignment, ...] | None:
        """Return the relevant lines of a file; None if it is masked or cannot be read."""
        try:
            found = os.stat(path)  # noqa: PTH116 - pathlib would cost more than the kernel
            if not stat.S_ISREG(found.st_mode) or not found.st_size:
                return None
            if found.st_size > _MAX_BYTES:
                raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
            version, known = (found.st_ino, found.st_size, found.st_ctime_ns), self.earlier.get(path)
            if known is None or known[0] != version:
                text = Path(path).read_bytes().decode(errors="replace")
                known = version, decode_assignments(text, with_commands=self.with_commands)
        except FileNotFoundError:
            if unit.endswith(WITH_CGROUP) and path != f"{self.root}/dev/null":
                self.scan.dangling.add(unit)
            return None
        except OSError as error:
            self.scan.unreadable[path] = error.strerror or str(error)
            return None
        self.decoded[path] = known
        return known[1]


def _is_drop_in(name: str) -> bool:
    return name.endswith(".conf") and not name.startswith(".")

"""Stores the cgroup settings of a scope or a pod's slice as drop-in files, which systemd reads at its next daemon-reload.

Setting a property would make systemd rewrite the whole cgroup from the unit. That clears `memory.oom.group`, and revokes
the devices that a hook or a hotplug agent added to the device filter.

The files have the names that `systemctl set-property` uses, so the last writer wins: pinfold, or the runtime in a resize.
"""

import os
import threading
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pinfold.checkpoints.files import FileOps, replace_file
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.support.file_types import exists

TRANSIENT_UNITS = "run/systemd/transient"
_HEADER = "# Written by pinfold, so that the setting survives `systemctl daemon-reload`.\n"
_OWN_FILES = ("50-AllowedCPUs.conf", "50-AllowedMemoryNodes.conf", "50-CPUQuota.conf")
_RECENT_SECONDS = 2.0  # systemd writes a drop-in first, and the cgroup later in the same call


@lru_cache(maxsize=2048)
def _join(directory: Path, name: str) -> Path:
    """A start can wait for hundreds of drop-ins, and pathlib is slow to build their paths."""
    return directory / name


class DropInError(CgroupError):
    """A drop-in file could not be written."""

    hint = f"make /{TRANSIENT_UNITS} writable for the agent, as the shipped unit and the chart do"


class DropIns:
    """The drop-in files of transient units.

    root: the root of the file system that contains systemd's runtime directory.
    """

    def __init__(self, root: Path) -> None:
        self._directory = root / TRANSIENT_UNITS
        self._units: set[str] = set()  # the units that may have files of pinfold
        self._is_listed = False  # whether `_units` includes those of previous agent processes
        self._store_lock = threading.Lock()  # the start gate and the loop would use the same temporary file

    def is_transient(self, unit: str) -> bool:
        """Return whether the unit runs, and systemd stores its properties in this directory."""
        return exists(_join(self._directory, unit))

    def store(self, unit: str, assignments: Mapping[str, str]) -> None:
        """Write one drop-in for each setting. Do nothing if the unit has stopped. Raises DropInError.

        assignments: the lines of each setting, by its name.
        """
        if not self.is_transient(unit):
            return
        self._units.add(unit)
        directory = _join(self._directory, f"{unit}.d")
        section = "[Slice]" if unit.endswith(".slice") else "[Scope]"
        try:
            with suppress(FileExistsError):
                directory.mkdir(0o755)
            for name, lines in assignments.items():
                content = f"{_HEADER}{section}\n{lines}\n".encode()
                path = _join(directory, f"50-{name}.conf")
                temporary = _join(directory, f".50-{name}.conf.new")
                with self._store_lock:
                    replace_file(FileOps(), path, content, 0o644, sync=False, temporary=temporary)
        except OSError as error:
            if self.is_transient(unit):
                raise DropInError(directory, f"cannot write a drop-in: {error.strerror}") from error

    def remove_orphans(self, running: Collection[str]) -> None:
        """Remove pinfold's files of units that have stopped. systemd removes only the drop-ins that it has loaded.

        running: units that need not be checked.
        """
        if not self._is_listed:
            self._is_listed = True
            for pattern in ("*.scope.d", "*-pod*.slice.d"):
                self._units.update(path.name.removesuffix(".d") for path in self._directory.glob(pattern))
        for unit in self._units.difference(running):
            if self.is_transient(unit):
                continue
            self._units.remove(unit)
            for path in (self._directory / f"{unit}.d" / name for name in _OWN_FILES):
                with suppress(OSError):
                    if path.read_bytes().startswith(_HEADER.encode()):
                        path.unlink()
            with suppress(OSError):
                (self._directory / f"{unit}.d").rmdir()

    def has_other_writer(self, unit: str) -> bool:
        """Return whether another program, such as the kubelet in a resize, has just set a property of the unit."""
        since = time.time() - _RECENT_SECONDS
        try:
            with os.scandir(self._directory / f"{unit}.d") as entries:
                return any(each.name not in _OWN_FILES and each.stat().st_mtime > since for each in entries)
        except FileNotFoundError as error:
            return not str(error.filename).endswith(".d")  # a file that vanished was being written
        except OSError:
            return True

    def read_update_time(self, unit: str) -> float:
        """Return when another program last set a property of the unit, in seconds since the epoch; 0 if unknown."""
        with suppress(OSError), os.scandir(self._directory / f"{unit}.d") as entries:
            theirs = (each for each in entries if each.name not in _OWN_FILES and not each.name.startswith("."))
            return max((each.stat().st_mtime for each in theirs), default=0.0)
        return 0.0

"""The files that set `RefuseManualStop=` on pinfold's slices.

The pattern in `systemctl stop 'pinfold*'` matches the slices as well as the agent, and the stop of a slice stops all units in
it. systemd takes the setting only from a file, or when it creates a transient unit. A shutdown ignores it.

Each slice has its own file. One drop-in in `pinfold-.slice.d` would also apply to the slice that Podman creates for a pod
inside a pin, and Podman could then not remove that pod.

With these files, that command stops only the services, and exits with 4. The pattern `'pinfold*.service'` avoids the error.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pinfold.enforcement.rules.systemd_units import needs_stop_guard
from pinfold.pins.drop_in_files import FileAction, FileChange, apply_drop_in_changes
from pinfold.policies.pods.host_workloads import uid_of_workload_slice

_TEXT = "# Written by pinfold, so that `systemctl stop 'pinfold*'` stops no workload.\n[Unit]\nRefuseManualStop=yes\n"
_DROP_IN = "10-pinfold.conf"


def guard_path(directory: Path, unit: str) -> Path:
    """Return the path of a unit's guard in a directory of unit files.

    A pin's slice gets a unit file, which `systemctl revert` does not delete.
    """
    return directory / unit if uid_of_workload_slice(unit) else directory / f"{unit}.d" / _DROP_IN


def list_missing_guards(directory: Path, units: Iterable[str]) -> list[Path]:
    """Return the guards that these units need. A path that exists is omitted, even if it is the administrator's file."""
    paths = (guard_path(directory, unit) for unit in dict.fromkeys(units) if needs_stop_guard(unit))
    return [path for path in paths if not os.path.lexists(path)]


def list_guards(directory: Path) -> list[Path]:
    """Return the guards in a directory of unit files, except those that the administrator has edited."""
    found = []
    for path in sorted([*directory.glob("pinfold*.slice"), *directory.glob(f"pinfold*.d/{_DROP_IN}")]):
        with suppress(OSError):
            if path.read_text(errors="replace") == _TEXT:
                found.append(path)
    return found


def write_guards(paths: Iterable[Path]) -> None:
    """Write guards. A unit that systemd has already loaded gets its guard at the next reload. Raises HostServicesError."""
    apply_drop_in_changes(FileChange(path, FileAction.WRITE, _TEXT) for path in paths)


def remove_guards(paths: Iterable[Path]) -> None:
    """Remove those of these guards that exist. Raises HostServicesError."""
    for path in filter(os.path.lexists, paths):
        apply_drop_in_changes([FileChange(path, FileAction.REMOVE)], prune=path.name == _DROP_IN)

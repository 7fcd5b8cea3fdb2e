"""Start inhibitors: the links that keep evicted services from starting, also at boot and while the agent is down.

The drop-in of a pin has `AssertPathExists=!STATE/evicted/UID`. That path is a link to the anchor, which is a link to this
module. The path stops existing, and so the service can start, as soon as nothing is left that would remove it:

- The state directory is deleted.
- This module is deleted, by any kind of removal, or by the installation of a release that lacks it.
- An earlier release that is installed elsewhere saves the state, as it does before it starts a victim again. It takes the
  anchor for the remains of an interrupted save, and deletes it.

Do not move or rename this module: an upgrade would then let every evicted service start.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from agent.node.state import file_names
from agent.node.state.files import FileOps, sync_directory


def inhibitor_path(state_directory: Path, uid: str) -> Path:
    """Return the path that exists while the service of this pin must not start."""
    # systemd ignores an assertion whose path contains "..".
    directory = state_directory.resolve() if ".." in state_directory.parts else state_directory.absolute()
    return directory / file_names.INHIBITORS / uid


def list_inhibitors(state_directory: Path) -> set[str]:
    """Return the UIDs of the pins whose services must not start."""
    with suppress(OSError):
        return {path.name for path in (state_directory / file_names.INHIBITORS).iterdir() if path.exists()}
    return set()


def set_inhibitors(state_directory: Path, uids: Collection[str], files: FileOps) -> None:
    """Durably inhibit the services of these pins, and no others. Raises OSError."""
    directory = state_directory / file_names.INHIBITORS
    anchor = state_directory / file_names.INHIBITOR_ANCHOR
    present: set[str] = set()
    with suppress(FileNotFoundError):
        present = {path.name for path in directory.iterdir()}
    for uid in present.difference(uids):
        files.unlink(directory / uid)
    is_changed = not present.issubset(uids)
    if uids:
        directory.mkdir(0o700, exist_ok=True)
        is_changed |= _link(anchor, Path(__file__).absolute(), files)
    for uid in uids:
        is_changed |= _link(directory / uid, Path("..", anchor.name), files)
    if not uids and anchor.is_symlink():
        files.unlink(anchor)
    if is_changed:
        sync_directory(files, directory)
        sync_directory(files, state_directory)


def _link(path: Path, target: Path, files: FileOps) -> bool:
    """Make `path` a link to `target`, and return whether it was not one before."""
    if path.is_symlink() and path.readlink() == target:
        return False
    if os.path.lexists(path):
        files.unlink(path)
    path.symlink_to(target)
    return True

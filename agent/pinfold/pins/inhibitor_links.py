"""Start inhibitors: the links that keep evicted services from starting, also at boot and while the agent is down.

The drop-in of a pin has `AssertPathExists=!STATE/evicted/UID`. That path is a link to the anchor, which is a link to the
installed `pinfold/__init__.py`. The path stops existing, and so the service can start, as soon as nothing is left that would
remove it: when the state directory or the program is deleted.

An upgrade must keep the anchor's target, or every evicted service could start. Stored links can also lead to
`agent/node/state/holds.py`, or through `lib/python3.11` and its siblings, until an agent has converted them. release/tree.py
therefore keeps those paths too.

The assertion has no effect while systemd cannot see the state directory or the program, as in the agent's private /tmp or on a
file system that is not mounted yet. The agent then stops the service again, and lists a problem. If `state.directory` changes,
`pinfold pin UNIT` must rewrite the drop-in.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, sync_directory

# In the package and the bundle, the resolved path names no version of Python.
_PROGRAM = Path(__file__).resolve().parents[1] / "__init__.py"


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
        if _link(anchor, _PROGRAM, state_directory, files):
            sync_directory(files, state_directory)  # before a link that is in force leads to it
            is_changed = True
    for uid in uids:
        is_changed |= _link(directory / uid, Path("..", anchor.name), state_directory, files)
    if is_changed:
        sync_directory(files, directory)
        sync_directory(files, state_directory)
    if (former := state_directory / file_names.FORMER_INHIBITOR_ANCHOR).is_symlink():
        files.unlink(former)
    if not uids and anchor.is_symlink():
        files.unlink(anchor)


def _link(path: Path, target: Path, state_directory: Path, files: FileOps) -> bool:
    """Make `path` a link to `target` in one atomic step, and return whether it was not one before."""
    if path.is_symlink() and path.readlink() == target:
        return False
    new = state_directory / file_names.NEXT_LINK
    if files.exists(new):
        files.unlink(new)
    new.symlink_to(target)
    files.rename(new, path)
    return True

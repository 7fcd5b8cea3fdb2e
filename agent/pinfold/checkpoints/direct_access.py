"""Reads and locks state files without the agent, with a size limit. Invalid files are reported as input errors."""

import time
from pathlib import Path

from pinfold.checkpoints.files import FileOps, read_first_bytes
from pinfold.checkpoints.formats.state import (
    MAX_BYTES,
    DamagedStateError,
    NewerStateError,
    UnreadableStateError,
    decode,
)
from pinfold.checkpoints.store import NAME, StateLockedError, StateStore
from pinfold.errors import BadInputError
from pinfold.model.state import State
from pinfold.support.file_types import is_dir


def read_state_file(path: Path) -> bytes:
    """Read a state file. Raises BadInputError if it is unreadable.

    At most the size limit plus one byte is read, so that the caller can detect an oversized file.
    """
    try:
        return read_first_bytes(FileOps(), path, MAX_BYTES + 1)
    except OSError as error:
        raise BadInputError(
            f"{path}: {error.strerror}",
            hint="check the path, and run the command as root: state files are readable by root only",
        ) from error


def read_state(path: Path) -> State:
    """Read pinfold's state from a state file or a state directory.

    Raises BadInputError if the file is unreadable, damaged or from a newer version.
    """
    file = path / NAME if is_dir(path) else path
    try:
        return decode(read_state_file(file))
    except (DamagedStateError, UnreadableStateError, NewerStateError) as error:
        raise BadInputError(f"{file}: {error}", hint=error.hint) from error


def lock_state(directory: Path, timeout_seconds: float) -> StateStore:
    """Lock the state directory. If an agent still holds the lock, wait for that agent to exit.

    Raises StateLockedError on timeout.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            return StateStore(directory)
        except StateLockedError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(0.1)

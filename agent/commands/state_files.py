"""Reads state files for commands: at most the size of the largest state, and a wrong file is bad input."""

from __future__ import annotations

import time
from pathlib import Path

from agent.errors import BadInputError
from agent.formats.state import MAX_BYTES, DamagedStateError, NewerStateError, UnreadableStateError, decode
from agent.model.state import State
from agent.node.state.files import FileOps, read_up_to
from agent.node.state.store import NAME, StateLockedError, StateStore


def read_file(path: Path) -> bytes:
    """A file of at most the size of the largest state; what is longer is read one byte longer. Raises BadInputError."""
    try:
        return read_up_to(FileOps(), path, MAX_BYTES + 1)
    except OSError as error:
        raise BadInputError(f"{path}: {error.strerror}", hint="state files are readable by root only") from error


def read_state(path: Path) -> State:
    """Our state in this file, or in the one of this directory. Raises BadInputError, also for one that is damaged or newer."""
    file = path / NAME if path.is_dir() else path
    try:
        return decode(read_file(file))
    except (DamagedStateError, UnreadableStateError, NewerStateError) as error:
        raise BadInputError(f"{file}: {error}", hint=error.hint) from error


def hold_state(directory: Path, timeout_seconds: float) -> StateStore:
    """Lock the state directory once a terminating agent has unlocked it. Raises StateLockedError after the timeout."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            return StateStore(directory)
        except StateLockedError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(0.1)

"""The error with which the agent last exited, for `pinfold doctor`. The next successful start removes it.

Another process cannot reproduce every error: the cause may be a bug, or a limit or a sandbox that only the agent has.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from pinfold.checkpoints.file_names import LAST_FAILURE
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file

_MAX_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class LastFailure:
    """Why the agent exited."""

    time: str  # RFC 3339
    message: str
    hint: str
    config_digest: str  # of the configuration with which it could not start; empty after a crash


def save_failure(directory: Path, failure: LastFailure) -> None:
    """Save the failure, if the state directory exists and is writable."""
    path = directory / LAST_FAILURE
    with suppress(OSError):
        data = json.dumps(asdict(failure)).encode()
        replace_file(FileOps(), path, data, sync=False, temporary=directory / f"{LAST_FAILURE}.new")


def read_failure(directory: Path) -> LastFailure | None:
    """Return the saved failure, or None if there is none that can be read."""
    try:
        saved = json.loads(read_first_bytes(FileOps(), directory / LAST_FAILURE, _MAX_BYTES))
        return LastFailure(str(saved["time"]), str(saved["message"]), str(saved["hint"]), str(saved["config_digest"]))
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        return None


def clear_failure(directory: Path) -> None:
    """Remove the saved failure, if possible."""
    with suppress(OSError):
        (directory / LAST_FAILURE).unlink()

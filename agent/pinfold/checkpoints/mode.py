"""The agent's operating mode, set by `pinfold pause` and `pinfold release` and persisted across restarts."""

from enum import StrEnum
from pathlib import Path

from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.errors import AgentError


class Mode(StrEnum):
    """The agent's operating mode."""

    RUNNING = "running"
    PAUSED = "paused"  # no new exclusive allocations; existing ones are still enforced
    RELEASED = "released"  # paused, and the agent's cpuset restrictions are removed


class ModeFileError(AgentError):
    """The agent's operating mode (running, paused or released) cannot be saved."""

    hint = "check the state directory's permissions and free space, then repeat the command"


class ModeFile:
    """The file in the state directory that stores the agent's operating mode. The file is absent in mode `running`."""

    def __init__(self, path: Path, files: FileOps | None = None) -> None:
        self.path = path
        self._files = files or FileOps()

    def save_from_cli(self, mode: Mode) -> None:
        """Save the mode on behalf of a CLI command while the agent is not running. Raises ModeFileError."""
        try:
            self.write(mode)
        except OSError as error:
            raise ModeFileError(f"{self.path}: {error.strerror}") from error

    def write(self, mode: Mode) -> None:
        """Save the mode durably. Raises OSError on failure, leaving either the old or the new mode in the file."""
        if mode is Mode.RUNNING:
            self.path.unlink(missing_ok=True)
        else:
            replace_file(self._files, self.path, f"{mode}\n".encode())
        sync_directory(self._files, self.path.parent)

    @property
    def mode(self) -> Mode:
        """The saved mode. An unreadable file counts as `paused`, because the file exists only after a pause or release."""
        try:
            text = read_first_bytes(self._files, self.path, 64).decode("ascii", "replace").strip()
        except FileNotFoundError:
            return Mode.RUNNING
        except OSError:
            return Mode.PAUSED
        return Mode(text) if text in list(Mode) else Mode.PAUSED

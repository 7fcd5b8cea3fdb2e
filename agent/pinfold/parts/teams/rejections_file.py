"""The file `queue_rejections`: the waiting manifest pods that a valid queue has rejected.

Their rejections stand if the agent restarts while the queues cannot be read. Queues are optional, so their data is not
in the state file.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, sync_directory
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError

_SCHEMA = 1


class QueueRejectionsError(AgentError):
    """The `queue_rejections` file is unreadable, damaged or too new."""

    hint = "pods that were waiting count as rejected until a valid queue allows them; check the disk"


class QueueRejectionsFile:
    """The `queue_rejections` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps) -> None:
        self.path = directory / file_names.QUEUE_REJECTIONS
        self.damaged_path = directory / file_names.DAMAGED_QUEUE_REJECTIONS
        self._files = files
        self._file = SmallFile(self.path, files, _SCHEMA, QueueRejectionsError)

    def load(self) -> frozenset[str]:
        """Return the "namespace/name" of each rejected pod. Raises QueueRejectionsError."""
        return self._file.load(lambda root: frozenset(pod.text() for pod in root["pods"].elements()), frozenset())

    def set_aside(self) -> None:
        """Rename a file that cannot be used to `damaged_path`. Raises OSError."""
        with suppress(FileNotFoundError):
            self._files.rename(self.path, self.damaged_path)

    def save(self, pods: frozenset[str]) -> None:
        """Replace the file durably. Raises OSError."""
        self._file.save({"pods": sorted(pods)})
        sync_directory(self._files, self.path.parent)

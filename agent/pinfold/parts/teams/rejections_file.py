"""The file `queue_rejections`: the waiting manifest pods that a valid queue has rejected.

Their rejections stand if the agent restarts while the queues cannot be read. Queues are optional, so their data is not
in the state file.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.errors import AgentError
from pinfold.support.parsing.fields import Field, FieldError

_SCHEMA = 1
_MAX_BYTES = 4 << 20


class QueueRejectionsError(AgentError):
    """The `queue_rejections` file is unreadable, damaged or too new."""

    hint = "pods that were waiting count as rejected until a valid queue allows them; check the disk"


class QueueRejectionsFile:
    """The `queue_rejections` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps) -> None:
        self.path = directory / file_names.QUEUE_REJECTIONS
        self.damaged_path = directory / file_names.DAMAGED_QUEUE_REJECTIONS
        self._files = files

    def load(self) -> frozenset[str]:
        """Return the "namespace/name" of each rejected pod. Raises QueueRejectionsError."""
        try:
            root = Field(json.loads(read_first_bytes(self._files, self.path, _MAX_BYTES)))
            if (schema := root["schema"].integer()) != _SCHEMA:
                raise root["schema"].error(f"is {schema}, but this version supports only {_SCHEMA}")
            return frozenset(pod.text() for pod in root["pods"].elements())
        except FileNotFoundError:
            return frozenset()
        except (OSError, ValueError, RecursionError, FieldError) as error:
            raise QueueRejectionsError(f"{self.path} cannot be used: {error}") from error

    def set_aside(self) -> None:
        """Rename a file that cannot be used to `damaged_path`. Raises OSError."""
        with suppress(FileNotFoundError):
            self._files.rename(self.path, self.damaged_path)

    def save(self, pods: frozenset[str]) -> None:
        """Replace the file durably. Raises OSError."""
        replace_file(self._files, self.path, json.dumps({"schema": _SCHEMA, "pods": sorted(pods)}).encode())
        sync_directory(self._files, self.path.parent)

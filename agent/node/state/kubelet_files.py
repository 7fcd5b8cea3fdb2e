"""The kubelet's state files beside ours (`state.kubeletFiles`), for exporters that watch them: never read, never the truth."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from agent.node.state.files import FileOps, replace_file


class KubeletFiles:
    """Files in one directory, each replaced whole by a rename and only where its content differs.

    They are not flushed to the disk: after a power cut the next decision or start writes them again.
    """

    def __init__(self, directory: Path, files: FileOps | None = None) -> None:
        self._directory = directory
        self._files = files or FileOps()
        self._written: dict[str, bytes] = {}

    def write(self, contents: Mapping[str, bytes]) -> str:
        """Bring them up to date; why one could not be written, "" where all were. The next call tries again."""
        for name, data in contents.items():
            if self._written.get(name) == data:
                continue
            try:
                replace_file(self._files, self._directory / name, data, sync=False)
            except OSError as error:
                self._written.pop(name, None)
                return f"{self._directory / name}: {error.strerror}"
            self._written[name] = data
        return ""

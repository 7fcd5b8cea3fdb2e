"""Writes copies of the state in the kubelet's checkpoint formats (`state.kubeletFiles`), for exporters that watch them.

The agent never reads these files.
"""

from collections.abc import Mapping
from pathlib import Path

from pinfold.checkpoints.files import FileOps, replace_file


class KubeletFiles:
    """The kubelet-format state files in one directory. Each is replaced atomically, and only if its content changes.

    They are not fsynced: after a power failure, the next decision or restart rewrites them.
    """

    def __init__(self, directory: Path, files: FileOps | None = None) -> None:
        self._directory = directory
        self._files = files or FileOps()
        self._written: dict[str, bytes] = {}

    def write(self, contents: Mapping[str, bytes]) -> str:
        """Update the files, and return the first error or "". A failed write is retried on the next call."""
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

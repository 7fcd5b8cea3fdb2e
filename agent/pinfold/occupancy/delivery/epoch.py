"""The epoch of occupancy reports, which increases with every start of the agent.

Within an epoch, reports are numbered by an in-memory counter. The state's generation cannot serve as this counter,
because a pause, a reload or a failed save changes the report but not the state.

The epoch is derived from both the clock and the file `report_epoch`, so it increases even if the disk is unwritable or
the clock was set back.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, sync_directory, write_all
from pinfold.model.state import Epoch, EpochError


class ReportEpoch:
    """The epoch of this agent process's occupancy reports.

    The epoch is greater than both `state_epoch` and the previous process's epoch, which is saved in `directory`.
    """

    def __init__(self, directory: Path, files: FileOps, state_epoch: Epoch, now_seconds: float) -> None:
        self._path = directory / file_names.REPORT_EPOCH
        self._files = files
        previous = state_epoch
        with suppress(OSError, EpochError):
            saved = read_first_bytes(files, self._path, len(str(state_epoch)))
            previous = max(previous, Epoch.parse(saved.decode("ascii", "replace")))
        self.epoch = Epoch.after(previous, now_millis=int(now_seconds * 1000), nonce=secrets.token_hex(8))
        self.saved = False

    def save(self) -> None:
        """Save the epoch. The file is overwritten in place, which usually works even on a full disk. Raises OSError."""
        fd = self._files.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW)
        try:
            write_all(self._files, fd, f"{self.epoch}\n".encode())
            self._files.fsync(fd)
        finally:
            self._files.close(fd)
        sync_directory(self._files, self._path.parent)
        self.saved = True

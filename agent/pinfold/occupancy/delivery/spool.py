"""A spool directory of occupancy reports. A reader acknowledges a report by removing its file.

Each file is a complete report, written atomically and fsynced, and the names sort chronologically. If the number of
files exceeds the limit, the oldest are deleted, because each report supersedes the earlier ones.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from pinfold.checkpoints.files import FileOps, replace_file, sync_directory
from pinfold.errors import AgentError
from pinfold.support.process.bounded_calls import BoundedCalls

_SUFFIX = ".json"
_PARTIAL = ".partial"


class ReportSpoolError(AgentError):
    """A report cannot be written to the spool directory. Later reports are still attempted."""

    hint = "check that reports.spool.directory exists, is writable and has free space"


class ReportSpool:
    """Writes occupancy reports as files to a spool directory, from which another program reads them.

    directory: created if it is missing.
    keep: the maximum number of unread files.
    on_dropped: called with the number of unread reports that were deleted.
    """

    def __init__(
        self,
        directory: Path,
        keep: int,
        files: FileOps | None = None,
        on_dropped: Callable[[int], None] = lambda count: None,
    ) -> None:
        self.directory = directory
        self._keep = keep
        self._files = files or FileOps()
        self._dropped = on_dropped
        self._calls = BoundedCalls()

    def put(self, name: str, report: bytes) -> Path:
        """Write a report durably and return its path. This is idempotent: an existing file of that name is kept.

        name: must sort chronologically.

        Raises ReportSpoolError if the write fails or times out. A failed write leaves no partial file.
        """
        try:
            return self._calls.run("put", lambda: self._write_and_prune(name, report))
        except TimeoutError as error:
            raise ReportSpoolError(f"{self.directory}: {error.strerror}") from error

    def _write_and_prune(self, name: str, report: bytes) -> Path:
        path = self.directory / f"{name}{_SUFFIX}"
        try:
            self.directory.mkdir(mode=0o750, parents=True, exist_ok=True)
            if not self._files.exists(path):
                self._write(path, report)
            self._delete_oldest_reports()
        except OSError as error:
            raise ReportSpoolError(f"{self.directory}: {error.strerror or error}") from error
        return path

    def unread_reports(self) -> list[Path]:
        """Return the unread reports, oldest first."""
        try:
            return sorted(self.directory.glob(f"*{_SUFFIX}"))
        except OSError:
            return []

    def _write(self, path: Path, report: bytes) -> None:
        replace_file(self._files, path, report, 0o640, temporary=path.with_suffix(_PARTIAL))
        sync_directory(self._files, self.directory)

    def _delete_oldest_reports(self) -> None:
        waiting = self.unread_reports()
        unread = waiting[: max(len(waiting) - self._keep, 0)]
        for path in unread:
            with contextlib.suppress(FileNotFoundError):  # a reader has just removed it
                self._files.unlink(path)
        if unread:
            self._dropped(len(unread))

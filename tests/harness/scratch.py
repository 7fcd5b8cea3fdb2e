"""Chooses the directory for the default suite's temporary files: in memory if possible, and always with a short path.

A run creates about a hundred thousand small files, and flushes thousands. A Unix socket path is limited to 107 bytes, so
`TMPDIR` is only the last choice. With `--basetemp`, a run uses that directory instead, and keeps the files.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

CANDIDATES = (Path("/dev/shm"), Path("/tmp"))
PREFIX = "pf_"
MIN_FREE_BYTES = 1 << 30  # a container's /dev/shm has 64 MiB


def is_usable(directory: Path) -> bool:
    """Return whether tests can write files in a directory, and run them."""
    if not os.access(directory, os.W_OK | os.X_OK):
        return False
    usage = os.statvfs(directory)
    return not usage.f_flag & os.ST_NOEXEC and usage.f_bavail * usage.f_frsize >= MIN_FREE_BYTES


def find_parent() -> Path | None:
    """Return the best directory for temporary files, or None for `TMPDIR`."""
    return next(filter(is_usable, CANDIDATES), None)


def is_scratch(path: Path) -> bool:
    """Return whether a path is in the scratch directory of this run."""
    root = Path(tempfile.gettempdir())
    return root.name.startswith(PREFIX) and path.is_relative_to(root)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Create a directory, make it the `TMPDIR` of this process and its children, and remove it afterwards."""
    with tempfile.TemporaryDirectory(prefix=PREFIX, dir=find_parent(), ignore_cleanup_errors=True) as name:
        Path(name).chmod(0o711)  # some tests connect as another user
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TMPDIR", name)
            patch.setattr(tempfile, "tempdir", name)
            yield Path(name)

"""Temporary directories on tmpfs and on disk."""

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

_TMPFS = Path("/dev/shm")


@contextmanager
def disks() -> Iterator[Mapping[str, Path]]:
    """Yield two temporary directories: one on tmpfs, and one in /tmp, which is normally on disk."""
    with (
        tempfile.TemporaryDirectory(dir=_TMPFS if _TMPFS.is_dir() else None) as memory,
        tempfile.TemporaryDirectory() as disk,
    ):
        yield {"tmpfs": Path(memory), "disk": Path(disk)}

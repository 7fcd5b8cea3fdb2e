"""Rejects a file that is above its size limit before it is read, and an endless one at that limit."""

import errno
import os
import stat
from pathlib import Path
from typing import BinaryIO

from pinfold.model.text.byte_sizes import format_size


class FileTooLargeError(OSError):
    """A file exceeds its size limit. As an OSError, it is reported like any other file that cannot be read."""

    def __init__(self, limit: int) -> None:
        super().__init__(errno.EFBIG, f"file is larger than {format_size(limit)}")


def check_file_size(file: Path | BinaryIO, limit: int) -> None:
    """Raise FileTooLargeError if a regular file has more than `limit` bytes.

    The caller must still limit its read, because a pipe has no size and a file can grow.
    """
    try:
        facts = file.stat() if isinstance(file, Path) else os.fstat(file.fileno())
    except OSError:  # the read reports the error, if there is one
        return
    if stat.S_ISREG(facts.st_mode) and facts.st_size > limit:
        raise FileTooLargeError(limit)


def read_limited(path: Path, limit: int) -> bytes:
    """Return the contents of a file, which may be a pipe or a device. Raises OSError, such as FileTooLargeError."""
    with path.open("rb") as stream:
        data = stream.read(limit + 1)
    if len(data) > limit:
        error = FileTooLargeError(limit)
        error.filename = str(path)
        raise error
    return data

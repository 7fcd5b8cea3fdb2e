"""Checks of a path that raise OSError if the answer is unknown, such as below an inaccessible directory.

`Path.exists` and its relatives return False for every error. Use these functions where it does harm to treat such a path
as missing.
"""

import errno
import stat
from pathlib import Path

_MISSING_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)


def exists(path: Path) -> bool:
    return _read_file_type(path) is not None


def is_dir(path: Path) -> bool:
    return _read_file_type(path) == stat.S_IFDIR


def is_file(path: Path) -> bool:
    return _read_file_type(path) == stat.S_IFREG


def is_symlink(path: Path) -> bool:
    return _read_file_type(path, follow_symlinks=False) == stat.S_IFLNK


def _read_file_type(path: Path, *, follow_symlinks: bool = True) -> int | None:
    """Return one of the `stat.S_IF*` constants, or None if there is no such file. Raises OSError."""
    try:
        return stat.S_IFMT(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except ValueError:  # no file has this name, which contains a NUL or cannot be encoded
        return None
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return None
        raise

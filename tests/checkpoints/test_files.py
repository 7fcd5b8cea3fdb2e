"""Atomic replacement of a file."""

import errno
from pathlib import Path

import pytest

from pinfold.checkpoints.files import FileOps, replace_file


class FailingSync(FileOps):
    def fsync(self, fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")


def test_a_failed_write_leaves_only_the_old_file(tmp_path: Path) -> None:
    replace_file(FailingSync(), tmp_path / "file", b"old", sync=False)
    with pytest.raises(OSError, match="No space left"):
        replace_file(FailingSync(), tmp_path / "file", b"new")
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"file": b"old"}


def test_leftover_temporary_symlink_is_removed_and_not_followed(tmp_path: Path) -> None:
    (tmp_path / ".file.new").symlink_to(tmp_path / "elsewhere")
    replace_file(FileOps(), tmp_path / "file", b"new")
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"file": b"new"}

"""File operations for tests. The simulated kernels make a million in a run, so theirs avoid the cost of `pathlib`."""

import errno
import itertools
import os
import shutil
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import yaml


def read_file(path: str | Path) -> str:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, os.fstat(descriptor).st_size + 1).decode()
    finally:
        os.close(descriptor)


def write_file(path: str | Path, content: str | bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    try:
        os.write(descriptor, content.encode() if isinstance(content, str) else content)
    finally:
        os.close(descriptor)


def write_files(root: Path, files: Mapping[str, str | bytes]) -> Path:
    """Write files by their paths below `root`, create their directories, and return `root`."""
    for directory in sorted({name.rpartition("/")[0] for name in files}):
        try:
            os.mkdir(f"{root}/{directory}")  # noqa: PTH102
        except OSError:
            (root / directory).mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        write_file(f"{root}/{name}", content)
    return root


def copy_fixture(fixture: Path, target: Path) -> Path:
    """Copy the files of a directory without symbolic links that no test changes, and return `target`."""
    return write_files(target, _read_fixture(fixture))


def read_files(root: Path) -> dict[str, bytes]:
    """Return the files below a directory, as `write_files` takes them."""
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


_read_fixture = cache(read_files)


def dump_yaml(*documents: object) -> str:
    """Like `yaml.safe_dump_all`, but with libyaml, which is several times as fast."""
    return yaml.dump_all(documents, Dumper=yaml.CSafeDumper)


def remove_atomically(directory: Path) -> None:
    """Remove a directory in one step. `rmtree` alone fails if a running agent restores a file that it has just deleted."""
    removed = directory.with_name(f".{directory.name}.removed")
    directory.rename(removed)
    shutil.rmtree(removed)


def fail_rename(monkeypatch, number: int) -> None:
    """Make one atomic replacement of a file fail, as on a full disk. The first one has the number 0."""
    rename, calls = os.rename, itertools.count()

    def rename_or_fail(source, target):
        if next(calls) == number:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(target))
        rename(source, target)

    monkeypatch.setattr(os, "rename", rename_or_fail)

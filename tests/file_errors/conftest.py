"""An in-memory file system on which permissions apply and the disk can fill up, whoever runs the tests.

pyfakefs has no locks, sockets, subprocesses or partial writes: tests of those use real files.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from pyfakefs.fake_filesystem import FakeFilesystem
from pyfakefs.fake_filesystem_unittest import Patcher

from tests.harness.shared import SELECTED

MACHINE = SELECTED.parent / "sysfs" / "q-hugepages-1g"  # 2 sockets of 2 cores, 2 NUMA nodes


@pytest.fixture(autouse=True)
def disk() -> Iterator[FakeFilesystem]:
    """A fake file system, accessed as an unprivileged user who owns /data."""
    with Patcher(allow_root_user=False) as patcher:
        assert patcher.fs is not None
        patcher.fs.set_disk_usage(1 << 30)  # usage is reported only for a disk that has a size
        patcher.fs.create_dir("/data")
        yield patcher.fs


@pytest.fixture
def leave_free(disk: FakeFilesystem) -> Callable[[int], None]:
    """A function that resizes the disk so that the given number of bytes is free."""
    return lambda size: disk.set_disk_usage(disk.get_disk_usage().used + size)


@pytest.fixture(scope="session")
def machine_files() -> dict[str, bytes]:
    return {str(path.relative_to(MACHINE)): path.read_bytes() for path in MACHINE.glob("*/**/*") if path.is_file()}


@pytest.fixture
def root(disk: FakeFilesystem, machine_files: dict[str, bytes]) -> Path:
    """A copy of the machine's sys/ and proc/."""
    for name, content in machine_files.items():
        disk.create_file(f"/machine/{name}", contents=content)
    return Path("/machine")

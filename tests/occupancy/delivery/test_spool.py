"""Tests of the report spool: durability, order, size limit, and acknowledgement by removal."""

import errno
import os
from pathlib import Path

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.occupancy.delivery.spool import ReportSpool, ReportSpoolError


def test_reports_stay_in_order_until_a_reader_removes_them(tmp_path: Path) -> None:
    spool = ReportSpool(tmp_path / "spool", keep=10)
    for number in (1, 2, 10):
        spool.put(f"e-{number:012d}", b"%d" % number)
    assert [path.read_bytes() for path in spool.unread_reports()] == [b"1", b"2", b"10"]
    spool.unread_reports()[0].unlink()
    assert [path.name for path in ReportSpool(tmp_path / "spool", keep=10).unread_reports()] == [
        "e-000000000002.json",
        "e-000000000010.json",
    ]


def test_existing_report_is_not_rewritten(tmp_path: Path) -> None:
    spool = ReportSpool(tmp_path, keep=10)
    path = spool.put("e-1", b"first")
    before = path.stat().st_ino
    assert spool.put("e-1", b"first") == path
    assert path.stat().st_ino == before


def test_oldest_unread_reports_are_dropped_and_counted(tmp_path: Path) -> None:
    lost: list[int] = []
    spool = ReportSpool(tmp_path, keep=3, on_dropped=lost.append)
    for number in range(5):
        spool.put(f"e-{number}", b"x")
    assert [path.name for path in spool.unread_reports()] == ["e-2.json", "e-3.json", "e-4.json"]
    assert lost == [1, 1]


class FullDisk(FileOps):
    """File operations that fail as on a full disk after a given number of writes."""

    def __init__(self, writes: int) -> None:
        self.writes = writes

    def fsync(self, fd: int) -> None:
        self.writes -= 1
        if self.writes < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().fsync(fd)


def test_spool_recovers_from_full_disk_without_partial_files(tmp_path: Path) -> None:
    disk = FullDisk(2)
    spool = ReportSpool(tmp_path, keep=10, files=disk)
    spool.put("e-1", b"one")
    with pytest.raises(ReportSpoolError, match="No space left") as caught:
        spool.put("e-2", b"two")
    assert "reports.spool.directory" in caught.value.hint
    assert sorted(path.name for path in tmp_path.iterdir()) == ["e-1.json"]
    disk.writes = 2
    spool.put("e-3", b"three")
    assert [path.read_bytes() for path in spool.unread_reports()] == [b"one", b"three"]


def test_symbolic_link_is_not_followed(tmp_path: Path) -> None:
    spool = ReportSpool(tmp_path / "spool", keep=10)
    (tmp_path / "spool").mkdir()
    (tmp_path / "spool" / "e-1.partial").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(ReportSpoolError):
        spool.put("e-1", b"one")
    assert not (tmp_path / "elsewhere").exists()

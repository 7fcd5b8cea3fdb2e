"""Tests of reading sysfs files that are missing, corrupt, oversized or unreadable."""

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import MAX_CPUS, CPUListError, CPUSet
from pinfold.topology.sysfs.files import MAX_FILE_BYTES, Sysfs, SysfsError, SysfsWarnings, parse_mask
from tests.topology.sysfs.sysfs_tree import format_mask


def sysfs_with(root: Path, **files: bytes) -> Sysfs:
    for name, content in files.items():
        (root / name).write_bytes(content)
    return Sysfs(root)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        pytest.param(b"0-3\n", "0-3", id="a line"),
        pytest.param(b"0-3\n\0", "0-3", id="a NUL behind the newline, as some kernels write"),
        pytest.param(b"\0\n", "", id="a NUL for an empty list"),
        pytest.param(b"", "", id="nothing"),
        pytest.param(b" \n", "", id="blanks"),
    ],
)
def test_read_strips_nuls_and_whitespace(tmp_path: Path, content: bytes, text: str) -> None:
    sysfs = sysfs_with(tmp_path, online=content)
    assert sysfs.read("online") == text
    assert sysfs.notes.lines() == ()


def test_missing_file_returns_none(tmp_path: Path) -> None:
    assert sysfs_with(tmp_path, file=b"1\n").read("file/below") is None
    assert Sysfs(tmp_path).read("nothing") is None
    assert Sysfs(tmp_path).list_directory("nothing") == frozenset()


def test_read_error_includes_full_path(tmp_path: Path) -> None:
    (tmp_path / "online").mkdir()
    with pytest.raises(SysfsError, match=f"{tmp_path}/online: Is a directory"):
        Sysfs(tmp_path).read("online")


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_permission_error_includes_full_path(tmp_path: Path) -> None:
    sysfs = sysfs_with(tmp_path, online=b"0\n")
    (tmp_path / "online").chmod(0)
    with pytest.raises(SysfsError, match=f"{tmp_path}/online: Permission denied"):
        sysfs.read("online")


def test_reading_a_fifo_does_not_block(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "online")
    assert Sysfs(tmp_path).read("online") == ""


def test_oversized_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "online").symlink_to("/dev/zero")
    with pytest.raises(SysfsError, match=f"longer than {MAX_FILE_BYTES} bytes"):
        Sysfs(tmp_path).read("online")


def test_files_longer_than_a_page_are_read_whole(tmp_path: Path) -> None:
    every_second = CPUSet.of(range(0, 4096, 2))
    assert sysfs_with(tmp_path, cpulist=f"{every_second}\n".encode()).read_cpu_list("cpulist") == every_second


def test_missing_final_newline_produces_a_warning(tmp_path: Path) -> None:
    sysfs = sysfs_with(tmp_path, cpulist=b"0-1")
    assert sysfs.read_cpu_list("cpulist") == CPUSet.parse("0-1")
    assert sysfs.notes.lines() == ("cpulist does not end with a newline: truncated or edited manually",)


@pytest.mark.parametrize("text", ["0-", "3-0", "a", "0-3;5", "0-99999", "\xff\xfe"])
def test_invalid_cpu_list_is_ignored_with_a_warning(tmp_path: Path, text: str) -> None:
    sysfs = sysfs_with(tmp_path, cpulist=f"{text}\n".encode("latin-1"))
    assert sysfs.read_cpu_list("cpulist") is None
    assert "cpulist is not a CPU set" in sysfs.notes.lines()[0]


@pytest.mark.parametrize(
    ("text", "number"), [("7", 7), ("-1", -1), ("", None), ("7 kB", None), ("0x7", None), ("9" * 30, None)]
)
def test_parses_numbers(tmp_path: Path, text: str, number: int | None) -> None:
    sysfs = sysfs_with(tmp_path, core_id=f"{text}\n".encode())
    assert sysfs.read_int("core_id") == number
    assert bool(sysfs.notes.lines()) == (number is None and text != "")


def test_numbered_entries_are_filtered_and_sorted_numerically(tmp_path: Path) -> None:
    for name in ("cpu10", "cpu2", "cpu1", "cpufreq", "cpuidle", "cpu", "cpu1x", "xcpu3", "cpu٣"):
        (tmp_path / name).mkdir()
    assert Sysfs(tmp_path).list_numbered_entries("", "cpu") == (1, 2, 10)


@pytest.mark.parametrize(
    ("text", "cpus"),
    [
        pytest.param("f", "0-3", id="short"),
        pytest.param("0,0000000f", "0-3", id="first word not padded, as on sparc64"),
        pytest.param("00000001,00000000", "32", id="the most significant word comes first"),
        pytest.param("00000000,00000000", "", id="none"),
        pytest.param("", "", id="empty"),
    ],
)
def test_parses_masks(text: str, cpus: str) -> None:
    assert str(parse_mask(text)) == cpus


@pytest.mark.parametrize("text", ["g", "0f,", "123456789", "-1", "0x0f", "1," + ",".join(["0"] * (MAX_CPUS // 32))])
def test_invalid_mask_is_rejected(text: str) -> None:
    with pytest.raises(CPUListError):
        parse_mask(text)


@given(st.sets(st.integers(0, MAX_CPUS - 1), max_size=40))
def test_mask_format_round_trips(cpus: set[int]) -> None:
    assert parse_mask(format_mask(CPUSet.of(cpus))) == CPUSet.of(cpus)


def test_identical_warnings_are_merged_into_one_line() -> None:
    notes = SysfsWarnings()
    for cpu in (3, 1, 2):
        notes.add("odd", CPUSet.of([cpu]))
    notes.add("plain")
    notes.add("plain")
    assert notes.lines() == ("odd: CPUs 1-3", "plain")


def test_same_problem_on_many_cpus_produces_one_warning(tmp_path: Path) -> None:
    sysfs = Sysfs(tmp_path)
    for cpu in range(4):
        sysfs.warn_invalid_file(f"sys/cpu{cpu}/topology/core_id", "is not a number")
    assert sysfs.notes.lines() == ("sys/cpuN/topology/core_id is not a number: CPUs 0-3",)


def test_huge_lists_and_masks_are_rejected_quickly() -> None:
    for read, text in ((CPUSet.parse, "9" * 5000), (parse_mask, ",".join(["ffffffff"] * 60_000))):
        with pytest.raises(CPUListError) as refused:
            read(text)
        assert len(str(refused.value)) < 600

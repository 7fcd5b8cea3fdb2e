"""Tests of the v1 hierarchy against the real kernel: each errno becomes a typed error with a hint."""

import errno
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.errors import (
    CgroupBusyError,
    CgroupError,
    CgroupGoneError,
    EmptyCpusetError,
    InvalidSettingError,
    OutOfRangeError,
    OutsideParentError,
)
from pinfold.enforcement.cgroups.files import KernelCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.v1 import CgroupV1
from pinfold.enforcement.processes import read_cpu_affinity
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pins.exec_process import run_in_cgroups
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent, sleeper
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def subtree() -> Iterator[tuple[Hierarchy, PurePosixPath]]:
    with real_parent(frozenset({"cpuset", "cpu"})) as (hierarchy, parent):
        if hierarchy.version != 1:
            pytest.skip("cgroup v2 here; the v1 refusals cannot be seen")
        yield hierarchy, parent


def write_directly(hierarchy: Hierarchy, group: PurePosixPath, name: str, value: str) -> None:
    """Write a cgroup file directly, bypassing the hierarchy."""
    (cpuset_dir(hierarchy, group) / name).write_text(value)


def cpuset_dir(hierarchy: Hierarchy, group: PurePosixPath) -> Path:
    return next(path for path in hierarchy.directories(group) if (path / "cpuset.cpus").exists())


def test_new_cgroup_inherits_cpus_and_accepts_tasks(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    hierarchy.create(parent / "a" / "b")
    assert hierarchy.read_effective_cpuset(parent / "a" / "b") == hierarchy.read_effective_cpuset(parent)
    with sleeper() as pid:
        join(hierarchy, parent / "a" / "b", pid)
        assert hierarchy.list_pids(parent / "a" / "b") == (pid,)
        assert hierarchy.list_pids(parent) == (pid,)


def test_written_settings_are_read_back(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    cpus = need_cpus(2, hierarchy)
    group = parent / "a"
    hierarchy.create(group)
    one = CPUSet.of(list(cpus)[:1])
    hierarchy.write(group, Settings(cpus=one, mems=1, quota_us=50_000, shares=512))
    seen = hierarchy.observe(group)
    assert (seen.cpus, seen.effective, seen.mems, seen.quota_us, seen.shares) == (one, one, 1, 50_000, 512)
    hierarchy.write(group, Settings(quota_us=NO_LIMIT))
    assert hierarchy.observe(group).quota_us == NO_LIMIT


def test_cpu_quota_is_converted_to_the_period_of_the_cgroup(
    subtree: tuple[Hierarchy, PurePosixPath],
) -> None:
    hierarchy, parent = subtree
    directory = next(path for path in hierarchy.directories(parent) if (path / "cpu.shares").exists())
    (directory / "cpu.cfs_period_us").write_text("50000")
    (directory / "cpu.cfs_quota_us").write_text("10000")
    assert hierarchy.observe(parent).quota_us == 20_000
    hierarchy.write(parent, Settings(quota_us=150_000))
    assert (directory / "cpu.cfs_quota_us").read_text() == "75000\n"
    assert (directory / "cpu.cfs_period_us").read_text() == "50000\n"
    hierarchy.write(parent, Settings(quota_us=1_000))  # half of it is below the kernel's minimum
    assert (directory / "cpu.cfs_quota_us").read_text() == "1000\n"
    assert (directory / "cpu.cfs_period_us").read_text() == "100000\n"


def test_memory_limit_can_be_set_and_removed() -> None:
    with real_parent(frozenset({"cpuset", "memory"})) as (hierarchy, parent):
        if "memory" not in hierarchy.controllers:
            pytest.skip("no memory controller here")
        assert hierarchy.observe(parent).memory_bytes == NO_LIMIT
        hierarchy.write(parent, Settings(memory_bytes=64 << 20))
        assert hierarchy.observe(parent).memory_bytes == 64 << 20
        hierarchy.write(parent, Settings(memory_bytes=NO_LIMIT))
        assert hierarchy.observe(parent).memory_bytes == NO_LIMIT


def test_task_is_rejected_by_a_cgroup_without_cpus(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    cpuset_dir(hierarchy, parent).joinpath("empty").mkdir()
    with pytest.raises(EmptyCpusetError, match="no CPUs or no memory nodes") as caught:
        run_in_cgroups(lambda _: hierarchy.directories(parent / "empty"), ["true"])
    assert caught.value.errno == errno.ENOSPC
    assert "set cpuset.cpus" in caught.value.hint


@pytest.mark.parametrize(
    ("settings", "error", "number", "hint"),
    [
        pytest.param(Settings(cpus=CPUSet.of([8000])), OutOfRangeError, errno.ERANGE, "possible", id="impossible CPU"),
        pytest.param(Settings(mems=1 << 60), InvalidSettingError, errno.EINVAL, "has_memory", id="absent memory node"),
        pytest.param(Settings(quota_us=500), InvalidSettingError, errno.EINVAL, "parent", id="quota below 1 ms"),
    ],
)
def test_value_rejected_by_the_kernel_is_explained(
    subtree: tuple[Hierarchy, PurePosixPath], settings: Settings, error: type[CgroupError], number: int, hint: str
) -> None:
    hierarchy, parent = subtree
    with pytest.raises(error) as caught:
        hierarchy.write(parent, settings)
    assert caught.value.errno == number
    assert hint in caught.value.hint
    assert str(parent) in str(caught.value)


def test_cpuset_error_reports_the_cpus_of_the_parent(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    first, second, *_ = need_cpus(2, hierarchy)
    hierarchy.create(parent / "a" / "b")
    hierarchy.write(parent / "a", Settings(cpus=CPUSet.of([first])))
    with pytest.raises(OutsideParentError, match=f"the parent cgroup has only '{first}'") as caught:
        hierarchy.write(parent / "a" / "b", Settings(cpus=CPUSet.of([first, second])))
    assert caught.value.errno == errno.EACCES


def test_shrinking_a_parent_shrinks_its_descendants(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    first, second, *_ = need_cpus(2, hierarchy)
    hierarchy.create(parent / "a" / "b" / "c")
    hierarchy.create(parent / "a" / "other")
    hierarchy.write(parent / "a" / "other", Settings(cpus=CPUSet.of([second])))
    with sleeper() as pid:
        join(hierarchy, parent / "a" / "b" / "c", pid)
        hierarchy.write(parent / "a", Settings(cpus=CPUSet.of([first])))
        assert read_cpu_affinity(pid) == CPUSet.of([first])
    inside = ("a", "a/b", "a/b/c", "a/other")
    assert {name: str(hierarchy.observe(parent / name).cpus) for name in inside} == dict.fromkeys(inside, str(first))


def test_empty_cpuset_is_never_written(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    before = hierarchy.observe(parent)
    with pytest.raises(ValueError, match="cannot write an empty cpuset"):
        hierarchy.write(parent, Settings(cpus=CPUSet()))
    assert hierarchy.observe(parent) == before


def test_removed_cgroup_is_reported_as_gone(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    for action in (
        lambda: hierarchy.write(parent / "gone", Settings(cpus=CPUSet.of([0]))),
        lambda: hierarchy.observe(parent / "gone"),
        lambda: hierarchy.list_pids(parent / "gone"),
        lambda: hierarchy.children(parent / "gone"),
    ):
        with pytest.raises(CgroupGoneError):
            action()
    hierarchy.remove(parent / "gone")


def test_cgroup_can_be_removed_only_after_all_tasks_exit(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    hierarchy.create(parent / "a" / "b")
    with sleeper() as pid:
        join(hierarchy, parent / "a" / "b", pid)
        with pytest.raises(CgroupBusyError, match="still contains tasks"):
            hierarchy.remove(parent / "a")
        assert hierarchy.list_pids(parent / "a") == (pid,)
    hierarchy.remove(parent / "a")
    assert not hierarchy.exists(parent / "a")


def test_rejected_setting_does_not_block_the_others(subtree: tuple[Hierarchy, PurePosixPath]) -> None:
    hierarchy, parent = subtree
    cpus = need_cpus(1, hierarchy)
    one = CPUSet.of(list(cpus)[:1])
    with pytest.raises(InvalidSettingError):
        hierarchy.write(parent, Settings(mems=1 << 60, cpus=one, shares=77))
    seen = hierarchy.observe(parent)
    assert (seen.cpus, seen.shares) == (one, 77)


def test_a_memory_limit_can_be_lowered_below_the_page_cache_but_not_below_shared_memory() -> None:
    with (
        real_parent(frozenset({"cpuset", "memory"})) as (hierarchy, group),
        tempfile.NamedTemporaryFile(dir="/var/tmp") as cached,
        tempfile.NamedTemporaryFile(dir="/dev/shm") as shared,
    ):
        if hierarchy.version != 1:
            pytest.skip("cgroup v2 here; tests/node_vm checks it")
        cached.truncate(64 << 20)
        script = f"head -c 16M /dev/zero > {shared.name}; cat {cached.name} > /dev/null"

        def fill() -> int:
            run_in_cgroups(lambda pid: hierarchy.directories(group), ["sh", "-c", script])
            return int(Path(hierarchy.directory("memory", group) or "", "memory.usage_in_bytes").read_text())

        wait_until(lambda: fill() > 64 << 20, "a full page cache")  # the machine may drop clean pages at any time
        wait_until(
            lambda: 16 << 20 <= (hierarchy.prepare_memory_limit(group, 8 << 20) or 0) < 32 << 20,
            "the kernel to update its counters",
        )
        hierarchy.write(group, Settings(memory_bytes=32 << 20))
        assert hierarchy.observe(group).memory_bytes == 32 << 20


@pytest.mark.parametrize("is_finished", [True, False])
def test_shrinking_a_parent_lets_the_kubelet_finish_a_new_child(subtree, is_finished, monkeypatch) -> None:
    """The kubelet has created a cgroup and read its parent's CPUs, and writes them a moment later, or never."""
    hierarchy, parent = subtree
    cpus, files = need_cpus(2, hierarchy), KernelCgroupFiles()
    child = Path(hierarchy.directory("cpuset", parent), "pod")
    child.mkdir()
    read, copied = files.read, []

    def finish_once_it_was_seen(path):
        text = read(path)
        if is_finished and path == f"{child}/cpuset.cpus" and not copied:
            copied.append((child / "cpuset.cpus").write_text(str(cpus)))
        return text

    monkeypatch.setattr(files, "read", finish_once_it_was_seen)
    first = CPUSet.of([min(cpus)])
    CgroupV1({"cpuset": Path(hierarchy.directory("cpuset", PurePosixPath()))}, files).write(parent, Settings(first))
    assert hierarchy.observe(parent).cpus == first
    assert (bool(copied), hierarchy.observe(parent / "pod").cpus) == (is_finished, first if is_finished else CPUSet())

"""Tests of the v2 hierarchy against a simulated kernel (tests/enforcement/cgroups/scripted_cgroup2.py)."""

import errno
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.errors import (
    CgroupAction,
    CgroupBusyError,
    CgroupError,
    CgroupGoneError,
    CgroupLimitError,
    CgroupPermissionError,
    InvalidSettingError,
    NoControllerError,
    NotEffectiveError,
    OutOfRangeError,
    translate_os_error,
)
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.model.cgroup_settings import NO_LIMIT, Observed, Settings
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2

POD = PurePosixPath("pinfold/u")
GROUP = POD / "db"


def cpus(text: str) -> CPUSet:
    return CPUSet.parse(text)


@pytest.fixture
def kernel(tmp_path: Path) -> ScriptedV2:
    return ScriptedV2(tmp_path / "cgroup")


@pytest.fixture
def hierarchy(kernel: ScriptedV2) -> Hierarchy:
    found = detect_hierarchy(kernel.root, kernel)
    found.create(GROUP)
    kernel.writes.clear()
    return found


def test_creating_cgroup_enables_controllers_in_ancestors(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    assert hierarchy.version == 2
    assert hierarchy.controllers == {"cpuset", "cpu", "memory"}
    assert hierarchy.directories(GROUP) == (kernel.root / GROUP,)
    assert kernel.read(kernel.root / "cgroup.subtree_control") == "cpu cpuset memory"
    assert kernel.read(kernel.root / POD / "cgroup.subtree_control") == "cpu cpuset memory"
    assert kernel.read(kernel.root / GROUP / "cgroup.subtree_control") == ""
    assert hierarchy.observe(GROUP) == Observed(CPUSet(), cpus("0-7"), 0, NO_LIMIT, None, 100, NO_LIMIT)
    assert hierarchy.read_effective_cpuset(GROUP) == (cpus("0-7"), 0b11)
    hierarchy.create(GROUP)
    assert kernel.writes == []


def test_written_settings_are_read_back(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    hierarchy.write(GROUP, Settings(cpus("1-2"), 0b10, 50_000, 2048, 1 << 30))
    assert kernel.writes == [
        ("pinfold/u/db/cpuset.mems", "1"),
        ("pinfold/u/db/cpuset.cpus", "1-2"),
        ("pinfold/u/db/memory.max", "1073741824"),
        ("pinfold/u/db/cpu.weight", "79"),
        ("pinfold/u/db/cpu.max", "50000 100000"),
    ]
    assert hierarchy.observe(GROUP) == Observed(cpus("1-2"), cpus("1-2"), 0b10, 50_000, None, 79, 1 << 30, 0b10)
    assert hierarchy.observe(GROUP, Settings(mems=1, quota_us=1)) == Observed(
        cpus("1-2"), cpus("1-2"), 0b10, 50_000, effective_mems=0b10
    )
    hierarchy.write(GROUP, Settings(quota_us=NO_LIMIT, memory_bytes=NO_LIMIT))
    seen = hierarchy.observe(GROUP)
    assert (seen.quota_us, seen.memory_bytes) == (NO_LIMIT, NO_LIMIT)


def test_write_fails_when_effective_cpuset_differs_from_requested_cpuset(hierarchy: Hierarchy) -> None:
    hierarchy.write(POD, Settings(cpus=cpus("0-3")))
    with pytest.raises(
        NotEffectiveError, match="'5' was accepted, but the effective set is '0-3'; the parent cgroup has '0-3'"
    ):
        hierarchy.write(GROUP, Settings(cpus=cpus("5")))
    with pytest.raises(NotEffectiveError, match="effective set is '3'"):
        hierarchy.write(GROUP, Settings(cpus=cpus("3-4")))
    assert hierarchy.observe(GROUP) == Observed(cpus("3-4"), cpus("3"), 0, NO_LIMIT, None, 100, NO_LIMIT)


def test_offline_cpu_is_missing_from_the_effective_cpuset(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    kernel.online = cpus("0-6")
    with pytest.raises(NotEffectiveError, match="effective set is '6'"):
        hierarchy.write(GROUP, Settings(cpus=cpus("6-7")))


def test_shrinking_parent_cpuset_shrinks_effective_cpuset_of_child(hierarchy: Hierarchy) -> None:
    hierarchy.write(GROUP, Settings(cpus=cpus("1-2")))
    hierarchy.write(POD, Settings(cpus=cpus("0,4-7")))
    seen = hierarchy.observe(GROUP)
    assert (str(seen.cpus), str(seen.effective)) == ("1-2", "0,4-7")


def test_cgroup_inherits_parent_cpus_again_after_hotplug(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    hierarchy.write(POD, Settings(cpus=cpus("0-3"), mems=1))
    hierarchy.inherit_parent_cpuset(POD)
    assert hierarchy.observe(POD).cpus == CPUSet()
    assert hierarchy.read_effective_cpuset(POD) == (cpus("0-7"), 0b11)


@pytest.mark.parametrize(
    ("settings", "error", "number"),
    [
        pytest.param(Settings(cpus=cpus("0-63")), OutOfRangeError, errno.ERANGE, id="impossible CPU"),
        pytest.param(Settings(mems=0b100), InvalidSettingError, errno.EINVAL, id="absent memory node"),
        pytest.param(Settings(quota_us=999), InvalidSettingError, errno.EINVAL, id="quota below 1 ms"),
    ],
)
def test_value_rejected_by_the_kernel_is_explained(
    hierarchy: Hierarchy, settings: Settings, error: type[CgroupError], number: int
) -> None:
    with pytest.raises(error) as caught:
        hierarchy.write(GROUP, settings)
    assert caught.value.errno == number
    assert caught.value.hint
    assert "pinfold/u/db" in str(caught.value)


def test_empty_cpuset_is_never_written(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    with pytest.raises(ValueError, match="cannot write an empty cpuset"):
        hierarchy.write(GROUP, Settings(cpus=CPUSet()))
    assert kernel.writes == []


def test_only_leaf_cgroups_can_have_processes(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    kernel.run(GROUP, 42)
    assert hierarchy.list_pids(POD) == hierarchy.list_pids(GROUP) == (42,)
    with pytest.raises(OSError, match="busy") as refused:
        kernel.run(POD, 41)
    assert "controllers enabled" in str(translate_os_error(2, CgroupAction.ATTACH, "pinfold/u", refused.value))
    with pytest.raises(CgroupBusyError, match="only in leaf cgroups"):
        hierarchy.create(GROUP / "inner")


def test_cgroup_can_be_removed_only_after_all_tasks_exit(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    kernel.run(GROUP, 42)
    with pytest.raises(CgroupBusyError, match="still contains tasks"):
        hierarchy.remove(POD)
    kernel.end(42)
    hierarchy.remove(POD)
    assert not hierarchy.exists(POD)
    hierarchy.remove(POD)


def test_removed_cgroup_and_disabled_controller_are_distinct_errors(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    for action in (
        lambda: hierarchy.write(POD / "gone", Settings(cpus=cpus("1"))),
        lambda: hierarchy.observe(POD / "gone"),
        lambda: hierarchy.list_pids(POD / "gone"),
        lambda: hierarchy.children(POD / "gone"),
    ):
        with pytest.raises(CgroupGoneError):
            action()
    (kernel.root / GROUP / "cpuset.cpus").unlink()
    with pytest.raises(NoControllerError, match="cpuset controller is not enabled") as caught:
        hierarchy.write(GROUP, Settings(cpus=cpus("1")))
    assert "subtree_control" in caught.value.hint


@pytest.mark.parametrize(
    ("number", "error"),
    [
        (errno.ENODEV, CgroupGoneError),
        (errno.EACCES, CgroupPermissionError),
        (errno.EPERM, CgroupPermissionError),
        (errno.EROFS, CgroupPermissionError),
        (errno.EIO, CgroupError),
    ],
)
def test_other_kernel_errors_map_to_specific_exception_types(
    kernel: ScriptedV2, hierarchy: Hierarchy, number: int, error: type[CgroupError]
) -> None:
    kernel.fail = {"cpuset.cpus": number}
    with pytest.raises(error, match=errno.errorcode[number]) as caught:
        hierarchy.write(GROUP, Settings(cpus=cpus("1")))
    assert type(caught.value) is error
    assert caught.value.hint


def test_cgroup_count_limit_is_reported(kernel: ScriptedV2, hierarchy: Hierarchy) -> None:
    class Full(ScriptedV2):
        def mkdir(self, path: str | Path) -> None:
            raise OSError(errno.EAGAIN, "full")

    with pytest.raises(CgroupLimitError, match="EAGAIN"):
        detect_hierarchy(kernel.root, Full(kernel.root)).create(POD / "one-more")


def test_rejected_setting_does_not_block_the_others(hierarchy: Hierarchy) -> None:
    with pytest.raises(InvalidSettingError):
        hierarchy.write(GROUP, Settings(cpus("1"), 0b100, 20_000))
    seen = hierarchy.observe(GROUP)
    assert (str(seen.cpus), seen.quota_us) == ("1", 20_000)


@pytest.mark.parametrize(
    ("stat", "reclaim", "covered"),
    [
        pytest.param({"inactive_file": 60, "active_file": 30}, "works", 10, id="clean cache does not count"),
        pytest.param({"inactive_file": 90, "file_dirty": 20}, "works", 30, id="unwritten cache does"),
        pytest.param({"inactive_file": 90}, "fails", 100, id="cache that the kernel cannot reclaim does"),
        pytest.param({"inactive_file": 90}, "missing", 14, id="an old kernel needs a margin"),
        pytest.param(
            {"file": 90, "shmem": 40, "unevictable": 40, "inactive_file": 10}, "unused", 90, id="tmpfs, locked"
        ),
    ],
)
def test_a_lower_memory_limit_must_cover_what_cannot_be_reclaimed(
    kernel: ScriptedV2, hierarchy: Hierarchy, stat: dict[str, int], reclaim: str, covered: int
) -> None:
    """The usage stays at 100 MiB, as with a busy reader."""
    directory = kernel.root / GROUP
    (directory / "memory.current").write_text(str(100 << 20))
    (directory / "memory.stat").write_text("".join(f"{name} {size << 20}\n" for name, size in stat.items()))
    if reclaim != "missing":
        (directory / "memory.reclaim").touch()
    if reclaim == "fails":
        kernel.fail["memory.reclaim"] = errno.EAGAIN
    assert hierarchy.prepare_memory_limit(GROUP, 16 << 20) == covered << 20
    assert kernel.writes == ([(f"{GROUP}/memory.reclaim", str(84 << 20))] if reclaim == "works" else [])

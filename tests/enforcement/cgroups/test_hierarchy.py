"""Tests of detecting the hierarchy with the cpuset controller: v2, v1, either kind of hybrid, or none."""

from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.errors import CgroupError, NoControllerError
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy


def tree(root: Path, *files: str) -> Path:
    """Create files from "path=content" strings."""
    for file in files:
        name, _, content = file.partition("=")
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content + "\n")
    return root


V1 = ("cpuset/cpuset.cpus=0-1", "cpu,cpuacct/cpu.shares=1024", "memory/memory.limit_in_bytes=1", "pids/pids.max=max")


def test_detects_unified_hierarchy(tmp_path: Path) -> None:
    found = detect_hierarchy(tree(tmp_path, "cgroup.controllers=cpuset cpu io memory pids"))
    assert (found.version, found.controllers) == (2, frozenset({"cpuset", "cpu", "memory"}))
    assert found.directories(PurePosixPath("a")) == (tmp_path / "a",)


def test_detects_cgroup_v1_with_controllers_sharing_a_mount(tmp_path: Path) -> None:
    found = detect_hierarchy(tree(tmp_path, *V1))
    assert (found.version, found.controllers) == (1, frozenset({"cpuset", "cpu", "memory"}))
    assert set(found.directories(PurePosixPath("a"))) == {
        tmp_path / "cpuset/a",
        tmp_path / "cpu,cpuacct/a",
        tmp_path / "memory/a",
    }


def test_hybrid_hierarchy_uses_v1_when_cpuset_is_on_v1(tmp_path: Path) -> None:
    found = detect_hierarchy(tree(tmp_path, *V1, "unified/cgroup.controllers=hugetlb"))
    assert found.version == 1


def test_hybrid_hierarchy_uses_v2_when_cpuset_is_on_v2(tmp_path: Path) -> None:
    found = detect_hierarchy(tree(tmp_path, "memory/memory.limit_in_bytes=1", "unified/cgroup.controllers=cpuset cpu"))
    assert (found.version, found.controllers) == (2, frozenset({"cpuset", "cpu"}))
    assert found.directories(PurePosixPath("a")) == (tmp_path / "unified/a",)


def test_only_requested_controllers_are_used(tmp_path: Path) -> None:
    assert detect_hierarchy(tree(tmp_path, *V1), controllers=frozenset({"cpuset"})).controllers == {"cpuset"}


def test_missing_cpuset_controller_is_an_error_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(NoControllerError, match="no cgroup hierarchy has the cpuset controller") as caught:
        detect_hierarchy(tree(tmp_path, "memory/memory.limit_in_bytes=1"))
    assert "enable it on the kernel command line" in caught.value.hint
    with pytest.raises(CgroupError, match="absent"):
        detect_hierarchy(tmp_path / "absent")


def test_cgroup_path_cannot_escape_the_hierarchy(tmp_path: Path) -> None:
    found = detect_hierarchy(tree(tmp_path, *V1))
    for hostile in ("/etc", "a/../../etc", ".."):
        with pytest.raises(Exception, match="not a path inside the cgroup hierarchy"):
            found.observe(PurePosixPath(hostile))

"""Tests of reading cgroup v1 usage counters, using plain files."""

import os
from pathlib import PurePosixPath

import pytest

from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.usage import read_cpu_counters, read_memory_by_node, read_resident_memory

GROUP = PurePosixPath("db")


def hierarchy_with(root, files):
    marks = ("cpuset/cpuset.cpus", "cpuset/db/cpuset.cpus", "cpu,cpuacct/cpu.shares", "cpu,cpuacct/cpuacct.usage")
    for name, text in {**dict.fromkeys((*marks, "memory/memory.limit_in_bytes"), "0"), **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return detect_hierarchy(root)


@pytest.mark.parametrize(
    ("files", "seconds"),
    [
        ({"cpuacct.usage": "1500000000"}, 1.5),
        pytest.param({"cpuacct.usage": "0", "cgroup.procs": "12"}, 0.0, id="its task has not run yet"),
        pytest.param({"cpuacct.usage": "0", "cgroup.procs": ""}, None, id="its tasks are not in this controller"),
        ({"cpuacct.usage": "junk"}, None),
        ({}, None),
    ],
)
def test_cgroup_v1_usage_is_read_from_cpuacct(tmp_path, files, seconds):
    hierarchy = hierarchy_with(tmp_path, {f"cpu,cpuacct/db/{name}": text for name, text in files.items()})
    times = read_cpu_counters(hierarchy, GROUP)
    assert (times.usage_seconds, times.full_seconds) == (seconds, None)


def test_controllers_that_share_a_mount_yield_one_directory(tmp_path):
    directories = hierarchy_with(tmp_path, {}).directories(GROUP)
    assert [each.parent.name for each in directories] == ["cpuset", "cpu,cpuacct", "memory"]


def test_memory_is_counted_in_pages_and_includes_child_cgroups(tmp_path):
    text = "total=9 N0=9 N1=0\nanon=1 N0=1 N1=0\nhierarchical_anon=5 N0=2 N1=3"
    hierarchy, page = hierarchy_with(tmp_path, {"memory/db/memory.numa_stat": text}), os.sysconf("SC_PAGE_SIZE")
    assert read_memory_by_node(hierarchy, GROUP) == {0: 2 * page, 1: 3 * page}


@pytest.mark.parametrize(
    ("text", "unit"),
    [
        ("anon N0=3 N1=0\nfile N0=90 N1=90\nshmem N0=2 N1=0\nactive_anon N0=4 N1=0\nunevictable N0=0 N1=7\n", 1),
        (
            "anon=1 N0=1 N1=0\nhierarchical_anon=5 N0=5 N1=0\nhierarchical_unevictable=7 N0=0 N1=7\n",
            os.sysconf("SC_PAGE_SIZE"),
        ),
    ],
    ids=["v2", "v1"],
)
def test_resident_memory_has_shared_and_locked_pages_but_no_cache(tmp_path, text: str, unit: int) -> None:
    (tmp_path / "memory.numa_stat").write_text(text)
    assert read_resident_memory(str(tmp_path)) == {0: 5 * unit, 1: 7 * unit}

"""Unreadable and disappearing sysfs files yield the correct topology or an error, never a wrong topology."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from pinfold.topology.sysfs.files import SysfsError
from pinfold.topology.sysfs.reader import read_topology

CPU = "sys/devices/system/cpu"
NODE = "sys/devices/system/node"
BeforeOpen = dict[str, Callable[[], object]]


@pytest.fixture
def before_open(root: Path, monkeypatch: pytest.MonkeyPatch) -> BeforeOpen:
    """A map from a file name to a callback that runs just before that file is next opened."""
    actions: BeforeOpen = {}
    fake_open = os.open

    def open_after_action(path: str, *args: int, **options: int) -> int:
        actions.pop(str(path).removeprefix(f"{root}/"), lambda: None)()
        return fake_open(path, *args, **options)

    monkeypatch.setattr(os, "open", open_after_action)
    return actions


def set_cpu3(root: Path, *, online: bool) -> None:
    for name in ("topology", "cache"):
        shown, hidden = root / CPU / "cpu3" / name, root / name
        shutil.move(*((hidden, shown) if online else (shown, hidden)))
    (root / CPU / "cpu3/online").write_text(f"{online:d}\n")
    (root / CPU / "online").write_text("0-3\n" if online else "0-2\n")


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    "name",
    [
        *(CPU, f"{CPU}/online", f"{CPU}/cpu1", f"{CPU}/cpu1/topology", f"{CPU}/cpu1/topology/core_id"),
        *(f"{CPU}/cpu0/cache", NODE, f"{NODE}/node1/cpulist", f"{NODE}/node1/meminfo", f"{NODE}/node1/distance"),
        *(f"{NODE}/node1/hugepages", f"{NODE}/node0/hugepages/hugepages-2048kB/nr_hugepages", "proc/meminfo"),
    ],
)
def test_unreadable_path_is_reported(root: Path, name: str) -> None:
    (root / name).chmod(0)
    with pytest.raises(SysfsError, match=f"^{root}/{name}.*: Permission denied"):
        read_topology(root)


@pytest.mark.sampled(every=3, first=1)
@pytest.mark.parametrize("moment", [f"{CPU}/possible", f"{CPU}/cpu3/topology/core_id", f"{NODE}/node1/meminfo"])
def test_cpu_that_goes_offline_during_the_read_is_omitted(root: Path, before_open: BeforeOpen, moment: str) -> None:
    before_open[moment] = lambda: set_cpu3(root, online=False)
    topology = read_topology(root)
    assert [cpu.id for cpu in topology.cpus] == [0, 1, 2]
    assert topology == read_topology(root)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("moment", [f"{CPU}/possible", f"{CPU}/cpu3/topology/core_id", f"{NODE}/node1/meminfo"])
def test_cpu_that_is_briefly_offline_during_read_stays_in_topology(
    root: Path, before_open: BeforeOpen, moment: str
) -> None:
    expected = read_topology(root)
    before_open[moment] = lambda: set_cpu3(root, online=False)
    before_open["proc/meminfo"] = lambda: set_cpu3(root, online=True)
    assert read_topology(root) == expected
    assert not before_open


@pytest.mark.long
def test_numa_node_that_is_removed_during_the_read_is_omitted(root: Path, before_open: BeforeOpen) -> None:
    def remove() -> None:
        shutil.rmtree(root / NODE / "node1")
        (root / NODE / "online").write_text("0\n")

    before_open[f"{NODE}/node1/meminfo"] = remove
    assert [node.id for node in read_topology(root).numa] == [0]

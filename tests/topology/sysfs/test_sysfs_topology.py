"""Tests of complete machines: the fixtures and their golden files, the external corpus, and alternative file formats."""

import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from pinfold.topology.display.encoding import render_json
from pinfold.topology.sysfs.capture import SAMPLE_MACHINE, open_sysroot
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.shared import SHARED
from tests.harness.topology_text import render_text
from tests.topology.sysfs.sysfs_machines import FIXTURES, MACHINES, tree_files
from tests.topology.sysfs.sysfs_reading import groups
from tests.topology.sysfs.sysfs_tree import Style, regular, write_tree

CPU = "sys/devices/system/cpu"
MACHINE_DIRECTORIES = sorted(path for path in FIXTURES.iterdir() if path.is_dir())
EXPECTATIONS = sorted(path for path in (SHARED / "sysfs").glob("*.json") if path.name != "index.json")
MEMORY_DIRECTORY = Path("/dev/shm")  # creating thousands of small files is slow on disk


# --- the fixtures ---


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("machine", MACHINE_DIRECTORIES, ids=lambda path: str(path.name))
def test_topology_matches_the_golden_files(machine: Path) -> None:
    topology = read_topology(machine)
    assert render_text(topology) == (machine / "topology.golden").read_text(encoding="utf-8")
    assert render_json(topology) == (machine / "topology.json").read_text(encoding="utf-8")


def test_every_fixture_machine_is_documented() -> None:
    assert len(MACHINE_DIRECTORIES) >= 10
    for machine in MACHINE_DIRECTORIES:
        note = (machine / "NOTE.md").read_text(encoding="utf-8")
        assert all(word in note for word in ("**Hardware.**", "**Kernel.**", "**Special cases.**")), machine.name


@pytest.mark.parametrize("name", MACHINES)
@pytest.mark.long
def test_generated_fixtures_are_up_to_date(name: str, tmp_path: Path) -> None:
    machine, style = MACHINES[name]
    assert tree_files(write_tree(tmp_path, machine, style)) == tree_files(FIXTURES / name)


@pytest.mark.long(light=True)
def test_sample_machine_matches_two_socket_fixture() -> None:
    assert tree_files(SAMPLE_MACHINE) == tree_files(FIXTURES / "two-socket-smt")


# --- the corpus ---


def differences(got: dict[str, Any], want: dict[str, Any]) -> list[str]:
    """Return the differences between the output and an expectation file."""
    found = [
        f"{part} {key}" for part in ("cpus", "counts") for key, value in want[part].items() if got[part][key] != value
    ]
    found += [f"llc {key}" for key in ("level", "type", "fallback") if got["llc"][key] != want["llc"][key]]
    found += rows_that_differ("package", got["packages"], want["packages"])
    found += rows_that_differ("llc", got["llc"]["groups"], want["llc"]["groups"])
    found += rows_that_differ("cpu", got["cpu"], want["cpu"])
    found += rows_that_differ("numa", got["numa"], want["numa"])
    for row, wanted in zip(got["numa"], want["numa"], strict=False):
        for size, counts in wanted["hugepages"].items():
            found += rows_that_differ(f"numa {row['id']} {size}", [row["hugepages"][size]], [counts])
    found += [key for key in ("cores", "hybrid") if got[key] != want.get(key)]
    if got["node_states"] != (want.get("node_states") or {}):
        found.append("node_states")
    return found


def rows_that_differ(table: str, rows: list[dict[str, Any]], expected: list[dict[str, Any]]) -> list[str]:
    """Return the differences by row and field, ignoring fields of other tools and those with a separate table."""
    left_out = {"hwloc", "hwloc_local_cpus", "cpu_links", "listed_but_not_online"} | (
        {"hugepages"} if table == "numa" else set()
    )
    found = [] if len(rows) == len(expected) else [f"{table}: {len(rows)} rows instead of {len(expected)}"]
    for index, (row, wanted) in enumerate(zip(rows, expected, strict=False)):
        fields = wanted.keys() - left_out
        found += [f"{table} {index} {key}: {row.get(key)}" for key in fields if row.get(key) != wanted[key]]
    return found


@pytest.mark.shared
@pytest.mark.parametrize("expectation", EXPECTATIONS, ids=lambda path: str(path.stem))
def test_captured_machines_have_expected_topology(expectation: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if MEMORY_DIRECTORY.is_dir():
        monkeypatch.setattr(tempfile, "tempdir", str(MEMORY_DIRECTORY))
    with open_sysroot(expectation.with_suffix(".tar.xz")) as root:
        got = json.loads(render_json(read_topology(root)))
    assert differences(got, json.loads(expectation.read_text(encoding="utf-8"))) == []


# --- alternative formats of one machine ---

REMOVALS: dict[str, Callable[[str], bool]] = {
    "no cache ids": lambda name: name.endswith("/id"),
    "no cpu lists": lambda name: name in (f"{CPU}/online", f"{CPU}/present", f"{CPU}/possible", f"{CPU}/offline"),
    "no online files": lambda name: name.endswith("/online") and "/cpu1/" in name,
    "no core ids": lambda name: name.endswith("core_id"),
    "no package lists": lambda name: name.endswith("package_cpus_list"),
    "no package ids": lambda name: name.endswith("physical_package_id"),
}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("removal", REMOVALS)
def test_cpu_topology_is_unchanged_if_one_sysfs_file_is_missing(tmp_path: Path, removal: str) -> None:
    machine = regular(packages=2, nodes=2, caches=2, cores=2, threads=2, near_siblings=False)
    whole = read_topology(write_tree(tmp_path, machine))
    for name in filter(REMOVALS[removal], tree_files(tmp_path)):
        (tmp_path / name).unlink()
    less = read_topology(tmp_path)
    for field in ("packages", "cores", "llc"):
        assert groups(getattr(less, field)) == groups(getattr(whole, field))
    assert less.lists.online == whole.lists.online


def test_masks_and_lists_give_the_same_topology(tmp_path: Path) -> None:
    machine = regular(packages=2, nodes=1, caches=2, cores=2, threads=2)
    lists = read_topology(write_tree(tmp_path / "lists", machine))
    masks = read_topology(write_tree(tmp_path / "masks", machine, Style(masks=True)))
    assert (masks.packages, masks.cores, masks.llc, masks.numa) == (lists.packages, lists.cores, lists.llc, lists.numa)

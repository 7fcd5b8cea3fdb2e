"""Tests for the text output of `pinfold topology`. Complete outputs are the golden files in fixtures/sysfs."""

from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet, union
from pinfold.topology.display.text import WIDTH, Block, format_bytes, topology_blocks
from pinfold.topology.hardware import CPULists, Hybrid, NodeKind, NUMANode, Topology
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.topology_text import render_text
from tests.topology.sysfs.sysfs_machines import FIXTURES
from tests.topology.sysfs.sysfs_tree import regular, write_tree

MACHINES = sorted(path.name for path in FIXTURES.iterdir())


def names(blocks: tuple[Block, ...]) -> list[str]:
    """Return the block names from the outermost level inwards, following the first child."""
    return [blocks[0].name, *names(blocks[0].inner)] if blocks else []


def leaf_blocks(blocks: tuple[Block, ...]) -> list[Block]:
    return [leaf for block in blocks for leaf in (leaf_blocks(block.inner) if block.inner else [block])]


@pytest.mark.parametrize(
    ("machine", "order"),
    [
        pytest.param("two-socket-smt", ["socket 0", "NUMA node 0", "L3"], id="one of each"),
        pytest.param("q-numa-splits-l3", ["socket 0", "L3", "NUMA node 0"], id="two nodes in one cache"),
        pytest.param("q-no-l3", ["NUMA node 0", "socket 0"], id="two sockets in one node; per-core caches are hidden"),
        pytest.param("q-l3-per-die-l2-per-module", ["socket 0", "NUMA node 0", "die 0", "L3"], id="several dies"),
        pytest.param("q-arm64-2s2c3n", ["socket 0", "NUMA node 0"], id="a cache that spans sockets is hidden"),
    ],
)
def test_tree_nests_topology_levels_from_largest_to_smallest(machine: str, order: list[str]) -> None:
    assert names(topology_blocks(read_topology(FIXTURES / machine))) == order


@pytest.mark.parametrize("machine", MACHINES)
def test_tree_leaves_contain_every_cpu_exactly_once(machine: str) -> None:
    topology = read_topology(FIXTURES / machine)
    leaves = leaf_blocks(topology_blocks(topology))
    assert sum(len(leaf.cpus) for leaf in leaves) == len(topology.cpus)
    assert union(core for leaf in leaves for core in leaf.cores) == topology.lists.online


def test_numa_node_spanning_two_sockets_is_marked_partial(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=2)
    nodes = (replace(machine.nodes[0], cpus=CPUSet.parse("0-2")), replace(machine.nodes[1], cpus=CPUSet.parse("3")))
    lines = render_text(read_topology(write_tree(tmp_path, replace(machine, nodes=nodes)))).splitlines()
    assert [line.split() for line in lines if "NUMA node 0" in line] == [
        ["NUMA", "node", "0", "CPUs", "0-1", "16", "GiB,", "partial"],
        ["NUMA", "node", "0", "CPUs", "2", "16", "GiB,", "partial"],
    ]


def test_shows_cpus_without_numa_node(tmp_path: Path) -> None:
    write_tree(tmp_path, regular(packages=2))
    (tmp_path / "sys/devices/system/node/node1/cpulist").write_text("4-6\n")
    text = render_text(read_topology(tmp_path))
    assert "no NUMA node  CPUs 7" in text
    assert "note: some CPUs are listed by no NUMA node: CPUs 7" in text


@pytest.mark.long
def test_core_lines_fit_output_width(tmp_path: Path) -> None:
    topology: Topology = read_topology(write_tree(tmp_path, regular(2, 1, 1, 64, 2, near_siblings=False)))
    assert max(len(line) for line in render_text(topology).splitlines()) <= WIDTH


def lines_of(topology: Topology) -> list[str]:
    return render_text(topology).splitlines()


@pytest.mark.parametrize(
    ("hybrid", "line"),
    [
        pytest.param(Hybrid(pmu_groups=(("cpu_core", CPUSet.parse("0-3")),)), "hybrid: cpu_core 0-3", id="kinds (x86)"),
        pytest.param(Hybrid(capacities=(446, 1024)), "hybrid: capacities 446, 1024", id="capacities (arm64)"),
    ],
)
def test_summary_lists_hybrid_core_types(hybrid: Hybrid, line: str, tmp_path: Path) -> None:
    topology = read_topology(write_tree(tmp_path, regular()))
    assert lines_of(replace(topology, hybrid=hybrid))[1] == line


@pytest.mark.parametrize(
    ("lists", "line"),
    [
        pytest.param({}, None, id="all CPUs online"),
        pytest.param({"directories": "0-4"}, "CPUs online 0-3, offline 4", id="one is offline"),
        pytest.param({"possible": "0-7"}, "CPUs online 0-3, possible 0-7", id="room for more"),
        pytest.param({"present": "0-3", "possible": "0-3"}, None, id="identical CPU lists"),
    ],
)
def test_summary_lists_offline_cpus(lists: dict[str, str], line: str | None, tmp_path: Path) -> None:
    topology = read_topology(write_tree(tmp_path, regular()))
    online = {"online": "0-3", "directories": "0-3", **lists}
    known = CPULists(**{name: CPUSet.parse(cpus) for name, cpus in online.items()})
    assert lines_of(replace(topology, lists=known))[1] == (line or "")


def test_summary_reports_missing_caches(tmp_path: Path) -> None:
    topology = read_topology(write_tree(tmp_path, regular()))
    bare = replace(topology, llc=tuple(replace(cache, level=None, size_kib=None) for cache in topology.llc))
    assert lines_of(bare)[0].endswith(", no cache reported")


@pytest.mark.parametrize(
    ("local", "line"),
    [
        ("0-1", "NUMA node 7: memory-only, 4 GiB, nearest CPUs 0-1"),
        ("", "NUMA node 7: memory-only, 4 GiB"),
    ],
)
def test_cpuless_numa_node_is_shown_with_nearest_cpus(local: str, line: str, tmp_path: Path) -> None:
    topology = read_topology(write_tree(tmp_path, regular()))
    far = NUMANode(7, NodeKind.MEMORY_ONLY, CPUSet(), 4 << 30, None, (), CPUSet.parse(local))
    assert line in lines_of(replace(topology, numa=(*topology.numa, far)))


def test_distance_table_requires_multiple_numa_nodes_with_known_distances(tmp_path: Path) -> None:
    alone = read_topology(write_tree(tmp_path / "alone", regular()))
    pair = read_topology(write_tree(tmp_path / "pair", regular(packages=2)))
    untold = replace(pair, numa=tuple(replace(node, distances=None) for node in pair.numa))
    assert [any(line.startswith("distances") for line in lines_of(each)) for each in (alone, pair, untold)] == [
        False,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (512, "512 B"),
        (65536, "64 KiB"),
        (2 << 20, "2 MiB"),
        (28835840, "27.5 MiB"),
        (67_274_862_592, "62.7 GiB"),
    ],
)
def test_formats_byte_sizes(count: int, text: str) -> None:
    assert format_bytes(count) == text

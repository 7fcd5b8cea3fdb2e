"""Tests for the SVG topology diagram: one square per CPU, layout and escaping."""

from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest

from pinfold.topology.display.svg import MAX_WIDTH, CPUOwner, PlacedBlock, cell_size, place, render_svg
from pinfold.topology.display.text import topology_blocks
from pinfold.topology.hardware import Topology
from pinfold.topology.sysfs.reader import read_topology
from tests.topology.sysfs.sysfs_machines import FIXTURES
from tests.topology.sysfs.sysfs_tree import regular, write_tree

SVG = "{http://www.w3.org/2000/svg}"
MACHINES = sorted(path.name for path in FIXTURES.iterdir())


def cpu_squares(picture: str) -> list[ElementTree.Element]:
    return [rect for rect in ElementTree.fromstring(picture).iter(f"{SVG}rect") if rect.get("data-cpu")]


@pytest.fixture(scope="module")
def large_topology(tmp_path_factory: pytest.TempPathFactory) -> Topology:
    """Return a topology with 512 CPUs: 2 sockets of 4 NUMA nodes, each with 4 L3 caches of 8 two-thread cores."""
    return read_topology(write_tree(tmp_path_factory.mktemp("large"), regular(2, 4, 4, 8, 2, near_siblings=False)))


def test_title_uses_singular_for_one_socket(tmp_path: Path) -> None:
    topology = read_topology(write_tree(tmp_path, regular(1, 1, 1, 2, 1, near_siblings=False)))
    assert "<title>Machine with 1 socket, 1 NUMA node, 2 cores and 2 CPUs</title>" in render_svg(topology)


@pytest.mark.parametrize("machine", MACHINES)
def test_every_online_cpu_has_one_square(machine: str) -> None:
    topology = read_topology(FIXTURES / machine)
    drawn = sorted(int(square.get("data-cpu", "")) for square in cpu_squares(render_svg(topology)))
    assert drawn == list(topology.lists.online)


@pytest.mark.long
def test_diagram_of_512_cpus_fits_page_width(large_topology: Topology) -> None:
    picture = ElementTree.fromstring(render_svg(large_topology))
    assert len(cpu_squares(render_svg(large_topology))) == 512
    assert int(picture.get("width", "")) <= MAX_WIDTH + 24
    assert int(picture.get("height", "")) <= 1000
    assert cell_size(512) >= 16


def child_rectangles(placed: PlacedBlock) -> Iterator[tuple[float, float, float, float]]:
    yield from ((inner.x, inner.y, inner.width, inner.height) for inner in placed.inner)
    yield from ((core.x, core.y, core.width, core.height) for core in placed.cores)


def walk_blocks(placed: tuple[PlacedBlock, ...]) -> Iterator[PlacedBlock]:
    for block in placed:
        yield block
        yield from walk_blocks(block.inner)


@pytest.mark.parametrize("machine", MACHINES)
def test_blocks_stay_inside_parent_and_do_not_overlap(machine: str) -> None:
    topology = read_topology(FIXTURES / machine)
    placed, width, height = place(topology_blocks(topology), cell_size(len(topology.cpus)))
    assert all(block.x + block.width <= width and block.y + block.height <= height for block in placed)
    for block in walk_blocks(placed):
        within = list(child_rectangles(block))
        for x, y, box_width, box_height in within:
            assert x >= 0
            assert y >= 0
            assert x + box_width <= block.width
            assert y + box_height <= block.height
        for index, (x, y, box_width, box_height) in enumerate(within):
            for other_x, other_y, other_width, other_height in within[index + 1 :]:
                apart = x + box_width <= other_x or other_x + other_width <= x
                assert apart or y + box_height <= other_y or other_y + other_height <= y


def test_tooltip_of_a_cpu_has_several_lines() -> None:
    square = cpu_squares(render_svg(read_topology(FIXTURES / "two-socket-smt")))[0]
    assert square.findtext(f"{SVG}title", "").splitlines()[:2] == ["CPU 0", "core of CPU 0, NUMA node 0"]


@pytest.mark.parametrize("css_class", ["", "Owner", "owner 1", 'a"b', "a;b", "-a"])
def test_rejects_invalid_css_class(css_class: str) -> None:
    with pytest.raises(ValueError, match="not a CSS class name"):
        CPUOwner("somebody", css_class)


def test_footer_lists_cpuless_nodes_and_offline_cpus(tmp_path: Path) -> None:
    assert "NUMA node 2: memory-only, 504 MiB, nearest CPUs 0-3" in render_svg(
        read_topology(FIXTURES / "q-2s-memonly-hmat")
    )
    assert "CPUs 1,3,5,7: offline" in render_svg(read_topology(FIXTURES / "q-smt-control-off"))

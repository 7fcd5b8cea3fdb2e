"""Renders the CPU topology as an SVG diagram: sockets, NUMA nodes, caches, cores and CPUs.

`pinfold topology -o svg` prints it. It has no script or external asset, and its colors follow the viewer's light or dark
theme. Each CPU square has `data-cpu` and a tooltip. The status page's map shares the texts, and adds the owners' colors.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, sqrt
from string.templatelib import Template
from typing import Literal

from pinfold.model.cpuset import CPUSet
from pinfold.model.text.plurals import format_count
from pinfold.support.display.html_text import Rendered, join, render
from pinfold.topology.display.text import Block, node_facts, topology_blocks
from pinfold.topology.hardware import CPU, NUMANode, Topology

MAX_WIDTH = 1180  # pixels; fits in a browser window next to a scroll bar
GAP = 6
PADDING = 8
HEADER = 18
CHARACTER = 6.9  # character width of the 11 px heading font, in the widest common typeface
_CELL_SIZES = ((32, 30), (96, 24), (192, 19))  # (maximum CPU count, side of a CPU square)
_SMALLEST_CELL = 16  # three digits are still readable
_CLASS = re.compile(r"[a-z][a-z0-9-]*", re.ASCII)
_MARGIN = 12
_LINE = 18

# CSS class -> (light fill, dark fill). Owners differ in hue, and black or white digits are readable on each.
_FILLS = frozendict(
    {
        "paper": ("#ffffff", "#14181d"),
        "socket": ("#f1f4f8", "#1c2229"),
        "die": ("#e9eef4", "#202730"),
        "node": ("#ffffff", "#242c35"),
        "cache": ("#e6edf5", "#2e3945"),
        "core": ("#c3ceda", "#4b5866"),
        "cpu": ("#fbfcfd", "#12161b"),
        "owner-0": ("#8ec5ff", "#1f6fbf"),
        "owner-1": ("#ffc48a", "#b0611a"),
        "owner-2": ("#9fe0a5", "#2e8540"),
        "owner-3": ("#f7a8b8", "#b13c57"),
        "owner-4": ("#cdb4f6", "#7350b8"),
        "owner-5": ("#f5e27a", "#8f7a10"),
        "owner-6": ("#76e4e8", "#1c8078"),
        "owner-7": ("#b5b83f", "#4f5a12"),
        "shared": ("#dfe6ee", "#3d4854"),
        "reserved": ("#b0b8c2", "#6b747e"),
        "alarm": ("#d1121b", "#ff5c5c"),
        "doubt": ("#5f6b78", "#c3ceda"),
        "ink": ("#1b232c", "#e8edf2"),
        "fact": ("#5f6b78", "#9aa7b4"),
    }
)
_FRAMES = ("#a9b5c1", "#4a5663")
HUES = 8  # owner-0 to owner-7
# Each further group of eight owners reuses the hues with another border, which is visible without color too.
_BORDERS = ("", "stroke-width:1.5", "stroke-width:3", "stroke-width:2;stroke-dasharray:1 2")
OWNER_LOOKS = HUES * len(_BORDERS)  # the n-th owner gets the class owner-(n mod 32)


@dataclass(frozen=True, slots=True)
class CPUOwner:
    """The owner of a CPU, with its label and style on the status page.

    Raises ValueError if `css_class` is not a plain lower-case name.
    """

    label: str  # shown in the tooltip and the legend
    css_class: str  # owner-0 to owner-31, shared, reserved or a class of the surrounding page
    pooled: bool = False  # in a pod shared pool; drawn paler, with a dashed border
    mark: Literal["", "alarm", "doubt"] = ""  # the class of a triangle in the square's corner
    note: str = ""  # a line for the tooltip
    use: Literal["", "idle", "awaited"] = ""  # allocated but left idle, or free but set aside for the owner's resize

    def __post_init__(self) -> None:
        if not _CLASS.fullmatch(self.css_class):
            raise ValueError(f"not a CSS class name: {self.css_class!r}")

    @property
    def classes(self) -> str:
        """The CSS classes for this owner's CPU squares and legend swatch."""
        return " ".join(filter(None, (self.css_class, "pooled" if self.pooled else "", self.use)))


def render_svg(topology: Topology) -> Rendered:
    """Render the topology as one <svg> element."""
    placed, width, height = place(topology_blocks(topology), cell_size(len(topology.cpus)))
    footer = describe_hidden_parts(topology)
    width = max(width, *(min(MAX_WIDTH, len(line) * 6.4 + 20) for line in footer), 260)
    total_height = height + 2 * _MARGIN + (GAP + len(footer) * _LINE if footer else 0)
    cpus = {cpu.id: cpu for cpu in topology.cpus}
    parts = [_render_svg_header(topology, f"{width + 2 * _MARGIN:.0f}", f"{total_height:.0f}")]
    parts += [*_render_block(block, cpus) for block in placed]
    for number, line in enumerate(footer, start=1):
        parts.append(t'<text class="fact" x="0" y="{height + GAP + number * _LINE:.1f}">{line}</text>')
    return render(join(t"\n", parts) + t"\n</g></svg>\n")


def owner_fills(*scopes: str) -> str:
    """Return CSS rules that apply the topology diagram's colors to other page elements, such as legend swatches.

    scopes: the CSS selectors under which the rules apply.
    """

    def render_scheme_rules(color_scheme: int) -> str:
        names = [
            name for name in _FILLS if name.startswith("owner-") or name in ("shared", "reserved", "alarm", "doubt")
        ]
        return f"{_render_css_fill_rules(names, scopes, color_scheme)}{_render_css_border_rules(scopes, color_scheme)}"

    return f"{render_scheme_rules(0)}@media (prefers-color-scheme:dark){{{render_scheme_rules(1)}}}"


def _render_css_fill_rules(css_classes: Iterable[str], parent_selectors: Sequence[str], color_scheme: int) -> str:
    return "".join(
        f"{_build_css_selector(parent_selectors, _find_css_classes_with_same_fill(name))}{{fill:{_FILLS[name][color_scheme]}}}"
        for name in css_classes
    )


def _render_css_border_rules(parent_selectors: Sequence[str], color_scheme: int) -> str:
    ink = f"stroke:{_FILLS['ink'][color_scheme]}"
    rules = [
        f"{_build_css_selector(parent_selectors, [f'owner-{number}' for number in range(turn * HUES, (turn + 1) * HUES)])}"
        f"{{{ink};vector-effect:non-scaling-stroke;{edge}}}"
        for turn, edge in enumerate(_BORDERS)
        if edge
    ]
    return f"{''.join(rules)}{_build_css_selector(parent_selectors, ['pooled'])}{{fill-opacity:.55;{ink};stroke-dasharray:3 2}}"


def _find_css_classes_with_same_fill(css_class: str) -> list[str]:
    """Return the CSS classes that share the fill color of this class."""
    if not css_class.startswith("owner-"):
        return [css_class]
    return [f"owner-{number}" for number in range(int(css_class.removeprefix("owner-")), OWNER_LOOKS, HUES)]


def _build_css_selector(parent_selectors: Iterable[str], css_classes: Iterable[str]) -> str:
    return ",".join(f"{scope} .{name}" for scope in parent_selectors for name in css_classes)


def _render_svg_header(topology: Topology, width: str, height: str) -> Template:
    title = (
        f"Machine with {format_count(len(topology.packages), 'socket')}, {format_count(len(topology.numa), 'NUMA node')}, "
        f"{format_count(len(topology.cores), 'core')} and {format_count(len(topology.cpus), 'CPU')}"
    )
    return (
        t'<svg xmlns="http://www.w3.org/2000/svg" class="pinfold-machine" role="img" '
        t'width="{width}" height="{height}" viewBox="0 0 {width} {height}">'
        t"<title>{title}</title><style>{Template(_render_style_sheet(cell_size(len(topology.cpus))))}</style>"
        t'<rect class="paper" width="100%" height="100%"/><g transform="translate({_MARGIN} {_MARGIN})">'
    )


def _render_style_sheet(cell_pixels: int) -> str:
    """Return the diagram's CSS. It avoids variables, which some SVG viewers do not support."""
    digits = max(7.0, min(11.0, cell_pixels * 0.45))
    return (
        ".pinfold-machine{max-width:100%;height:auto;font-size:11px;"
        "font-family:system-ui,-apple-system,'Segoe UI',Roboto,'DejaVu Sans',sans-serif}"
        ".pinfold-machine .name{font-weight:600}"
        f".pinfold-machine .number{{font-size:{digits:.1f}px;text-anchor:middle;pointer-events:none}}"
        f"{_render_css_color_rules(0)}@media (prefers-color-scheme:dark){{{_render_css_color_rules(1)}}}"
    )


def _render_css_color_rules(color_scheme: int) -> str:
    scope = (".pinfold-machine",)
    frames = _build_css_selector(scope, ("socket", "die", "node"))
    return (
        f"{_render_css_fill_rules(_FILLS, scope, color_scheme)}{frames}{{stroke:{_FRAMES[color_scheme]}}}"
        f"{_render_css_border_rules(scope, color_scheme)}"
    )


def _render_block(placed_block: PlacedBlock, cpus: Mapping[int, CPU]) -> Iterator[Template]:
    block = placed_block.block
    name, fact = format_block_heading(block)
    yield t'<g transform="translate({placed_block.x:.1f} {placed_block.y:.1f})">'
    yield (
        t'<rect class="{block.level.value}" width="{placed_block.width:.1f}" height="{placed_block.height:.1f}" rx="5">'
        t"<title>{format_block_tooltip(block):lines}</title></rect>"
        t'<text class="ink" x="8" y="13"><tspan class="name">{name}</tspan> '
        t'<tspan class="fact">{fact}</tspan></text>'
    )
    for inner in placed_block.inner:
        yield from _render_block(inner, cpus)
    for core in placed_block.cores:
        yield from _render_core(core, cpus)
    yield t"</g>"


def format_block_tooltip(block: Block) -> str:
    return "\n".join(
        [
            block.name,
            f"CPUs {block.cpus}",
            *block.facts,
            *([] if block.whole else ["partial: the other CPUs of this group are shown elsewhere in the diagram"]),
        ]
    )


def _render_core(core: PlacedCore, cpus: Mapping[int, CPU]) -> Iterator[Template]:
    yield (
        t'<g transform="translate({core.x:.1f} {core.y:.1f})">'
        t'<rect class="core" width="{core.width:.1f}" height="{core.height:.1f}" rx="3"/>'
    )
    for index, cpu in enumerate(core.cpus):
        x = 2 + index % core.columns * core.cell
        y = 2 + index // core.columns * core.cell
        yield (
            t'<rect class="cpu" data-cpu="{cpu}" x="{x + 0.5}" y="{y + 0.5}" width="{core.cell - 1}" '
            t'height="{core.cell - 1}" rx="2"><title>{format_cpu_tooltip(cpus[cpu], None):lines}</title></rect>'
            t'<text class="ink number" x="{x + core.cell / 2}" y="{y + core.cell / 2}" dy=".35em">{cpu}</text>'
        )
    yield t"</g>"


def format_cpu_tooltip(cpu: CPU, owner: CPUOwner | None) -> str:
    node = "no NUMA node" if cpu.node is None else f"NUMA node {cpu.node}"
    lines = [f"CPU {cpu.id}", f"core of CPU {cpu.core}, {node}"]
    if cpu.capacity is not None:
        lines.append(f"capacity {cpu.capacity}")
    if owner:
        lines += filter(None, (owner.note, owner.label))
    return "\n".join(lines)


def describe_hidden_parts(topology: Topology) -> list[str]:
    """Return a line for each part of the machine that is not drawn: NUMA nodes without CPUs, and offline CPUs."""
    lines = [_describe_cpuless_node(node) for node in topology.numa if not node.cpus]
    if topology.lists.offline:
        lines.append(f"CPUs {topology.lists.offline}: offline")
    return lines


def _describe_cpuless_node(node: NUMANode) -> str:
    near = [f"nearest CPUs {node.local_cpus}"] if node.local_cpus else []
    return f"NUMA node {node.id}: " + ", ".join([node.kind.value, *node_facts(node), *near])


# Layout: sizes and positions are in pixels, relative to the enclosing block.


@dataclass(frozen=True, slots=True)
class PlacedCore:
    """The position of a core in the diagram. Its CPUs are drawn as squares of size `cell`, with `columns` per row."""

    x: float
    y: float
    cpus: CPUSet
    columns: int
    cell: int

    @property
    def width(self) -> float:
        return self.columns * self.cell + 4

    @property
    def height(self) -> float:
        return ceil(len(self.cpus) / self.columns) * self.cell + 4


@dataclass(frozen=True, slots=True)
class PlacedBlock:
    """The position and size of a socket, die, NUMA node or cache in the diagram.

    Its children are positioned relative to its top left corner.
    """

    x: float
    y: float
    width: float
    height: float
    block: Block
    inner: tuple[PlacedBlock, ...]
    cores: tuple[PlacedCore, ...]


def cell_size(cpus: int) -> int:
    """Return the side length of a CPU square for a machine with this many CPUs."""
    return next((size for limit, size in _CELL_SIZES if cpus <= limit), _SMALLEST_CELL)


def place(blocks: Sequence[Block], cell: int) -> tuple[tuple[PlacedBlock, ...], float, float]:
    """Lay out the diagram's outermost boxes, such as sockets, in a grid. Return them with the total width and height."""
    return _layout_grid([_layout_block(block, cell, MAX_WIDTH - 2 * PADDING) for block in blocks], MAX_WIDTH)


def format_block_heading(block: Block) -> tuple[str, str]:
    """Return the heading of a socket, die, NUMA node or cache: its name and its first detail, such as its size."""
    fact = block.facts[0] if block.facts else ""
    return block.name, fact if block.whole else f"{fact} (partial)".strip()


def _layout_block(block: Block, cell_pixels: int, max_width: float) -> PlacedBlock:
    inner: tuple[PlacedBlock, ...] = ()
    cores: tuple[PlacedCore, ...] = ()
    if block.inner:
        children = [_layout_block(child, cell_pixels, max_width - 2 * PADDING) for child in block.inner]
        inner, width, height = _layout_grid(children, max_width - 2 * PADDING)
    else:
        cores, width, height = _layout_cores(block.cores, cell_pixels)
    heading = len(" ".join(format_block_heading(block))) * CHARACTER
    return PlacedBlock(
        x=0,
        y=0,
        width=max(width, heading) + 2 * PADDING,
        height=height + HEADER + PADDING,
        block=block,
        inner=tuple(replace(child, x=child.x + PADDING, y=child.y + HEADER) for child in inner),
        cores=tuple(replace(core, x=core.x + PADDING, y=core.y + HEADER) for core in cores),
    )


def _layout_grid(children: Sequence[PlacedBlock], max_width: float) -> tuple[tuple[PlacedBlock, ...], float, float]:
    """Lay out blocks in a grid with as many columns as fit, stretching each block to fill its cell."""
    widest = max((child.width for child in children), default=0)
    fitting = max(1, int((max_width + GAP) // (widest + GAP)))
    rows = max(1, ceil(len(children) / fitting))
    columns = max(1, ceil(len(children) / rows))
    widths = [max((child.width for child in children[column::columns]), default=0) for column in range(columns)]
    placed: list[PlacedBlock] = []
    y = 0.0
    for start in range(0, len(children), columns):
        row = children[start : start + columns]
        height = max(child.height for child in row)
        x = 0.0
        for child, width in zip(row, widths, strict=False):
            placed.append(replace(child, x=x, y=y, width=width, height=height))
            x += width + GAP
        y += height + GAP
    return tuple(placed), sum(widths) + GAP * (columns - 1), max(0.0, y - GAP)


def _layout_cores(cores: Sequence[CPUSet], cell_pixels: int) -> tuple[tuple[PlacedCore, ...], float, float]:
    """Lay out cores in a grid about twice as wide as it is high. A core with four or more CPUs is drawn in two rows."""
    threads = max((len(core) for core in cores), default=1)
    columns = threads if threads < 4 else ceil(threads / 2)
    width = columns * cell_pixels + 4
    height = ceil(threads / columns) * cell_pixels + 4
    per_row = _choose_cores_per_row(len(cores), sqrt(len(cores) * 2 * height / width))
    placed = tuple(
        PlacedCore((index % per_row) * (width + 3), (index // per_row) * (height + 3), core, columns, cell_pixels)
        for index, core in enumerate(cores)
    )
    rows = ceil(len(cores) / per_row)
    return placed, per_row * (width + 3) - 3, rows * (height + 3) - 3


def _choose_cores_per_row(core_count: int, ideal_per_row: float) -> int:
    """Choose the number of cores per row that leaves the fewest grid cells empty.

    The result is between `ideal_per_row` and 1.7 times `ideal_per_row`.
    """
    least = max(1, round(ideal_per_row))
    return min(
        range(least, max(least + 1, ceil(ideal_per_row * 1.7) + 1)),
        key=lambda per_row: (-core_count % per_row, per_row),
    )

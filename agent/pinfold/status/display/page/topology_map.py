"""Renders the CPU topology for the status page, as boxes that the browser lays out.

Unlike the diagram of `pinfold.topology.display.svg`, the map fills any width and keeps the size of its labels. Each core is
a small SVG element, so that its CPUs have the diagram's classes, colors and tooltips.
"""

from collections.abc import Iterator, Mapping, Sequence
from string.templatelib import Template

from pinfold.model.cpuset import CPUSet
from pinfold.topology.display.svg import (
    CPUOwner,
    describe_hidden_parts,
    format_block_heading,
    format_block_tooltip,
    format_cpu_tooltip,
    owner_fills,
)
from pinfold.topology.display.text import Block, topology_blocks
from pinfold.topology.hardware import CPU, Topology

_ROW_CPUS = 8  # cores wrap in groups of this many CPUs, which fit on a phone
_CPU_WIDTH = 30  # pixels; the least that three digits need
_BOX_INSET = 12  # pixels; the padding and border on both sides of a box
_HEADING_WIDTH = 130  # pixels

STYLE = (
    """
.map{font-size:12px;line-height:18px;--cell:22px}.map.small{--cell:32px;font-size:13px}
.boxes{display:grid;gap:4px;grid-template-columns:repeat(auto-fit,minmax(min(100%,var(--least)),1fr))}
.box{border:1px solid var(--line);border-radius:6px;padding:1px 5px 5px;min-width:0}
.box.socket,.box.die{background:var(--paper)}.box.node{background:var(--card);border-color:var(--soft)}
.box.cache{border:0;padding:0}.box.cache>p b{font-weight:400;color:var(--soft)}.box>p{margin:0}
.cores{display:grid;gap:0 4px;grid-template-columns:repeat(var(--cpus),minmax(0,1fr))}
.cores>svg{display:block;width:100%;height:var(--cell);border-radius:2px}
.map text{fill:var(--ink);text-anchor:middle;pointer-events:none}
:where(.map) rect{fill:var(--line);stroke:var(--card)}.map path{pointer-events:none}
@media (max-width:640px){.map:not(.small)>.boxes{grid-template-columns:none;grid-auto-flow:column;
grid-auto-columns:minmax(92%,1fr);overflow-x:auto;scroll-snap-type:x proximity}.map>.boxes>*{scroll-snap-align:start}}
""".replace("\n", "")
    + owner_fills(".map")
)


def render_map(topology: Topology, owners: Mapping[int, CPUOwner]) -> Template:
    """Render the sockets, NUMA nodes, caches and cores, with each CPU in the color of its owner."""
    boxes, _ = _render_boxes(topology_blocks(topology), {cpu.id: cpu for cpu in topology.cpus}, owners)
    notes = [t'<p class="soft">{line}</p>' for line in describe_hidden_parts(topology)]
    return t'<div class="map{" small" if len(topology.cpus) <= 64 else ""}">{boxes}{notes}</div>'


def _render_boxes(
    blocks: Sequence[Block], cpus: Mapping[int, CPU], owners: Mapping[int, CPUOwner]
) -> tuple[Template, int]:
    """Render sibling blocks. Return them with the least width of a column, in pixels."""
    parts, least = [], _HEADING_WIDTH
    for block in blocks:
        content, width = (
            _render_boxes(block.inner, cpus, owners) if block.inner else _render_cores(block.cores, cpus, owners)
        )
        least = max(least, width + _BOX_INSET)
        name, fact = format_block_heading(block)
        parts.append(
            t'<div class="box {block.level.value}"><p title="{format_block_tooltip(block):lines}">'
            t'<b>{name}</b> <span class="soft">{fact}</span></p>{content}</div>'
        )
    return _render_grid(parts, least), least


def _render_cores(
    cores: Sequence[CPUSet], cpus: Mapping[int, CPU], owners: Mapping[int, CPUOwner]
) -> tuple[Template, int]:
    """Render the cores of one block. Return them with the least width of a row, in pixels."""
    rows = list(_group_cores(cores))
    columns = max((sum(map(len, row)) for row in rows), default=1)
    parts = [
        t'<div class="cores" style="--cpus:{columns}">{[_render_core(core, cpus, owners) for core in row]}</div>'
        for row in rows
    ]
    return _render_grid(parts, columns * _CPU_WIDTH), columns * _CPU_WIDTH


def _render_grid(cells: Sequence[Template], least_width: int) -> Template:
    return t'<div class="boxes" style="--least:{least_width}px">{cells}</div>'


def _group_cores(cores: Sequence[CPUSet]) -> Iterator[list[CPUSet]]:
    row: list[CPUSet] = []
    for core in cores:
        if row and sum(map(len, row)) + len(core) > _ROW_CPUS:
            yield row
            row = []
        row.append(core)
    if row:
        yield row


def _render_core(core: CPUSet, cpus: Mapping[int, CPU], owners: Mapping[int, CPUOwner]) -> Template:
    parts, width = [], 100 / len(core)
    for index, cpu in enumerate(core):
        owner = owners.get(cpu)
        parts.append(
            t'<rect class="{f"cpu {owner.classes}" if owner else "cpu"}" data-cpu="{cpu}" x="{index * width:.4g}%" '
            t'width="{width:.4g}%" height="100%"><title>{format_cpu_tooltip(cpus[cpu], owner):lines}</title></rect>'
            t'<text x="{(index + 0.5) * width:.4g}%" y="50%" dy=".35em">{cpu}</text>'
        )
        if owner and owner.mark:  # a path has no percentages, so an inner <svg> positions it
            parts.append(t'<svg x="{index * width:.4g}%"><path class="{owner.mark}" d="M0 0h9L0 9z"/></svg>')
    return t'<svg style="grid-column:span {len(core)}">{parts}</svg>'

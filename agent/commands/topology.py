"""`pinfold topology`: shows the CPU and memory topology that pinfold detects."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path

import click

from agent.commands.output import print_document, print_lines, serialize_json_or_yaml, terminal_width
from agent.formats.topology_json import render_json
from agent.formats.topology_svg import render_svg
from agent.formats.topology_text import render_lines
from agent.model.topology import Topology
from agent.node.machine.capture import open_sysroot
from agent.node.machine.topology import read_topology


def _render_yaml(topology: Topology) -> str:
    return serialize_json_or_yaml("yaml", json.loads(render_json(topology))) + "\n"


_RENDER: Mapping[str, Callable[[Topology], str]] = {
    "json": render_json,
    "yaml": _render_yaml,
    "svg": render_svg,
}

_EPILOG = """\b
Examples:
  pinfold topology
  pinfold topology -o svg > machine.svg
  pinfold topology --sysroot capture.tar.xz -o json
"""


@click.command("topology", epilog=_EPILOG)
@click.option(
    "--sysroot",
    type=click.Path(exists=True, path_type=Path),
    default=Path("/"),
    metavar="DIR|ARCHIVE",
    help="Read the topology from a capture: a directory or tar archive that contains sys/ and proc/.  [default: this machine]",
)
@click.option(
    "-o",
    "--output",
    type=click.Choice(sorted(["text", *_RENDER])),
    default="text",
    show_default=True,
    help="Output format: a text tree, JSON or YAML with all details, or an SVG diagram.",
)
def command(sysroot: Path, output: str) -> None:
    """Show the sockets, NUMA nodes, caches and CPUs of the machine, as read from sysfs.

    The output includes the memory and hugepages of each NUMA node, NUMA distances, and notes about unusual topologies.
    """
    with open_sysroot(sysroot) as root:
        topology = read_topology(root)
    if output == "text":
        print_lines(render_lines(topology, terminal_width()))
    else:
        print_document(_RENDER[output](topology))

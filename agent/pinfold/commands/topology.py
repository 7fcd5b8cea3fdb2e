"""`pinfold topology`: shows the CPU and memory topology that pinfold detects."""

import json
from pathlib import Path

import click

from pinfold.commands.common.options import add_sample_option
from pinfold.support.output import print_document, print_line, print_lines, serialize_json_or_yaml, terminal_width
lazy from pinfold.commands.common.agent_discovery import find_config
lazy from pinfold.config.single_keys import read_keys
lazy from pinfold.pods.device_locality import list_devices
lazy from pinfold.topology.display.encoding import render_json
lazy from pinfold.topology.display.svg import render_svg
lazy from pinfold.topology.display.text import render_lines
lazy from pinfold.topology.sysfs.capture import SAMPLE_MACHINE, open_sysroot
lazy from pinfold.topology.sysfs.reader import read_topology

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
    metavar="DIR|ARCHIVE",
    help="Read the topology from a capture: a directory or tar archive that contains sys/ and proc/.  "
    "[default: this machine, or the one that a trial agent simulates]",
)
@add_sample_option
@click.option(
    "-o",
    "--output",
    type=click.Choice(["json", "svg", "text", "yaml"]),
    default="text",
    show_default=True,
    help="Output format: a text tree, JSON or YAML with all details, or an SVG diagram.",
)
def command(sysroot: Path | None, output: str, sample: bool) -> None:
    """Show the sockets, NUMA nodes, caches and CPUs of the machine, as read from sysfs.

    The output includes the memory and hugepages of each NUMA node, NUMA distances, the NUMA node of each network interface,
    GPU and NVMe drive, and notes about unusual topologies.
    """
    if sample and sysroot is not None:
        raise click.UsageError("--sample and --sysroot cannot be used together")
    with open_sysroot(SAMPLE_MACHINE if sample else sysroot or _find_machine()) as root:
        topology, devices = read_topology(root), list_devices(root)
    if output == "text":
        print_lines(render_lines(topology, terminal_width(), devices))
    elif output == "svg":
        print_document(render_svg(topology))
    else:
        text = render_json(topology, devices)
        print_document(text if output == "json" else serialize_json_or_yaml("yaml", json.loads(text)) + "\n")


def _find_machine() -> Path:
    """Return the root directory of the machine that the other commands show."""
    if (config := find_config(None)) is None:
        return Path("/")

    root = Path(str(read_keys(config, ["node.root"]).get("node.root", "/")))
    if root != Path("/"):
        note = f"the agent in {config.parent} simulates this machine; to see the real one, add --sysroot /"
        print_line(f"note: {note}", err=True)
    return root

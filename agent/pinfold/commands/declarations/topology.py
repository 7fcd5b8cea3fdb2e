"""The options and the help of `pinfold topology`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_sample_option
lazy from pinfold.commands.topology import run_topology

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
def command(**options: Any) -> None:
    """Show the sockets, NUMA nodes, caches and CPUs of the machine, as read from sysfs.

    The output includes the memory and hugepages of each NUMA node, NUMA distances, the NUMA node of each network interface,
    GPU and NVMe drive, and notes about unusual topologies.
    """
    run_topology(**options)

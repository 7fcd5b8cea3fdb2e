"""`pinfold topology`: shows the CPU and memory topology that pinfold detects."""

import json
from pathlib import Path

import click

from pinfold.commands.common.agent_discovery import find_config
from pinfold.pods.device_locality import list_devices
from pinfold.support.output import print_document, print_line, print_lines, serialize_json_or_yaml, terminal_width
from pinfold.topology.display.encoding import render_json
from pinfold.topology.display.svg import render_svg
from pinfold.topology.display.text import render_lines
from pinfold.topology.sysfs.capture import SAMPLE_MACHINE, open_sysroot
from pinfold.topology.sysfs.reader import read_topology
lazy from pinfold.config.single_keys import read_keys


def run_topology(sysroot: Path | None, output: str, sample: bool = False) -> None:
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

"""The output of `pinfold topology` as one text."""

from pinfold.topology.display.text import render_lines
from pinfold.topology.hardware import Topology


def render_text(topology: Topology) -> str:
    return "".join(f"{line}\n" for line in render_lines(topology))

"""The output of `pinfold topology` as one text."""

from __future__ import annotations

from agent.display.topology_text import render_lines
from agent.model.topology import Topology


def render_text(topology: Topology) -> str:
    return "".join(f"{line}\n" for line in render_lines(topology))

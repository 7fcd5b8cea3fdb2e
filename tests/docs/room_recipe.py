"""Runs the occupancy guide's program that finds the room on each node."""

import io
import json
import re
import sys
from contextlib import redirect_stdout

import pytest

from tests.docs.pages import ROOT
from tests.systemd.document import bash_blocks


def find_room(objects, memory):
    """Return the shared millicores and the pinned CPUs by node; None for a node whose room is unknown."""
    (command,) = bash_blocks("occupancy.md", "Find room in a cluster")
    assert command.strip() == "kubectl get nodes,noderesourcetopologies -o json | python3 room.py 1Gi"
    program = (ROOT / "examples/occupancy/room.py").read_text(encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as output:
        patch.setattr(sys, "argv", ["room.py", memory])
        patch.setattr(sys, "stdin", io.StringIO(json.dumps({"items": objects})))
        exec(program, {})
    lines = [
        re.fullmatch(r"(\S+): (?:unknown|(\S+) shared, (\d+) pinned)", line) for line in output.getvalue().splitlines()
    ]
    return {line[1]: line[2] and (round(1000 * float(line[2])), int(line[3])) for line in lines}

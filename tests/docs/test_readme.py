"""README.md keeps its form and its word: two commands of one line each, and the output that the first one gives."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.marks import real_as_root

README = Path(__file__).resolve().parents[2] / "README.md"
CAPTURED = "A captured machine"


def blocks(text: str) -> list[str]:
    """The contents of the fenced blocks, in order."""
    return re.findall(r"^```\w*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def test_the_first_two_blocks_are_one_command_each() -> None:
    run, test, *_ = blocks(README.read_text(encoding="utf-8"))
    assert len(run.splitlines()) == len(test.splitlines()) == 1
    assert run.endswith("pinfold demo\n")
    assert "pytest" in test
    assert "[dev]" in test


@real_as_root
def test_what_is_shown_of_the_captured_machine_is_what_the_demo_prints() -> None:
    shown = blocks(README.read_text(encoding="utf-8"))[2].splitlines()
    done = subprocess.run(
        [sys.executable, "-m", "agent", "demo"], capture_output=True, text=True, timeout=280, check=True
    )
    printed = iter(done.stdout[done.stdout.index(CAPTURED) :].splitlines())
    assert len(shown) > 8
    assert [line for line in shown if line not in printed] == [], "in this order"

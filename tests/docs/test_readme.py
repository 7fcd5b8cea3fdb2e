"""The README starts with two one-line commands, and shows real output of the demo."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.marks import real_as_root

README = Path(__file__).resolve().parents[2] / "README.md"
CAPTURED = "The sample machine"


def blocks(text: str) -> list[str]:
    """The contents of the fenced blocks, in order."""
    return re.findall(r"^```\w*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def test_first_two_code_blocks_each_contain_one_command() -> None:
    run, test, *_ = blocks(README.read_text(encoding="utf-8"))
    assert len(run.splitlines()) == len(test.splitlines()) == 1
    assert run.endswith("pinfold demo\n")
    assert "pytest" in test
    assert "[dev]" in test


@real_as_root
def test_demo_excerpt_matches_the_demo_output() -> None:
    shown = blocks(README.read_text(encoding="utf-8"))[2].splitlines()
    done = subprocess.run(
        [sys.executable, "-m", "agent", "demo"], capture_output=True, text=True, timeout=280, check=True
    )
    printed = iter(done.stdout[done.stdout.index(CAPTURED) :].splitlines())
    assert len(shown) > 4
    assert [line for line in shown if line not in printed] == [], "in this order"

"""The README starts with two one-line commands. tests/commands/test_demo.py checks its excerpt of the demo."""

from __future__ import annotations

import re
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from release.lock import TEST_REQUIREMENTS, declared_for_tests, format_test_requirements

README = Path(__file__).resolve().parents[2] / "README.md"


def blocks(text: str) -> list[str]:
    """The contents of the fenced blocks, in order."""
    return re.findall(r"^```\w*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def test_first_two_code_blocks_each_contain_one_command() -> None:
    run, test, *_ = blocks(README.read_text(encoding="utf-8"))
    assert len(run.splitlines()) == len(test.splitlines()) == 1
    assert run.endswith("pinfold demo\n")
    assert test == "sh tests/run\n"
    assert "-r tests/requirements.txt" in (README.parent / "tests/run").read_text(encoding="utf-8")


def test_requirements_of_the_test_command_are_the_locked_versions() -> None:
    text = TEST_REQUIREMENTS.read_text(encoding="utf-8")
    names = re.findall(r"^([\w.-]+)==", text, re.MULTILINE)
    assert text == format_test_requirements(names), "run `make lock`"
    assert {canonicalize_name(Requirement(line).name) for line in declared_for_tests()} <= set(names), "run `make lock`"

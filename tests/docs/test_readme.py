"""The README starts with two one-line commands, and a resize."""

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


def test_resize_is_an_excerpt_of_the_guide_that_the_cluster_tests_run() -> None:
    first_screen = README.read_text(encoding="utf-8").partition("\n## ")[0]
    commands = re.findall(r"^    (?:\$ |(?=  ))(.*)", first_screen, re.MULTILINE)
    output = re.findall(r"^    ([^$ ].*)", first_screen, re.MULTILINE)
    assert any(line.startswith("kubectl patch") for line in commands)
    assert output
    for shown in (commands, output):
        guide = iter((README.parent / "docs/guides/resize.md").read_text(encoding="utf-8").splitlines())
        assert [line for line in shown if line not in guide] == [], "in this order"


def test_requirements_of_the_test_command_are_the_locked_versions() -> None:
    text = TEST_REQUIREMENTS.read_text(encoding="utf-8")
    names = re.findall(r"^([\w.-]+)==", text, re.MULTILINE)
    assert text == format_test_requirements(names), "run `make lock`"
    assert {canonicalize_name(Requirement(line).name) for line in declared_for_tests()} <= set(names), "run `make lock`"

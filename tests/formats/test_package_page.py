"""The pages of `agent.formats` and `agent.display` are correct and complete."""

import doctest
import importlib
from pathlib import Path

import pytest

import agent.formats

GROUPS = ("parsing", "workloads", "stored", "served", "queues", "protocols", "results")
PACKAGES = ("formats", *(f"formats.{group}" for group in GROUPS), "display", "display.page")


def test_example_on_package_page_runs() -> None:
    result = doctest.testmod(agent.formats)
    assert result.attempted
    assert not result.failed


@pytest.mark.parametrize("name", PACKAGES)
def test_package_page_names_every_module_and_package(name: str) -> None:
    package = importlib.import_module(f"agent.{name}")
    directory = Path(package.__file__).parent
    members = [path.name for path in directory.glob("[a-z]*.py")]
    members += [f"{path.parent.name}/" for path in directory.glob("*/__init__.py")]
    assert [member for member in members if member not in package.__doc__] == []

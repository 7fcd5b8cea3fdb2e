"""The page of `agent.formats` is correct and complete."""

import doctest
import re
from fnmatch import fnmatch
from pathlib import Path

import agent.formats


def test_example_on_package_page_runs() -> None:
    result = doctest.testmod(agent.formats)
    assert result.attempted
    assert not result.failed


def test_package_page_names_every_module() -> None:
    patterns = re.findall(r"[\w*]+\.py", agent.formats.__doc__)
    modules = [each.name for each in Path(agent.formats.__file__).parent.glob("[a-z]*.py")]
    assert [name for name in modules if not any(fnmatch(name, pattern) for pattern in patterns)] == []

"""Every name that a test, benchmark or release script takes from this repository exists.

The default suite does not run the scripts of guests, clusters and benchmarks, so a rename would break them unseen.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from pinfold import proto

REPOSITORY = Path(__file__).resolve().parents[1]
ROOTS = {"pinfold": REPOSITORY / "agent", "tests": REPOSITORY, "benchmarks": REPOSITORY, "release": REPOSITORY}
EXEMPT = (
    "tests/compatibility/test_rollout.py",  # it has a program for the tree of the previous release
    "tests/test_arrows.py",  # this file and the next two have imports as examples
    "tests/test_helper_imports.py",
    "tests/test_import_targets.py",
)
# Importing or parsing every module would take seconds. Patterns also find the imports of scripts that are kept in strings.
FROM_IMPORT = re.compile(r"from ([\w.]+) import (\([^)]*\)|[\w, ]+)")
DEFINITION = re.compile(r"\n(?:(?:async )?def (\w+)|(?:class|type) (\w+)|(?:lazy )?import (\w+)|(\w[\w, ]*)(?: = |: ))")
# A module or constant that is named in a string, as for `python -m`. Only the slow tests are searched for those.
DOTTED_NAME = re.compile(r'"((?:pinfold|tests|benchmarks)(?:\.\w+){2,})"')
SLOW = ("tests/e2e/", "tests/node_vm/", "tests/systemd/", "benchmarks/")


def list_imports(source: str) -> Iterator[tuple[str, str, str]]:
    """Yield the module, the name and the local name of everything that a `from` statement imports."""
    for module, names in FROM_IMPORT.findall(source):
        for entry in re.sub(r"#.*|[()]", "", names).split(","):
            if words := entry.split():
                yield module, words[0], words[-1]


@cache
def read_names(module: str) -> frozenset[str] | None:
    """Return the top-level names of a module, or None if there is no such module."""
    path = ROOTS[module.partition(".")[0]].joinpath(*module.split("."))
    for file in (path.with_suffix(".pyi"), path.with_suffix(".py"), path / "__init__.py"):
        if file.exists():
            source = f"\n{file.read_text()}"
            defined = " ".join("".join(groups) for groups in DEFINITION.findall(source)).replace(",", " ").split()
            return frozenset([*defined, *(local for _, _, local in list_imports(source))])
    return None


def exists(module: str, name: str) -> bool:
    if module == "pinfold.proto" and hasattr(proto, name):  # its messages are not listed in its source
        return True
    return name in (read_names(module) or ()) or read_names(f"{module}.{name}") is not None


def list_missing(source: str, *, in_strings: bool) -> list[str]:
    wanted = [(module, name) for module, name, _ in list_imports(source) if module.partition(".")[0] in ROOTS]
    if in_strings:
        wanted += [dotted.rsplit(".", 1) for dotted in DOTTED_NAME.findall(source) if not dotted.endswith(".d")]
    return [f"{module}.{name}" for module, name in wanted if not exists(module, name)]


@pytest.mark.parametrize(
    ("source", "missing"),
    [
        ("def step():\n    from pinfold.errors import AgentError, Gone as Other", "pinfold.errors.Gone"),
        ("from tests.harness import (\n    waiting,  # a module\n    gone,\n)", "tests.harness.gone"),
        ('run("-c", "import json; from pinfold.gone import main; main()")', "pinfold.gone.main"),
        ('patch("pinfold.errors.AgentError", "pinfold.errors._GONE")', "pinfold.errors._GONE"),
    ],
)
def test_missing_name_is_found(source, missing):
    assert list_missing(source, in_strings=True) == [missing]


@pytest.mark.parametrize("directory", ["tests", "benchmarks", "release"])
def test_every_imported_name_exists(directory):
    broken = {}
    for path in (REPOSITORY / directory).rglob("*.py"):
        name = path.relative_to(REPOSITORY).as_posix()
        if name not in EXEMPT and (missing := list_missing(path.read_text(), in_strings=name.startswith(SLOW))):
            broken[name] = missing
    assert not broken

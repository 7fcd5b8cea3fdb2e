"""Each package's `__init__.py` says what it is for and where to start, and its examples and file names are right."""

import ast
import doctest
import importlib
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[1] / "agent/pinfold"
PACKAGES = sorted(path.parent.relative_to(SOURCE).as_posix() for path in SOURCE.glob("*/**/__init__.py"))
PUBLIC = ("client", "proto")  # their pages are for other programs
SUBJECTS = [name for name in PACKAGES if re.fullmatch(r"(parts/|tools/)?\w+", name) and name not in PUBLIC]
PATH = re.compile(r"(?<![\w/.*])(?:\.\./)*[a-z_][\w/]*(?:\.py|/)(?![\w*])")


def read_page(package):
    return ast.get_docstring(ast.parse((SOURCE / package / "__init__.py").read_text())) or ""


@pytest.mark.parametrize("package", [".", *PACKAGES])
def test_page_exists_and_names_only_files_that_exist(package):
    page = read_page(package)
    assert page
    roots = (SOURCE / package, SOURCE, SOURCE.parents[1])
    assert [name for name in PATH.findall(page) if not any((root / name).exists() for root in roots)] == []


@pytest.mark.parametrize("subject", [".", *SUBJECTS])
def test_page_of_a_subject_says_where_to_start_and_names_its_packages(subject):
    page = read_page(subject)
    assert "Start " in page or len(list((SOURCE / subject).rglob("*.py"))) == 1
    packages = [f"{path.parent.name}/" for path in (SOURCE / subject).glob("*/__init__.py")]
    assert [name for name in packages if name not in page] == []


@pytest.mark.parametrize("package", [name for name in PACKAGES if ">>> " in read_page(name)])
def test_examples_run(package):
    result = doctest.testmod(importlib.import_module(f"pinfold.{package.replace('/', '.')}"))
    assert (result.attempted > 0, result.failed) == (True, 0)

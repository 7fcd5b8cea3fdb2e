"""Text that users read refers to the manual as `pinfold docs PAGE`, and only to pages that exist."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.tools.manual import find_pages

ROOT = Path(__file__).resolve().parents[2]
_REFERENCE = re.compile(r"pinfold docs ([a-z][\w.-]*\w)")
_OPEN_REFERENCE = re.compile(
    r"pinfold docs(?: *\Z| [{%$])"
)  # the string ends, or has a placeholder, where the name belongs
_REPOSITORY_PATH = re.compile(r"(?<![\w/])docs/[\w/-]+\.md")


def user_facing_strings(source: str) -> Iterator[str]:
    """Yield the string literals of a module. Docstrings are skipped, unless click shows them as help."""
    tree = ast.parse(source)
    commands = [
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef)
        and any(re.match(r"\w+\.(command|group)\(", ast.unparse(each)) for each in node.decorator_list)
    ]
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    yield from (ast.get_docstring(node) or "" for node in commands)
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value


def test_user_facing_strings_include_help_and_messages_but_not_docstrings() -> None:
    source = '"""module"""\n@click.command()\ndef run():\n    """help"""\ndef other():\n    """internal"""\n    f(f"hint{x}")'
    assert list(user_facing_strings(source)) == ["help", "hint"]


def test_every_referenced_page_exists() -> None:
    references = {
        (str(path.relative_to(ROOT)), page)
        for directory in ("agent", "systemd", "charts", "examples", "debian", "release", "docs/monitoring")
        for path in (ROOT / directory).rglob("*")
        if path.is_file() and path.suffix != ".pyc"
        for page in _REFERENCE.findall(path.read_text(encoding="utf-8", errors="replace"))
    }
    pages = find_pages(ROOT / "docs")
    assert len(references) > 10
    assert sorted(each for each in references if each[1] not in pages) == []


def has_computed_page_name(source: str) -> bool:
    return any(_OPEN_REFERENCE.search(text) for text in user_facing_strings(source))


@pytest.mark.parametrize(
    ("source", "is_computed"),
    [
        ('f"see `pinfold docs {page}`"', True),
        ('"see `pinfold docs " + page + "`"', True),
        ('"see `pinfold docs {}`".format(page)', True),
        ('"see `pinfold docs %s`" % page', True),
        ('f"{problem}; see `pinfold docs state`"', False),
        ('"`pinfold docs` lists all pages"', False),
    ],
)
def test_computed_page_name_is_recognized(source: str, is_computed: bool) -> None:
    assert has_computed_page_name(f"hint = {source}") is is_computed


def test_no_message_computes_a_page_name() -> None:
    """`test_every_referenced_page_exists` can check only the names that are written out."""
    computed = [
        str(path.relative_to(ROOT))
        for path in sorted((ROOT / "agent").rglob("*.py"))
        if "pinfold docs" in (source := path.read_text(encoding="utf-8")) and has_computed_page_name(source)
    ]
    assert computed == []


def test_no_user_facing_string_cites_a_page_by_its_repository_path() -> None:
    cited = [
        f"{path.relative_to(ROOT)}: {page}"
        for path in sorted((ROOT / "agent").rglob("*.py"))
        if ".md" in (source := path.read_text(encoding="utf-8"))
        for text in user_facing_strings(source)
        for page in _REPOSITORY_PATH.findall(text)
    ]
    assert cited == []

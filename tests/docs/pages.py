"""Helpers that read the documentation pages, their fenced blocks and their inline code."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    ROOT / "README.md",
    *(
        path
        for path in (ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", ROOT / "checkpoints/FORMATS.md")
        if path.exists()
    ),
    *sorted((ROOT / "docs").rglob("*.md")),
)
_FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"(?:\A|\n)\n((?:    .*\n)+)")
_MARKED = re.compile(r"`([^`]+)`")


def name(page: Path) -> str:
    """Return the page's path relative to the repository root."""
    return str(page.relative_to(ROOT))


def fenced(page: Path, *languages: str) -> list[str]:
    """Return a page's fenced blocks in order, optionally only those of the given languages."""
    found = _FENCED.findall(page.read_text(encoding="utf-8"))
    return [block for language, block in found if not languages or language in languages]


def marked(page: Path) -> list[str]:
    """Return the inline code spans outside fenced blocks."""
    return _MARKED.findall(_FENCED.sub("", page.read_text(encoding="utf-8")))


def command_lines(page: Path) -> Iterator[str]:
    """Yield every line of shell blocks, indented blocks and inline code."""
    for block in fenced(page, "", "sh", "bash"):
        yield from block.replace("\\\n", " ").splitlines()
    for block in _INDENTED.findall(_FENCED.sub("", page.read_text(encoding="utf-8"))):
        yield from block.splitlines()
    yield from (text.replace("\n", " ") for text in marked(page))


def literals(module: Path) -> Iterator[str]:
    """Yield a module's string literals and docstrings, with `X` for each f-string field."""
    for node in ast.walk(ast.parse(module.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.JoinedStr):
            parts = (part.value if isinstance(part, ast.Constant) else "X" for part in node.values)
            yield "".join(map(str, parts))

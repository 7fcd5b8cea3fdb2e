"""Helpers that read the documentation pages, their fenced blocks and their inline code."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "INTERNALS.md")),
    *(ROOT / name for name in ("benchmarks/README.md", "fixtures/kai/README.md")),
    *(ROOT / name for name in ("checkpoints/FORMATS.md", "examples/kubernetes/README.md", "tests/README.md")),
    ROOT / "examples/kubernetes/scylladb-tuning.md",
    *sorted((ROOT / "docs").rglob("*.md")),
)
_FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"(?:\A|\n)\n((?:    .*\n)+)")
_MARKED = re.compile(r"`([^`]+)`")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")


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


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = _HEADING.findall(_FENCED.sub("", page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_links(page: Path, within: Path = Path("/")) -> list[str]:
    """Return the page's relative links whose file or heading is missing, or that leave the directory `within`."""
    dead = []
    for link in LINK.findall(page.read_text(encoding="utf-8")):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        found = target.exists() and target.is_relative_to(within) and (not anchor or anchor in anchors(target))
        if not found and "://" not in link:
            dead.append(link)
    return dead


def command_lines(page: Path) -> Iterator[str]:
    """Yield every line of shell blocks, indented blocks and inline code."""
    for block in fenced(page, "", "sh", "bash"):
        yield from block.replace("\\\n", " ").splitlines()
    for block in _INDENTED.findall(_FENCED.sub("", page.read_text(encoding="utf-8"))):
        yield from block.splitlines()
    yield from (text.replace("\n", " ") for text in marked(page))


@cache
def literals(module: Path) -> tuple[str, ...]:
    """Return a module's string literals and docstrings, with `X` for each f-string field."""
    texts, nodes = [], [ast.parse(module.read_text(encoding="utf-8"))]
    for node in nodes:  # faster than `ast.walk`
        kind = type(node)
        if kind is ast.Constant and isinstance(node.value, str):
            texts.append(node.value)
        elif kind is ast.JoinedStr:
            parts = (part.value if isinstance(part, ast.Constant) else "X" for part in node.values)
            texts.append("".join(map(str, parts)))
        if kind is list:
            nodes += node
        elif kind not in (ast.Name, ast.Constant):
            nodes += [getattr(node, name) for name in getattr(node, "_fields", ())]
    return tuple(texts)

"""Markdown helpers: tables, code blocks, links to manual pages, and generated regions."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

from release.reference import DOCS

_REGION = re.compile(r"^<!-- BEGIN GENERATED ([\w-]+)\b.*?^<!-- END GENERATED -->$", re.MULTILINE | re.DOTALL)
_DOCS_COMMAND = re.compile(r"(?<=[Ss]ee )`pinfold docs ([a-z-]+)`")


def fill_regions(page: str, regions: Mapping[str, str]) -> str:
    """Replace the text between `<!-- BEGIN GENERATED name -->` and `<!-- END GENERATED -->` with `regions[name]`.

    Raises ValueError unless the page has exactly the given regions.
    """
    found = _REGION.findall(page)
    if sorted(found) != sorted(regions):
        raise ValueError(f"the page has the regions {sorted(found)}, expected {sorted(regions)}")

    def fill(match: re.Match[str]) -> str:
        begin = f"<!-- BEGIN GENERATED {match[1]} (python -m release.reference; do not edit) -->"
        return blocks(begin, regions[match[1]], "<!-- END GENERATED -->")

    return _REGION.sub(fill, page)


def blocks(*parts: str) -> str:
    """Join the non-empty parts with blank lines."""
    return "\n\n".join(filter(None, parts))


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table. Returns an empty string if there are no rows."""
    body = [[one_line(cell).replace("|", r"\|") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *body)) if body else ""


def fenced(language: str, text: str) -> str:
    """Format a fenced code block."""
    return f"```{language}\n{text.rstrip()}\n```"


def code_list(values: Iterable[object]) -> str:
    """Format values as a comma-separated list of code spans."""
    return ", ".join(f"`{value}`" for value in values)


def one_line(text: str) -> str:
    """Collapse all whitespace into single spaces."""
    return " ".join(text.split())


def link_pages(text: str) -> str:
    """Turn each "see `pinfold docs PAGE`" into a link from docs/reference. Raises ValueError for an unknown page."""

    def link(match: re.Match[str]) -> str:
        page = min(DOCS.rglob(f"{match[1]}.md"), default=None)
        if page is None:
            raise ValueError(f"{match[0]}: no such page")
        path = f"../{page.relative_to(DOCS)}".removeprefix("../reference/")
        return f"[{page.name}]({path})"

    return _DOCS_COMMAND.sub(link, one_line(text))

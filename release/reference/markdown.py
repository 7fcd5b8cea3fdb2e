"""Markdown helpers: tables, code blocks, links to manual pages, and generated regions."""

import re
from collections.abc import Iterable, Mapping, Sequence

from release.reference import DOCS

_REGION = re.compile(r"^<!-- BEGIN GENERATED ([\w-]+)\b.*?^<!-- END GENERATED -->$", re.MULTILINE | re.DOTALL)
_FOLD_FROM = 3  # fewer repeated rows are quicker to read than to look up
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


def fold_repeated_keys(rows: Sequence[Sequence[str]]) -> list[Sequence[str]]:
    """Replace the rows in which an object repeats the keys of an earlier object with one row that refers to it.

    rows: each begins with a dotted key in backticks, and ends with its description.
    """
    first_parents: dict[tuple[str, ...], str] = {}
    repeats: dict[tuple[str, str], list[str]] = {}
    for key, *cells in rows:
        parent, _, name = key.strip("`").rpartition(".")
        first_parent = first_parents.setdefault((name, *cells), parent)
        if first_parent != parent:
            repeats.setdefault((parent, first_parent), []).append(key)

    folded = {row[0]: row for row in rows}
    for (_, first_parent), keys in repeats.items():
        if len(keys) >= _FOLD_FROM:
            empty_cells = [""] * (len(rows[0]) - 2)
            folded[keys[0]] = (", ".join(keys), *empty_cells, f"As in `{first_parent}`.")
            for key in keys[1:]:
                del folded[key]
    return list(folded.values())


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
    """Turn each "see `pinfold docs PAGE`" into a link from a directory of docs. Raises ValueError for an unknown page."""

    def link(match: re.Match[str]) -> str:
        page = min(DOCS.rglob(f"{match[1]}.md"), default=None)
        if page is None:
            raise ValueError(f"{match[0]}: no such page")
        return f"[{page.name}](../{page.relative_to(DOCS)})"

    return _DOCS_COMMAND.sub(link, one_line(text))

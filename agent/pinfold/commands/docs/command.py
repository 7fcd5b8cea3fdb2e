"""`pinfold docs`: lists and prints the pages of the installed manual."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
lazy from difflib import get_close_matches

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.errors import AgentError, BadInputError
from pinfold.support.display.terminal_text import labelled, unwrapped
from pinfold.support.output import print_document, print_line, print_lines, terminal_width
from pinfold.tools.manual import ATTACHMENT_SECTION, DATA_FORMATS, find_pages, section_of
lazy from pinfold.commands.docs.rendering import render_page

_PACKAGE = Path(__file__).resolve().parents[2]
_FIRST_PAGE = "try"
_FIRST_PAGE_SYNONYMS = ("tour", "tutorial", "quickstart", "getting-started", "start", "intro")
# The headings of the list, by directory.
_SECTIONS = frozendict(
    {
        "start": "Start here",
        "": "Overview",
        "guides": "Guides",
        "reference": "Reference",
        "monitoring": "Monitoring",
        ATTACHMENT_SECTION: "Files",
        "optional": "Optional parts (alpha; off by default)",
    }
)


def find_manual_directory() -> Path:
    """Return the directory of the manual: pinfold/docs in a wheel (see hatch_build.py), docs/ in a checkout.

    Raises AgentError if the manual is missing.
    """
    for directory in (_PACKAGE / "docs", _PACKAGE.parents[1] / "docs"):
        if (directory / "README.md").is_file():
            return directory
    raise AgentError(f"the manual is not installed in {_PACKAGE}", hint="reinstall pinfold from its wheel")


def _complete_page_name(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    return [name for name in find_pages(find_manual_directory()) if name.startswith(prefix)]


@click.command()
@click.argument("page", required=False, shell_complete=_complete_page_name)
@click.option("--path", "path_only", is_flag=True, help="Print the path of the page, or of the manual's directory.")
def command(page: str | None, path_only: bool) -> int:
    """Print a page of the manual, or list all pages if PAGE is omitted.

    On a terminal, a page is formatted and shown through $PAGER; a pipe gets its Markdown. JSON Schemas and other data files
    are selected by their file name. The exit status is 2 if the page does not exist.

    \b
    Examples:
      pinfold docs
      pinfold docs troubleshooting
      pinfold docs config.schema.json > config.schema.json
      pinfold docs --path
    """
    directory = find_manual_directory()
    pages = find_pages(directory)
    if page is None:
        print_lines([unwrapped(str(directory))] if path_only else _format_page_index(directory, pages))
        return 0
    path = _select_page(pages, page)
    if path_only:
        print_line(unwrapped(str(path)))
    elif (width := terminal_width()) and path.suffix == ".md":
        run_until_stopped()
        click.echo_via_pager(render_page(path.read_text(encoding="utf-8"), width))
    else:
        print_document(path.read_bytes())
    return 0


def _select_page(pages: Mapping[str, Path], page_name: str) -> Path:
    """Return the file of the requested page. The name may also be a link, such as ../guides/resize.md#limits.

    Raises BadInputError if there is no such page.
    """
    names = {name.lower(): name for name in pages}
    key = page_name.partition("#")[0].rpartition("/")[2].lower().removesuffix(".md")
    if key in names:
        return pages[names[key]]
    similar = [*get_close_matches(key, names), *(name for name in names if key and name.startswith(key))]
    if key in _FIRST_PAGE_SYNONYMS:
        similar = [_FIRST_PAGE]
    suggestion = " or ".join(list(dict.fromkeys(names[name] for name in similar))[:3])
    hint = "`pinfold docs` lists all pages"
    raise BadInputError(f"no such page: {page_name}", hint=f"did you mean {suggestion}? {hint}" if similar else hint)


def _format_page_index(directory: Path, pages: Mapping[str, Path]) -> Iterator[str]:
    """Yield the lines that list the pages by section, with their titles."""
    sections: dict[str, list[str]] = {section: [] for section in _SECTIONS}
    width = max(map(len, pages))
    for name in _in_reading_order(directory, pages):
        path = pages[name]
        section = "start" if name == _FIRST_PAGE else section_of(path, directory)
        sections.setdefault(section, []).append(labelled(f"  {name:<{width}}  ", _read_page_title(path)))
    for section, lines in sections.items():
        if lines:
            yield from (f"{_SECTIONS.get(section, section)}:", *lines, "")
    yield "To read a page, run `pinfold docs PAGE`."


def _in_reading_order(directory: Path, pages: Mapping[str, Path]) -> list[str]:
    """Return the names of the pages in the order in which the manual's index links to them, and then the other names."""
    linked = re.findall(r"([\w-]+)\.md\)", (directory / "README.md").read_text(encoding="utf-8"))
    return [name for name in dict.fromkeys(["README", *linked, *pages]) if name in pages]


def _read_page_title(path: Path) -> str:
    """Return the title to show in the index: the first heading of a page, or the format of a data file."""
    if path.suffix in DATA_FORMATS:
        return "(JSON Schema)" if path.name.endswith(".schema.json") else f"({DATA_FORMATS[path.suffix]} file)"
    lines = path.read_text(encoding="utf-8").splitlines()
    return next((line.removeprefix("# ") for line in lines if line.startswith("# ")), path.stem)

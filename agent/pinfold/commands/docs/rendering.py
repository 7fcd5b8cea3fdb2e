"""Renders a page of the manual for a terminal. Only `pinfold docs` imports this module, and with it rich."""

import re
from typing import ClassVar

from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import Markdown, MarkdownElement, TableElement
from rich.padding import Padding
from rich.text import Text
from rich.theme import Theme

# Private-use characters stand for what rich must not wrap, so that commands can be copied.
_CODE_BLOCK = "\ue000"
_CODE_SPACE = "\ue001"
_MAX_INDENT = 10  # of a nested list, with the punctuation around a command
_PAGE_LINK = re.compile(r"[^:#]*?([a-z0-9-]+)\.md(#.*)?")


class _CodeBlock(MarkdownElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield _CODE_BLOCK


class _Table(TableElement):
    """A table that becomes a list if it is too wide. Rich would truncate its cells."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        if self.header is None or self.header.row is None or self.body is None:
            return
        columns = zip(self.header.row.cells, *(row.cells for row in self.body.rows), strict=True)
        if sum(max(cell.content.cell_len for cell in column) + 3 for column in columns) <= options.max_width:
            yield from super().__rich_console__(console, options)
            return
        for row in self.body.rows:
            for index, (head, cell) in enumerate(zip(self.header.row.cells, row.cells, strict=True)):
                label = f"{head.content.plain}: " if head.content else ""
                if cell.content:
                    yield Padding.indent(Text.assemble((label, "bold"), cell.content), 4 if index else 0)
            yield ""


class _Page(Markdown):
    elements: ClassVar = {**Markdown.elements, "fence": _CodeBlock, "code_block": _CodeBlock, "table_open": _Table}


def render_page(source: str, width: int) -> str:
    """Return a Markdown page with colors, wrapped at `width` columns. The lines of code blocks stay whole."""
    page = _Page(source)
    target = ""
    for block in page.parsed:
        for token in block.children or ():
            if token.type == "code_inline" and len(token.content) <= width - _MAX_INDENT:
                token.content = token.content.replace(" ", _CODE_SPACE)
            elif token.type == "link_open":
                target = str(token.attrs["href"])
            elif token.type == "link_close":
                token.content = _describe_link(target)
            if token.type in ("link_open", "link_close", "html_inline", "image"):
                token.type = "text"
    # The default style of code has a black background.
    theme = Theme({"markdown.code": "cyan", "markdown.table.border": "none"})
    console = Console(width=width, height=1, color_system="standard", theme=theme)  # TERM=dumb needs both sizes
    with console.capture() as capture:
        console.print(page)
    text = re.sub(r"( *\n){2,}", "\n\n", re.sub(r" +\n", "\n", capture.get())).replace(_CODE_SPACE, " ")
    code = (block.content.rstrip("\n") for block in page.parsed if block.type in ("fence", "code_block"))
    return re.sub(f" *{_CODE_BLOCK}", lambda _: next(code), text).strip("\n")


def _describe_link(target: str) -> str:
    if page := _PAGE_LINK.fullmatch(target):
        return f" (pinfold{_CODE_SPACE}docs{_CODE_SPACE}{page[1]})"
    return "" if target.startswith("#") else f" ({target})"

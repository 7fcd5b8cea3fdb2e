"""The table layout of all commands. Like kubectl, it prints a header, and makes columns as wide as their longest cell.

Given a terminal's width, a table that is too wide is narrowed in these steps, until it fits:

1. A column of explanations moves below the rows.
2. Cells take their brief form, widest column first.
3. Optional columns are omitted.
4. The widest columns shrink. Names lose their middle, and other cells continue on the next line.

Colors are ANSI escape codes, which `click.echo` strips if the output is not a terminal. Control characters in cells
are escaped.

No table library is used, because every command would import it. Beside click, rich 15 takes about 30 ms to import,
prettytable 3 takes 40 ms and tabulate 0.10 takes 75 ms, compared with 7 ms for this module. Steps 1 to 3, and the
shortening of names, would still be needed here.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import zip_longest

from pinfold.model.cpuset import CPUSet
from pinfold.model.text.plurals import format_cpus
from pinfold.model.text.safe_text import visible
from pinfold.support.display.terminal_text import (
    Styled,
    Unwrapped,
    display_width,
    leading_part,
    split_to_width,
    wrap_line,
)

WIDE_NOTE = "(-o wide adds"  # begins the line that names the omitted columns
_GAP = 2  # between the columns of a narrowed table
_WRAP_WIDTH = 20  # cells other than names wrap at this width before an optional column is omitted
_ELLIPSIS = "..."
_NAME_SUFFIX = 6  # a controller ends a pod's name with "-" and five random characters
NOTHING = "-"  # an empty cell would shift the columns for awk and cut


class Tone(StrEnum):
    """The color or emphasis of a text. The values are ECMA-48 SGR codes."""

    PLAIN = ""
    GOOD = "32"
    WARNING = "33"
    BAD = "31"
    STRONG = "1"


@dataclass(frozen=True, slots=True)
class Cell:
    """A table cell with a color or a brief form. A plain cell can be a `str` instead."""

    text: str
    tone: Tone = Tone.PLAIN
    brief: str | None = None  # replaces the text if the table is too wide


@dataclass(frozen=True, slots=True)
class TableLayout:
    """How a table looks, and what it gives up on a narrow terminal.

    Columns are identified by their headers. A column without a header contains bars.
    A command needs `-o wide` if it has optional columns or names, because the table's last line refers to it.
    """

    optional: Sequence[str] = ()  # the columns that can be omitted, least important first
    names: Collection[str] = ()  # the columns whose cells can lose their middle, as long as they stay distinct
    explanation: str | None = None  # the column that can move below each row
    gap: int = _GAP
    empty: str = NOTHING  # shown in an empty cell
    header: Tone | None = Tone.STRONG  # None omits the header line


_DEFAULT_LAYOUT = TableLayout()


@dataclass(frozen=True, slots=True)
class _Column:
    head: str
    cells: Sequence[Cell]  # escaped
    width: int

    @classmethod
    def of(cls, head: str, cells: Sequence[Cell], layout: TableLayout) -> _Column:
        texts = [*([] if layout.header is None else [head]), *(cell.text for cell in cells)]
        return cls(head, cells, max(map(display_width, texts), default=0))


@dataclass(frozen=True, slots=True)
class FittedTable:
    """The lines of a table, and the headers of the columns that they show."""

    heads: Sequence[str]
    lines: Sequence[Styled]


def toned(text: str, tone: Tone) -> Styled:
    """Escape the text, and wrap it in the ANSI codes for a color or emphasis. Extend the result with `+`."""
    return Styled(f"\x1b[{tone}m{visible(text)}\x1b[0m" if tone else visible(text))


def table_lines(
    heads: Sequence[str],
    rows: Sequence[Sequence[str | Cell]],
    *,
    width: int | None = None,
    layout: TableLayout = _DEFAULT_LAYOUT,
) -> Iterator[str]:
    """Yield the header line and the rows.

    width: the terminal's columns (`pinfold.support.output.terminal_width`). With None, each row is one complete line.
    """
    yield from fit_table(heads, rows, width, layout).lines


def fit_table(
    heads: Sequence[str], rows: Sequence[Sequence[str | Cell]], width: int | None, layout: TableLayout
) -> FittedTable:
    """Lay out a table as `table_lines` does, for a caller that needs to know which columns are shown."""
    columns = [
        _Column.of(visible(head), [_escape_cell(cell, layout) for cell in cells], layout)
        for head, *cells in zip(heads, *rows, strict=True)
    ]
    if width is None or _total_width([each.width for each in columns], layout.gap) <= width:
        return FittedTable(heads, list(_format_rows(columns, layout)))
    layout = replace(layout, gap=_GAP)
    explanations = next((each.cells for each in columns if each.head == layout.explanation), ())
    columns = _use_brief_cells([each for each in columns if each.head != layout.explanation], width, layout)
    kept = _omit_optional_columns(columns, width, layout)
    shrunk = _shrink_columns(kept, width, layout)
    below = [cell.text if cell.brief is None else cell.brief for cell in explanations]
    lines = list(_format_rows(shrunk, layout, [wrap_line(f"  {text}", width) if text else [] for text in below]))
    shown = [each.head for each in kept]
    omitted = [each.head or "bars" for each in columns if each.head not in shown]
    omitted += [layout.explanation or ""] if any(cell.brief is not None for cell in explanations) else []
    omitted += ["full names"] if any(old.cells != new.cells for old, new in zip(kept, shrunk, strict=True)) else []
    if omitted and layout.header is not None:
        lines += wrap_line(f"{WIDE_NOTE} {', '.join(omitted)})", width)
    return FittedTable(shown, lines)


def _escape_cell(cell: str | Cell, layout: TableLayout) -> Cell:
    if not isinstance(cell, Cell):
        return Cell(visible(cell) or layout.empty)
    return Cell(visible(cell.text) or layout.empty, cell.tone, cell.brief and visible(cell.brief))


def _total_width(widths: Sequence[int], gap: int = _GAP) -> int:
    return sum(widths) + gap * (len(widths) - 1)


def _use_brief_cells(columns: Sequence[_Column], width: int, layout: TableLayout) -> list[_Column]:
    result = list(columns)
    for index in sorted(range(len(result)), key=lambda index: -columns[index].width):
        if _total_width([each.width for each in result]) <= width:
            break
        cells = [Cell(cell.brief or cell.text, cell.tone) for cell in result[index].cells]
        result[index] = min(result[index], _Column.of(result[index].head, cells, layout), key=lambda each: each.width)
    return result


def _omit_optional_columns(columns: Sequence[_Column], width: int, layout: TableLayout) -> list[_Column]:
    """Keep the most important optional columns that fit beside the required ones."""
    needs = {each.head: each.width if each.head in layout.names else min(each.width, _WRAP_WIDTH) for each in columns}
    widths = {each.head: each.width for each in columns}
    kept = {head: need for head, need in needs.items() if head not in layout.optional}
    for head in reversed(layout.optional):
        if head in widths and _total_width([*kept.values(), widths[head]]) <= width:
            kept[head] = widths[head]
    return [each for each in columns if each.head in kept]


def _shrink_columns(columns: Sequence[_Column], width: int, layout: TableLayout) -> list[_Column]:
    """Narrow the widest columns until the table fits. Cells wrap before names are shortened, and headers wrap last."""
    widths = [each.width for each in columns]
    for floors in (
        [each.width if each.head in (*layout.names, *layout.optional) else _WRAP_WIDTH for each in columns],
        [display_width(each.head) for each in columns],
        [2] * len(columns),
    ):
        widths = [min(each, max(width, 2)) for each in widths]
        while _total_width(widths) > width and (free := [i for i, each in enumerate(widths) if each > floors[i]]):
            widths[max(free, key=widths.__getitem__)] -= 1
    return [
        _Column(each.head, _shorten_names(each.cells, own) if each.head in layout.names else each.cells, own)
        for each, own in zip(columns, widths, strict=True)
    ]


def _shorten_names(cells: Sequence[Cell], width: int) -> Sequence[Cell]:
    """Remove the middle of long names. If different names would always look the same, keep them, so that they wrap."""
    names, room = {cell.text for cell in cells}, width - len(_ELLIPSIS)
    for suffix_width in range(min(_NAME_SUFFIX, room // 2), room) if room >= _NAME_SUFFIX else ():
        short = {
            name: leading_part(name, room - suffix_width) + _ELLIPSIS + leading_part(name[::-1], suffix_width)[::-1]
            for name in names
            if display_width(name) > width
        }
        if len({short.get(name, name) for name in names}) == len(names):
            return [replace(cell, text=short.get(cell.text, cell.text)) for cell in cells]
    return cells


def _format_rows(
    columns: Sequence[_Column], layout: TableLayout, lines_below: Sequence[Sequence[Styled]] = ()
) -> Iterator[Styled]:
    widths = [each.width for each in columns]
    if layout.header is not None:
        yield from _format_row([Cell(each.head, layout.header) for each in columns], widths, layout.gap)
    for index, row in enumerate(zip(*(each.cells for each in columns), strict=True)):
        yield from _format_row(row, widths, layout.gap)
        yield from lines_below[index] if lines_below else ()


def _format_row(row: Sequence[Cell], widths: Sequence[int], gap: int) -> Iterator[Styled]:
    for texts in zip_longest(*map(_format_cell, row, widths, strict=True)):
        padded = [text or " " * width for text, width in zip(texts, widths, strict=True)]
        yield Unwrapped((" " * gap).join(padded).rstrip())


def _format_cell(cell: Cell, width: int) -> list[str]:
    """Return the lines of a cell, each padded to the width of its column."""
    if not cell.tone and (room := width - display_width(cell.text)) >= 0:
        return [f"{cell.text}{' ' * room}"]
    return [
        f"{toned(text, cell.tone) if text and cell.tone else text}{' ' * (width - display_width(text))}"
        for text in split_to_width(cell.text, width)
    ]


def describe_granted(preferences: str, idle: CPUSet) -> str:
    """Format a pod's granted CPU preferences, with the CPUs that stay idle because of them."""
    return preferences + (f" (idle: {format_cpus(idle)})" if idle else "")


def format_core_types(cpus_by_type: Mapping[str, str]) -> str:
    """Format the core types of a cpuset: "efficiency", or "performance 2-3, efficiency 8" if it has both."""
    return ", ".join(f"{name} {cpus}" if len(cpus_by_type) > 1 else name for name, cpus in cpus_by_type.items())


def format_age(seconds: float) -> str:
    """Format an age like kubectl: "45s", "12m", "3h", "5d"."""
    for unit, length, most in (("s", 1, 120), ("m", 60, 120), ("h", 3600, 48)):
        if seconds < length * most:
            return f"{max(int(seconds // length), 0)}{unit}"
    return f"{int(seconds // 86400)}d"

"""The Markdown table of a run for the manual."""

from collections.abc import Sequence

from benchmarks.commands.timing import Result
from benchmarks.harness.figure import Figure
from benchmarks.harness.table import amount, digits
from tests.release.earlier import PREVIOUS

_SLOWER = 1.2


def format_summary(results: Sequence[Result]) -> str:
    """Format the rows that have a target or have become slower, and the last size of all work that is not minor."""
    by_name: dict[str, list[Result]] = {}
    for result in results:
        by_name.setdefault(result.work.name, []).append(result)
    lines = [f"| Work | Size | {PREVIOUS} | Now |", "| --- | --- | --- | --- |"]
    for name, sizes in by_name.items():
        for result in sizes:
            row = result.row
            if row.target or _is_slower(result) or (result is sizes[-1] and not result.work.is_minor):
                before = _format_figure(row.reference.figure, row.unit) if row.reference else ""
                now = _format_figure(row.measured, row.unit)
                lines.append(f"| {name[0].upper()}{name[1:]} | {result.work.size} | {before} | {now} |")
    return "\n".join(lines)


def _is_slower(result: Result) -> bool:
    """Return whether the median has grown by a fifth, and the ranges do not overlap."""
    now, before = result.row.measured, result.row.reference
    return before is not None and now.p50 > _SLOWER * before.figure.p50 and now.least > before.figure.most


def _format_figure(figure: Figure, unit: str) -> str:
    """Format the median, and the range in the median's unit."""
    median = amount(figure.p50, unit)
    if figure.least == figure.most:
        return median
    factor = {"s": 1e-3, "µs": 1e3}.get(median.split()[-1], 1.0)
    return f"{median} ({digits(figure.least * factor)} to {digits(figure.most * factor)})"

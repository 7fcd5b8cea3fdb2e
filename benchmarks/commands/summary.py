"""The Markdown table of a run for the manual."""

from collections.abc import Sequence

from benchmarks.commands.timing import Result
from benchmarks.harness.figure import Figure
from benchmarks.harness.table import amount, digits


def format_summary(results: Sequence[Result]) -> str:
    """Format the last size of all work that is not minor."""
    last = {result.work.name: result for result in results if not result.work.is_minor}
    lines = ["| Work | Size | Time |", "| --- | --- | --- |"]
    for name, result in last.items():
        figure = _format_figure(result.row.measured, result.row.unit)
        lines.append(f"| {name[0].upper()}{name[1:]} | {result.work.size} | {figure} |")
    return "\n".join(lines)


def _format_figure(figure: Figure, unit: str) -> str:
    """Format the median, and the range in the median's unit."""
    median = amount(figure.p50, unit)
    if figure.least == figure.most:
        return median
    factor = {"s": 1e-3, "µs": 1e3}.get(median.split()[-1], 1.0)
    return f"{median} ({digits(figure.least * factor)} to {digits(figure.most * factor)})"

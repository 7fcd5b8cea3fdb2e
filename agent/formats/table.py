"""Tables for people, as kubectl prints them: a header, a line for each row, columns as wide as their longest cell.

Colours are terminal codes in the lines; `click.echo` leaves them out where no terminal reads. What a cell says is shown,
never obeyed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from agent.formats.safe_text import visible
from agent.model.cpuset import CPUSet

NOTHING = "-"  # an empty cell would shift the columns for awk and cut
# what is wrong with a pod that runs: the key in its status -> the word for people
POD_MARKS = {
    "notApplied": "not applied",
    "unplaced": "unplaced",
    "degraded": "degraded",
    "misaligned": "misaligned",
    "startedUnpinned": "started unpinned",
    "unbalanced": "not load-balanced",
    "notPinned": "not pinned",
    "unverified": "unverified",
}


class Tone(StrEnum):
    """What a text means for its reader; the values are the SGR codes of ECMA-48."""

    PLAIN = ""
    GOOD = "32"
    WARNING = "33"
    BAD = "31"
    STRONG = "1"


@dataclass(frozen=True, slots=True)
class Cell:
    """A text with its tone; a plain one may be a `str`."""

    text: str
    tone: Tone = Tone.PLAIN


def toned(text: str, tone: Tone) -> str:
    """The text in the colour of its tone."""
    return f"\x1b[{tone}m{text}\x1b[0m" if tone else text


def table_lines(heads: Sequence[str], rows: Sequence[Sequence[str | Cell]]) -> Iterator[str]:
    """The header and the rows. An empty cell is shown as "-"."""
    cells = [[Cell(head, Tone.STRONG) for head in heads]]
    cells += [[_shown(cell) for cell in row] for row in rows]
    widths = [max(len(row[column].text) for row in cells) for column in range(len(heads))]
    for row in cells:
        padded = (
            toned(cell.text, cell.tone) + " " * (width - len(cell.text))
            for cell, width in zip(row, widths, strict=True)
        )
        yield "  ".join(padded).rstrip()


def _shown(cell: str | Cell) -> Cell:
    text, tone = (cell.text, cell.tone) if isinstance(cell, Cell) else (cell, Tone.PLAIN)
    return Cell(visible(text) or NOTHING, tone)


def cpu_names(cpus: CPUSet) -> str:
    """CPUs by their numbers, which "1 CPU" is not: "CPU 1", "CPUs 0-3", "no CPU"."""
    return f"CPU{'s' if len(cpus) > 1 else ''} {cpus}" if cpus else "no CPU"


def format_age(seconds: float) -> str:
    """How long ago, as kubectl writes it: "45s", "12m", "3h", "5d"."""
    for unit, length, most in (("s", 1, 120), ("m", 60, 120), ("h", 3600, 48)):
        if seconds < length * most:
            return f"{max(int(seconds // length), 0)}{unit}"
    return f"{int(seconds // 86400)}d"

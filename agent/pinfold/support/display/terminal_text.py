"""Lines of terminal output: their width in columns, word wrapping, and the types that may contain colors.

A plain `str` is untrusted: `pinfold.support.output` escapes its control characters and newlines. Only a `Styled` line is
printed as it is. As with MarkupSafe, `+` escapes the plain operand and keeps the type, while an f-string loses it:

>>> Styled("\\x1b[1mpod\\x1b[0m ") + "a\\nb"
'\\x1b[1mpod\\x1b[0m a\\\\nb'
"""

import re
from collections.abc import Iterator
from typing import Self

lazy from rich.cells import cell_len  # most output is ASCII, and need not wait for this import

from pinfold.model.text.safe_text import visible

MIN_WIDTH = 20  # narrower terminals get lines of this width
_INDENT = 4  # of a continuation line; nested lines are indented by 2
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_CHARACTER = re.compile(rf"{_COLOR.pattern}|.")
# A word with its leading spaces. A command in backquotes counts as one word, so that it can be copied.
_WORD = re.compile(r"( *)((?:`[^`]*`|[^ ])+)")
_COPIED = re.compile(r"""`|://|^[("']?\.{0,2}/""")  # commands, URLs and paths


class Styled(str):
    """A line that is already escaped, and may contain colors."""

    indent: int | None = None  # the column of continuation lines; None indents them relative to the first line

    def __add__(self, other: str) -> Self:
        line = type(self)(f"{self}{escaped(other)}")
        line.indent = self.indent
        return line

    def __radd__(self, other: str) -> Self:
        line = type(self)(f"{escaped(other)}{self}")
        line.indent = None if self.indent is None else self.indent + display_width(other)
        return line


class Unwrapped(Styled):
    """An escaped line that is never wrapped, such as a table row or a command to copy."""


def escaped(text: str) -> str:
    """Return the text as one line that is safe to print."""
    return text if isinstance(text, Styled) else visible(text)


def unwrapped(text: str) -> Unwrapped:
    """Escape a line, and mark it as one that must not be wrapped."""
    return Unwrapped(escaped(text))


def labelled(label: str, text: str) -> Styled:
    """Return a line whose continuation lines are aligned with the end of its label."""
    line = Styled(escaped(label)) + text
    line.indent = display_width(escaped(label))
    return line


def display_width(text: str) -> int:
    """Return the number of columns that a line occupies: 2 for a wide (CJK) character, 0 for a combining one."""
    plain = _COLOR.sub("", text) if "\x1b" in text else text
    if plain.isascii():
        return len(plain)
    return cell_len(plain)


def leading_part(text: str, width: int) -> str:
    """Return the longest start of the text that fits in `width` columns."""
    used = 0
    for match in _CHARACTER.finditer(text):
        used += display_width(match[0])
        if used > width:
            return text[: match.start()]
    return text


def split_to_width(text: str, width: int) -> Iterator[str]:
    """Split a text into pieces of at most `width` columns, if possible after a space or a comma."""
    if display_width(text) <= width:
        yield text
        return
    while (piece := leading_part(text, width) or text[:1]) != text:
        if text[len(piece) : len(piece) + 1] != " ":
            indentation = len(piece) - len(piece.lstrip(" "))
            piece = piece[: max(piece.rfind(" ", indentation), piece.rfind(",")) + 1 or None]
        yield piece.rstrip()
        text = text[len(piece) :].lstrip()
    yield text


def wrap_line(line: str, width: int | None) -> list[Styled]:
    """Escape a line, and wrap it at words. Commands in backquotes, paths and URLs stay whole, even if they are too long.

    width: the terminal's columns; None keeps the line whole.
    """
    text = escaped(line)
    if width is None or isinstance(line, Unwrapped) or display_width(text) <= width:
        return [text if isinstance(text, Styled) else Styled(text)]
    indent = line.indent if isinstance(line, Styled) else None
    indent = min(len(text) - len(text.lstrip(" ")) + _INDENT if indent is None else indent, width // 2)
    lines, used = [""], 0
    for spaces, word in _WORD.findall(text):
        for piece in [word] if _COPIED.search(word) else split_to_width(word, width - indent):
            size = display_width(piece)
            if used and used + len(spaces) + size > width:
                # a long command gives up part of its indentation if that makes it fit
                spaces, used = " " * (min(indent, width - size) if size < width else min(indent, _INDENT)), 0
                lines.append("")
            lines[-1] += spaces + piece
            used, spaces = used + len(spaces) + size, ""
    return [Unwrapped(each) for each in lines]

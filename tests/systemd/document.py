"""Extracts the commands of a guide and compares their output with what the guide shows.

A fenced block marked `sh` contains commands that are run with the rest of their section. A `text` block that follows it
contains their output. A block marked `bash` needs a setup of its own, so a dedicated test runs it (see `bash_blocks`).
"""

import re
from dataclasses import dataclass
from pathlib import Path

GUIDES = Path(__file__).resolve().parents[2] / "docs/guides"
OPTIONAL_GUIDES = GUIDES.with_name("optional")
_HEADING_OR_BLOCK = re.compile(r"^##+ ([^\n]+)$|^```(\w*)\n(.*?)\n```$", re.MULTILINE | re.DOTALL)


@dataclass
class Block:
    """A fenced block of a Markdown page.

    heading: the nearest heading above the block.
    language: the word after the opening fence.
    text: the content, without the final newline.
    output: the content of the next block of the section if that is a `text` block, otherwise empty.
    """

    heading: str
    language: str
    text: str
    output: str = ""


def guide_path(page: str) -> Path:
    """Return the path of the manual's page with this file name."""
    (path,) = GUIDES.parent.glob(f"*/{page}")
    return path


def list_guides() -> list[Path]:
    """Return the paths of all guides, sorted by file name."""
    return sorted([*GUIDES.glob("*.md"), *OPTIONAL_GUIDES.glob("*.md")], key=lambda path: path.name)


def blocks(path: Path) -> list[Block]:
    """Return the fenced blocks of a page, in order."""
    found: list[Block] = []
    heading = ""
    for title, language, text in _HEADING_OR_BLOCK.findall(path.read_text(encoding="utf-8")):
        if title:
            heading = title
            continue
        if language == "text" and found and found[-1].heading == heading:
            found[-1].output = text
        found.append(Block(heading, language, text))
    return found


def sections(path: Path, language: str = "sh") -> dict[str, list[str]]:
    """Return the content of the blocks in this language, by heading."""
    found: dict[str, list[str]] = {}
    for block in blocks(path):
        if block.language == language:
            found.setdefault(block.heading, []).append(block.text)
    return found


def select(headings: dict[str, tuple[str, ...]]) -> dict[str, list[str]]:
    """Return the `sh` blocks of some sections, by heading.

    headings: the headings to select, by the file name of their guide.

    Raises KeyError if a section is missing or has no `sh` block.
    """
    return {heading: sections(guide_path(page))[heading] for page, each in headings.items() for heading in each}


def bash_blocks(page: str, heading: str) -> list[str]:
    """Return the `bash` blocks of one section of a guide. Raises KeyError if the section has none."""
    return sections(guide_path(page), "bash")[heading]


def matches(shown: str, printed: str) -> bool:
    """Return whether a command's output is what the guide shows.

    In `shown`, a line of `...` stands for any number of lines, and `...` within a line for any text. Ages such as `7s`
    match each other, and the width of whitespace is ignored.
    """

    def lines(text: str) -> list[str]:
        return [" ".join(re.sub(r"\b\d+s\b", "0s", line).split()) for line in text.strip().splitlines()]

    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n" for line in lines(shown)
    )
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in lines(printed))) is not None

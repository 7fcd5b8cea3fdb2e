"""Checks that the messages which the manual explains, and the paths which INTERNALS.md names, exist."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.docs.pages import ROOT, literals, marked

# Messages that the agent assembles from a fixed part and a value, with their templates.
_ASSEMBLED = dict.fromkeys(("exceeds limit", "exceeds quota"), "growth X exceeds X")


def fragments(page: str) -> Iterator[str]:
    """Yield the fixed parts of the messages in the first column of a page's tables. `...` marks a variable part."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    for line in text.rpartition("\n## Messages\n")[2].splitlines():
        if line.startswith("| `"):
            for message in re.findall(r"`([^`]+)`", line.split(" | ")[0]):
                yield from filter(None, (part.strip(" :,") for part in message.split("...")))


@pytest.fixture(scope="module")
def source_text() -> str:
    """All string literals of the agent."""
    modules = [path for path in (ROOT / "agent").rglob("*.py") if not path.stem.endswith(("_pb2", "_pb2_grpc"))]
    return "\n".join(text for path in modules for text in literals(path))


@pytest.mark.long
def test_messages_quoted_in_docs_exist_in_the_source(source_text: str) -> None:
    found = list(fragments("optional/queues.md"))
    assert found
    assert [part for part in found if _ASSEMBLED.get(part, part) not in source_text] == []


def test_paths_named_in_the_internals_page_exist() -> None:
    names = {text for text in marked(ROOT / "INTERNALS.md") if re.fullmatch(r"[\w/]+(\.py|/)", text)}
    assert names
    assert [each for each in names if not (ROOT / each).exists() and not (ROOT / "agent/pinfold" / each).exists()] == []

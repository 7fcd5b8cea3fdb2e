"""Checks that the paths which INTERNALS.md names exist."""

import re

from tests.docs.pages import ROOT, marked


def test_paths_named_in_the_internals_page_exist() -> None:
    names = {text for text in marked(ROOT / "INTERNALS.md") if re.fullmatch(r"[\w/]+(\.py|/)", text)}
    assert names
    assert [each for each in names if not (ROOT / each).exists() and not (ROOT / "agent/pinfold" / each).exists()] == []

"""Links between pages resolve, and the files that a page mentions exist."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.docs.pages import LINK, PAGES, ROOT, dead_links, marked, name

_FILE = re.compile(r"(?:agent|tests|docs|examples|systemd|checkpoints|fixtures|benchmarks|release)/[\w./-]+")


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_links_resolve_to_pages_and_headings(page: Path) -> None:
    assert dead_links(page, within=ROOT) == []


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_no_page_mentions_a_path_outside_the_repository(page: Path) -> None:
    assert [text for text in marked(page) if text.startswith("../")] == []


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_mentioned_files_exist(page: Path) -> None:
    for text in marked(page):
        if _FILE.fullmatch(text):
            assert (ROOT / text).exists() or (ROOT / "agent/pinfold" / text).exists(), text


def test_index_lists_every_page() -> None:
    index = ROOT / "docs/README.md"
    listed = {index.parent / target for target in LINK.findall(index.read_text(encoding="utf-8"))}
    assert set(index.parent.rglob("*.md")) - listed == {index}


def test_every_page_can_be_reached_from_the_readme() -> None:
    known, found = set[Path](), [ROOT / "README.md"]
    while found:
        page = found.pop()
        if page in known or page.suffix != ".md":
            continue
        known.add(page)
        targets = [each.partition("#")[0] for each in LINK.findall(page.read_text(encoding="utf-8"))]
        found += [(page.parent / each).resolve() for each in targets if each and "://" not in each]
    kept = subprocess.run(["git", "ls-files", "docs"], cwd=ROOT, capture_output=True, text=True, check=False).stdout
    pages = [ROOT / line for line in kept.splitlines() if line.endswith(".md")]
    assert [name(page) for page in pages if page.exists() and page not in known] == []

"""Every block of commands in the guides is run by some test.

tests/docs/guides runs those that need no root, with one module for each page. tests/e2e, tests/systemd and
tests/node_vm run those that need a cluster, systemd or a cgroup v2 kernel.
"""

import re

import pytest

from tests.docs.local_guides import local_blocks
from tests.docs.pages import ROOT
from tests.e2e.guide import HEADINGS as CLUSTER_HEADINGS
from tests.e2e.guide import INSTALLATION
from tests.systemd.document import blocks, guide_path, list_guides, matches, select
from tests.systemd.guide_sections import HEADINGS as SYSTEMD_HEADINGS
from tests.systemd.guide_sections import VM_HEADINGS


def test_every_shell_block_is_run_by_a_test() -> None:
    pages = [path.name for path in list_guides()]
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("*.py"))
    assert [page for page in pages if local_blocks(page) and f'local_blocks("{page}")' not in source] == []
    other = {
        (page, block.heading)
        for page in pages
        for block in blocks(guide_path(page))
        if block.language not in ("sh", "text", "yaml", "toml")
        and (block.language != "python" or f'.program("{page}"' not in source)
    }
    assert other == set(re.findall(r'bash_blocks\(\s*"([^"]+)",\s*"([^"]+)"', source))


def test_e2e_tests_run_every_selected_guide_section() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests/e2e").glob("test_*.py"))
    used = set(re.findall(r'(?:follow\((?:cluster, guide, )?|SECTIONS\[)"([^"]+)"', source))
    assert used | set(INSTALLATION) == select(CLUSTER_HEADINGS).keys()


@pytest.mark.parametrize(
    ("tier", "headings"),
    [
        ("systemd/inside.py", select(SYSTEMD_HEADINGS)),
        ("node_vm/inside_services.py", select(VM_HEADINGS)),
    ],
    ids=["systemd", "node_vm"],
)
def test_vm_test_scripts_run_every_selected_guide_section(tier: str, headings: dict[str, list[str]]) -> None:
    source = (ROOT / "tests" / tier).read_text(encoding="utf-8")
    assert set(re.findall(r'(?:follow\(self.sections, |self.sections\[|guide\()"([^"]+)"', source)) == headings.keys()


@pytest.mark.parametrize(
    ("shown", "printed", "expected"),
    [
        ("db  1-2  7s", "db 1-2 12s\n", True),
        ("db  1-2", "db  1-3\n", False),
        ("first\n...\nlast ...", "first\nsecond\nthird\nlast line\n", True),
        ("first", "first\nsecond\n", False),
        ("first ... last", "first\nlast\n", False),
        ("", "unexpected\n", False),
    ],
)
def test_output_comparison_ignores_only_ellipses_and_ages(shown: str, printed: str, expected: bool) -> None:
    assert matches(shown, printed) is expected

"""Runs the commands of docs/guides/state.md, and compares its tables and the list of state files with the code."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from pinfold.checkpoints import file_names
from pinfold.checkpoints.repair.plan import RepairRule
from pinfold.policies.differences import Reason
from pinfold.policies.memorymanager.widened import MEMORY_NOT_CONFINED
from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, local_blocks, terminal
from tests.docs.pages import ROOT
from tests.systemd.document import guide_path

GUIDE = guide_path("state.md")
FORMATS = ROOT / "checkpoints/FORMATS.md"


def names_in_table(page: Path, heading: str, column: int) -> set[str]:
    """Return the marked words in one column of the table under a heading."""
    section = page.read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n#")[0]
    cells = [line.split("|")[column + 1] for line in section.splitlines() if line.startswith("| ")]
    return set(re.findall(r"`([^`]+)`", " ".join(cells)))


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_commands_print_what_the_guide_shows(tmp_path: Path) -> None:
    steps = local_blocks("state.md")
    assert steps
    with terminal(tmp_path, {"web": "2"}) as shell:
        for block in steps:
            shell.check(block)


def test_table_names_every_file_of_the_state_directory() -> None:
    listed = {value for name, value in vars(file_names).items() if name.isupper() and isinstance(value, str)}
    assert listed - names_in_table(FORMATS, "The state directory", 0) == set()


def test_table_names_only_files_of_the_state_directory() -> None:
    shown = names_in_table(FORMATS, "The state directory", 0)
    assert [name for name in shown if not any(fnmatchcase(name, each) for each in file_names.PATTERNS)] == []


def test_table_names_every_rule_of_a_repair() -> None:
    assert names_in_table(GUIDE, "Repair", 1) == set(RepairRule)


def test_table_names_every_reason_of_a_degraded_pod() -> None:
    assert names_in_table(GUIDE, "Degraded pods", 0) == {*Reason, MEMORY_NOT_CONFINED}

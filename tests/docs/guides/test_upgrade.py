"""Pauses, releases and resumes a trial agent, as docs/guides/upgrade.md does."""

from pathlib import Path

import pytest

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, local_blocks, terminal

pytestmark = [pytest.mark.long, WITHOUT_INSTALLED_AGENT]


def test_commands_print_what_the_guide_shows(tmp_path: Path) -> None:
    steps = local_blocks("upgrade.md")
    assert steps
    with terminal(tmp_path, {"web": "2"}) as shell:
        for block in steps:
            shell.check(block)

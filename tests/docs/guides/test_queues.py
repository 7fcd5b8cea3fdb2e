"""Runs the commands of the page on queues."""

from pathlib import Path

import pytest

from tests.docs.local_guides import Reader, local_blocks


@pytest.mark.long
def test_commands_print_what_the_page_shows(tmp_path: Path) -> None:
    steps = local_blocks("queues.md")
    assert steps
    Reader(tmp_path).follow(steps)

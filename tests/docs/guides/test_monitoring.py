"""Follows the monitoring guide with the tour's agent."""

from pathlib import Path

import pytest

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.long, WITHOUT_INSTALLED_AGENT]


def test_commands_and_the_client_print_what_the_guide_shows(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    with reader.agent(*bash_blocks("try.md", "1. Start an agent")):
        reader.follow([block for block in local_blocks("try.md") if block.heading == "3. Pin a container"])
        reader.follow(local_blocks("monitoring.md"))
        with reader.program("monitoring.md") as (output, shown):
            assert output().splitlines()[0] == shown

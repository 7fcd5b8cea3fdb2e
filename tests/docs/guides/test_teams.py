"""Runs the commands of docs/optional/teams.md that need no root."""

from pathlib import Path

import pytest

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.long, WITHOUT_INSTALLED_AGENT]


def test_teams_share_a_host(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    configure, *steps = local_blocks("teams.md")
    reader.follow([configure])
    with reader.agent(*bash_blocks("teams.md", "1. Define the queues")):
        reader.follow(steps)
        assert "MaintainFairShare" in reader.shell.run(f"curl -sf http://127.0.0.1:{reader.queue_port}/").stdout

"""Takes the tour of docs/guides/try.md."""

from pathlib import Path

import pytest

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.long, WITHOUT_INSTALLED_AGENT]


def test_tour_prints_what_it_shows_before_and_after_the_agent_is_killed(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    (start,) = bash_blocks("try.md", "1. Start an agent")
    *until_killed, after_restart = local_blocks("try.md")
    with reader.agent(start):
        reader.follow(until_killed)
        assert "no agent is listening" in reader.shell.run("pinfold status").stdout
    with reader.agent(start):
        reader.follow([after_restart])
        assert reader.shell.run("pinfold status").stdout.startswith("ready")

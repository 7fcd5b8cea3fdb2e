"""The resize guide's manifest pod and its table of states. tests/e2e runs the commands for Kubernetes."""

import re
from pathlib import Path

import pytest

from pinfold.model.state import ResizeState
from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.systemd.document import bash_blocks, guide_path


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_pod_of_the_tour_is_resized_as_the_guide_shows(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    with reader.agent(*bash_blocks("try.md", "1. Start an agent")):
        reader.follow([block for block in local_blocks("try.md") if block.heading == "3. Pin a container"])
        reader.follow(local_blocks("resize.md"))


def test_guide_describes_every_resize_state() -> None:
    rows = set(re.findall(r"^\| `([a-z-]+)` \|", guide_path("resize.md").read_text(encoding="utf-8"), re.MULTILINE))
    assert rows == set(ResizeState) - {ResizeState.NONE}

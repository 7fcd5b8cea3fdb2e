"""Tests of examples/queues/cluster.yaml and of the output for it."""

from pathlib import Path

import pytest

from pinfold.commands.cli import main
from pinfold.parts.queues.accountant.object_files import read_objects
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.tree import build

EXAMPLE = Path(__file__).parents[4] / "examples/queues/cluster.yaml"


def test_header_comment_of_example_file_matches_its_queue_tree() -> None:
    text = EXAMPLE.read_text()
    tree, _ = build(decode_objects(read_objects(text, EXAMPLE.name)).queues)
    assert tree.children == {"": ("research",), "research": ("language", "vision")}
    assert "one department (research), two teams (vision and language)" in text.splitlines()[0]


def test_reclaim_output_shows_each_rule_check_once(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["queues", "reclaim", str(EXAMPLE), "--job", "vision/urgent", "--in-quota-priority"])
    assert capsys.readouterr().out.count("in-quota queue priority") == 1

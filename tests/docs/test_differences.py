"""The list of differences from the kubelet agrees with its tests and with the differences that `replay --check` accepts."""

import json
import re
from pathlib import Path

import pytest

from pinfold.tools.replay.check import KNOWN

ROOT = Path(__file__).resolve().parents[2]
TEXT = (ROOT / "docs/reference/differences.md").read_text(encoding="utf-8")
ROWS = re.findall(r"^\| `([a-z0-9-]+)`( \(\*counted\*\))? \|(.*)\|$", TEXT, re.MULTILINE)
HELD = [line.split() for line in Path(__file__).with_name("differences.txt").read_text(encoding="utf-8").splitlines()]


def test_every_difference_has_a_name_a_reason_and_a_test() -> None:
    names = [name for name, _, _ in ROWS]
    assert len(names) == len(set(names)) > 20
    for name, _, rest in ROWS:
        what, why = (cell.strip() for cell in rest.rsplit("|", 1))
        assert what, name
        assert why, name
    assert {name for name, _ in HELD} == set(names)


def test_documented_differences_match_those_accepted_by_replay() -> None:
    assert {name for name, counted, _ in ROWS if counted} == {difference.name for difference in KNOWN}
    for difference in KNOWN:
        assert difference.reason
        assert difference.kinds


@pytest.mark.parametrize("held", sorted({test for _, test in HELD}))
def test_test_cited_for_each_difference_exists(held: str) -> None:
    path, name = held.split("::")
    text = (ROOT / path).read_text(encoding="utf-8")
    if path.endswith(".jsonl"):
        assert name in {json.loads(line)["id"] for line in text.splitlines()}
    else:
        assert f"\ndef {name}(" in text

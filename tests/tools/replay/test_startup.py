"""Tests for `startup` records: configurations that start and configurations that are rejected."""

import json
from typing import Any

import pytest

from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from tests.harness.shared import KUBELET
from tests.tools.replay.recorded import RECORDS, differences, ids, lines

OURS = RECORDS / "startup.jsonl"


@pytest.fixture(scope="module")
def results_by_record() -> dict[str, Any]:
    """Map the ID of each record in tests/tools/replay/records to its `check` result and known-difference count."""
    context, found = Context(), {}
    for text in lines(OURS):
        record = json.loads(text)
        tally = Tally()
        line = answer(record, context)
        found[record["id"]] = (check(record, line, tally), tally.known, line.get("output"), record["want"])
    return found


@pytest.mark.parametrize("name", ids(OURS, "startup"))
def test_startup_accepts_or_rejects_each_config_as_expected(name: str, results_by_record: dict[str, Any]) -> None:
    difference, known, output, want = results_by_record[name]
    assert difference is None
    assert known == (name == "many-nodes")
    if "stage" in want and not known:
        assert output["stage"] == want["stage"]


@pytest.mark.shared
def test_startup_results_match_recorded_kubelet_results() -> None:
    tally, found = differences(KUBELET / "startup.jsonl.gz")
    assert found == []
    assert tally.ok > 300
    assert 0 < tally.known < 100

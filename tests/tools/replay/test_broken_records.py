"""Tests that a malformed record produces an error result and never aborts the replay."""

from pathlib import Path

import pytest

from pinfold.commands import replay as replay_command
from pinfold.tools.replay.check import Tally, check, compare
from pinfold.tools.replay.runner import Context, answer, answers, handler

KINDS = (
    *("topology", "take_cpus", "topology_hints", "admission", "startup", "checkpoint", "effective_requests", "pod_qos"),
    *("fair_share", "reclaimable", "queue_order", "resize_admission", "capacity_policy", "reconciliation"),
)
FIELDS = ("topology", "cpus", "available", "n", "call", "config", "ops", "pod", "options", "file", "queues", "request")


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("want", [5, "x", [], [[1]], {"init": 1}, {"error": 7}, {"ops": {}}, {"fairShare": {"q": 1}}])
@pytest.mark.parametrize("output", [{}, {"error": "e"}, {"ops": [{}]}, {"delta": {"cpu": "1"}}, {"cpus": "0"}])
def test_malformed_expected_result_does_not_abort_replay(kind: str, want: object, output: dict[str, object]) -> None:
    assert handler(kind) is not None
    tally = Tally()
    check({"kind": kind, "id": "x", "input": {}, "want": want}, {"kind": kind, "id": "x", "output": output}, tally)
    assert tally.ok + tally.differ + tally.known == 1


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("value", [None, 1e308, float("inf"), 10**30, "9e99", [[]], {"": None}])
def test_malformed_input_never_aborts_replay(kind: str, value: object) -> None:
    line = answer({"kind": kind, "id": "x", "input": dict.fromkeys(FIELDS, value)}, Context())
    assert "error" in line or "output" in line


def test_infinite_queue_amount_returns_error_instead_of_crashing() -> None:
    queue = {"name": "q", "gpu": {"allocatedNonPreemptible": float("inf")}}
    record = {"kind": "capacity_policy", "id": "x", "input": {"queues": [queue], "job": {"queue": "q"}}}
    assert "Error" in str(answer(record, Context()))


def test_reports_line_with_invalid_utf8() -> None:
    ((record, line),) = answers(["\udcff\udcfe\n"], Context())
    assert (record, line["error"]) == (None, "not UTF-8")


def test_integers_compare_exactly_and_floats_with_tolerance() -> None:
    assert compare(34359738368, 34359738369) is not None
    assert compare(34359738368.5, 34359738368) is None
    assert compare(2.1, 2) is not None


def test_integer_fair_shares_are_compared_with_float_tolerance() -> None:
    record = {"kind": "fair_share", "id": "x", "want": {"fairShare": {"q": {"memory": 34359738368}}}}
    for have, right in ((34359738369, True), (34359739368, False)):
        line = {"kind": "fair_share", "id": "x", "output": {"fairShare": {"q": {"memory": have}}}}
        assert (check(record, line, Tally()) is None) is right


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("{", "invalid JSON"),
        ("[" * 100_000, "invalid JSON"),
        ("[]", "a record must be a JSON object, not list"),
        ('{"kind": "weather", "id": 7}', "unknown kind 'weather'"),
        ('{"id": 7}', "unknown kind None"),
        ('{"kind": "pod_qos", "id": 7}', "input is missing or not an object"),
        ('{"kind": "pod_qos", "id": 7, "input": []}', "input is missing or not an object"),
    ],
)
def test_invalid_line_returns_error_and_replay_continues(text: str, error: str) -> None:
    good = '{"kind": "pod_qos", "id": 8, "input": {"pod": {"metadata": {"name": "p"}, "spec": {"containers": []}}}}'
    lines = [line for _, line in answers([text, "  \n", good], Context())]
    assert len(lines) == 2
    assert lines[0]["error"].startswith(error)
    assert "error" not in lines[1]


def test_oversized_line_is_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.tools.replay.runner.MAX_LINE_BYTES", 10)
    ((record, line),) = answers(['{"kind": "pod_qos"}'], Context())
    assert (record, line["error"]) == (None, "record longer than 10 bytes")


def test_command_skips_the_rest_of_an_oversized_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_command, "MAX_LINE_BYTES", 10)
    (path := tmp_path / "records.jsonl").write_text("x" * 45 + "\n{}\n")
    assert list(replay_command._read_record_lines(str(path))) == ["x" * 11, "{}\n"]

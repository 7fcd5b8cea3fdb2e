"""Tests for `admission` records: one scenario per rule, and the recorded kubelet scenarios."""

from __future__ import annotations

import json
from typing import Any

import pytest

from agent.replay.check import Tally, check
from agent.replay.runner import Context, answer
from tests.replay.recorded import RECORDS, differences, ids, lines
from tests.support.shared import KUBELET

OURS = RECORDS / "admission.jsonl"
ADMITTED = {"op": "admit", "pod": {"metadata": {"uid": "a", "name": "a"}, "spec": {"containers": [{"name": "c"}]}}}
MACHINE = {"cpus": [{"id": cpu, "core": cpu, "socket": 0, "numa": 0} for cpu in range(4)], "numa_memory": {"0": {}}}
STATIC = {"cpu_policy": "static", "reserved_cpus": "0", "memory_policy": "None"}


@pytest.fixture(scope="module")
def differences_by_record() -> dict[str, Any]:
    """Map the ID of each record in tests/replay/records to the difference that `check` finds."""
    context, found = Context(), {}
    for text in lines(OURS):
        record = json.loads(text)
        found[record["id"]] = check(record, answer(record, context), Tally())
    return found


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", ids(OURS, "admission"))
def test_admission_scenario_matches_expected_result(name: str, differences_by_record: dict[str, Any]) -> None:
    assert differences_by_record[name] is None


def replay_ops(*ops: dict[str, Any], **config: Any) -> dict[str, Any]:
    record_input = {"topology": MACHINE, "config": {**STATIC, **config}, "ops": list(ops)}
    line = answer({"kind": "admission", "id": "x", "input": record_input}, Context())
    output = line.get("output", line)
    assert isinstance(output, dict)
    return output


def test_invalid_config_returns_error_and_empty_outcomes() -> None:
    output = replay_ops(ADMITTED, {"op": "reconcile"}, cpu_policy="dynamic")
    assert output["error"] == output["init"]["error"] == 'unknown policy: "dynamic"'
    assert output["ops"] == [{}, {}]


def test_failed_restart_rejects_new_pods_but_still_applies_removals() -> None:
    down = {"op": "restart", "readmit": True, "config": {"cpu_policy": "dynamic"}}
    up = {"op": "restart", "readmit": True, "config": {"cpu_policy": "static"}}
    ended = {"op": "remove", "uid": "a"}
    first, boot, refused, silent, again = replay_ops(ADMITTED, down, ADMITTED, ended, up)["ops"]
    assert first["admitted"]
    assert boot["boot"]["stage"] == "cpu_manager_new"
    assert (refused["admitted"], refused["reason"]) == (False, "NotStarted")
    assert silent == {}
    assert again["readmitted"] == []


def test_unknown_operation_returns_error() -> None:
    assert "unknown op 'evict'" in replay_ops({"op": "evict"})["error"]


@pytest.mark.shared
@pytest.mark.parametrize(
    "name", ["admission", "admission_podlevel", "admission_irregular", "admission_podlevel_irregular"]
)
def test_recorded_admission_scenarios_match(name: str) -> None:
    tally, found = differences(KUBELET / f"{name}.jsonl.gz")
    assert found == []
    assert tally.known == 0
    assert tally.ok > 30

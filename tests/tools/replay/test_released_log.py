"""The decision logs of earlier releases still replay, even if rejection messages are now worded differently."""

import json
from pathlib import Path

import pytest

from pinfold.commands.cli import main

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"


@pytest.mark.parametrize(
    ("version", "rejection", "records"),
    [
        ("0.1.0", "cpu: asked 20;", 2),
        ("0.2.0", "TopologyAffinityError", 4),
        ("0.3.0", "TopologyAffinityError", 4),
        ("0.4.0", "UnexpectedAdmissionError", 5),
        ("0.5.0", "TopologyAffinityError", 5),
        ("0.6.0", "TopologyAffinityError", 5),
        ("0.8.0", "TopologyAffinityError", 7),
        ("0.9.0", "TopologyAffinityError", 7),
        ("0.10.0", "TopologyAffinityError", 7),
    ],
)
def test_decision_log_of_each_release_replays_without_differences(capsys, version, rejection, records):
    log = FIXTURES / f"decision-log-{version}.jsonl"
    assert rejection in log.read_text()
    with pytest.raises(SystemExit) as exited:
        main(["replay", "--check", str(log)])
    output = capsys.readouterr()
    assert exited.value.code == 0
    assert f"{records} ok, 0 differ" in output.out + output.err


def test_decision_log_with_divided_cpus_replays(capsys):
    """A later release may place a pod with devices better, which `--check` reports as a difference."""
    log = FIXTURES / "decision-log-0.7.0.jsonl"
    assert '"divides_cpus":true' in log.read_text()
    with pytest.raises(SystemExit) as exited:
        main(["replay", str(log)])
    assert exited.value.code == 0
    results = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [result["id"] for result in results] == [json.loads(line)["id"] for line in log.read_text().splitlines()]
    assert [result for result in results if "output" not in result] == []

"""A decision log that pinfold 0.1.0 wrote still replays, although rejection messages are now worded differently."""

from pathlib import Path

import pytest

from agent.cli import main

LOG = Path(__file__).resolve().parents[2] / "fixtures/decision-log-0.1.0.jsonl"


def test_decision_log_from_version_0_1_0_replays_without_differences(capsys):
    assert "cpu: asked 20;" in LOG.read_text()
    with pytest.raises(SystemExit) as exited:
        main(["replay", "--check", str(LOG)])
    output = capsys.readouterr()
    assert exited.value.code == 0
    assert "2 ok, 0 differ" in output.out + output.err

"""`pinfold queues` names the mistakes in its files."""

from __future__ import annotations

import json

import pytest

from agent.cli import main
from tests.mistakes.queue_host import queue_object


def test_warnings_name_the_file_and_keep_the_exit_status(tmp_path, capsys):
    documents = (queue_object("small", 12, 12), queue_object("lost") | {"apiVersion": "scheduling.run.io/v2"})
    (tmp_path / "teams.json").write_text("".join(map(json.dumps, documents)))
    (tmp_path / "more.yaml.txt").write_text("")
    with pytest.raises(SystemExit) as ended:
        main(["queues", "status", str(tmp_path), "--total", "cpu=8"])
    output = capsys.readouterr().out
    assert ended.value.code == 0
    assert "teams.json: Queue small: spec.resources.cpu.quota: 12 is in millicores" in output
    assert "teams.json: Queue lost of scheduling.run.io/v2 is ignored" in output
    assert "more.yaml.txt: is not read" in output

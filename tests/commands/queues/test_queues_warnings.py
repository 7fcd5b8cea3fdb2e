"""`pinfold queues` names the mistakes in its files and options."""

import json

import pytest

from pinfold.commands.cli import main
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


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        (["--queue", "team"], ""),
        (["--queue", "team", "--order"], "warning: --order has no effect with --queue; use one of them\n"),
        (["--token-file", "token"], "warning: the certificate and token options have no effect without --server\n"),
    ],
)
def test_option_without_effect_gets_a_warning(tmp_path, monkeypatch, capsys, options, warning):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "teams.json").write_text(json.dumps(queue_object("team")))
    (tmp_path / "token").write_text("secret")
    with pytest.raises(SystemExit) as ended:
        main(["queues", "status", "teams.json", "--total", "cpu=8", *options])
    assert (ended.value.code, capsys.readouterr().err) == (0, warning)


def test_pod_group_with_one_wrong_letter_in_spec_gets_a_warning(tmp_path, capsys):
    group = {"apiVersion": "scheduling.run.ai/v2alpha2", "kind": "PodGroup", "metadata": {"name": "a"}, "spac": {}}
    (tmp_path / "teams.json").write_text(json.dumps(queue_object("team")) + json.dumps(group))
    with pytest.raises(SystemExit):
        main(["queues", "status", str(tmp_path), "--total", "cpu=8"])
    assert "spac is not a PodGroup field; did you mean spec?" in "".join(capsys.readouterr())

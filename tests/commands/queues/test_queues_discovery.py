"""`pinfold queues` finds the accountant of the local agent, and `--server` accepts the address of `reports.accountant.url`."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.commands.cli import main
from pinfold.commands.common.agent_discovery import find_accountant
from tests.harness.agents import Agent, running

EXAMPLE = Path(__file__).resolve().parents[3] / "examples/queues/cluster.yaml"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("node")
    queue = {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": "on-the-agent"}, "spec": {}}
    (directory / "queue.json").write_text(json.dumps(queue))
    queues = {
        "enabled": True,
        "objects": [f"{directory}/queue.json"],
        "api": {"port": 0},
        "socket": f"{directory}/q.sock",
    }
    with running(directory, queues=queues) as agent:
        agent.status()
        yield agent


@pytest.fixture
def status(agent: Agent, capsys, monkeypatch):
    monkeypatch.setenv("PINFOLD_SOCKET", str(agent.directory / "control.sock"))

    def run(*arguments) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            main(["queues", "status", *map(str, arguments)])
        return ended.value.code, "".join(capsys.readouterr())

    return run


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("prefix", [None, "", "unix://", "unix:"])
def test_status_reaches_the_accountant(agent: Agent, status, prefix: str | None) -> None:
    code, text = status(*([] if prefix is None else ["--server", f"{prefix}{agent.directory}/q.sock"]))
    assert (code, "on-the-agent" in text) == (0, True)


def test_files_and_options_for_files_never_query_the_agent(status) -> None:
    assert "on-the-agent" not in status(EXAMPLE)[1]
    code, text = status("--total", "cpu=4")
    assert (code, "specify object files" in text) == (2, True)


def test_unix_address_without_a_path_is_an_error(status) -> None:
    code, text = status("--server", "unix://")
    assert (code, "unix://PATH" in text) == (3, True)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, None),
        ({"queues": {"enabled": True, "objects": ["q"], "api": {"port": 1234}}}, "http://127.0.0.1:1234"),
        ({"queues": {"enabled": True, "objects": ["q"], "api": {"address": "::1"}}}, "http://[::1]:9558"),
        ({"queues": {"enabled": True, "objects": ["q"], "api": {"port": 0}}}, None),
        ({"reports": {"accountant": {"url": "unix:///q.sock"}}}, "unix:///q.sock"),
        ({"queues": {"enabled": True, "objects": ["q"]}, "control": {"socket": "/another/control.sock"}}, None),
    ],
)
def test_address_comes_from_the_agents_configuration(
    keys: dict, expected: str | None, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("PINFOLD_SOCKET", str(control := tmp_path / "control.sock"))
    (tmp_path / "config.yaml").write_text(json.dumps({"control": {"socket": str(control)}, **keys}))
    assert find_accountant() is None, "the agent is not running"
    control.touch()
    assert find_accountant() == expected

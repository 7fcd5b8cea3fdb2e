"""The queue commands give the same output and exit status with an accountant as with files."""

import json
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from pinfold.commands.cli import cli
from pinfold.config.schema import QueuesSection
from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
from pinfold.parts.queues.accountant.server import QueueServer
from pinfold.support.servers.loop import ServingLoop
from tests.harness.terminal import PINFOLD, in_terminal, too_wide

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "queues" / "cluster.yaml"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    section = QueuesSection.model_validate(
        {"objects": [str(EXAMPLE)], "socket": str(tmp_path / "q.sock"), "api": {"port": 0}}
    )
    with ServingLoop() as loop, QueueServer(section, loop):
        yield section.socket


def run(*args: str) -> Result:
    return CliRunner().invoke(cli, ["queues", *args], standalone_mode=False)


COMMANDS = [
    pytest.param(["status"], id="status"),
    pytest.param(["status", "--queue", "vision"], id="one queue"),
    pytest.param(["check-resize", "--pod", "vision/serve", "--set", "main.cpu=8"], id="fits"),
    pytest.param(["check-resize", "--pod", "vision/serve", "--set", "main.cpu=12"], id="does not fit"),
    pytest.param(["reclaim", "--job", "vision/urgent"], id="reclaim"),
    pytest.param(["reclaim", "--job", "vision/urgent", "--in-quota-priority"], id="reclaim with the flag"),
    pytest.param(["simulate", "--in-quota-priority"], id="simulate"),
]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("command", COMMANDS)
def test_output_is_the_same_for_server_and_file_input(server: str, command: list[str]) -> None:
    name, *options = command
    of_files, of_server = run(name, str(EXAMPLE), *options), run(name, "--server", server, *options)
    assert of_server.output == of_files.output
    assert of_server.return_value == of_files.return_value


@pytest.mark.long
@pytest.mark.parametrize("name", ["status", "simulate"])
def test_table_of_the_server_fits_the_terminal(server: str, name: str) -> None:
    of_server = in_terminal([*PINFOLD, "queues", name, "--server", server], 80)
    assert too_wide(of_server, 80) == []
    assert of_server == in_terminal([*PINFOLD, "queues", name, str(EXAMPLE)], 80)


@pytest.mark.parametrize("width", ["0", "-80", "wide"])
def test_server_rejects_an_invalid_width(server: str, width: str) -> None:
    with pytest.raises(AgentError, match=f"width: {width} is not a number"):
        QueueClient(ServerAddress(server)).get("/v1/queues", output="text", width=width)


def test_server_returns_json_output(server: str) -> None:
    shown = json.loads(run("status", "--server", server, "-o", "json").output)
    assert shown["complete"] is True
    assert {each["name"] for each in shown["queues"]} == {"research", "vision", "language"}


def test_server_checks_the_resize_of_a_pod_read_from_a_file(server: str) -> None:
    result = run("check-resize", str(EXAMPLE), "--server", server, "--pod", "vision/serve", "--set", "main.cpu=12")
    assert "resize rejected: pod vision/serve" in result.output
    assert result.return_value == 1


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["status", str(EXAMPLE)], "FILE cannot be used with --server"),
        (["status", "--total", "cpu=1"], "--total cannot be used with --server"),
        (["reclaim", "--job", "a/b", "--profile", "main"], "--profile cannot be used"),
        (["simulate", "--saturation-multiplier", "2"], "--saturation-multiplier cannot be used"),
        (["check-resize", "--pod", "a/b", "--strict"], "--strict cannot be used"),
        (["check-resize", "--pod", "a/b", "--scheduler-name", "x"], "--scheduler-name cannot be used"),
    ],
)
def test_server_flag_cannot_be_combined_with_local_only_flags(server: str, command: list[str], message: str) -> None:
    error = run(*command, "--server", server).exception
    assert isinstance(error, click.UsageError)
    assert message in str(error)

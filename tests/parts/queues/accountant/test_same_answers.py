"""Tests that the accountant and the commands return the same results for the same files."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.queues.command import command
from pinfold.parts.queues.accountant.object_loading import QueueObjectPoller
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.support.servers.health import HealthChecks
from tests.parts.queues.accountant.clusters import Clock

EXAMPLE = Path(__file__).resolve().parents[4] / "examples" / "queues" / "cluster.yaml"


def documents() -> Iterator[dict[str, Any]]:
    return (each for each in yaml.safe_load_all(EXAMPLE.read_text()) if each)


def command_json_output(*args: str) -> Any:
    return json.loads(CliRunner().invoke(command, [*args, "-o", "json"], standalone_mode=False).stdout)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("left_out", ["nothing", "PriorityClass", "PodGroup"])
def test_cli_and_accountant_return_same_results(tmp_path: Path, left_out: str) -> None:
    """The results also agree if an export omits some objects."""
    path = tmp_path / "cluster.yaml"
    path.write_text(yaml.safe_dump_all([each for each in documents() if each["kind"] != left_out]))
    service = AccountantService(AccountantOptions(), Clock())
    QueueObjectPoller([path], None, service, HealthChecks()).poll()
    asked = QueueQueries(service)
    status, reclaim = (
        command_json_output("status", str(path)),
        command_json_output("reclaim", str(path), "--job", "vision/urgent"),
    )
    said = asked.list_queues().encoded()
    assert [
        {key: each[key] for key in known} for known, each in zip(status["queues"], said["queues"], strict=True)
    ] == (status["queues"])
    assert said["total"] == status["total"]
    assert asked.find_reclaim_victims({"job": "vision/urgent"}).encoded() == reclaim
    assert asked.simulate_scheduling({}).encoded() == command_json_output("simulate", str(path))


def test_accountant_and_cli_apply_taints_identically(tmp_path: Path) -> None:
    """Otherwise the accountant would name a node that the scheduler never selects."""
    path = tmp_path / "cluster.yaml"
    every = list(documents())
    for each in every:
        if each["kind"] == "Node":
            each["spec"] = {"taints": [{"key": "maintenance", "effect": "NoSchedule"}]}
        if each["kind"] == "Pod" and each["status"]["phase"] == "Running":
            each["status"]["phase"] = "Succeeded"
    path.write_text(yaml.safe_dump_all(every))
    service = AccountantService(AccountantOptions(), Clock())
    QueueObjectPoller([path], None, service, HealthChecks()).poll()
    said = QueueQueries(service).find_reclaim_victims({"job": "vision/urgent"}).encoded()
    assert "maintenance" in said["reason"]
    assert said == command_json_output("reclaim", str(path), "--job", "vision/urgent")

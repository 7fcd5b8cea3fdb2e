"""Runs `pinfold queues serve` as a separate process."""

import http.client
import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

import pytest
import yaml

from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
from pinfold.parts.queues.accountant.webhook import PATH
from tests.harness.agents import PATIENCE_SECONDS
from tests.harness.certificates import Pair
from tests.harness.forked import Process, start_process
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant.clusters import node, pod_group, post, queue, trusting

CLUSTER = [queue("dept"), queue("leaf", "dept", 10_000), pod_group("pg", "leaf"), node("n1")]


def write_objects(path: Path, objects: list[dict[str, Any]]) -> None:
    new = path.with_suffix(".new")
    new.write_text(yaml.safe_dump_all(objects))
    new.rename(path)


class RunningAccountant:
    """A running accountant process with its clients."""

    def __init__(self, directory: Path, ca: Pair, process: Process, stderr: TextIO, started, startup_log="") -> None:
        self._stderr = stderr
        self.directory, self.ca, self.process, self.startup_log = directory, ca, process, startup_log
        self.webhook_port = int(started["webhook"].rpartition(":")[2])
        self.api_port = int(started["api"].rpartition(":")[2])
        self.client = QueueClient(ServerAddress(str(directory / "q.sock")))

    def log(self) -> Iterator[str]:
        """Yield the lines that have not been read yet, and wait for more."""
        yield from self.startup_log.splitlines()
        yield from self._stderr

    def get(self, path: str, **query: str) -> Any:
        return json.loads(self.client.get(path, **query))

    def send(self, body: bytes) -> str:
        return str(json.loads(self.client.post("/v1/reports", json.loads(body)))["taken"])

    def review(self, body: bytes) -> dict[str, Any]:
        context = trusting(self.ca.certificate)
        connection = http.client.HTTPSConnection("127.0.0.1", self.webhook_port, timeout=30, context=context)
        found: dict[str, Any] = post(connection, PATH, body)[1]["response"]
        return found

    def admits(self, body: bytes) -> bool:
        return bool(self.review(body)["allowed"])

    def readiness(self) -> str:
        """Return "" if the accountant is ready, and otherwise the readiness probe's response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.api_port, timeout=30)
        connection.request("GET", "/readyz?verbose")
        answer = connection.getresponse()
        text = answer.read().decode()
        return "" if answer.status == 200 else text


@contextmanager
def serving(
    directory: Path,
    ca: Pair,
    pair: Pair,
    sources: dict[str, Any] | None = None,
    launcher: tuple[str, ...] = ("-m", "pinfold"),
    **section: Any,
) -> Iterator[RunningAccountant]:
    """Run `pinfold queues serve` with a webhook, an API, a socket and a ledger."""
    values = {
        "objects": [str(directory / "objects.yaml")],
        "objectsPeriodSeconds": 0.05,
        "stateDirectory": str(directory / "state"),
        "ledger": True,
        "socket": str(directory / "q.sock"),
        "webhook": {
            "address": "127.0.0.1",
            "port": reserve_port(),
            "certificate": str(pair.certificate),
            "key": str(pair.key),
        },
        "api": {"port": reserve_port()},
        **section,
    }
    (directory / "config.yaml").write_text(yaml.safe_dump({"queues": values, "sources": sources or {}}))
    command = [sys.executable, *launcher, "queues", "serve", "--config", str(directory / "config.yaml")]
    environment = {key: value for key, value in os.environ.items() if key not in ("NOTIFY_SOCKET", "JOURNAL_STREAM")}
    reader, writer = os.pipe()
    with os.fdopen(writer, "wb") as output:
        process = start_process(command, output, output, environment)
    stderr = os.fdopen(reader)
    try:
        log = ""
        for line in stderr:
            if '"queue accounting started"' in line:
                break
            log += line
        else:
            pytest.fail(f"the accountant exited with status {process.wait(PATIENCE_SECONDS)} during startup:\n{log}")
        yield RunningAccountant(directory, ca, process, stderr, json.loads(line), log)
    finally:
        process.kill()
        process.wait()
        stderr.close()


def review_status_code(replica, body):
    response = replica.review(body)
    assert "warnings" not in response
    return 200 if response["allowed"] else response["status"]["code"]

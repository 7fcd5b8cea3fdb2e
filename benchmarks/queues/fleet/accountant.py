"""An accountant process of one release for a simulated fleet, configured like the chart's Deployment."""

import copy
import http.client
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.queues.fleet import objects
from benchmarks.queues.fleet.objects import Fleet
from tests.harness.certificates import make_ca, make_pair
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant.api_server import APIServer, token
from tests.parts.queues.accountant.clusters import post, review, trusting
from tests.release.earlier import find_import_root, find_package

_TIMEOUT_SECONDS = 1800.0


def api_server(fleet: Fleet) -> APIServer:
    api = APIServer()
    api.rules = {"agent": {"create selfreports"}, "pinfold-queues": {"*"}}
    api.generated = {
        "Queue": (objects.DEPARTMENTS + objects.TEAMS, objects.queue),
        "PodGroup": (fleet.pod_groups, objects.pod_group),
        "Node": (fleet.nodes, objects.node),
        "Pod": (fleet.pods, fleet.pod),
    }
    return api


class Accountant:
    """An accountant process.

    tree: the directory that contains the release's package.
    """

    def __init__(self, tree: Path, directory: Path, fleet: Fleet, api: APIServer) -> None:
        self.fleet, self.api = fleet, api
        self._tree, self._directory = tree, directory
        self._ca = make_ca(directory)
        self._own = make_pair(self._ca, directory, "server", "accountant")
        self._webhook_port, self._api_port = reserve_port(), reserve_port()
        self._pid = 0

    def replica(self) -> Accountant:
        """Return another replica with the same certificates and Lease."""
        other = copy.copy(self)
        other._webhook_port, other._api_port = reserve_port(), reserve_port()
        return other

    @contextmanager
    def running(self) -> Iterator[Accountant]:
        """Start the accountant, and enter the block once it is ready."""
        config = self._directory / f"{self._api_port}.json"
        config.write_text(json.dumps({"sources": {"apiserver": {"url": self.api.part.url}}, "queues": self._section()}))
        package = find_package(self._tree).name
        with self._python(self._tree, package, "queues", "serve", "--config", str(config), log=True) as process:
            self._pid, end = process.pid, time.monotonic() + _TIMEOUT_SECONDS
            while not self._is_ready():
                if process.poll() is not None or time.monotonic() > end:
                    raise CannotRunError(
                        f"the accountant did not start: {(self._directory / 'log').read_text()[-500:]}"
                    )
                time.sleep(0.5)
            yield self

    @contextmanager
    def agents(self) -> Iterator[Callable[[], tuple[int, float]]]:
        """Run agents that send a full report and then heartbeats. Yield a function that returns the heartbeat count and
        interval.
        """
        arguments = self.fleet.nodes, f"https://127.0.0.1:{self._api_port}", self._ca.certificate
        with self._python(ROOT, "benchmarks.queues.fleet.agents", *map(str, arguments), log=False) as process:
            assert process.stdin is not None and process.stdout is not None  # noqa: PT018
            requests, responses = process.stdin, process.stdout
            if not responses.readline():
                raise WrongResultError("the accountant did not accept every report")

            def accepted() -> tuple[int, float]:
                print(file=requests, flush=True)
                count, interval = responses.readline().split()
                return int(count), float(interval)

            yield accepted

    def cpu_seconds(self) -> float:
        """Return the accountant's CPU time, with nanosecond rather than clock tick resolution."""
        return time.clock_gettime((~self._pid << 3) | 2)  # clock_getcpuclockid(3) on Linux

    def peak_mib(self) -> float:
        status = Path(f"/proc/{self._pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024

    def get(self, path: str, payload: object = None) -> str:
        """Return a response of the API. Raises WrongResultError unless the status is 200."""
        method, body = ("GET", None) if payload is None else ("POST", json.dumps(payload))
        with closing(self._connect(self._api_port)) as connection:
            connection.request(method, path, body, {"Authorization": f"Bearer {token('pinfold-queues')}"})
            response = connection.getresponse()
            if response.status != 200:
                raise WrongResultError(f"{path}: HTTP {response.status}")
            return response.read().decode()

    def review_milliseconds(self, seconds: float) -> list[float]:
        """Send 20 reviews a second that each reserve quota, and return their latencies from the time they were due."""
        took, began = list[float](), time.monotonic()
        with closing(self._connect(self._webhook_port)) as connection:
            connection.connect()
            for turn in range(int(seconds * 20)):
                number = self.fleet.first_job_pod + turn % 200
                body = review(self.fleet.pod(number), self.fleet.pod(number, 100 + turn))
                time.sleep(max(0.0, (due := began + (turn + 1) / 20) - time.monotonic()))
                status, reply = post(connection, "/validate-resize", body)
                took.append((time.monotonic() - due) * 1000)
                if status != 200:
                    raise WrongResultError(
                        f"{self._tree}: review {turn} failed after {took[-1]:.0f} ms: HTTP {status}: {reply}"
                    )
                response = reply["response"]
                if response.get("auditAnnotations", {}).get("reason") != "FITS":
                    raise WrongResultError(f"a review was not checked and admitted: {response}")
        return took

    def _section(self) -> dict[str, object]:
        files = {"address": "127.0.0.1", "certificate": str(self._own.certificate), "key": str(self._own.key)}
        section: dict[str, object] = {
            "apiserver": True,
            "ledger": True,
            "stateDirectory": str(self._directory / f"state-{self._api_port}"),
            "webhook": {**files, "port": self._webhook_port},
        }
        (self._directory / "token").write_text(token("pinfold-queues"))
        forward = {"address": "127.0.0.1", "tokenFile": str(self._directory / "token")}
        return section | {
            "api": {**files, "port": self._api_port},
            "auth": {"kubernetes": True},
            "lease": {"name": "queues", "namespace": "pinfold", "forward": forward},
        }

    def _is_ready(self) -> bool:
        with suppress(OSError, WrongResultError):
            return bool(self.get("/readyz"))
        return False

    def _connect(self, port: int) -> http.client.HTTPSConnection:
        context = trusting(self._ca.certificate)
        return http.client.HTTPSConnection("127.0.0.1", port, timeout=_TIMEOUT_SECONDS, context=context)

    @contextmanager
    def _python(self, tree: Path, *arguments: str, log: bool) -> Iterator[subprocess.Popen[str]]:
        with (
            (self._directory / "log").open("a") as file,
            subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=tree,
                env={**os.environ, "PYTHONPATH": str(find_import_root(tree))},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file if log else None,
                text=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

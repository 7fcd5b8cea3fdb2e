"""The agent process that `pinfold demo` starts, restarts and sends manifests to."""

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from pinfold.commands.common.agent_discovery import CONTROL_NAME
from pinfold.daemon.control.client import ControlClient
from pinfold.errors import AgentError
from pinfold.model.status_keys import Status
from pinfold.support.progress import report_progress

WAIT_SECONDS = 120.0  # timeout of one step; on an idle machine the whole demo takes a few seconds


class DemoError(AgentError):
    """The demo failed."""


class DemoAgent:
    """An agent process with all its files in one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.control = ControlClient(directory / CONTROL_NAME)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the agent, and wait until it is ready."""
        command = [sys.executable, "-m", "pinfold", "run", "--config", str(self.directory / "config.yaml")]
        with (self.directory / "log").open("wb") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.wait_for_status(lambda status: True)

    def stop(self, *, crash: bool = False) -> None:
        """Stop the agent with SIGTERM, or with SIGKILL if `crash` is set."""
        if self._process is not None:
            (self._process.kill if crash else self._process.terminate)()
            self._process.wait(WAIT_SECONDS)

    def write_manifest(self, name: str, text: str) -> Path:
        """Write a manifest atomically, so that the agent never reads a partial file, and return its path."""
        (self.directory / name).write_text(text, encoding="utf-8")
        return (self.directory / name).rename(self.directory / "manifests" / name)

    def wait_for_status(self, condition: Callable[[Status], bool]) -> Status:
        """Return the agent's status once it meets the condition. Raises DemoError."""
        return self.wait_for(self.control.fetch_status, condition)

    def wait_for[T](self, read: Callable[[], T], condition: Callable[[T], bool]) -> T:
        """Call `read` until its result meets the condition, and return that result.

        Raises DemoError on timeout, or if the agent exits.
        """
        report_progress("waiting for the agent")
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            if self._process is not None and self._process.poll() is not None:
                log = (self.directory / "log").read_text(errors="replace")
                raise DemoError(f"the agent exited with status {self._process.returncode}: {log.strip()}")
            with contextlib.suppress(AgentError):  # the agent is still starting
                if condition(result := read()):
                    return result
            time.sleep(0.05)
        raise DemoError(f"timed out after {WAIT_SECONDS:.0f} s waiting for the agent")


@contextmanager
def run_demo_agent(directory: Path, settings: Mapping[str, Any]) -> Iterator[DemoAgent]:
    """Run an agent with the static CPU policy and these settings until the context exits."""
    config = {
        "cpuManagerPolicy": "static",
        "kubeletVersion": "1.37",
        "sources": {"manifests": {"path": str(directory / "manifests"), "periodSeconds": 0.1}},
        "state": {"directory": str(directory / "state")},
        "podResources": {"socket": str(directory / "pod-resources/kubelet.sock")},
        "nodeService": {"socket": str(directory / "node.sock")},
        "control": {"socket": str(directory / CONTROL_NAME)},
        "http": {"port": 0},
        **settings,
    }
    (directory / "manifests").mkdir(parents=True)
    (directory / "config.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
    agent = DemoAgent(directory)
    try:
        agent.start()
        yield agent
    finally:
        agent.stop()

"""Runs the real agent for tests, as a separate process in its own directory."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from pinfold.daemon.control.client import ControlClient
from pinfold.errors import AgentError
from tests.harness.files import dump_yaml
from tests.harness.forked import Process, start_process
from tests.harness.waiting import wait_until

PATIENCE_SECONDS = 30.0  # an upper bound for a busy machine; a passing test never waits this long
TWO_SOCKETS = Path(__file__).resolve().parents[2] / "fixtures" / "sysfs" / "two-socket-smt"


def pod_text(name: str, cpu: str = "", *, uid: str = "", memory: str = "64Mi", label: str = "") -> str:
    """Return the manifest of a pod with one container `main`. The pod is Guaranteed if `cpu` is set."""
    metadata: dict[str, Any] = {"name": name}
    if uid:
        metadata["uid"] = uid
    if label:
        metadata["labels"] = {"version": label}
    resources = {"limits": {"cpu": cpu, "memory": memory}} if cpu else {}
    container = {"name": "main", "image": "example", "resources": resources}
    return dump_yaml({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}})


def queued_pod_text(name: str, cpu: str, queue: str, labels: Mapping[str, str] | None = None, **spec: Any) -> str:
    """Return the manifest of a Guaranteed pod in a queue, with further labels and fields of its spec."""
    pod = yaml.safe_load(pod_text(name, cpu))
    pod["metadata"]["labels"] = {"kai.scheduler/queue": queue, **(labels or {})}
    pod["spec"] |= spec
    return dump_yaml(pod)


@dataclass
class Agent:
    """An agent process and its configuration.

    config: the settings other than the paths, which are all under `directory`.
    launcher: the arguments that start the command.
    environment: variables to add to the test's environment.
    options: more options of `pinfold run`.
    """

    directory: Path
    config: dict[str, Any] = field(default_factory=dict)
    process: Process | None = None
    launcher: Sequence[str] = ("-m", "pinfold")
    environment: Mapping[str, str] = field(default_factory=dict)
    program: str = sys.executable
    options: Sequence[str] = ()
    _starts: int = field(default=0, init=False)

    @property
    def manifests(self) -> Path:
        return self.directory / "manifests"

    @property
    def state(self) -> Path:
        return self.directory / "state"

    @property
    def socket(self) -> Path:
        return self.directory / "pr" / "kubelet.sock"

    @property
    def control(self) -> ControlClient:
        """A client that also accepts the agent of an earlier release."""
        return ControlClient(self.directory / "control.sock", timeout_seconds=PATIENCE_SECONDS, any_version=True)

    def write_config(self) -> Path:
        values: dict[str, Any] = {
            "cpuManagerPolicy": "static",
            "reservedSystemCPUs": "0",
            "sources": {"manifests": {"path": str(self.manifests), "periodSeconds": 0.05}},
            "state": {"directory": str(self.state)},
            "podResources": {"socket": str(self.socket), "qps": 0},
            "control": {"socket": str(self.directory / "control.sock")},
            "nodeService": {"socket": str(self.directory / "node.sock")},
            "http": {"port": 0},
            **self.config,
            "enforcement": {"backend": "none", **self.config.get("enforcement", {"periodSeconds": 0.2})},
        }
        path = self.directory / "config.yaml"
        path.write_text(dump_yaml(values))
        return path

    def start(self, *, wait: bool = True) -> None:
        self.manifests.mkdir(parents=True, exist_ok=True)
        command = [self.program, *self.launcher, "run", "--config", str(self.write_config()), *self.options]
        env = {**os.environ, **self.environment}
        with (self.directory / "log").open("ab") as log:
            if not self.environment:
                self.process = start_process(command, log, log, restarts=self._starts)
            else:  # /proc must show the environment
                self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)
        self._starts += 1
        if wait:
            self.until(lambda status: True)

    def log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")

    def until_logged(self, text: str) -> None:
        """Wait until the text appears in the log, which the agent writes asynchronously."""
        wait_until(lambda: text in self.log(), lambda: f"not logged: {text}\n{self.log()}")

    def manifest(self, name: str, text: str) -> None:
        """Write a manifest atomically."""
        new = self.manifests / f".{name}.new"
        new.write_text(text)
        new.rename(self.manifests / f"{name}.yaml")

    def remove(self, name: str) -> None:
        (self.manifests / f"{name}.yaml").unlink()

    def status(self) -> Mapping[str, Any]:
        return self.control.call("status", {})

    def until(self, done: Callable[[Mapping[str, Any]], bool]) -> Mapping[str, Any]:
        """Wait until `done` accepts the agent's status, and return that status."""
        end = time.monotonic() + PATIENCE_SECONDS
        status: Mapping[str, Any] = {}
        while time.monotonic() < end:
            assert self.process is not None
            assert self.process.poll() is None, f"the agent exited: {self.log()}"
            with contextlib.suppress(AgentError):
                status = self.status()
                if done(status):
                    return status
            time.sleep(0.02)
        raise AssertionError(f"not within {PATIENCE_SECONDS} s: {status}\n{self.log()}")

    def until_pod(self, name: str) -> Mapping[str, Any]:
        """Wait until the status lists this pod, and return the status."""
        return self.until(lambda status: any(pod["name"] == name for pod in status["pods"]))

    def cpus(self) -> dict[str, str]:
        """Return the exclusive CPUs of the container `main`, for each pod that has any."""
        return {
            pod["name"]: pod["containers"][0]["cpus"]
            for pod in self.status()["pods"]
            if pod["containers"][0]["isolation"] == "container"
        }

    def kill(self) -> None:
        """Kill the agent with SIGKILL, to simulate a crash."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Stop the agent with SIGTERM, and return its exit status."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(PATIENCE_SECONDS)

    def hang_up(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGHUP)

    def run_in(self, pod: str, script: str) -> tuple[subprocess.Popen[bytes], int]:
        """Run a script in the pod's container `main` with `pinfold exec`. Return the client process and the script's PID."""
        pid_file = self.directory / f"{pod}.pid"
        pid_file.unlink(missing_ok=True)
        inside = f"echo $$ > {pid_file}.new; mv {pid_file}.new {pid_file}; {script}"
        command = [
            *(sys.executable, "-m", "pinfold", "exec", "--socket", str(self.directory / "control.sock")),
            *(pod, "main", "--", "sh", "-c", inside),
        ]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        end = time.monotonic() + PATIENCE_SECONDS
        while not pid_file.exists():
            assert time.monotonic() < end, "the command did not start"
            assert process.poll() is None, f"pinfold exec exited with {process.returncode}"
            time.sleep(0.02)
        return process, int(pid_file.read_text())


@contextmanager
def running(directory: Path, **config: Any) -> Iterator[Agent]:
    """Run an agent for the duration of the block; by default on the two-socket fixture with backend `none`."""
    node = {
        "root": str(TWO_SOCKETS),
        "kubeletRoot": str(directory / "kubelet"),
    }  # never the sockets of the host's kubelet
    with launched(Agent(directory, {"node": node, **config})) as agent:
        yield agent


@contextmanager
def launched(agent: Agent) -> Iterator[Agent]:
    """Start the agent, and stop it after the block."""
    try:
        agent.start()
        yield agent
    finally:
        if agent.process is not None and agent.process.poll() is None:
            agent.process.send_signal(signal.SIGCONT)
            agent.process.kill()
            agent.process.wait()


def affinity(pid: int) -> set[int]:
    """Return the CPU affinity of a process."""
    return set(os.sched_getaffinity(pid))

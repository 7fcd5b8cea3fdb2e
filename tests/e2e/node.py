"""One node of the test cluster (node.sh): run commands on it, disconnect it, and read the CPU affinity of its processes."""

import ctypes
import http.client
import os
import re
import socket
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from pinfold.model.cpuset import CPUSet
from tests.harness.waiting import wait_for_value

SCRIPT = Path(__file__).with_name("node.sh")
TIMEOUT_SECONDS = 120
POLLING = {"timeout": TIMEOUT_SECONDS, "interval": 0.5}  # some polls start kubectl
METRICS = ("127.0.0.1", 9557)


def allowed_cpus(text: str) -> CPUSet:
    """Return the first `Cpus_allowed_list` value in a /proc/PID/status file or a container's log."""
    match = re.search(r"Cpus_allowed_list:\s*(\S+)", text)
    assert match, f"no CPU list in {text!r}"
    return CPUSet.parse(match[1])


class Node:
    """A node whose configuration, logs and /var are in `directory`."""

    def __init__(self, name: str, directory: Path, environment: Mapping[str, str]) -> None:
        self.name, self.directory, self._environment = name, directory, environment

    def node(self, *arguments, stdin="", check=True, cwd=None, timeout=600) -> str:
        """Run node.sh and return its output. With `check=False`, failures are ignored and stderr is included."""
        command = [str(SCRIPT), self.name, *map(str, arguments)]
        done = subprocess.run(
            command,
            input=stdin,
            env=self._environment,
            cwd=cwd or self.directory,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        if not check:
            return done.stdout + done.stderr
        assert done.returncode == 0, f"{' '.join(command[1:])}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def run(self, *command, **options) -> str:
        """Run a command as root on the node."""
        return self.node("run", *command, **options)

    def _first_process(self) -> Path:
        return Path("/proc", (self.directory / "init.pid").read_text().strip())

    def path(self, name: str) -> Path:
        """Return the host's path to a file of the node."""
        return self._first_process() / "root" / name.removeprefix("/")

    def create_socket(self) -> socket.socket:
        """Return a TCP socket in the node's network namespace. Only a temporary thread enters that."""

        def create() -> socket.socket:
            with (self._first_process() / "ns/net").open() as namespace:
                status = ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0)
            assert status == 0, os.strerror(ctypes.get_errno())
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(create).result()

    def affinity(self, pid: int) -> CPUSet:
        """Return the CPU affinity of a process. Fails if the process has exited."""
        return allowed_cpus(self.path(f"/proc/{pid}/status").read_text())

    def wait_for_affinity(self, pid: int, expected: CPUSet) -> None:
        wait_for_value(lambda: str(self.affinity(pid)), str(expected), **POLLING)

    def metric(self, name: str) -> float | None:
        """Return the value of one of the agent's metric series, such as `up{a="b"}`, or None if the agent does not respond."""
        try:
            with closing(http.client.HTTPConnection(*METRICS)) as connection:
                connection.sock = self.create_socket()
                connection.sock.settimeout(TIMEOUT_SECONDS)
                connection.sock.connect(METRICS)
                connection.request("GET", "/metrics")
                page = connection.getresponse().read().decode()
        except OSError, http.client.HTTPException:
            return None
        found = re.search(rf"^{re.escape(name)} (\S+)$", page, re.M)
        return float(found[1]) if found else None

    def wait_until_pinning(self) -> None:
        """Wait until the node's agent is ready and connected to the runtime."""
        wait_for_value(lambda: (self.metric("pinfold_ready"), self.metric("pinfold_nri_connected")), (1, 1), **POLLING)

    @contextmanager
    def partitioned(self) -> Iterator[None]:
        """Temporarily disconnect a worker from all other nodes. Its containers keep running."""
        self.node("link", "off")
        try:
            yield
        finally:
            self.node("link", "on")

    def logs(self) -> dict[str, str]:
        """Return the end of the node's logs by title. They are read from disk, so they need no API server."""
        files = [
            *sorted(self.directory.glob("var/log/pods/kube-system_pinfold*/*/*.log")),
            *(self.directory / f"log/{name}.log" for name in ("kubelet", "containerd", "init", "device-plugin")),
        ]
        return {
            f"{self.name}: {path.relative_to(self.directory)}": "\n".join(
                path.read_text(errors="replace").splitlines()[-60:]
            )
            for path in files
            if path.exists()
        }

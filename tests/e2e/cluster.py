"""Helpers for the test cluster (node.sh): run commands on its node, manage objects, and read containers' CPU affinity."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.model.cpuset import CPUSet
from tests.e2e import images, packages
from tests.systemd.cache import REPOSITORY
from tests.waiting import wait_for_value, wait_until

NODE = "node1"
EXAMPLES = REPOSITORY / "examples/kubernetes"
CHART = REPOSITORY / "charts/pinfold"
TIMEOUT_SECONDS = 120
POLLING = {"timeout": TIMEOUT_SECONDS, "interval": 0.5}  # each poll starts kubectl
HOST_TOOLS = ("buildah", "mmdebstrap", "busybox", "curl", "ip", "iptables", "nsenter", "openssl", "pgrep", "unshare")
AGENT = ("--namespace=kube-system", "--selector=app.kubernetes.io/name=pinfold")


def allowed_cpus(text: str) -> CPUSet:
    """Return the first `Cpus_allowed_list` value in a /proc/PID/status file or a container's log."""
    match = re.search(r"Cpus_allowed_list:\s*(\S+)", text)
    assert match, f"no CPU list in {text!r}"
    return CPUSet.parse(match[1])


class Cluster:
    """A cluster with its files in `directory`. The constructor skips the test if a prerequisite is missing."""

    def __init__(self, directory: Path) -> None:
        self.cpus = CPUSet.of(os.sched_getaffinity(0))
        if not Path("/sys/fs/cgroup/cpuset").is_dir():
            pytest.skip("the cluster needs a host with cgroup v1; tests/node_vm covers cgroup v2")
        if len(self.cpus) < 2 or 0 not in self.cpus:
            pytest.skip("the cluster needs CPU 0 and at least one more")
        if missing := [tool for tool in HOST_TOOLS if shutil.which(tool) is None]:
            pytest.skip(f"not installed: {', '.join(missing)}; run `make packages`")
        containerd = os.environ.get("CONTAINERD_BIN") or packages.containerd()
        programs = (packages.kubernetes(), packages.helm(), packages.etcd(), containerd, packages.runc())
        self.directory = directory
        self._environment = {
            "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]]),
            "TMPDIR": str(directory),
            "HOME": str(directory),
            "CLUSTER_DIR": str(directory),
            "CNI_BIN": str(packages.cni()),
            "BUILDAH_ISOLATION": "chroot",
            "STORAGE_DRIVER": "overlay",
        }
        (directory / "images").mkdir()
        images.busybox_archive(directory / "images/pause.tar", "localhost/pause:1", images.PAUSE)
        images.busybox_archive(directory / "images/busybox.tar", "busybox:1", ["sh"])

    def node(self, *arguments, stdin="", check=True, cwd=None, timeout=600) -> str:
        """Run node.sh and return its output. With `check=False`, failures are ignored and stderr is included."""
        command = [str(Path(__file__).with_name("node.sh")), *map(str, arguments)]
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

    def kubectl(self, *arguments, **options) -> str:
        return self.run("kubectl", *arguments, timeout=TIMEOUT_SECONDS, **options)

    def helm(self, *arguments, **options) -> str:
        return self.run("helm", "--namespace=kube-system", *arguments, timeout=TIMEOUT_SECONDS, **options)

    def upgrade(self, values, *flags, **options) -> str:
        """Install or upgrade the Helm release with these values, discarding earlier values."""
        command = ("upgrade", "--install", "pinfold", CHART, "--reset-values", "--force-conflicts", "--values=-")
        quick = {"rollout": {"minReadySeconds": 0}}
        return self.helm(*command, *flags, stdin=json.dumps(quick | values), **options)

    def agent_pod(self):
        (found,) = self.get("pods", *AGENT)["items"]
        return found

    def kill_agent(self) -> None:
        """Kill the agent's container, and wait until the kubelet has restarted it."""
        (status,) = self.agent_pod()["status"]["containerStatuses"]
        task = status["containerID"].removeprefix("containerd://")
        self.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", task)
        self.wait(f"jsonpath={{.status.containerStatuses[0].restartCount}}={status['restartCount'] + 1}", "pod", *AGENT)

    def apply(self, *objects) -> None:
        self.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def get(self, *what):
        return json.loads(self.kubectl("get", *what, "-o", "json"))

    def wait(self, condition: str, *what) -> None:
        self.kubectl("wait", f"--for={condition}", f"--timeout={TIMEOUT_SECONDS - 10}s", *what)

    def start(self, *pods) -> None:
        """Create pods and wait until they are ready."""
        self.apply(*pods)
        self.wait("condition=Ready", *(f"pod/{pod['metadata']['name']}" for pod in pods))

    def resize(self, pod: str, requests, *flags, **options) -> str:
        patch = {"spec": {"containers": [{"name": "main", "resources": {"requests": requests}}]}}
        return self.kubectl("patch", "pod", pod, "--subresource=resize", "-p", json.dumps(patch), *flags, **options)

    def first_cpus(self, pod: str, container: str = "main") -> CPUSet:
        """Return the CPU affinity that the pod's container printed when it started."""
        return allowed_cpus(wait_until(lambda: self.kubectl("logs", pod, "-c", container), f"log of {pod}", **POLLING))

    def pid(self, pod: str) -> int:
        """Return the host PID of the pod's first container."""
        container = self.get("pod", pod)["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        return int(self.run("cat", f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{container}/init.pid"))

    def affinity(self, pid: int) -> CPUSet:
        """Return the CPU affinity of a process. Fails if the process has exited."""
        return allowed_cpus(self.run("cat", f"/proc/{pid}/status"))

    def wait_for_affinity(self, pid: int, expected: CPUSet) -> None:
        wait_for_value(lambda: str(self.affinity(pid)), str(expected), **POLLING)

    def in_agent(self, *command, **options) -> str:
        return self.kubectl("-n", "kube-system", "exec", "daemonset/pinfold", "--", *command, **options)

    def doctor(self) -> str:
        return self.in_agent("pinfold", "doctor", "--config", "/etc/pinfold/config.yaml", check=False)

    def metric(self, name: str) -> float | None:
        """Return the value of one of the agent's metric series, such as `up{a="b"}`, or None if the agent does not respond."""
        page = self.run("curl", "--silent", "--noproxy", "*", "http://127.0.0.1:9557/metrics", check=False)
        found = re.search(rf"^{re.escape(name)} (\S+)$", page, re.M)
        return float(found[1]) if found else None

    def events(self, pod: str) -> dict[str, str]:
        """Return the pod's warning events, by reason."""
        selector = f"involvedObject.uid={self.get('pod', pod)['metadata']['uid']},type=Warning"
        return {each["reason"]: each["message"] for each in self.get("events", f"--field-selector={selector}")["items"]}

    def restarts(self, pod: str) -> int:
        return self.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"]

    def wait_for_agent(self) -> None:
        """Wait until the agent is ready and connected to the runtime."""
        self.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold")
        wait_for_value(lambda: (self.metric("pinfold_ready"), self.metric("pinfold_nri_connected")), (1, 1), **POLLING)

    @contextmanager
    def agent_down(self) -> Iterator[None]:
        self.kubectl("label", "node", NODE, "pinfold/enabled-")
        try:
            self.wait("delete", "pod", *AGENT)
            yield
        finally:
            self.kubectl("label", "node", NODE, "pinfold/enabled=true")
            self.wait_for_agent()

    @contextmanager
    def configured(self, **enforcement) -> Iterator[None]:
        """Temporarily run the agent with these `enforcement` settings."""

        try:
            self.upgrade({"config": {"enforcement": enforcement}})
            self.wait_for_agent()
            yield
        finally:
            self.upgrade({})
            self.wait_for_agent()

    @contextmanager
    def with_lines(self, program: str, path: Path, lines: str) -> Iterator[None]:
        """Temporarily run a node component with these lines added to its configuration."""

        def restart_with(text):
            self.node("stop", program)
            path.write_text(text)
            self.node("start", program)
            wait_until(lambda: self.in_agent("echo", "up", check=False) == "up\n", f"the start of {program}", **POLLING)
            self.wait_for_agent()

        before = path.read_text()
        try:
            restart_with(before + lines)
            yield
        finally:
            restart_with(before)

    def diagnostics(self) -> dict[str, str]:
        """Return the cluster's logs by title. They are read from disk, so they are available even if the API server is down."""
        files = [
            *sorted(self.directory.glob("var/log/pods/kube-system_pinfold*/*/*.log")),
            *(self.directory / f"log/{name}.log" for name in ("kubelet", "containerd", "init")),
        ]
        found = {
            str(path.relative_to(self.directory)): "\n".join(path.read_text(errors="replace").splitlines()[-60:])
            for path in files
            if path.exists()
        }
        found["pods"] = self.kubectl("get", "pods", "-A", "--request-timeout=5s", check=False)
        found["warnings"] = self.kubectl("events", "-A", "--types=Warning", "--request-timeout=5s", check=False)[-4000:]
        return found

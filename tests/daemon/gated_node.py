"""A test node with a real containerd with NRI enabled, a fake kubelet that lists pods, and the agent."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pinfold.model.cgroup_names import Driver
from pinfold.model.pod import QOSClass
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.enforcement.runtime.containerd import Containerd
from tests.harness.agents import Agent, running
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.waiting import wait_until
from tests.support.kube.servers import Answer, Asked, pod, pod_list, served

FIRST_ACT = "busybox grep Cpus_allowed_list /proc/self/status"


@dataclass
class Node:
    """Starts pods as a kubelet does: lists them first, then creates them through the runtime."""

    runtime: Containerd
    root: str
    agent: Agent
    pods: dict[str, dict[str, Any]] = field(default_factory=dict)
    sandboxes: dict[str, tuple[str, Any]] = field(default_factory=dict)
    containers: dict[str, str] = field(default_factory=dict)  # pod -> the runtime's id
    took: list[float] = field(default_factory=list)  # seconds of every StartContainer

    def answer(self, asked: Asked, to: Answer) -> None:
        to.json(pod_list(*self.pods.values()))

    def start(self, name: str, cpus: int = 0, attempt: int = 0, handler: str = "") -> str:
        """Start a pod, or restart its container, and return the CPUs that its program saw at startup."""
        uid = f"uid-{name}"
        if name not in self.sandboxes:
            self.pods[name] = pod(name, len(self.pods) + 1, str(cpus) if cpus else "")
            qos = QOSClass.GUARANTEED if cpus else QOSClass.BEST_EFFORT
            parent = f"/{pod_cgroup(Driver.CGROUPFS, qos, uid, self.root)}"
            self.sandboxes[name] = self.runtime.pod(uid, parent, handler)
        log = self.runtime.directory / "logs" / f"{name}-{attempt}.log"
        if name in self.containers:
            self.runtime.call("StopContainer", {1: self.containers[name]})
            self.runtime.call("RemoveContainer", {1: self.containers[name]})
        script = f"{FIRST_ACT}; exec sleep 600"
        made = self.runtime.create(self.sandboxes[name], "main", script, attempt, cpus, log.name)
        self.containers[name] = made
        began = time.monotonic()
        self.runtime.call("StartContainer", {1: made})
        self.took.append(time.monotonic() - began)
        wait_until(lambda: bool(log.exists() and "list:" in log.read_text()), lambda: f"{name} printed nothing")
        printed = log.read_text().split()[-1]
        log.unlink()
        return printed

    def stop(self, name: str) -> None:
        """Remove a pod from the list and then stop it, as a kubelet does when the manifest is deleted."""
        del self.pods[name]
        self.runtime.call("StopPodSandbox", {1: self.sandboxes[name][0]})


@contextmanager
def gated_node(
    runtime: Containerd,
    directory: Path,
    *,
    gate: bool = True,
    period: float = 60.0,
    port: int = 0,
    required: bool = False,
) -> Iterator[Node]:
    """Run a test node.

    gate: whether `enforcement.nri` is configured.
    required: `enforcement.nri.required`.
    period: the interval at which the agent polls the kubelet and checks cgroups.
    """
    with real_parent(frozenset({"cpuset", "cpu", "memory"})) as (hierarchy, parent):
        need_cpus(2, hierarchy)
        for qos in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
            hierarchy.create(qos_cgroup(Driver.CGROUPFS, qos, f"/{parent}"))
        node = Node(runtime, f"/{parent}", Agent(directory))
        with served(node.answer) as server:
            enforcement: dict[str, Any] = {
                "backend": "cgroup",
                "runtimeEndpoint": runtime.socket,
                "parent": f"{parent}/pinfold",
                "kubeletCgroupRoot": f"/{parent}",
                "periodSeconds": period,
                "unplaced": "share",
                "nri": {"socket": str(runtime.nri_socket), "waitSeconds": 1.0, "required": required} if gate else None,
            }
            config: dict[str, Any] = {
                "node": {"root": "/", "kubeletRoot": str(directory / "kubelet")},
                "sources": {"manifests": None, "kubelet": {"url": server.url, "periodSeconds": period}},
                "enforcement": enforcement,
                "http": {"port": port},
            }
            with running(directory, **config) as node.agent:
                until_connected(node.agent)
                yield node
                for sandbox, _ in node.sandboxes.values():
                    runtime.call("RemovePodSandbox", {1: sandbox})


def until_connected(agent: Agent) -> None:
    """A runtime that does not support `nri.required` is a problem, but is connected."""
    agent.until(lambda status: all("NRI" not in each or "required plugins" in each for each in status["problems"]))

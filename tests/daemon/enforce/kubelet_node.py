"""An agent beside a fake kubelet that creates real cgroups."""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.model.cgroup_names import Driver
from pinfold.model.pod import QOSClass
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent
from tests.harness.agents import Agent, affinity, running
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.runtime_names import Runtime, container_leaf
from tests.harness.waiting import wait_until
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, pod, pod_list, served


@dataclass
class FakeKubelet:
    """A fake kubelet that lists pods and creates their cgroups, with one process per container."""

    hierarchy: Hierarchy
    root: str
    pods: dict[str, dict[str, Any]] = field(default_factory=dict)
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    broken: bool = False

    def answer(self, asked: Asked, to: Answer) -> None:
        if self.broken:
            to.raw(b"no", 500)
        else:
            to.json(pod_list(*self.pods.values()))

    def run(self, name: str, cpu: str = "") -> int:
        """Run a pod and return its container's process."""
        made = f"{len(self.pods):064x}"
        qos = QOSClass.GUARANTEED if cpu else QOSClass.BEST_EFFORT
        group = pod_cgroup(Driver.CGROUPFS, qos, f"uid-{name}", self.root)
        group = group / container_leaf(Driver.CGROUPFS, Runtime.CONTAINERD, made)
        self.hierarchy.create(group)
        process = self.processes[name] = subprocess.Popen(["sleep", "600"], stdin=subprocess.DEVNULL)
        join(self.hierarchy, group, process.pid)
        status = {"name": "main", "containerID": f"containerd://{made}", "state": {"running": {}}}
        self.pods[name] = pod(name, len(self.pods) + 1, cpu, status={"containerStatuses": [status]})
        return process.pid

    def stop(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()


@dataclass
class KubeletNode:
    agent: Agent
    kubelet: FakeKubelet
    server: RunningHTTPServer

    def until_affinity(self, pid: int, wanted: set[int]) -> None:
        wait_until(
            lambda: affinity(pid) == wanted,
            lambda: f"{affinity(pid)}, not {wanted}: {self.agent.status()}\n{self.agent.log()}",
        )


@pytest.fixture
def beside(tmp_path: Path) -> Iterator[KubeletNode]:
    with real_parent(frozenset({"cpuset", "cpu", "memory"})) as (hierarchy, parent):
        need_cpus(2, hierarchy)
        if len(os.sched_getaffinity(0)) < 2:
            pytest.skip("one CPU: nothing can be exclusive here")
        kubelet = FakeKubelet(hierarchy, f"/{parent}")
        for qos in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
            hierarchy.create(qos_cgroup(Driver.CGROUPFS, qos, f"/{parent}"))
        with served(kubelet.answer) as server:
            config: dict[str, Any] = {
                "node": {"root": "/", "kubeletRoot": str(tmp_path / "kubelet")},
                "sources": {"manifests": None, "kubelet": {"url": server.url, "periodSeconds": 0.5}},
                "enforcement": {
                    "backend": "cgroup",
                    "parent": f"{parent}/pinfold",
                    "kubeletCgroupRoot": f"/{parent}",
                    "periodSeconds": 0.2,
                },
            }
            try:
                with running(tmp_path, **config) as agent:
                    yield KubeletNode(agent, kubelet, server)
            finally:
                for name in kubelet.processes:
                    kubelet.stop(name)

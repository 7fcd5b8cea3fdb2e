"""An agent process beside a fake kubelet that has one GPU on each of two NUMA nodes."""

import threading
from collections.abc import Callable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pinfold.model.cpuset import CPUSet
from tests.harness.agents import Agent, running
from tests.harness.scraping import samples
from tests.podresources.kubelets import Kubelet, device
from tests.support.kube.servers import Answer, Asked, pod_list, served
from tests.support.kube.servers import pod as listed

GPU = "example.com/gpu"
NODES = (CPUSet.parse("0-7,16-23"), CPUSet.parse("8-15,24-31"))
ALL = [device(GPU, "gpu-0", numa=0), device(GPU, "gpu-1", numa=1)]


def pod_with_device(name: str, resource: str = GPU) -> dict[str, Any]:
    """Return a pod that requests a device, as a kubelet lists it."""
    made = listed(name, 1, "2")
    resources = made["spec"]["containers"][0]["resources"]
    resources["limits"][resource] = resources["requests"][resource] = "1"
    return made


@dataclass
class Node:
    """A fake kubelet's two endpoints, and the agent that uses them."""

    path: Path
    resources: Kubelet
    pods: dict[str, Any] = field(default_factory=dict)
    events: list[tuple[str, str]] = field(default_factory=list)
    port: int = 0
    agent: Agent | None = None
    over: threading.Event = field(default_factory=threading.Event)

    def answer(self, asked: Asked, to: Answer) -> None:
        """Serve the kubelet's pod list, and an API server that has no pods and accepts Events."""
        if asked.method == "POST":
            self.events.append((asked.body["reason"], asked.body["involvedObject"]["name"]))
            to.json(asked.body, 201)
        elif asked.watch:
            to.open()
            self.over.wait()
        else:
            to.json(pod_list(*self.pods.values()) if asked.path == "/pods" else pod_list())

    def until(self, name: str, done: Callable[[Mapping[str, Any]], bool]) -> Mapping[str, Any]:
        assert self.agent is not None
        seen: list[Mapping[str, Any]] = []

        def held(status: Mapping[str, Any]) -> bool:
            seen[:] = [pod for pod in status["pods"] if pod["name"] == name]
            return bool(seen) and done(seen[0])

        self.agent.until(held)
        return seen[0]

    def metric(self, name: str, **labels: str) -> float:
        return next(each.value for each in samples(self.port, name) if labels.items() <= each.labels.items())


def has_exclusive_cpus(pod: Mapping[str, Any]) -> bool:
    return bool(pod["containers"][0]["isolation"] == "container")


def cpus(pod: Mapping[str, Any]) -> CPUSet:
    return CPUSet.parse(pod["containers"][0]["cpus"])


@contextmanager
def default_agent(directory, configz=None, **config):
    """Run an agent that has no `podResources.upstream`, beside a fake kubelet whose root directory is not the usual one."""
    node = Node(directory / "kubelet/pod-resources/kubelet.sock", Kubelet(devices=ALL))
    node.path.parent.mkdir(parents=True)

    def answer(asked, to):
        if asked.path == "/configz":
            to.json({"kubeletconfig": configz or {}})
        else:
            node.answer(asked, to)

    with served(answer) as server:
        sources = {"manifests": None, "kubelet": {"url": server.url, "periodSeconds": 0.5}}
        with running(directory, **{"sources": sources, "topologyManagerPolicy": "best-effort", **config}) as node.agent:
            yield node

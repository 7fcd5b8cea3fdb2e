"""The scheduler extender's CPU time per pod, and its memory, with 5,000 nodes and 150,000 pods.

The extender is a real process. The API server is simulated, and this benchmark makes the scheduler's calls: `filter` with all
nodes, `prioritize` and `bind`. Each binding is followed by its pod event and the node's report. No two pods have the same shape,
so no result is reused. The baseline is the admission of such a pod on every node.
"""

import json
import os
import queue
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.daemon.big_node import precise_cpu_ms, resident_mib
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.scheduling.placement.nodes import NodeSettings, SimulatedAgent
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.policies.allocation.scopes import admit
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.support.kube.servers import Answer, Asked, served, write_kubeconfig

_PODS_PER_NODE, _LAYOUTS, _ROUNDS = 30, 200, 5
_SIZES = (1, 2, 2, 4, 4, 4, 6, 8, 12)


def _pod(uid: str, node: str, cpus: int, mebibytes: int = 2048) -> Any:
    """Return a Guaranteed pod, or a Burstable one if `cpus` is 0."""
    amounts = {"cpu": str(cpus or "100m"), "memory": f"{mebibytes}Mi"}
    containers = [
        {"name": "main", "image": "none", "resources": {"requests": amounts, "limits": amounts if cpus else {}}}
    ]
    return {
        "metadata": {"uid": uid, "name": uid, "namespace": "default", "resourceVersion": "1"},
        "spec": {"containers": containers, **({"nodeName": node} if node else {})},
        "status": {"phase": "Pending", "qosClass": "Guaranteed" if cpus else "Burstable"},
    }


class _APIServer:
    """Serves nodes that are about three quarters full. They repeat `_LAYOUTS` sets of pods, under their own UIDs."""

    def __init__(self, nodes: int) -> None:
        self.names = [f"node-{number:04}" for number in range(nodes)]
        self.pending: Any = None
        self.events = {kind: queue.Queue[Any]() for kind in ("Pod", "NodeResourceTopology")}
        self._version, self._changed = 1, dict[str, SimulatedAgent]()
        draw, self.managers = random.Random(1), NodeSettings().start_managers()
        self._layouts: list[list[int]] = [[] for _ in range(min(nodes, _LAYOUTS))]
        for sizes in self._layouts:
            while sum(sizes) < 20:
                sizes.append(draw.choice(_SIZES))
        self.samples = [self._build_agent("@node@", sizes) for sizes in self._layouts]
        self._reports = [json.dumps(each.build_report()) for each in self.samples]

    def _build_agent(self, name: str, sizes: list[int]) -> SimulatedAgent:
        agent = SimulatedAgent(name, self.managers)
        for pod in (
            decode_node_pod(_pod(f"{name}-{index}".replace("@", "0"), "", cpus)).pod for index, cpus in enumerate(sizes)
        ):
            agent.wanted[pod.uid] = DesiredPod(pod, "apiserver")
        agent.reconcile()
        return agent

    def _list(self, kind: str, number: int) -> list[str]:
        name, layout = self.names[number], number % len(self._layouts)
        if kind != "Pod":
            return [self._reports[layout].replace("@node@", name).replace("0node0", name)]
        sizes = (self._layouts[layout] + [0] * _PODS_PER_NODE)[:_PODS_PER_NODE]
        return [json.dumps(_pod(f"{name}-{index}", name, cpus)) for index, cpus in enumerate(sizes)]

    def _send_event(self, kind: str, document: Any) -> None:
        self._version += 1
        document["metadata"]["resourceVersion"] = str(self._version)
        self.events[kind].put({"type": "MODIFIED", "object": document})

    def _bind(self, name: str) -> None:
        if name not in self._changed:
            self._changed[name] = self._build_agent(name, self._layouts[self.names.index(name) % len(self._layouts)])
        agent, self.pending["spec"]["nodeName"] = self._changed[name], name
        pod = decode_node_pod(self.pending).pod
        agent.wanted[pod.uid] = DesiredPod(pod, "apiserver")
        agent.reconcile()
        self._send_event("Pod", self.pending)
        self._send_event("NodeResourceTopology", agent.build_report())

    def is_pinned(self) -> bool:
        """Return whether the last bound pod has its allocation."""
        return not self._changed[self.pending["spec"]["nodeName"]].state.pods[self.pending["metadata"]["uid"]].unplaced

    def answer(self, asked: Asked, answer: Answer) -> None:
        kind = "Pod" if asked.path.startswith("/api/v1") else "NodeResourceTopology"
        if asked.watch:
            answer.open()
            end = time.monotonic() + int(asked.query["timeoutSeconds"])
            with suppress(queue.Empty):
                while (event := self.events[kind].get(timeout=max(end - time.monotonic(), 0))) is not None:
                    answer.send(event)
            answer.end()
        elif "limit" in asked.query:
            first = int(asked.query.get("continue", 0))
            end = min(first + 500 // (_PODS_PER_NODE if kind == "Pod" else 1), len(self.names))
            items = ",".join(*self._list(kind, number) for number in range(first, end))
            metadata = json.dumps({"resourceVersion": "1", "continue": str(end) if end < len(self.names) else ""})
            answer.raw(f'{{"kind":"{kind}List","metadata":{metadata},"items":[{items}]}}'.encode())
        else:
            if asked.method == "POST":
                self._bind(asked.body["target"]["name"])
            answer.json(self.pending)


def _schedule(extender: HTTPClient, api: _APIServer, number: int, cpus: int) -> None:
    def call(verb: str, **arguments: object) -> Any:
        return json.loads(
            extender.send("POST", f"/{verb}", json.dumps(arguments).encode(), "application/json", limit=1 << 24)
        )

    pod = api.pending = _pod(f"new-{number}", "", cpus, 1024 + number)
    if passed := call("filter", Pod=pod, NodeNames=api.names)["NodeNames"]:
        best = max(call("prioritize", Pod=pod, NodeNames=passed), key=lambda each: each["Score"])["Host"]
        name = pod["metadata"]["name"]
        if call("bind", PodNamespace="default", PodName=name, PodUID=name, Node=best) or not api.is_pinned():
            raise WrongResultError(f"pod {name} is not pinned on {best}")


def _is_ready(extender: HTTPClient) -> bool:
    with suppress(AccessError):
        return bool(extender.get("/readyz", limit=1024))
    return False


def _measure_admission_everywhere(api: _APIServer) -> float:
    pod, began = decode_node_pod(_pod("new", "", 4)).pod, time.process_time()
    for agent in api.samples:
        admit(api.managers, agent.state.grants, pod)
    return (time.process_time() - began) * 1000 * len(api.names) / len(api.samples)


def rows(scale: Scale) -> Iterator[Row]:
    api, port, pods, draw = _APIServer(scale.pick(5000, 20)), reserve_port(), scale.pick(60, 2), random.Random(1)
    extender, per_pod, baseline = HTTPClient(ConnectionSettings(f"http://127.0.0.1:{port}")), [], []
    with served(api.answer, keep_alive=True) as server, TemporaryDirectory() as directory:
        command = [sys.executable, "-m", "pinfold", "scheduler-extender", f"--port={port}"]
        environment = {**os.environ, "KUBECONFIG": str(write_kubeconfig(Path(directory), server.url))}
        with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: _is_ready(extender), "the extender's lists", timeout=300, interval=0.5)
                startup = precise_cpu_ms(process.pid)
                for first in range(0, _ROUNDS * pods, pods):
                    before = precise_cpu_ms(process.pid)
                    for number in range(first, first + pods):
                        _schedule(extender, api, number, draw.choice(_SIZES))
                    per_pod.append((precise_cpu_ms(process.pid) - before) / pods)
                    baseline.append(_measure_admission_everywhere(api))
                memory = resident_mib(process.pid, "VmHWM")
            finally:
                process.terminate()
                for events in api.events.values():
                    events.put(None)
    reference = Reference("an admission on every node", Figure.of(baseline))
    target = Target("at most 50 ms", "p50", 50)
    yield Row(
        f"CPU time per pod, {len(api.names):,} nodes",
        Figure.of(per_pod),
        "ms",
        reference,
        target=target,
        compared="p50",
    )
    yield Row("peak memory", Figure.of([memory]), "MiB", target=Target("at most 300 MiB", "p50", 300))
    yield Row("CPU time at startup", Figure.of([startup]))

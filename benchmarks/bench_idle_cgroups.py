"""What an idle agent costs that checks real cgroups: 250 pods of a kubelet, the DaemonSet's sources, default periods. Needs root.

Every second pod has a sidecar. Each container has a process, and each pod a pause cgroup. Beside it runs backend `none`.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from agent.node.cgroups.hierarchy import Hierarchy
from benchmarks.big_node import precise_cpu_ms, process_id
from benchmarks.figure import Figure, Scale
from benchmarks.problems import CannotRunError, WrongResultError
from benchmarks.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from tests.agents import Agent, running
from tests.kube.servers import pod, pod_list, served
from tests.node.cgroups.cgroup_parent import join, need_cpus, real_parent
from tests.serve.browser import free_port


def rows(scale: Scale) -> Iterator[Row]:
    count, seconds = scale.pick(250, 4), scale.pick(60.0, 0.5)
    try:
        checking, without = _measure(count, seconds, settle_seconds=scale.pick(15.0, 0.0))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    reference, target = Reference("backend none", Figure.of([without])), Target("< 0.5 %", "most", 0.5)
    yield Row(f"idle with {count} pods, of one CPU", Figure.of([checking]), "%", reference=reference, target=target)


def _measure(count: int, seconds: float, settle_seconds: float) -> list[float]:
    pods, port = Pods(), free_port()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "memory"})))
        need_cpus(2, hierarchy)
        listed = [_run_pod(hierarchy, parent, number, stack) for number in range(count)]
        for each in listed:
            pods.put(each)
        stack.enter_context(api_server(pods, port))
        kubelet = stack.enter_context(served(lambda asked, to: to.json(pod_list(*listed))))
        config = {
            "node": {"root": "/", "name": "n1", "kubeletRoot": str(folder / "kubelet"), "maxPods": count},
            "sources": {
                "manifests": None,
                "kubelet": {"url": kubelet.url},
                "apiserver": {"url": f"http://127.0.0.1:{port}"},
            },
        }
        cgroups = {"parent": f"{parent}/pinfold", "kubeletCgroupRoot": f"/{parent}"}
        agents = [
            stack.enter_context(running(folder / backend, **config, enforcement={"backend": backend, **cgroups}))
            for backend in ("cgroup", "none")
        ]
        containers = sum(len(each["spec"]["containers"]) for each in listed)
        agents[0].until(lambda status: status["enforcement"]["applied"] == containers)
        time.sleep(settle_seconds)
        shares = _cpu_percent(agents, seconds)
        if (found := agents[0].status()["enforcement"])["applied"] != containers:
            raise WrongResultError(f"of {containers} containers: {found}")
    return shares


def _run_pod(hierarchy: Hierarchy, parent: PurePosixPath, number: int, stack: ExitStack) -> dict[str, Any]:
    """Create a pod's cgroups and processes, and return the pod. The first one has an exclusive CPU."""
    listed = pod(f"pod-{number}", cpu="" if number else "1")
    listed["spec"]["containers"] += [{"name": "sidecar", "image": "example"}] * (number % 2)
    group = parent / ("kubepods/besteffort" if number else "kubepods") / f"poduid-pod-{number}"
    hierarchy.create(group / f"{number:063x}f")
    statuses = listed["status"]["containerStatuses"] = []
    for index, container in enumerate(listed["spec"]["containers"]):
        instance = f"{number:063x}{index}"
        hierarchy.create(group / instance)
        process = stack.enter_context(subprocess.Popen(["sleep", "3600"]))
        stack.callback(process.kill)
        join(hierarchy, group / instance, process.pid)
        statuses.append(
            {"name": container["name"], "containerID": f"containerd://{instance}", "state": {"running": {}}}
        )
    return listed


def _cpu_percent(agents: list[Agent], seconds: float) -> list[float]:
    before = [precise_cpu_ms(process_id(each)) for each in agents]
    time.sleep(seconds)
    return [(precise_cpu_ms(process_id(each)) - was) / seconds / 10 for each, was in zip(agents, before, strict=True)]

"""CPU usage of an idle agent with 250 pinned pods, compared with the previous release, for both memory policies. Needs root.

The four agents run at the same time on the node of `idle_cgroups`. A sample is 60 s, which spans every period.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from benchmarks.daemon.bench_idle_cgroups import cpu_percent, large_machine, run_pod, with_plain_cpusets
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row
from tests.kube.servers import pod_list, served
from tests.node.cgroups.cgroup_parent import real_parent
from tests.release.earlier import PREVIOUS, extract_release
from tests.support.agents import Agent, launched, running
from tests.systemd.cache import REPOSITORY

POLICIES: dict[str, dict[str, Any]] = {
    "None": {},
    "Static": {"reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]},
}


def rows(scale: Scale) -> Iterator[Row]:
    count = scale.pick(250, 4)
    with ExitStack() as stack:
        try:
            agents = _start_agents(count, stack)
        except pytest.skip.Exception as reason:
            raise CannotRunError(str(reason)) from reason
        time.sleep(scale.pick(35.0, 0.0))
        samples = [cpu_percent(agents, seconds) for seconds in scale.pick([60.0] * 5, [0.5])]
    figures = [Figure.of(shares) for shares in zip(*samples, strict=True)]
    for policy, now, before in zip(POLICIES, figures[::2], figures[1::2], strict=True):
        what = f"idle with {count} pinned pods, memory policy {policy}"
        yield Row(what, now, "%", reference=Reference(PREVIOUS, before), compared="p50")


def _start_agents(count: int, stack: ExitStack) -> list[Agent]:
    """Start this release and the previous one for each policy."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "cpuacct", "memory"})))
    sources = (REPOSITORY, extract_release(PREVIOUS, folder / "previous", "agent"))
    listed = [run_pod(hierarchy, parent, 2 * number, stack, is_exclusive=True) for number in range(count)]
    kubelet = stack.enter_context(served(lambda asked, to: to.json(pod_list(*listed))))
    node = {"root": str(large_machine(folder / "machine")), "kubeletRoot": str(folder / "kubelet"), "maxPods": count}
    agents: list[Agent] = []
    for policy, settings in POLICIES.items():
        config = {
            "node": node,
            "sources": {"manifests": None, "kubelet": {"url": kubelet.url}},
            "memoryManagerPolicy": policy,
            **settings,
        }
        for source in sources:
            directory = folder / str(len(agents))
            with running(directory, **config) as planner:  # the agent below keeps its allocations
                status = planner.until(lambda status: len(status["pods"]) == count)
            mounts = with_plain_cpusets(directory / "mounts", hierarchy, parent, status)
            cgroups = {"parent": f"{parent}/pinfold", "kubeletCgroupRoot": f"/{parent}", "cgroupRoot": str(mounts)}
            enforcing = {**config, "enforcement": {"backend": "cgroup", **cgroups}}
            agent = Agent(directory, enforcing, launcher=("-P", "-m", "agent"), environment={"PYTHONPATH": str(source)})
            agents.append(stack.enter_context(launched(agent)))
            agent.until(lambda status: status["enforcement"]["applied"] == count)
    return agents

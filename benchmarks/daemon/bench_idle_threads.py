"""CPU usage of an idle agent that checks 20,000 real threads in 250 pods, compared with the previous release. Needs root.

The pods are those of `idle_cgroups`: 375 containers in real cgroups, of which one has an exclusive CPU. Each container has a
process with 54 sleeping threads. Both releases manage these cgroups at the same time, with the default periods. A sample is
the CPU time of the whole agent in 30 s.

For the last row, the exclusive CPU returns to the shared pool. One thread in each shared container then requests its first
cpuset, and the time runs until all of them have the present one. Reading a thread takes longer on a machine with more CPUs.
That lengthens this time, but not the agent's CPU time in a period.
"""

import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from benchmarks.daemon.bench_idle_cgroups import cpu_percent, run_pod
from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.agents import Agent, launched
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.release.earlier import PREVIOUS, find_import_root
from tests.support.kube.servers import pod, pod_list, served

_THREADS = 54  # in each container
_SLEEP = f"""
import _thread, time
_thread.stack_size(1 << 18)
for _ in range({_THREADS - 1}):
    _thread.start_new_thread(time.sleep, (3600,))
time.sleep(3600)
"""
_PATIENCE_SECONDS = 300


def rows(scale: Scale) -> Iterator[Row]:
    try:
        with ExitStack() as stack:
            measured = list(_measure(scale, stack))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    yield from measured


def _measure(scale: Scale, stack: ExitStack) -> Iterator[Row]:
    count, pods, port = scale.pick(250, 4), Pods(), reserve_port()
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "cpuacct", "memory"})))
    need_cpus(2, hierarchy)
    command = [sys.executable, "-IS", "-c", _SLEEP]
    listed = [
        run_pod(hierarchy, parent, number, stack, is_exclusive=number == 0, command=command) for number in range(count)
    ]
    containers = sum(len(each["spec"]["containers"]) for each in listed)
    wait_until(lambda: len(hierarchy.list_threads(parent)) == containers * _THREADS, timeout=_PATIENCE_SECONDS)
    for each in listed:
        pods.put(each)
    stack.enter_context(api_server(pods, port))
    kubelet = stack.enter_context(served(lambda asked, to: to.json(pod_list(*listed))))
    config: dict[str, Any] = {
        "node": {"root": "/", "name": "n1", "kubeletRoot": str(folder / "kubelet"), "maxPods": count},
        "sources": {
            "manifests": None,
            "kubelet": {"url": kubelet.url},
            "apiserver": {"url": f"http://127.0.0.1:{port}"},
        },
        "enforcement": {
            "backend": "cgroup",
            "parent": f"{parent}/pinfold",
            "kubeletCgroupRoot": f"/{parent}",
            "periodSeconds": scale.pick(10, 0.2),
        },
    }
    agents = []
    for name, tree in (("now", ROOT), ("before", checkout(folder / "release", "agent"))):
        agent = Agent(folder / name, config, environment={"PYTHONPATH": str(find_import_root(tree))})
        agents.append(stack.enter_context(launched(agent)))
        agent.until(lambda status: status["enforcement"]["applied"] == containers)

    time.sleep(scale.pick(25, 0))
    samples = [cpu_percent(agents, seconds) for seconds in scale.pick([30.0] * 5, [0.5])]
    now, before = (Figure.of(each) for each in zip(*samples, strict=True))
    what = f"idle with {count} pods and {containers * _THREADS:,} threads, share of one CPU"
    yield Row(what, now, "%", Reference(PREVIOUS, before), Target("at most 1.5 %", "p50", 1.5), compared="p50")

    agents[1].stop()
    shared = hierarchy.list_pids(parent / "kubepods/besteffort")
    first = os.sched_getaffinity(shared[0])
    listed[0] = pod("pod-0", 2, "900m", status=listed[0]["status"])
    pods.put(listed[0])
    wait_until(lambda: all(os.sched_getaffinity(pid) > first for pid in shared))
    delays = [_time_release(shared, first) for _ in range(scale.pick(3, 1))]
    yield Row("  until every container has been checked", Figure.of(delays), "s")


def _time_release(threads: Sequence[int], first: set[int]) -> float:
    """Request the first CPUs for these threads, and return the seconds until none has them any more."""
    for thread in threads:
        os.sched_setaffinity(thread, first)
    started = time.monotonic()
    while any(os.sched_getaffinity(thread) == first for thread in threads):
        if time.monotonic() > started + _PATIENCE_SECONDS:
            raise WrongResultError(f"a thread has kept its first CPUs for {_PATIENCE_SECONDS} s")
        time.sleep(0.1)
    return time.monotonic() - started

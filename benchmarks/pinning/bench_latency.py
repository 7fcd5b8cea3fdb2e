"""The effect of pinning on tail latency: a probe competes with noisy pods and host processes under a real agent.

It needs root. Everything runs in a private cgroup, and the host's slices, IRQs and workqueues are never changed. In
the last scenario the benchmark confines its own host processes, as `enforcement.hostIsolation` confines services.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import pytest

from benchmarks.daemon.big_node import process_id
from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Row, Target
from benchmarks.pinning import latency_probe
from pinfold.daemon.control.client import PREPARE, ExecGrant, ExecRequest
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.processes import Process
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent
from tests.harness.agents import Agent, pod_text, running


@dataclass(frozen=True, slots=True)
class Scenario:
    """The conditions under which the probe runs."""

    name: str
    is_pinned: bool = True
    is_noisy: bool = True
    confines_host: bool = False


IDLE = Scenario("idle machine", is_noisy=False)
CONFINED = Scenario("pinned, host confined", confines_host=True)
SCENARIOS = (IDLE, Scenario("shared", is_pinned=False), Scenario("pinned"), CONFINED)
NOISY_PODS = ("noise-1", "noise-2")
TARGET = Target("at most 1.5 times idle", "most", 1.5)
_ONE_IN = (2, 4, 10, 30, 100, 300, 1000)  # the plotted points: 1 in N requests is slower
_SPIN = ("sh", "-c", "while :; do :; done")


def rows(scale: Scale) -> Iterator[Row | Curve]:
    try:
        rounds, version = _measure(scale.pick(5, 1), scale.pick(5.0, 0.1), settle_seconds=scale.pick(0.5, 0.0))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    pooled = {scenario: sorted(*each for each in found) for scenario, found in rounds.items()}
    for scenario, latencies in pooled.items():
        yield Row(scenario.name, Figure.of(latencies))
    for scenario, latencies in pooled.items():
        yield Row(f"{scenario.name}: p99.9", Figure.of([_tail(latencies, 1000)]))
    for scenario, found in rounds.items():
        yield Row(f"{scenario.name}: p99 of single rounds", Figure.of(Figure.of(each).p99 for each in found))
    ratio = _tail(pooled[CONFINED], 100) / _tail(pooled[IDLE], 100)
    yield Row(f"{CONFINED.name} by the benchmark itself: p99 over idle", Figure.of([ratio]), "", target=TARGET)
    yield Curve(
        "latency",
        "Request latency with noisy pods and noisy host processes",
        "1 in N requests is slower: 2 is p50, 100 is p99, 1,000 is p99.9",
        "ms",
        tuple(Series(each.name, tuple((n, _tail(pooled[each], n)) for n in _ONE_IN)) for each in SCENARIOS),
        note=f"cgroup v{version}; host confined: the benchmark confines its own noise processes",
    )


def _tail(ordered: Sequence[float], one_in: int) -> float:
    """Return the latency that 1 in `one_in` requests exceeds."""
    return ordered[len(ordered) * (one_in - 1) // one_in]


def _measure(count: int, seconds: float, settle_seconds: float) -> tuple[dict[Scenario, list[list[float]]], int]:
    """Return the latencies of each scenario by round, and the cgroup version. The scenario order rotates between rounds."""
    rounds: dict[Scenario, list[list[float]]] = {each: [] for each in SCENARIOS}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "memory"})))
        cpus = need_cpus(2, hierarchy)
        config = {
            "node": {"root": "/", "kubeletRoot": str(folder / "kubelet")},
            "reservedSystemCPUs": "",
            "systemReserved": {"cpu": "100m"},  # on two CPUs this leaves 900m for the noisy pods
            "enforcement": {"backend": "cgroup", "parent": f"{parent}/pinfold", "systemd": "none"},
            "sources": {"manifests": {"path": str(folder / "manifests")}},
        }
        node = _Node(stack.enter_context(running(folder, **config)), hierarchy, parent / "host", cpus)
        hierarchy.create(node.host)
        join(hierarchy, node.host, process_id(node.agent))
        for name in NOISY_PODS:
            node.add_pod(name, _burstable(name, "450m"))
        for number in range(count):
            first = number % len(SCENARIOS)
            for scenario in (*SCENARIOS[first:], *SCENARIOS[:first]):
                rounds[scenario].append(node.probe(scenario, seconds, settle_seconds, seed=number))
    return rounds, hierarchy.version


def _burstable(name: str, cpu: str) -> str:
    """Return the manifest of a pod with a CPU request and no limit, so that it is never throttled."""
    container = {"name": "main", "image": "example", "resources": {"requests": {"cpu": cpu}}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}}
    return json.dumps(pod)


@dataclass(frozen=True, slots=True)
class _Node:
    """An agent with its pods, and the cgroup `host`, which like system.slice has the default weight and contains the agent."""

    agent: Agent
    hierarchy: Hierarchy
    host: PurePosixPath
    cpus: CPUSet

    def probe(self, scenario: Scenario, seconds: float, settle_seconds: float, seed: int) -> list[float]:
        """Run the probe once, and return its latencies. Raises WrongResultError if a process has the wrong CPUs."""
        self.add_pod("probe", pod_text("probe", "1") if scenario.is_pinned else _burstable("probe", "1"))
        own = CPUSet.parse(self.agent.cpus().get("probe", ""))
        host_cpus = self.cpus - own if scenario.confines_host else self.cpus
        with ExitStack() as stack:
            probe = _spawn(stack, sys.executable, latency_probe.__file__, str(seconds), str(seed))
            self._enter("probe", probe.pid)
            self.hierarchy.write(self.host, Settings(cpus=host_cpus))
            expected = {probe.pid: own or self.cpus}
            for _ in self.cpus if scenario.is_noisy else ():
                join(self.hierarchy, self.host, pid := _spawn(stack, *_SPIN).pid)
                expected[pid] = host_cpus
                for name in NOISY_PODS:
                    self._enter(name, pid := _spawn(stack, *_SPIN).pid)
                    expected[pid] = self.cpus - own
            time.sleep(settle_seconds)
            actual = {pid: CPUSet.of(os.sched_getaffinity(pid)) for pid in expected}
            if actual != expected or len(own) != scenario.is_pinned:
                raise WrongResultError(
                    f"{scenario.name}: the probe is allocated CPUs {own or 'none'}; CPUs by PID: {actual}"
                )
            latencies: list[float] = json.loads(probe.communicate()[0])
        self.agent.remove("probe")
        self.agent.control.call("look", {})
        self.agent.until(lambda status: len(status["pods"]) == len(NOISY_PODS))
        return latencies

    def add_pod(self, name: str, manifest: str) -> None:
        self.agent.manifest(name, manifest)
        self.agent.control.call("look", {})  # without waiting for the next poll
        self.agent.until_pod(name)

    def _enter(self, pod: str, pid: int) -> None:
        """Move a process into the pod's container, as `pinfold exec` does."""
        request = ExecRequest(pod, "main", pid, Process.from_pid(pid).started)
        for directory in ExecGrant.decode(self.agent.control.call(PREPARE, request.encode())).cgroups:
            (directory / "cgroup.procs").write_text(str(pid))


def _spawn(stack: ExitStack, *command: str) -> subprocess.Popen[bytes]:
    """Start a process that is killed when the stack closes."""
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    stack.callback(process.kill)
    return process

"""A real agent process on a simulated 512-CPU machine with any number of pods, and its usage from /proc."""

import compileall
import contextlib
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from benchmarks.harness.disks import disks
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from pinfold.errors import AgentError
from tests.harness.agents import Agent
from tests.harness.forked import Process
from tests.harness.ports import reserve_port
from tests.topology.sysfs.sysfs_tree import regular, write_tree

TIMEOUT_SECONDS = 120.0  # allows for a busy machine
EXCLUSIVE = 400  # the maximum number of pods with an exclusive CPU; the others use the shared pool


def is_pinned(number: int) -> bool:
    """Return whether the pod with this number has an exclusive CPU."""
    return number % 2 == 1 and number < 2 * EXCLUSIVE


def manifest(number: int) -> str:
    """Return a pod manifest. Every second pod has an exclusive CPU, up to the limit; the others have two containers."""
    exclusive = is_pinned(number)
    amounts = {"cpu": "1" if exclusive else "50m", "memory": "64Mi"}
    main = {"name": "main", "image": "example", "resources": {"requests": amounts, "limits": amounts}}
    side = {"name": "side", "image": "example", "resources": {}}
    return yaml.safe_dump(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"pod-{number:04}"},
            "spec": {"containers": [main] if exclusive else [main, side]},
        }
    )


@contextmanager
def prepared(pods: int) -> Iterator[Agent]:
    """Yield an agent with its manifests, not yet started, and kill it afterwards.

    The machine has two sockets and 8 NUMA nodes, and the backend is `none`.
    """
    # like an installed agent, it must not compile its modules at every start
    compileall.compile_dir(ROOT / "agent", quiet=2)
    with disks() as places:
        directory = places["disk"]
        root = write_tree(places["tmpfs"] / "machine", regular(packages=2, nodes=4, caches=4, cores=8, threads=2))
        config: dict[str, Any] = {
            "node": {"root": str(root), "maxPods": 2 * pods},
            "memoryManagerPolicy": "Static",
            "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1124Mi"}}],
            "kubeReserved": {"memory": "1Gi"},
            "topologyManagerPolicy": "restricted",
            "topologyManagerPolicyOptions": {"max-allowable-numa-nodes": "8"},
            "http": {"port": reserve_port()},
        }
        agent = Agent(directory / "agent", config)
        # the sources and enforcement use their default periods
        config["sources"] = {"manifests": {"path": str(agent.manifests)}}
        config["enforcement"] = {"backend": "none"}
        agent.manifests.mkdir(parents=True)
        for number in range(pods):
            (agent.manifests / f"pod-{number:04}.yaml").write_text(manifest(number))
        try:
            yield agent
        finally:
            if agent.process is not None and agent.process.poll() is None:
                agent.kill()


def until_ready(agent: Agent, pods: int) -> tuple[float, float]:
    """Start the agent, and return the wall-clock and CPU milliseconds until it is ready with all its pods."""
    started = time.perf_counter()
    agent.start(wait=False)
    seen = "nothing yet"
    while time.perf_counter() < started + TIMEOUT_SECONDS:
        if process_of(agent).poll() is not None:
            raise WrongResultError(f"the agent exited: {agent.log()[-2000:]}")
        with contextlib.suppress(AgentError):
            status = agent.status()
            if status["ready"] and len(status["pods"]) == pods:
                return (time.perf_counter() - started) * 1000, cpu_ms(process_id(agent))
            seen = f"{len(status['pods'])} pods, not ready: {status['problems']}"
        time.sleep(0.005)
    raise WrongResultError(f"not ready with {pods} pods within {TIMEOUT_SECONDS:.0f} s: {seen}")


def process_of(agent: Agent) -> Process:
    if agent.process is None:
        raise WrongResultError("the agent is not started")
    return agent.process


def process_id(agent: Agent) -> int:
    return process_of(agent).pid


def cpu_ms(pid: int) -> float:
    """Return the process's user and system time, including exited threads (/proc/PID/stat; usually in 10 ms ticks)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK")


def precise_cpu_ms(pid: int) -> float:
    """Return the CPU time of the process, including threads that have exited, with nanosecond precision."""
    return time.clock_gettime(~pid << 3 | 2) * 1000  # the clock that clock_getcpuclockid(3) returns


def switches(pid: int) -> tuple[int, int]:
    """Return the process's voluntary context switches (wake-ups) and involuntary ones."""
    found = {"voluntary_ctxt_switches": 0, "nonvoluntary_ctxt_switches": 0}
    for path in Path(f"/proc/{pid}/task").glob("*/status"):
        for line in path.read_text().splitlines():
            name, _, value = line.partition(":")
            if name in found:
                found[name] += int(value)
    return found["voluntary_ctxt_switches"], found["nonvoluntary_ctxt_switches"]


def resident_mib(pid: int, kind: str = "VmRSS") -> float:
    """Return the process's resident memory: the current value, or the peak with `kind="VmHWM"`."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{kind}:"):
            return int(line.split()[1]) / 1024
    raise WrongResultError(f"/proc/{pid}/status has no {kind}")

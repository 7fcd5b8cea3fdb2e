"""`pinfold demo`: runs the agent in a temporary directory, first on this machine and then on the sample machine."""

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import Any
lazy import subprocess
lazy import tempfile
lazy from importlib.resources import files

import click
lazy import grpc
lazy import yaml

from pinfold.errors import AgentError
from pinfold.support.display.terminal_text import labelled, wrap_line
from pinfold.support.output import print_lines, terminal_width
lazy from pinfold.client import connect, connect_pod_resources, get_occupancy
lazy from pinfold.commands.demo.agent_process import WAIT_SECONDS, DemoAgent, DemoError, run_demo_agent
lazy from pinfold.commands.run.directory import find_writable_cgroup_hierarchy
lazy from pinfold.commands.status import format_pod_table
lazy from pinfold.daemon.control.client import ControlClient
lazy from pinfold.model.cpuset import CPUSet
lazy from pinfold.model.status_keys import PodEntry, Status
lazy from pinfold.model.text.plurals import format_count, format_cpus, replace_cores_with_cpus
lazy from pinfold.occupancy.display.text import format_pod_sizes
lazy from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
lazy from pinfold.support.display.table import WIDE_NOTE
lazy from pinfold.topology.discovery import policy_machine
lazy from pinfold.topology.sysfs.capture import SAMPLE_MACHINE
lazy from pinfold.topology.sysfs.reader import read_topology

_MAX_WIDTH = 80
_INDENT = "    "
EXCLUSIVE_POD = """\
apiVersion: v1
kind: Pod
metadata: {name: pinned}
spec:
  containers:
    - name: main
      image: example
      resources: {limits: {cpu: "1", memory: 64Mi}}
"""
SHARED_PODS = """\
apiVersion: v1
kind: Pod
metadata: {name: shared-1}
spec: {containers: [{name: main, image: example}]}
---
apiVersion: v1
kind: Pod
metadata: {name: shared-2}
spec: {containers: [{name: main, image: example}]}
"""
OVERSIZED_POD = """\
apiVersion: v1
kind: Pod
metadata: {name: too-large}
spec:
  containers:
    - name: server
      image: example
      resources: {limits: {cpu: "18", memory: 1Gi}}
"""
BATCH_POD = """\
apiVersion: v1
kind: Pod
metadata:
  name: batch
  labels: {kai.scheduler/queue: research, kai.scheduler/preemptibility: preemptible}
spec:
  containers:
    - name: main
      image: example
      resources: {limits: {cpu: "14", memory: 1Gi}}
"""
URGENT_POD = """\
apiVersion: v1
kind: Pod
metadata: {name: urgent, labels: {kai.scheduler/queue: prod}}
spec:
  containers:
    - name: main
      image: example
      resources: {limits: {cpu: "6", memory: 1Gi}}
"""
NEXT_STEPS = """\
What to try next:
  pinfold run --directory ./try --sample  # run your own agent, without root
  pinfold docs try                        # take the ten-minute tour
  pinfold docs occupancy                  # follow a resize to its queue
  pinfold docs                            # list the manual's pages"""


@click.command()
def command() -> int:
    """Run a short demo of pinning, a restart, PodResources, resizes and queues.

    The demo starts the real agent, first on this machine and then on a sample machine with two sockets. It does not require
    root, and keeps its files in a temporary directory. If you have permission to write cgroups, it also starts two processes
    and shows how their CPU affinity changes.

    \b
    Example:
      pinfold demo
    """
    with tempfile.TemporaryDirectory(prefix="pinfold-demo-") as directory:
        _run_demo_on_local_machine(Path(directory) / "here")
        try:
            _run_demo_on_sample_machine(Path(directory) / "sample")
        except grpc.RpcError as error:
            raise DemoError(f"a call to the agent failed: {error.details()}") from error
    _print(["", *NEXT_STEPS.splitlines()])
    return 0


def _find_width() -> int:
    return min(terminal_width() or _MAX_WIDTH, _MAX_WIDTH)


def _print(lines: Iterable[str]) -> None:
    print_lines(*wrap_line(line, _find_width()) for line in lines)


def _print_step(number: int, text: str) -> None:
    _print(["", labelled(f"{number}.".ljust(len(_INDENT)), text)])


def _print_result(lines: Iterable[str]) -> None:
    """Print indented lines, except a table's reference to `-o wide`, which the demo does not have."""
    _print(_INDENT + line for line in lines if not line.startswith(WIDE_NOTE))


def _run_demo_on_local_machine(directory: Path) -> None:
    cpus = policy_machine(read_topology(Path("/"))).topology.all
    reserved = CPUSet.of([next(iter(cpus))])
    hierarchy = find_writable_cgroup_hierarchy(f"pinfold-demo-probe-{os.getpid()}")
    parent = PurePosixPath(f"pinfold-demo-{os.getpid()}")
    _print([f"This machine: {format_count(len(cpus), 'CPU')}, with {format_cpus(reserved)} reserved for the system"])
    if hierarchy is None:
        _print(["You cannot write cgroups here, so no process is pinned. Pinning requires root."])
    enforcement = {"backend": "none" if hierarchy is None else "cgroup", "parent": str(parent), "periodSeconds": 0.5}
    try:
        with run_demo_agent(directory, {"reservedSystemCPUs": str(reserved), "enforcement": enforcement}) as agent:
            _print_step(1, "Two pods without CPU limits run in the shared pool.")
            agent.write_manifest("shared.yaml", SHARED_PODS)
            agent.wait_for_status(lambda status: len(status["pods"]) == 2)
            with contextlib.nullcontext(()) if hierarchy is None else _run_shared_pool_processes(directory) as pids:
                _demonstrate_exclusive_cpus(agent, pids, has_spare_cpu=len(cpus) > 1)
    finally:
        if hierarchy is not None:
            with contextlib.suppress(AgentError):  # do not mask an earlier error
                hierarchy.remove(parent)


def _demonstrate_exclusive_cpus(agent: DemoAgent, pids: Sequence[int], *, has_spare_cpu: bool) -> None:
    """Create and delete a Guaranteed pod, and print the shared pool after each step.

    pids: the IDs of the processes in the shared pool. The list is empty if allocations are not enforced.
    """
    _print_result([_describe_shared_pool(agent.control, "is", pids)])
    outcome = "It gets an exclusive CPU" if has_spare_cpu else "The only CPU is reserved, so it is rejected"
    _print_step(2, f"A Guaranteed pod requests 1 CPU. {outcome}.")
    manifest = agent.write_manifest("pinned.yaml", EXCLUSIVE_POD)
    status = agent.wait_for_status(lambda status: len(status["pods"]) + len(status["refused"]) == 3)
    for pod in status["pods"]:
        if pod["name"] == "pinned":
            _print_result([f"pod default/pinned: exclusive {format_cpus(CPUSet.parse(pod['containers'][0]['cpus']))}"])
    _print_result(f"pod default/pinned: {pod['reason']}: {pod['message']}" for pod in status["refused"])
    _print_result([_describe_shared_pool(agent.control, "is still" if status["refused"] else "shrinks to", pids)])
    _print_step(3, "The pod is deleted" + ("." if status["refused"] else ", and its CPU returns to the shared pool."))
    manifest.unlink()
    agent.wait_for_status(lambda status: len(status["pods"]) == 2 and not status["refused"])
    _print_result([_describe_shared_pool(agent.control, "remains" if status["refused"] else "grows back to", pids)])


def _describe_shared_pool(client: ControlClient, verb: str, pids: Sequence[int]) -> str:
    """Return one line that shows the shared pool's CPUs and the actual CPU affinity of the given processes."""
    client.call("look", {})  # returns once the cpusets are applied
    pool = CPUSet.parse(client.fetch_status()["cpus"]["shared"])
    text = f"the shared pool {verb} {format_cpus(pool)}"
    affinity = CPUSet.of(*os.sched_getaffinity(pid) for pid in pids)
    return f"{text}; its {len(pids)} processes run on {format_cpus(affinity)}" if pids else text


@contextmanager
def _run_shared_pool_processes(directory: Path) -> Iterator[tuple[int, ...]]:
    """Start one process in each shared pod with `pinfold exec`, and yield their PIDs."""
    started = []
    try:
        for name in ("shared-1", "shared-2"):
            pid_file = directory / f"{name}.pid"
            script = f"echo $$ > {pid_file}.new; mv {pid_file}.new {pid_file}; exec sleep 60"
            arguments = ["exec", "--socket", str(directory / "control.sock"), name, "main", "--", "sh", "-c", script]
            started.append(subprocess.Popen([sys.executable, "-m", "pinfold", *arguments], stdin=subprocess.DEVNULL))
        yield tuple(_wait_for_pid(directory / f"{name}.pid") for name in ("shared-1", "shared-2"))
    finally:
        for process in started:
            process.terminate()
        for process in started:
            process.wait(WAIT_SECONDS)


def _wait_for_pid(pid_file: Path) -> int:
    end = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < end:
        if pid_file.exists():
            return int(pid_file.read_text(encoding="ascii"))
        time.sleep(0.02)
    raise DemoError("the example process did not start", hint="see the output of `pinfold exec` above for the cause")


def _run_demo_on_sample_machine(directory: Path) -> None:
    _print(["", "The sample machine (simulated): 2 sockets, 2 NUMA nodes, 32 CPUs with SMT"])
    directory.mkdir()
    (directory / "queues.yaml").write_text(_read_example("queues.yaml"), encoding="utf-8")
    settings = {
        "node": {"root": str(SAMPLE_MACHINE), "name": "sample"},
        "reservedSystemCPUs": "0,16",
        "memoryManagerPolicy": "Static",
        "evictionHard": {},
        "systemReserved": {"memory": "1Gi"},
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1Gi"}}],
        "topologyManagerPolicy": "single-numa-node",
        "topologyManagerScope": "pod",
        "enforcement": {"backend": "none"},
        "queues": {
            "enabled": True,
            "objects": [str(directory / "queues.yaml")],
            "socket": str(directory / "queues.sock"),
            "api": {"port": 0},
            "reclaim": True,
            "queuePriorityInQuotaReclaim": True,
        },
    }
    with run_demo_agent(directory, settings) as agent:
        _demonstrate_growth(agent)
        _demonstrate_allocations(agent)
        _demonstrate_waiting_resizes(agent)
        _demonstrate_reclaim(agent)


def _demonstrate_growth(agent: DemoAgent) -> None:
    _print_step(4, "`database` grows in place. It keeps its CPUs, and gets two more.")
    for moment, count in (("before", 2), ("after", 4)):
        database, *_ = _read_pods(server_cpus=count)
        agent.write_manifest("pods.yaml", yaml.safe_dump(database))
        cpus = _wait_for_server_cpus(agent, count)
        _print_result([f"{moment}: its server requests {format_count(count, 'CPU')}, and has {format_cpus(cpus)}"])


def _wait_for_server_cpus(agent: DemoAgent, count: int) -> CPUSet:
    def read_cpus() -> CPUSet:
        pods = agent.control.fetch_status()["pods"]
        return CPUSet.parse(pods[0]["containers"][0]["cpus"]) if pods else CPUSet()

    return agent.wait_for(read_cpus, lambda cpus: len(cpus) == count)


def _demonstrate_allocations(agent: DemoAgent) -> None:
    _print_step(5, "Guaranteed pods get one NUMA node. `training` has a pod-level allocation.")
    agent.write_manifest("pods.yaml", _read_example("pods.yaml"))
    before = agent.wait_for_status(lambda status: len(status["pods"]) + len(status["refused"]) == 3)
    _print_result(_format_allocations(before))
    _print_step(6, "The agent is killed with SIGKILL. A new agent reads the checkpoint.")
    agent.stop(crash=True)
    agent.start()
    old, new = map(_list_placements, (before, agent.wait_for_status(lambda status: status["ready"])))
    kept = sum(new.get(container) == placement for container, placement in old.items())
    _print_result([f"{kept} of {len(old)} containers have the same CPUs and memory as before"])
    _print_step(7, "Monitoring agents read the allocations from the PodResources API.")
    _print_result(_format_pod_resources(agent))
    _print_step(8, "No NUMA node has room for 18 CPUs. `pinfold explain` shows what would fit.")
    (result,) = agent.control.call("explain", {"manifest": OVERSIZED_POD})["pods"]
    _print_result(result["text"].splitlines()[:3])


def _demonstrate_waiting_resizes(agent: DemoAgent) -> None:
    _print_step(9, "`database` asks for 4 more CPUs. It must wait, but its target is charged.")
    before = _read_queue(agent, "prod")
    report = _resize_database(agent, server_cpus=8, until="deferred")
    _print_result(_format_cpu_sizes(report, "database"))
    _print_result([_describe_queue(_read_queue_after_change(agent, before))])
    _print_step(10, "`database` asks for 4 more again. Its queue's limit rejects that resize.")
    report = _resize_database(agent, server_cpus=12, until="infeasible")
    _print_result([replace_cores_with_cpus(_find_pod(report, "database")["resize"]["message"])])
    _print_result(["it replaces the deferred resize, so `database` is charged its old size"])


def _demonstrate_reclaim(agent: DemoAgent) -> None:
    _print_step(11, "`batch` fills the node. `urgent`, in a higher-priority queue, evicts it.")
    before = _read_queue(agent, "research")
    agent.write_manifest("batch.yaml", BATCH_POD)
    _print_result([_describe_queue(_read_queue_after_change(agent, before))])
    manifest = agent.write_manifest("urgent.yaml", URGENT_POD)
    status = agent.wait_for_status(lambda status: "urgent" in _list_exclusive_cpus(status))
    for each in status["evictions"]:
        _print_result([f"{each['pod']} is evicted by the rule {each['rule']}, and waits"])
    _print_result([f"default/urgent gets {_list_exclusive_cpus(status)['urgent']}"])
    manifest.unlink()
    status = agent.wait_for_status(lambda status: "batch" in _list_exclusive_cpus(status))
    _print_result([f"`urgent` is deleted, and default/batch returns to {_list_exclusive_cpus(status)['batch']}"])


def _list_exclusive_cpus(status: Status) -> dict[str, str]:
    return {pod["name"]: format_cpus(CPUSet.parse(pod["containers"][0]["cpus"])) for pod in status["pods"]}


def _read_example(name: str) -> str:
    return (files("pinfold.tools.examples") / name).read_text(encoding="utf-8")


def _read_pods(server_cpus: int) -> list[dict[str, Any]]:
    """Return the example pods, with this size for the server of the first one, `database`."""
    pods = list(yaml.safe_load_all(_read_example("pods.yaml")))
    pods[0]["spec"]["containers"][0]["resources"]["limits"]["cpu"] = str(server_cpus)
    return pods


def _format_allocations(status: Status) -> Iterator[str]:
    """Yield the pod table of `pinfold status` without enforcement and interference, which need a real machine."""
    pods: list[PodEntry] = [
        {**pod, "containers": [{**each, "enforcement": ""} for each in pod["containers"]]} for pod in status["pods"]
    ]
    return format_pod_table({**status, "pods": pods, "interference": []}, width=_find_width() - len(_INDENT))


def _list_placements(status: Status) -> dict[tuple[str, str], object]:
    return {
        (pod["name"], each["name"]): (each["cpus"], each["memory"])
        for pod in status["pods"]
        for each in pod["containers"]
    }


def _format_pod_resources(agent: DemoAgent) -> Iterator[str]:
    with connect_pod_resources(agent.directory / "pod-resources/kubelet.sock") as server:
        pods = server.list_pods(timeout_seconds=WAIT_SECONDS)
    for pod in pods:
        parts = [f"pod-level {format_cpus(CPUSet.of(pod.cpu_ids))}"] if pod.cpu_ids else []
        parts += [f"{each.name} on {CPUSet.of(each.cpu_ids)}" for each in pod.containers if each.cpu_ids]
        yield f"{pod.namespace}/{pod.name}: {'; '.join(parts) or 'no exclusive CPUs'}"


def _resize_database(agent: DemoAgent, server_cpus: int, until: str) -> Mapping[str, Any]:
    """Edit the database's manifest, and return the first occupancy report in which its resize has the state `until`."""
    agent.write_manifest("pods.yaml", yaml.safe_dump_all(_read_pods(server_cpus)))
    with connect(agent.directory / "node.sock") as node:
        return agent.wait_for(
            lambda: get_occupancy(node, timeout_seconds=WAIT_SECONDS),
            lambda report: _find_pod(report, "database")["resize"]["state"] == until,
        )


def _find_pod(report: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    pods: Mapping[str, Mapping[str, Any]] = report["pods"]
    return next(pod for pod in pods.values() if pod["name"] == name)


def _format_cpu_sizes(report: Mapping[str, Any], name: str) -> Iterator[str]:
    pod = _find_pod(report, name)
    sizes = {key: {"cpu": pod[key]["cpu"]} for key in ("requested", "allocated", "actual", "effective")}
    return format_pod_sizes({"pods": {name: {**pod, **sizes}}}, width=_find_width() - len(_INDENT), needs_queue=False)


def _connect_queues(agent: DemoAgent) -> QueueClient:
    return QueueClient(ServerAddress(str(agent.directory / "queues.sock")))


def _read_queue(agent: DemoAgent, name: str) -> Mapping[str, Any]:
    queue: Mapping[str, Any] = json.loads(_connect_queues(agent).get("/v1/queue", name=name))["queue"]
    return queue


def _read_queue_after_change(agent: DemoAgent, before: Mapping[str, Any]) -> Mapping[str, Any]:
    return agent.wait_for(
        lambda: _read_queue(agent, before["name"]), lambda queue: queue["allocated"] != before["allocated"]
    )


def _describe_queue(queue: Mapping[str, Any]) -> str:
    millicores = {"charged": queue["allocated"]["cpu"], "quota": queue["quota"]["cpu"], "limit": queue["limit"]["cpu"]}
    amounts = ", ".join(f"{name} {amount / 1000:g}" for name, amount in millicores.items() if amount >= 0)
    return f"queue {queue['name']} (priority {queue['priority']}), in CPUs: {amounts}"

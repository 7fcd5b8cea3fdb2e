"""`pinfold demo`: runs the agent in a temporary directory, first on this machine and then on a saved sysfs capture."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.resources import as_file, files
from pathlib import Path, PurePosixPath
from typing import Any

import click
import yaml

from agent.commands.run_directory import find_writable_cgroup_hierarchy
from agent.commands.status import format_numa_table, format_pod_table
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.plurals import format_count, format_cpus
from agent.node.machine.capture import open_sysroot
from agent.node.machine.topology import read_topology
from agent.policy.discovery import policy_machine
from agent.serve.control_client import ControlClient
from agent.serve.podresources_client import parse_cpu_ids, query

WAIT_SECONDS = 120.0  # timeout of one step; on an idle machine the whole demo takes a few seconds
PROGRESS_SECONDS = 5.0  # interval of progress messages during a slow step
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
NEXT_STEPS = """\
What to try next:
  pinfold run --directory ./try   # run your own agent; it prints how to add pods
  pinfold topology                # show this machine's NUMA nodes, caches and cores
  pinfold docs                    # read the manual, including how to install on Kubernetes"""


class DemoError(AgentError):
    """The demo failed."""


@click.command()
def command() -> int:
    """Run a short demo of CPU pinning, first on this machine and then on a sysfs capture of a two-socket machine.

    The demo does not require root, and keeps its files in a temporary directory. If you have permission to write cgroups, it
    also starts two processes and shows how their CPU affinity changes.

    \b
    Example:
      pinfold demo
    """
    with tempfile.TemporaryDirectory(prefix="pinfold-demo-") as directory:
        _run_demo_on_local_machine(Path(directory) / "here")
        with as_file(files("agent.examples") / "two-socket-smt.tar.gz") as archive, open_sysroot(archive) as root:
            _run_demo_on_sysfs_capture(Path(directory) / "captured", root)
    click.echo(f"\n{NEXT_STEPS}")
    return 0


def _print_step(number: int, text: str) -> None:
    click.echo(f"\n{number}. {text}")


def _print_result(lines: Iterable[str]) -> None:
    for line in lines:
        click.echo(f"   {line}".rstrip())


def _run_demo_on_local_machine(directory: Path) -> None:
    machine = policy_machine(read_topology(Path("/")))
    cpus = machine.topology.all
    reserved = CPUSet.of([next(iter(cpus))])
    hierarchy = find_writable_cgroup_hierarchy(f"pinfold-demo-probe-{os.getpid()}")
    parent = PurePosixPath(f"pinfold-demo-{os.getpid()}")
    click.echo(f"This machine: {format_count(len(cpus), 'CPU')}, with {format_cpus(reserved)} reserved for the system")
    if hierarchy is None:
        click.echo(
            "You cannot write cgroups here, so CPUs are allocated but no process is pinned. Pinning requires root."
        )
    config = {
        **_build_base_config(directory, reserved),
        "enforcement": {
            "backend": "none" if hierarchy is None else "cgroup",
            "parent": str(parent),
            "periodSeconds": 0.5,
        },
    }
    try:
        with _run_agent_subprocess(directory, config) as client:
            _print_step(1, "Two pods without CPU limits run in the shared pool.")
            _add_manifest(directory, "shared.yaml", SHARED_PODS)
            _wait_for_status(client, lambda status: len(status["pods"]) == 2)
            with contextlib.nullcontext(()) if hierarchy is None else _run_shared_pool_processes(directory) as pids:
                _demonstrate_exclusive_cpus(directory, client, pids, has_spare_cpu=len(cpus) > 1)
    finally:
        if hierarchy is not None:
            with contextlib.suppress(AgentError):  # do not mask an earlier error
                hierarchy.remove(parent)


def _demonstrate_exclusive_cpus(
    directory: Path, client: ControlClient, pids: Sequence[int], *, has_spare_cpu: bool
) -> None:
    """Create and delete a Guaranteed pod, and print the shared pool after each step.

    pids: the IDs of the processes in the shared pool. The list is empty if allocations are not enforced.
    """
    _print_result([_describe_shared_pool(client, "is", pids)])
    if has_spare_cpu:
        _print_step(
            2, "A Guaranteed pod requests 1 CPU. It gets an exclusive CPU, which is removed from the shared pool."
        )
    else:
        _print_step(2, "A Guaranteed pod requests 1 CPU. It is rejected, because this machine's only CPU is reserved.")
    manifest = _add_manifest(directory, "pinned.yaml", EXCLUSIVE_POD)
    status = _wait_for_status(client, lambda status: len(status["pods"]) + len(status["refused"]) == 3)
    for pod in status["pods"]:
        if pod["name"] == "pinned":
            _print_result([f"pod default/pinned: exclusive {format_cpus(CPUSet.parse(pod['containers'][0]['cpus']))}"])
    _print_result(f"pod default/pinned: {pod['reason']}: {pod['message']}" for pod in status["refused"])
    _print_result([_describe_shared_pool(client, "is still" if status["refused"] else "shrinks to", pids)])
    _print_step(3, "The pod is deleted" + ("." if status["refused"] else ", and its CPU returns to the shared pool."))
    manifest.unlink()
    _wait_for_status(client, lambda status: len(status["pods"]) == 2 and not status["refused"])
    _print_result([_describe_shared_pool(client, "remains" if status["refused"] else "grows back to", pids)])


def _describe_shared_pool(client: ControlClient, verb: str, pids: Sequence[int]) -> str:
    """Return one line that shows the shared pool's CPUs and the actual CPU affinity of the given processes."""
    client.call("look", {})  # returns once the cpusets are applied
    pool = CPUSet.parse(client.call("status", {})["cpus"]["shared"])
    text = f"the shared pool {verb} {format_cpus(pool)}"
    affinity = CPUSet.of(cpu for pid in pids for cpu in os.sched_getaffinity(pid))
    return f"{text}; the {len(pids)} processes in the pool run on {format_cpus(affinity)}" if pids else text


@contextmanager
def _run_shared_pool_processes(directory: Path) -> Iterator[tuple[int, ...]]:
    """Start one process in each shared pod with `pinfold exec`, and yield their PIDs."""
    started = []
    try:
        for name in ("shared-1", "shared-2"):
            pid_file = directory / f"{name}.pid"
            script = f"echo $$ > {pid_file}.new; mv {pid_file}.new {pid_file}; exec sleep 60"
            arguments = ["exec", "--socket", str(directory / "control.sock"), name, "main", "--", "sh", "-c", script]
            started.append(subprocess.Popen([sys.executable, "-m", "agent", *arguments], stdin=subprocess.DEVNULL))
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


def _run_demo_on_sysfs_capture(directory: Path, root: Path) -> None:
    click.echo("\nA captured machine: 2 sockets, 2 NUMA nodes, 32 CPUs with SMT")
    click.echo("The agent reads a saved copy of another machine's sysfs, so no process is pinned.")
    config = {
        **_build_base_config(directory, CPUSet.parse("0,16")),
        "node": {"root": str(root)},
        "memoryManagerPolicy": "Static",
        "evictionHard": {},
        "systemReserved": {"memory": "1Gi"},
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1Gi"}}],
        "topologyManagerPolicy": "single-numa-node",
        "topologyManagerScope": "pod",
        "enforcement": {"backend": "none"},
    }
    with _run_agent_subprocess(directory, config) as client:
        _print_step(
            4,
            "Each Guaranteed pod gets exclusive CPUs and memory from one NUMA node. Other pods share the remaining CPUs.",
        )
        _add_manifest(directory, "pods.yaml", (files("agent.examples") / "pods.yaml").read_text(encoding="utf-8"))
        status = _wait_for_status(client, lambda status: len(status["pods"]) + len(status["refused"]) == 3)
        _print_result(
            [*format_pod_table(_strip_enforcement_status(status)), "", *format_numa_table(status["numa"], wide=False)]
        )
        _print_step(5, "Monitoring agents read the same allocations from the standard PodResources API.")
        _print_result(_format_podresources_list(directory))
        _print_step(
            6, "A pod requests 18 CPUs, more than any one NUMA node has. `pinfold explain` shows what would fit."
        )
        (result,) = client.call("explain", {"manifest": OVERSIZED_POD})["pods"]
        _print_result(_summarize_explanation(result["text"]))


def _summarize_explanation(text: str) -> Iterator[str]:
    """Yield the lines of `pinfold explain` output that the demo shows: the verdict, reason, rule and suggestion."""
    lines = text.splitlines()
    for line in (*lines[:3], lines[-1]):
        yield from textwrap.wrap(line, 100, subsequent_indent="    ", break_on_hyphens=False)


def _strip_enforcement_status(status: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the status without its enforcement and interference fields, which do not apply to a captured machine."""
    pods = [
        {**pod, "unverified": "", "containers": [{**each, "enforcement": ""} for each in pod["containers"]]}
        for pod in status["pods"]
    ]
    return {**status, "pods": pods, "interference": []}


def _add_manifest(directory: Path, name: str, text: str) -> Path:
    """Create a manifest atomically, so that the agent never reads a partial file, and return its path."""
    (directory / name).write_text(text, encoding="utf-8")
    return (directory / name).rename(directory / "manifests" / name)


def _build_base_config(directory: Path, reserved: CPUSet) -> dict[str, Any]:
    return {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": str(reserved),
        "kubeletVersion": "1.37",
        "sources": {"manifests": {"path": str(directory / "manifests"), "periodSeconds": 0.1}},
        "state": {"directory": str(directory / "state")},
        "podResources": {"socket": str(directory / "pod-resources" / "kubelet.sock")},
        "nodeService": {"socket": str(directory / "node.sock")},
        "control": {"socket": str(directory / "control.sock")},
        "http": {"port": 0},
    }


@contextmanager
def _run_agent_subprocess(directory: Path, config: dict[str, Any]) -> Iterator[ControlClient]:
    """Run the agent in a subprocess, and stop it with SIGTERM when the context exits."""
    (directory / "manifests").mkdir(parents=True)
    path = directory / "config.yaml"
    path.write_text(yaml.safe_dump(config))
    log = directory / "log"
    with log.open("wb") as stream:
        process = subprocess.Popen(
            [sys.executable, "-m", "agent", "run", "--config", str(path)],
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=stream,
        )
    client = ControlClient(directory / "control.sock")
    try:
        _wait_for_status(client, lambda status: True, process, log)
        yield client
    finally:
        process.terminate()
        process.wait(WAIT_SECONDS)


def _wait_for_status(
    client: ControlClient,
    condition: Callable[[Mapping[str, Any]], bool],
    process: subprocess.Popen[bytes] | None = None,
    log: Path | None = None,
) -> dict[str, Any]:
    """Poll the agent until `condition(status)` is true, and return that status. Raises DemoError on timeout."""
    begin = reported = time.monotonic()
    while (now := time.monotonic()) < begin + WAIT_SECONDS:
        if now > reported + PROGRESS_SECONDS:
            reported = now
            click.echo(f"  ... waiting for the agent, {now - begin:.0f} s: this machine is busy", err=True)
        if process is not None and process.poll() is not None:
            text = log.read_text(errors="replace") if log is not None else ""
            raise DemoError(f"the agent exited with status {process.returncode}: {text.strip()}")
        with contextlib.suppress(AgentError):  # the agent is still starting
            status = dict(client.call("status", {}))
            if condition(status):
                return status
        time.sleep(0.05)
    raise DemoError(f"timed out after {WAIT_SECONDS:.0f} s waiting for the agent")


def _format_podresources_list(directory: Path) -> Iterator[str]:
    """Call List on the PodResources API, and yield a line with the exclusive CPUs of each pod."""
    for pod in query(directory / "pod-resources" / "kubelet.sock", None, WAIT_SECONDS).found:
        parts = [f"pod-level {format_cpus(parse_cpu_ids(pod.cpu_ids))}"] if pod.cpu_ids else []
        parts += [
            f"{each.name} on {format_cpus(parse_cpu_ids(each.cpu_ids))}" for each in pod.containers if each.cpu_ids
        ]
        yield f"{pod.namespace}/{pod.name}: {'; '.join(parts) or 'no exclusive CPUs'}"

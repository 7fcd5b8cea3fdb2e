"""CPU usage of an idle agent that checks the real cgroups of 250 kubelet pods, compared with backend `none`. Needs root.

The agent uses the DaemonSet's sources and the default periods. Every second pod has a sidecar. Each container has a
process, and each pod a pause cgroup. A sample is 20 s, which spans every period.

In the second row, every second pod has an exclusive CPU, whose interference is measured. That needs more CPUs than
most machines have, so the topology, /proc/stat and the cpuset controller are plain files. The other controllers are real.
The third row also pins memory.
"""

import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from benchmarks.daemon.big_node import precise_cpu_ms, process_id
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent
from tests.harness.agents import Agent, running
from tests.harness.ports import reserve_port
from tests.support.kube.servers import pod, pod_list, served
from tests.topology.sysfs.sysfs_tree import regular, write_tree

_STATIC_MEMORY = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}


def rows(scale: Scale) -> Iterator[Row]:
    count, seconds = scale.pick(250, 4), scale.pick([20.0] * 5, [0.5])
    for what, exclusive, settings in (
        (f"idle with {count} pods, share of one CPU", 1, {}),
        (f"  {count // 2} of them exclusive", count // 2, {}),
        ("  with the memory policy Static", count // 2, _STATIC_MEMORY),
    ):
        try:
            checking, without = _measure(count, exclusive, settings, seconds, settle_seconds=scale.pick(25.0, 0.0))
        except pytest.skip.Exception as reason:
            raise CannotRunError(str(reason)) from reason
        reference, target = Reference("backend none", without), Target("at most 0.3 %", "p50", 0.3)
        yield Row(what, checking, "%", reference=reference, target=target, compared="p50")


def _measure(
    count: int, exclusive: int, settings: Mapping[str, Any], seconds: list[float], settle_seconds: float
) -> list[Figure]:
    pods, port = Pods(), reserve_port()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "cpuacct", "memory"})))
        need_cpus(2, hierarchy)
        listed = [
            run_pod(hierarchy, parent, number, stack, is_exclusive=number % 2 == 0 and number < 2 * exclusive)
            for number in range(count)
        ]
        for each in listed:
            pods.put(each)
        stack.enter_context(api_server(pods, port))
        kubelet = stack.enter_context(served(lambda asked, to: to.json(pod_list(*listed))))
        root = large_machine(folder / "machine") if exclusive > 1 else Path("/")
        config = {
            "node": {"root": str(root), "name": "n1", "kubeletRoot": str(folder / "kubelet"), "maxPods": count},
            "sources": {
                "manifests": None,
                "kubelet": {"url": kubelet.url},
                "apiserver": {"url": f"http://127.0.0.1:{port}"},
            },
            **settings,
        }
        cgroups = {"parent": f"{parent}/pinfold", "kubeletCgroupRoot": f"/{parent}"}
        if exclusive > 1:
            with running(folder / "cgroup", **config) as planner:  # the agent below keeps its allocations
                status = planner.until(lambda status: len(status["pods"]) == count)
            cgroups["cgroupRoot"] = str(with_plain_cpusets(folder / "mounts", hierarchy, parent, status))
        agents = [
            stack.enter_context(running(folder / backend, **config, enforcement={"backend": backend, **cgroups}))
            for backend in ("cgroup", "none")
        ]
        containers = sum(len(each["spec"]["containers"]) for each in listed)
        agents[0].until(lambda status: status["enforcement"]["applied"] == containers)
        time.sleep(settle_seconds)
        shares = [Figure.of(each) for each in zip(*(cpu_percent(agents, each) for each in seconds), strict=True)]
        status = agents[0].status()
        if status["enforcement"]["applied"] != containers:
            raise WrongResultError(f"expected {containers} enforced containers: {status['enforcement']}")
        measured = sum(each["others"] is not None for each in status["interference"])
        if settle_seconds and measured != exclusive:  # a quick run ends before the second sample
            raise WrongResultError(f"interference was measured for only {measured} of {exclusive} exclusive containers")
    return shares


def large_machine(root: Path) -> Path:
    """Write the sysfs tree of a machine with 256 CPUs."""
    write_tree(root, regular(packages=2, nodes=1, caches=4, cores=16, threads=2))
    lines = (f"cpu{cpu} 1486627 5796 310577 2147276 10127 0 4766 68215 0 0\n" for cpu in range(256))
    (root / "proc/stat").write_text("".join(lines) + "intr" + " 0" * 2000 + "\n")
    return root


def with_plain_cpusets(mounts: Path, hierarchy: Hierarchy, parent: PurePosixPath, status: Mapping[str, Any]) -> Path:
    """Return a cgroup v1 root whose cpusets are plain files that already have the allocations of `status`."""
    if hierarchy.version != 1:
        pytest.skip("needs cgroup v1, whose controllers can be replaced one by one")
    hierarchy.create(parent / "pinfold")
    for controller, mark in (("cpu", "cpu.shares"), ("cpuacct", "cpuacct.usage"), ("memory", "memory.limit_in_bytes")):
        (mounts / controller).mkdir(parents=True)
        (mounts / controller / mark).touch()
        (mounts / controller / parent).symlink_to(str(hierarchy.directory(controller, parent)))
    online, shared = status["cpus"]["online"], CPUSet.parse(status["cpus"]["shared"])
    own = {f"pod{each['uid']}": CPUSet.parse(each["containers"][0]["cpus"]) for each in status["pods"]}
    blocks = {f"pod{each['uid']}": each["containers"][0]["memory"] for each in status["pods"]}
    nodes = {name: CPUSet.of(memory[0]["numa"]) for name, memory in blocks.items() if memory}
    real = Path(str(hierarchy.directory("cpuset", PurePosixPath())))
    for source in (real, *(each.parent for each in (real / parent).rglob("cpuset.cpus"))):
        cpus = own.get(source.parent.name) or (shared | own[source.name] if source.name in own else online)
        cpus = shared if source.name == "besteffort" else cpus
        mems = nodes.get(source.parent.name, "0-1")
        texts = {"cpus": cpus, "effective_cpus": cpus, "mems": mems, "effective_mems": mems}
        (copy := mounts / "cpuset" / source.relative_to(real)).mkdir(parents=True, exist_ok=True)
        for name, text in texts.items():
            (copy / f"cpuset.{name}").write_text(str(text))
        (copy / "cgroup.procs").write_text((source / "cgroup.procs").read_text())
    return mounts


def run_pod(
    hierarchy: Hierarchy,
    parent: PurePosixPath,
    number: int,
    stack: ExitStack,
    *,
    is_exclusive: bool,
    command: Sequence[str] = ("sleep", "3600"),
) -> dict[str, Any]:
    """Create a pod's cgroups and processes, and return the pod."""
    listed = pod(f"pod-{number}", cpu="1" if is_exclusive else "")
    listed["spec"]["containers"] += [{"name": "sidecar", "image": "example"}] * (number % 2)
    group = parent / ("kubepods" if is_exclusive else "kubepods/besteffort") / f"poduid-pod-{number}"
    hierarchy.create(group / f"{number:063x}f")
    statuses = listed["status"]["containerStatuses"] = []
    for index, container in enumerate(listed["spec"]["containers"]):
        instance = f"{number:063x}{index}"
        hierarchy.create(group / instance)
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
        join(hierarchy, group / instance, process.pid)
        statuses.append(
            {"name": container["name"], "containerID": f"containerd://{instance}", "state": {"running": {}}}
        )
    return listed


def cpu_percent(agents: list[Agent], seconds: float) -> list[float]:
    before = [precise_cpu_ms(process_id(each)) for each in agents]
    time.sleep(seconds)
    return [(precise_cpu_ms(process_id(each)) - was) / seconds / 10 for each, was in zip(agents, before, strict=True)]

"""The delay that the gate adds to a new pinned pod while the shared pool is saturated. Needs root and cgroup v1.

The agent uses real cgroups and runs on the only shared CPU, competing with busy pods that request two CPUs.
It watches an API server, as the DaemonSet does. A sample is the runtime's total wait for the three NRI calls of one pod.
"""

import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import pytest
import yaml

from benchmarks.daemon.big_node import process_id
from benchmarks.harness.figure import Figure, Scale, milliseconds
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.model.cgroup_settings import Settings, shares_of
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.agents import Agent, launched
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.support.kube.servers import pod

SHARED, EXCLUSIVE = CPUSet.parse("0"), CPUSet.parse("1")
OTHER_PODS = 30
BASELINE_MILLIS = 500  # a request to compare with the DaemonSet's
BUSY = {"kubepods/podbusy": 1500, "kubepods/burstable/podbusy": 500}  # the request of each busy pod
AGENT_UID = "of-the-agent"
SANDBOX_SECONDS = 0.3  # from a pod's binding until its sandbox runs; a kubelet needs 0.4 s or more


def rows(scale: Scale) -> Iterator[Row]:
    daemonset = list(yaml.safe_load_all((ROOT / "examples/kubernetes/daemonset.yaml").read_text()))[-1]
    request = daemonset["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["cpu"]
    try:
        took, pinned = _measure(Quantity.parse(request).milli_value(), scale.pick(200, 2))
        took_before, pinned_before = _measure(BASELINE_MILLIS, scale.pick(200, 1))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    name, target = f"with a request of {BASELINE_MILLIS}m", Target("p99 < 100 ms", "p99", 100)
    yield Row(
        "the runtime waits for the gate", took, reference=Reference(name, took_before), target=target, compared="p99"
    )
    yield Row("containers that start on their exclusive CPU", pinned, "%", Reference(name, pinned_before))


def _measure(request_millis: int, count: int) -> tuple[Figure, Figure]:
    pods, port = Pods(), reserve_port()
    with (
        tempfile.TemporaryDirectory() as name,
        real_parent(frozenset({"cpuset", "cpu", "memory"})) as (hierarchy, parent),
        api_server(pods, port),
    ):
        need_cpus(2, hierarchy)
        node = _Node(hierarchy, parent, pods, FakeRuntime(Path(name) / "nri.sock"), request_millis)
        own = f"kubepods/burstable/pod{AGENT_UID}"
        hierarchy.create(parent / own)
        hierarchy.write(parent / own, Settings(shares=shares_of(request_millis)))
        for number in range(OTHER_PODS):
            pods.put(pod(f"other-{number}"))
            hierarchy.create(parent / f"kubepods/besteffort/poduid-other-{number}")
        config = {
            "node": {"root": "/", "name": "n1", "kubeletRoot": f"{name}/kubelet"},
            "reservedSystemCPUs": str(hierarchy.read_effective_cpuset(parent)[0] - EXCLUSIVE),
            "sources": {"manifests": None, "apiserver": {"url": f"http://127.0.0.1:{port}"}},
            "reports": {
                "kubernetes": {
                    "unplacedAnnotations": True,
                    "nodeResourceTopology": False,
                    "placementAnnotations": False,
                }
            },
            "enforcement": {
                "backend": "cgroup",
                "parent": f"{parent}/pinfold",
                "kubeletCgroupRoot": f"/{parent}",
                "nri": {"socket": str(node.runtime.path)},
            },
        }
        environment = {} if request_millis else {"PINFOLD_POD_UID": AGENT_UID}
        with launched(Agent(Path(name), config, environment=environment)) as agent:
            node.runtime.shake_hands()
            node.confine(process_id(agent), own, request_millis or None)
            loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(4)]
            try:
                for loop, (group, millis) in zip(loops, [*BUSY.items()] * 2, strict=True):
                    node.confine(loop.pid, group, millis)
                samples = [node.run_pod(number) for number in range(count)]
            finally:
                for loop in loops:
                    loop.kill()
                    loop.wait()
        node.runtime.close()
    return Figure.of(took for took, _ in samples), Figure.of([100 * sum(pinned for _, pinned in samples) / count])


@dataclass(frozen=True, slots=True)
class _Node:
    hierarchy: Hierarchy
    parent: PurePosixPath
    pods: Pods
    runtime: FakeRuntime
    agent_millis: int

    def confine(self, pid: int, name: str, request_millis: int | None) -> None:
        """Move a process to a pod's cgroup on the shared CPU. Without a request, the cgroup keeps its weight."""
        self.hierarchy.create(self.parent / name)
        shares = None if request_millis is None else shares_of(request_millis)
        self.hierarchy.write(self.parent / name, Settings(cpus=SHARED, shares=shares))
        join(self.hierarchy, self.parent / name, pid)

    def run_pod(self, number: int) -> tuple[float, bool]:
        """Start and delete a pod. Return the milliseconds that the runtime waited, and whether the container started pinned."""
        uid, instance = f"uid-job-{number}", f"{number:064x}"
        group = self.parent / f"kubepods/pod{uid}"
        sandbox = nri.PodSandbox(id="0" * 64, name=f"job-{number}", uid=uid, namespace="default")
        sandbox.linux.cgroup_parent = f"/{group}"
        request = nri.StartContainerRequest(pod=sandbox, container=nri.Container(id=instance, name="main"))
        self.pods.put(pod(f"job-{number}", cpu="1", status={"phase": "Pending"}))
        time.sleep(SANDBOX_SECONDS)
        burstable = shares_of(BUSY["kubepods/burstable/podbusy"] + self.agent_millis)
        self.hierarchy.write(self.parent / "kubepods/burstable", Settings(shares=burstable))  # as the kubelet does
        self.hierarchy.create(group)
        took = sum(self._call(method, request) for method in ("RunPodSandbox", "CreateContainer"))
        self.hierarchy.create(group / instance)
        took += self._call("StartContainer", request)
        pinned = self.hierarchy.observe(group / instance).effective == EXCLUSIVE
        self.hierarchy.remove(group)
        self._call("StopContainer", request)
        self.pods.remove(uid)
        shared = self.parent / "kubepods/besteffort"
        wait_until(lambda: 1 in self.hierarchy.observe(shared).effective, "the release of the CPU")
        return took, pinned

    def _call(self, method: str, request: nri.StartContainerRequest) -> float:
        return milliseconds(lambda: self.runtime.call(method, request))

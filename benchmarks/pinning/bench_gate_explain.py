"""The runtime's wait for a new pinned pod during large queries, and while nothing else runs.

In one case, `pinfold explain` checks 1,000 workloads. In the other, 32 clients query every interface of the agent at once.
A manifest has a rejected pod with 4,000 containers. Half of the clients give up after a second, and ask again.

The agent has a simulated machine with 256 CPUs, 240 of them allocated, and its cpusets are plain files. A sample is the p99 of
one round, over the runtime's total wait for the three NRI calls of each pod. Idle and busy rounds alternate.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from urllib.request import urlopen

import grpc

from benchmarks.harness.figure import Figure, Scale, milliseconds
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from pinfold.daemon.control.client import ControlClient
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.proto import node_v1_pb2
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.proto.node_v1_pb2_grpc import NodeStub
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.agents import Agent, launched
from tests.harness.ports import reserve_port
from tests.support.kube.servers import pod
from tests.topology.sysfs.sysfs_tree import regular, write_tree

_OTHER_PODS, _PAUSE_SECONDS = 60, 0.04
_CONTAINERS, _SETTLE_SECONDS = 4000, 3


def _create_cpuset(directory: Path, cpus: str = "") -> None:
    directory.mkdir(parents=True)
    for name, text in {"cpus": cpus, "effective_cpus": cpus, "mems": "0-7", "effective_mems": "0-7"}.items():
        (directory / f"cpuset.{name}").write_text(text)
    (directory / "cgroup.procs").touch()


def _time_pod(number: int, pods: Pods, runtime: FakeRuntime, kubepods: Path) -> float:
    uid, instance = f"uid-job-{number}", f"{number:064x}"
    sandbox = nri.PodSandbox(id="0" * 64, name=f"job-{number}", uid=uid, namespace="default")
    sandbox.linux.cgroup_parent = f"/kubepods/pod{uid}"
    request = nri.StartContainerRequest(pod=sandbox, container=nri.Container(id=instance, name="main"))
    pods.put(pod(f"job-{number}", cpu="1", status={"phase": "Pending"}))
    time.sleep(_PAUSE_SECONDS)
    _create_cpuset(kubepods / f"pod{uid}")
    took = sum(milliseconds(partial(runtime.call, method, request)) for method in ("RunPodSandbox", "CreateContainer"))
    _create_cpuset(group := kubepods / f"pod{uid}" / instance)
    took += milliseconds(partial(runtime.call, "StartContainer", request))
    if len(CPUSet.parse((group / "cpuset.cpus").read_text())) != 1:
        raise WrongResultError(f"pod job-{number} started unpinned")
    runtime.call("StopContainer", request)
    shutil.rmtree(group.parent)
    pods.remove(uid)
    time.sleep(_PAUSE_SECONDS / 2)
    return took


def _write_workloads(path: Path) -> None:
    templates = ({"spec": pod("", cpu=str(2 + number % 24))["spec"]} for number in range(1000))
    kind = {"apiVersion": "apps/v1", "kind": "Deployment"}
    workloads = (
        {**kind, "metadata": {"name": f"w{n}"}, "spec": {"template": each}} for n, each in enumerate(templates)
    )
    path.write_text("\n---\n".join(map(json.dumps, workloads)))


def _list_queries(agent: Agent, page: str) -> list[Callable[[float], object]]:
    """Return a call for each kind of query. Its argument is the client's timeout."""
    sizes = {"limits": {"cpu": "1", "memory": "8Mi"}}
    containers = [{"name": f"c{number}", "image": "x", "resources": sizes} for number in range(_CONTAINERS)]
    manifest = json.dumps(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "large"}, "spec": {"containers": containers}}
    )

    def ask_control(method: str, params: Mapping[str, str], seconds: float) -> None:
        ControlClient(agent.directory / "control.sock", timeout_seconds=seconds, any_version=True).call(method, params)

    def ask_node_service(seconds: float) -> None:
        with grpc.insecure_channel(f"unix:{agent.directory}/node.sock") as channel:
            NodeStub(channel).Explain(node_v1_pb2.ExplainRequest(manifest=manifest.encode()), timeout=seconds)

    def get(path: str, seconds: float) -> None:
        with urlopen(f"{page}{path}", timeout=seconds) as response:
            response.read()

    return [
        partial(ask_control, "explain", {"manifest": manifest}),
        partial(ask_control, "explain", {"pod": "default/unplaced"}),
        partial(ask_control, "status", {}),
        partial(ask_control, "snapshot", {}),
        ask_node_service,
        *(partial(get, path) for path in ("/", "/explain?pod=default/unplaced", "/metrics")),
    ]


@contextmanager
def _querying(agent: Agent, page: str) -> Iterator[None]:
    is_over = threading.Event()

    def repeat(query: Callable[[float], object], seconds: float) -> None:
        while not is_over.wait(0.05):
            with suppress(AgentError, OSError, grpc.RpcError):
                query(seconds)

    with ThreadPoolExecutor(32) as threads:
        clients = [threads.submit(repeat, *each) for each in product(_list_queries(agent, page), (1, 1, 5, 5))]
        try:
            time.sleep(1)
            yield
        finally:
            is_over.set()
    for client in clients:
        client.result()


def _measure_cpu_ms(agent: Agent, seconds: float) -> float:
    def read() -> float:
        assert agent.process is not None
        fields = Path(f"/proc/{agent.process.pid}/stat").read_text().rpartition(")")[2].split()
        return 1000 * (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = read()
    time.sleep(seconds)
    return read() - before


def rows(scale: Scale) -> Iterator[Row]:
    pods, port, numbers, idle, busy = Pods(), reserve_port(), count(), list[float](), list[float]()
    with tempfile.TemporaryDirectory() as name, api_server(pods, port):
        folder, runtime = Path(name), FakeRuntime(Path(name) / "nri.sock")
        write_tree(folder / "machine", regular(packages=2, nodes=4, caches=1, cores=16, threads=2))
        for group in ("", "pinfold", "kubepods"):
            _create_cpuset(folder / "cgroup/cpuset" / group, "0-255")
        for number in range(_OTHER_PODS):
            pods.put(pod(f"other-{number}", cpu="4", status={"phase": "Pending"}))
        pods.put(pod("unplaced", cpu="64", status={"phase": "Pending"}))
        _write_workloads(folder / "workloads.yaml")
        config = {
            "node": {"root": f"{name}/machine", "name": "n1", "kubeletRoot": f"{name}/kubelet"},
            "http": {"port": (page_port := reserve_port())},
            "topologyManagerPolicy": "restricted",
            "sources": {"manifests": None, "apiserver": {"url": f"http://127.0.0.1:{port}"}},
            "enforcement": {"backend": "cgroup", "cgroupRoot": f"{name}/cgroup", "nri": {"socket": str(runtime.path)}},
        }

        def measure_round() -> float:
            kubepods = folder / "cgroup/cpuset/kubepods"
            return Figure.of(_time_pod(next(numbers), pods, runtime, kubepods) for _ in range(scale.pick(101, 2))).p99

        with launched(Agent(folder, config)) as agent:
            runtime.shake_hands()
            agent.until(lambda status: len(status["pods"]) == _OTHER_PODS + 1)
            command = [
                sys.executable,
                "-m",
                "pinfold",
                "explain",
                f"--socket={name}/control.sock",
                f"{name}/workloads.yaml",
            ]
            for _ in range(scale.pick(5, 1)):
                idle.append(measure_round())
                with subprocess.Popen(command, stdout=subprocess.DEVNULL) as explain:
                    time.sleep(scale.pick(0.5, 0.0))
                    busy.append(measure_round())
                    if explain.poll() is not None:
                        raise WrongResultError("`pinfold explain` ended before the round")
                    explain.terminate()
            with _querying(agent, f"http://127.0.0.1:{page_port}"):
                kubepods = folder / "cgroup/cpuset/kubepods"
                flooded = [_time_pod(next(numbers), pods, runtime, kubepods) for _ in range(scale.pick(101, 10))]
            time.sleep(_SETTLE_SECONDS)
            leftover = _measure_cpu_ms(agent, 1)
        runtime.close()
    baseline = Figure.of(idle)
    reference = Reference(f"idle, {baseline.least:.1f} to {baseline.most:.1f} ms", baseline)
    target = Target("at most twice that", "p50", 2 * baseline.p50)
    yield Row("p99 of the gate during explain", Figure.of(busy), reference=reference, target=target, compared="p50")
    within_wait = Target("at most nri.waitSeconds", "most", 1000)
    yield Row("the gate while 32 clients query every interface", Figure.of(flooded), target=within_wait)
    yield Row(f"the agent's CPU time in one second, {_SETTLE_SECONDS} s after they have gone", Figure.of([leftover]))

"""CPU time that a real agent spends on a pod with a device, and on one poll of the kubelet, by the number of devices.

The agent watches an API server on loopback, on the 512 CPUs of `big_node` with backend `none`, and sends all reports.
A simulated kubelet serves PodResources as a real one does: one entry for each device, in another order in each response.
A sample is the CPU time of all threads from a pod's creation until it is pinned and reported. The agents run concurrently
and are measured in rotation.
"""

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

import grpc

from benchmarks.daemon.bench_pod_event import Node
from benchmarks.daemon.big_node import precise_cpu_ms, prepared, process_id, until_ready
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from pinfold.proto import podresources_v1_pb2 as v1
from tests.harness.ports import reserve_port
from tests.podresources.kubelets import device, holding
from tests.support.kube.servers import pod

RESOURCE = "example.com/gpu-memory"
MAX_RATIO = 2  # between the costs of an admission beside many devices and beside 8
_HOLDERS = 4  # the pods that share the assigned devices
_ORDERS = 3  # the responses are serialized in advance, in this many orders


def rows(scale: Scale) -> Iterator[Row]:
    many = scale.pick(57_000, 2000)
    setups = {
        "8 devices": (8, 4),
        f"{many:,} devices": (many, 4),
        f"{many:,} devices, half of them assigned": (many, many // 2),
    }
    if scale.quick:
        del setups[f"{many:,} devices"]
    admissions: dict[str, list[float]] = {name: [] for name in setups}
    polls: dict[str, list[float]] = {name: [] for name in setups}
    with ExitStack() as stack:
        nodes = {name: stack.enter_context(_node(*sizes, period_seconds=60)) for name, sizes in setups.items()}
        time.sleep(scale.pick(8, 0))  # the polls after the start back off
        for number in range(scale.pick(15, 1)):
            for name, (node, kubelet) in nodes.items():
                admissions[name].append(_measure_admission(node, kubelet, _HOLDERS + number))
    yield from _compare("admission", admissions, max_ratio=MAX_RATIO)
    if not scale.quick:
        for name, sizes in setups.items():
            with _node(*sizes, period_seconds=0.5) as (node, kubelet):
                polls[name] = [_measure_poll(node, kubelet) for _ in range(9)]
        yield from _compare("unchanged poll", polls)


def _compare(what: str, samples: dict[str, list[float]], *, max_ratio: int = 0) -> Iterator[Row]:
    few, *others = samples
    reference = Reference(few, Figure.of(samples[few]))
    target = Target(f"at most {max_ratio} times that", "p50", max_ratio * reference.figure.p50) if max_ratio else None
    yield Row(f"{what}, {few}", reference.figure)
    for name in others:
        yield Row(f"{what}, {name}", Figure.of(samples[name]), "ms", reference, target, compared="p50")


class _Kubelet:
    """The PodResources responses of a node whose devices are on the first two NUMA nodes."""

    def __init__(self, devices: int, assigned: int) -> None:
        every = [device(RESOURCE, f"GPU-{number % 2}-{number}", numa=number % 2) for number in range(devices)]
        shuffler, self.free = random.Random(1), every[-1]
        self.new_pod, self.polls = b"", 0

        def shuffled(entries: list[v1.ContainerDevices]) -> list[v1.ContainerDevices]:
            return shuffler.sample(entries, len(entries))

        def listed() -> bytes:
            held = (holding(_name(n), *shuffled(every[n:assigned:_HOLDERS])) for n in range(_HOLDERS))
            return v1.ListPodResourcesResponse(pod_resources=held).SerializeToString()

        self._lists = cycle([listed() for _ in range(_ORDERS)])
        self._allocatable = cycle(
            [v1.AllocatableResourcesResponse(devices=shuffled(every)).SerializeToString() for _ in range(_ORDERS)]
        )

    def list_pods(self, _request: bytes, _context: object) -> bytes:
        self.polls += 1
        return next(self._lists) + self.new_pod

    def get_allocatable(self, _request: bytes, _context: object) -> bytes:
        return next(self._allocatable)


@contextmanager
def _serving(kubelet: _Kubelet, path: Path) -> Iterator[None]:
    methods = {"List": kubelet.list_pods, "GetAllocatableResources": kubelet.get_allocatable}
    handlers = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
    server = grpc.server(
        ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("v1.PodResourcesLister", handlers)]
    )
    server.add_insecure_port(f"unix:{path}")
    server.start()
    try:
        yield
    finally:
        server.stop(None).wait()


@contextmanager
def _node(devices: int, assigned: int, *, period_seconds: float) -> Iterator[tuple[Node, _Kubelet]]:
    pods, port, kubelet = Pods(), reserve_port(), _Kubelet(devices, assigned)
    with api_server(pods, port), prepared(0) as agent, _serving(kubelet, socket := agent.directory / "kubelet.sock"):
        server = {"url": f"http://127.0.0.1:{port}"}
        agent.config["node"] |= {"name": "node", "maxPods": 110}
        agent.config["sources"] = {"manifests": None, "apiserver": server}
        agent.config["reports"] = {"kubernetes": {}, "accountant": dict(server)}
        upstream = {"socket": str(socket), "periodSeconds": period_seconds, "timeoutSeconds": 30, "waitSeconds": 30}
        agent.config["podResources"] = {"socket": str(agent.socket), "upstream": upstream}
        for number in range(_HOLDERS):
            pods.put(_pod(number, assigned // _HOLDERS))
        until_ready(agent, _HOLDERS)
        node = Node(agent, pods)
        node.wait_until_quiet(lambda: kubelet.polls > 0)
        yield node, kubelet


def _measure_admission(node: Node, kubelet: _Kubelet, number: int) -> float:
    created = _pod(number, 1)
    kubelet.new_pod = v1.ListPodResourcesResponse(
        pod_resources=[holding(_name(number), kubelet.free)]
    ).SerializeToString()
    cost = node.cost(lambda: node.pods.put(created), saves=True)
    pinned = next(each for each in node.agent.status()["pods"] if each["name"] == _name(number))
    if [block["numa"] for block in pinned["containers"][0]["memory"]] != [[1]]:
        raise WrongResultError(f"the pod is not beside its device: {pinned}")
    kubelet.new_pod = b""
    node.cost(lambda: node.pods.remove(created["metadata"]["uid"]), saves=True)
    return cost


def _measure_poll(node: Node, kubelet: _Kubelet) -> float:
    """Return the CPU milliseconds from the start of one poll to the start of the next."""
    used = []
    for _ in range(2):
        polls = kubelet.polls
        while kubelet.polls == polls:
            time.sleep(0.001)
        used.append(precise_cpu_ms(process_id(node.agent)))
    return used[1] - used[0]


def _name(number: int) -> str:
    return f"pod-{number:04}"


def _pod(number: int, devices: int) -> dict[str, Any]:
    made = pod(_name(number), cpu="1", uid=f"{number:08x}-0000-4000-8000-000000000000", status={"phase": "Pending"})
    made["spec"]["nodeName"] = "node"
    for amounts in made["spec"]["containers"][0]["resources"].values():
        amounts[RESOURCE] = str(devices)
    return made

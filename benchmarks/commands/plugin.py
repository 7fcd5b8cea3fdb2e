"""`kubectl pinfold` with a simulated API server, which runs in this process, and with a real one on loopback."""

import json
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from benchmarks.commands.node_inputs import Object, make_pod
from benchmarks.commands.queues import NODES
from benchmarks.commands.sides import Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from benchmarks.harness.problems import CannotRunError
from benchmarks.scheduling.bench_plugin import pad_object
from benchmarks.scheduling.placement.control_plane import MERGE, TOPOLOGIES, ControlPlane
from pinfold.model.occupancy import STATUS_ANNOTATION
from tests.e2e import packages
from tests.support.kube.servers import Answer, served, write_kubeconfig
from tests.tools.kubectl.api_server import APIServer

_KINDS_OF_NODES, _PODS_PER_NODE = 10, 20
_PLACEHOLDER = "worker-XXXX"
_POD = "db-0-worker-0002"
_UPDATES_PER_POD = 5


class _CountedAnswer(Answer):
    """Records the size of each response."""

    def __init__(self, answer: Answer, sizes: list[int]) -> None:
        super().__init__(answer._handler)
        self._sizes = sizes

    def raw(self, body: bytes, status: int = 200, **headers: str) -> None:
        self._sizes.append(len(body))
        super().raw(body, status, **headers)


def measure(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    wanted, sizes, stack = sides[0].home / "wanted.json", list[int](), ExitStack()
    wanted.write_text(json.dumps(make_pod("wanted", [8000], 1024)))

    started = set[str]()

    def start_server(side: Side) -> None:
        if side.version in started:
            return
        _require_kubectl(side)
        server = APIServer(_make_objects(side, NODES[size], plan.make_random(f"plugin {size}")))
        url = stack.enter_context(served(lambda asked, to: server.answer(asked, _CountedAnswer(to, sizes)))).url
        stack.callback(server.events.put, None)
        write_kubeconfig(side.home, url)
        started.add(side.version)

    def command(*arguments: str, shows: str) -> Callable[[Side], Sample]:
        def sample(side: Side) -> Sample:
            start_server(side)
            return plan.time_command(side, "kubectl", "pinfold", *arguments, shows=shows)

        return sample

    one_pod = command("pods", _POD, shows="Pinned")

    def count_bytes(side: Side) -> Sample:
        sizes.clear()
        one_pod(side)
        return Sample(sum(sizes) / 1000)

    label = f"{NODES[size]:,} nodes"
    works = [
        Work("`kubectl pinfold nodes`", label, command("nodes", shows=" Ready ")),
        Work("`kubectl pinfold pods`", label, command("pods", shows="Pinned"), 0.5 if size == "large" else None),
        Work("`kubectl pinfold pods NAME`", label, one_pod),
        Work("the download of `kubectl pinfold pods NAME`", label, count_bytes, is_minor=True, unit="kB"),
        Work("`kubectl pinfold fit`", label, command("fit", "-f", str(wanted), shows=" Yes ")),
        Work("`kubectl pinfold wait`", label, command("wait", _POD, shows=_POD), is_minor=True),
    ]
    with stack:
        yield from plan.measure(sides, works)


def measure_wait_for_job(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    """Time `wait -l` while the pods of a job start. Only the last update of each pod has the agent's status."""
    count = 2 * NODES[size]

    def sample(side: Side) -> Sample:
        _require_kubectl(side)
        listed = _make_objects(side, -(-count // _PODS_PER_NODE), plan.make_random(f"job {size}"))["pods"]
        pinned = [pod for pod in listed if pod["metadata"]["namespace"] == "default"][:count]
        for pod in pinned:
            pod["metadata"]["labels"] = {"app": "job"}
        starting = [pod | {"metadata": pod["metadata"] | {"annotations": {}}} for pod in pinned]
        server = APIServer({"pods": starting})
        for pod in (*starting * (_UPDATES_PER_POD - 1), *pinned):
            server.events.put({"type": "MODIFIED", "object": pod})
        server.events.put(None)
        with served(server.answer) as part:
            write_kubeconfig(side.home, part.url)
            command = ("kubectl", "pinfold", "wait", "-l", "app=job", "--timeout=5m")
            return plan.time_command(side, *command, shows=" pinned", compare=True)

    yield from plan.measure(sides, [Work("`kubectl pinfold wait -l`", f"{count:,} pods", sample)])


def measure_beside_kubectl_get(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    """Time the plugin and its peer on one real API server. It has the objects of the older side, which both sides can read."""

    def sample(side: Side, *, verb: str, shows: str) -> Sample:
        user = replace(
            side, environment={**side.environment, "PATH": f"{programs}:{side.home}/bin", "KUBECONFIG": config}
        )
        return plan.time_command(user, "kubectl", verb, "pods", "-A", "-o", "wide", shows=shows)

    label = f"{NODES[size]:,} nodes"
    name = "`kubectl {} pods -A -o wide`, on kube-apiserver"
    own = Work(name.format("pinfold"), label, partial(sample, verb="pinfold", shows=" Pinned "))
    peer = Work(name.format("get"), label, partial(sample, verb="get", shows=" Running "))
    if not plan.with_api_server or not (plan.selects(own.name) or plan.selects(peer.name)):
        return
    with TemporaryDirectory() as directory, ExitStack() as stack:
        plane = ControlPlane(Path(directory), stack)
        try:
            plane.start_api_server()
            programs, config = packages.kubernetes(), plane.write_kubeconfig("admin")
        except pytest.skip.Exception as error:
            raise CannotRunError(str(error)) from error
        plane.install_topology_crd()
        objects = _make_objects(sides[-1], NODES[size], plan.make_random(f"plugin {size}"))
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(partial(plane.call, "POST", TOPOLOGIES), objects["noderesourcetopologies"]))
            list(threads.map(partial(_create_pod, plane), objects["pods"]))
        peer.sample(sides[0])  # fills kubectl's discovery cache
        yield from plan.measure(sides, [own])
        yield from plan.measure(sides[:1], [peer])


def _create_pod(plane: ControlPlane, pod: Object) -> None:
    """Create a pod, and write what its kubelet and its agent would. The server chooses the UID, and adds its managedFields."""
    metadata = {key: pod["metadata"].get(key) for key in ("name", "labels")}
    spec = pod["spec"] | {
        "containers": [each | {"image": "registry.example/app:1"} for each in pod["spec"]["containers"]]
    }
    path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods"
    uid = plane.call("POST", path, {"metadata": metadata, "spec": spec})["metadata"]["uid"]
    patch = {"status": pod["status"]}
    if text := pod["metadata"].get("annotations", {}).get(STATUS_ANNOTATION):
        patch["metadata"] = {"annotations": {STATUS_ANNOTATION: json.dumps(json.loads(text) | {"uid": uid})}}
    plane.call("PATCH", f"{path}/{metadata['name']}/status", patch, MERGE)


def _require_kubectl(side: Side) -> None:
    if not (side.home / "bin/kubectl").exists():
        raise CannotRunError("needs kubectl on PATH")


def _make_objects(side: Side, nodes: int, chance: random.Random) -> dict[str, list[Object]]:
    """Return the cluster's objects by resource. Nodes are renamed copies of a few, whose decisions are real."""
    cpus = [[chance.randint(1, 5) for _ in range(_PODS_PER_NODE)] for _ in range(min(nodes, _KINDS_OF_NODES))]
    command = (sys.executable, "-P", Path(__file__).with_name("published_objects.py"), _PLACEHOLDER, json.dumps(cpus))
    path = f"{side.environment['PYTHONPATH']}:{side.home / 'tree'}"
    templates = []
    for published in json.loads(side.run(*command, PYTHONPATH=path)):
        pad_object(published["nodes"][0], 14_000)
        pad_object(published["pods"][0], 12_000)  # the agent's pod
        templates.append(json.dumps(published))
    objects: dict[str, list[Object]] = {}
    for number in range(nodes):
        for resource, own in json.loads(chance.choice(templates).replace(_PLACEHOLDER, f"worker-{number:04}")).items():
            objects.setdefault(resource, []).extend(own)
    return objects

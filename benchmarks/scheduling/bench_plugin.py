"""CPU time of `kubectl pinfold` and its kubectl subprocesses on 5,000 nodes, compared with `kubectl get nodes -o json`.

Each node has 128 CPUs, two NUMA nodes and a unique memory size. Nodes and agent pods are padded to their size in a
cluster with managedFields and 50 images per node. The API server runs in this process, and its time is not counted.
"""

import json
import resource
import shutil
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.policies.managers import start
from tests.harness.agents import pod_text
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import Worker, agent_pod
from tests.policies.cpu_machines import regular
from tests.tools.kubectl.api_server import APIServer, User, user_of

LIMIT_MS = 10_000.0


def rows(scale: Scale) -> Iterator[Row]:
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        raise CannotRunError("needs kubectl on PATH")
    count, repeats = scale.pick(5000, 3), scale.pick(3, 1)
    with (
        tempfile.TemporaryDirectory() as directory,
        user_of(_cluster(count), Path(directory), Path(kubectl).parent) as user,
    ):

        def measured(*arguments: str, each_node: str, stdin: str = "") -> Figure:
            return Figure.of(_cpu_ms(user, arguments, stdin, each_node, count) for _ in range(repeats))

        plain = Reference(
            "kubectl get nodes -o json", measured("get", "nodes", "-o", "json", each_node='"kind": "Node"')
        )
        target = Target("p50 < 10 s", "p50", LIMIT_MS)
        for output, each_node in (("table", " Ready "), ("json", '"Ready"'), ("yaml", "health: Ready")):
            figure = measured("pinfold", "nodes", "-o", output, each_node=each_node)
            yield Row(f"nodes -o {output}, {count} nodes", figure, reference=plain, target=target, compared="p50")
        figure = measured("pinfold", "fit", "-f", "-", each_node=" Yes ", stdin=pod_text("db", "8"))
        yield Row(f"fit of one pod, {count} nodes", figure, reference=plain, compared="p50")


def _cpu_ms(user: User, arguments: tuple[str, ...], stdin: str, each_node: str, count: int) -> float:
    """Run kubectl, and check that its output has the text `each_node` once for every node."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    done = user.kubectl(*arguments, stdin=stdin)
    used = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    if done.stdout.count(each_node) != count:
        raise WrongResultError(f"kubectl {' '.join(arguments)}: {done.stdout[:300]}{done.stderr[:300]}")
    return used * 1000


def _cluster(count: int) -> APIServer:
    managers = node(regular(128, numa=2, smt=2), "0,64", memory_policy="Static", topology_policy="single-numa-node")
    objects: dict[str, list[dict[str, Any]]] = {"nodes": [], "noderesourcetopologies": [], "pods": []}
    heartbeat = Heartbeat(time.time(), 3600)  # valid until the last measurement
    images = [
        {
            "names": [f"registry.example/team/app-{n}@sha256:{n:064x}", f"registry.example/team/app-{n}:1"],
            "sizeBytes": n,
        }
        for n in range(50)
    ]
    for number in range(count):
        memory = {numa: {"memory": own["memory"] + 4096 * number} for numa, own in managers.machine.numa_memory.items()}
        own_managers = start(replace(managers.machine, numa_memory=memory), managers.config)
        worker = Worker(own_managers, named("db", guaranteed(str(2 + number % 30))), name=f"worker-{number:04}")
        document = worker.node({f"example.com/label-{n}": "value" for n in range(15)})
        document["status"]["images"] = images
        objects["nodes"].append(pad_object({"apiVersion": "v1", "kind": "Node", **document}, 14_000))
        objects["noderesourcetopologies"].append(pad_object(worker.topology(heartbeat), 5_000))
        objects["pods"].append(pad_object(agent_pod(worker.name), 12_000))
    return APIServer(objects)


def pad_object(document: dict[str, Any], size: int) -> dict[str, Any]:
    """Add managedFields, whose many small objects cost the most to parse, until the JSON has about `size` bytes."""
    fields = (size - len(json.dumps(document))) // len('"f:field-000": {".": {}}, ')
    document["metadata"]["managedFields"] = _managed_fields(max(fields, 0))
    return document


@cache
def _managed_fields(count: int) -> list[dict[str, Any]]:
    return [{"manager": "kubelet", "fieldsV1": {f"f:field-{number:03}": {".": {}} for number in range(count)}}]

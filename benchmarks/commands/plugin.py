"""`kubectl pinfold` with a simulated API server, which runs in this process."""

import json
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.commands.node_inputs import Object, make_pod
from benchmarks.commands.queues import NODES
from benchmarks.commands.sides import Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from benchmarks.harness.problems import CannotRunError
from benchmarks.scheduling.bench_plugin import pad_object
from tests.support.kube.servers import Answer, served, write_kubeconfig
from tests.tools.kubectl.api_server import APIServer

_KINDS_OF_NODES, _PODS_PER_NODE = 10, 20
_PLACEHOLDER = "worker-XXXX"
_POD = "db-0-worker-0002"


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
        if not (side.home / "bin/kubectl").exists():
            raise CannotRunError("needs kubectl on PATH")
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
        Work("`kubectl pinfold pods`", label, command("pods", shows="Pinned")),
        Work("`kubectl pinfold pods NAME`", label, one_pod),
        Work("the download of `kubectl pinfold pods NAME`", label, count_bytes, unit="kB"),
        Work("`kubectl pinfold fit`", label, command("fit", "-f", str(wanted), shows=" Yes ")),
        Work("`kubectl pinfold wait`", label, command("wait", _POD, shows=_POD), is_minor=True),
    ]
    with stack:
        yield from plan.measure(sides, works)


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

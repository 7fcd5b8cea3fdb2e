"""The `queues` commands on a file, and the queries of an accountant that reads the same file."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

import yaml

from benchmarks.commands.calls import is_ready, time_grpc, time_http
from benchmarks.commands.queue_inputs import EASY_JOB, HARD_JOB, QUEUE, RUNNING_POD, make_cluster
from benchmarks.commands.sides import Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from pinfold.proto.queues_v1_pb2 import CheckResizeRequest, GetQueueRequest
from tests.harness.ports import reserve_port

NODES = {"small": 6, "medium": 100, "large": 1000}
_SERVICE = "/pinfold.queues.v1.Queues"
_YAML_STATUS = "`queues status` of a YAML export"
type _Sampler = Callable[[Side], Sample]


def measure(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    path, label = sides[0].home / f"cluster-{size}.json", f"{NODES[size]:,} nodes"
    objects = make_cluster(NODES[size], plan.make_random(f"queues {size}"))
    path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    export = path.with_suffix(".yaml")
    if plan.selects(_YAML_STATUS):  # read back, because shared objects would become aliases
        export.write_text(yaml.dump(json.loads(path.read_text()), Dumper=yaml.CSafeDumper))

    def command(name: str, *options: str, shows: str, compare: bool = False, file: Path = path) -> _Sampler:
        """Return the sampler of a subcommand. Status 1 means that a job stays pending."""
        return lambda side: plan.time_command(
            side, "pinfold", "queues", name, file, *options, statuses=(0, 1), shows=shows, compare=compare
        )

    resize = command("check-resize", "--pod", RUNNING_POD, "--set", "main.cpu=3", shows="admitted: ")
    hard = command("reclaim", "--job", HARD_JOB, "-o", "json", shows='"candidates"', compare=True)
    easy = command("reclaim", "--job", EASY_JOB, "-o", "json", shows='"action": "reclaimed"', compare=True)
    works = [
        Work("`queues status`", label, command("status", shows=QUEUE)),
        Work(_YAML_STATUS, label, command("status", shows=QUEUE, file=export), share=0.5 if size == "large" else None),
        Work("`queues check-resize`", label, resize, is_minor=True),
        Work("`queues reclaim` of two GPUs", label, easy, is_minor=True),
        Work("`queues reclaim` of a node", label, hard),
    ]
    if size != "large":  # there, it repeats the work of `reclaim`, which takes most of a minute
        simulate = command("simulate", "--rounds", "1", "-o", "json", shows='"kind": "reclaimed"', compare=True)
        works.append(Work("`queues simulate --rounds 1`", label, simulate))
    yield from plan.measure(sides, works)
    with ExitStack() as stack:
        yield from plan.measure(sides, _list_queries(stack, path, size, label))


def _list_queries(stack: ExitStack, objects: Path, size: str, label: str) -> list[Work]:
    """Return the accountant's queries. Each side's accountant starts at its first query."""
    ports = cache(lambda version: reserve_port())
    started = set[str]()

    def start(side: Side) -> None:
        if side.version not in started:
            started.add(side.version)
            config = _write_config(side, objects, ports(side.version))
            ready = partial(is_ready, ports(side.version))
            stack.enter_context(side.serve("pinfold", "queues", "serve", "--config", config, is_ready=ready))

    def over_http(path: str, body: object, side: Side) -> Sample:
        start(side)
        return time_http(ports(side.version), path, body)

    def over_grpc(method: str, request: bytes, side: Side) -> Sample:
        start(side)
        return time_grpc(side.home / "queues.sock", f"{_SERVICE}/{method}", request)

    resize = {"main.cpu": "3"}
    pages = (
        "/v1/queues",
        f"/v1/queue?name={QUEUE}",
        "/v1/fair-shares",
        "/v1/reservations",
        "/v1/nodes",
        "/",
        "/metrics",
    )
    bodies: dict[str, object] = {**dict.fromkeys(pages), "/v1/check-resize": {"pod": RUNNING_POD, "set": resize}}
    if size == "small":  # these run the search that the commands measure at the larger sizes
        bodies |= {"/v1/reclaim": {"job": HARD_JOB}, "/v1/simulate": {"rounds": 1}}
    requests = {
        "ListQueues": b"",
        "GetQueue": GetQueueRequest(name=QUEUE).SerializeToString(),
        "GetFairShares": b"",
        "CheckResize": CheckResizeRequest(pod=RUNNING_POD, set=resize).SerializeToString(),
    }
    samplers = {path: partial(over_http, path, body) for path, body in bodies.items()}
    samplers |= {method: partial(over_grpc, method, request) for method, request in requests.items()}
    return [
        Work(f"the accountant's `{name}`", label, sampler, is_minor=name not in ("/v1/queues", "ListQueues"))
        for name, sampler in samplers.items()
    ]


def _write_config(side: Side, objects: Path, port: int) -> Path:
    section = {
        "objects": [str(objects)],
        "stateDirectory": str(side.home / f"state-{objects.stem}"),
        "api": {"port": port},
        "grpc": {"socket": str(side.home / "queues.sock")},
    }
    path = side.home / "queues.yaml"
    path.write_text(json.dumps({"queues": section}))
    return path

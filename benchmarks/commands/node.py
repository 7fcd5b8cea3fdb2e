"""The commands and interfaces of one node."""

import copy
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

from benchmarks.commands.agent import NODE_SERVICE, Agent
from benchmarks.commands.calls import time_grpc, time_http
from benchmarks.commands.node_inputs import SHAPES, grow_pods, make_pod, make_pods, write_machine
from benchmarks.commands.sides import Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from benchmarks.daemon.big_node import precise_cpu_ms
from benchmarks.harness.disks import disks
from benchmarks.harness.row import Target
from pinfold.proto.node_v1_pb2 import ExplainRequest
from tests.harness.agents import TWO_SOCKETS

type _Sampler = Callable[[Agent], Sample]
_CONFIG, _CONTROL = "--config={}/config.yaml", "--socket={}/control.sock"
_FIRST_STATUS = "the agent's CPU time for the first `status`"
_STATUS_AFTER_CHANGE = "the agent's CPU time for `status` after an unrelated pod"
_MAJOR = (
    _FIRST_STATUS,
    *("`status`", "`explain`", "`occupancy`", "`gather`", "`replay --check`"),
    *("`status -o json`", "`status -o yaml`", "`occupancy -o json`", "`occupancy -o yaml`"),
    *("PodResources `List`", "node service `Explain`", "the agent's `/metrics`"),
)


def measure(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    shape, chance = SHAPES[size], plan.make_random(f"node {size}")
    pods = make_pods(shape, chance)
    grow_pods(resized := copy.deepcopy(pods), shape, chance)
    # This pod would fit an empty NUMA node, so `explain` searches for the pods that are in its way.
    wanted = json.dumps(make_pod("wanted", [1000 * (shape.cpus // shape.numa_nodes - 2), 2000], 1024))
    with ExitStack() as stack:
        machine = write_machine(stack.enter_context(disks())["tmpfs"] / "machine", shape)
        agents = {}
        for side in sides:
            agent = agents[side.version] = Agent(side, size, machine, pods, resized, shape.waiting)
            stack.enter_context(closing(agent))
            (agent.directory / "wanted.json").write_text(wanted)
            (agent.directory / "small.json").write_text(json.dumps(make_pod("small", [4000, 500], 1024)))
        works = []
        for name, sampler in _list_samplers(plan, wanted).items():
            sample = partial(_sample, agents, sampler)
            works.append(Work(name, f"{shape.pods:,} pods", sample, is_minor=name not in _MAJOR))
        medians = dict[str, float]()
        for result in plan.measure(sides, works):
            name, row = result.work.name, result.row
            medians[name] = row.measured.p50
            if "-o yaml" in name and (as_json := medians.get(name.replace("-o yaml", "-o json"))):
                row = replace(row, target=Target("twice `-o json`", "p50", 2 * as_json))
            yield Result(result.work, row)


def measure_status_after_change(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    """Measure the search for the remedies of the waiting resizes, for simple pods and for pods with init containers."""
    if size != "medium" or not plan.selects(_STATUS_AFTER_CHANGE):
        return
    shape = SHAPES[size]
    for variant in ("simple", "init containers"):
        chance = plan.make_random("status after a change")
        pods = make_pods(shape, chance)
        for pod in pods if variant == "init containers" else ():
            pod["spec"]["initContainers"] = [make_pod("", [10], 16)["spec"]["containers"][0] | {"name": "init"}]
        grow_pods(resized := copy.deepcopy(pods), shape, chance)
        with ExitStack() as stack:
            machine = write_machine(stack.enter_context(disks())["tmpfs"] / "machine", shape)
            agents = {
                side.version: stack.enter_context(
                    closing(Agent(side, variant.split()[0], machine, pods, resized, shape.waiting))
                )
                for side in sides
            }
            sample = partial(_sample, agents, _measure_status_after_change)
            yield from plan.measure(sides, [Work(_STATUS_AFTER_CHANGE, f"{shape.pods} pods, {variant}", sample, 0.25)])


def measure_rejected_pod(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    """Measure a pod with 100 and with 400 containers, which the sample machine rejects."""
    if size != "medium":
        return
    samplers: dict[str, _Sampler] = {
        "`explain` of a rejected pod": _command(plan, "explain --sample {}/manifests/0000.yaml", 1, "crowded"),
        "`replay --check` of a rejected pod": partial(_replay, plan),
    }
    chance, fewer = plan.make_random("rejected pod"), dict[str, float]()
    for count in (100, 400):
        pods = [make_pod("crowded", [chance.choice((250, 1000, 1000, 2000)) for _ in range(count)], 16)]
        with ExitStack() as stack:
            agents = {
                side.version: stack.enter_context(closing(Agent(side, f"crowded-{count}", TWO_SOCKETS, pods, pods, 0)))
                for side in sides
            }
            works = [
                Work(name, f"{count} containers", partial(_sample, agents, each)) for name, each in samplers.items()
            ]
            for result in plan.measure(sides, works):
                median = fewer.setdefault(result.work.name, result.row.measured.p50)
                target = Target("four times that of 100", "p50", 4 * median) if count == 400 else None
                yield Result(result.work, replace(result.row, target=target))


def _sample(agents: Mapping[str, Agent], sampler: _Sampler, side: Side) -> Sample:
    agents[side.version].start()
    return sampler(agents[side.version])


def _list_samplers(plan: Plan, wanted: str) -> dict[str, _Sampler]:
    command = partial(_command, plan)
    request = ExplainRequest(manifest=wanted.encode()).SerializeToString()
    return {
        _FIRST_STATUS: _measure_first_status,
        "`status`": command(f"status {_CONTROL}", shows="pinned-0000"),
        "`status -o json`": command(f"status {_CONTROL} -o json", shows="pinned-0000"),
        "`status -o yaml`": command(f"status {_CONTROL} -o yaml", shows="pinned-0000"),
        "`explain`": command(f"explain {_CONTROL} {{}}/wanted.json", 1, "wanted"),
        "`explain`, offline": command(f"explain {_CONFIG} {{}}/wanted.json", shows="wanted"),
        "`explain --sample`": command("explain --sample {}/small.json", shows="small"),
        "`config check`": command(f"config check {_CONFIG}"),
        "`config show`": command(f"config show {_CONFIG}", shows="single-numa-node"),
        "`config reload`": command(f"config reload {_CONTROL}"),
        "`checkpoint show`": command("checkpoint show {}/state/pinfold_state", shows="pinned-0000"),
        "`checkpoint verify`": command("checkpoint verify {}/state/pinfold_state"),
        "`checkpoint repair --plan`": command(f"checkpoint repair --plan {_CONFIG}"),
        "`doctor`": command(f"doctor {_CONFIG}", shows="pinfold can run"),
        "`topology`": lambda agent: plan.time_command(agent.side, "pinfold", "topology", "--sysroot", agent.machine),
        "`podresources check`": command("podresources check --socket={}/pods.sock", shows="pinned-0000"),
        "`occupancy`": command("occupancy --socket={}/node.sock", shows="pinned-0000"),
        "`occupancy -o json`": command("occupancy --socket={}/node.sock -o json", shows="pinned-0000"),
        "`occupancy -o yaml`": command("occupancy --socket={}/node.sock -o yaml", shows="pinned-0000"),
        "`gather`": partial(_gather, plan),
        "`replay --check`": partial(_replay, plan),
        "PodResources `List`": lambda agent: time_grpc(agent.directory / "pods.sock", "/v1.PodResourcesLister/List"),
        "node service `Status`": partial(_call_node_service, "Status", b""),
        "node service `Explain`": partial(_call_node_service, "Explain", request),
        "node service `GetOccupancy`": partial(_call_node_service, "GetOccupancy", b""),
        "the status page": lambda agent: time_http(agent.port, "/"),
        "the agent's `/metrics`": lambda agent: time_http(agent.port, "/metrics"),
        "`pause`": partial(_pause, plan),
    }


def _command(plan: Plan, arguments: str, status: int = 0, shows: str = "") -> _Sampler:
    """Return the sampler of a command, in whose arguments {} stands for the agent's directory."""

    def sample(agent: Agent) -> Sample:
        words = [word.format(agent.directory) for word in arguments.split()]
        return plan.time_command(agent.side, "pinfold", *words, statuses=(status,), shows=shows)

    return sample


def _measure_status(agent: Agent) -> Sample:
    began = precise_cpu_ms(agent.pid)
    agent.side.run("pinfold", "status", _CONTROL.format(agent.directory), shows="pinned-0000")
    return Sample(precise_cpu_ms(agent.pid) - began)


def _measure_first_status(agent: Agent) -> Sample:
    sample = _measure_status(agent)
    agent.repeat_resizes()
    return sample


def _measure_status_after_change(agent: Agent) -> Sample:
    _measure_status(agent)
    agent.add_shared_pod()
    return _measure_status(agent)


def _gather(plan: Plan, agent: Agent) -> Sample:
    (agent.directory / "bundle.tar.gz").unlink(missing_ok=True)
    return _command(plan, f"gather {_CONFIG} {_CONTROL} -o {{}}/bundle.tar.gz", shows="files")(agent)


def _replay(plan: Plan, agent: Agent) -> Sample:
    if not (agent.directory / "bundle.tar.gz").exists():
        _gather(plan, agent)
    return _command(plan, "replay --check {}/bundle.tar.gz")(agent)


def _pause(plan: Plan, agent: Agent) -> Sample:
    sample = _command(plan, f"pause {_CONTROL}")(agent)
    _command(plan, f"pause --off {_CONTROL}")(agent)
    return sample


def _call_node_service(method: str, request: bytes, agent: Agent) -> Sample:
    return time_grpc(agent.directory / "node.sock", f"{NODE_SERVICE}/{method}", request)

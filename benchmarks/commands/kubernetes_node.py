"""The first `status` on a full Kubernetes node, whose kubelet has accepted resizes that do not fit."""

import json
import random
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.commands.agent import NODE_SERVICE
from benchmarks.commands.calls import call_grpc, is_ready
from benchmarks.commands.node_inputs import SHAPES, Shape, make_config, write_machine
from benchmarks.commands.sides import TIMEOUT_SECONDS, Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from benchmarks.daemon.big_node import precise_cpu_ms
from benchmarks.harness.disks import disks
from benchmarks.harness.problems import WrongResultError
from pinfold.proto.node_v1_pb2 import StatusResponse
from tests.harness.ports import reserve_port
from tests.occupancy.delivery.resizing_cluster import ResizingCluster
from tests.support.kube.servers import served

_NAME = "the agent's CPU time for the first `status`, on Kubernetes"
_SETTLE_SECONDS = 1.0  # for the loop's own work after the resizes


def measure(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    if not plan.selects(_NAME):
        return
    shape, chance = SHAPES[size], plan.make_random(f"Kubernetes node {size}")
    cpus = _choose_cpus(shape, chance)
    pinned = [name for name, amount in cpus.items() if amount.isdigit()]
    grown = {name: str(int(cpus[name]) + chance.randint(6, 9)) for name in chance.sample(pinned, shape.waiting)}
    with ExitStack() as stack:
        machine = write_machine(stack.enter_context(disks())["tmpfs"] / "machine", shape)
        nodes = {side.version: _Node(side, side.home / f"kubernetes-{size}", machine, cpus, stack) for side in sides}

        def sample(side: Side) -> Sample:
            return nodes[side.version].measure_first_status(grown)

        yield from plan.measure(sides, [Work(_NAME, f"{shape.pods:,} pods", sample)])


def _choose_cpus(shape: Shape, chance: random.Random) -> dict[str, str]:
    """Return each pod's CPU request. Pinned pods take all but four CPUs."""
    cpus, free = dict[str, str](), shape.cpus - 4
    while free > 0:
        amount = min(free, chance.choice((1, 2, 2, 4)))
        cpus[f"pinned-{len(cpus):04}"] = str(amount)
        free -= amount
    while len(cpus) < shape.pods:
        cpus[f"shared-{len(cpus):04}"] = "1m"
    return cpus


class _Node:
    """A side's agent beside a simulated API server, until `stack` closes."""

    def __init__(self, side: Side, directory: Path, machine: Path, cpus: Mapping[str, str], stack: ExitStack) -> None:
        self._side, self._directory, self._cpus, self._cluster = side, directory, cpus, ResizingCluster()
        for name, amount in cpus.items():
            self._cluster.put(name, amount)
        server, port = stack.enter_context(served(self._cluster.serve)), reserve_port()
        stack.enter_context(closing(self._cluster))
        settings = make_config(directory, machine, port)
        settings["sources"] = {"manifests": None, "apiserver": {"url": server.url}}
        settings["podResources"]["upstream"] = None
        settings["node"]["name"] = "n1"
        directory.mkdir()
        (config := directory / "config.yaml").write_text(json.dumps(settings))
        self._pid = stack.enter_context(
            side.serve("pinfold", "run", "--config", config, is_ready=lambda: is_ready(port))
        )

    def measure_first_status(self, grown: Mapping[str, str]) -> Sample:
        self._resize({name: self._cpus[name] for name in grown}, 0)
        self._resize(grown, len(grown))
        time.sleep(_SETTLE_SECONDS)
        began = precise_cpu_ms(self._pid)
        self._side.run("pinfold", "status", f"--socket={self._directory}/control.sock", shows="degraded")
        return Sample(precise_cpu_ms(self._pid) - began)

    def _resize(self, cpus: Mapping[str, str], degraded: int) -> None:
        for name, amount in cpus.items():
            self._cluster.put(name, amount)
        end = time.monotonic() + TIMEOUT_SECONDS
        while self._count_degraded_pods() != degraded:
            if time.monotonic() > end:
                raise WrongResultError(f"{self._side.version}: the agent does not follow the resizes")
            time.sleep(0.2)

    def _count_degraded_pods(self) -> int:
        """Ask the node service, because `pinfold status` must not have run before it is measured."""
        response = StatusResponse.FromString(call_grpc(self._directory / "node.sock", f"{NODE_SERVICE}/Status"))
        return sum(bool(pod.degraded) for pod in response.state.pods)

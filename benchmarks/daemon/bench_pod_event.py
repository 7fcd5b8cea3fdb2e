"""CPU time that a real agent spends on one pod event, by the number of unrelated pods.

The agent watches an API server on loopback, on the 512 CPUs of `big_node` with backend `none`. Every second pod is
pinned, up to 400. One more pinned pod is created, starts running and is deleted. A sample is the mean of these three
events, over all threads.

Events are spaced so that each has its own decision, state write and reports. The agents of all sizes run concurrently
and are measured in rotation, so that other load on the machine affects them equally.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from benchmarks.daemon.big_node import (
    TIMEOUT_SECONDS,
    is_pinned,
    precise_cpu_ms,
    prepared,
    process_id,
    resident_mib,
    until_ready,
)
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from tests.harness.agents import Agent
from tests.harness.ports import reserve_port
from tests.support.kube.servers import pod

MAX_RATIO = 3  # between the costs on the largest and the smallest node
# An event takes at least two such periods, and the topology object is written at most five times a second.
_QUIET_SECONDS = 0.12
_QUIET_MS = 0.3  # an agent that uses less CPU time than this in _QUIET_SECONDS has finished


def rows(scale: Scale) -> Iterator[Row]:
    yield from _rows("without reports", scale, reports=False)
    yield from _rows("with reports", scale, reports=True)


def _rows(title: str, scale: Scale, *, reports: bool) -> Iterator[Row]:
    sizes: list[int] = scale.pick([30, 250, 1000], [4])
    events: dict[int, list[float]] = {size: [] for size in sizes}
    ignored: dict[int, list[float]] = {size: [] for size in sizes}
    with ExitStack() as stack:
        nodes = {size: stack.enter_context(node_with(size, reports=reports)) for size in sizes}
        for number in range(scale.pick(12, 1)):
            for size, node in nodes.items():
                events[size].append(node.pod_lifecycle(size + number))
                ignored[size].append(node.irrelevant_update(number))
        memory = {size: resident_mib(process_id(node.agent)) for size, node in nodes.items()}
    for what, samples in (("pod event", events), ("irrelevant update", ignored)):
        smallest = Reference(f"{sizes[0]} pods", Figure.of(samples[sizes[0]]))
        target = Target(f"at most {MAX_RATIO} times that", "p50", MAX_RATIO * smallest.figure.p50)
        yield Row(f"{what}, {sizes[0]} pods, {title}", smallest.figure)
        for size in sizes[1:]:
            figure = Figure.of(samples[size])
            yield Row(f"{what}, {size:,} pods, {title}", figure, reference=smallest, target=target, compared="p50")
    for size, resident in memory.items():
        limit = Target("< 80 MiB", "most", 80) if size == 250 else None
        yield Row(f"resident memory, {size:,} pods, {title}", Figure.of([resident]), "MiB", target=limit)


@dataclass(frozen=True, slots=True)
class Node:
    """A running agent and the pods of its API server. Costs are milliseconds of CPU time."""

    agent: Agent
    pods: Pods

    def pod_lifecycle(self, number: int) -> float:
        """Create, start and delete a pinned pod; return the mean cost of these events."""
        created, running = (_pod(self.agent, number, pinned=True, running=each) for each in (False, True))
        events = (
            lambda: self.pods.put(created),
            lambda: self.pods.put(running),
            lambda: self.pods.remove(running["metadata"]["uid"]),
        )
        return fmean(self.cost(event, saves=True) for event in events)

    def irrelevant_update(self, number: int) -> float:
        """Change an annotation that pinfold does not read; return the cost."""
        annotated = _pod(self.agent, 0, pinned=is_pinned(0))
        annotated["metadata"]["annotations"] = {"example.com/revision": str(number)}
        return self.cost(lambda: self.pods.put(annotated), saves=False)

    def wait_until_quiet(self, done: Callable[[], bool] = lambda: True) -> float:
        """Wait until `done` and the agent is idle; return its CPU time at the start of the idle period."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            finished, used = done(), self._cpu_ms()
            time.sleep(_QUIET_SECONDS)
            if finished and self._cpu_ms() - used < _QUIET_MS:
                return used
        raise WrongResultError(f"timed out waiting for the agent to handle an event: {self.agent.log()[-2000:]}")

    def cost(self, event: Callable[[], None], *, saves: bool) -> float:
        """Return the cost of an event. saves: whether it changes the state."""
        header, used = self._state_header(), self._cpu_ms()
        event()
        time.sleep(_QUIET_SECONDS)
        return self.wait_until_quiet(lambda: (self._state_header() != header) == saves) - used

    def _state_header(self) -> bytes:
        with (self.agent.state / "pinfold_state").open("rb") as stream:
            return stream.readline()

    def _cpu_ms(self) -> float:
        return precise_cpu_ms(process_id(self.agent))


@contextmanager
def node_with(size: int, *, reports: bool) -> Iterator[Node]:
    """Start an agent with `size` running pods.

    reports: whether it reports to Kubernetes, an accountant and a spool directory.
    """
    pods, port = Pods(), reserve_port()
    with api_server(pods, port), prepared(0) as agent:
        agent.config["node"] |= {"name": f"node-{size}", "maxPods": 2 * size}
        server = {"url": f"http://127.0.0.1:{port}"}
        agent.config["sources"] = {"manifests": None, "apiserver": server}
        if reports:
            spool = {"directory": str(agent.directory / "spool")}
            agent.config["reports"] = {"kubernetes": {}, "accountant": dict(server), "spool": spool}
        for number in range(size):
            pods.put(_pod(agent, number, pinned=is_pinned(number)))
        until_ready(agent, size)
        node = Node(agent, pods)
        node.wait_until_quiet()
        yield node
        if "report not delivered" in agent.log() or "unplaced" in agent.log():
            raise WrongResultError(f"the agent did not do all the work to be measured: {agent.log()[-2000:]}")


def _pod(agent: Agent, number: int, *, pinned: bool, running: bool = True) -> dict[str, Any]:
    container = {"name": "main", "state": {"running": {}}, "containerID": f"containerd://{number:064x}"}
    status = {"containerStatuses": [container]} if running else {"phase": "Pending"}
    uid = f"{number:08x}-0000-4000-8000-000000000000"
    made = pod(f"pod-{number:04}", cpu="1" if pinned else "50m", uid=uid, status=status)
    made["spec"]["nodeName"] = agent.config["node"]["name"]
    if not pinned:
        del made["spec"]["containers"][0]["resources"]["limits"]
    return made

"""The real soak test: `pinfold run` under churn with restarting servers, sampled through /proc, then an idle minute."""

import contextlib
import os
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.daemon.big_node import process_id, process_of
from benchmarks.daemon.service_unit import environment
from benchmarks.harness.machine import MachineNote
from benchmarks.harness.problems import WrongResultError
from benchmarks.soak.churn import CAUSES, Churn
from benchmarks.soak.clients import Clients
from benchmarks.soak.descriptors import DescriptorCounts, count_descriptors
from benchmarks.soak.log_lines import log_kinds
from benchmarks.soak.named_agent import BLOCKS_FILE
from benchmarks.soak.neighbours import Neighbours
from benchmarks.soak.result import Part
from benchmarks.soak.runtime import Runtime, runtime
from benchmarks.soak.samples import Series, busy, cost
from benchmarks.soak.troubles import TROUBLES, troubles
from pinfold.errors import AgentError
from tests.harness.agents import TWO_SOCKETS, Agent
from tests.harness.ports import reserve_port

_KILLING = 0.2  # the fraction of the time in which the agent is killed repeatedly; no trends are fitted then
# One-time growth is not a leak: buffers for watchers, queued Events, and the peak of the C heap. Nearly all of it
# happens in the first two to three minutes of this churn, so that growth is reported and limited separately.
_WARM_UP_SECONDS = 180.0
_WARM_UP_MIB = 10.0
_MOST_WARM_UP = 0.4  # the maximum fraction of the remaining time
_KILLS = 8
_TICK_SECONDS = 0.1
_SAMPLES = 120.0  # approximate number per process
_IDLE_PODS = 15
_SETTLE_SECONDS = 25.0
_TIMEOUT_SECONDS = 120.0
_ACCOUNTANT_CAUSES = {"queue accounting": ("neighbour restarts", "start")}


@dataclass(frozen=True, slots=True)
class Scale:
    """The size of a real soak test.

    churn, idle: the seconds of churn and of idle measurement.
    settle: the seconds between the two.
    askers: the number of concurrent PodResources clients.
    rounds: the number of parts of the churn. Descriptors are counted before the first, and after each.
    quiet: the seconds for which a descriptor must stay open to be counted.
    """

    churn: float
    idle: float
    settle: float = _SETTLE_SECONDS
    askers: int = 8
    rounds: int = 4
    quiet: float = 3.0

    @property
    def warm_up(self) -> float:
        """The seconds at the start of a process that are excluded from its trends."""
        return min(_WARM_UP_SECONDS, self.churn * (1 - _KILLING) * _MOST_WARM_UP)


def soak(scale: Scale, seed: int = 1) -> Part:
    """Run the real soak test. Raises CannotRunError if a prerequisite is missing, WrongResultError if the agent fails
    to start.
    """
    before, began = MachineNote.now(), time.monotonic()
    with tempfile.TemporaryDirectory(prefix="pinfold-soak-") as folder, runtime() as cgroups, ExitStack() as stack:
        neighbours = Neighbours(Path(folder))
        stack.callback(neighbours.stop)
        neighbours.start()
        agent = stack.enter_context(_agent(Path(folder) / "agent", neighbours, cgroups))
        faults = stack.enter_context(troubles(Path(folder) / "troubles", agent.state, agent.directory / "log"))
        churn = Churn(agent, neighbours, cgroups, random.Random(seed), faults)
        stack.callback(churn.calm)
        run = _Run(scale, churn, agent, neighbours)
        run.kill_loop(scale.churn * _KILLING)
        series = run.churn(scale.churn * (1 - _KILLING))
        run.end_all()
        idle = run.idle()
        wrong = [*run.wrong, *_crashes(agent, Path(folder))]
        done = dict(churn.done) | {f"client: {name}": count for name, count in run.clients_done.items()}
        return Part(
            "Real churn",
            before,
            MachineNote.now(),
            time.monotonic() - began,
            done,
            [*one.trends(scale.warm_up) for one in series],
            {
                "agent": log_kinds(agent.log().splitlines(), churn.done, CAUSES),
                "accountant": log_kinds(
                    (Path(folder) / "accountant.log").read_text().splitlines(), churn.done, _ACCOUNTANT_CAUSES
                ),
            },
            idle,
            run.cpu,
            wrong,
            tuple(_notes(cgroups)),
            [DescriptorCounts("agent", run.descriptors)],
        )


def _notes(cgroups: Runtime | None) -> Iterator[str]:
    yield "the agent's environment, from its unit: " + " ".join(
        f"{name}={value}" for name, value in environment().items()
    )
    if cgroups is None:
        yield "cannot create cgroups: backend none, no drift, no exec"


@contextmanager
def _agent(directory: Path, neighbours: Neighbours, cgroups: Runtime | None) -> Iterator[Agent]:
    """Yield an agent with the unit's environment, not yet started, and kill it afterwards."""
    directory.mkdir()
    config: dict[str, Any] = {
        "node": {"name": "n1", "root": "/" if cgroups is not None else str(TWO_SOCKETS), "maxPods": 500},
        "podResources": {
            "socket": str(directory / "pr" / "kubelet.sock"),
            "qps": 0,
            "upstream": neighbours.config["upstream"],
        },
        "reports": neighbours.config["reports"],
        "http": {"port": reserve_port()},
        "state": {"directory": str(directory / "state"), "kubeletFiles": True, "decisionBytes": 1 << 20},
    }
    given = {**environment(), BLOCKS_FILE: str(directory / "blocks"), TROUBLES: str(directory.parent / "troubles")}
    agent = Agent(directory, config, launcher=("-m", "benchmarks.soak.named_agent"), environment=given)
    manifests = {"path": str(agent.manifests), "periodSeconds": 0.5}
    config["sources"] = {"manifests": manifests, **neighbours.config["sources"]}
    config["enforcement"] = {"backend": "none", "periodSeconds": 2.0}
    if cgroups is not None:
        own = {"backend": "cgroup", "parent": str(cgroups.subtree / "own"), "kubeletCgroupRoot": cgroups.root}
        config["enforcement"] |= own
    try:
        yield agent
    finally:
        if agent.process is not None and agent.process.poll() is None:
            agent.kill()


class _Run:
    """The phases of one real soak test.

    wrong: the failures found.
    cpu: the percentage of one CPU used under churn, by process.
    descriptors: the agent's open descriptors by kind, at each quiet point.
    """

    def __init__(self, scale: Scale, churn: Churn, agent: Agent, neighbours: Neighbours) -> None:
        self._scale, self._churn, self._agent, self._neighbours = scale, churn, agent, neighbours
        self.wrong: list[str] = []
        self.cpu: dict[str, float] = {}
        self.clients_done: dict[str, int] = {}
        self.descriptors: list[Counter[str]] = []
        self._series: list[Series] = []
        self._sampled_seconds = 0.0  # the clock of the samples, which stops at quiet points
        self._clients = Clients(
            agent.socket, agent.directory / "node.sock", agent.directory / "control.sock", agent.config["http"]["port"]
        )

    def kill_loop(self, seconds: float) -> None:
        """Run churn while repeatedly killing and restarting the agent."""
        self._start()
        end = time.monotonic() + seconds
        for _ in range(_KILLS):
            if time.monotonic() >= end:
                return
            self._run_churn(min(seconds / _KILLS, end - time.monotonic()))
            self._agent.kill()
            self._churn.done["kill"] += 1
            self._start()

    def churn(self, seconds: float) -> list[Series]:
        """Run churn with clients against a single agent process, and return its samples."""
        cpu = 0.0
        self._count_at_quiet_point()
        for _ in range(self._scale.rounds):
            self._clients.start(self._scale.askers)
            try:
                cpu -= busy(process_id(self._agent))
                self._run_churn(seconds / self._scale.rounds, every=max(seconds / _SAMPLES, 0.2))
                cpu += busy(process_id(self._agent))
            finally:
                self._clients.stop()
            self._count_at_quiet_point()
        self.cpu["agent"] = 100 * cpu / self._sampled_seconds
        self.clients_done = dict(self._clients.done)
        return self._series

    def _count_at_quiet_point(self) -> None:
        """Count the agent's descriptors when it has no client and no fault, and is connected to every server."""
        self._churn.calm()
        with self._churn.oversized_pod() as name:  # the writers of Events and reports connect on demand
            self._until("an Event is written", lambda status: self._neighbours.pods.last_event_about == name)
        self._until("the Node is polled", lambda status: self._neighbours.pods.has_node_been_read)
        self._until("the agent has recovered", lambda status: status["ready"] and not status["problems"])
        self.descriptors.append(count_descriptors(process_id(self._agent), self._scale.quiet))

    def end_all(self) -> None:
        """Delete all pods, and check that nothing is left of them."""
        self._churn.calm()
        self._churn.empty()
        self._until("all pods are released", lambda status: not status["pods"] and not status["refused"])
        self._until("the agent is ready after all servers have recovered", lambda status: bool(status["ready"]))
        cgroups = self._churn.runtime
        if cgroups is not None and (left := cgroups.own_children()):
            self._until("", lambda status: not cgroups.own_children())
            left = cgroups.own_children()
            self.wrong += [f"cgroup {name} of a deleted pod was not removed" for name in left]

    def idle(self) -> dict[str, Any]:
        """Measure the idle cost with some pods, all servers running, and the default periods."""
        for _ in range(_IDLE_PODS):
            self._churn.add_pod()
            self._churn.add_manifest()
        config = self._agent.config
        config["enforcement"]["periodSeconds"], config["sources"]["manifests"]["periodSeconds"] = 10.0, 1.0
        self._agent.write_config()
        self._agent.hang_up()
        self._churn.done["reload"] += 1
        self._until("the pods are admitted", lambda status: len(status["pods"]) >= _IDLE_PODS)
        time.sleep(self._scale.settle)
        found = {"agent": cost(process_id(self._agent), self._scale.idle)}
        accountant = self._neighbours.accountant
        if accountant is not None:
            found["accountant"] = cost(accountant.pid, self._scale.idle / 2)
        return found

    def _start(self) -> None:
        self._agent.start(wait=False)
        self._churn.done["start"] += 1
        self._until("the agent responds after starting", lambda status: True)
        if process_of(self._agent).poll() is not None:
            raise WrongResultError(f"the agent exited after starting: {self._agent.log()[-1000:]}")

    def _until(self, what: str, done: Any) -> None:
        """Wait until `done` accepts the agent's status, and record a failure on timeout."""
        end, status = time.monotonic() + _TIMEOUT_SECONDS, dict[str, Any]()
        while time.monotonic() < end and process_of(self._agent).poll() is None:
            with contextlib.suppress(AgentError):
                status = dict(self._agent.status())
                if done(status):
                    return
            time.sleep(0.1)
        if what:
            shown = {name: str(status.get(name))[:300] for name in ("ready", "problems", "pods", "refused")}
            self.wrong.append(f"timed out after {_TIMEOUT_SECONDS:.0f} s waiting until {what}: {shown}")

    def _run_churn(self, seconds: float, every: float | None = None) -> None:
        """Run churn for `seconds`, sampling the agent and the accountant at intervals of `every` seconds."""
        now = last = time.monotonic()
        end, due = now + seconds, now
        while now < end and process_of(self._agent).poll() is None:
            self._churn.step(now - last)
            if every is not None and now >= due:
                due = now + every
                self._sample(self._sampled_seconds)
            time.sleep(_TICK_SECONDS)
            last, now = now, time.monotonic()
            if every is not None:
                self._sampled_seconds += now - last

    def _sample(self, now: float) -> None:
        accountant = self._neighbours.accountant
        pids = {"agent": process_id(self._agent)} | ({"accountant": accountant.pid} if accountant is not None else {})
        for name, pid in pids.items():
            found = next((each for each in self._series if each.pid == pid), None)
            if found is None:
                found = Series(name, pid, now)
                if name == "agent":
                    found.blocks, found.room = self._agent.directory / "blocks", _WARM_UP_MIB
                self._series.append(found)
            with contextlib.suppress(OSError, WrongResultError):  # the process has just exited
                found.sample(now)


def _crashes(agent: Agent, folder: Path) -> Iterator[str]:
    """Yield a failure for tracebacks in the logs and for an unexpected exit of the agent."""
    if process_of(agent).poll() is not None:
        yield f"the agent exited with status {process_of(agent).returncode}: {agent.log()[-600:]}"
    for name, path in (("agent", agent.directory / "log"), ("accountant", folder / "accountant.log")):
        count = path.read_text(errors="replace").count("Traceback (most recent call last)")
        if count:
            yield f"{name}: {count} tracebacks in its log"
            kept = Path(tempfile.gettempdir()) / f"pinfold-soak-{name}-{os.getpid()}.log"
            kept.write_bytes(path.read_bytes())
            yield f"{name}: its log was saved to {kept}"

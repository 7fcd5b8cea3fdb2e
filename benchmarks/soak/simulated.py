"""The simulated soak test: an hour of the real reconcile loop, state manager and state file on a fake clock.

One iteration is one simulated second. In the first third, the agent restarts from its state file every minute as a new
process. After that, one agent runs to the end, to reveal slow leaks. No socket is used.
"""

import gc
import logging
import multiprocessing
import os
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest

from benchmarks.daemon.big_node import resident_mib
from benchmarks.harness.machine import MachineNote
from benchmarks.soak.descriptors import DescriptorCounts, count_descriptors
from benchmarks.soak.invariants import broken
from benchmarks.soak.log_lines import LogKind
from benchmarks.soak.memory_groups import MemoryGroups
from benchmarks.soak.result import Part
from benchmarks.soak.trend import HOUR, Trend, trend
from pinfold.checkpoints.kubelet_copies import KubeletFiles
from pinfold.checkpoints.store import StateStore
from pinfold.daemon.decide.node_rules import LoopOptions, NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import ChangedInput, Inbox
from pinfold.daemon.initial_state import load_saved_state
from pinfold.daemon.loop import Daemon
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.daemon.publish.event_writer import EventWriter
from pinfold.daemon.publish.publisher import Publisher
from pinfold.daemon.publish.reporter import Reporter
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.occupancy.rules.values import Occupancy
from pinfold.podresources.encoding import Answers
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from pinfold.status.metrics import NodeCollector, NodeMetricsInput
from pinfold.status.node_service import NodeFeed
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.servers.health import HealthChecks
from tests.harness.agents import pod_text
from tests.harness.state_managers import rules
from tests.policies.nodes import machine, managers, pod

_BEGIN = 1_700_000_000.0  # an arbitrary Unix time
_RESTARTING = 1 / 3  # of the time
_RESTART_SECONDS = 60
_WARM_UP = 0.25  # the fraction of each series that is excluded from its trend
_SAMPLES = 120
_QUIET_SECONDS = 0.1
PODS, MANIFESTS = 30, 15  # constant, so that any growth is a leak
_MOST_WRONG = 20
_WHOLE = machine({0: "0-15", 1: "16-31"})
_LESS = machine({0: "0-15", 1: "16-27"})


@dataclass
class _Source:
    """A simulated kubelet pod source.

    silent_until: the simulated time until which it is unreachable.
    """

    name: str = "apiserver"
    pods: dict[str, Pod] = field(default_factory=dict)
    deleted: frozenset[str] = frozenset()  # UIDs that the agent still has
    silent_until: float = 0.0
    now: float = 0.0

    def view(self) -> SourceView:
        fault = "timed out" if self.now < self.silent_until else ""
        wanted = tuple(DesiredPod(each, self.name, running="app") for each in self.pods.values())
        return SourceView(wanted, True, fault, running=frozenset(self.pods), deleted=self.deleted, heard=self.now)

    def start(self, changed: Callable[[], None]) -> None:
        return

    def stop(self) -> None:
        return


class _Target:
    """A report target that accepts and discards every report."""

    name = "spool"

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        return True


class _Lines(logging.Handler):
    """A log handler that counts records by event and level."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[tuple[str, str]] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        self.counts[record.getMessage(), record.levelname.lower()] += 1


@dataclass
class RunningAgent:
    """One run of the agent, with the components that the test inspects."""

    daemon: Daemon
    state_manager: StateManager
    feed: NodeFeed
    registry: CollectorRegistry


class World:
    """The simulated node around the agent.

    wrong: the invariant violations found.
    """

    def __init__(self, folder: Path, rng: random.Random) -> None:
        self.folder, self.rng = folder, rng
        self.now = 0.0
        self.source = _Source()
        self.groups = MemoryGroups(_WHOLE.topology.all)
        self.manifests: dict[str, str] = {}
        self.done: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.shrunk = False
        self._number = 0
        (folder / "manifests").mkdir()

    def fill(self) -> None:
        """Add pods until there are PODS kubelet pods and MANIFESTS manifest pods."""
        while len(self.source.pods) < PODS:
            self._add_pod()
        while len(self.manifests) < MANIFESTS:
            self._add_manifest()

    def rules(self) -> NodeRules:
        policies = {"memory_policy": "Static", "topology_policy": "best-effort"}
        options = LoopOptions(manifests=self.folder / "manifests")
        return rules(managers(_LESS if self.shrunk else _WHOLE, **policies), options=options)  # type: ignore[arg-type]

    def reload(self, hidden_cpus: CPUSet) -> NodeRules:
        assert not hidden_cpus  # the simulation has no kubepods cgroup that could lack a CPU
        return self.rules()

    rediscover = reload

    def describe_reload(self) -> dict[str, list[str]]:
        """Return no keys, because the simulation has no configuration files."""
        return {}

    def has_machine_changed(self) -> bool:
        """Return False, because the simulation never misses a hotplug event."""
        return False

    @contextmanager
    def living(self) -> Iterator[RunningAgent]:
        """Start an agent from its state file."""
        counters, health_checks, shown, feed = Counters(), HealthChecks(), NodeSnapshots(), NodeFeed("soak")
        shown.add_listener(feed.set_view)
        with StateStore(self.folder / "state") as store:
            state_manager = load_saved_state(store, self.rules())
            reporter = Reporter(NodeIdentity("soak", "kai.scheduler/queue"), (_Target(),), counters)
            events = EventWriter(
                HTTPClient(ConnectionSettings("http://127.0.0.1:9")), "soak"
            )  # never started: it keeps the newest
            daemon = Daemon(
                Inbox(),
                state_manager,
                Enforcement(enforcer=CgroupEnforcer(self.groups, self.groups.find, time.monotonic)),
                LoopInputs(
                    sources=PodSources((self.source,), health_checks),  # type: ignore[arg-type] # a Feed of ours
                    rules=self,
                    unix_clock=lambda: _BEGIN + self.now,
                ),
                LoopOutputs(
                    publisher=Publisher(state_manager, health_checks, shown, _discard, reporter=reporter),
                    health_checks=health_checks,
                    counters=counters,
                    kubelet_files=KubeletFiles(self.folder / "state"),
                    decision_log=DecisionLog(self.folder / "state", 1 << 20),
                    announce=events.enqueue,
                ),
            )
            registry = CollectorRegistry()
            registry.register(
                NodeCollector(lambda: _observed(state_manager, health_checks), counters, dict, kubelet_names=True)
            )
            self.done["start"] += 1
            yield RunningAgent(daemon, state_manager, feed, registry)

    def turn(self, agent: RunningAgent) -> None:
        """Simulate one second."""
        self.now += 1
        self.source.now = self.now
        self._act(agent)
        self.source.deleted = frozenset(agent.state_manager.state.pods.keys() - self.source.pods.keys())
        agent.daemon.run_first_iteration()
        state = agent.state_manager.state
        self.groups.run([uid for uid, record in state.pods.items() if uid in self.source.pods or record.pod.uid])
        if self.now % 5 == 0:
            agent.feed.full_state()
        if self.now % 15 == 0:
            generate_latest(agent.registry)
        if len(self.wrong) < _MOST_WRONG:
            self.wrong += [f"second {self.now:.0f}: {each}" for each in broken(state, agent.state_manager.managers)]

    def _act(self, agent: RunningAgent) -> None:
        chances = {
            self._delete_pod: 0.9,
            self._resize: 0.4,
            self._delete_manifest: 0.4,
            self._toggle_invalid_manifest: 0.02,
            self._make_unreachable: 0.01,
            self._drift: 0.2,
        }
        for act, chance in chances.items():
            if self.rng.random() < chance and act():
                self.done[act.__name__.strip("_").replace("_", " ")] += 1
        self.fill()
        if self.rng.random() < 0.005:
            self.shrunk = not self.shrunk
            agent.daemon.inbox.notify(ChangedInput.MACHINE)
            self.done["hotplug"] += 1

    def empty(self, agent: RunningAgent) -> None:
        """Delete all pods and restore the full machine."""
        self.shrunk, self.source.silent_until = False, 0.0
        agent.daemon.inbox.notify(ChangedInput.MACHINE)
        (self.folder / "manifests" / "broken.yaml").unlink(missing_ok=True)
        self.source.pods.clear()
        while self._delete_manifest():
            pass
        for _ in range(5):
            self.now += 1
            self.source.now = self.now
            self.source.deleted = frozenset(agent.state_manager.state.pods)
            agent.daemon.run_first_iteration()
            self.groups.run(agent.state_manager.state.pods)

    def _add_pod(self) -> None:
        self.done["pod added"] += 1
        self._number += 1
        uid = f"pod-{self._number}"
        others = {"log": "100m"} if self.rng.random() < 0.2 else {}
        cpu = self.rng.choice(["1", "2", "4", "500m"])
        self.source.pods[uid] = pod(uid, cpu=cpu, memory="256Mi", **others)  # type: ignore[arg-type]

    def _delete_pod(self) -> bool:
        if not self.source.pods:
            return False
        del self.source.pods[self.rng.choice(list(self.source.pods))]
        return True

    def _resize(self) -> bool:
        small = [each for each in self.source.pods.values() if "app" in _sizes(each) and _sizes(each)["app"] < 1]
        if small:
            uid = self.rng.choice(small).uid
            self.source.pods[uid] = pod(uid, cpu=f"{self.rng.randint(1, 9)}00m", memory="256Mi")
        return bool(small)

    def _add_manifest(self) -> None:
        self.done["manifest added"] += 1
        self._number += 1
        name, cpu = f"static-{self._number}", self.rng.choice(["1", "2", "300m", ""])
        self.manifests[name] = cpu
        self._put(name, pod_text(name, cpu))

    def _delete_manifest(self) -> bool:
        if not self.manifests:
            return False
        name = self.rng.choice(list(self.manifests))
        del self.manifests[name]
        (self.folder / "manifests" / f"{name}.yaml").unlink()
        return True

    def _toggle_invalid_manifest(self) -> bool:
        path = self.folder / "manifests" / "broken.yaml"
        if path.exists():
            path.unlink()
        else:
            self._put("broken", f"a: [{self._number}")
        return True

    def _make_unreachable(self) -> bool:
        self.source.silent_until = self.now + self.rng.randint(3, 10)
        return True

    def _drift(self) -> bool:
        return self.groups.drift(self.rng)

    def _put(self, name: str, text: str) -> None:
        new = self.folder / "manifests" / f".{name}.new"
        new.write_text(text)
        new.rename(self.folder / "manifests" / f"{name}.yaml")


def _sample() -> Mapping[str, float]:
    """Measure this process. Memory blocks are those of Python's allocator; tracemalloc would be many times slower."""
    gc.collect()
    return {
        "Python objects": float(len(gc.get_objects())),
        "Python memory blocks": float(sys.getallocatedblocks()),
        "resident memory": resident_mib(os.getpid()),
    }


class _Gauge:
    """A collection of samples over simulated time."""

    def __init__(self) -> None:
        self._values: dict[str, list[tuple[float, float]]] = {}

    def add(self, now: float, seen: Mapping[str, float]) -> None:
        for what, value in seen.items():
            self._values.setdefault(what, []).append((now, value))

    def trends(self, where: str) -> list[Trend]:
        """Return the trend of each metric per simulated hour, excluding the warm-up."""
        lines = (
            trend(
                *(f"{where}: {what}", "MiB" if what == "resident memory" else "", samples, _TOLERANCES[what]),
                warm_up=(samples[-1][0] - samples[0][0]) * _WARM_UP,
            )
            for what, samples in self._values.items()
        )
        return [each for each in lines if each is not None]


# Tolerances: the current pods cause this much variation, and an hour's leak would exceed it.
_TOLERANCES = {
    "Python objects": 1500.0,
    "Python memory blocks": 5000.0,
    "resident memory": 1.5,
}


def soak(hours: float, seed: int = 1) -> Part:
    """Run the simulated soak test for this many simulated hours."""
    before, began = MachineNote.now(), time.monotonic()
    turns = max(int(hours * HOUR), 12)
    place = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="pinfold-soak-", dir=place) as name, counting() as lines:
        world = World(Path(name), random.Random(seed))
        first = _size_of_an_empty_state(world)
        world, trends = _restarting(world, int(turns * _RESTARTING), lines)
        later, descriptors = _run_without_restart(world, turns - int(turns * _RESTARTING))
        last = _size_of_an_empty_state(world)
        if abs(last - first) > 64:  # digits of the generation
            world.wrong.append(f"the state file of an empty node changed from {first} to {last} bytes")
        actions = sum(world.done.values())
        kinds = [LogKind(event, level, count, actions) for (event, level), count in lines.counts.most_common()]
        done = {**world.done, "turn": int(world.now), "start": world.done["start"]}
    seconds = time.monotonic() - began
    return Part(
        f"Simulated, {hours:g} h",
        before,
        MachineNote.now(),
        seconds,
        done,
        trends + later,
        {"agent": kinds},
        wrong=world.wrong,
        descriptors=[descriptors],
    )


def _restarting(world: World, turns: int, lines: _Lines) -> tuple[World, list[Trend]]:
    """Run one agent after another, each in a new process: only what the state directory carries over can grow.

    Within one process resident memory would rise without a leak, since the C library keeps the heap that earlier agents and
    their threads have freed.
    """
    gauge = _Gauge()
    life = min(_RESTART_SECONDS, max(turns // 6, 1))
    for _ in range(turns // life):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            world, sample, logged = process.submit(_until_restart, world, life).result()
        gauge.add(world.now, sample)
        lines.counts += logged
        world.done["restart"] += 1
    return world, gauge.trends("over restarts")


def _until_restart(world: World, turns: int) -> tuple[World, Mapping[str, float], Counter[tuple[str, str]]]:
    """Run one agent; return the world afterwards, a sample from just before the agent stops, and what it logged."""
    with counting() as lines, world.living() as agent:
        for _ in range(turns):
            world.turn(agent)
        return world, _sample(), lines.counts


def _run_without_restart(world: World, turns: int) -> tuple[list[Trend], DescriptorCounts]:
    gauge, points = _Gauge(), []
    every = max(turns // _SAMPLES, 1)
    with world.living() as agent:
        for number in range(turns):
            world.turn(agent)
            if number % every == 0:
                gauge.add(world.now, _sample())
            if number in (0, turns // 2, turns - 1):
                points.append(count_descriptors(os.getpid(), _QUIET_SECONDS))
        world.empty(agent)
        state = agent.state_manager.state
        if state.pods or agent.state_manager.rejected or state.grants.cpu.held:
            world.wrong.append(
                f"all pods were deleted, but {len(state.pods)} pods and CPUs {state.grants.cpu.held} remain"
            )
    return gauge.trends("one process"), DescriptorCounts("one process", points)


def _size_of_an_empty_state(world: World) -> int:
    with world.living() as agent:
        world.empty(agent)
    return (world.folder / "state" / "pinfold_state").stat().st_size


@contextmanager
def counting() -> Iterator[_Lines]:
    """Count the agent's log records instead of writing them."""
    logger, lines = logging.getLogger("pinfold"), _Lines()
    kept = logger.propagate, logger.level
    logger.addHandler(lines)
    logger.propagate = False
    logger.setLevel(logging.INFO)
    try:
        yield lines
    finally:
        logger.removeHandler(lines)
        logger.propagate = kept[0]
        logger.setLevel(kept[1])


def _observed(state_manager: StateManager, health_checks: HealthChecks) -> NodeMetricsInput:
    return NodeMetricsInput(
        state_manager.state,
        state_manager.managers.machine,
        health_checks.is_ready(),
        {},
        rejected=len(state_manager.rejected),
    )


def _discard(answers: Answers) -> None:
    return


def _sizes(each: Pod) -> dict[str, float]:
    return {container.name: float(container.resources.limits["cpu"].number) for container in each.containers}

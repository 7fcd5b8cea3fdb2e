"""Restarts move no pod on a full node, and clients never see the epoch or generation decrease."""

import random
import time
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, State
from tests.harness.agents import pod_text, running
from tests.harness.faults import StruckOps
from tests.harness.state_managers import reconcile, rules, started
from tests.policies.nodes import GIB, machine, managers, pod

LARGE = machine({0: "0-255", 1: "256-511"}, {node: {"memory": 512 * GIB} for node in (0, 1)})


def large_rules() -> NodeRules:
    kept = {node: {"memory": GIB} for node in (0, 1)}
    return rules(managers(LARGE, memory_policy="Static", reserved_memory=kept, topology_policy="restricted"))


def workload(count: int) -> list[Pod]:
    """Return a mix of pods: with one or two exclusive CPUs, with pod-level allocations, and shared."""
    kinds = [
        lambda uid: pod(uid, cpu="2"),
        lambda uid: pod(uid, cpu="1", log="1"),
        lambda uid: pod(uid, cpu="500m"),
        lambda uid: pod(uid, cpu="1", log="500m", pod_level={"cpu": "3", "memory": "2Gi"}),
    ]
    return [kinds[number % len(kinds)](f"uid-{number}") for number in range(count)]


@pytest.mark.long
@pytest.mark.parametrize(
    "restarts", [pytest.param(8, id="short"), pytest.param(1000, id="long", marks=pytest.mark.exhaustive)]
)
def test_restarts_with_200_running_pods_change_nothing(tmp_path: Path, restarts: int) -> None:
    """The state file is byte-identical and is never written."""
    pods, under = workload(200), large_rules()
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager, *pods)
        for each in pods:
            state_manager.record_container_start(each.uid, "app")
        assert len(state_manager.state.pods) == 200
        before = state_manager.state
    stored = (tmp_path / "pinfold_state").read_bytes()
    for number in range(restarts):
        files = StruckOps(assert_not_a_write)
        with started(tmp_path, under, files) as state_manager:
            decisions = reconcile(state_manager, *pods)
            reconcile(state_manager, *pods)
            assert (decisions, state_manager.state) == ((), before), f"restart {number}"
    assert (tmp_path / "pinfold_state").read_bytes() == stored


def assert_not_a_write(name: str, number: int) -> None:
    assert name in ("open", "close"), name


@pytest.mark.parametrize(
    "reboots", [pytest.param(5, id="short"), pytest.param(200, id="long", marks=pytest.mark.exhaustive)]
)
def test_allocations_survive_reboots_with_slightly_different_memory_size(tmp_path: Path, reboots: int) -> None:
    """Each boot has a new boot ID, and a few MiB of memory move to the other NUMA node (kubernetes#131253)."""
    rng = random.Random(reboots)
    pods, under = workload(60), large_rules()
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager, *pods)
        before = state_manager.state.grants
    for number in range(reboots):
        drift = rng.randrange(-60, 60) << 20
        memory = {0: {"memory": 512 * GIB + drift}, 1: {"memory": 512 * GIB - drift}}
        kept = {node: {"memory": GIB} for node in (0, 1)}
        drifted = managers(
            replace(LARGE, numa_memory=memory),
            memory_policy="Static",
            reserved_memory=kept,
            topology_policy="restricted",
        )
        with started(tmp_path, rules(drifted, boot_id=f"boot-{number}")) as state_manager:
            assert reconcile(state_manager, *pods) == ()
            after = state_manager.state.grants
            assert (after.cpu, after.memory.entries, after.memory.pod_entries) == (
                before.cpu,
                before.memory.entries,
                before.memory.pod_entries,
            )
            assert not state_manager.repair.waiting


@pytest.mark.long
@pytest.mark.parametrize(
    "restarts", [pytest.param(3, id="short"), pytest.param(60, id="long", marks=pytest.mark.exhaustive)]
)
def test_agent_restart_leaves_state_file_unchanged(tmp_path: Path, restarts: int) -> None:
    with running(tmp_path) as agent:
        for number in range(8):
            agent.manifest(f"p{number}", pod_text(f"p{number}", str(number % 3 + 1)))
        before = agent.until(lambda status: len(status["pods"]) == 8)
        stored = (agent.state / "pinfold_state").read_bytes()
        for number in range(restarts):
            if number % 2:
                agent.kill()
            else:
                agent.stop()
            agent.start()
            status = agent.status()
            assert (status["pods"], status["cpus"]) == (before["pods"], before["cpus"])
            assert (agent.state / "pinfold_state").read_bytes() == stored


class Reader:
    """Tracks the highest published epoch and generation, as a monitoring agent or a scheduler does."""

    def __init__(self) -> None:
        self.seen: State | None = None

    def read(self, state: State) -> None:
        if self.seen is not None:
            assert state.stamp >= self.seen.stamp
            assert state.stamp != self.seen.stamp or state == self.seen, "two states under one stamp"
        self.seen = state


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_epoch_and_generation_never_decrease_despite_file_damage(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers restarts, failing disks, one or both files damaged, the previous file replacing the current, and clock resets."""
    rng, reader = random.Random(seed), Reader()
    wanted: dict[str, Pod] = {}
    now = time.time_ns()
    for number in range(60):
        now += rng.choice([0, 10**6, 10**9, -(10**15)])
        monkeypatch.setattr(time, "time_ns", lambda: now)  # noqa: B023 - of this round
        files = StruckOps(lambda name, place: maybe_inject_fault(name, rng) if failing else None)  # noqa: B023 - of this round
        failing = False
        with started(tmp_path, files=files) as state_manager:
            for _ in range(rng.randrange(1, 4)):
                failing = rng.random() < 0.3
                if wanted and rng.random() < 0.4:
                    del wanted[rng.choice(sorted(wanted))]
                elif len(wanted) < 3:
                    wanted[f"p{number}"] = pod(f"p{number}")
                try:
                    reconcile(state_manager, *wanted.values())
                except StateWriteError:
                    continue
                reader.read(state_manager.state)
            failing = False
        for path in (tmp_path / "pinfold_state", tmp_path / "pinfold_state.previous"):
            if path.exists() and rng.random() < 0.2:
                path.write_bytes(path.read_bytes()[:-1])


def maybe_inject_fault(name: str, rng: random.Random) -> None:
    if rng.random() < 0.1 and name != "close":
        raise OSError(5, "Input/output error")


def test_epoch_is_recovered_from_damaged_file_when_clock_was_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager)
        reconcile(state_manager, pod("a"))
        epoch = state_manager.state.epoch
    for path in tmp_path.glob("pinfold_state*"):
        path.write_bytes(path.read_bytes()[:-1])
    monkeypatch.setattr(time, "time_ns", lambda: 0)
    with started(tmp_path) as state_manager:
        assert state_manager.state == State(Epoch(epoch.number + 1, state_manager.state.epoch.nonce))

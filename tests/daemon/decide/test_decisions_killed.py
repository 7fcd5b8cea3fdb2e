"""Kills or fails a decision at each file operation between observation and saved state (kubernetes#136604)."""

import errno
import os
import random
import shutil
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import Pod
from pinfold.model.state import State
from pinfold.reconcile.adoption import EffectiveCpuset, Running
from tests.harness.faults import StruckOps, fail_at, in_child, kill_at, nothing
from tests.harness.state_managers import T8, content, reconcile, rules, started, stored
from tests.harness.states import EPOCH
from tests.policies.nodes import machine, managers, pod

pytestmark = pytest.mark.long(light=True)

A, B, C = pod("a"), pod("b", cpu="3"), pod("c", cpu="1")
GROWN = replace(A, containers=(replace(A.containers[0], resources=pod("a", memory="2Gi").containers[0].resources),))
ON_7 = Running({"x": {"app": EffectiveCpuset(CPUSet.parse("6-7"), 1)}}, {"x": "test/pod-x"})


def corrupt_state_file(directory: Path) -> None:
    """Corrupt one byte of the state file."""
    path = directory / "pinfold_state"
    path.write_bytes(path.read_bytes()[:-1])


@dataclass(frozen=True)
class Case:
    """A decision to interrupt.

    before: the pods that are already admitted.
    act: makes the decision.
    prepare: changes the state directory while the agent is down.
    """

    act: Callable[[StateManager], object]
    before: tuple[Pod, ...] = (A, B)
    under: Callable[[], NodeRules] = rules
    prepare: Callable[[Path], None] = lambda directory: None


CASES: Mapping[str, Case] = {
    "the first start": Case(reconcile, before=()),
    "a pod is admitted": Case(lambda state_manager: reconcile(state_manager, A, B, C)),
    "the first pod is admitted": Case(lambda state_manager: reconcile(state_manager, A), before=()),
    "a pod ends": Case(lambda state_manager: reconcile(state_manager, B)),
    "the last pod ends": Case(reconcile, before=(A,)),
    "one ends and another takes its place": Case(lambda state_manager: reconcile(state_manager, B, C)),
    "a pod waits for its containers": Case(lambda state_manager: reconcile(state_manager, B, alive=[("a", "app")])),
    "a pod is resized": Case(lambda state_manager: reconcile(state_manager, GROWN, B)),
    "a container starts": Case(lambda state_manager: state_manager.record_container_start("b", "app")),
    "more is reserved": Case(
        lambda state_manager: reconcile(state_manager, A, B), under=lambda: rules(managers(T8, reserved="0,7"))
    ),
    "CPUs came": Case(
        lambda state_manager: reconcile(state_manager, A, B), under=lambda: rules(managers(machine({0: "0-15"})))
    ),
    "a pod's CPU went": Case(
        lambda state_manager: reconcile(state_manager, A, B), under=lambda: rules(managers(machine({0: "0,2-7"})))
    ),
    "a repair is applied": Case(
        lambda state_manager: state_manager.apply_repair(), under=lambda: rules(managers(machine({0: "0,2-7"})))
    ),
    "what runs is taken over": Case(lambda state_manager: reconcile(state_manager, A, B, pod("x"), running=ON_7)),
    "the file was damaged": Case(lambda state_manager: reconcile(state_manager, A, B, C), prepare=corrupt_state_file),
}


@pytest.fixture(params=CASES)
def case(request: pytest.FixtureRequest) -> Case:
    return CASES[request.param]


def set_up(directory: Path, case: Case) -> Path:
    directory.mkdir()
    if case.before:
        with started(directory) as state_manager:
            reconcile(state_manager, *case.before)
            reconcile(state_manager, *case.before)  # so that there is a previous generation with the same pods
            state_manager.record_container_start(case.before[0].uid, "app")
    case.prepare(directory)
    return directory


def decide(directory: Path, case: Case, files: StruckOps) -> None:
    with started(directory, case.under(), files) as state_manager:
        case.act(state_manager)


def normalize_state(state: State) -> State:
    """Return the state without its random values and counters."""
    return replace(content(state), epoch=EPOCH)


def test_kill_at_any_file_operation_leaves_old_or_new_state(tmp_path: Path, case: Case) -> None:
    counting = StruckOps(nothing)
    decide(set_up(tmp_path / "undisturbed", case), case, counting)
    after = normalize_state(stored(tmp_path / "undisturbed"))
    origin = set_up(tmp_path / "origin", case)
    before = normalize_state(stored(shutil.copytree(origin, tmp_path / "before")))
    assert counting.count > 8
    seen = set()
    for place in range(counting.count):
        directory = shutil.copytree(origin, tmp_path / str(place))
        with in_child() as child:
            if child:
                decide(directory, case, StruckOps(kill_at(place)))
        found = normalize_state(stored(directory))
        assert found in (before, after), f"killed before operation {place}"
        seen.add(found == after)
        decide(directory, case, StruckOps(nothing))
        assert normalize_state(stored(directory)) == after, f"on after a kill before operation {place}"
    assert seen == {False, True}


ERRORS = [errno.EIO, errno.ENOSPC, errno.EROFS, errno.EACCES, errno.ENOENT]


@pytest.mark.parametrize(
    "turn", [0, *(pytest.param(turn, marks=pytest.mark.exhaustive) for turn in range(1, len(ERRORS)))]
)
def test_state_is_rolled_back_after_any_file_operation_error(tmp_path: Path, case: Case, turn: int) -> None:
    """The error types rotate over the operations; with --exhaustive, every error is tried at every operation."""
    counting = StruckOps(nothing)
    decide(set_up(tmp_path / "undisturbed", case), case, counting)
    after = normalize_state(stored(tmp_path / "undisturbed"))
    origin = set_up(tmp_path / "origin", case)
    refused = 0
    # errors of reading: tests/checkpoints/test_store.py
    for place in range(count_startup_file_operations(case, origin, tmp_path / "load"), counting.count):
        directory = shutil.copytree(origin, tmp_path / str(place))
        struck = StruckOps(fail_at(place, ERRORS[(place + turn) % len(ERRORS)]))
        with started(directory, case.under(), struck) as state_manager:
            state = state_manager.state
            caught = refusal(state_manager, case)
            if caught is not None:
                refused += 1
                assert state_manager.write_error is caught
                assert str(directory) in str(caught)
                assert caught.hint
                assert state_manager.state in (state, state_on_disk(directory, tmp_path / f"copy-{place}"))
                case.act(state_manager)  # the disk is well again: only this one operation failed
            assert state_manager.write_error is None
        assert normalize_state(stored(directory)) == after
    assert refused >= 5


def refusal(state_manager: StateManager, case: Case) -> StateWriteError | None:
    try:
        case.act(state_manager)
    except StateWriteError as error:
        return error
    return None


def count_startup_file_operations(case: Case, origin: Path, copy: Path) -> int:
    counting = StruckOps(nothing)
    with started(shutil.copytree(origin, copy), case.under(), counting):
        return counting.count


def state_on_disk(directory: Path, copy: Path) -> State:
    """Return the state that a restart would load, without needing the state directory's lock."""
    return stored(shutil.copytree(directory, copy))


@pytest.mark.parametrize(
    "operations", [pytest.param(60, id="short"), pytest.param(1000, id="long", marks=pytest.mark.exhaustive)]
)
def test_random_decisions_survive_random_kills(tmp_path: Path, operations: int) -> None:
    """Pods are added and removed; each process is killed within its first few decisions, at a random file operation or none."""
    rng = random.Random(operations)
    wanted: dict[str, Pod] = {}
    states: list[State] = []
    with started(tmp_path) as state_manager:
        reconcile(state_manager)
        states.append(state_manager.state)
    for number in range(operations):
        if len(wanted) > 6 or (wanted and rng.random() < 0.45):
            del wanted[rng.choice(sorted(wanted))]
        else:
            wanted[f"p{number}"] = pod(f"p{number}", cpu=rng.choice("123"))
        before = states[-1]
        with in_child() as child:
            if child:
                with started(tmp_path, files=StruckOps(kill_at(rng.randrange(60)))) as state_manager:
                    reconcile(state_manager, *wanted.values())
                    os.kill(os.getpid(), signal.SIGKILL)
        rng.random()
        with started(tmp_path) as state_manager:
            found = state_manager.state
            assert found.stamp >= before.stamp
            assert_cpus_partitioned(found)
            kept = {uid: cpus for uid, cpus in before.grants.cpu.entries.items() if uid in found.grants.cpu.entries}
            assert all(found.grants.cpu.entries[uid] == cpus for uid, cpus in kept.items())
            assert content(found) == content(before) or set(found.pods) <= set(wanted)
            reconcile(state_manager, *wanted.values())
            states.append(state_manager.state)
        assert not list(tmp_path.glob("*.damaged-*"))
    assert len({state.generation for state in states}) > operations // 3


def assert_cpus_partitioned(state: State) -> None:
    """Assert that every CPU is in exactly one set."""
    held = [state.grants.cpu.held_by(uid) for uid in state.pods]
    assert sum(map(len, held)) == len(union(held))
    assert not state.grants.cpu.default & union(held)
    assert state.grants.cpu.default | union(held) == CPUSet.parse("0-7")

"""Tests of recovery: running pods that are missing from the state are adopted before new pods are admitted."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pinfold.checkpoints.store import StateStore
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase
from pinfold.reconcile.adoption import EffectiveCpuset, Running
from pinfold.reconcile.observation import DecisionKind
from tests.harness.state_managers import T8, reconcile, rules, started
from tests.policies.nodes import GIB, machine, managers, pod


def running_on_cpus(**cpus: str) -> Running:
    """Build running containers: with a="1-2", the app container of pod test/pod-a (UID a) runs on CPUs 1-2 of NUMA node 0."""
    return Running(
        {uid: {"app": EffectiveCpuset(CPUSet.parse(text), 1)} for uid, text in cpus.items()},
        {uid: f"test/pod-{uid}" for uid in cpus},
    )


A, B, C = pod("a"), pod("b", cpu="3"), pod("c")


def recover_without_state(
    tmp_path: Path, *pods: Pod, running: Running, strict: bool = False
) -> tuple[str, list[DecisionKind]]:
    """Return the allocations and the decisions after an agent without a state has reconciled once."""
    options = {"strict-cpu-reservation": "true"} if strict else {}
    with started(tmp_path, rules(managers(T8, options=options))) as state_manager:
        decisions = reconcile(state_manager, *pods, running=running)
        cpu = state_manager.state.grants.cpu
        sets = [f"{uid}={cpus}" for uid, entries in sorted(cpu.entries.items()) for cpus in entries.values()]
        return " ".join([*sets, f"shared={cpu.default}"]), [each.event for each in decisions]


@pytest.mark.parametrize(
    ("pods", "running", "expected"),
    [
        pytest.param([A, B], running_on_cpus(a="5-6", b="1-3"), "a=5-6 b=1-3 shared=0,4,7", id="both prove their CPUs"),
        pytest.param(
            [C, A], running_on_cpus(a="1-2"), "a=1-2 c=3-4 shared=0,5-7", id="a new pod listed first gets other CPUs"
        ),
        pytest.param(
            [A], running_on_cpus(a="0-7"), "a=1-2 shared=0,3-7", id="on the whole pool: nothing proven, admitted as new"
        ),
        pytest.param([A], running_on_cpus(a="1-3"), "a=1-2 shared=0,3-7", id="on too many CPUs: not adopted"),
        pytest.param(
            [A, B],
            running_on_cpus(a="1-2", b="2-4"),
            "a=1-2 b=3-5 shared=0,6-7",
            id="on the same CPUs: neither adopted",
        ),
        pytest.param([], running_on_cpus(x="1-2"), "x=1-2 shared=0,3-7", id="unlisted pod: its CPUs are withheld"),
        pytest.param([C], running_on_cpus(x="1-2"), "c=3-4 x=1-2 shared=0,5-7", id="withheld CPUs go to no other pod"),
        pytest.param([], running_on_cpus(x="0-7"), "shared=0-7", id="unlisted pod on the whole pool"),
        pytest.param([], running_on_cpus(x="0-1"), "shared=0-7", id="unlisted pod on a reserved CPU"),
    ],
)
def test_lost_state_is_rebuilt_from_running_containers(
    tmp_path: Path, pods: list[Pod], running: Running, expected: str
) -> None:
    assert recover_without_state(tmp_path, *pods, running=running)[0] == expected


def test_recovery_does_not_adopt_shared_pool_as_exclusive_cpus(tmp_path: Path) -> None:
    assert recover_without_state(tmp_path, running=running_on_cpus(x="1-7"), strict=True)[0] == "shared=1-7"


def test_unlisted_burstable_pod_on_an_earlier_shared_pool_is_not_adopted(tmp_path: Path) -> None:
    running = replace(running_on_cpus(agent="1-7"), not_guaranteed=frozenset({"agent"}))
    assert recover_without_state(tmp_path, running=running) == ("shared=0-7", [])


def test_cpus_of_an_unlisted_pod_are_released_if_it_turns_out_to_request_none(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        running = running_on_cpus(x="1-7")
        reconcile(state_manager, running=running, silent_sources=frozenset({"apiserver"}))
        assert str(state_manager.state.grants.cpu.default) == "0"
        reconcile(state_manager, pod("x", cpu="500m"), running=running)
        assert str(state_manager.state.grants.cpu.default) == "0-7"


def test_import_without_pod_list_keeps_every_allocation(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, C)
        imported = replace(state_manager.state, pods={})
    with StateStore(tmp_path) as store:
        store.load(datetime.now(UTC))
        store.save(imported)
    with started(tmp_path) as state_manager:
        running = running_on_cpus(a="1-2", c="3-4", shared="0,5-7")
        events = reconcile(state_manager, pod("shared", cpu="500m"), C, A, running=running, cgroups_seen=True)
        assert state_manager.state.grants == imported.grants
    assert {each.event for each in events} == {DecisionKind.ADMITTED}


def test_recovery_reports_adopted_and_unadopted_pods(tmp_path: Path) -> None:
    _, events = recover_without_state(tmp_path, A, B, running=running_on_cpus(a="1-2", b="0,3-5", x="6-7"))
    assert events == [DecisionKind.ADOPTED, DecisionKind.NOT_PROVEN, DecisionKind.ADOPTED, DecisionKind.ADMITTED]


@pytest.mark.parametrize(
    ("pods", "running", "events"),
    [
        pytest.param(
            [replace(pod("large", cpu="20"), uid="")],
            running_on_cpus(large="0-7"),
            [DecisionKind.NOT_PROVEN, DecisionKind.REFUSED],
            id="not adopted and then rejected",
        ),
        pytest.param([], running_on_cpus(x="0-7"), [], id="unlisted pod without exclusive CPUs"),
    ],
)
def test_failed_adoption_is_logged_once_while_source_is_unreachable(
    tmp_path: Path, pods: list[Pod], running: Running, events: list[DecisionKind]
) -> None:
    """Recovery is repeated until every source has responded, which may take a long time."""
    with started(tmp_path) as state_manager:
        silent = frozenset({"apiserver"})
        assert [
            each.event for each in reconcile(state_manager, *pods, running=running, silent_sources=silent)
        ] == events
        before = state_manager.state
        for _ in range(3):
            assert reconcile(state_manager, *pods, running=running, silent_sources=silent) == ()
        assert state_manager.state is before


def test_manifest_without_uid_is_matched_to_its_cgroup_by_pod_name(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager, replace(A, uid=""), running=running_on_cpus(a="5-6"))
        assert {uid: record.pod.uid for uid, record in state_manager.state.pods.items()} == {"a": "a"}
        assert state_manager.state.manifest_uids == {"test/pod-a": "a"}
        record = state_manager.state.pods["a"]
        assert (record.phase, str(record.first.cpus["app"])) == (PodPhase.RUNNING, "5-6")
        before = state_manager.state
        reconcile(state_manager, replace(A, uid=""), running=running_on_cpus(a="5-6"))
        assert state_manager.state is before


def test_terminated_pods_are_released_before_running_pods_are_adopted(tmp_path: Path) -> None:
    """The saved state is stale: since it was written, pod a terminated and its CPUs were allocated to pod c."""
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A)
        reconcile(state_manager, A)
        state_manager.record_container_start("a", "app")
        epoch = state_manager.state.epoch
    path = tmp_path / "pinfold_state"
    path.write_bytes(path.read_bytes()[:-20])
    with started(tmp_path) as state_manager:
        assert list(state_manager.state.pods) == ["a"], "the previous generation"
        reconcile(state_manager, C, pod("new"), running=running_on_cpus(c="1-2"))
        cpu = state_manager.state.grants.cpu
        assert {uid: str(sets["app"]) for uid, sets in cpu.entries.items()} == {"c": "1-2", "new": "3-4"}
        assert state_manager.state.epoch > epoch
    assert len(list(tmp_path.glob("*.damaged-*"))) == 1


def test_memory_of_numa_bound_container_is_recovered(tmp_path: Path) -> None:
    nodes = machine({0: "0-3", 1: "4-7"})
    kept = {node: {"memory": GIB} for node in (0, 1)}
    under = rules(managers(nodes, memory_policy="Static", reserved_memory=kept))
    running = Running({"a": {"app": EffectiveCpuset(CPUSet.parse("4-5"), 0b10)}})
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager, A, running=running)
        (block,) = state_manager.state.grants.memory.entries["a"]["app"]
        assert (block.size, block.nodes) == (GIB, 0b10)
        assert state_manager.state.grants.memory.machine[1].memory["memory"].reserved == GIB


def test_known_pods_are_unchanged_by_recovery(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, B)
        before = state_manager.state
        reconcile(state_manager, A, B, running=running_on_cpus(a="0-7", b="1-2"))
        assert state_manager.state is before

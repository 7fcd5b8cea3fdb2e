"""Allocation lifetime: a pod keeps its allocation from admission until it is proven gone, whatever its containers do."""

from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.daemon.decide.state import StateManager
from pinfold.enforcement.rules.intents import CgroupOptions as CgroupRules
from pinfold.enforcement.rules.intents import intent
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import PodPhase, State
from pinfold.podresources.view import Shape
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import DecisionKind, Observation
from tests.harness.podresources import podresources_view
from tests.harness.state_managers import reconcile, rules, started, stored
from tests.policies.nodes import GIB, machine, managers, pod

A, B = pod("a"), pod("b", cpu="3")


def cpus_of(state: State, uid: str) -> str:
    return " ".join(f"{name}={cpus}" for name, cpus in state.grants.cpu.entries.get(uid, {}).items())


def pod_with_init_container(uid: str, cpu: str = "1", memory: str = "2Gi") -> Pod:
    """Return a pod whose app container reuses the resources of its init container."""
    main = pod(uid, cpu="2", memory=memory)
    before = Container("init", ContainerKind.INIT, pod("x", cpu=cpu, memory=memory).containers[0].resources)
    return replace(main, containers=(before, *main.containers))


def test_pod_lifecycle_from_admission_to_release(tmp_path: Path) -> None:
    steps: list[tuple[PodPhase | None, str]] = []
    with started(tmp_path) as state_manager:

        def record_step() -> None:
            record = state_manager.state.pods.get("a")
            steps.append((record.phase if record else None, str(state_manager.state.grants.cpu.default)))

        reconcile(state_manager, A)
        record_step()
        state_manager.record_container_start("a", "app")
        record_step()
        reconcile(state_manager, alive=[("a", "app")])
        record_step()
        reconcile(state_manager, alive=[("a", "app")])
        record_step()
        reconcile(state_manager)
        record_step()
    assert steps == [
        (PodPhase.ADMITTED, "0,3-7"),
        (PodPhase.RUNNING, "0,3-7"),
        (PodPhase.TERMINATING, "0,3-7"),
        (PodPhase.TERMINATING, "0,3-7"),
        (None, "0-7"),
    ]


@pytest.mark.parametrize("phase", ["admitted", "running", "terminating"])
def test_every_pod_phase_survives_agent_restart(tmp_path: Path, phase: str) -> None:
    alive = [("a", "app")] if phase == "terminating" else []
    wanted = [] if phase == "terminating" else [A]
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A)
        if phase != "admitted":
            state_manager.record_container_start("a", "app")
        reconcile(state_manager, *wanted, alive=alive)
        before = state_manager.state
        assert before.pods["a"].phase == phase
    with started(tmp_path) as state_manager:
        reconcile(state_manager, *wanted, alive=alive)
        assert state_manager.state == before


def test_most_recently_admitted_pod_is_released_on_termination(tmp_path: Path) -> None:
    """kubernetes#107074: the most recently admitted pod is released like any other."""
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A)
        (released,) = reconcile(state_manager)
        assert released.event is DecisionKind.RELEASED
        assert str(state_manager.state.grants.cpu.default) == "0-7"
        assert not state_manager.state.pods
    assert str(stored(tmp_path).grants.cpu.default) == "0-7"


def test_restarted_container_keeps_allocation_regardless_of_event_order(tmp_path: Path) -> None:
    """kubernetes#90303: the grant belongs to the pod and container name, not to a container instance."""
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A)
        before = state_manager.state.grants
        for alive in ([("a", "app")], [], [("a", "app")], []):  # created, stopped, created, stopped
            reconcile(state_manager, A, alive=alive)
        state_manager.record_container_start("a", "app")
        state_manager.record_container_start("a", "app")
        assert state_manager.state.grants == before
        cgroups = CgroupRules()
        for instance in ("c1", "c2"):
            key = ContainerCgroup("a", "app", instance)
            assert intent(key, state_manager.state.grants, {"a": A}, cgroups).settings.cpus == CPUSet.parse("1-2")


def test_container_crash_loop_causes_no_state_write(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A)
        state_manager.record_container_start("a", "app")
        before = state_manager.state
        for _ in range(50):
            reconcile(state_manager, A)
            state_manager.record_container_start("a", "app")
        assert state_manager.state is before


def test_cpus_reused_from_init_container_stay_allocated_until_pod_terminates(tmp_path: Path) -> None:
    """kubernetes#107906: both containers have the same CPUs, which are released when the pod terminates."""
    with started(tmp_path) as state_manager:
        reconcile(state_manager, pod_with_init_container("a"))
        assert cpus_of(state_manager.state, "a") == "init=1 app=1-2"
        state_manager.record_container_start("a", "init")
        state_manager.record_container_start("a", "app")
        reconcile(state_manager, pod_with_init_container("a"))
        assert str(state_manager.state.grants.cpu.default) == "0,3-7"
        reconcile(state_manager)
        assert str(state_manager.state.grants.cpu.default) == "0-7"


def test_memory_of_finished_init_container_is_counted_once_across_restarts(tmp_path: Path) -> None:
    under = rules(managers(machine({0: "0-7"}), memory_policy="Static"))
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager, pod_with_init_container("a"))
        for name in ("init", "app"):
            state_manager.record_container_start("a", name)
        before = state_manager.state.grants.memory
        assert before.machine[0].memory["memory"].reserved == 2 * GIB
    for _ in range(3):
        with started(tmp_path, under) as state_manager:
            reconcile(state_manager, pod_with_init_container("a"))
            state_manager.record_container_start("a", "app")
            assert state_manager.state.grants.memory == before
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager)
        assert state_manager.state.grants.memory.machine[0].memory["memory"].reserved == 0


def test_recreated_pod_waits_for_old_pod_with_same_name(tmp_path: Path) -> None:
    again = replace(A, uid="a2")
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, B)
        decisions = reconcile(state_manager, again, B, alive=[("a", "app")])
        assert [(each.event, each.pod.uid) for each in decisions] == [
            (DecisionKind.TERMINATING, "a"),
            (DecisionKind.WAITING, "a2"),
        ]
        assert cpus_of(state_manager.state, "a") == "app=1-2"
        reconcile(state_manager, again, B)
        assert list(state_manager.state.pods) == ["b", "a2"]
        assert cpus_of(state_manager.state, "a2") == "app=1-2"


def test_recreated_manifest_without_uid_is_treated_as_new_pod(tmp_path: Path) -> None:
    nameless = replace(A, uid="")
    with started(tmp_path) as state_manager:
        reconcile(state_manager, nameless)
        (first,) = state_manager.state.pods
        reconcile(state_manager)
        reconcile(state_manager, nameless)
        (second,) = state_manager.state.pods
    assert first != second


def reconcile_kubelet_pods(
    state_manager: StateManager,
    *wanted: DesiredPod,
    silent: bool = False,
    alive: frozenset[tuple[str, str]] = frozenset(),
) -> None:
    names = frozenset({"apiserver"})
    state_manager.reconcile(
        Observation(wanted, names if silent else frozenset(), alive, sources=names, cgroups_seen=True)
    )


def test_finished_job_releases_its_cpus_and_is_no_longer_listed(tmp_path: Path) -> None:
    """kubernetes#119423: each CPU belongs to at most one container, both in the state and in PodResources."""
    job, running = (
        DesiredPod(A, "apiserver", running="app"),
        DesiredPod(replace(B, uid="next"), "apiserver", running="app"),
    )
    with started(tmp_path) as state_manager:
        reconcile_kubelet_pods(state_manager, job)
        reconcile_kubelet_pods(state_manager, replace(job, terminal=True), running)
        assert list(state_manager.state.pods) == ["next"]
        pods = [record.pod for record in state_manager.state.pods.values()]
        view = podresources_view(pods, state_manager.state.grants, CPUSet.parse("1-7"), Shape.V1_37)
        assert [(each.name, str(each.containers[0].cpus)) for each in view.pods] == [("pod-b", "1-3")]


def test_completed_job_keeps_its_cpus_until_its_containers_have_stopped(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile_kubelet_pods(state_manager, DesiredPod(A, "apiserver"))
        done = DesiredPod(A, "apiserver", terminal=True)
        reconcile_kubelet_pods(state_manager, done, alive=frozenset({("a", "app")}))
        assert cpus_of(state_manager.state, "a") == "app=1-2"
        reconcile_kubelet_pods(state_manager, done)
        assert not state_manager.state.pods


def test_unreachable_source_never_releases_allocations(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile_kubelet_pods(state_manager, DesiredPod(A, "apiserver"))
        before = state_manager.state
    for _ in range(3):
        with started(tmp_path) as state_manager:
            reconcile_kubelet_pods(state_manager, silent=True)
            assert state_manager.state == before


def test_pod_from_removed_source_is_released_only_after_its_processes_exit(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile_kubelet_pods(state_manager, DesiredPod(A, "apiserver"))
    with started(tmp_path) as state_manager:
        reconcile(state_manager, sources=frozenset({"manifests"}))
        assert list(state_manager.state.pods) == ["a"], "backend none sees no cgroups"
        reconcile(state_manager, sources=frozenset({"manifests"}), cgroups_seen=True, alive=[("a", "")])
        assert list(state_manager.state.pods) == ["a"]
        reconcile(state_manager, sources=frozenset({"manifests"}), cgroups_seen=True)
        assert not state_manager.state.pods


def test_pod_keeps_cpus_when_pod_source_changes(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile_kubelet_pods(state_manager, DesiredPod(A, "apiserver"))
        before = cpus_of(state_manager.state, "a")
        kubelet = frozenset({"kubelet"})
        state_manager.reconcile(Observation([DesiredPod(A, "kubelet")], sources=kubelet))
        assert (state_manager.state.pods["a"].source, cpus_of(state_manager.state, "a")) == ("kubelet", before)
        state_manager.reconcile(Observation(sources=kubelet))
        assert not state_manager.state.pods


def test_orphaned_allocation_is_kept_while_pod_has_processes(tmp_path: Path) -> None:
    """Importing kubelet checkpoints without a pod list leaves allocations that have no pod record."""
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, B)
        state_manager.snapshot = replace(
            state_manager.snapshot, state=replace(state_manager.state, pods={"b": state_manager.state.pods["b"]})
        )
        reconcile(state_manager, B)
        reconcile(state_manager, B, cgroups_seen=True, alive=[("a", "")])
        reconcile(state_manager, B, cgroups_seen=True, silent_sources=frozenset({"manifests"}))
        assert cpus_of(state_manager.state, "a") == "app=1-2"
        (released,) = reconcile(state_manager, B, cgroups_seen=True)
        assert (released.event, released.pod.uid) == (DecisionKind.RELEASED, "a")
        assert str(state_manager.state.grants.cpu.default) == "0-2,6-7"


def test_orphaned_allocation_is_adopted_when_source_lists_the_pod(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, B)
        before = state_manager.state.grants
        state_manager.snapshot = replace(state_manager.snapshot, state=replace(state_manager.state, pods={}))
        reconcile(state_manager, A, B, cgroups_seen=True)
        assert (list(state_manager.state.pods), state_manager.state.grants) == (["a", "b"], before)

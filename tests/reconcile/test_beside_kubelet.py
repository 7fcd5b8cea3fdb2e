"""Tests of kubelet-managed pods: none is rejected or moved, and missing allocations are reported and retried."""

from dataclasses import replace

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, Resize, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.policies.resize.state import Actuation, effective_requests
from pinfold.reconcile.decide import settle
from pinfold.reconcile.observation import DecisionKind, Observation
from tests.harness.nodes import cpus_of, memory_of, named, node
from tests.harness.pods import app, guaranteed, init, spelt
from tests.policies.cpu_machines import regular
from tests.policies.nodes import machine, managers
from tests.reconcile.deciding import DecidingNode
from tests.reconcile.kubelet_node import CAPACITY


class Node(DecidingNode):
    """A node with eight CPUs (CPU 0 reserved), and the pods that its kubelet lists."""

    def __init__(self, managers: Managers | None = None) -> None:
        super().__init__(managers or node(regular(8)), CAPACITY)

    def reconcile(
        self, *wanted: DesiredPod, silent: str = "", alive: str = "", paused: bool = False, retry: bool = False
    ) -> list[tuple[DecisionKind, str]]:
        seen = Observation(
            wanted, frozenset(silent.split()), frozenset((uid, "") for uid in alive.split()), (), 1.0, None, paused
        )
        return [(each.event, each.pod.name) for each in self.decide(seen, retry=retry)]

    @property
    def cpus(self) -> str:
        return cpus_of(self.state.grants)

    @property
    def marks(self) -> dict[str, str]:
        """Return the degraded reason by pod."""
        records = self.state.pods.values()
        return {record.pod.name: record.degraded.reason for record in records if record.degraded is not None}


RESIZED = [
    (event, "a")
    for event in (DecisionKind.RESIZE_REQUESTED, DecisionKind.RESIZE_STARTED, DecisionKind.RESIZE_COMPLETED)
]


def listed(name: str, cpus: str = "", *, terminal: bool = False, running: str = "", deleted: str = "") -> DesiredPod:
    pod: Pod = named(name, guaranteed(cpus) if cpus else app())
    return DesiredPod(replace(pod, deletion_timestamp=deleted), "kubelet", terminal=terminal, running=running)


def test_pod_that_does_not_fit_runs_unplaced_in_shared_pool() -> None:
    here = Node()
    assert here.reconcile(listed("a", "5"), listed("b", "4")) == [
        (DecisionKind.ADMITTED, "a"),
        (DecisionKind.UNPLACED, "b"),
    ]
    mark = here.state.pods["b"].unplaced
    assert mark is not None
    assert mark.reason == "UnexpectedAdmissionError"
    assert "requested=4, available=2" in mark.message
    unplaced = here.plan.decisions[1]
    assert unplaced.reason == mark.reason
    assert mark.message == f"not enough cpus available to satisfy request: requested=4, available=2 ({unplaced.hint})"
    assert here.cpus == "a/app=1-5 shared=0,6-7"


def test_unplaced_pod_gets_exclusive_cpus_when_cpus_become_free() -> None:
    here = Node()
    here.reconcile(listed("a", "5"), listed("b", "4"))
    before = here.state
    assert here.reconcile(listed("a", "5"), listed("b", "4")) == []
    assert here.state is before
    assert here.reconcile(listed("b", "4")) == [(DecisionKind.RELEASED, "a"), (DecisionKind.PLACED, "b")]
    assert here.state.pods["b"].unplaced is None
    assert here.state.pods["b"].first.cpus.keys() == {"app"}
    assert here.cpus == "b/app=1-4 shared=0,5-7"


def test_unplaced_pod_takes_precedence_over_new_pod() -> None:
    here = Node()
    here.reconcile(listed("a", "5"), listed("b", "4"))
    happened = here.reconcile(listed("c", "4"), listed("b", "4"))
    assert happened == [(DecisionKind.RELEASED, "a"), (DecisionKind.PLACED, "b"), (DecisionKind.UNPLACED, "c")]


def test_terminating_unplaced_pod_is_not_placed() -> None:
    here = Node()
    here.reconcile(listed("a", "5"), listed("b", "4"))
    assert here.reconcile(listed("b", "4", deleted="2026-01-01T00:00:00Z")) == [
        (DecisionKind.RELEASED, "a"),
        (DecisionKind.TERMINATING, "b"),
    ]
    assert here.cpus == "shared=0-7"


def test_unplaced_pod_is_retried_after_scale_down() -> None:
    here = Node()
    here.reconcile(listed("a", "5"), listed("b", "4"))
    assert here.reconcile(listed("a", "5"), listed("b", "2")) == [(DecisionKind.PLACED, "b")]
    assert here.cpus == "a/app=1-5 b/app=6-7 shared=0"


def test_node_fit_is_not_checked_for_kubelet_pods() -> None:
    here = Node()
    large = DesiredPod(named("large", app("cpu=20")), "kubelet")
    assert here.reconcile(large) == [(DecisionKind.ADMITTED, "large")]
    assert here.reconcile(large, DesiredPod(named("ours", app("cpu=20")), "manifests"))[0] == (
        DecisionKind.REFUSED,
        "ours",
    )


def test_terminating_pod_keeps_cpus_until_containers_stop() -> None:
    here = Node()
    here.reconcile(listed("a", "2", running="app"))
    assert here.state.pods["a"].phase is PodPhase.RUNNING
    assert here.reconcile(listed("a", "2", deleted="2026-01-01T00:00:00Z")) == [(DecisionKind.TERMINATING, "a")]
    assert here.plan.decisions[0].message == "the pod keeps its allocation until its containers have stopped"
    assert here.reconcile(alive="a") == []
    assert here.cpus == "a/app=1-2 shared=0,3-7"
    assert here.reconcile() == [(DecisionKind.RELEASED, "a")]


def test_pod_discovered_while_terminating_gets_allocation() -> None:
    here = Node()
    assert here.reconcile(listed("a", "2", running="app", deleted="2026-01-01T00:00:00Z")) == [
        (DecisionKind.ADMITTED, "a")
    ]
    assert here.state.pods["a"].phase is PodPhase.TERMINATING
    assert here.cpus == "a/app=1-2 shared=0,3-7"


def test_running_pod_keeps_allocation_when_missing_from_one_pod_list() -> None:
    here = Node()
    here.reconcile(listed("a", "2", running="app"))
    before = here.state
    assert here.reconcile(alive="a") == []
    assert here.reconcile(listed("a", "2", running="app")) == []
    assert here.state is before
    assert here.state.pods["a"].phase is PodPhase.RUNNING
    assert here.cpus == "a/app=1-2 shared=0,3-7"


@pytest.mark.parametrize("alive", ["", "a"])
def test_terminal_pod_is_released_once_its_containers_stop(alive: str) -> None:
    here = Node()
    here.reconcile(listed("a", "2"))
    expected = (DecisionKind.TERMINATING if alive else DecisionKind.RELEASED, "a")
    assert here.reconcile(listed("a", "2", terminal=True), alive=alive) == [expected]
    assert here.reconcile(listed("a", "2", terminal=True)) == ([(DecisionKind.RELEASED, "a")] if alive else [])
    assert here.cpus == "shared=0-7"


def test_a_terminal_pod_is_never_admitted() -> None:
    here = Node()
    assert here.reconcile(listed("done", "2", terminal=True)) == []
    assert not here.state.pods


def test_unreachable_pod_source_does_not_release_allocations() -> None:
    here = Node()
    here.reconcile(listed("a", "2"))
    assert here.reconcile(silent="kubelet") == []
    assert here.cpus == "a/app=1-2 shared=0,3-7"


def test_pod_source_is_updated_when_another_source_lists_the_pod() -> None:
    """Imported records have the source `apiserver`; if only the kubelet is configured, it takes them over."""
    here = Node()
    here.reconcile(replace(listed("a", "2"), source="apiserver"))
    here.reconcile(listed("a", "2"), silent="")
    assert here.state.pods["a"].source == "kubelet"


def test_pod_is_degraded_when_kubelet_accepts_resize_that_does_not_fit() -> None:
    here = Node(node(regular(8)))
    here.reconcile(listed("a", "2"), listed("b", "4"))
    here.reconcile(listed("a", "5"), listed("b", "4"))
    record = here.state.pods["a"]
    assert record.resize.state is ResizeState.NONE
    assert record.degraded is not None
    assert record.degraded.reason == "ResizeDoesNotFit"
    assert here.cpus == "a/app=1-2 b/app=3-6 shared=0,7"
    here.reconcile(listed("a", "2"), listed("b", "4"))
    assert here.state.pods["a"].degraded is None


def test_accepted_resize_is_applied_once_cpus_are_free() -> None:
    here = Node()
    here.reconcile(listed("a", "2"), listed("b", "4"))
    assert here.reconcile(listed("a", "3"), listed("b", "4")) == RESIZED
    assert here.cpus == "a/app=1-2,7 b/app=3-6 shared=0"
    here.reconcile(listed("a", "5"), listed("b", "4"))
    assert here.marks == {"a": "ResizeDoesNotFit"}
    assert here.reconcile(listed("a", "5")) == [(DecisionKind.RELEASED, "b")]
    assert here.cpus == "a/app=1-4,7 shared=0,5-6"
    assert here.marks == {}


def test_accepted_resize_can_shrink_pod_below_initial_allocation() -> None:
    """The kubelet has accepted the resize, so pinfold allocates no more than the pod's new size."""
    here = Node()
    here.reconcile(listed("a", "4"), listed("b", "4"))
    assert here.reconcile(listed("a", "2"), listed("b", "4")) == [*RESIZED, (DecisionKind.PLACED, "b")]
    assert here.cpus == "a/app=1-2 b/app=3-6 shared=0,7"
    assert str(here.state.pods["a"].first.cpus["app"]) == "1-2"
    assert here.marks == {}


@pytest.mark.parametrize(
    ("old", "new", "cpus"), [("1500m", "2", "a/app=1-2 shared=0,3-7"), ("200m", "400m", "shared=0-7")]
)
def test_shared_pod_gets_exclusive_cpus_after_qualifying_resize(old: str, new: str, cpus: str) -> None:
    here = Node()
    here.reconcile(listed("a", old))
    assert here.reconcile(listed("a", new))[:3] == RESIZED
    assert here.cpus == cpus
    assert here.marks == {}


def test_resize_during_pause_is_applied_after_resume() -> None:
    here = Node()
    here.reconcile(listed("a", "2"))
    here.reconcile(listed("a", "3"), paused=True)
    assert here.cpus == "a/app=1-2 shared=0,3-7"
    assert here.marks == {"a": "ResizeDoesNotFit"}
    here.reconcile(listed("a", "3"), retry=True)
    assert here.cpus == "a/app=1-3 shared=0,4-7"


def test_kubelet_status_determines_when_resize_completes() -> None:
    here = Node()
    small, large = listed("a"), listed("a", "1500m")
    here.reconcile(large)
    shrinking = replace(small, resize=Resize(ResizeState.IN_PROGRESS, actual=large.pod))
    assert [event for event, _ in here.reconcile(shrinking)] == [
        DecisionKind.RESIZE_REQUESTED,
        DecisionKind.RESIZE_STARTED,
    ]
    assert settle(here.state, Actuation()).decisions == ()
    assert str(effective_requests(here.state.pods["a"])["cpu"]) == "1500m"
    assert here.reconcile(small) == [(DecisionKind.RESIZE_COMPLETED, "a")]
    assert "cpu" not in effective_requests(here.state.pods["a"])


def test_unplaced_pod_waits_for_memory_of_shrinking_pod() -> None:
    here = Node(node(regular(8), memory_policy="Static", memory_gib=8, topology_policy="single-numa-node"))
    small, late = listed("a", "1"), DesiredPod(named("late", guaranteed("1", "4Gi")), "kubelet")
    here.reconcile(small)
    shrinking = replace(small, resize=Resize(ResizeState.ERROR, actual=named("a", guaranteed("1", "6Gi"))))
    here.reconcile(shrinking)
    assert here.reconcile(shrinking, late) == [(DecisionKind.UNPLACED, "late")]
    assert (DecisionKind.PLACED, "late") in here.reconcile(small, late)


def test_pending_resize_is_not_allocated_even_when_cpus_are_free() -> None:
    here = Node()
    pod = listed("a", "2")
    wanted = Resize(ResizeState.INFEASIBLE, message="no such node", desired=listed("a", "3").pod)
    here.reconcile(pod)
    assert here.reconcile(replace(pod, resize=wanted)) == [
        (DecisionKind.RESIZE_REQUESTED, "a"),
        (DecisionKind.RESIZE_INFEASIBLE, "a"),
    ]
    before = here.state
    assert here.reconcile(replace(pod, resize=wanted), retry=True) == []
    assert here.state is before
    assert here.reconcile(pod) == [(DecisionKind.RESIZE_WITHDRAWN, "a")]
    assert here.cpus == "a/app=1-2 shared=0,3-7"


def test_paused_agent_makes_no_exclusive_allocations() -> None:
    here = Node()
    ours = DesiredPod(named("ours", guaranteed("1")), "manifests")
    happened = here.reconcile(listed("a", "2"), ours, listed("shared"), paused=True)
    assert happened == [(DecisionKind.UNPLACED, "a"), (DecisionKind.REFUSED, "ours"), (DecisionKind.ADMITTED, "shared")]
    assert {each.reason for each in here.plan.decisions if each.reason} == {"Paused"}
    assert here.cpus == "shared=0-7"
    assert here.reconcile(listed("a", "2"), listed("shared"), paused=True, retry=True) == []
    assert here.reconcile(listed("a", "2"), listed("shared"), retry=True) == [(DecisionKind.PLACED, "a")]


def test_pod_keeps_init_container_memory_after_app_container_starts() -> None:
    """The pod keeps the larger of its init and other requests, because init containers rerun in a recreated sandbox."""
    here = Node(node(regular(8), memory_policy="Static"))
    sizes = "cpu=1 memory=4Gi"
    pod = named("a", init(sizes, sizes), guaranteed("1"))
    here.reconcile(DesiredPod(pod, "kubelet"))
    held = memory_of(here.state.grants, "a")
    assert held == "init=3@0 app=1@0"
    for running in ("init", "app"):
        assert here.reconcile(DesiredPod(pod, "kubelet", running=running)) == []
        assert memory_of(here.state.grants, "a") == held
    assert spelt(effective_requests(here.state.pods["a"])) == "cpu=1 memory=4Gi"


def test_unused_cpus_are_released_after_init_container_terminates() -> None:
    here = Node(managers(machine({0: "0-3", 1: "4-7"})))
    first = DesiredPod(named("a", init(cpu := "cpu=1 memory=1Gi", cpu), guaranteed("4")), "kubelet")
    second = listed("b", "3")
    assert here.reconcile(first, second) == [(DecisionKind.ADMITTED, "a"), (DecisionKind.UNPLACED, "b")]
    assert here.cpus == "a/init=1 a/app=4-7 shared=0,2-3"
    assert here.reconcile(replace(first, running="init"), second) == []
    assert here.reconcile(replace(first, running="app"), second) == [(DecisionKind.PLACED, "b")]
    assert here.cpus == "a/init=4 a/app=4-7 b/app=1-3 shared=0"


def test_running_pod_keeps_cpus_allocated_for_larger_init_container() -> None:
    here = Node()
    large = DesiredPod(named("a", init(cpu := "cpu=4 memory=1Gi", cpu), guaranteed("1")), "kubelet", running="app")
    here.reconcile(large)
    assert here.cpus == "a/init=1-4 a/app=1 shared=0,5-7"
    assert here.reconcile(large) == []
    assert here.cpus == "a/init=1-4 a/app=1 shared=0,5-7"


def test_imported_static_pod_is_renamed_to_match_kubelet() -> None:
    here = Node()
    here.reconcile(DesiredPod(named("web", guaranteed("2")), "manifests"))
    listed = DesiredPod(replace(named("web", guaranteed("2")), name="web-node-a"), "kubelet")
    assert here.reconcile(listed) == []
    assert here.state.pods["web"].pod.name == "web-node-a"
    assert here.state.manifest_uids == {}
    assert cpus_of(here.state.grants) == "web/app=1-2 shared=0,3-7"
    assert here.reconcile(listed) == []

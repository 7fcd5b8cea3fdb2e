"""Tests of admitted pods over successive reconciliations: when allocations are kept and when they are released."""

from dataclasses import replace

from pinfold.model.state import PodPhase
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.decide import decide, start_container
from pinfold.reconcile.observation import DecisionKind, Observation
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import A, B, C, Node, pod_without_uid


def test_cpus_of_last_pod_are_released_immediately() -> None:
    """kubernetes#107074: the allocation is released without waiting for another pod's admission."""
    here = Node(node(regular(4)))
    here.reconcile(A)
    assert here.reconcile() == "released a"
    assert here.cpus == "shared=0-3"
    assert (here.state.pods, here.state.manifest_uids) == ({}, {})


def test_a_pod_keeps_its_grant_until_its_containers_have_stopped() -> None:
    here = Node()
    here.reconcile(A)
    seen = Observation(alive=frozenset({("a", "app")}))
    (terminating,) = decide(here.managers, here.node, here.state, seen, {}).decisions
    assert terminating.message == "waiting for the pod's containers to stop"
    assert here.reconcile(alive=seen.alive) == "terminating a"
    assert here.reconcile(alive=frozenset({("a", "app")})) == ""
    assert (here.state.pods["a"].phase, here.cpus) == (PodPhase.TERMINATING, "a/app=1-2 shared=0,3-7")
    assert here.reconcile() == "released a"


def test_unlisted_pods_are_released_only_when_source_is_reachable() -> None:
    here = Node()
    here.reconcile(A)
    assert here.reconcile(silent_sources=frozenset({"manifests"})) == ""
    assert here.cpus == "a/app=1-2 shared=0,3-7"
    assert here.reconcile() == "released a"


def test_stale_pod_list_from_unreachable_source_is_ignored() -> None:
    here = Node()
    here.reconcile(DesiredPod(A, fingerprint="one"))
    before = here.state
    silent = frozenset({"manifests"})
    assert here.reconcile(DesiredPod(A, fingerprint="two"), silent_sources=silent, cgroups_seen=True) == ""
    assert here.state is before


def test_unreachable_source_does_not_delay_release_of_other_pods() -> None:
    here = Node()
    here.reconcile(DesiredPod(A, "apiserver"), B)
    assert here.reconcile(silent_sources=frozenset({"apiserver"})) == "released b"
    assert here.cpus == "a/app=1-2 shared=0,3-7"


def test_unlisted_running_pod_keeps_its_allocation() -> None:
    here = Node()
    here.reconcile(DesiredPod(A, "apiserver"))
    before = here.state
    alive = frozenset({("b", "app"), ("a", "app")})
    assert here.reconcile(sources=frozenset({"manifests"}), cgroups_seen=True, alive=alive) == ""
    assert here.state is before


def test_unknown_pod_without_containers_loses_allocation() -> None:
    here = Node()
    here.reconcile(A, B)
    here.state = replace(here.state, pods={"b": here.state.pods["b"]})
    assert here.reconcile(B, cgroups_seen=True) == "released a"
    (released,) = here.plan.decisions
    assert (released.event, released.pod.uid, released.pod.name) == (DecisionKind.RELEASED, "a", "a")
    assert released.message == "no pod source reports the pod, and it has no running containers"
    assert here.cpus == "b/app=3-6 shared=0-2,7"


def test_pod_source_is_updated_when_another_source_lists_the_pod() -> None:
    here = Node()
    here.reconcile(DesiredPod(A, "apiserver"))
    assert here.reconcile(A, silent_sources=frozenset({"apiserver"})) == ""
    assert here.state.pods["a"].source == "manifests"
    assert here.reconcile() == "released a"


def test_restarted_container_keeps_its_allocation() -> None:
    """kubernetes#90303: allocations are keyed by pod and container name, not by container instance."""
    here = Node()
    here.reconcile(A)
    started = start_container(here.state, "a", "app")
    assert started.pods["a"].phase is PodPhase.RUNNING
    again = start_container(started, "a", "app")
    assert again is started
    here.state = again
    assert here.reconcile(A, alive=frozenset()) == ""
    assert here.cpus == "a/app=1-2 shared=0,3-7"


def test_non_resize_edit_recreates_pod() -> None:
    here = Node()
    here.reconcile(DesiredPod(pod_without_uid("web"), fingerprint="one"), fresh_uids=["u1"])
    assert (
        here.reconcile(DesiredPod(pod_without_uid("web"), fingerprint="two"), fresh_uids=["u2"])
        == "released web, admitted web"
    )
    assert list(here.state.pods) == ["u2"]


def test_pod_deleted_by_force_gives_up_its_cpus_only_for_a_pod_that_needs_them() -> None:
    here, (a, b, c) = Node(), (DesiredPod(each, "apiserver") for each in (A, B, C))
    here.reconcile(a, b)
    running = {"alive": frozenset({("a", ""), ("b", "")})}
    assert here.reconcile(b, **running, deleted=("a",)) == ""
    huge = DesiredPod(named("huge", guaranteed("6")), "apiserver")
    assert here.reconcile(b, huge, **running, deleted=("a",)) == "unplaced huge"
    assert here.reconcile(b, c, **running) == "released huge, unplaced c"  # it is only missing from the list
    assert here.reconcile(b, c, **running, deleted=("a",)) == "released a, placed c"
    assert here.cpus == "b/app=3-6 c/app=1-2,7 shared=0"

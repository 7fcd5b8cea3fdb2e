"""Tests of `explain`: requests, free resources and owners per NUMA node, what would fit, and which pods to delete."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.explain.rules.derivation import MAX_CANDIDATES, Derivation, Nearest, derive
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, Grants, PodRecord, State
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.managers import Managers, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.topology.display.text import format_bytes
from tests.harness.nodes import GIB, admitted, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular

TWO = regular(16, numa=2)


def explain_admission(managers: Managers, running: Sequence[Pod], pod: Pod) -> Derivation:
    grants = admitted(managers, *running)
    owners = {each.uid: f"default/{each.name}" for each in running}

    def judge(held: Grants, changed: Pod) -> AdmissionResult:
        return admit(managers, held, changed)

    return derive(managers, grants, pod, admit(managers, grants, pod), owners, judge)


def small_pods(count: int, cpus: str = "1") -> list[Pod]:
    return [named(f"p{number}", guaranteed(cpus, "1Mi")) for number in range(count)]


def test_shows_capacity_and_usage_of_each_numa_node() -> None:
    managers = node(TWO, memory_policy="Static", topology_policy="single-numa-node", memory_gib=8)
    held = [named("a", guaranteed("3", "2Gi")), named("b", guaranteed("6", "1Gi"))]
    cpu, memory = explain_admission(managers, held, named("p", guaranteed("4", "3Gi"))).resources
    assert [(n.node, n.capacity, n.free, n.held) for n in cpu.nodes] == [
        (0, 7, 4, {"default/a": 3}),
        (1, 8, 2, {"default/b": 6}),
    ]
    assert (cpu.asked, cpu.free, memory.asked) == (4, 6, 3 * GIB)
    assert [(n.node, n.free // GIB, dict(n.held)) for n in memory.nodes] == [
        (0, 5, {"default/a": 2 * GIB}),
        (1, 7, {"default/b": GIB}),
    ]


@pytest.mark.parametrize(
    ("policy", "running", "ask", "nearest"),
    [
        pytest.param("single-numa-node", small_pods(12), "5", Nearest("app", "cpu", 5, 3), id="the largest that fits"),
        pytest.param("none", small_pods(15), "2", None, id="nothing is left"),
        pytest.param("none", [], "40", Nearest("app", "cpu", 40, 15), id="the whole node"),
    ],
)
def test_suggests_largest_request_that_would_fit(
    policy: str, running: list[Pod], ask: str, nearest: Nearest | None
) -> None:
    managers = node(TWO, topology_policy=policy)
    found = explain_admission(managers, running, named("p", guaranteed(ask)))
    assert not found.admitted
    assert found.nearest == nearest


def test_suggested_cpu_count_is_allocatable() -> None:
    managers = node(regular(16, smt=2), "0-1,8-9", cpu_options={"full-pcpus-only": "true"})
    assert explain_admission(managers, [], named("p", guaranteed("14"))).nearest == Nearest("app", "cpu", 14, 12)


def test_suggested_hugepages_amount_is_whole_pages() -> None:
    pages = "cpu=1 memory=1Gi hugepages-1Gi"
    managers = node(regular(8), memory_policy="Static", memory_gib=8, hugepages={"1Gi": 4})
    nearest = explain_admission(managers, [], named("p", app(f"{pages}=6Gi", f"{pages}=6Gi"))).nearest
    assert nearest == Nearest("app", "hugepages-1Gi", 6 * GIB, 4 * GIB)


def test_suggests_smaller_memory_request_when_cpus_fit() -> None:
    managers = node(regular(8), memory_policy="Static", memory_gib=8)
    nearest = explain_admission(managers, [], named("p", guaranteed("1", "9Gi"))).nearest
    assert nearest == Nearest("app", "memory", 9 * GIB, 7 * GIB)


def test_lists_pods_that_could_each_be_deleted_to_make_room() -> None:
    managers = node(regular(8))
    running = [named("small", guaranteed("1")), named("large", guaranteed("4")), named("also", guaranteed("2"))]
    found = explain_admission(managers, running, named("p", guaranteed("2")))
    assert found.pods_in_the_way == ("default/large", "default/also")
    assert found.all_in_the_way == ()


def test_suggests_deleting_several_newest_pods_to_make_room() -> None:
    managers = node(regular(8))
    found = explain_admission(managers, small_pods(7), named("p", guaranteed("3")))
    assert found.pods_in_the_way == ()
    assert found.all_in_the_way == ("default/p6", "default/p5", "default/p4")


def test_list_of_pods_to_delete_is_minimal() -> None:
    """Only deleting pods from the same NUMA node makes room."""
    managers = node(TWO, topology_policy="single-numa-node")
    running = [named(f"p{n}", guaranteed("3", "1Mi")) for n in range(4)]  # two on each node
    found = explain_admission(managers, running, named("p", guaranteed("7")))
    assert found.all_in_the_way == ("default/p3", "default/p2")


def test_suggests_no_deletions_when_pod_exceeds_node_capacity() -> None:
    found = explain_admission(node(regular(8)), small_pods(3), named("p", guaranteed("8")))
    assert (found.pods_in_the_way, found.all_in_the_way) == ((), ())
    assert found.nearest == Nearest("app", "cpu", 8, 4)


@pytest.mark.parametrize(
    ("policy", "pod", "rule"),
    [
        ("none", named("p", guaranteed("2")), "topologyManagerPolicy none requires no NUMA alignment"),
        (
            "restricted",
            named("p", guaranteed("2")),
            "topologyManagerPolicy restricted found a preferred NUMA alignment",
        ),
        (
            "best-effort",
            named("p", guaranteed("7")),
            "topologyManagerPolicy best-effort found no preferred NUMA alignment",
        ),
        ("none", named("p", guaranteed("20")), "the requested CPUs and memory must be free"),
        ("none", named("a", guaranteed("2")), "already admitted; its allocation is unchanged"),
    ],
)
def test_explanation_names_rule_that_decided_admission(policy: str, pod: Pod, rule: str) -> None:
    managers = node(TWO, topology_policy=policy)
    running = [named("a", guaranteed("4")), named("b", guaranteed("4"))]
    assert explain_admission(managers, running, pod).rule.startswith(rule)


def test_pod_without_exclusive_cpus_is_reported_as_admitted() -> None:
    found = explain_admission(node(TWO), [], named("p", app("cpu=1", "cpu=2")))
    assert found.admitted
    assert [report.asked for report in found.resources] == [0]


@pytest.mark.long(light=True)
def test_number_of_trial_admissions_is_bounded() -> None:
    managers = node(regular(512))
    running = small_pods(MAX_CANDIDATES + 50, "2")
    tried = 0
    grants = admitted(managers, *running)
    pod = named("p", guaranteed("511"))

    def judge(held: Grants, changed: Pod) -> AdmissionResult:
        nonlocal tried
        tried += 1
        return admit(managers, held, changed)

    derive(managers, grants, pod, admit(managers, grants, pod), {each.uid: each.name for each in running}, judge)
    assert tried <= 2 * MAX_CANDIDATES + 30


@pytest.mark.parametrize(
    ("running", "said"),
    [
        pytest.param([], "alignment of app: NUMA 0\n", id="CPUs match the hint"),
        pytest.param(
            small_pods(5),
            "alignment of app: NUMA 0, not preferred; its CPUs are on NUMA 0,1\n",
            id="CPUs outside the hint",
        ),
    ],
)
def test_reports_actual_numa_placement_when_it_differs_from_topology_hint(running: list[Pod], said: str) -> None:
    """Only node 0 has memory; node 1 and the empty node 2 have none."""
    managers = node(TWO, topology_policy="best-effort", memory_policy="Static")
    memory = {0: {"memory": 64 * GIB}, 1: {"memory": 0}, 2: {"memory": 0}}
    managers = start(replace(managers.machine, numa_memory=memory), managers.config)
    state = State(Epoch(1, "a"), grants=admitted(managers, *running))
    room = NodeCapacity({}, dict.fromkeys(("cpu", "memory", "pods"), Quantity.of(2**50)))
    text = explain(snapshot_of(managers, room, state), named("p", guaranteed("4", "4Gi"))).text
    assert said in text
    assert f"of {format_bytes(0)} free" not in text


ROOM = NodeCapacity({}, dict.fromkeys(("cpu", "memory", "pods"), Quantity.of(2**50)))


def explanation_text(managers: Managers, running: Sequence[Pod], holding: Sequence[Pod], pod: Pod) -> str:
    """Return the `explain` output for a pod, on a node with running pods of which some have their allocation."""
    records = {each.uid: PodRecord(each) for each in running}
    return explain(
        snapshot_of(managers, ROOM, State(Epoch(1, "a"), grants=admitted(managers, *holding), pods=records)), pod
    ).text


def test_pod_admitted_before_static_policy_is_shown_with_shared_cpus() -> None:
    pod = named("db", guaranteed("2"))
    text = explanation_text(node(regular(8)), [pod], [], pod)
    assert "  app  CPUs 0-7 (shared)" in text
    assert "admitted under an earlier configuration of the node\n    to fix: recreate the pod" in text
    assert "recreate" not in explanation_text(node(regular(8)), [pod], [pod], pod)


def test_edited_manifest_is_evaluated_as_replacement_for_running_pod() -> None:
    """The edited pod's five CPUs fit on the seven-CPU node once the running pod's three CPUs are released."""
    pod, other = named("db", guaranteed("3")), named("web", guaranteed("2"))
    text = explanation_text(node(regular(8)), [pod, other], [pod, other], replace(named("db", guaranteed("5")), uid=""))
    assert text.startswith("pod default/db  Guaranteed, admitted\n")
    assert "a pod with this name is running" in text


def test_explains_that_none_cpu_policy_allocates_no_exclusive_cpus() -> None:
    text = explanation_text(node(regular(8), cpu_policy="none"), [], [], named("db", guaranteed("2")))
    assert "rule: cpuManagerPolicy is none: no container gets exclusive CPUs" in text


def test_paused_agent_explains_that_it_allocates_no_exclusive_cpus() -> None:
    managers = node(TWO)
    state = State(Epoch(1, "a"), grants=admitted(managers))
    asked = explain(snapshot_of(managers, ROOM, state, is_paused=True), named("p", guaranteed("2")))
    assert not asked.verdict.admitted
    assert (asked.encoded["reason"], asked.encoded["nearest"]) == ("Paused", None)
    assert "NUMA 0: 0 of 7 assignable CPUs free" in asked.text
    assert explain(snapshot_of(managers, ROOM, state, is_paused=True), named("q", app("cpu=2"))).verdict.admitted

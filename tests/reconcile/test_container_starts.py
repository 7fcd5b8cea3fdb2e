"""The cpuset with which a running container has started is recorded, and the container keeps one of those CPUs."""

from dataclasses import replace

import pytest

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.policies.start_cpus import list_displaced
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import Node

SMT = regular(16, smt=2)  # the sibling of CPU n is n + 8


def run(node, name, cpus) -> None:
    node.put(name, cpus)
    node.start(name)


def cpus_of(node, name) -> str:
    return str(node.state.grants.cpu.held_by(name))


def displaced(node) -> list[str]:
    return [uid for uid, _ in list_displaced(node.managers, node.state)]


def started_on(node, name) -> dict[str, str]:
    return {container: str(start.cpus) for container, start in node.state.pods[name].starts.items()}


def test_start_is_kept_through_resizes_and_renewed_by_a_restart() -> None:
    node = Node()
    node.put("db", "1")
    assert started_on(node, "db") == {}
    node.start("db")
    assert started_on(node, "db") == {"app": "1"}
    node.put("db", "3")
    node.state = decode(encode(node.state))
    node.reconcile()
    assert started_on(node, "db") == {"app": "1"}
    node.start("db", instance="2")
    assert started_on(node, "db") == {"app": "1-3"}


def test_start_is_forgotten_only_if_the_container_is_known_to_have_stopped() -> None:
    node = Node()
    node.put("db", "500m")
    node.start("db")
    node.instances = {}
    node.reconcile()
    assert started_on(node, "db") == {"app": "0-7"}
    node.instances = {("db", "app"): ()}
    node.reconcile()
    assert started_on(node, "db") == {}


def test_container_without_a_recorded_start_counts_with_its_cpus_before_the_next_decision() -> None:
    node = Node()
    node.put("db", "1")
    node.start("db")
    node.state = replace(node.state, pods={"db": replace(node.state.pods["db"], starts={})})
    node.put("db", "500m")
    assert started_on(node, "db") == {"app": "1"}


def test_new_pod_that_already_runs_counts_with_its_allocation() -> None:
    node = Node()
    node.instances = {("db", "app"): ("1",)}
    node.put("db", "1")
    assert started_on(node, "db") == {"app": "1"}


@pytest.fixture(params=["None", "Static"])
def node(request):
    """With pinned memory, a container in the shared pool is resized. Otherwise, it is admitted again."""
    return Node("best-effort", SMT, reserved="0,8", memory_policy=request.param)


def test_later_neighbor_leaves_a_first_cpu_to_a_container_in_the_shared_pool(node) -> None:
    run(node, "db", "2")
    node.put("db", "2500m")
    run(node, "other", "2")
    assert (cpus_of(node, "other"), displaced(node)) == ("2,10", [])
    node.put("other", "12")
    assert (cpus_of(node, "other"), displaced(node)) == ("2-7,10-15", [])


def test_neighbor_that_needs_every_cpu_gets_them(node) -> None:
    run(node, "db", "2")
    node.put("db", "500m")
    node.put("other", "14")
    assert (cpus_of(node, "other"), displaced(node)) == ("1-7,9-15", ["db"])


def test_neighbor_does_not_split_a_core_to_leave_a_first_cpu(node) -> None:
    run(node, "db", "1")
    node.put("half", "1")
    node.put("large", "10")
    node.put("last", "1")
    node.delete("half")
    node.put("db", "500m")
    node.put("other", "2")
    assert (cpus_of(node, "other"), displaced(node)) == ("1,9", ["db"])


@pytest.mark.parametrize(("size", "expected"), [("2", "5,13"), ("4", "5-6,13-14"), ("6", "1,5-6,9,13-14")])
def test_container_returns_from_a_fraction_to_its_first_cpus(node, size, expected) -> None:
    run(node, "earlier", "8")
    run(node, "db", "4")
    node.delete("earlier")
    node.put("db", "4500m")
    node.put("db", size)
    assert cpus_of(node, "db") == expected


def test_shared_container_is_pinned_to_cpus_of_the_pool_in_which_it_started(node) -> None:
    run(node, "batch", "6")
    run(node, "db", "500m")
    node.delete("batch")
    node.put("db", "2")
    assert cpus_of(node, "db") == "4,12"


def test_decrease_keeps_a_first_cpu_that_is_not_in_the_first_allocation(node) -> None:
    run(node, "earlier", "2")
    run(node, "db", "2")
    node.delete("earlier")
    node.put("db", "500m")
    node.put("db", "4")
    node.put("db", "2")
    assert cpus_of(node, "db") == "2,10"


def test_restarted_container_needs_its_earlier_cpus_no_more(node) -> None:
    run(node, "db", "2")
    node.put("db", "2500m")
    node.start("db", instance="2")
    node.put("other", "2")
    assert (cpus_of(node, "other"), displaced(node)) == ("1,9", [])


def test_container_that_was_always_shared_keeps_a_cpu_under_strict_reservation() -> None:
    node = Node("best-effort", SMT, reserved="0,8", cpu_options={"strict-cpu-reservation": "true"})
    run(node, "small", "2")
    run(node, "large", "10")
    node.put("last", "1")
    node.delete("small")
    run(node, "web", "500m")
    assert started_on(node, "web") == {"app": "1,9,15"}
    node.delete("large")
    node.put("next", "3")
    assert (len(node.state.grants.cpu.held_by("next")), displaced(node)) == (3, [])

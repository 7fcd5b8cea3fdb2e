"""The cpuset with which a running container has started is recorded, and the container keeps one of those CPUs."""

from __future__ import annotations

from dataclasses import replace

from pinfold.checkpoints.formats.state import decode, encode
from tests.reconcile.granted_node import Node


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

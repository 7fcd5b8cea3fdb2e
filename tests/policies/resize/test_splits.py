"""A resize that splits a pod across NUMA nodes gets one Event. The NUMA nodes have the CPUs 1-7 and 8-15, and 7 and 8 GiB."""

import pytest

from pinfold.model.devices import NodeDevices
from pinfold.reconcile.events import split_events
from tests.harness.start_gate import gated
from tests.harness.state_managers import rules
from tests.policies import nodes
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import GPU, Node

TOPOLOGY = regular(16, sockets=2, numa=2)


def full_node(policy="best-effort", **config):
    """Return a node on which `db` has 4 CPUs, and its NUMA node has one more."""
    here = Node(policy, TOPOLOGY, **config)
    here.put("db", 4)
    here.put("neighbor", 2)
    return here


def list_messages(here, step, *arguments, **keywords):
    before = here.state
    step(*arguments, **keywords)
    devices = NodeDevices({name: {"app": {GPU: masks}} for name, masks in here.gpus.items()})
    return [event.message for event in split_events(here.managers, before, here.state, devices)]


@pytest.mark.parametrize(
    ("policy", "scope", "subject"),
    [
        ("best-effort", "container", "container app"),
        ("best-effort", "pod", "the pod"),
        ("none", "pod", "container app"),
    ],
)
def test_only_the_increase_that_splits_the_pod_is_announced(policy, scope, subject):
    here = full_node(policy, topology_scope=scope)
    assert list_messages(here, here.put, "db", 5) == []
    (message,) = list_messages(here, here.put, "db", 6)
    assert message.startswith(f"after the resize, {subject} uses NUMA nodes 0-1, although the new size fits")
    assert (here.mark("db"), here.events) == ("", [])
    assert list_messages(here, here.put, "db", 7) == list_messages(here, here.reconcile) == []


def test_size_that_no_numa_node_could_hold_is_not_announced():
    here = full_node()
    assert list_messages(here, here.put, "db", 9) == []


def test_pod_that_was_admitted_on_two_numa_nodes_is_not_announced():
    here = full_node()
    here.put("other", 6)
    assert list_messages(here, here.put, "late", 3) == []
    assert here.state.grants.cpu.held_by("late").mask & 0xFF
    here.delete("other")
    assert list_messages(here, here.put, "late", 4) == []


def test_increase_that_has_waited_is_announced_when_it_gets_its_cpus():
    here = full_node()
    here.put("other", 8)
    assert (list_messages(here, here.put, "db", 6), here.mark("db")) == ([], "ResizeDoesNotFit")
    assert len(list_messages(here, here.delete, "other")) == 1


def test_container_from_the_shared_pool_is_announced_if_its_first_cpus_are_split():
    here = full_node()
    here.put("other", 6)
    here.put("web", "500m")
    assert len(list_messages(here, here.put, "web", 3)) == 1


@pytest.mark.parametrize(("memory", "count"), [("8Gi", 1), ("9Gi", 0)])
def test_pinned_memory_is_announced_if_one_numa_node_could_hold_it(memory, count):
    here = Node("best-effort", TOPOLOGY, memory_policy="Static")
    here.put("db", 2)
    assert len(list_messages(here, here.put, "db", 2, memory)) == count
    assert here.state.grants.memory.entries["db"]["app"][0].nodes == 0b11


def test_cpus_that_follow_gpus_on_two_numa_nodes_are_not_announced():
    here = Node("best-effort", TOPOLOGY)
    here.gpus["train"] = (0b01, 0b10)
    here.put("train", 1)
    assert list_messages(here, here.put, "train", 4) == []
    assert 0 < here.state.grants.cpu.held_by("train").mask & 0xFF < here.state.grants.cpu.held_by("train").mask


def test_agent_writes_the_event_once_and_not_again_after_its_restart(tmp_path):
    managers = nodes.managers(nodes.machine({0: "0-3", 1: "4-7"}), topology_policy="best-effort")
    reasons = []

    def list_resized_pod(node):
        node.kubelet.pods = [nodes.pod("db", cpu="4")]

    for prepare in (None, list_resized_pod):  # `db` starts with one CPU
        with gated(tmp_path, rules(managers), prepare=prepare) as node:
            node.list_pod(nodes.pod("db", cpu="4"), running="app")
            node.daemon.call("look", {})
            assert str(node.state_manager.state.grants.cpu.held_by("db")) == "1-4"
            reasons.append([event.reason for event in node.events])
    assert reasons == [["SplitByResize"], []]

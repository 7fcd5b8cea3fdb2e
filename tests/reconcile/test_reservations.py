"""What waiting resizes reserve, and what that costs other pods. A node has CPUs 0-7 and 8-15, and 64 GiB on each NUMA node."""

from dataclasses import replace

import click
import pytest

from pinfold.commands.status import format_node_status
from pinfold.model.state import Resize, ResizeState
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.pods.desired import DesiredPod
from pinfold.policies.resize_reservations import effective_reservations
from pinfold.reconcile.observation import Observation
from pinfold.status.formats.status_json import encode_status
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed, init, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.deciding import DecidingNode
from tests.reconcile.resizing import EXCLUSIVE, capacity


class Node(DecidingNode):
    def __init__(self, policy="single-numa-node", source="kubelet", **config):
        config = {"memory_policy": "Static", "feature_gates": EXCLUSIVE, **config}
        super().__init__(node(regular(16, numa=2), topology_policy=policy, **config), capacity("cpu=15 memory=127Gi"))
        self.source, self.pods, self.now = source, {}, 0.0

    def put(self, name, *containers, priority=None, resources=None, resize=Resize()):  # noqa: B008
        pod = replace(named(name, *containers, resources=resources), priority=priority)
        self.pods[name] = DesiredPod(pod, self.source, resize=resize)
        self.now += 1
        seen = Observation(list(self.pods.values()), now_seconds=self.now)
        self.decide(seen, retry=True)

    def reserved(self):
        """Return the CPUs, and the GiB by NUMA node, of each reservation in their order."""
        return [
            (each.pod.removeprefix("default/"), str(each.cpus), {n: size / GIB for n, size in each.memory.items()})
            for each in effective_reservations(self.managers, self.state.grants, self.state.pods.values())
        ]

    def is_placed(self, name):
        return bool(self.state.grants.cpu.held_by(name))


def both(text):
    return sized(text, text)


@pytest.mark.parametrize("source", ["kubelet", "manifests"])
@pytest.mark.parametrize("shape", ["container", "pod scope", "pod-level"])
def test_memory_that_outgrows_its_numa_node_reserves_only_what_it_lacks(shape, source):
    here = Node("best-effort", source, topology_scope="container" if shape == "container" else "pod")

    def put_db(memory):
        if shape == "pod-level":
            here.put("db", app(), resources=both(f"cpu=2 memory={memory}"))
        else:
            here.put("db", guaranteed("2", memory))

    put_db("56Gi")
    here.put("log", guaranteed("100m", "1Gi"))
    put_db("66Gi")
    assert here.reserved() == [("db", "", {0: 6, 1: 4})]
    here.put("new", guaranteed("1", "60Gi"))
    assert here.is_placed("new")
    lines = format_node_status(encode_status(here.state, here.managers, AgentRuntimeStatus()))
    assert "can span NUMA nodes 0-1 once these pods have left: default/log, default/new\n" in "\n".join(lines)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("cpu=6 memory=70Gi", "cpu=6 memory=72Gi"),
        ("cpu=5 memory=1Gi hugepages-1Gi=3Gi", "cpu=6 memory=1Gi hugepages-1Gi=3Gi"),
    ],
)
def test_unplaced_pod_that_can_never_fit_reserves_nothing(old, new):
    here = Node(hugepages={"1Gi": 2})
    for size in (old, new):
        here.put("huge", app(size, size))
    here.put("first", guaranteed("7"))
    here.put("second", guaranteed("8"))
    assert (here.reserved(), here.is_placed("first"), here.is_placed("second")) == ([], True, True)


@pytest.mark.parametrize(("memory", "expected"), [("2Gi", [("db", "3", {0: 1})]), ("70Gi", [])])
def test_resize_that_the_kubelet_defers_reserves_only_if_it_can_fit(memory, expected):
    here = Node()
    here.put("db", guaranteed("2"))
    here.put("db", guaranteed("2"), resize=Resize(ResizeState.DEFERRED, desired=named("db", guaranteed("3", memory))))
    assert here.reserved() == expected


def test_cpus_of_an_init_container_count_as_the_pods_own():
    here = Node(memory_policy="None")
    first = init(*["cpu=3 memory=1Gi"] * 2)
    here.put("db", first, guaranteed("1"))
    here.put(
        "db", first, guaranteed("1"), resize=Resize(ResizeState.DEFERRED, desired=named("db", first, guaranteed("4")))
    )
    assert here.reserved() == [("db", "4", {})]


def test_what_one_container_gives_up_counts_for_another():
    here = Node()
    old = guaranteed("3", "5Gi", "a"), guaranteed("1", "1Gi", "b")
    new = guaranteed("1", "2Gi", "a"), guaranteed("4", "6Gi", "b")
    here.put("db", *old)
    here.put("db", *old, resize=Resize(ResizeState.DEFERRED, desired=named("db", *new)))
    assert here.reserved() == [("db", "5", {0: 2})]


@pytest.mark.parametrize(("priority", "first"), [(1, "early"), (5, "early"), (9, "late")])
def test_resize_with_the_higher_priority_reserves_first_and_then_the_older_one(priority, first):
    here, priorities = Node(), {"early": 5, "late": priority}
    for name in ("late", "early"):
        here.put(name, guaranteed("1"), priority=priorities[name])
    here.put("neighbor", guaranteed("3"))
    for name in ("early", "late"):
        here.put(name, guaranteed("4"), priority=priorities[name])
    assert here.reserved() == [(first, "6-7", {})]


def test_status_shows_each_reservation_and_its_owner():
    here = Node()
    for name, cpus in ("a", "1"), ("neighbor", "4"), ("b", "3"), ("other", "4"):
        here.put(name, guaranteed(cpus))
    here.put("neighbor", guaranteed("4", "60Gi"))
    here.put("a", guaranteed("4", "4Gi"))
    here.put("b", guaranteed("5"))
    status = encode_status(here.state, here.managers, AgentRuntimeStatus())
    assert {each["name"]: each["reservation"] for each in status["pods"]} == {
        "a": {"cpus": "6-7", "memory": [{"type": "memory", "size": 2 * GIB, "numa": [0]}]},
        "b": {"cpus": "15", "memory": []},
        "neighbor": None,
        "other": None,
    }
    assert [
        line for line in click.unstyle("\n".join(format_node_status(status))).splitlines() if " set aside " in line
    ] == [
        "default/a has room set aside for its resize: CPUs 6-7, 2 GiB on NUMA 0",
        "default/b has room set aside for its resize: CPU 15",
    ]

"""`explain` and `status` name a memory group that has split a pod's CPUs, and no other."""

from dataclasses import replace

import pytest

from pinfold.commands.status import format_node_status
from pinfold.explain.display.explanation import explain
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.status.node_view import NodeView
from tests.docs.pages import ROOT, marked
from tests.harness.nodes import PODS_ON, named, node
from tests.harness.pods import app, guaranteed, init
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE
from tests.status.views import released

ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "hugepages-1Gi", "pods")})
DB = named("db", guaranteed("28", "4Gi"))
LABEL = "split in a memory group: "


class Host:
    """A host whose NUMA nodes have 32 CPUs and 16 GiB each. One core is reserved."""

    def __init__(self, numa=2, **config):
        self.managers = node(
            regular(32 * numa, sockets=2, numa=numa, smt=2),
            f"0,{16 * numa}",
            memory_gib=16,
            feature_gates={**EXCLUSIVE, **PODS_ON},
            **{"memory_policy": "Static", "topology_policy": "best-effort", **config},
        )
        self.state = replace(EMPTY_STATE, grants=fresh(self.managers))
        self.pods = {}

    def add(self, *pods):
        for pod in pods:
            self.pods[pod.uid] = pod
            self._decide()
        return self

    def remove(self, name):
        del self.pods[name]
        self._decide()
        assert name not in self.state.pods
        return self

    def _decide(self):
        plan = decide(self.managers, ROOM, self.state, Observation(list(map(DesiredPod, self.pods.values()))), {})
        assert not plan.refused
        self.state = plan.state

    def count_cpus(self, name="db"):
        held = self.state.grants.cpu.held_by(name).mask
        return [(held & mask).bit_count() for mask in self.managers.machine.topology.numa_masks.values()]

    def view(self, devices=NO_DEVICES):
        return NodeView(state=self.state, managers=self.managers, capacity=ROOM, devices=devices)

    def status(self, *, devices=NO_DEVICES):
        return self.view(devices).status()

    def explain(self, pod, devices=NO_DEVICES):
        notes = explain(snapshot_of(self.managers, ROOM, self.state, devices=devices), pod).encoded["notes"]
        return "".join(note.removeprefix(LABEL) for note in notes if note.startswith(LABEL))

    def note(self, devices=NO_DEVICES):
        """Return the note of the running pod db, after checking that both commands agree."""
        (entry,) = (pod for pod in self.status(devices=devices)["pods"] if pod["name"] == "db")
        assert entry.get("splitInMemoryGroup", "") == self.explain(self.pods["db"], devices)
        return entry.get("splitInMemoryGroup", "")

    def admit(self, pod):
        """Admit the pod db, and return its note, after checking that the manifest had the same."""
        before = self.explain(pod)
        assert self.add(pod).note() == before
        return before


def with_group(numa=2, large=None, **config):
    """Return a host on which web has 8 CPUs, and keeps the group of a pod that has left."""
    host = Host(numa, **config).add(named("large", large or guaranteed("100m", f"{16 * numa - 12}Gi")))
    return host.add(named("web", guaranteed("8", "4Gi"))).remove("large")


def test_status_names_the_group_as_the_manual_shows_and_marks_nothing():
    host = with_group().add(DB)
    status = host.status()
    shown = (
        f"default/db {LABEL}its CPUs are on NUMA nodes 0-1, although 1 NUMA node could hold them; "
        "CPUs are aligned only with the whole memory group of NUMA nodes 0-1; "
        "the group lasts until all its pods have left, including default/web"
    )
    assert LABEL.removesuffix(": ") in marked(ROOT / "docs/guides/memory.md")
    assert host.count_cpus() == [22, 6]
    assert shown in format_node_status(status)
    assert not any(pod[mark] for pod in status["pods"] for mark in ("misaligned", "degraded", "unplaced"))
    assert not any("splitInMemoryGroup" in pod for pod in released(host.view()).status()["pods"])


@pytest.mark.parametrize(
    ("scope", "pod", "subject"),
    [
        ("container", DB, "its CPUs"),
        ("pod", DB, "its CPUs"),
        ("container", named("db", init(*["cpu=10m memory=50Mi"] * 2), *DB.containers), "its CPUs"),
        ("container", named("db", guaranteed("2", name="log"), guaranteed("26")), "the CPUs of container app"),
        ("pod", named("db", guaranteed("22", name="one"), guaranteed("6")), "its CPUs"),
        ("pod", named("db", app(), resources=DB.containers[0].resources), "its CPUs"),
    ],
    ids=["container", "pod", "init container", "second container", "whole containers in scope pod", "pod-level"],
)
def test_group_is_named_for_each_kind_of_allocation(scope, pod, subject):
    note = with_group(topology_scope=scope).admit(pod)
    assert note.startswith(f"{subject} are on NUMA nodes 0-1, although 1 NUMA node could hold them")


def test_group_of_four_nodes_is_named_if_two_could_hold_the_cpus():
    host = with_group(4).add(named("a", guaranteed("20")))
    note = host.admit(named("db", guaranteed("40", "20Gi")))
    assert sum(map(bool, host.count_cpus())) == 3
    assert "although 2 NUMA nodes could hold them" in note
    assert "group of NUMA nodes 0-3" in note


def test_group_that_hugepages_have_formed_is_named():
    large = app(*["cpu=100m memory=1Gi hugepages-1Gi=6Gi"] * 2)
    host = with_group(large=large, hugepages={"1Gi": 4})
    assert host.admit(named("db", app(*["cpu=28 memory=1Gi hugepages-1Gi=2Gi"] * 2)))


def test_note_remains_when_other_pods_come_and_go_and_when_the_pod_grows():
    host = with_group().add(DB, named("later", guaranteed("16")))
    assert host.note()
    host.add(named("db", guaranteed("30", "4Gi")))
    assert host.note().endswith("including default/web, default/later")
    assert host.remove("web").remove("later").note().endswith("recreate the pod, which is the last one in that group")
    assert not host.remove("db").admit(DB)
    assert host.count_cpus() == [28, 0]


@pytest.mark.parametrize(
    ("pod", "config"),
    [
        pytest.param(named("db", guaranteed("40")), {}, id="more CPUs than a node has"),
        pytest.param(named("db", guaranteed("28", "20Gi")), {}, id="more memory than a node has"),
        pytest.param(
            named("db", app(*["cpu=28 memory=1Gi hugepages-1Gi=3Gi"] * 2)),
            {"hugepages": {"1Gi": 2}},
            id="more hugepages than a node has",
        ),
        pytest.param(
            named("db", guaranteed("40")), {"cpu_options": {"distribute-cpus-across-numa": "true"}}, id="distributed"
        ),
        pytest.param(named("db", guaranteed("22", name="one"), guaranteed("6")), {}, id="each container is whole"),
        pytest.param(DB, {"topology_policy": "none"}, id="no alignment"),
    ],
)
def test_group_is_not_named_if_the_cpus_would_span_nodes_anyway(pod, config):
    host = with_group(**config)
    assert not host.admit(pod)
    assert all(host.count_cpus())


def test_group_is_not_named_if_no_node_had_room_even_after_a_neighbor_has_left():
    host = with_group().add(named("a", guaranteed("22")), named("b", guaranteed("12"))).remove("a")
    assert not host.admit(DB)
    assert host.count_cpus() == [8, 20]
    assert not host.remove("b").note()


def test_group_is_not_named_if_the_cpus_follow_gpus():
    host = with_group().add(DB)
    assert not host.note(NodeDevices({"db": {"app": {"nvidia.com/gpu": (0b01, 0b10)}}}))
    assert host.note(NodeDevices({"db": {"app": {"example.com/fuse": (0,)}}}))


def test_group_is_not_named_if_an_increase_has_split_the_cpus():
    host = with_group().add(named("db", guaranteed("8", "4Gi")), DB)
    assert all(host.count_cpus())
    assert not host.note()


def test_failing_trial_costs_only_the_note(monkeypatch):
    host = with_group().add(DB)
    monkeypatch.setattr("pinfold.explain.rules.memory_groups.admit", lambda *_: 1 / 0)
    assert not host.note()


def test_sibling_of_a_reserved_cpu_counts_as_room():
    host = with_group(reserved_cpus=CPUSet.parse("0")).add(named("a", guaranteed("23")))
    host.add(named("b", guaranteed("29"))).remove("a")
    assert host.admit(named("db", guaranteed("23")))

"""A pod holds its peak request, and no more. NUMA node 0 has CPUs 1-3 and 7 GiB for pods, and node 1 has CPUs 4-7 and 8 GiB."""

from dataclasses import replace

import pytest

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.model.state import Obligation
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.memorymanager.overflow import find_overflows
from pinfold.policies.memorymanager.static import blocks_on
from pinfold.policies.memorymanager.tables import charged_blocks, count
from pinfold.policies.resize_reservations import effective_reservations
from tests.harness.nodes import GIB, memory_of, named
from tests.harness.pods import guaranteed, init, sidecar
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import Node


def sized(kind, gib, name="init", cpus="500m"):
    size = f"cpu={cpus} memory={gib}Gi"
    return kind(size, size, name)


def pinned_gib(node) -> list[float]:
    """Return the allocated memory of each NUMA node."""
    grants = node.state.grants
    reserved = [state.memory["memory"].reserved for state in grants.memory.machine.values()]
    assert sum(reserved) == sum(block.size for uid in grants.holders for block in charged_blocks(grants.memory, uid))
    return [size / GIB for size in reserved]


@pytest.fixture
def node():
    return Node(memory_policy="Static")


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("policy", ["none", "best-effort", "single-numa-node"])
@pytest.mark.parametrize(
    ("others", "peaks"),
    [
        pytest.param([sized(init, 5)], [5, 5, 5, 5, 6, 5], id="one init container"),
        pytest.param([sized(init, 3), sized(init, 5, "second")], [5, 5, 5, 5, 6, 5], id="two"),
        pytest.param([sized(sidecar, 1, "log"), sized(init, 5)], [6, 6, 6, 6, 7, 6], id="after a sidecar"),
        pytest.param([sized(init, 5), sized(sidecar, 1, "log")], [6, 5, 5, 6, 7, 5], id="before a sidecar"),
    ],
)
def test_resized_pod_holds_its_peak_request(policy, scope, others, peaks):
    node = Node(policy, memory_policy="Static", topology_scope=scope)
    for gib, peak in zip([5, 2, 4, 5, 6, 1], peaks, strict=True):
        node.put("db", "1", f"{gib}Gi", *others)
        assert (pinned_gib(node), node.mark("db")) == ([peak, 0], "")


def test_pod_keeps_its_peak_request_while_it_waits_for_cpus(node):
    node.put("db", "1", "5Gi", sized(init, 5))
    node.put("other", "2")
    node.put("db", "2", "2Gi", sized(init, 5))
    assert (memory_of(node.state.grants, "db"), node.mark("db")) == ("init=3@0 app=2@0", "ResizeDoesNotFit")


def test_waiting_resize_lacks_only_what_exceeds_the_init_container(node):
    node.put("db", "1", "1Gi", sized(init, 4))
    node.put("other", "1", "2Gi")
    node.put("db", "1", "6Gi", sized(init, 4))
    assert "lacks 1" in node.state.pods["db"].degraded.message


def test_waiting_increase_of_an_init_container_reserves_memory(node):
    node.put("db", "1", "1Gi", sized(init, 4))
    node.put("other", "1", "2Gi")
    node.put("db", "1", "1Gi", sized(init, 6))
    (reservation,) = effective_reservations(node.managers, node.state.grants, node.state.pods.values())
    assert reservation.memory == {0: GIB}


@pytest.mark.parametrize(
    ("source", "running", "gib"), [("kubelet", "app", 4), ("kubelet", "app", 5), ("manifests", "", 4)]
)
def test_surplus_of_an_earlier_release_is_returned(node, source, running, gib):
    node.put("db", "1", f"{gib}Gi", sized(init, 5))
    node.pods["db"] = replace(node.pods["db"], source=source, running=running)
    grants, record = node.state.grants, node.state.pods["db"]
    blocks = {"init": blocks_on(1, {"memory": 3 * GIB}), "app": blocks_on(1, {"memory": 4 * GIB})}
    memory = replace(grants.memory, entries={"db": blocks})
    grants = replace(grants, memory=replace(memory, machine=count(fresh(node.managers).memory.machine, memory).machine))
    record = replace(record, source=source, was_resized=True)
    if gib == 5:
        record = replace(record, obligations=record.obligations | {Obligation.RESIZE})
    node.state = replace(node.state, grants=grants, pods={"db": record})
    node.reconcile()
    assert (memory_of(node.state.grants, "db"), node.mark("db")) == (f"init={5 - gib}@0 app={gib}@0", "")
    assert pinned_gib(node) == [5, 0]


def test_init_container_on_another_numa_node_keeps_its_memory_until_it_has_finished(node):
    for running, init_gib, app_gib, expected in [
        ("init", 5, 2, [5, 2]),
        ("init", 5, 3, [5, 3]),
        ("init", 6, 3, [6, 3]),
        ("app", 6, 3, [3, 3]),
        ("app", 6, 7, [0, 7]),
        ("app", 6, 1, [0, 6]),
    ]:
        pod = named("db", sized(init, init_gib), guaranteed("4", f"{app_gib}Gi"))
        node.pods["db"] = DesiredPod(pod, "kubelet", running=running)
        node.reconcile()
        assert (pinned_gib(node), node.mark("db")) == (expected, "")


def test_pod_on_two_full_numa_nodes_can_shrink(node):
    node.put("db", "4", "2Gi", sized(init, 5))
    node.put("left", "500m", "4Gi")
    node.put("right", "500m", "6Gi")
    node.put("db", "4", "1Gi", sized(init, 5))
    assert (pinned_gib(node), node.mark("db")) == ([7, 8], "")
    # If the init container runs again, it can put its 5 GiB on either NUMA node.
    assert {("left", "app"), ("right", "app")} <= find_overflows(node.state).keys()
    assert decode(encode(node.state)).grants == node.state.grants


def test_init_container_whose_cores_a_reboot_has_split_can_shrink():
    whole_cores = {"cpu_options": {"full-pcpus-only": "true"}}
    node = Node(topology=regular(16), **whole_cores)
    node.put("db", "500m", "1Gi", sized(init, 1, cpus="6"))
    node.managers = Node(topology=regular(16, smt=2), **whole_cores).managers
    node.put("db", "2", "1Gi", sized(init, 1, cpus="2"))
    assert (len(node.state.grants.cpu.held), node.mark("db")) == (2, "")


def test_init_container_grows_on_the_numa_nodes_of_its_pod(node):
    node.put("db", "4", "2Gi", sized(init, 5))
    node.put("db", "1", "2Gi", sized(init, 5, cpus="3"))
    assert (len(node.state.grants.cpu.held), node.mark("db")) == (3, "")

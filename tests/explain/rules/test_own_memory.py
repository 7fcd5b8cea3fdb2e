"""The advice for a pod whose own container's memory is in the way of a later container."""

from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE, PodRecord
from pinfold.policies.node_fit import NodeCapacity
from tests.harness.nodes import admitted, named, node
from tests.harness.pods import app, guaranteed, init, sidecar
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular

ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "hugepages-1Gi", "pods")})
SMALL = ["cpu=10m memory=50Mi"] * 2
SETUP = init(*SMALL, name="setup")
DB = guaranteed("12", "24Gi", "db")
SCOPE = "topologyManagerScope: pod"


def explained(*containers, others=(), **config):
    """Explain a pod on two NUMA nodes of 8 CPUs and 16 GiB."""
    config = {"memory_policy": "Static", "topology_policy": "best-effort", **config}
    managers = node(regular(16, numa=2), memory_gib=16, **config)
    state = replace(EMPTY_STATE, grants=admitted(managers, *others), pods={pod.uid: PodRecord(pod) for pod in others})
    return explain(snapshot_of(managers, ROOM, state), named("db", *containers))


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted", "single-numa-node"])
@pytest.mark.parametrize("db", [DB, guaranteed("2", "24Gi", "db")], ids=["CPUs of both nodes", "few CPUs"])
@pytest.mark.parametrize(
    "first", [SETUP, init(*["cpu=1 memory=50Mi"] * 2), sidecar(*SMALL), app(*SMALL)], ids=lambda each: each.name
)
def test_pod_scope_is_suggested_exactly_if_it_admits_the_pod(first, db, policy):
    told = explained(first, db, topology_policy=policy)
    assert not told.verdict.admitted
    assert (SCOPE in told.text) == explained(first, db, topology_policy=policy, topology_scope="pod").verdict.admitted


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
@pytest.mark.parametrize(
    ("earlier", "name"),
    [
        ([SETUP], "init container setup"),
        ([sidecar(*SMALL, name="agent")], "restartable init container agent"),
        ([app(*SMALL, name="log")], "container log"),
        ([SETUP, sidecar(*SMALL), app(*SMALL)], "init container setup"),
    ],
)
def test_hint_names_the_container_that_is_in_the_way(earlier, name, policy):
    told = explained(*earlier, DB, app(*SMALL, name="last"), topology_policy=policy)
    assert told.verdict.hint.startswith(
        f"the pod's own {name} gets memory on NUMA node 0 first, so container db cannot have its memory on NUMA nodes 0-1"
    )
    assert "other pinned memory" not in told.text


def test_small_container_is_in_the_way_of_hugepages():
    hint = explained(SETUP, app(*["cpu=12 memory=1Gi hugepages-1Gi=6Gi"] * 2), hugepages={"1Gi": 4}).verdict.hint
    assert "init container setup" in hint
    assert SCOPE in hint


def test_large_container_is_in_the_way_of_a_later_small_one_under_restricted():
    hint = explained(DB, app(*SMALL, name="log"), topology_policy="restricted").verdict.hint
    assert hint.startswith("the pod's own container db gets memory on NUMA nodes 0-1 first, so container log cannot")
    assert SCOPE in hint


def test_pod_scope_is_not_suggested_while_another_pod_is_in_the_way_too():
    hint = explained(SETUP, DB, others=[named("web", guaranteed("1"))]).verdict.hint
    assert hint.startswith("on an empty node, the pod's own init container setup")
    assert SCOPE not in hint


@pytest.mark.parametrize(
    ("containers", "others"),
    [
        pytest.param([SETUP, guaranteed("12", "40Gi")], [], id="more memory than the machine has"),
        pytest.param([DB, app(*SMALL)], [named("web", guaranteed("1"))], id="only another pod"),
    ],
)
def test_own_container_is_not_blamed_for_another_cause(containers, others):
    told = explained(*containers, others=others)
    assert not told.verdict.admitted
    assert "the pod's own" not in told.text
    assert SCOPE not in told.text

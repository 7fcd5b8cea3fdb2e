"""Tests for the occupancy report, the NodeResourceTopology object and the placement annotation."""

import json
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given

from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import BoundPod
from pinfold.occupancy.formats.node_resource_topology import (
    ManyNUMANodesError,
    PodFingerprintCache,
    SparseNUMAIdsError,
    check_numa_ids,
    check_schedulers,
    encode_node_resource_topology,
    xxh64,
)
from pinfold.occupancy.formats.report import OccupancyEncoder, encode_changes, encode_occupancy, encode_placement
from pinfold.occupancy.rules.values import Held, Holdings, Occupancy
from pinfold.parts.queues.accounting.node_report import decode_report
from pinfold.parts.queues.rules.charge import NANO
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.resize_histories import histories
from tests.occupancy.formats.occupancy_reports import labelled_pod, report_of, small_node
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity, sizes


def fingerprint(pods) -> str:
    return PodFingerprintCache().compute(pods)


def test_report_has_documented_format() -> None:
    node_ = small_node()
    node_.want(labelled_pod(), named("web", app("cpu=500m", "cpu=1")))
    node_.want(sizes(labelled_pod(), "cpu=4 memory=1Gi"))
    document = json.loads(encode_occupancy(report_of(node_)))
    assert document["time"] == "2023-11-14T22:13:20.250000+00:00"
    assert document["totals"] == {"cpu": "2500m", "memory": "1Gi"}
    assert document["zones"][0] == {
        "name": "node-0",
        "cpus": "0-3",
        "reservedCpus": "0",
        "exclusiveCpus": "1-2",
        "distances": {"node-0": 10, "node-1": 20},
        "resources": {
            "cpu": {"capacity": 4, "allocatable": 3, "held": 2, "free": 1, "available": 1},
            "memory": {
                "capacity": 64 * GIB,
                "allocatable": 63 * GIB,
                "held": GIB,
                "free": 62 * GIB,
                "available": 62 * GIB,
            },
        },
    }
    pod = document["pods"]["db"]
    assert (pod["queue"], pod["podGroup"], pod["priority"], pod["qos"]) == ("team-a", "pg", 7, "Guaranteed")
    assert "preemptible" not in pod
    assert pod["resize"]["state"] == "infeasible"
    assert pod["resize"]["shortfall"] == [{"resource": "cpu", "milliCpus": 1000, "zones": ["node-0"]}]
    assert pod["held"] == {"node-0": {"cpus": "1-2", "memory": {"memory": GIB}}}
    assert pod["containers"][0]["held"] == pod["held"]
    assert (pod["requested"]["cpu"], pod["effective"]["cpu"]) == ("4", "2")


@pytest.mark.long
@given(histories())
def test_cached_encoding_equals_uncached_encoding(history: list[tuple[Node, Occupancy]]) -> None:
    encoder = OccupancyEncoder()
    for _, report in history:
        text = encoder.encode(report)
        assert text == encode_occupancy(report)
        assert list(json.loads(text)["pods"]) == list(report.pods)


@pytest.mark.long
@given(histories())
def test_incremental_reports_reconstruct_the_full_report(history: list[tuple[Node, Occupancy]]) -> None:
    base, known = None, dict[str, Any]()
    for _, report in history:
        read = decode_report(encode_occupancy(report).encode())
        assert read.stamp == report.stamp
        assert read.base is None
        total = sum(pod.allocated.cpu for pod in read.pods.values())
        assert total == int(report.totals["cpu"].number * NANO if "cpu" in report.totals else 0)
        if base is None:
            known = dict(read.pods)
        else:
            change = decode_report(encode_changes(base, report).encode())
            assert change.base == base.stamp
            known = {uid: pod for uid, pod in {**known, **change.pods}.items() if uid not in change.gone}
        assert known == read.pods
        base = report


@pytest.mark.parametrize(
    ("holdings", "expected"),
    [
        pytest.param({}, None, id="no allocation: no annotation"),
        pytest.param({0: Held()}, None, id="an empty zone is omitted"),
        pytest.param(
            {0: Held(CPUSet.parse("0-7"), {"memory": 16 * GIB})},
            '[{"zone":"node-0","amount":{"cpu":"8","memory":"17179869184"}}]',
            id="KAI's own example",
        ),
        pytest.param(
            {10: Held(CPUSet.parse("1")), 2: Held(CPUSet(), {"memory": 2000, "hugepages-2Mi": 4 << 20})},
            '[{"zone":"node-10","amount":{"cpu":"1"}},{"zone":"node-2","amount":{"hugepages-2Mi":"4194304","memory":"2k"}}]',
            id="zones by name, quantities canonical",
        ),
    ],
)
def test_encodes_placement_annotation(holdings: Holdings, expected: str | None) -> None:
    assert encode_placement(holdings) == expected


def test_encodes_node_resource_topology() -> None:
    node_ = small_node()
    node_.want(named("db", guaranteed("2")))
    found = encode_node_resource_topology(report_of(node_), node_uid="n-1")
    assert found["metadata"] == {
        "name": "worker-1",
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "worker-1", "uid": "n-1"}],
    }
    assert found["topologyPolicies"] == ["SingleNUMANodeContainerLevel"]
    assert found["zones"][0] == {
        "name": "node-0",
        "type": "Node",
        "costs": [{"name": "node-0", "value": 10}, {"name": "node-1", "value": 20}],
        "resources": [
            {"name": "cpu", "capacity": "4", "allocatable": "3", "available": "1"},
            {
                "name": "memory",
                "capacity": "68719476736",
                "allocatable": "67645734912",
                "available": "66571993088",
            },
        ],
    }


@pytest.mark.parametrize(
    ("running_only", "counted"), [(False, ["web", "job", "lost"]), (True, ["web"])], ids=["Dedicated", "Shared"]
)
def test_fingerprint_includes_the_pods_that_the_scheduler_counts(running_only: bool, counted: list[str]) -> None:
    phases = {"web": "Running", "job": "Succeeded", "lost": "Failed", "new": "Pending"}
    node_ = small_node()
    node_.want(named("db", guaranteed("2")))
    bound = tuple(BoundPod("default", name, phase) for name, phase in phases.items())
    report = replace(report_of(node_), bound=bound)
    found = encode_node_resource_topology(report, pods_fingerprint=True, running_pods_only=running_only)
    value = next(each["value"] for each in found["attributes"] if each["name"] == "nodeTopologyPodsFingerprint")
    assert value == fingerprint([("default", name) for name in counted])


@pytest.mark.parametrize(("has_kubelet", "available_gib"), [(True, 8), (False, 2)])
def test_every_zone_reports_total_memory_when_memory_manager_is_off(has_kubelet: bool, available_gib: int) -> None:
    managers = node(regular(8, numa=2), memory_gib=4, topology_policy="single-numa-node")
    node_ = Node(managers, replace(capacity("cpu=7 memory=8Gi"), has_kubelet=has_kubelet))
    node_.want(named("wide", guaranteed("2", "6Gi")))
    for zone in encode_node_resource_topology(report_of(node_))["zones"]:
        memory = next(each for each in zone["resources"] if each["name"] == "memory")
        assert memory["capacity"] == memory["allocatable"] == str(8 * GIB)
        assert memory["available"] == str(available_gib * GIB)


@pytest.mark.parametrize("nodes", [(0,), (0, 1, 2, 3), (2, 0, 1), tuple(range(64)), (), (65, 66)])
def test_accepts_contiguous_numa_ids(nodes: tuple[int, ...]) -> None:
    check_numa_ids(nodes)


@pytest.mark.parametrize("nodes", [(0, 8), (1,), (0, 1, 2, 33, 34, 45, 72, 73), (0, 2, 64), tuple(range(70))])
def test_rejects_numa_ids_that_crash_schedulers(nodes: tuple[int, ...]) -> None:
    with pytest.raises(SparseNUMAIdsError, match="would crash schedulers that use NodeResourceTopologyMatch"):
        check_numa_ids(nodes)


@pytest.mark.parametrize(
    ("count", "policy", "harmful"),
    [(16, "best-effort", False), (17, "best-effort", True), (17, "none", True), (64, "single-numa-node", False)],
)
def test_rejects_too_many_numa_nodes_for_schedulers(count: int, policy: str, harmful: bool) -> None:
    report = report_of(small_node())
    zones = tuple(replace(report.zones[0], node=number) for number in range(count))
    report = replace(report, zones=zones, policies=replace(report.policies, topology=policy))
    with pytest.raises(ManyNUMANodesError) if harmful else nullcontext():
        check_schedulers(report)


def test_node_resource_topology_includes_policy_and_fingerprint_attributes() -> None:
    node_ = small_node()
    node_.want(named("db", guaranteed("2")))
    found = encode_node_resource_topology(report_of(node_), pods_fingerprint=True)
    attributes = {each["name"]: each["value"] for each in found["attributes"]}
    assert attributes.pop("nodeTopologyPodsFingerprint") == fingerprint([("default", "db")])
    assert attributes == {
        "topologyManagerPolicy": "single-numa-node",
        "topologyManagerScope": "container",
        "cpuManagerPolicy": "static",
        "memoryManagerPolicy": "Static",
        "topologyManagerMaxNUMANodes": "8",
        "nodeTopologyPodsFingerprintMethod": "all",
    }
    large = encode_node_resource_topology(replace(report_of(node_), zones=report_of(node_).zones * 16))
    assert {"name": "topologyManagerMaxNUMANodes", "value": "32"} in large["attributes"]
    assert "ownerReferences" not in found["metadata"]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", 0xEF46DB3751D8E999),
        (b"a", 0xD24EC4F1A98C6E5B),
        (b"abc", 0x44BC2CF5AD770999),
        (b"Nobody inspects the spammish repetition", 0xFBCEA83C8A378BF1),
    ],
)
def test_xxh64_matches_known_hashes(data: bytes, expected: int) -> None:
    assert xxh64(data) == expected


def test_fingerprint_matches_upstream_regardless_of_pod_order() -> None:
    pods = [("ns1", "n1"), ("ns1", "n2"), ("ns2", "n1"), ("ns3", "n1"), ("ns3", "n2")]
    assert fingerprint(pods) == fingerprint(reversed(pods)) == "pfp0v001b92008c14168b3a6"

"""What the occupancy report says about a pod that has less than it was granted."""

import json
from dataclasses import replace

import pytest
from jsonschema import Draft202012Validator

from pinfold.model.state import PodProblem
from pinfold.occupancy.display.text import format_pod_sizes
from pinfold.occupancy.formats.report import encode_changes, encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.shortage import find_shortages
from pinfold.policies.memorymanager.widened import MEMORY_NOT_CONFINED, add_marks
from release.reference.report_schema import report_schema
from tests.harness.nodes import GIB, PODS_ON
from tests.harness.pods import app, guaranteed, init, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import Node
from tests.reconcile.resizing import capacity


def build_report(here, maker=None):
    return (maker or OccupancyMaker(NodeIdentity("worker-1"))).report(here.state, here.managers, capacity("cpu=64"), 0)


def shortage(here, name="db"):
    return json.loads(encode_occupancy(build_report(here)))["pods"][name].get("shortage")


def lacks_cpus(reason, count, *nodes):
    zones = [f"node-{node}" for node in nodes]
    return {"reason": reason, "missing": [{"resource": "cpu", "milliCpus": 1000 * count, "zones": zones}]}


def crowded(**config):
    """Return a node on which `db` and `cache` have one CPU each of NUMA node 0, and one is free."""
    here = Node(**config)
    here.put("db", "1")
    here.put("cache", "1")
    return here


@pytest.mark.parametrize("end", ["neighbor leaves", "reverted", "smaller increase", "fraction"])
def test_increase_that_waits_has_a_shortage_until_it_ends(end):
    here, maker = crowded(), OccupancyMaker(NodeIdentity("worker-1"))
    here.put("db", "3")
    waiting = build_report(here, maker)
    report = json.loads(encode_occupancy(waiting))
    assert report["pods"]["db"]["shortage"] == lacks_cpus("ResizeDoesNotFit", 2, 0)
    assert (report["schema"], report["pods"]["db"]["resize"]) == (1, {"state": "none"})
    assert "shortage" not in report["pods"]["cache"]
    Draft202012Validator(report_schema()).validate(report)
    assert (
        list(format_pod_sizes(report))[-1]
        == "default/db shortage ResizeDoesNotFit: lacks 2 exclusive CPUs on NUMA node 0"
    )

    if end == "neighbor leaves":
        here.delete("cache")
    else:
        here.put("db", {"reverted": "1", "smaller increase": "2", "fraction": "3500m"}[end])
    assert "shortage" not in json.loads(encode_changes(waiting, build_report(here, maker)))["pods"]["db"]


def test_increase_beyond_the_numa_node_cannot_end_by_itself():
    here = crowded()
    here.put("db", "5")
    assert shortage(here) == lacks_cpus("PinsKept", 4, 0)


@pytest.mark.parametrize(("policy", "nodes"), [("none", ()), ("best-effort", ()), ("restricted", (0, 1))])
def test_zones_follow_the_topology_policy(policy, nodes):
    here = crowded(policy=policy)
    here.put("web", "4")
    here.put("db", "5")
    assert shortage(here) == lacks_cpus("ResizeDoesNotFit", 4, *nodes)


def test_memory_that_does_not_fit_is_missing_although_the_cpus_fit():
    here = Node(memory_policy="Static")
    here.put("db", "1", "1Gi")
    here.put("cache", "1", "4Gi")
    here.put("db", "2", "5Gi")
    missing = [{"resource": "memory", "amount": 4 * GIB, "zones": ["node-0"]}]
    assert shortage(here) == {"reason": "ResizeDoesNotFit", "missing": missing}
    *_, line = format_pod_sizes(json.loads(encode_occupancy(build_report(here))))
    assert line.endswith("lacks 4 GiB of pinned memory on NUMA node 0")


@pytest.mark.parametrize("memory_policy", ["None", "Static"])
@pytest.mark.parametrize(("cpus", "reason"), [(3, "ResizeDoesNotFit"), (5, "PinsKept")])
def test_return_from_a_fractional_request_has_the_reason_of_a_resize(cpus, reason, memory_policy):
    here = crowded(memory_policy=memory_policy)
    here.put("web", "4")
    here.put("db", "500m")
    assert shortage(here) is None
    here.put("db", str(cpus))
    assert shortage(here) == lacks_cpus(reason, cpus, *([0] if memory_policy == "Static" else []))


def test_new_pod_without_room_lacks_its_whole_request():
    here = Node()
    here.put("db", "5")
    assert shortage(here) == lacks_cpus("Unplaced", 5)


def test_each_container_lacks_cpus_on_its_own_numa_node():
    here = Node()
    here.put("db", "3", "1Gi", guaranteed("2", name="log"))
    here.put("db", "5", "1Gi", guaranteed("4", name="log"))
    missing = [(each["milliCpus"], each["zones"]) for each in shortage(here)["missing"]]
    assert missing == [(2000, ["node-0"]), (2000, ["node-1"])]


def test_init_container_reuses_the_missing_cpus():
    here = Node()
    here.put("db", "1", "1Gi", init(*["cpu=1 memory=1Gi"] * 2))
    here.put("cache", "2")
    here.put("db", "2", "1Gi", init(*["cpu=3 memory=1Gi"] * 2))
    assert shortage(here) == lacks_cpus("ResizeDoesNotFit", 2, 0)


def test_pod_level_allocation_includes_the_missing_cpus_of_its_containers():
    here = Node(topology_scope="pod", feature_gates=PODS_ON)
    here.put("db", "1", "1Gi", app(name="helper"), resources=sized(*["cpu=2 memory=2Gi"] * 2))
    here.put("cache", "1")
    here.put("db", "2", "1Gi", app(name="helper"), resources=sized(*["cpu=3 memory=2Gi"] * 2))
    assert shortage(here) == lacks_cpus("ResizeDoesNotFit", 1, 0)


def test_pod_that_keeps_more_than_its_size_has_no_shortage():
    here = Node(topology=regular(8, smt=2), cpu_options={"full-pcpus-only": "true"})
    here.put("db", "4")
    here.put("db", "3")
    assert (here.mark("db"), shortage(here)) == ("PinsKept", None)


def test_memory_that_a_neighbor_leaves_unconfined_is_no_shortage():
    here = crowded(memory_policy="Static")
    here.put("db", "3")
    marks = dict.fromkeys(here.state.pods, PodProblem(MEMORY_NOT_CONFINED, "because of a neighbor"))
    shortages = find_shortages(here.managers, add_marks(here.state, marks))
    assert {uid: each.reason for uid, each in shortages.items()} == {"db": "ResizeDoesNotFit"}


def test_offline_cpus_are_missing():
    here = Node(topology=regular(8))
    here.put("db", "7")
    here.managers = Node(topology=regular(6)).managers
    record = replace(here.state.pods["db"], degraded=PodProblem("CPUsOffline", "CPUs 6-7 are offline"))
    here.state = replace(here.state, pods={"db": record})
    assert shortage(here) == lacks_cpus("CPUsOffline", 2, 0)

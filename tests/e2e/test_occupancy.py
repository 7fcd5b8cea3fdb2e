"""The occupancy report agrees with the kubelet and the kernel, also during a resize."""

from __future__ import annotations

import json

import pytest

from agent.model.quantity import Quantity
from tests.e2e.cluster import NODE
from tests.e2e.node import POLLING
from tests.e2e.workloads import pod
from tests.support.waiting import wait_for_value

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

READ_REPORT = """
from agent.client import connect
from agent.proto.node_v1_pb2 import GetOccupancyRequest

with connect() as node:
    print(node.stub.GetOccupancy(GetOccupancyRequest()).report_json)
"""


def report(cluster):
    return json.loads(cluster.in_agent("python3", "-c", READ_REPORT))


def assert_cpu(cluster, name, *, requested, actual, effective, pending=None):
    """Wait until the pod's status, its cgroup and the occupancy report all show this CPU amount, in millicores."""

    def of_kubelet():
        found = cluster.pod(name)
        status = found["status"]["containerStatuses"][0]
        reasons = {each["type"]: each.get("reason") for each in found["status"]["conditions"]}
        desired = found["spec"]["containers"][0]["resources"]["requests"]
        sizes = (desired, status["allocatedResources"], status["resources"]["requests"])
        return [each["cpu"] for each in sizes], reasons.get("PodResizePending")

    def of_report():
        return [
            ([each[key].get("cpu") for key in ("requested", "allocated", "actual", "effective")], resize_state(each))
            for each in report(cluster)["pods"].values()
            if each["name"] == name
        ]

    sizes = [f"{requested}m", f"{actual}m", f"{actual}m"]
    wait_for_value(of_kubelet, (sizes, pending), **POLLING)
    assert int(cluster.kubectl("exec", name, "--", "cat", "/sys/fs/cgroup/cpu/cpu.shares")) == actual * 1024 // 1000
    wait_for_value(of_report, [([*sizes, f"{effective}m"], (pending or "none").lower())], **POLLING)


def resize_state(reported):
    return reported["resize"]["state"]


def test_occupancy_report_tracks_a_deferred_resize_until_it_is_applied(cluster):
    large = len(cluster.cpus) * 1000 - 900
    cluster.start(pod("large", {"requests": {"cpu": f"{large}m"}}), pod("growing", {"requests": {"cpu": "200m"}}))
    assert_cpu(cluster, "growing", requested=200, actual=200, effective=200)

    cluster.resize("growing", {"cpu": "1100m"})
    assert_cpu(cluster, "growing", requested=1100, actual=200, effective=1100, pending="Deferred")
    assert_cpu(cluster, "large", requested=large, actual=large, effective=large)

    cluster.resize("large", {"cpu": "300m"})
    assert_cpu(cluster, "large", requested=300, actual=300, effective=300)
    assert_cpu(cluster, "growing", requested=1100, actual=1100, effective=1100)


def test_capacity_and_allocatable_memory_match_the_node_object(cluster):
    node, reported = cluster.get("node", NODE)["status"], report(cluster)
    for field, resource in (("capacity", "cpu"), ("capacity", "memory"), ("allocatable", "memory")):
        assert Quantity.parse(reported[field][resource]) == Quantity.parse(node[field][resource]), (field, resource)

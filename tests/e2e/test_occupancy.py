"""The occupancy report agrees with the kubelet and the kernel, also during a resize."""

import json

import pytest

from pinfold.model.quantity import Quantity
from tests.docs.room_recipe import find_room
from tests.e2e.cluster import NODE
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_for_value

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

READ_REPORT = """
from pinfold.client import connect
from pinfold.proto.node_v1_pb2 import GetOccupancyRequest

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

    def read_labels():
        printed = json.loads(cluster.in_agent("pinfold", "occupancy", "-o", "json"))
        entry = next(each for each in printed["pods"].values() if each["name"] == "growing")
        return entry["queue"], entry["podGroup"], entry.get("preemptible")

    cluster.kubectl("label", "pod", "growing", "kai.scheduler/queue=prod", "kai.scheduler/preemptibility=preemptible")
    cluster.kubectl("annotate", "pod", "growing", "pod-group-name=job")
    wait_for_value(read_labels, ("prod", "job", True), **POLLING)

    cluster.resize("large", {"cpu": "300m"})
    assert_cpu(cluster, "large", requested=300, actual=300, effective=300)
    assert_cpu(cluster, "growing", requested=1100, actual=1100, effective=1100)
    assert read_labels() == ("prod", "job", True)


def test_report_matches_the_node_object_and_the_node_admits_the_room_that_the_guide_finds(cluster):
    node, reported = cluster.get("node", NODE)["status"], report(cluster)
    for field, resource in (("capacity", "cpu"), ("capacity", "memory"), ("allocatable", "memory")):
        assert Quantity.parse(reported[field][resource]) == Quantity.parse(node[field][resource]), (field, resource)

    def read_room():
        return find_room(cluster.get("nodes,noderesourcetopologies")["items"], "64Mi")[NODE]

    def burstable(name, millis):
        return pod(name, {"requests": {"cpu": f"{millis}m", "memory": "64Mi"}}, nodeName=NODE)

    wait_for_value(lambda: read_room()[1], len(cluster.cpus) - 1, **POLLING)
    wait_for_value(
        lambda: [each for each in report(cluster)["pods"].values() if each["namespace"] == "default"], [], **POLLING
    )
    millis, pinned = read_room()
    cluster.start(pod("pinned", ONE_CPU))
    assert_pinned(cluster.first_cpus("pinned"))
    wait_for_value(read_room, (millis - 1000, pinned - 1), **POLLING)
    cluster.apply(burstable("too-large", millis - 999))
    wait_for_value(lambda: cluster.pod("too-large")["status"].get("reason"), "OutOfcpu", **POLLING)
    cluster.start(burstable("fits", millis - 1000))
    wait_for_value(read_room, (0, 0), **POLLING)

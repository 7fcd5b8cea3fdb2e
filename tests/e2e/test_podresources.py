"""A monitoring pod reads PodResources at the kubelet's path."""

import json

import pytest

from pinfold import __version__
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, RESERVED_CPU, assert_pinned, container, pod
from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

CLIENT = """
import json, grpc
from google.protobuf.json_format import MessageToDict
from pinfold.proto import podresources_v1_pb2 as v1, podresources_v1_pb2_grpc as rpc

lister = rpc.PodResourcesListerStub(grpc.insecure_channel("unix:/var/lib/kubelet/pod-resources/kubelet.sock"))
print(json.dumps([MessageToDict(response) for response in (
    lister.List(v1.ListPodResourcesRequest()),
    lister.Get(v1.GetPodResourcesRequest(pod_namespace="default", pod_name="pinned")),
    lister.GetAllocatableResources(v1.AllocatableResourcesRequest()),
)]))
"""


def cpu_ids(message):
    return {int(cpu) for cpu in message.get("cpuIds", ())}


def monitor(name, **spec):
    mount = {"name": "socket", "mountPath": "/var/lib/kubelet/pod-resources", "readOnly": True}
    client = container(image=f"localhost/pinfold:{__version__}", volumeMounts=[mount])
    volume = {"name": "socket", "hostPath": {"path": "/run/pinfold/pod-resources", "type": "Directory"}}
    return pod(name, containers=[client], volumes=[volume], **spec)


def test_a_monitoring_pod_reads_the_cpus_that_the_kernel_enforces(cluster, neighbour):
    cluster.start(pod("pinned", ONE_CPU))
    cluster.start(monitor("monitor"))

    def query():
        return cluster.kubectl("exec", "monitor", "--", "python3", "-c", CLIENT)

    wait_until(lambda: '"monitor"' in query(), query, **POLLING)  # a shared pod appears at the agent's next poll
    listed, one, allocatable = json.loads(query())

    cpus = set(assert_pinned(cluster.affinity(cluster.pid("pinned"))))
    pods = {each["name"]: each for each in listed["podResources"] if each["namespace"] == "default"}
    served = {name: cpu_ids(each["containers"][0]) for name, each in pods.items()}
    assert served == {"pinned": cpus, "neighbour": set(), "monitor": set()}
    assert one["podResources"] == pods["pinned"]
    assert cpu_ids(allocatable) == set(cluster.cpus) - {RESERVED_CPU}


@pytest.mark.exhaustive("settings")
def test_only_an_exporter_in_the_numeric_group_of_the_socket_can_connect(cluster):
    def query(name):
        return cluster.kubectl("exec", name, "--", "python3", "-c", CLIENT, check=False)

    member = monitor("member", securityContext={"runAsUser": 1000, "runAsGroup": 2000})
    other = monitor("other", securityContext={"runAsUser": 1000, "runAsGroup": 1000})
    try:
        cluster.upgrade({"config": {"podResources": {"group": "2000"}}})
        cluster.wait_for_agent()
        cluster.start(pod("pinned", ONE_CPU), member, other)
        assert '"cpuIds"' in query("member")
        assert "Permission denied" in query("other")
    finally:
        cluster.restore_release()

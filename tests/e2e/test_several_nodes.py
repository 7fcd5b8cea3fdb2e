"""A worker has its own agent and allocations, and keeps them during a network partition. The scheduler uses both nodes."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import NODE
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, WATCH, assert_pinned, pod
from tests.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

EXCLUSIVE = "kubelet_cpu_manager_exclusive_cpu_allocation_count"
SCHEDULER = ("--namespace=kube-system", "--selector=app.kubernetes.io/name=pinfold-scheduler")


@pytest.fixture(scope="module")
def worker(machine, guide):
    """A second node with a running agent. Its kubelet listens only on the node's address, as with Kubespray."""
    with machine.worker("node2", "address: 10.200.0.2\n") as worker:
        machine.kubectl("label", "node", worker.name, "pinfold/enabled=true")
        worker.wait_until_pinning()
        yield worker


def test_each_node_pins_only_its_own_pods(cluster, worker):
    cluster.start(pod("here", nodeName=NODE), pod("there", nodeName=worker.name))
    cluster.start(pod("db", ONE_CPU, nodeName=worker.name))

    cpus = assert_pinned(cluster.first_cpus("db"))
    assert worker.affinity(cluster.pid("db")) == cpus
    assert worker.affinity(cluster.pid("there")) == cluster.cpus - cpus
    assert cluster.affinity(cluster.pid("here")) == cluster.cpus

    def published():
        objects = cluster.get("noderesourcetopologies")["items"]
        return {
            each["metadata"]["name"]: sum(
                int(resource["available"])
                for zone in each["zones"]
                for resource in zone["resources"]
                if resource["name"] == "cpu"
            )
            for each in objects
        }

    assignable = len(cluster.cpus) - 1
    wait_for_value(published, {NODE: assignable, worker.name: assignable - 1}, **POLLING)


def node_of(cluster, name):
    return cluster.get("pod", name)["spec"].get("nodeName")


@pytest.fixture
def scheduler(cluster, guide, worker):
    """Follow the guide, with the cluster's own kube-scheduler as the image."""
    cluster.import_scheduler_image(cluster, worker)
    nothing = {"requests": {"cpu": "0"}}  # otherwise the scheduler's own filter would find the nodes full
    try:
        unchanged = {"reports": {"kubernetes": {"sparseNUMAIds": False}}}  # saves two rollouts of the agents
        cluster.upgrade({"scheduler": {"resources": nothing, "extenderResources": nothing}, "config": unchanged})
        guide.follow("1. Enable the scheduler")
        guide.follow("2. Opt in")
        dry_run = ("run", "probe", "--image=busybox:1", "--dry-run=server", "--output=jsonpath={.spec.schedulerName}")
        wait_until(lambda: cluster.kubectl(*dry_run) == "pinfold", "the admission policy", **POLLING)
        yield
    finally:
        cluster.kubectl("label", "namespace", "default", "pinfold/scheduler-")
        cluster.upgrade({})


def test_scheduler_sends_pods_only_to_nodes_that_can_pin_them(cluster, worker, scheduler):
    """The worker's kubelet counts the reserved CPU too, so the default scheduler would send it another pod."""
    cpus = len(cluster.cpus) - 1
    size = {"limits": {"cpu": str(cpus), "memory": "64Mi"}}
    cluster.start(pod("a", size), pod("b", size))
    assert {node_of(cluster, name) for name in "ab"} == {NODE, worker.name}
    for name in "ab":
        assert len(cluster.first_cpus(name)) == cpus
        assert 0 not in cluster.first_cpus(name)

    cluster.apply(pod("waits", {"limits": {"cpu": "1", "memory": "64Mi"}}))
    wait_until(lambda: "FailedScheduling" in cluster.events("waits"), "the Event", **POLLING)
    assert "pinfold: too few free exclusive CPUs" in cluster.events("waits")["FailedScheduling"]

    def leader():
        return cluster.get("-n", "kube-system", "lease/pinfold-scheduler")["spec"]["holderIdentity"].partition("_")[0]

    first, freed = leader(), node_of(cluster, "a")

    def has_failed_over():
        """Kill the leader's extender whenever it runs, as in a crash loop."""
        found = cluster.get("-n", "kube-system", f"pod/{first}")
        container = found["status"]["initContainerStatuses"][0].get("containerID", "").removeprefix("containerd://")
        node = cluster.workers.get(found["spec"]["nodeName"], cluster)
        node.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", container, check=False)
        return leader() not in ("", first)

    wait_until(has_failed_over, "the other replica's Lease", **POLLING)
    cluster.kubectl("delete", "pod/a")
    cluster.wait("condition=Ready", "pod/waits")
    assert node_of(cluster, "waits") == freed
    assert_pinned(cluster.first_cpus("waits"))
    assert "forbidden" not in cluster.kubectl("logs", *SCHEDULER, "--all-containers", "--tail=-1", "--ignore-errors")


def test_pod_that_is_deleted_during_a_partition_keeps_its_cpu_until_the_node_returns(cluster, worker):
    cluster.start(pod("web", nodeName=worker.name), pod("db", ONE_CPU, WATCH, nodeName=worker.name))
    cpus, db, web = assert_pinned(cluster.first_cpus("db")), cluster.pid("db"), cluster.pid("web")

    with worker.partitioned():
        cluster.kubectl("delete", "pod", "db", "--wait=false")
        cluster.apply(pod("later", nodeName=worker.name))
        assert "Unable to connect" in worker.run("kubectl", "get", "--raw=/readyz", "--request-timeout=8s", check=False)
        assert cluster.get("pod", "later")["status"]["phase"] == "Pending"
        assert (worker.affinity(db), worker.affinity(web)) == (cpus, cluster.cpus - cpus)
        assert worker.metric(EXCLUSIVE) == 1

    cluster.wait("delete", "pod/db")
    worker.wait_for_affinity(web, cluster.cpus)
    cluster.start(pod("next", ONE_CPU, nodeName=worker.name))
    assert worker.affinity(web) == cluster.cpus - assert_pinned(cluster.first_cpus("next"))

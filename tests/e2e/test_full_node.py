"""A pod that the scheduler places although no exclusive CPU is free."""

import json

import pytest

from pinfold.model.cpuset import CPUSet
from tests.e2e.cluster import AGENT, NODE
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, RESERVED_CPU, assert_pinned, pod
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

MARK, OVERRIDE = "pinfold.dev/not-pinned", "pinfold.dev/unplaced"
AS_STATIC_POD = {"kubernetes.io/config.hash": "f" * 32, "kubernetes.io/config.source": "file"}
ONE_MORE = {"limits": {"cpu": "1", "memory": "32Mi"}}


@pytest.fixture
def shared(cluster):
    """Allocate all exclusive CPUs to the pod `holder`, and return the remaining shared pool.

    The kubelet reserves no CPU, so the scheduler sees room for another pod.
    """
    count = len(cluster.cpus) - 1
    cluster.start(pod("holder", {"limits": {**ONE_CPU["limits"], "cpu": str(count)}}))
    return cluster.cpus - cluster.affinity(cluster.pid("holder"))


def annotated(manifest, mode):
    manifest["metadata"]["annotations"] = {OVERRIDE: mode}
    return manifest


def mark(cluster, name):
    return cluster.pod(name)["metadata"].get("annotations", {}).get(MARK, "")


def assert_owner_is_warned(cluster, name):
    assert "not enough cpus" in wait_until(lambda: cluster.events(name).get("Unplaced"), "the Event", **POLLING)
    assert "not enough cpus" in wait_until(lambda: mark(cluster, name), "the annotation", **POLLING)


def wait_until_held(cluster, name):
    cluster.wait("jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", f"pod/{name}")


def test_unplaced_pod_with_share_annotation_runs_in_the_shared_pool(cluster, shared):
    cluster.apply(annotated(pod("extra", ONE_MORE, "sleep 1", restartPolicy="Never"), "share"))
    cluster.wait("jsonpath={.status.phase}=Succeeded", "pod/extra")
    assert cluster.first_cpus("extra") == shared
    assert_owner_is_warned(cluster, "extra")


def test_unplaced_pod_waits_for_a_free_cpu_by_default_whatever_it_claims_to_be(cluster, shared):
    extra = pod("extra", ONE_MORE, restartPolicy="Never")
    extra["metadata"] |= {"labels": {"app.kubernetes.io/name": "pinfold"}, "annotations": AS_STATIC_POD}
    cluster.apply(extra)
    wait_until_held(cluster, "extra")
    assert_owner_is_warned(cluster, "extra")
    described = cluster.kubectl("describe", "pod", "extra")
    assert "pinfold: waiting for exclusive CPUs" in described
    assert "requested=1, available=0" in described
    cluster.kubectl("delete", "pod", "holder")
    cluster.wait("condition=Ready", "pod/extra")
    assert_pinned(cluster.first_cpus("extra"))
    assert cluster.restarts("extra") == 0
    wait_for_value(lambda: mark(cluster, "extra"), "", **POLLING)


@pytest.mark.exhaustive("settings")
def test_openshift_annotation_counts_only_on_a_node_with_the_partition(cluster):
    def set_capacity(amount):
        resources = {"management.workload.openshift.io/cores": amount}
        patch = {"status": {"capacity": resources, "allocatable": resources}}
        cluster.kubectl("patch", "node", NODE, "--subresource=status", "--type=merge", "-p", json.dumps(patch))
        cluster.kubectl("delete", "pod", *AGENT)  # its polls of the Node have become rare
        cluster.wait_for_agent()

    platform = pod("platform")
    platform["metadata"]["annotations"] = {"target.workload.openshift.io/management": "{}"}
    cluster.start(platform)
    assert cluster.first_cpus("platform") == cluster.cpus
    try:
        set_capacity("2k")
        cluster.wait_for_affinity(cluster.pid("platform"), CPUSet.of([RESERVED_CPU]))
    finally:
        set_capacity(None)
    cluster.wait_for_affinity(cluster.pid("platform"), cluster.cpus)


def test_pod_that_follows_a_forced_deletion_gets_the_cpus_without_being_held(cluster):
    size, held = (
        {"limits": {**ONE_CPU["limits"], "cpu": str(len(cluster.cpus) - 1)}},
        'pinfold_container_starts_total{outcome="held"}',
    )
    cluster.start(pod("old", size, "trap '' TERM; sleep 3600 & wait"))
    exclusive, before = cluster.first_cpus("old"), cluster.metric(held)
    cluster.kubectl("delete", "pod", "old", "--force", "--wait=false")
    cluster.start(pod("new", size))
    assert (cluster.first_cpus("new"), cluster.metric(held)) == (exclusive, before)
    assert "Unplaced" not in cluster.events("new")


def test_owner_is_told_when_a_waiting_pod_starts_while_the_agent_is_away(cluster, shared):
    cluster.apply(pod("extra", ONE_MORE))
    wait_until_held(cluster, "extra")
    with cluster.agent_down():
        cluster.wait("condition=Ready", "pod/extra")
    message = wait_until(lambda: cluster.events("extra").get("StartedUnpinned"), "the Event", **POLLING)
    assert "started in the shared pool" in message
    cluster.wait_for_affinity(cluster.pid("extra"), shared)


@pytest.mark.exhaustive("settings")
def test_waiting_job_is_not_evicted_and_critical_pod_starts_immediately(cluster, shared):
    with cluster.configured(eviction={"afterSeconds": 10}, periodSeconds=2):
        for manifest in (
            pod("extra", ONE_MORE, priorityClassName="system-cluster-critical"),
            annotated(pod("extra", ONE_MORE), "share"),
        ):
            cluster.start(manifest)
            assert cluster.first_cpus("extra") == shared
            cluster.kubectl("delete", "pod", "extra")
        spec = {"template": {"spec": pod("", ONE_MORE, restartPolicy="Never")["spec"]}, "backoffLimit": 0}
        cluster.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "batch"}, "spec": spec})
        listed = ("get", "pods", "--selector=job-name=batch", "-o", "jsonpath={.items[*].metadata.name}")
        name = wait_until(lambda: cluster.kubectl(*listed), "the Job's pod", **POLLING)
        wait_until_held(cluster, name)
        assert "the pod runs to completion" in wait_until(
            lambda: cluster.events(name).get("Unplaced"), "the Event", **POLLING
        )
        cluster.kubectl("delete", "job", "batch", "--cascade=foreground")

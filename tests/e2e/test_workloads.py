"""Short-lived, init and crashing containers start on their exclusive CPUs."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import allowed_cpus
from tests.e2e.workloads import IDLE, ONE_CPU, assert_pinned, container, pod

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_every_pod_of_a_job_starts_pinned_and_returns_its_cpu(cluster, neighbour):
    template = {"spec": pod("", ONE_CPU, "true", restartPolicy="Never")["spec"]}
    spec = {"completions": 5, "backoffLimit": 0, "template": template}
    cluster.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "batch"}, "spec": spec})
    cluster.wait("condition=Complete", "job/batch")
    names = cluster.kubectl("get", "pods", "--selector=job-name=batch", "-o", "name").split()
    assert len(names) == 5
    for name in names:
        assert_pinned(cluster.first_cpus(name))
    cluster.wait_for_affinity(neighbour, cluster.cpus)


def test_init_containers_start_pinned_and_the_main_container_reuses_their_cpu(cluster, neighbour):
    cluster.start(pod("staged", ONE_CPU, initContainers=[container(name, ONE_CPU, "true") for name in ("one", "two")]))
    cpus = assert_pinned(cluster.first_cpus("staged"))
    assert [cluster.first_cpus("staged", name) for name in ("one", "two")] == [cpus, cpus]
    assert cluster.affinity(neighbour) == cluster.cpus - cpus


def test_a_crashing_container_keeps_its_cpu_and_restarts_on_it(cluster, neighbour):
    script = f"grep Cpus_allowed_list /proc/self/status >> /data/runs; [ $(wc -l < /data/runs) = 3 ] || exit 1; {IDLE}"
    main = container("main", ONE_CPU, script, volumeMounts=[{"name": "data", "mountPath": "/data"}])
    cluster.apply(pod("crashing", containers=[main], volumes=[{"name": "data", "emptyDir": {}}]))
    cluster.wait("jsonpath={.status.containerStatuses[0].lastState.terminated.exitCode}=1", "pod/crashing")
    shared_during_backoff = cluster.affinity(neighbour)
    cluster.wait("jsonpath={.status.containerStatuses[0].restartCount}=2", "pod/crashing")
    cpus = assert_pinned(cluster.first_cpus("crashing"))
    runs = cluster.kubectl("exec", "crashing", "--", "cat", "/data/runs").splitlines()
    assert [allowed_cpus(run) for run in runs] == [cpus] * 3
    assert shared_during_backoff == cluster.cpus - cpus


def test_new_shared_containers_start_outside_exclusive_cpus(cluster):
    cluster.start(pod("pinned", ONE_CPU))
    shared = cluster.cpus - assert_pinned(cluster.first_cpus("pinned"))
    pods = {
        "besteffort": {},
        "burstable": {"requests": {"cpu": "100m"}},
        "fractional": {"limits": {"cpu": "200m", "memory": "64Mi"}},
    }
    cluster.start(*(pod(name, resources) for name, resources in pods.items()))
    assert {name: cluster.first_cpus(name) for name in pods} == dict.fromkeys(pods, shared)

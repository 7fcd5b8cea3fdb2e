"""Short-lived, init and crashing containers start on their exclusive CPUs."""

import pytest

from pinfold.model.pod import CPU_PREFERENCES
from tests.e2e.cluster import AGENT
from tests.e2e.node import POLLING, allowed_cpus
from tests.e2e.workloads import IDLE, ONE_CPU, assert_pinned, container, pod, resize
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def run_job(cluster, count):
    """Run a Job whose pods each request one exclusive CPU, and check the CPU affinity that each pod printed."""
    template = {"spec": pod("", ONE_CPU, "true", restartPolicy="Never")["spec"]}
    spec = {"completions": count, "parallelism": 3, "backoffLimit": 0, "template": template}
    cluster.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "batch"}, "spec": spec})
    cluster.wait("condition=Complete", "job/batch")
    names = cluster.kubectl("get", "pods", "--selector=job-name=batch", "-o", "name").split()
    assert len(names) == count
    for name in names:
        assert_pinned(cluster.first_cpus(name.removeprefix("pod/")))


def test_every_pod_of_a_job_starts_pinned_and_releases_its_cpu(cluster, neighbour):
    run_job(cluster, 5)
    cluster.wait_for_affinity(neighbour, cluster.cpus)
    assert cluster.metric("pinfold_containers_started_unpinned") == 0


@pytest.fixture
def light_node(cluster):
    """Lower the CPU weight of the test node, so that its busy pods do not starve the test process."""
    path = "/sys/fs/cgroup/cpu/cpu.shares"
    before = cluster.run("cat", path).strip()
    cluster.run("sh", "-c", f"echo 2048 > {path}")
    yield
    cluster.kubectl("delete", "pod", "busy", "--ignore-not-found")
    cluster.run("sh", "-c", f"echo {before} > {path}")


def shares_file(burstable_pod):
    return f"/sys/fs/cgroup/cpu/kubepods/burstable/pod{burstable_pod['metadata']['uid']}/cpu.shares"


@pytest.mark.exhaustive("overload")
def test_agent_still_pins_pods_while_the_shared_pool_is_overloaded(cluster, light_node):
    spin = "trap exit TERM; " + "(while :; do :; done) & " * 2 * len(cluster.cpus) + "wait"
    cluster.start(pod("busy", {"requests": {"cpu": "400m"}}, spin))
    # No scheduler would place a pod with this request, so the weight is written directly.
    cluster.run("sh", "-c", f"echo {2048 * len(cluster.cpus)} > {shares_file(cluster.pod('busy'))}")
    cluster.kubectl("delete", "pod", *AGENT)
    cluster.wait_for_agent()
    run_job(cluster, 8)
    [agent] = cluster.get("pods", *AGENT)["items"]
    assert agent["status"]["containerStatuses"][0]["restartCount"] == 0
    # A lighter agent passes the steps above on a fast machine, but delays containers by seconds (benchmarks.gate_busy).
    assert int(cluster.run("cat", shares_file(agent))) >= 512


def test_non_exclusive_containers_of_a_pinned_pod_use_the_shared_pool(cluster):
    small, quota = {"limits": {"cpu": "100m", "memory": "32Mi"}}, "cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us"
    init = [container("proxy", small, f"{quota}; {IDLE}", restartPolicy="Always"), container("setup", small, quota)]
    apps = [container("main", ONE_CPU, f"{quota}; {IDLE}"), container("logs", small, f"{quota}; {IDLE}")]
    cluster.start(pod("mixed", initContainers=init, containers=apps))
    cluster.kubectl(
        "debug", "mixed", "--image=busybox:1", "--container=debug", "--", *container(then="true")["command"]
    )
    cluster.wait("jsonpath={.status.ephemeralContainerStatuses[0].state.terminated}", "pod/mixed")
    shared = cluster.cpus - assert_pinned(cluster.first_cpus("mixed"))
    assert {cluster.first_cpus("mixed", name) for name in ("proxy", "setup", "logs", "debug")} == {shared}
    quotas = [cluster.kubectl("logs", "mixed", "-c", name).split()[-1] for name in ("main", "proxy", "setup", "logs")]
    assert quotas == ["-1", "10000", "10000", "10000"]


def test_main_container_reuses_the_exclusive_cpu_of_init_containers(cluster, neighbour):
    cluster.start(pod("staged", ONE_CPU, initContainers=[container(name, ONE_CPU, "true") for name in ("one", "two")]))
    cpus = assert_pinned(cluster.first_cpus("staged"))
    assert [cluster.first_cpus("staged", name) for name in ("one", "two")] == [cpus, cpus]
    assert cluster.affinity(neighbour) == cluster.cpus - cpus


def test_container_beside_a_finished_exclusive_init_container_shrinks_at_the_first_attempt(cluster):
    fraction = {"limits": {"cpu": "1500m", "memory": "64Mi"}}
    cluster.start(pod("app", fraction, initContainers=[container("setup", ONE_CPU, "true")]))
    assert_pinned(cluster.first_cpus("app", "setup"))
    quota = f"/sys/fs/cgroup/cpu/kubepods/pod{cluster.pod('app')['metadata']['uid']}/cpu.cfs_quota_us"
    wait_for_value(lambda: int(cluster.run("cat", quota)), 150_000, **POLLING)
    log = cluster.directory / "log/kubelet.log"
    failures = log.read_bytes().count(b"invalid argument")
    resize(cluster, "300m")
    assert log.read_bytes().count(b"invalid argument") == failures
    assert cluster.kubectl("exec", "app", "--", "cat", "/sys/fs/cgroup/cpu/cpu.cfs_quota_us") == "30000\n"


def test_crashing_container_restarts_on_the_same_cpu(cluster, neighbour):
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


def test_pod_with_an_invalid_preference_starts_pinned_once_that_is_corrected(cluster):
    manifest = pod("choosy", ONE_CPU)
    manifest["metadata"]["annotations"] = {CPU_PREFERENCES: "whole-core"}
    cluster.apply(manifest)
    wait_until(lambda: "is not a CPU preference" in str(cluster.events("choosy")), "the pod's Event", **POLLING)
    cluster.kubectl("annotate", "--overwrite", "pod/choosy", f"{CPU_PREFERENCES}=")
    cluster.wait("condition=Ready", "pod/choosy")
    assert_pinned(cluster.first_cpus("choosy"))

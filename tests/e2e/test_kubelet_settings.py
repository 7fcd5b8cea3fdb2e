"""pinfold works with non-default kubelet settings, and a real kubelet starts from the exported checkpoints."""

import json
import sys
import textwrap

import pytest
import yaml

from tests.e2e.cluster import AGENT, NODE
from tests.e2e.node import POLLING
from tests.e2e.packages import KUBERNETES_MINOR
from tests.e2e.workloads import ONE_CPU, assert_pinned, container, pod
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

# as kind's entrypoint does: a kubelet does not create its cgroupRoot
CREATE_ROOT = """
for hierarchy in /sys/fs/cgroup/*; do mkdir -p $hierarchy/kubelet; done
for file in cpuset.cpus cpuset.mems; do cat /sys/fs/cgroup/cpuset/$file > /sys/fs/cgroup/cpuset/kubelet/$file; done
"""


def verdicts(cluster, name):
    pods = json.loads(cluster.in_agent("pinfold", "status", "-o", "json"))["pods"]
    return [each["enforcement"] for found in pods if found["name"] == name for each in found["containers"]]


@pytest.mark.exhaustive("settings")
def test_pinning_works_with_custom_cgroup_root_and_cfs_quota_disabled(cluster):
    cluster.run("sh", "-ec", CREATE_ROOT)
    config = cluster.directory / "var/lib/kubelet/config.yaml"
    with cluster.with_lines("kubelet", config, "cgroupRoot: /kubelet\ncpuCFSQuota: false\n"):
        with cluster.agent_down():  # its pod moves to the new root
            pass
        proxy = container("proxy", {"limits": {"cpu": "100m", "memory": "32Mi"}})
        cluster.start(pod("web"), pod("db", containers=[container("main", ONE_CPU), proxy]))
        cpus, pid = assert_pinned(cluster.first_cpus("db")), cluster.pid("db")
        assert "cpuset:/kubelet/kubepods/pod" in cluster.run("cat", f"/proc/{pid}/cgroup")
        assert cluster.first_cpus("db", "proxy") == cluster.affinity(cluster.pid("web")) == cluster.cpus - cpus
        quotas = cluster.run("sh", "-c", "cat /sys/fs/cgroup/cpu*/kubelet/kubepods/pod*/*/cpu.cfs_quota_us")
        assert set(quotas.split()) == {"-1"}
        wait_for_value(lambda: verdicts(cluster, "db"), ["applied", "applied"], **POLLING)
        assert "settings from the kubelet's /configz" in cluster.doctor()
        cluster.kubectl("delete", "pods", "--all", "--grace-period=1")


@pytest.mark.exhaustive("settings")
def test_agent_does_not_adopt_its_own_container_when_the_shared_pool_grows(cluster):
    try:
        cluster.upgrade({"config": {"cpuManagerPolicyOptions": {"strict-cpu-reservation": "true"}}})
        cluster.wait_for_agent()
    finally:
        cluster.restore_release()
    assert "no pod source reports this pod" not in cluster.kubectl("logs", *AGENT, "--tail=-1")
    cluster.start(pod("db", ONE_CPU))
    assert_pinned(cluster.first_cpus("db"))


@pytest.mark.exhaustive("settings")
def test_doctor_and_metric_report_tasks_that_left_their_cgroup(cluster):
    with cluster.configured(periodSeconds=1):
        cluster.start(pod("db", ONE_CPU))
        pid, series = cluster.pid("db"), 'pinfold_containers{enforcement="not_applied"}'
        wait_for_value(lambda: (verdicts(cluster, "db"), cluster.metric(series)), (["applied"], 0), **POLLING)
        group = f"/sys/fs/cgroup/cpuset$(cat /proc/{pid}/cpuset)"
        cluster.run(
            "sh",
            "-ec",
            f"for task in $(cat {group}/cgroup.procs); do echo $task > /sys/fs/cgroup/cpuset/cgroup.procs; done",
        )
        assert cluster.affinity(pid) == cluster.cpus
        wait_for_value(lambda: (verdicts(cluster, "db"), cluster.metric(series)), (["not applied"], 1), **POLLING)
        assert "\nfailure  containers   default/db not applied" in cluster.doctor()


def test_kubelet_starts_with_exported_state_and_can_be_migrated_again(cluster, neighbour):
    def pinfold(*words):
        return cluster.run(sys.executable, "-m", "pinfold", "checkpoint", *words, "--apply", "--config", own)

    cluster.start(pod("db", ONE_CPU))
    cpus, pid = assert_pinned(cluster.first_cpus("db")), cluster.pid("db")
    config, own = cluster.directory / "var/lib/kubelet/config.yaml", cluster.directory / "migration/config.yaml"
    before, gates = config.read_text(), {"CPUManagerPolicyAlphaOptions": True}
    options = {"cpuManagerPolicyOptions": {"align-by-socket": "true"}, "featureGates": gates}
    own.parent.mkdir()
    own.write_text(json.dumps({"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", **options}))
    with cluster.agent_down():
        cluster.node("stop", "kubelet")
        try:
            printed = pinfold("export", f"--kubelet-version={KUBERNETES_MINOR}").partition("then start the kubelet:\n")[
                2
            ]
            config.write_text(before + textwrap.dedent(printed))
            cluster.node("start", "kubelet")
            wait_until(lambda: "Cpus_allowed" in cluster.kubectl("logs", "db", check=False), "the kubelet", **POLLING)
            cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus) - 1}", "node", NODE)
            cluster.start(pod("new"))
            assert cluster.first_cpus("new") == cluster.cpus - cpus, "the kubelet's own manager knows who has the CPU"
            assert (cluster.affinity(pid), cluster.restarts("db")) == (cpus, 0)

            cluster.node("stop", "kubelet")
            own.write_text("sources: {pods: {}}\n")
            pinfold("import")
            taken = yaml.safe_load((own.parent / "config.d/kubelet.yaml").read_text())
            assert taken["featureGates"] == {**gates, "PodLevelResourceManagers": False}
        finally:
            config.write_text(before)
            cluster.node("start", "kubelet")
            cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus)}", "node", NODE)
    assert (cluster.affinity(pid), cluster.affinity(neighbour)) == (cpus, cluster.cpus - cpus)

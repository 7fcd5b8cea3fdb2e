"""A restart of the agent, the kubelet or containerd moves no container, and pinning continues afterwards."""

import sys

import pytest

from tests.e2e.cluster import AGENT
from tests.e2e.node import POLLING, allowed_cpus
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_until
from tests.support.process import silent_listener

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def replace_agent(cluster):
    cluster.kubectl("delete", "pod", *AGENT)


def kill_agent(cluster):
    cluster.kill_agent()


def restart_kubelet(cluster):
    """While the kubelet is stopped, an ordinary user listens on its port, and accepts two of the agent's polls."""
    cluster.node("stop", "kubelet")
    received = cluster.run(sys.executable, silent_listener.__file__, 65534, "0.0.0.0", 10250, stdin="first\nsecond\n")
    cluster.node("start", "kubelet")
    wait_until(
        lambda: "Cpus_allowed" in cluster.kubectl("logs", "before", check=False), "the kubelet's pods", **POLLING
    )
    assert received.split() == ["10250", "0", "0"]
    assert "port 10250 is held by user 65534" in cluster.kubectl("logs", *AGENT, "--tail=-1")


def restart_containerd(cluster):
    cluster.node("stop", "containerd")
    cluster.node("start", "containerd")


@pytest.mark.parametrize("restart", [replace_agent, kill_agent, restart_kubelet, restart_containerd])
def test_pinning_keeps_working_after_a_component_restart(cluster, neighbour, restart):
    watch = "trap exit TERM; while sleep 0.1; do grep Cpus_allowed_list /proc/self/status; done"
    cluster.start(pod("before", ONE_CPU, watch))
    cpus, pid = assert_pinned(cluster.first_cpus("before")), cluster.pid("before")

    restart(cluster)
    cluster.wait_for_agent()

    assert cluster.affinity(pid) == cpus
    assert cluster.affinity(neighbour) == cluster.cpus - cpus
    assert {allowed_cpus(line) for line in cluster.kubectl("logs", "before").splitlines()} == {cpus}
    cluster.kubectl("delete", "pod", "before")
    cluster.wait_for_affinity(neighbour, cluster.cpus)
    cluster.start(pod("after", ONE_CPU))
    assert cluster.affinity(neighbour) == cluster.cpus - assert_pinned(cluster.first_cpus("after"))

"""Containers that the kubelet starts while the agent pod is down."""

from __future__ import annotations

import os

import pytest

from tests.e2e.guide import snippet
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, container, pod
from tests.support.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

GAUGE = "pinfold_containers_started_unpinned"


def assert_reported(cluster, name):
    wait_for_value(lambda: cluster.metric(GAUGE), 1, **POLLING)
    assert f"default/{name} started unpinned: container main" in cluster.in_agent("pinfold", "status")
    wait_until(lambda: "StartedUnpinned" in cluster.events(name), "the Event", **POLLING)


def reboot(cluster, name):
    """Reboot the node, and return the CPUs on which the pod's container starts."""
    before = cluster.restarts(name)
    cluster.node("down")
    cluster.node("up")
    wait_until(lambda: cluster.restarts(name) > before, "the container's start", **POLLING)
    cluster.wait_for_agent()
    cluster.wait("condition=Ready", f"pod/{name}")
    return cluster.first_cpus(name)


def test_pod_is_pinned_to_the_same_cpu_after_a_reboot(cluster):
    cluster.start(pod("pinned", ONE_CPU))
    cpus = assert_pinned(cluster.first_cpus("pinned"))
    if reboot(cluster, "pinned") == cpus:  # the kubelet starts all pods at once, so the agent is rarely first
        assert cluster.metric(GAUGE) == 0
    else:
        assert_reported(cluster, "pinned")
    cluster.wait_for_affinity(cluster.pid("pinned"), cpus)


@pytest.mark.exhaustive("unpinned-restart")
def test_unpinned_container_is_restarted_only_if_restart_policy_is_always(cluster):
    script = "trap 'sleep 1; echo stopped >> /data/runs; exit 0' TERM; sleep 3600 & wait"
    main = container("main", ONE_CPU, script, volumeMounts=[{"name": "data", "mountPath": "/data"}])
    with cluster.configured(restartUnpinned=True):
        with cluster.agent_down():
            cluster.start(pod("job", ONE_CPU, restartPolicy="OnFailure"))
            pid = cluster.pid("job")
        assert_reported(cluster, "job")
        assert_pinned(cluster.affinity(pid))
        assert "RestartingUnpinned" not in cluster.events("job")
        cluster.kubectl("delete", "pod", "job")

        with cluster.agent_down():
            cluster.start(pod("jvm", containers=[main], volumes=[{"name": "data", "emptyDir": {}}]))
            assert cluster.first_cpus("jvm") == cluster.cpus
        wait_for_value(lambda: cluster.restarts("jvm"), 1, **POLLING)
        cluster.wait("condition=Ready", "pod/jvm")
        assert_pinned(cluster.first_cpus("jvm"))
        assert cluster.kubectl("exec", "jvm", "--", "cat", "/data/runs") == "stopped\n"
        wait_for_value(lambda: cluster.metric(GAUGE), 0, **POLLING)

        with cluster.agent_down():
            cluster.run("kill", cluster.pid("jvm"))
            wait_for_value(lambda: cluster.restarts("jvm"), 2, **POLLING)
            cluster.wait("condition=Ready", "pod/jvm")
            pid = cluster.pid("jvm")
        assert_reported(cluster, "jvm")
        assert_pinned(cluster.affinity(pid))
        assert "restarting a container" not in cluster.kubectl("-n", "kube-system", "logs", "daemonset/pinfold")


@pytest.mark.exhaustive
@pytest.mark.skipif("CONTAINERD_BIN" not in os.environ, reason="needs containerd 2.2 or later in CONTAINERD_BIN")
def test_runtime_starts_no_container_while_the_required_pinfold_plugin_is_down(cluster):
    lines = snippet(REPOSITORY / "docs/concepts/guarantees.md", "toml")
    with (
        cluster.configured(nri={"required": True}),
        cluster.with_lines("containerd", cluster.directory / "containerd.toml", lines),
    ):
        assert "NRI" not in cluster.in_agent("pinfold", "status")
        with cluster.agent_down():
            cluster.apply(pod("pinned", ONE_CPU))
            cluster.wait(
                "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/pinned"
            )
        cluster.wait("condition=Ready", "pod/pinned")
        cpus = assert_pinned(cluster.first_cpus("pinned"))
        assert reboot(cluster, "pinned") == cpus
        assert cluster.metric(GAUGE) == 0

        cluster.kubectl("delete", "pod", "pinned")
        agent = cluster.run("pgrep", "-f", "bin/pinfold run").split()[0]
        cluster.run("kill", "-STOP", agent)
        try:
            cluster.apply(pod("hung", ONE_CPU))
            cluster.wait(
                "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerError", "pod/hung"
            )
        finally:
            cluster.run("kill", "-CONT", agent)
        cluster.wait("condition=Ready", "pod/hung")
        assert cluster.first_cpus("hung") == cpus

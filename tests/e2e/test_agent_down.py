"""Containers that the kubelet starts while the agent pod is down."""

import json
import os
from functools import partial

import pytest

from release.chart import CHART
from tests.e2e.guide import snippet
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, container, pod, reboot
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

GAUGE = "pinfold_containers_started_unpinned"


def assert_reported(cluster, name):
    wait_for_value(lambda: cluster.metric(GAUGE), 1, **POLLING)
    assert f"default/{name} started unpinned: container main" in cluster.in_agent("pinfold", "status")
    wait_until(lambda: "StartedUnpinned" in cluster.events(name), "the Event", **POLLING)


@pytest.mark.exhaustive("reboots")
def test_pod_is_pinned_to_the_same_cpu_after_a_reboot(cluster):
    cluster.start(pod("pinned", ONE_CPU))
    cpus = assert_pinned(cluster.first_cpus("pinned"))
    assert "containers can start unpinned after a reboot" in cluster.doctor()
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


@pytest.mark.exhaustive("unpinned-restart")
def test_pod_stays_marked_for_an_init_container_that_ran_without_the_agent(cluster):
    with cluster.agent_down():
        cluster.start(pod("dpdk", ONE_CPU, initContainers=[container("setup", ONE_CPU, "true")]))
    wait_for_value(lambda: cluster.metric(GAUGE), 2, **POLLING)
    cluster.run("kill", cluster.pid("dpdk"))
    wait_for_value(lambda: cluster.restarts("dpdk"), 1, **POLLING)
    cluster.wait("condition=Ready", "pod/dpdk")
    assert_pinned(cluster.first_cpus("dpdk"))
    wait_for_value(lambda: cluster.metric(GAUGE), 1, **POLLING)
    assert "default/dpdk started unpinned: container setup" in cluster.in_agent("pinfold", "status")


def list_waiting_containers(cluster, manifest, *flags):
    """Return the suffixes of the annotations that the admission policy gives this pod."""
    text = cluster.kubectl("create", "--dry-run=server", "-o", "json", *flags, "-f", "-", stdin=json.dumps(manifest))
    annotations = json.loads(text)["metadata"].get("annotations", {})
    return sorted(key.partition("/")[2] for key, value in annotations.items() if value == '["pinfold"]')


@pytest.mark.kubernetes_1_34
def test_policy_annotates_only_the_containers_that_will_be_pinned(cluster):
    def apply_policy(*settings):
        flags = [f"--set={setting}" for setting in ("requiredPlugin.enabled=true", *settings)]
        served = "--api-versions=admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"
        policy = cluster.helm("template", CHART, served, "--show-only=templates/required-plugin-policy.yaml", *flags)
        cluster.kubectl("apply", "-f", "-", stdin=policy)

    def with_annotations(annotations):
        return pod("p", ONE_CPU) | {"metadata": {"name": "p", "annotations": annotations}}

    fraction = container("log", {"limits": {"cpu": "100m", "memory": "64Mi"}})
    mixed = pod("p", initContainers=[container("setup", ONE_CPU)], containers=[container("main", ONE_CPU), fraction])
    budget = pod("p", containers=[container("main", ONE_CPU), container("log")])
    budget["spec"]["resources"] = {"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "2", "memory": "1Gi"}}
    waiting = partial(list_waiting_containers, cluster)
    try:
        apply_policy()
        wait_for_value(lambda: waiting(mixed), ["container.main", "container.setup"], **POLLING)
        assert waiting(budget) == waiting(with_annotations({"team": "a"})) == ["container.main"]
        assert waiting(pod("p", containers=[container("n" * 54, ONE_CPU)])) == ["pod"]
        assert waiting(mixed, "--namespace=kube-system") == []
        for exempt in (
            pod("p", containers=[container("main", ONE_CPU), container("log")]),
            pod("p", ONE_CPU, priorityClassName="system-node-critical"),
            with_annotations({"pinfold.dev/tolerate-missing": "true"}),
            with_annotations({"required-plugins.noderesource.dev": '["other"]'}),
        ):
            assert waiting(exempt) == []
        apply_policy("pools.a.config.topologyManagerScope=pod")
        wait_for_value(lambda: waiting(budget), ["container.log", "container.main"], **POLLING)
        apply_policy("pools.a.config.memoryManagerPolicy=Static")
        wait_for_value(lambda: waiting(mixed), ["container.log", "container.main", "container.setup"], **POLLING)
    finally:
        cluster.kubectl("delete", "mutatingadmissionpolicy,mutatingadmissionpolicybinding", "pinfold-required-plugin")


@pytest.mark.exhaustive
@pytest.mark.skipif("CONTAINERD_BIN" not in os.environ, reason="needs containerd 2.2 or later in CONTAINERD_BIN")
def test_pinned_containers_wait_for_the_agent_with_the_settings_of_the_guide(cluster, guide):
    def wait_until_rejected(name, cause):
        path = "jsonpath={.status.containerStatuses[0].state.waiting.message}"
        wait_until(lambda: cause in cluster.kubectl("get", "pod", name, "-o", path), f"{name} to wait", **POLLING)

    lines = snippet(REPOSITORY / "docs/guides/kubernetes.md", "toml", "default_validator")
    assert "they do not require pinfold" in cluster.doctor()
    try:
        guide.follow("Start pinned after a reboot")
        cluster.wait_for_agent()
        cluster.start(pod("shared"))
        assert "is disabled" in cluster.doctor()
        with cluster.with_lines("containerd", cluster.directory / "containerd.toml", lines):
            with cluster.agent_down():
                cluster.apply(pod("pinned", ONE_CPU, initContainers=[container("setup", ONE_CPU, "true")]))
                cluster.start(pod("unaffected"))
                cluster.wait(
                    "jsonpath={.status.initContainerStatuses[0].state.waiting.reason}=CreateContainerError",
                    "pod/pinned",
                )
            cluster.wait("condition=Ready", "pod/pinned")
            cpus = assert_pinned(cluster.first_cpus("pinned"))
            assert "containers start pinned" in cluster.doctor()
            for _ in range(10):
                assert (reboot(cluster, "pinned"), cluster.first_cpus("pinned", "setup")) == (cpus, cpus)
                assert cluster.metric(GAUGE) == 0

            cluster.apply(pod("second", ONE_CPU))  # the scheduler sees two CPUs, but one is reserved
            wait_until_rejected("second", "waiting for exclusive CPUs")
            for _ in range(5):
                cluster.kubectl("-n", "kube-system", "rollout", "restart", "daemonset/pinfold")
                cluster.wait_for_agent()
            with cluster.agent_down():
                wait_until_rejected("second", 'required plugin "pinfold" not present')
            assert "containerID" not in cluster.pod("second")["status"]["containerStatuses"][0]
            cluster.kubectl("delete", "pod", "pinned", "second")

            agent = cluster.run("pgrep", "-f", "bin/pinfold run").split()[0]
            cluster.run("kill", "-STOP", agent)
            try:
                cluster.apply(pod("hung", ONE_CPU))
                wait_until_rejected("hung", "pinfold")
            finally:
                cluster.run("kill", "-CONT", agent)
            cluster.wait("condition=Ready", "pod/hung")
            assert cluster.first_cpus("hung") == cpus
    finally:
        cluster.restore_release()

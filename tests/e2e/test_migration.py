"""Follows docs/guides/migration.md to migrate a node from the kubelet's static policy to pinfold and back."""

import pytest

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION
from tests.e2e.cluster import AGENT, NODE
from tests.e2e.guide import SECTIONS, commands
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, WATCH, assert_never_moved, assert_pinned, pod
from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("migration"), pytest.mark.timeout(1200)]

STATIC = "cpuManagerPolicy: static\n"


def start_kubelet(cluster):
    """Start the kubelet, and restart it until it stays up, as systemd's Restart=always does."""

    def is_up():
        if "up" not in cluster.run("sh", "-c", "kill -0 $(cat /run/kubelet.pid) && echo up", check=False).split():
            cluster.node("start", "kubelet")
        return "Cpus_allowed" in cluster.kubectl("logs", "web", check=False)

    wait_until(is_up, "the kubelet", timeout=POLLING["timeout"], interval=2)


def restart_without_state(cluster, config, text):
    cluster.node("stop", "kubelet", check=False)
    config.write_text(text)
    cluster.run("rm", "-f", "/var/lib/kubelet/cpu_manager_state")
    start_kubelet(cluster)


@pytest.fixture
def static_kubelet(cluster):
    """A kubelet that has pinned the pod `db` before pinfold was installed. Returns its configuration file."""
    config = cluster.directory / "var/lib/kubelet/config.yaml"
    before = config.read_text()
    cluster.helm("uninstall", "pinfold")
    cluster.start(pod("web"))
    try:
        restart_without_state(cluster, config, before + "kubeReserved: {cpu: 500m}\n" + STATIC)
        cluster.start(pod("db", ONE_CPU, WATCH))
        cluster.wait_for_affinity(cluster.pid("web"), cluster.cpus - cluster.first_cpus("db"))
        cluster.upgrade({})
        cluster.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold")
        yield config
    finally:
        cluster.helm("uninstall", "pinfold", "--no-hooks", check=False)
        restart_without_state(cluster, config, before)
        cluster.kubectl("uncordon", NODE)
        cluster.kubectl("-n", "kube-system", "delete", "pods", "--field-selector=status.phase=Succeeded")
        cluster.kubectl("delete", "pods", "--all", "--grace-period=1")
        cluster.restore_release()


def follow(cluster, guide, heading):
    """Run the commands in a section of the migration guide. The node has no systemd, so the caller restarts the kubelet."""
    for command in commands(SECTIONS[heading]):
        cluster.run("bash", "-ec", command.replace(" && systemctl restart kubelet", ""), cwd=guide.clone)


def restart_kubelet(cluster, config, *, is_static):
    wait_until(lambda: (STATIC in config.read_text()) == is_static, "the kubelet's new configuration", **POLLING)
    cluster.node("stop", "kubelet")
    start_kubelet(cluster)
    cluster.kubectl("uncordon", NODE)


def wait_for_log(cluster, text):
    logs = ("logs", *AGENT, "-c", "migration", "--tail=-1")
    wait_until(lambda: text in cluster.kubectl(*logs, check=False), text, **POLLING)


def wait_until_observing(cluster):
    wait_until(
        lambda: "pinfold does not enforce its allocations" in cluster.doctor() and cluster.metric("pinfold_ready"),
        "",
        **POLLING,
    )


def assert_only_previews(cluster):
    wait_until(lambda: "containers pass unchanged" in cluster.kubectl("logs", *AGENT, "--tail=-1"), "NRI", **POLLING)
    assert "default/db" in cluster.in_agent("pinfold", "status")
    assert cluster.metric('pinfold_grants{resource_name="cpu",level="container"}') == 0


def assert_isolated(cluster, cpus, probe):
    cluster.start(pod(probe))
    assert cluster.first_cpus(probe) == cluster.affinity(cluster.pid("web")) == cluster.cpus - cpus
    assert_never_moved(cluster, "db", cpus)


def test_a_node_is_migrated_and_rolled_back_without_moving_a_container(cluster, guide, static_kubelet):
    cpus = assert_pinned(cluster.first_cpus("db"))
    wait_until_observing(cluster)
    assert cluster.agent_pod()["status"]["containerStatuses"][0]["restartCount"] == 0
    assert "migration.enabled" in cluster.doctor()
    assert_only_previews(cluster)

    follow(cluster, guide, "1. Enable migration")
    wait_for_log(cluster, "ready to import")
    restart_kubelet(cluster, static_kubelet, is_static=True)
    assert '"static"' in cluster.run("cat", "/var/lib/kubelet/cpu_manager_state"), "a restart alone migrates nothing"

    cluster.kubectl("annotate", "pod", "db", f"{NOT_PINNED_ANNOTATION}=left by an earlier agent")
    follow(cluster, guide, "2. Turn off the kubelet's policies")
    restart_kubelet(cluster, static_kubelet, is_static=False)
    wait_for_log(cluster, "imported")
    cluster.wait_for_agent()
    assert_isolated(cluster, cpus, "under-pinfold")
    assert "\nok       containers" in cluster.doctor()
    wait_until(lambda: NOT_PINNED_ANNOTATION not in cluster.pod("db")["metadata"]["annotations"], "db", **POLLING)

    wait_for_log(
        cluster, "to roll back, restart the kubelet with {cpuManagerPolicy: static, topologyManagerPolicy: best-effort}"
    )
    follow(cluster, guide, "Roll a node back")
    restart_kubelet(cluster, static_kubelet, is_static=True)
    wait_for_log(cluster, "exported")
    wait_until_observing(cluster)
    assert_isolated(cluster, cpus, "under-kubelet")

    cluster.helm("uninstall", "pinfold")
    assert_isolated(cluster, cpus, "without-pinfold")
    cluster.kubectl("delete", "pod", "db")
    cluster.start(pod("wide"))
    cluster.wait_for_affinity(cluster.pid("wide"), cluster.cpus)


def test_agent_leaves_observe_mode_when_kubelet_policy_becomes_none(cluster, static_kubelet):
    cpus = assert_pinned(cluster.first_cpus("db"))
    wait_until_observing(cluster)
    cluster.node("stop", "kubelet")
    wait_until(lambda: cluster.metric('pinfold_source_readable{source="kubelet"}') == 0, "the outage", **POLLING)
    static_kubelet.write_text(static_kubelet.read_text().replace(STATIC, ""))
    cluster.run("rm", "/var/lib/kubelet/cpu_manager_state")
    start_kubelet(cluster)
    cluster.wait_for_agent()
    assert_isolated(cluster, cpus, "under-pinfold")
    assert '"adopted"' in cluster.kubectl("logs", *AGENT, "--tail=-1")

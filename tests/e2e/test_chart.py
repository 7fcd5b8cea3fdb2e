"""Tests, reconfigures, uninstalls and reinstalls pinfold as the guides describe, with and without Helm."""

import re

import pytest
import yaml

from pinfold import __version__
from tests.chart.namespace_policies import limit_range
from tests.e2e.cluster import AGENT, CHART, EXAMPLES, NODE
from tests.e2e.dedicated import in_namespace, pod_security, tainted
from tests.e2e.expected_totals import MEMORY_GROUPS, PLACEMENT
from tests.e2e.guide import SECTIONS
from tests.e2e.kubectl_plugin import plugin
from tests.e2e.node import POLLING
from tests.e2e.releases import import_release
from tests.e2e.workloads import ONE_CPU, WATCH, assert_never_moved, assert_pinned, pod, resize
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

ANNOTATIONS = {PLACEMENT, MEMORY_GROUPS, "pinfold.dev/status"}
NO_SUCH_CPU = "0,4000"


@pytest.fixture(autouse=True)
def default_release(cluster):
    """Restore the default Helm release after the test."""
    yield
    cluster.kubectl("delete", "-f", EXAMPLES / "cleanup.yaml", "--ignore-not-found")
    cluster.restore_release()


@pytest.fixture
def db(cluster, neighbour):
    """Start the pinned pod `db`, which logs its affinity periodically, and return its CPU."""
    cluster.start(pod("db", ONE_CPU, WATCH))
    return assert_pinned(cluster.first_cpus("db"))


def policy(cluster):
    return cluster.in_agent("pinfold", "status").partition("topology policy ")[2].partition(",")[0]


def wait_for_crash(cluster):
    """Return the log of the agent's container once it has exited with an error."""
    path = "jsonpath={.items[*].status.containerStatuses[0]['state', 'lastState'].terminated.message}"

    def message():
        text = cluster.kubectl("get", "pods", *AGENT, "-o", path)
        return "pinfold: error" in text and text

    return wait_until(message, "the agent's failure", **POLLING)


def remove_agent(cluster):
    """Uninstall without a cleanup."""
    cluster.helm("uninstall", "pinfold", "--no-hooks", "--ignore-not-found")
    cluster.wait("delete", "pod", *AGENT)


def assert_released(cluster, neighbour):
    assert cluster.affinity(neighbour) == cluster.affinity(cluster.pid("db")) == cluster.cpus
    assert cluster.kubectl("exec", "db", "--", "cat", "/sys/fs/cgroup/cpu/cpu.cfs_quota_us") == "100000\n"
    cluster.start(pod("later", {"requests": {"cpu": "100m"}}))
    assert cluster.first_cpus("later") == cluster.cpus
    assert cluster.get("noderesourcetopologies")["items"] == []
    assert ANNOTATIONS.isdisjoint(cluster.pod("db")["metadata"].get("annotations", {}))


def assert_pins_again(cluster, neighbour):
    cluster.wait_for_agent()
    pid = cluster.pid("db")
    wait_until(lambda: cluster.affinity(pid) != cluster.cpus, "db to be pinned", **POLLING)
    assert cluster.affinity(neighbour) == cluster.cpus - assert_pinned(cluster.affinity(pid))
    cluster.kubectl("delete", "pod", "db")
    cluster.start(pod("next", ONE_CPU))
    assert_pinned(cluster.first_cpus("next"))


def assert_names_pod_to_restart(output, socket):
    """Helm 3.17 prints only the API server's warning, and later versions also print the log of the hook's pod."""
    cause = rf"{socket}: UNAVAILABLE: cannot connect: No such file or directory"
    warning = rf"warning: node {NODE}: [^|]*\({cause}\); restart these pods before you resize them: default/db\b"
    (from_api_server,) = (line for line in output.splitlines() if "pinfold-cleanup-started" in line)
    assert re.search(warning, from_api_server), output
    assert re.search(warning, output.replace(from_api_server, "")), output


def wait_for_reports(cluster):
    wait_until(lambda: cluster.get("noderesourcetopologies")["items"], "the topology object", **POLLING)
    wait_until(lambda: PLACEMENT in cluster.pod("db")["metadata"].get("annotations", {}), PLACEMENT, **POLLING)


def test_helm_test_passes_only_if_its_pod_is_pinned(cluster, guide):
    guide.follow("5. Run the Helm test")
    assert "Succeeded" in guide.output("helm test")
    cluster.upgrade({"config": {"cpuManagerPolicy": "none"}})
    cluster.wait_for_agent()
    try:
        assert "Failed" in cluster.helm("test", "pinfold", check=False)
        assert "not pinned" in cluster.kubectl("-n", "kube-system", "logs", "pinfold-test")
    finally:
        cluster.kubectl("-n", "kube-system", "delete", "pod", "pinfold-test", "--ignore-not-found")


@pytest.mark.exhaustive("chart")
def test_rollout_succeeds_only_with_valid_helm_values(cluster, guide, neighbour, db):
    guide.follow("Change a setting")
    assert policy(cluster) == "restricted"

    assert "cpuManagerPolcy" in cluster.upgrade({"config": {"cpuManagerPolcy": "none"}}, check=False)
    cluster.upgrade({"config": {"reservedSystemCPUs": NO_SUCH_CPU}})
    assert "4000" in wait_for_crash(cluster)
    status = cluster.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold", "--timeout=1s", check=False)
    assert "0 of 1 updated pods are available" in status
    assert cluster.affinity(neighbour) == cluster.cpus - db

    (recovery,) = bash_blocks("kubernetes.md", "Change a setting")
    crashed = cluster.agent_pod()["metadata"]["name"]
    guide.run([recovery.replace("POD", crashed)])
    assert crashed in guide.output("get pods")
    assert "unknown CPU ID: 4000" in guide.output("describe pod")
    cluster.wait_for_agent()
    assert policy(cluster) == "restricted"
    assert_never_moved(cluster, "db", db)


@pytest.mark.exhaustive("chart")
def test_restarted_agent_keeps_its_configuration_and_reports_a_different_configmap(cluster, neighbour):
    wrong = f'{{"data": {{"config.yaml": "{{cpuManagerPolicy: static, reservedSystemCPUs: \'{NO_SUCH_CPU}\'}}"}}}}'
    cluster.kubectl("-n", "kube-system", "patch", "configmap", "pinfold", "-p", wrong)
    cluster.kubectl("annotate", "pod", *AGENT, "refresh=volumes")
    wait_until(lambda: NO_SUCH_CPU in cluster.in_agent("cat", "/etc/pinfold/config.yaml"), "the ConfigMap", **POLLING)
    try:
        cluster.kill_agent()
        cluster.wait_for_agent()
        wait_until(lambda: "reservedSystemCPUs" in cluster.in_agent("pinfold", "status"), "the problem", **POLLING)
        assert "differ from the running configuration" in cluster.doctor()
        wait_until(lambda: "reservedSystemCPUs" in plugin(cluster, "nodes"), "the problem in the fleet", **POLLING)
        cluster.start(pod("db", ONE_CPU))
        assert cluster.affinity(neighbour) == cluster.cpus - assert_pinned(cluster.first_cpus("db"))
    finally:
        cluster.upgrade({})
        cluster.kubectl("delete", "pod", *AGENT)


@pytest.mark.exhaustive("chart")
def test_node_added_to_a_pool_gets_the_pool_settings(cluster, db):
    cluster.upgrade({"pools": {"large": {"config": {"topologyManagerPolicy": "single-numa-node"}}}})
    cluster.kubectl("label", "node", NODE, "pinfold/pool=large")
    try:
        cluster.wait("jsonpath={.status.numberReady}=1", "-n", "kube-system", "daemonset/pinfold-pool-large")
        assert cluster.agent_pod()["metadata"]["labels"]["pinfold.dev/pool"] == "large"
        assert policy(cluster) == "single-numa-node"
        assert_never_moved(cluster, "db", db)
    finally:
        cluster.kubectl("label", "node", NODE, "pinfold/pool-")


@pytest.mark.exhaustive("chart")
def test_pods_on_a_dedicated_node_are_unpinned_by_uninstall_and_pinned_by_reinstall(cluster, guide, neighbour, db):
    with in_namespace(cluster, limit_range(min={"cpu": "10m"})), tainted(cluster, "dedicated=pinned:NoSchedule"):
        cluster.upgrade({"resources": {"requests": {"cpu": "10m"}}})
        cluster.wait_for_agent()
        wait_for_reports(cluster)
        with pod_security(cluster, "restricted"):
            assert 'violates PodSecurity "restricted' in cluster.helm("uninstall", "pinfold", check=False)
        assert "deletionTimestamp" not in cluster.agent_pod()["metadata"]
        guide.follow("Remove the Helm release")
    assert SECTIONS["Uninstall"] == SECTIONS["Remove the Helm release"]
    assert_released(cluster, neighbour)
    for cpu in ("900m", "1"):  # the runtime would apply any cpuset that it has stored
        resize(cluster, cpu, "db")
        assert cluster.affinity(cluster.pid("db")) == cluster.cpus
    kinds = (
        "daemonsets,jobs,pods,configmaps,serviceaccounts,clusterroles,clusterrolebindings,validatingadmissionpolicies"
    )

    def leftovers():
        return [name for name in cluster.kubectl("get", kinds, "-A", "-o", "name").split() if "pinfold" in name]

    wait_for_value(leftovers, [], **POLLING)
    guide.follow("3. Deploy")
    assert_pins_again(cluster, neighbour)


@pytest.mark.exhaustive("chart")
def test_uninstall_releases_reachable_nodes_and_reports_unreachable_nodes(cluster, neighbour, db):
    labels = {"pinfold/enabled": "true", "kubernetes.io/os": "linux"}
    socket = "/run/containerd/missing.sock"  # as on k3s without its preset, only the directory exists
    cluster.upgrade({"cleanup": {"timeoutSeconds": 15}, "paths": {"runtimeSocket": socket}})
    cluster.wait_for_agent()
    wait_for_reports(cluster)
    cluster.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node2", "labels": labels}})
    try:
        output = cluster.helm("uninstall", "pinfold", check=False)
        assert_released(cluster, neighbour)
    finally:
        cluster.kubectl("delete", "node", "node2")
        cluster.kubectl("-n", "kube-system", "delete", "pods", "--field-selector=spec.nodeName=node2", "--force")
    cluster.helm("uninstall", "pinfold")
    assert "has not finished on these nodes: node2 (the cleanup pod cannot be scheduled: 0/2 nodes" in output
    assert_names_pod_to_restart(output, socket)


@pytest.mark.exhaustive("chart")
def test_applying_the_output_of_helm_template_with_its_hooks_uninstalls_nothing(cluster, neighbour, db):
    hooks = ("--show-only=templates/cleanup.yaml", "--show-only=templates/cleanup-wait.yaml")
    assert "--delete-agents" not in cluster.helm("template", "pinfold", CHART, *hooks)
    rendered = cluster.helm("template", "pinfold", CHART, "--dry-run=server", *hooks)
    cluster.kubectl("apply", "-f", "-", stdin=rendered)
    try:
        cluster.wait("jsonpath={.status.phase}=Failed", "-n", "kube-system", "pod/pinfold-cleanup")
        assert "applied with kubectl" in cluster.kubectl("-n", "kube-system", "logs", "pod/pinfold-cleanup")
    finally:
        cluster.kubectl("delete", "-f", "-", stdin=rendered)
    assert cluster.affinity(neighbour) == cluster.cpus - db


@pytest.mark.exhaustive("chart")
def test_agents_pod_holds_no_mount_of_the_node_and_has_the_weight_of_one_cpu(cluster):
    places = ("/var/lib/kubelet/plugins/example", "/run/containerd/example")
    cluster.run("sh", "-ec", 'for each; do mkdir -p "$each"; mount -t tmpfs a-volume "$each"; done', "sh", *places)
    try:
        cluster.upgrade({"migration": {"enabled": True}})
        cluster.wait_for_agent()
        assert cluster.in_agent("ls", "/var/lib/kubelet") == "device-plugins\npod-resources\n"
    finally:
        cluster.run("umount", *places)
    for name in ("pinfold", "migration"):
        command = ("-n", "kube-system", "exec", "daemonset/pinfold", "-c", name, "--", "cat", "/proc/self/mounts")
        assert "a-volume" not in cluster.kubectl(*command)
    burstable, uid = "/sys/fs/cgroup/cpu/kubepods/burstable", cluster.agent_pod()["metadata"]["uid"]
    weights = ("cat", f"{burstable}/cpu.shares", f"{burstable}/pod{uid}/cpu.shares")
    wait_for_value(lambda: cluster.run(*weights).split(), ["1024", "1024"], **POLLING)


@pytest.mark.exhaustive("chart")
def test_existing_crd_is_unchanged_by_an_installation_and_by_an_uninstall_with_a_wrong_preset(cluster, neighbour, db):
    crd = yaml.safe_load((EXAMPLES / "noderesourcetopology-crd.yaml").read_text())
    name, versions = f"crd/{crd['metadata']['name']}", crd["spec"]["versions"]
    versions.append({**versions[0], "name": "v1alpha1", "storage": False})
    remove_agent(cluster)
    cluster.kubectl("delete", name)
    cluster.apply(crd)
    try:
        cluster.helm("install", "pinfold", CHART)
        cluster.wait("create", f"noderesourcetopologies/{NODE}")
        cluster.upgrade({"distribution": "crio"})  # the node lacks even the socket's directory
        output = cluster.run("sh", "-ec", "helm --namespace=kube-system uninstall pinfold --timeout=100s 2>&1")
        assert_names_pod_to_restart(output, "/run/crio/crio.sock")
        assert_released(cluster, neighbour)
        assert [each["name"] for each in cluster.get(name)["spec"]["versions"]] == ["v1alpha2", "v1alpha1"]
    finally:
        remove_agent(cluster)
        cluster.kubectl("delete", name)


@pytest.mark.exhaustive("chart")
def test_cleanup_manifest_changes_nothing_while_pinfold_is_installed(cluster, neighbour, db):
    with cluster.agent_down():  # as during a rolling update
        cluster.kubectl(
            "apply", "-f", "-", stdin=(EXAMPLES / "cleanup.yaml").read_text().replace("pinfold/enabled", "other")
        )
        cluster.kubectl("label", "node", NODE, "other=true")
        logs = ("-n", "kube-system", "logs", "daemonset/pinfold-cleanup", "-c", "release")
        wait_until(lambda: "still installed" in cluster.kubectl(*logs, check=False), "the cleanup's error", **POLLING)
        cluster.kubectl("label", "node", NODE, "other-")
        assert cluster.affinity(neighbour) == cluster.cpus - db
    assert_never_moved(cluster, "db", db)


@pytest.mark.exhaustive("chart")
def test_documented_command_deletes_the_topology_object_of_a_stopped_agent(cluster, guide, db):
    wait_for_reports(cluster)
    with cluster.agent_down():
        guide.run(bash_blocks("upgrade.md", "Remove the systemd service")[-1:])
        assert cluster.get("noderesourcetopologies")["items"] == []


@pytest.fixture(scope="module")
def released(machine, guide):
    """Build and import the image of release 0.1.0, and return the directory of its manifests."""
    return import_release(machine, "0.1.0", "examples/kubernetes") / "examples/kubernetes"


@pytest.fixture
def old_db(cluster, released, neighbour):
    """Install release 0.1.0, start the pinned pod `db`, and yield its CPU."""
    remove_agent(cluster)
    cluster.run("sh", "-c", "rm -r /var/lib/pinfold")
    cluster.kubectl("apply", "-k", released)
    cluster.wait_for_agent()
    assert cluster.in_agent("pinfold", "--version").startswith("pinfold 0.1.0")
    cluster.start(pod("db", ONE_CPU, f"until [ -e /tmp/pinned ]; do sleep 0.1; done; {WATCH}"))
    pid = cluster.pid("db")
    wait_until(lambda: cluster.affinity(pid) != cluster.cpus, "db to be pinned", **POLLING)
    cluster.kubectl("exec", "db", "--", "touch", "/tmp/pinned")
    yield assert_pinned(cluster.affinity(pid))
    # Objects that kubectl has applied would conflict with the upgrades of later tests.
    cluster.upgrade({}, "--take-ownership")
    remove_agent(cluster)


def assert_upgraded(cluster, neighbour, cpus):
    cluster.wait_for_agent()
    assert cluster.in_agent("pinfold", "--version").startswith(f"pinfold {__version__} ")
    assert cluster.agent_pod()["spec"]["containers"][0]["securityContext"]["privileged"] is False
    assert cluster.affinity(neighbour) == cluster.cpus - cpus
    assert_never_moved(cluster, "db", cpus, since=1)


@pytest.mark.exhaustive("chart-policies")
def test_helm_adopts_a_manifest_installation_without_moving_containers(cluster, guide, neighbour, old_db):
    guide.follow("Move from the manifests to Helm")
    assert_upgraded(cluster, neighbour, old_db)
    guide.follow("Change a setting")
    assert policy(cluster) == "restricted"
    guide.run(bash_blocks("upgrade.md", "Upgrade the Helm release"))
    assert guide.output("pinfold --version").startswith(f"pinfold {__version__} ")
    assert policy(cluster) == "restricted"


@pytest.mark.exhaustive("manifests")
def test_manifests_support_upgrade_reconfiguration_removal_and_reinstallation(cluster, guide, neighbour, old_db):
    guide.follow("Deploy without Helm")
    assert_upgraded(cluster, neighbour, old_db)

    manifest = guide.clone / "examples/kubernetes/daemonset.yaml"
    shipped = manifest.read_text()
    try:
        manifest.write_text(shipped.replace("best-effort", "restricted"))
        guide.follow("Deploy without Helm")
        assert policy(cluster) == "restricted"
    finally:
        manifest.write_text(shipped)
    assert_never_moved(cluster, "db", old_db, since=1)

    wait_for_reports(cluster)
    guide.follow("Remove the manifests")
    assert_released(cluster, neighbour)
    guide.follow("Deploy without Helm")
    assert_pins_again(cluster, neighbour)

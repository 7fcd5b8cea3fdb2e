"""On three full nodes with a backlog, upgrading, reconfiguring, uninstalling and reinstalling the chart ends no workload."""

import json
from contextlib import ExitStack

import pytest

from pinfold import __version__
from tests.e2e.cluster import AGENT, KUBELET_CONFIG
from tests.e2e.node import POLLING
from tests.e2e.releases import import_release
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.release.earlier import PREVIOUS
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

GUIDE_SETTING = "kubeReserved: {cpu: 500m}\n"
TOLERATE_ALL = {"op": "add", "path": "/spec/tolerations/-", "value": {"operator": "Exists"}}
PRIORITIES = {"low": -1, "same": 0, "urgent": 100}


def pending_pod(name, priority, requests, node=None):
    """Return a pod that does not preempt, so that any preemption is pinfold's."""
    selector = {"kubernetes.io/hostname": node} if node else {}
    return pod(name, {"requests": requests}, priorityClassName=priority, nodeSelector=selector)


def running(cluster):
    """Return the UID and restart count of each running pod in the default namespace."""
    return {
        each["metadata"]["name"]: (each["metadata"]["uid"], each["status"]["containerStatuses"][0]["restartCount"])
        for each in cluster.get("pods", "--field-selector=status.phase=Running")["items"]
        if "deletionTimestamp" not in each["metadata"]
    }


def nodes(cluster):
    return [cluster, *cluster.workers.values()]


def wait_for_agents(cluster):
    cluster.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold")
    for node in nodes(cluster):
        node.wait_until_pinning()


def in_agent(cluster, node, *command):
    (found,) = cluster.get("pods", *AGENT, f"--field-selector=spec.nodeName={node.name}")["items"]
    return cluster.kubectl("-n", "kube-system", "exec", found["metadata"]["name"], "--", "pinfold", *command)


def policy(cluster, node):
    return in_agent(cluster, node, "status").partition("topology policy ")[2].partition(",")[0]


def pins(cluster):
    return {node.name: node.affinity(cluster.pid(f"db-{node.name}")) for node in nodes(cluster)}


def install_release(cluster, version):
    """Replace the installed chart with that of an earlier release, which starts without a state."""
    chart = import_release(cluster, version, "charts") / "charts/pinfold"
    cluster.helm("uninstall", "pinfold", "--no-hooks")
    cluster.wait("delete", "pod", *AGENT)
    for node in nodes(cluster):
        node.run("rm", "-rf", "/var/lib/pinfold")
    cluster.kubectl("label", "nodes", "--all", "--overwrite", "pinfold/enabled=true")
    cluster.helm("install", "pinfold", chart, "--set=rollout.minReadySeconds=0")


def upgrade(cluster, guide):
    guide.run(bash_blocks("upgrade.md", "Upgrade the Helm release"))
    wait_for_agents(cluster)
    for node in nodes(cluster):
        assert in_agent(cluster, node, "--version").startswith(f"pinfold {__version__} ")
        assert "damaged" not in node.run("ls", "/var/lib/pinfold")


@pytest.fixture(scope="module")
def full(machine, guide):
    """Three nodes with the chart of 0.2.0 and a pinned pod each. More pods are pending, for both CPU and memory."""
    cluster = machine
    with ExitStack() as stack:
        for name in ("node2", "node3"):
            stack.enter_context(cluster.worker(name, GUIDE_SETTING))
        cluster.kubectl("delete", "events", "-A", "--field-selector=reason=Preempted")  # those of earlier tests
        install_release(cluster, "0.2.0")
        stack.callback(restore, cluster)
        wait_for_agents(cluster)

        kind = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "preemptionPolicy": "Never"}
        cluster.apply(*({**kind, "metadata": {"name": name}, "value": value} for name, value in PRIORITIES.items()))
        cluster.start(*(pod(f"db-{node.name}", ONE_CPU, nodeName=node.name) for node in nodes(cluster)))
        for each in cluster.get("nodes")["items"]:
            name, allocatable = each["metadata"]["name"], each["status"]["allocatable"]
            millis = int(allocatable["cpu"].rstrip("m")) * (1 if allocatable["cpu"].endswith("m") else 1000)
            free = {"cpu": f"{millis - 1500}m", "memory": f"{int(allocatable['memory'][:-2]) - 160 * 1024}Ki"}
            cluster.start(pending_pod(f"filler-{name}", "low", free, name))
        sizes = {"low": {"cpu": "500m"}, "same": {"cpu": "500m"}, "urgent": {"cpu": "500m", "memory": "96Mi"}}
        backlog = [pending_pod(f"{name}-{each}", name, size) for name, size in sizes.items() for each in range(4)]
        cluster.apply(*backlog)
        cluster.wait("condition=PodScheduled=False", *(f"pod/{each['metadata']['name']}" for each in backlog))
        yield cluster


def restore(cluster):
    cluster.kubectl("taint", "nodes", "--all", "dedicated-", check=False)
    cluster.kubectl("delete", "pods", "--field-selector=status.phase=Pending", "--force")
    cluster.kubectl("delete", "pods", "--all", "--grace-period=1")
    cluster.kubectl("delete", "priorityclasses", *PRIORITIES, "--ignore-not-found")
    cluster.kubectl("label", "nodes", *cluster.workers, "pinfold/enabled-")
    cluster.helm("uninstall", "pinfold", "--no-hooks", "--ignore-not-found")
    cluster.wait("delete", "pod", *AGENT)
    cluster.restore_release()


@pytest.fixture
def unharmed(full):
    """The full cluster. After the test, its pods must still run, with the same exclusive CPUs."""
    before, cpus = running(full), {name: assert_pinned(each) for name, each in pins(full).items()}
    yield full
    assert before.items() <= running(full).items()
    assert full.get("events", "-A", "--field-selector=reason=Preempted")["items"] == []
    wait_for_value(lambda: pins(full), cpus, **POLLING)


@pytest.mark.exhaustive("chart-partition", "chart-upgrade")
def test_upgrade_from_an_agent_with_requests_preempts_nothing(unharmed, guide):
    cluster = unharmed
    assert in_agent(cluster, cluster, "--version").startswith("pinfold 0.2.0")
    upgrade(cluster, guide)
    wait_for_value(lambda: sum(name.startswith("urgent") for name in running(cluster)), 3, **POLLING)


@pytest.mark.exhaustive("chart-upgrade")
def test_upgrade_from_the_previous_release_preempts_nothing(unharmed, guide):
    cluster = unharmed
    install_release(cluster, PREVIOUS)
    wait_for_agents(cluster)
    assert in_agent(cluster, cluster, "--version").startswith(f"pinfold {PREVIOUS} ")
    upgrade(cluster, guide)


@pytest.mark.exhaustive("chart-partition")
def test_value_changed_during_a_partition_reaches_every_node(unharmed):
    cluster, cut = unharmed, unharmed.workers["node3"]
    with cut.partitioned():
        cluster.wait("condition=Ready=Unknown", f"node/{cut.name}")
        notes = cluster.upgrade({"config": {"topologyManagerPolicy": "restricted"}})
        assert f"These nodes are not ready: {cut.name}." in notes
        cluster.wait("jsonpath={.status.updatedNumberScheduled}=2", "-n", "kube-system", "daemonset/pinfold")
    wait_for_agents(cluster)
    assert [policy(cluster, node) for node in nodes(cluster)] == ["restricted"] * 3


@pytest.mark.exhaustive("chart-partition")
def test_failed_uninstall_on_tainted_nodes_can_be_repeated_and_a_new_release_pins_again(unharmed):
    cluster, (crowded, cut) = unharmed, unharmed.workers.values()
    tolerations = [{"operator": "Exists", "effect": effect} for effect in ("NoSchedule", "NoExecute")]
    cluster.upgrade({"cleanup": {"timeoutSeconds": 40}, "tolerations": tolerations})
    wait_for_agents(cluster)
    count = len(cluster.get("pods", "-A", f"--field-selector=spec.nodeName={crowded.name}")["items"])
    with (crowded.directory / KUBELET_CONFIG).open("a") as config:
        config.write(f"maxPods: {count}\n")
    crowded.node("stop", "kubelet")
    crowded.node("start", "kubelet")
    cluster.wait(f"jsonpath={{.status.allocatable.pods}}={count}", f"node/{crowded.name}")
    cluster.apply(pending_pod("wants-a-place", "urgent", {}, crowded.name))
    cluster.kubectl("taint", "nodes", "--all", "dedicated=pinned:NoSchedule")
    # Helm's own pod avoids a node that is down, but the partition is too short for the node to be marked.
    cluster.kubectl("taint", "nodes", cut.name, "soon-down:PreferNoSchedule")
    cluster.kubectl("patch", "pod", "wants-a-place", "--type=json", "-p", json.dumps([TOLERATE_ALL]))
    wait_until(lambda: "Too many pods" in str(cluster.pod("wants-a-place")["status"]), "a full node", **POLLING)

    with cut.partitioned():
        failure = cluster.helm("uninstall", "pinfold", check=False)
    assert f"has not finished on these nodes: {cut.name} (" in failure
    assert [name for name, cpus in pins(cluster).items() if cpus != cluster.cpus] == [cut.name]

    cluster.wait("condition=Ready", "pod/wants-a-place")
    cluster.kubectl("delete", "pod", "wants-a-place", "--grace-period=1")
    of_pinfold = "--selector=app.kubernetes.io/name in (pinfold, pinfold-cleanup)"
    wait_for_value(lambda: cluster.get("pods", "-A", of_pinfold)["items"], [], **POLLING)  # the node has caught up
    cluster.helm("uninstall", "pinfold")
    assert set(pins(cluster).values()) == {cluster.cpus}
    cluster.wait("delete", "pod", "-n", "kube-system", "--selector=app.kubernetes.io/name=pinfold-cleanup")
    cluster.upgrade({})
    wait_for_agents(cluster)

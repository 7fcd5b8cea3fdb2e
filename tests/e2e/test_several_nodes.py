"""A worker joins with the startup taint, has its own allocations, and keeps them during a network partition.

The scheduler uses both nodes.
"""

import json

import pytest

from pinfold.reconcile.startup_taint import STARTUP_TAINT
from tests.e2e.agent_token import AgentToken
from tests.e2e.cluster import AGENT, NODE
from tests.e2e.guide import snippet
from tests.e2e.kubectl_plugin import plugin
from tests.e2e.node import POLLING, allowed_cpus
from tests.e2e.workloads import ONE_CPU, WATCH, assert_pinned, pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.document import GUIDES

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("several-nodes"), pytest.mark.timeout(1200)]

EXCLUSIVE = "kubelet_cpu_manager_exclusive_cpu_allocation_count"
SCHEDULER = ("--namespace=kube-system", "--selector=app.kubernetes.io/name=pinfold-scheduler")


@pytest.fixture(scope="module")
def joined(machine, guide):
    """A second node that joins while a pinned Job waits for it. Its agent comes late, as after a slow image pull.

    Yields the node, its row in `kubectl pinfold nodes` before it had an agent, and the CPUs on which the Job started.
    Its kubelet listens only on the node's address, as with Kubespray.
    """
    spec = pod("", ONE_CPU, "true", restartPolicy="Never", nodeSelector={"kubernetes.io/hostname": "node2"})["spec"]
    machine.apply(
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "backlog"}, "spec": {"template": {"spec": spec}}}
    )
    taint = snippet(GUIDES / "kubernetes.md", "yaml", "registerWithTaints")
    with machine.worker("node2", f"address: 10.200.0.2\n{taint}") as worker:
        # Without the taint, the Job would now start together with this pod, which waits only for the node.
        toleration = {"key": STARTUP_TAINT, "operator": "Exists"}
        machine.start(pod("tolerant", nodeSelector=spec["nodeSelector"], tolerations=[toleration]))
        row = plugin(machine, "nodes", worker.name, "--no-headers")
        machine.kubectl("label", "node", worker.name, "pinfold/enabled=true")
        machine.wait("condition=Complete", "job/backlog")
        cpus = allowed_cpus(machine.kubectl("logs", "job/backlog"))
        machine.kubectl("delete", "job/backlog", "pod/tolerant")
        worker.wait_until_pinning()
        yield worker, row, cpus


@pytest.fixture
def worker(joined):
    """The second node, with a running agent."""
    return joined[0]


def test_first_pod_of_a_new_node_waits_for_the_agent_and_starts_pinned(joined):
    _, row, cpus = joined
    assert_pinned(cpus)
    assert row.split()[1] == "NoAgent,Tainted"


def test_agent_can_change_nothing_of_a_node_but_remove_its_own_startup_taint(cluster, worker):
    (agent,) = cluster.get("pods", *AGENT, f"--field-selector=spec.nodeName={worker.name}")["items"]
    token = AgentToken(cluster, worker.name)
    other, second = ({"key": key, "effect": "NoSchedule"} for key in ("dedicated", "maintenance"))
    startup = {"key": STARTUP_TAINT, "value": "again", "effect": "NoExecute"}

    def pause(*flags):
        cluster.kubectl("-n", "kube-system", "exec", agent["metadata"]["name"], "--", "pinfold", "pause", *flags)

    def set_taints(*taints):
        cluster.kubectl("patch", "node", worker.name, "-p", json.dumps({"spec": {"taints": taints}}))

    def denial(*taints, node=worker.name, metadata=None, **spec):
        body = {"metadata": metadata or {}, "spec": {"taints": taints, **spec}}
        return token.denial("PATCH", f"nodes/{node}", body, "merge-patch+json", "api/v1")

    denied = "change nothing of a Node but remove its startup taint"
    assert denial(startup) == denied
    try:
        pause()
        set_taints(other, startup, second)
        wait_until(
            lambda: "because the node is paused" in plugin(cluster, "nodes", worker.name), "the reason", **POLLING
        )
        assert (denial(other, second), worker.metric("pinfold_startup_taint")) == ("", 1)
        assert denial(node=NODE) == "change objects of its own node only"
        owner = {"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1"}
        changes = (
            {"labels": {"a": "b"}},
            {"labels": {"pinfold/enabled": None}},
            {"annotations": {"a": "b"}},
            {"finalizers": ["example.com/a"]},
            {"ownerReferences": [owner]},
        )
        assert {
            denial(),
            denial(other),
            denial(other, second | {"effect": "NoExecute"}),
            denial(other, second, other | {"key": "new"}),
            denial(other, startup | {"value": "changed"}, second),
            denial(other, second, unschedulable=True),
            denial(other, second, providerID="other://1"),
            *(denial(other, second, metadata=each) for each in changes),
        } == {denied}

        pause("--off")
        wait_for_value(lambda: cluster.get("node", worker.name)["spec"]["taints"], [other, second], **POLLING)
    finally:
        pause("--off")
        set_taints()


def test_each_node_pins_only_its_own_pods(cluster, worker):
    cluster.start(pod("here", nodeName=NODE), pod("there", nodeName=worker.name))
    cluster.start(pod("db", ONE_CPU, nodeName=worker.name))

    cpus = assert_pinned(cluster.first_cpus("db"))
    assert worker.affinity(cluster.pid("db")) == cpus
    assert worker.affinity(cluster.pid("there")) == cluster.cpus - cpus
    assert cluster.affinity(cluster.pid("here")) == cluster.cpus

    def published():
        objects = cluster.get("noderesourcetopologies")["items"]
        return {
            each["metadata"]["name"]: sum(
                int(resource["available"])
                for zone in each["zones"]
                for resource in zone["resources"]
                if resource["name"] == "cpu"
            )
            for each in objects
        }

    assignable = len(cluster.cpus) - 1
    wait_for_value(published, {NODE: assignable, worker.name: assignable - 1}, **POLLING)


def node_of(cluster, name):
    return cluster.pod(name)["spec"].get("nodeName")


@pytest.fixture
def scheduler(cluster, guide, worker):
    """Follow the guide, with the cluster's own kube-scheduler as the image."""
    cluster.import_scheduler_image(cluster, worker)
    nothing = {"requests": {"cpu": "0"}}  # otherwise the scheduler's own filter would find the nodes full
    try:
        unchanged = {"reports": {"kubernetes": {"sparseNUMAIds": False}}}  # saves two rollouts of the agents
        cluster.upgrade({"scheduler": {"resources": nothing, "extenderResources": nothing}, "config": unchanged})
        guide.follow("1. Enable the scheduler")
        guide.follow("2. Opt in")
        dry_run = ("run", "probe", "--image=busybox:1", "--dry-run=server", "--output=jsonpath={.spec.schedulerName}")
        wait_until(lambda: cluster.kubectl(*dry_run) == "pinfold", "the admission policy", **POLLING)
        yield
    finally:
        cluster.kubectl("label", "namespace", "default", "pinfold/scheduler-")
        cluster.upgrade({})


@pytest.mark.kubernetes_1_34
def test_scheduler_sends_pods_only_to_nodes_that_can_pin_them(cluster, worker, scheduler):
    """The worker's kubelet counts the reserved CPU too, so the default scheduler would send it another pod."""
    cpus = len(cluster.cpus) - 1
    size = {"limits": {"cpu": str(cpus), "memory": "64Mi"}}
    cluster.start(pod("a", size), pod("b", size))
    assert {node_of(cluster, name) for name in "ab"} == {NODE, worker.name}
    for name in "ab":
        assert len(cluster.first_cpus(name)) == cpus
        assert 0 not in cluster.first_cpus(name)

    cluster.apply(pod("waits", {"limits": {"cpu": "1", "memory": "64Mi"}}))
    wait_until(lambda: "FailedScheduling" in cluster.events("waits"), "the Event", **POLLING)
    assert "pinfold: too few free exclusive CPUs" in cluster.events("waits")["FailedScheduling"]

    def leader():
        return cluster.get("-n", "kube-system", "lease/pinfold-scheduler")["spec"]["holderIdentity"].partition("_")[0]

    first, freed = leader(), node_of(cluster, "a")

    def has_failed_over():
        """Kill the leader's extender whenever it runs, as in a crash loop."""
        found = cluster.get("-n", "kube-system", f"pod/{first}")
        container = found["status"]["initContainerStatuses"][0].get("containerID", "").removeprefix("containerd://")
        node = cluster.workers.get(found["spec"]["nodeName"], cluster)
        node.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", container, check=False)
        return leader() not in ("", first)

    wait_until(has_failed_over, "the other replica's Lease", **POLLING)
    cluster.kubectl("delete", "pod/a")
    cluster.wait("condition=Ready", "pod/waits")
    assert node_of(cluster, "waits") == freed
    assert_pinned(cluster.first_cpus("waits"))
    assert "forbidden" not in cluster.kubectl("logs", *SCHEDULER, "--all-containers", "--tail=-1", "--ignore-errors")


def test_pod_that_is_deleted_during_a_partition_keeps_its_cpu_until_the_node_returns(cluster, worker):
    cluster.start(pod("web", nodeName=worker.name), pod("db", ONE_CPU, WATCH, nodeName=worker.name))
    cpus, db, web = assert_pinned(cluster.first_cpus("db")), cluster.pid("db"), cluster.pid("web")

    with worker.partitioned():
        cluster.kubectl("delete", "pod", "db", "--wait=false")
        cluster.apply(pod("later", nodeName=worker.name))
        assert "Unable to connect" in worker.run("kubectl", "get", "--raw=/readyz", "--request-timeout=8s", check=False)
        assert cluster.pod("later")["status"]["phase"] == "Pending"
        assert (worker.affinity(db), worker.affinity(web)) == (cpus, cluster.cpus - cpus)
        assert worker.metric(EXCLUSIVE) == 1

    cluster.wait("delete", "pod/db")
    worker.wait_for_affinity(web, cluster.cpus)
    cluster.start(pod("next", ONE_CPU, nodeName=worker.name))
    assert worker.affinity(web) == cluster.cpus - assert_pinned(cluster.first_cpus("next"))

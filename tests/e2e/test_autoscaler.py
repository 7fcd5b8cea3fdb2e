"""An autoscaler's requests, with the values of its guide: from a resize that does not fit to a pinned replacement."""

import json

import pytest

from pinfold.model.occupancy import SHORTAGE_ANNOTATION, STATUS_ANNOTATION
from tests.e2e.agent_token import AgentToken
from tests.e2e.api import PODS
from tests.e2e.cluster import NODE
from tests.e2e.kubectl_plugin import plugin
from tests.e2e.node import POLLING, allowed_cpus
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod, resize
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

# With pinned memory, a pod in the shared pool has an allocation that it can outgrow, even on a machine with two CPUs.
VALUES = {
    "config": {
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
        "enforcement": {"periodSeconds": 1, "eviction": {"intervalSeconds": 1}},
    },
    "rollout": {"minReadySeconds": 0},
}
SHORT_TIMER = "--set config.enforcement.eviction.afterSeconds=5"
HALF_A_CPU = {"limits": {"cpu": "500m", "memory": "64Mi"}}
AS_VIEWER = "--as=viewer"


@pytest.fixture
def autoscaled(cluster, guide):
    """The guide's release with short timers, and a user who can only view the default namespace."""
    (block,) = bash_blocks("autoscaler.md", "1. Add the values")
    cluster.kubectl("create", "rolebinding", "viewer", "--clusterrole=view", "--user=viewer")
    try:
        (guide.clone / "test-values.json").write_text(json.dumps(VALUES))
        guide.run([block.replace(" -f ", f" {SHORT_TIMER} -f test-values.json -f ")])
        cluster.wait_for_agent()
        yield
    finally:
        cluster.kubectl(
            "delete", "rolebinding/viewer", "replicaset/db", "replicaset/pair", "pdb/db", "--ignore-not-found"
        )
        cluster.kubectl("delete", "pods", "--all", "--grace-period=1")  # their pinned memory would need a repair
        cluster.restore_release()


def replica_set(resources, name="db", replicas=1):
    selector = {"matchLabels": {"app": name}}
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"}
    pod_spec = pod("", resources, topologySpreadConstraints=[{**spread, "labelSelector": selector}])["spec"]
    template = {"metadata": {"labels": {"app": name}}, "spec": pod_spec}
    spec = {"replicas": replicas, "selector": selector, "template": template}
    return {"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": name}, "spec": spec}


def start_holder(cluster, name, node):
    """Start a pod that has all the exclusive CPUs of a node."""
    cluster.start(pod(name, {"limits": {"cpu": str(len(cluster.cpus) - 1), "memory": "64Mi"}}, nodeName=node))


def wait_for_replica(cluster, phase, earlier=""):
    def find():
        pods = cluster.read(f"{PODS}?labelSelector=app=db&fieldSelector=status.phase={phase}")["items"]
        return next((each["metadata"]["name"] for each in pods if each["metadata"]["name"] != earlier), None)

    return wait_until(find, "a new pod of the ReplicaSet", **POLLING)


def recommend_one_cpu(cluster, name):
    """Send the updater's two patches."""
    paths = [f"/spec/containers/0/resources/{kind}/cpu" for kind in ("requests", "limits")]
    patch = json.dumps([{"op": "add", "path": path, "value": "1"} for path in paths])
    cluster.kubectl("patch", "pod", name, "--subresource=resize", "--type=json", "-p", patch)
    cluster.kubectl("annotate", "pod", name, "vpaInPlaceUpdated=true")


def wait_for_event(cluster, name, reason):
    path = f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={name},reason={reason}"
    return wait_until(lambda: cluster.read(path)["items"], f"the Event {reason}", **POLLING)[0]["message"]


def check_that_agent_evicts_only_on_its_node(cluster, own):
    def deny(name, labels):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "labels": labels}}
        return token.denial("POST", f"pods/{name}/eviction", eviction, "json")

    token, labels = AgentToken(cluster, NODE), {"app.kubernetes.io/managed-by": "pinfold"}
    cluster.apply(pod("elsewhere", nodeSelector={"no-such-label": "true"}))
    wait_for_value(lambda: deny("elsewhere", labels), "evict pods of its own node only", **POLLING)
    assert deny("elsewhere", {}).startswith("send no Eviction without the label")
    assert deny(own, labels) == ""


def check_that_annotations_are_corrected(cluster, name):
    def read():
        return cluster.pod(name)["metadata"]["annotations"]

    before = read()
    cluster.kubectl("annotate", "pod", name, f"{STATUS_ANNOTATION}-", f"{SHORTAGE_ANNOTATION}=PinsKept")
    wait_for_value(read, before, timeout=60, interval=0.5)


def check_that_one_of_two_replicas_keeps_running(cluster, other):
    """The replicas outgrow two nodes together, and the first one's replacement cannot start on either."""

    def list_pods(phase):
        pods = cluster.read(f"{PODS}?labelSelector=app=pair&fieldSelector=status.phase={phase}")["items"]
        return {each["metadata"]["name"] for each in pods if "deletionTimestamp" not in each["metadata"]}

    cluster.kubectl("label", "node", other.name, "pinfold/enabled=true")
    other.wait_until_pinning()
    start_holder(cluster, "other-holder", other.name)
    cluster.apply(replica_set(HALF_A_CPU, "pair", 2))
    wait_for_value(lambda: len(list_pods("Running")), 2, **POLLING)
    replicas = list_pods("Running")
    cluster.apply(replica_set(ONE_CPU, "pair", 2))
    for name in replicas:
        recommend_one_cpu(cluster, name)

    (replacement,) = wait_until(lambda: list_pods("Pending"), "a replacement", **POLLING)
    wait_for_event(cluster, replacement, "EvictedUnplaced")
    (survivor,) = list_pods("Running")
    assert "does not evict the pod yet, because the replica" in wait_for_event(cluster, survivor, "NotEvicted")
    assert survivor in replicas & list_pods("Running")
    cluster.kubectl("delete", "replicaset/pair", "--cascade=foreground")


def test_resize_that_does_not_fit_ends_in_a_pinned_replacement(cluster, autoscaled):
    start_holder(cluster, "holder", NODE)
    with cluster.worker("node2") as other:
        check_that_one_of_two_replicas_keeps_running(cluster, other)

    cluster.apply(replica_set(HALF_A_CPU))
    cluster.kubectl("create", "pdb", "db", "--selector=app=db", "--min-available=1")
    first = wait_for_replica(cluster, "Running")
    cluster.wait("condition=Ready", f"pod/{first}")

    cluster.apply(replica_set(ONE_CPU))  # the new template stands for the admission controller
    recommend_one_cpu(cluster, first)
    assert "pinfold evicts the pod after 5 s, so that" in wait_for_event(cluster, first, "ResizeDoesNotFit")
    assert "is not pinned at its requested size" in plugin(cluster, "wait", first, "--timeout=1s", AS_VIEWER)
    wait_until(lambda: cluster.metric('pinfold_evictions_total{outcome="refused"}'), "the budget's refusal", **POLLING)
    assert "deletionTimestamp" not in cluster.pod(first)["metadata"]
    cluster.kubectl("delete", "pdb", "db")
    wait_for_event(cluster, first, "EvictedForResize")

    second = wait_for_replica(cluster, "Pending")  # the cluster has no other node, so it never starts
    wait_for_event(cluster, second, "EvictedUnplaced")
    resize(cluster, "500m", "holder")
    third = wait_for_replica(cluster, "Running", first)
    assert plugin(cluster, "wait", third, "--timeout=60s", AS_VIEWER, check=True) == f"pod/{third} pinned\n"
    cpus = assert_pinned(cluster.first_cpus(third))
    status = cluster.kubectl("exec", third, "--", "cat", "/proc/self/status")
    assert allowed_cpus(status) == cpus == cluster.affinity(cluster.pid(third))
    effective = cluster.kubectl("exec", third, "--", "cat", "/sys/fs/cgroup/cpuset/cpuset.effective_cpus")
    assert effective.strip() == str(cpus)

    memory = {"requests": {"memory": "96Mi"}, "limits": {"memory": "96Mi"}}
    patch = json.dumps({"spec": {"containers": [{"name": "main", "resources": memory}]}})
    cluster.kubectl("patch", "pod", third, "--subresource=resize", "-p", patch)
    assert plugin(cluster, "wait", third, AS_VIEWER) == f"pod/{third} pinned\n"
    limit = cluster.kubectl("exec", third, "--", "cat", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
    assert int(limit) == 96 << 20

    check_that_annotations_are_corrected(cluster, third)
    check_that_agent_evicts_only_on_its_node(cluster, third)

"""The queue accountant, deployed as an admission webhook, enforces a queue's limit even during failovers."""

import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.e2e.cluster import EXAMPLES, NODE
from tests.e2e.guide import SECTIONS, snippet
from tests.e2e.node import POLLING
from tests.e2e.queue_objects import GROUP, SERVICE, SYSTEM, definition, member, pod_group, queue, resource
from tests.e2e.workloads import ONE_CPU, pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("queues"), pytest.mark.timeout(1200)]

REPLICAS = (*SYSTEM, "--selector=app.kubernetes.io/name=pinfold-queues")
RACE_LIMIT = 100
PAGE = REPOSITORY / "docs/optional/queues.md"
OWNER, POD_GROUPER = "--as=owner", "--as=system:serviceaccount:anywhere:pod-grouper"
KEPT = "needs the permission to update PodGroups"


@pytest.fixture(scope="module")
def installed(machine, guide):
    """Install the accountant with its script, and create the pod group `job` in a queue that is limited to 500m CPU."""
    machine.apply(definition("Queue", "v2", "Cluster"), definition("PodGroup", "v2alpha2", "Namespaced"))
    crds = [f"crd/{each}.{GROUP}" for each in ("queues", "podgroups")]
    machine.wait("condition=Established", *crds)
    machine.apply(queue("team", 500), pod_group("job", "team"))
    (script,) = SECTIONS["Install the accountant without Helm"]
    machine.run(REPOSITORY / script)
    yield machine
    for name in ("queues-webhook.yaml", "queues-network-policy.yaml", "queues.yaml"):
        machine.kubectl("delete", "-f", EXAMPLES / name, "--cascade=foreground")
    machine.kubectl(
        *SYSTEM, "delete", "secret/pinfold-queues-tls", "configmap/pinfold-queues-ca", "lease/pinfold-queues"
    )
    machine.kubectl("delete", *crds)


@pytest.fixture
def worker(cluster, installed):
    """Start a pod that requests 200m CPU in the pod group `job`, and wait until the webhook checks its resizes."""
    cluster.start(member("worker", "job", "200m"))
    dry_run = ("worker", {"cpu": "600m"}, "--dry-run=server")
    wait_until(lambda: "exceeds limit" in cluster.resize(*dry_run, check=False), "the webhook answers", **POLLING)


def service_address(cluster):
    return cluster.get(*SYSTEM, "service", "pinfold-queues")["spec"]["clusterIP"]


def call(cluster, path, token="", body=None, port=9558):
    """Send a request to the accountant's Service, and return the HTTP status and body."""
    options = [
        *(("-H", f"Authorization: Bearer {token}") if token else ()),
        *(("-d", json.dumps(body)) if body else ()),
    ]
    target = ("--resolve", f"{SERVICE}:{port}:{service_address(cluster)}", f"https://{SERVICE}:{port}{path}")
    ca = cluster.directory / "queues-ca.crt"
    ca.write_text(cluster.get(*SYSTEM, "configmap", "pinfold-queues-ca")["data"]["ca.crt"])
    text = cluster.run("curl", "-sS", "--noproxy", "*", "--cacert", ca, "-w", "%{http_code}", *options, *target)
    return int(text[-3:]), text[:-3]


def test_resize_succeeds_only_within_the_queue_limit(cluster, worker):
    def shares():
        return int(cluster.kubectl("exec", "worker", "--", "cat", "/sys/fs/cgroup/cpu/cpu.shares"))

    cluster.wait("condition=Available", *SYSTEM, "deployment/pinfold-queues")
    too_much = cluster.resize("worker", {"cpu": "600m"}, check=False)
    assert re.search(r'"resize.queues.pinfold.dev" denied the request: .*team.*limit', too_much)
    assert cluster.pod("worker")["spec"]["containers"][0]["resources"]["requests"] == {"cpu": "200m"}
    assert shares() == 204
    assert cluster.resize("worker", {"cpu": "500m"}, check=False) == "pod/worker patched\n"
    wait_for_value(shares, 512, **POLLING)


def test_forged_admission_review_reserves_no_quota(cluster, worker):
    old, new = ({**member("worker", "job", cpu), "status": {"phase": "Running"}} for cpu in ("1m", "300m"))
    pods = {"group": "", "version": "v1", "resource": "pods"}
    request = {
        "uid": "1",
        "operation": "UPDATE",
        "resource": pods,
        "subResource": "resize",
        "oldObject": old,
        "object": new,
    }
    review = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}
    assert "has not seen this pod" in call(cluster, "/validate-resize", body=review, port=443)[1]
    assert cluster.resize("worker", {"cpu": "500m"}, check=False) == "pod/worker patched\n"


@pytest.fixture
def accounts(cluster):
    """Let OWNER and POD_GROUPER edit pods and their subresources. POD_GROUPER may also update PodGroups."""
    owner, grouper = (f"--user={flag.removeprefix('--as=')}" for flag in (OWNER, POD_GROUPER))
    cluster.kubectl("create", "role", "subresources", "--verb=get,patch", "--resource=pods/resize,pods/status")
    cluster.kubectl("create", "role", "grouper", "--verb=update", f"--resource=podgroups.{GROUP}")
    cluster.kubectl("create", "rolebinding", "subresources", "--role=subresources", owner, grouper)
    cluster.kubectl("create", "rolebinding", "grouper", "--role=grouper", grouper)
    cluster.kubectl("create", "rolebinding", "edit", "--clusterrole=edit", owner, grouper)
    wait_for_value(lambda: cluster.kubectl("auth", "can-i", "patch", "pods", OWNER, check=False), "yes\n", **POLLING)
    yield
    cluster.kubectl("delete", "roles", "subresources", "grouper")
    cluster.kubectl("delete", "rolebindings", "subresources", "grouper", "edit")


def edit_metadata(cluster, name, metadata, *flags):
    """Patch a pod's metadata, and return kubectl's output or error."""
    return cluster.kubectl("patch", "pod", name, "-p", json.dumps({"metadata": metadata}), *flags, check=False)


@pytest.fixture
def queue_policy(cluster, worker, accounts):
    """Wait until the API server enforces the policy that was installed with the webhook."""
    removal = ("worker", {"annotations": None}, OWNER, "--dry-run=server")
    wait_until(lambda: KEPT in edit_metadata(cluster, *removal), "the policy is enforced", **POLLING)


def leave_queue(cluster):
    """Run the manual's command that takes `worker` out of its queue as OWNER, and return its output or error."""
    (command,) = bash_blocks("queues.md", "Keep pods in their queues")
    return cluster.run("bash", "-c", f"{command} {OWNER}", check=False)


def test_policy_keeps_a_pod_within_its_queue_limit(cluster, queue_policy):
    start, end = snippet(PAGE, "text", KEPT).split("...")
    denial = leave_queue(cluster)
    assert denial.startswith(start)
    assert denial.endswith(end)
    edit_metadata(cluster, "worker", {"annotations": None}, OWNER, "--subresource=resize")  # ignores metadata
    assert "exceeds limit" in cluster.resize("worker", {"cpu": "600m"}, OWNER, check=False)
    assert cluster.resize("worker", {"cpu": "500m"}, OWNER) == "pod/worker patched\n"
    cluster.wait("jsonpath={.status.containerStatuses[0].resources.requests.cpu}=500m", "pod/worker")


def test_policy_lets_only_those_who_may_update_pod_groups_change_a_queue(cluster, queue_policy):
    cluster.apply(pod("new", schedulerName="kai-scheduler"))
    label = {"labels": {"kai.scheduler/queue": "team"}}
    assert edit_metadata(cluster, "new", label, OWNER) == "pod/new patched\n"  # it was in no queue
    assert KEPT in edit_metadata(cluster, "new", {"annotations": {"pod-group-name": "missing"}}, OWNER)
    for field, key, value in (("annotations", "pod-group-name", "job"), ("labels", "kai.scheduler/queue", "team")):
        for each in ("first", value):
            assert edit_metadata(cluster, "new", {field: {key: each}}, POD_GROUPER) == "pod/new patched\n"
        for change in (None, {key: None}, {key: ""}, {key: "other"}):
            for flags in ((), ("--subresource=status",)):
                assert KEPT in edit_metadata(cluster, "new", {field: change}, OWNER, *flags)


def test_policy_allows_other_edits_and_the_annotations_of_the_agent(cluster, queue_policy):
    pinned = pod("pinned", ONE_CPU)
    pinned["metadata"]["labels"] = {"kai.scheduler/queue": "other"}
    cluster.start(pinned)
    for name in ("worker", "pinned"):
        for value in ("new", "changed", None):
            edit = {"labels": {"note": value}, "annotations": {"note": value}}
            assert edit_metadata(cluster, name, edit, OWNER) == f"pod/{name} patched\n"
    cluster.wait(r"jsonpath={.metadata.annotations.pinfold\.dev/status}", "pod/pinned")


def test_policy_does_not_protect_a_pod_whose_pod_group_is_deleted(cluster, queue_policy):
    cluster.kubectl("delete", "podgroup/job")
    try:
        wait_until(lambda: "patched" in cluster.resize("worker", {"cpu": "600m"}, check=False), "a resize", **POLLING)
    finally:
        cluster.apply(pod_group("job", "team"))


def test_agent_token_can_submit_reports_only_for_its_own_node(cluster, worker):
    def token(account, *flags):
        return cluster.kubectl("create", "token", account, *flags).strip()

    audience = "--audience=pinfold-queues"
    cluster.kubectl("create", "serviceaccount", "reader")
    binding = ("--clusterrole=pinfold-queues-reader", "--serviceaccount=default:reader")
    cluster.kubectl("create", "clusterrolebinding", "queue-reader", *binding)
    reader = token("reader", audience)
    agent_patch = yaml.safe_load((EXAMPLES / "queues-agent-patch.yaml").read_text())
    agent_patch["spec"]["template"]["spec"]["hostAliases"] = [{"ip": service_address(cluster), "hostnames": [SERVICE]}]
    cluster.kubectl(*SYSTEM, "patch", "daemonset", "pinfold", "-p", json.dumps(agent_patch))  # this cluster has no DNS
    try:
        cluster.wait_for_agent()
        wait_until(lambda: "epoch" in call(cluster, "/v1/nodes", reader)[1], "the agent's report", **POLLING)
        agent = cluster.in_agent("cat", "/queues/token")
        heartbeat = {"schema": 1, "epoch": f"{0:012x}-{'0' * 16}", "generation": 0}
        for _ in range(3):  # the Service picks a replica at random
            assert call(cluster, "/v1/reports", agent, {**heartbeat, "node": NODE})[0] == 200
            assert call(cluster, "/v1/reports", agent, {**heartbeat, "node": "other"})[0] == 403
            assert call(cluster, "/v1/queue?name=team", reader)[0] == 200
        assert call(cluster, "/v1/release", agent, {"node": NODE})[0] == 403
        assert call(cluster, "/v1/queues", agent)[0] == 403
        assert call(cluster, "/v1/reports", reader, {**heartbeat, "node": NODE})[0] == 403
        assert call(cluster, "/v1/queues", token("default", audience))[0] == 403
        assert call(cluster, "/v1/queues", token("reader"))[0] == 401
        assert call(cluster, "/v1/queues")[0] == 401
    finally:
        cluster.kubectl(*SYSTEM, "rollout", "undo", "daemonset/pinfold")
        cluster.kubectl("delete", "serviceaccount/reader", "clusterrolebinding/queue-reader")
        cluster.wait_for_agent()


@pytest.fixture(scope="module")
def racers(installed):
    """Create 60 pods that request one core each, in the namespace `race`, on a Node that has no kubelet."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "race"}}
    installed.apply(namespace, resource("v1", "Node", "simulated", unschedulable=True))
    installed.wait("create", "-n", "race", "serviceaccount/default")
    pods = [member(f"racer-{each}", "race", "1", "simulated", "race") for each in range(60)]
    for each in pods:
        each["spec"]["tolerations"] = [{"operator": "Exists"}]
    installed.apply(queue("race", RACE_LIMIT * 1000), pod_group("race", "race", "race"), *pods)
    yield installed
    installed.kubectl("-n", "race", "delete", "pods", "--all", "--force", "--wait=false")
    installed.kubectl("delete", "node/simulated", "namespace/race", "--wait=false")


@pytest.mark.parametrize(
    "scenario", ["unusual", pytest.param("stalled", marks=pytest.mark.exhaustive("stalled-watch"))]
)
def test_no_pod_escapes_its_queue(racers, scenario):
    """Run a scenario of inside_queues.py: unusual valid pods, or watches that a proxy stalls."""
    cluster, seed = racers, os.environ.get("SEED", "1")
    cluster.kubectl("create", "namespace", scenario)
    try:
        cluster.wait("create", "-n", scenario, "serviceaccount/default")
        cluster.apply(queue(scenario, 100_000), pod_group(scenario, scenario, scenario))
        print(cluster.run(sys.executable, "-m", "tests.e2e.inside_queues", scenario, scenario, seed, cwd=REPOSITORY))
    finally:
        cluster.kubectl("delete", "--raw", f"/api/v1/namespaces/{scenario}/pods?gracePeriodSeconds=0")
        cluster.kubectl("delete", f"namespace/{scenario}", "--wait=false")


def holder(cluster):
    """Return the name of the pod that holds the Lease, and the Lease's holder identity."""
    identity = cluster.get(*SYSTEM, "lease", "pinfold-queues")["spec"].get("holderIdentity", "")
    return identity.partition("_")[0], identity


def drain(cluster):
    cluster.kubectl(*SYSTEM, "label", "pod", holder(cluster)[0], "drained=true")
    try:
        command = ("drain", NODE, "--delete-emptydir-data")
        cluster.kubectl(*command, "--pod-selector=drained=true")
        others = "--pod-selector=app.kubernetes.io/name=pinfold-queues"
        second = cluster.kubectl(*command, others, "--dry-run=server", "--timeout=3s", check=False)
        assert "disruption budget" in second
    finally:
        cluster.kubectl("uncordon", NODE)


def upgrade(cluster):
    cluster.kubectl(*SYSTEM, "rollout", "restart", "deployment/pinfold-queues")


def kill(cluster):
    status = cluster.get(*SYSTEM, "pod", holder(cluster)[0])["status"]["containerStatuses"][0]
    cluster.run(
        "ctr", "-n", "k8s.io", "tasks", "kill", "-s", "SIGKILL", status["containerID"].removeprefix("containerd://")
    )


@pytest.mark.parametrize("event", [drain, upgrade, kill], ids=lambda event: event.__name__)
def test_concurrent_resizes_never_exceed_the_queue_limit(racers, event):
    cluster, stop = racers, racers.directory / event.__name__

    def is_settled():
        pods = cluster.get("pods", *REPLICAS)["items"]
        return len(pods) == 2 and all(each["status"].get("containerStatuses", [{}])[0].get("ready") for each in pods)

    with ThreadPoolExecutor(1) as thread:
        racing = thread.submit(cluster.run, sys.executable, Path(__file__).with_name("resize_race.py"), "race", stop)
        try:
            wait_until(lambda: Path(f"{stop}.started").exists() or racing.done(), "the queue is full", **POLLING)
            before = holder(cluster)[1]
            event(cluster)
            wait_until(lambda: holder(cluster)[1] not in (before, ""), "another holder", **POLLING)
            cluster.kubectl(*SYSTEM, "rollout", "status", "deployment/pinfold-queues")
            wait_until(is_settled, "two ready replicas", **POLLING)
            Path(f"{stop}.started").unlink()
            wait_until(lambda: Path(f"{stop}.started").exists() or racing.done(), "growth is checked again", **POLLING)
        finally:
            stop.touch()
        result = json.loads(racing.result())
    print(result)
    assert result["peak"] == RACE_LIMIT
    retryable = {"growth: try again", "growth: failed calling webhook"}
    assert result["outcomes"].keys() - retryable == {"growth: admitted", "growth: exceeds limit", "shrink: admitted"}


@contextmanager
def without_replicas(cluster):
    cluster.kubectl(*SYSTEM, "scale", "deployment/pinfold-queues", "--replicas=0")
    try:
        cluster.wait("delete", "pod", *REPLICAS)
        yield
    finally:
        cluster.kubectl(*SYSTEM, "scale", "deployment/pinfold-queues", "--replicas=2")
        cluster.kubectl(*SYSTEM, "rollout", "status", "deployment/pinfold-queues")


def test_only_request_increases_are_rejected_while_the_accountant_is_down(cluster, racers):
    def containers(**cpu):
        return [{"name": name, "resources": {"requests": {"cpu": amount}}} for name, amount in cpu.items()]

    def passes(name, spec):
        patch = ("--subresource=resize", "--dry-run=server", "-p", json.dumps({"spec": spec}))
        text = cluster.kubectl("-n", "race", "patch", "pod", name, *patch, check=False)
        assert "patched" in text or "failed calling webhook" in text, text
        return "patched" in text

    plain, infeasible = (member(name, "none", "8", "simulated", "race") for name in ("plain", "infeasible"))
    plain["spec"]["initContainers"] = [{**containers(side="1")[0], "image": "busybox:1", "restartPolicy": "Always"}]
    plain["spec"]["containers"].append({"name": "bare", "image": "busybox:1"})
    cluster.apply(plain, infeasible)
    status = {
        "conditions": [{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}],
        "containerStatuses": [{"name": "main", "allocatedResources": {"cpu": "2"}}],
    }
    cluster.kubectl(
        "-n", "race", "patch", "pod", "infeasible", "--subresource=status", "-p", json.dumps({"status": status})
    )
    with without_replicas(cluster):
        assert passes("plain", {"containers": containers(main="7500m")})
        assert passes("plain", {"containers": [{"name": "main", "resources": {"limits": {"cpu": "9"}}}]})
        assert passes("plain", {"initContainers": containers(side="500m")})
        assert passes("infeasible", {"containers": containers(main="2")})
        assert not passes("plain", {"containers": containers(main="8001m")})
        assert not passes("plain", {"containers": containers(bare="1m")})
        assert not passes("plain", {"containers": [{"name": "main", "resources": {"requests": {"memory": "1Gi"}}}]})
        assert not passes("plain", {"initContainers": containers(side="2")})
        assert not passes("infeasible", {"containers": containers(main="3")})

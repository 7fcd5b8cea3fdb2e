"""`kubectl pinfold` reports the CPUs that containers actually run on, even if the agent is paused, released or stopped."""

import json
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from tests.e2e.cluster import NODE
from tests.e2e.guide import snippet
from tests.e2e.kubectl_plugin import listed, plugin, run_with_plugin
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, container, pod, request_cpus
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def pod_with_status(cluster, name, state):
    wait_for_value(lambda: listed(cluster, "pods", name)["state"], state, **POLLING)
    return listed(cluster, "pods", name)


def wait_for_node(cluster, status):
    wait_for_value(lambda: plugin(cluster, "nodes", "--no-headers").split()[:2], [NODE, status], **POLLING)


def free_cpus(cluster):
    return sum(each["free"]["cpu"] for each in listed(cluster, "nodes", NODE)["numaNodes"])


def fit(cluster, manifest):
    (result,) = listed(cluster, "fit", "-f", "-", stdin=json.dumps(manifest))["items"]
    return result


def wait(cluster, *arguments):
    """Return the exit status and the output of `kubectl pinfold wait`."""
    *lines, status = run_with_plugin(cluster, 'kubectl pinfold wait "$@" 2>&1 && :; echo $?', *arguments).splitlines()
    return int(status), "\n".join(lines)


def assert_not_pinned(cluster, reason, *arguments):
    status, output = wait(cluster, "--timeout=0s", *arguments)
    assert (status, reason in output) == (1, True), output


def patch_main(cluster, name, **amounts):
    resources = {"requests": amounts, "limits": amounts}
    patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
    cluster.kubectl("patch", "pod", name, "--subresource=resize", "-p", json.dumps(patch))


def resize_memory(cluster, name, size):
    patch_main(cluster, name, memory=size)
    cluster.wait(f"jsonpath={{.status.containerStatuses[0].resources.limits.memory}}={size}", f"pod/{name}")


def read_quota_us(cluster, name):
    return int(cluster.kubectl("exec", name, "--", "cat", "/sys/fs/cgroup/cpu/cpu.cfs_quota_us"))


def release_without_agent(cluster):
    """Run `pinfold release --apply` in a pod like the agent's."""
    spec = cluster.get("-n", "kube-system", "daemonset/pinfold")["spec"]["template"]["spec"]
    agent = {key: value for key, value in spec["containers"][0].items() if not key.endswith("Probe")}
    agent |= {"command": ["pinfold"], "args": ["release", "--apply", "--config=/etc/pinfold/config.yaml"]}
    spec |= {"containers": [agent], "nodeName": NODE, "nodeSelector": {}, "affinity": {}, "restartPolicy": "Never"}
    metadata = {"name": "release", "namespace": "kube-system"}
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    try:
        cluster.wait("jsonpath={.status.containerStatuses[0].state.terminated}", "-n", "kube-system", "pod/release")
        return cluster.kubectl("-n", "kube-system", "logs", "release")
    finally:
        cluster.kubectl("-n", "kube-system", "delete", "pod/release")


def test_fit_command_predicts_the_cpus_that_are_actually_allocated(cluster, neighbour):
    wait_for_node(cluster, "Ready")
    wait_for_value(lambda: free_cpus(cluster), len(cluster.cpus) - 1, **POLLING)
    predicted = fit(cluster, pod("pinned", ONE_CPU))
    assert (predicted["fits"], predicted["exact"]) == ("Yes", True)

    cluster.start(pod("pinned", ONE_CPU))
    cpus = assert_pinned(cluster.first_cpus("pinned"))
    assert CPUSet.parse(predicted["cpus"]) == cpus == cluster.affinity(cluster.pid("pinned"))
    assert pod_with_status(cluster, "pinned", "Pinned")["cpus"] == str(cpus)
    assert pod_with_status(cluster, "neighbour", "Shared")["reason"].startswith("QoS class BestEffort")
    cluster.wait_for_affinity(neighbour, cluster.cpus - cpus)
    assert free_cpus(cluster) == len(cluster.cpus) - 2
    too_large = fit(cluster, pod("large", {"limits": {"cpu": str(len(cluster.cpus) - 1), "memory": "64Mi"}}))
    assert (too_large["fits"], too_large["exact"]) == ("No", True)
    assert "not enough cpus" in too_large["reason"]


@pytest.mark.exhaustive("kubectl-plugin")
def test_pod_status_explains_that_the_node_is_paused_or_released(cluster, neighbour):
    try:
        cluster.in_agent("pinfold", "pause")
        wait_for_node(cluster, "Ready,Paused")
        assert fit(cluster, pod("late", ONE_CPU))["reason"].startswith("Paused")
        late = pod("late", ONE_CPU)
        late["metadata"]["annotations"] = {"pinfold.dev/unplaced": "share"}
        cluster.start(late)
        assert cluster.first_cpus("late") == cluster.cpus
        assert "paused" in pod_with_status(cluster, "late", "Unplaced")["reason"]

        cluster.in_agent("pinfold", "pause", "--off")
        pid = cluster.pid("late")
        assert pod_with_status(cluster, "late", "Pinned")["cpus"] == str(assert_pinned(cluster.affinity(pid)))

        cluster.in_agent("pinfold", "release", "--apply")
        wait_for_node(cluster, "Ready,Released")
        assert "released" in pod_with_status(cluster, "late", "NotPinned")["reason"]
        assert cluster.affinity(pid) == cluster.cpus
    finally:
        cluster.in_agent("pinfold", "pause", "--off")


@pytest.mark.exhaustive("kubectl-plugin")
def test_plugin_reports_a_container_running_outside_the_allocated_cpuset(cluster, neighbour):
    cluster.start(pod("pinned", ONE_CPU))
    pod_with_status(cluster, "pinned", "Pinned")
    pid = cluster.pid("pinned")
    own = next(line for line in cluster.run("cat", f"/proc/{pid}/cgroup").splitlines() if ":cpuset:" in line).split(
        ":", 2
    )[2]
    move = 'for task in $(cat "$1/cgroup.procs"); do echo "$task" > "$2/cgroup.procs"; done'
    cluster.run(
        "sh", "-c", move, "sh", f"/sys/fs/cgroup/cpuset{own}", f"/sys/fs/cgroup/cpuset{Path(own).parent.parent}"
    )
    assert cluster.affinity(pid) == cluster.cpus
    assert f"the CPUs are {cluster.cpus}" in pod_with_status(cluster, "pinned", "NotApplied")["reason"]
    wait_for_node(cluster, "Degraded")


@pytest.mark.exhaustive("kubectl-plugin")
def test_stopped_agent_is_reported_as_down(cluster, neighbour):
    pinned = pod("pinned", ONE_CPU)
    pinned["metadata"]["labels"] = {"app.kubernetes.io/name": "pinfold"}  # it must not pass for the agent
    cluster.start(pinned)
    pod_with_status(cluster, "pinned", "Pinned")
    with cluster.agent_down():
        assert cluster.get("noderesourcetopology", NODE)["zones"]
        assert listed(cluster, "nodes", NODE)["health"] == "Down"
        assert "last report: Pinned" in pod_with_status(cluster, "pinned", "Unknown")["reason"]
        assert fit(cluster, pod("next", ONE_CPU))["reason"].startswith("Down")
    wait_for_node(cluster, "Ready")
    assert pod_with_status(cluster, "pinned", "Pinned")["cpus"] == str(cluster.affinity(cluster.pid("pinned")))


@pytest.mark.exhaustive("kubectl-plugin")
def test_wait_succeeds_only_for_what_an_agent_has_verified(cluster):
    cluster.start(pod("db", ONE_CPU))
    assert wait(cluster, "db") == (0, "pod/db pinned")
    with cluster.agent_down():
        assert wait(cluster, "db", "--timeout=0s") == (0, "pod/db pinned")
        cluster.run("kill", "-TERM", str(cluster.pid("db")))
        wait_until(lambda: cluster.restarts("db"), "the restart", **POLLING)
        cluster.wait("condition=Ready", "pod/db")
        assert cluster.first_cpus("db") == cluster.cpus
        assert_not_pinned(cluster, "has not verified container main since its last start", "db")
    assert wait(cluster, "db") == (0, "pod/db pinned")
    assert_pinned(cluster.affinity(cluster.pid("db")))

    with cluster.agent_down():
        resize_memory(cluster, "db", "96Mi")
        assert read_quota_us(cluster, "db") == 100_000
        assert_not_pinned(cluster, "not pinned at its requested size", "db")
    assert wait(cluster, "db") == (0, "pod/db pinned")
    assert read_quota_us(cluster, "db") == -1

    try:
        with cluster.agent_down():
            assert "warning" not in release_without_agent(cluster)
            assert cluster.affinity(cluster.pid("db")) == cluster.cpus
            assert_not_pinned(cluster, "no agent has reported the pod", "db")
    finally:
        cluster.in_agent("pinfold", "pause", "--off")
    assert wait(cluster, "db") == (0, "pod/db pinned")
    assert_pinned(cluster.affinity(cluster.pid("db")))


@pytest.mark.exhaustive("kubectl-plugin")
def test_wait_takes_several_pods_and_follows_resizes(cluster):
    fraction = {"limits": {"cpu": "100m", "memory": "64Mi"}}
    pods = [pod("db", ONE_CPU), pod("web", fraction, initContainers=[container("init", ONE_CPU, "true")])]
    for each in pods:
        each["metadata"]["labels"] = {"app": each["metadata"]["name"], "team": "shop"}
    cluster.start(pods[1])
    assert "init container" in pod_with_status(cluster, "web", "Shared")["reason"]
    cluster.kubectl("delete", "pod/web", "--grace-period=1")
    del pods[1]["spec"]["initContainers"]
    cluster.apply(*pods)
    assert wait(cluster, "pod", "-l", "app=db") == (0, "pod/db pinned")
    cpus = assert_pinned(cluster.first_cpus("db"))
    for arguments in (["db", "web"], ["-l", "team=shop"]):
        status, output = wait(cluster, *arguments, "--timeout=1h")
        assert (status, output.splitlines()[0]) == (1, "pod/db pinned")
        assert "default/web is not pinned at its requested size: the pod requests no exclusive CPUs" in output

    request_cpus(cluster, "1000", "db")
    status, output = wait(cluster, "db", "--timeout=1h")
    assert (status, "the resize is Infeasible" in output) == (1, True), output
    for amounts in ({"cpu": "1"}, {"memory": "96Mi"}):
        patch_main(cluster, "db", **amounts)
        assert wait(cluster, "db") == (0, "pod/db pinned")
        assert (cluster.affinity(cluster.pid("db")), read_quota_us(cluster, "db")) == (cpus, -1)


@pytest.mark.exhaustive("kubectl-plugin")
def test_documented_rbac_role_grants_access_to_the_plugin(cluster):
    assert "you need permission to list nodes at the cluster scope" in plugin(cluster, "nodes", "--as=viewer")
    cluster.kubectl("apply", "-f", "-", stdin=snippet(REPOSITORY / "docs/reference/commands.md", "yaml"))
    cluster.kubectl("create", "clusterrolebinding", "viewer", "--clusterrole=pinfold-view", "--user=viewer")
    try:
        wait_until(
            lambda: plugin(cluster, "nodes", "--as=viewer", "-o", "name") == f"node/{NODE}\n", "the role", **POLLING
        )
        assert "kube-system" in plugin(cluster, "pods", "-A", "--as=viewer", check=True)
        assert "check the selectors" in plugin(cluster, "pods", "-l", "a in", "--as=viewer")
    finally:
        cluster.kubectl("delete", "clusterrolebinding/viewer", "clusterrole/pinfold-view")

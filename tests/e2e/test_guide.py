"""Follows docs/guides/kubernetes.md, and checks the resulting image, permissions and pinned pod."""

import json
import re

import pytest

from pinfold import __version__
from tests.e2e.agent_token import AgentToken
from tests.e2e.cluster import AGENT, EXAMPLES, NODE
from tests.e2e.guide import read_kubelet_reservations
from tests.e2e.node import POLLING, allowed_cpus
from tests.e2e.packages import IMAGE_PYTHON, KUBERNETES_MINOR
from tests.e2e.workloads import assert_pinned, pod
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_example_pod_is_already_pinned_when_its_process_starts(cluster, guide, neighbour):
    assert 'daemon set "pinfold" successfully rolled out' in guide.output("rollout status daemonset/pinfold")
    assert "\nok       nri" in guide.first_doctor
    guide.follow("4. Run a pinned pod")
    cpus = assert_pinned(allowed_cpus(guide.output("kubectl logs")))
    assert cluster.affinity(cluster.pid("pinned")) == cpus
    assert cluster.affinity(neighbour) == cluster.cpus - cpus
    assert re.search(rf"default/pinned +main +Guaranteed +{cpus} +exclusive", guide.output("pinfold status"))


def test_resize_to_a_fractional_request_unpins_a_container_until_it_is_whole_again(cluster, neighbour):
    cluster.start(pod("app", {"limits": {"cpu": "1", "memory": "64Mi"}}))
    pid, first = cluster.pid("app"), assert_pinned(cluster.first_cpus("app"))
    quota = ("exec", "app", "--", "cat", "/sys/fs/cgroup/cpu/cpu.cfs_quota_us")
    for cpu, cpus, microseconds in ("1200m", cluster.cpus, 120_000), ("1", first, -1), ("300m", cluster.cpus, 30_000):
        resources = {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        cluster.kubectl("patch", "pod", "app", "--subresource=resize", "-p", json.dumps(patch))
        cluster.wait(f"jsonpath={{.status.containerStatuses[0].resources.limits.cpu}}={cpu}", "pod/app")
        cluster.wait_for_affinity(pid, cpus)
        cluster.wait_for_affinity(neighbour, cluster.cpus - cpus or cluster.cpus)
        wait_for_value(lambda: int(cluster.kubectl(*quota)), microseconds, **POLLING)
    wait_for_value(lambda: list(cluster.events("app")), ["Unpinned"], **POLLING)
    assert cluster.restarts("app") == 0


def test_image_has_expected_pinfold_and_python_versions(cluster):
    assert cluster.in_agent("pinfold", "--version").startswith(f"pinfold {__version__} ")
    assert cluster.in_agent("python3", "--version").startswith(f"Python {IMAGE_PYTHON}.")


def test_agent_has_the_kubernetes_version_of_its_node(cluster):
    def read_version():
        shown = json.loads(cluster.in_agent("pinfold", "config", "show", "-o", "json"))
        return shown["values"]["kubeletVersion"], shown["origins"]["kubeletVersion"]

    version = cluster.get("node", NODE)["status"]["nodeInfo"]["kubeletVersion"]
    minor = max(int(version.split(".")[1]), 36)
    wait_for_value(read_version, (f"1.{minor}", f"the Node ({version})"), **POLLING)


def test_the_image_has_bytecode_for_the_standard_library(cluster):
    assert (
        cluster.in_agent("python3", "-c", "import asyncio, os; print(os.path.exists(asyncio.__spec__.cached))")
        == "True\n"
    )


def test_documented_kubelet_cpu_reservation_clears_the_doctor_warning(cluster, guide):
    warning = "the kubelet reserves 0 CPUs, and pinfold reserves 1"
    assert warning in guide.first_doctor
    assert warning in cluster.kubectl("logs", *AGENT, "--tail=-1")
    config = cluster.directory / "var/lib/kubelet/config.yaml"
    with cluster.with_lines("kubelet", config, read_kubelet_reservations()[1]):
        cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus) * 1000 - 500}m", "node", NODE)
        guide.follow("4. Run a pinned pod")
        assert_pinned(allowed_cpus(guide.output("kubectl logs")))
        assert "the kubelet reserves" not in cluster.doctor()
    cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus)}", "node", NODE)


def test_the_service_account_has_the_documented_permissions_and_no_others(cluster):
    def permissions(account):
        table = cluster.kubectl("auth", "can-i", "--list", f"--as=system:serviceaccount:kube-system:{account}")
        return {" ".join(line.split()) for line in table.splitlines()}

    # The upgrade that disables devicePlugin keeps its permissions, and may have been an earlier test's last one.
    cluster.upgrade({})
    cluster.wait_for_agent()
    expected = {
        "nodes/pods [] [] [get]",
        "nodes/configz [] [] [get]",
        "nodes [] [] [get patch]",
        "pods [] [] [list watch patch]",
        "noderesourcetopologies.topology.node.k8s.io [] [] [create patch get delete]",
        "events [] [] [create]",
        "resourceclaims.resource.k8s.io [] [] [get]",
        "resourceslices.resource.k8s.io [] [] [list watch]",
    }
    assert permissions("pinfold") - permissions("default") == expected


def test_agent_token_can_modify_only_objects_of_its_own_node(cluster):
    cluster.apply(pod("here", nodeName=NODE), pod("elsewhere", nodeName="node2"))
    denial = AgentToken(cluster, NODE).denial

    def patch(name, body):
        return denial("PATCH", f"pods/{name}", body, "merge-patch+json")

    def event(host):
        body = {"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "source": {"host": host}}
        return denial("POST", "events", body, "json")

    def topology(node):
        version = "topology.node.k8s.io/v1alpha2"
        body = {"apiVersion": version, "kind": "NodeResourceTopology", "metadata": {"name": node}, "zones": []}
        return denial("PATCH", f"noderesourcetopologies/{node}", body, "apply-patch+yaml", f"apis/{version}")

    mark = {"metadata": {"annotations": {"pinfold.dev/not-pinned": "test", "pinfold.dev/shortage": "test"}}}
    try:
        assert [patch("here", mark), event(NODE), topology(NODE)] == ["", "", ""]
        assert {patch("elsewhere", mark), event("node2"), topology("node2")} == {"change objects of its own node only"}
        others = (
            {"spec": {"activeDeadlineSeconds": 1}},
            *({"metadata": {key: {"a": "b"}}} for key in ("labels", "annotations")),
        )
        assert {patch("here", body) for body in others} == {"change nothing of a pod but its own annotations"}
    finally:
        cluster.kubectl("delete", "pod", "elsewhere", "--force", "--ignore-not-found")


def test_helm_has_created_the_policies_before_the_permissions(guide):
    *policies, permissions = (int(each["metadata"]["resourceVersion"]) for each in guide.first_bindings)
    assert max(policies) < permissions  # these are revisions of etcd, and no controller writes a binding


def test_plain_permission_to_evict_is_limited_to_the_agents_node_from_its_first_moment(cluster):
    def evict(name, labels):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "labels": labels}}
        return denial("POST", f"pods/{name}/eviction", eviction, "json")

    def is_permitted():
        assert evict("elsewhere", labels)
        return evict("here", labels) == ""

    cluster.apply(pod("here", nodeName=NODE), pod("elsewhere", nodeName="node2"))
    denial, labels = AgentToken(cluster, NODE).denial, {"app.kubernetes.io/managed-by": "pinfold"}
    cluster.kubectl("apply", "-f", EXAMPLES / "rbac-eviction.yaml")
    try:
        wait_until(is_permitted, "the permission", **POLLING)
        assert evict("elsewhere", labels) == "evict pods of its own node only"
        assert evict("elsewhere", {}).startswith("send no Eviction without the label")
    finally:
        cluster.kubectl("delete", "-f", EXAMPLES / "rbac-eviction.yaml")
        cluster.kubectl("delete", "pod", "elsewhere", "--force", "--ignore-not-found")


def test_the_agent_is_not_privileged_and_has_two_capabilities(cluster):
    status = cluster.in_agent("cat", "/proc/self/status")
    assert re.findall(r"^(?:CapBnd|NoNewPrivs|Seccomp):\s*(\w+)", status, re.M) == ["0000000000800002", "1", "2"]


def test_commands_suggested_by_hints_work_in_the_agent_pod(cluster, guide):
    guide.follow("4. Run a pinned pod")
    download = cluster.in_agent("pinfold", "gather").partition("to download it: ")[2]
    cluster.run("sh", "-ec", download)
    assert "pinfold/status.json" in cluster.run("tar", "tzf", download.split()[-1])

    hints = "\n".join(line for line in cluster.doctor().splitlines() if "->" in line)
    assert "systemctl" not in hints
    assert "`pinfold host-services`" in hints
    assert "CPUAffinity=0" in cluster.in_agent("pinfold", "host-services")
    for command in (["import"], ["export", f"--kubelet-version={KUBERNETES_MINOR}"]):
        assert "systemctl" not in cluster.in_agent("pinfold", "checkpoint", *command, "--apply", check=False)

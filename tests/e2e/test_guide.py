"""examples/kubernetes/README.md works command by command."""

from __future__ import annotations

import json
import re

import pytest

from agent import __version__
from tests.e2e.cluster import AGENT, EXAMPLES, NODE, allowed_cpus
from tests.e2e.guide import INSTALLATION, SECTIONS, snippet
from tests.e2e.packages import IMAGE_PYTHON
from tests.e2e.workloads import assert_pinned, pod

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_the_guide_ends_with_a_pod_that_is_pinned_from_its_first_instruction(cluster, guide, neighbour):
    assert 'daemon set "pinfold" successfully rolled out' in guide.output("rollout status")
    assert "\nok       nri" in guide.output("pinfold doctor")
    guide.follow("4. A pinned pod")
    cpus = assert_pinned(allowed_cpus(guide.output("kubectl logs")))
    assert cluster.affinity(cluster.pid("pinned")) == cpus
    assert cluster.affinity(neighbour) == cluster.cpus - cpus
    assert re.search(rf"default/pinned +main +Guaranteed +{cpus} +exclusive", guide.output("pinfold status"))


def test_the_image_has_this_version_and_the_python_of_the_containerfile(cluster):
    assert cluster.in_agent("pinfold", "--version").startswith(f"pinfold {__version__} ")
    assert cluster.in_agent("python3", "--version").startswith(f"Python {IMAGE_PYTHON}.")


def test_the_image_has_bytecode_for_the_standard_library(cluster):
    assert (
        cluster.in_agent("python3", "-c", "import asyncio, os; print(os.path.exists(asyncio.__cached__))") == "True\n"
    )


def test_the_guides_reservation_ends_the_warning_and_leaves_room_for_its_pod(cluster, guide):
    warning = "the kubelet reserves 0 CPUs, and pinfold reserves 1"
    assert warning in guide.output("pinfold doctor")
    assert warning in cluster.kubectl("logs", *AGENT, "--tail=-1")
    config = cluster.directory / "var/lib/kubelet/config.yaml"
    with cluster.with_lines("kubelet", config, snippet(EXAMPLES / "README.md", "yaml")):
        cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus) * 1000 - 500}m", "node", NODE)
        guide.follow("4. A pinned pod")
        assert_pinned(allowed_cpus(guide.output("kubectl logs")))
        assert "the kubelet reserves" not in cluster.doctor()
    cluster.wait(f"jsonpath={{.status.allocatable.cpu}}={len(cluster.cpus)}", "node", NODE)


def test_the_service_account_has_the_documented_permissions_and_no_others(cluster):
    def permissions(account):
        table = cluster.kubectl("auth", "can-i", "--list", f"--as=system:serviceaccount:kube-system:{account}")
        return {" ".join(line.split()) for line in table.splitlines()}

    expected = {
        "nodes/pods [] [] [get]",
        "nodes/configz [] [] [get]",
        "pods [] [] [list watch patch]",
        "events [] [] [create]",
    }
    assert permissions("pinfold") - permissions("default") == expected


def test_the_agents_token_writes_only_its_annotations_and_events_on_its_own_node(cluster):
    cluster.apply(pod("here", nodeName=NODE), pod("elsewhere", nodeName="node2"))
    agent = cluster.get("pods", *AGENT)["items"][0]["metadata"]["name"]
    bound = ("--bound-object-kind=Pod", f"--bound-object-name={agent}")
    token = cluster.kubectl("-n", "kube-system", "create", "token", "pinfold", *bound).strip()
    server = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].cluster.server}")
    curl = (
        "curl",
        "--silent",
        "--noproxy",
        "*",
        "--cacert",
        cluster.directory / "pki/ca.crt",
        "-H",
        f"Authorization: Bearer {token}",
    )

    def denial(method, path, body, kind):
        url = f"{server}/api/v1/namespaces/default/{path}?dryRun=All"
        response = json.loads(
            cluster.run(*curl, "-X", method, "-H", f"Content-Type: application/{kind}", "-d", json.dumps(body), url)
        )
        return response["message"].rpartition("the agent may ")[2] if response["kind"] == "Status" else ""

    def patch(name, body):
        return denial("PATCH", f"pods/{name}", body, "merge-patch+json")

    def event(host):
        body = {"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "source": {"host": host}}
        return denial("POST", "events", body, "json")

    mark = {"metadata": {"annotations": {"pinfold.dev/not-pinned": "test"}}}
    try:
        assert [patch("here", mark), event(NODE)] == ["", ""]
        assert {patch("elsewhere", mark), event("node2")} == {"change objects of its own node only"}
        others = (
            {"spec": {"activeDeadlineSeconds": 1}},
            *({"metadata": {key: {"a": "b"}}} for key in ("labels", "annotations")),
        )
        assert {patch("here", body) for body in others} == {"change nothing of a pod but its own annotations"}
    finally:
        cluster.kubectl("delete", "pod", "elsewhere", "--force", "--ignore-not-found")


def test_removal_returns_every_cpu_to_running_and_new_containers(cluster, guide, neighbour):
    guide.follow("4. A pinned pod")
    assert cluster.affinity(neighbour) != cluster.cpus
    try:
        guide.follow("Remove it")
        cluster.wait("delete", "pod", *AGENT)
        assert cluster.affinity(neighbour) == cluster.cpus
        cluster.start(pod("later", {"requests": {"cpu": "100m"}}))
        assert cluster.first_cpus("later") == cluster.cpus
    finally:
        guide.follow("3. Deploy")
        cluster.in_agent("pinfold", "pause", "--off")


def test_no_section_of_the_guide_is_left_out():
    assert list(SECTIONS) == [*INSTALLATION, "4. A pinned pod", "Remove it"]

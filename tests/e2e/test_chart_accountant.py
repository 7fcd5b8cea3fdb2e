"""`accountant.enabled` installs an accountant that enforces limits, receives the agents' reports and can be scraped."""

import json
import sys

import pytest

from tests.e2e.claims import claim, with_claim
from tests.e2e.cluster import NODE
from tests.e2e.node import POLLING
from tests.e2e.packages import IS_1_33
from tests.e2e.prometheus import operator_crds, prometheus, scrape_config
from tests.e2e.queue_objects import GROUP, SYSTEM, definition, member, pod_group, queue
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


@pytest.fixture
def worker(cluster):
    """A pod that requests 200m CPU in a queue that is limited to 500m."""
    crds = [f"crd/{each}.{GROUP}" for each in ("queues", "podgroups")]
    cluster.apply(definition("Queue", "v2", "Cluster"), definition("PodGroup", "v2alpha2", "Namespaced"))
    cluster.wait("condition=Established", *crds)
    cluster.apply(queue("team", 500), pod_group("job", "team"))
    cluster.start(member("worker", "job", "200m"))
    with operator_crds(cluster):
        yield
    cluster.wait("delete", "pod", *SYSTEM, "--selector=app.kubernetes.io/name=pinfold-queues")
    cluster.kubectl(*SYSTEM, "delete", "lease/pinfold-queues", "--ignore-not-found")
    cluster.kubectl("delete", *crds)


def wait_for_rejection(cluster):
    wait_until(lambda: "exceeds limit" in cluster.resize("worker", {"cpu": "600m"}, check=False), "a denial", **POLLING)


def test_accountant_enforces_limits_and_keeps_its_certificate_across_upgrades(cluster, guide, worker):
    guide.follow("4. Install the accountant")
    cluster.wait_for_agent()
    wait_for_rejection(cluster)
    (resize,) = bash_blocks("queues.md", "4. Install the accountant")
    assert "denied the request: resize rejected: " in cluster.run("bash", "-c", resize, check=False)
    guide.run(bash_blocks("queues.md", "3. Predict the scheduler's next cycle"))
    exported = cluster.run(
        sys.executable, "-m", "pinfold", "queues", "status", guide.clone / "cluster.json", "-o", "json"
    )
    assert [each["name"] for each in json.loads(exported)["queues"]] == ["team"]
    wait_until(lambda: cluster.metric('pinfold_reports_total{target="accountant"}'), "a report", **POLLING)
    secret = cluster.get(*SYSTEM, "secret/pinfold-queues-tls")["data"]
    callers = cluster.get(*SYSTEM, "networkpolicy/pinfold-queues")["spec"]["ingress"][1]["from"]
    assert {"ipBlock": {"cidr": f"{cluster.agent_pod()['status']['hostIP']}/32"}} in callers

    guide.follow("With the Prometheus Operator")
    assert cluster.get(*SYSTEM, "secret/pinfold-queues-tls")["data"] == secret
    wait_for_rejection(cluster)
    assert cluster.resize("worker", {"cpu": "500m"}) == "pod/worker patched\n"
    shares = ("exec", "worker", "--", "cat", "/sys/fs/cgroup/cpu/cpu.shares")
    wait_for_value(lambda: cluster.kubectl(*shares), "512\n", **POLLING)

    job = scrape_config(cluster, cluster.get(*SYSTEM, "podmonitor/pinfold-queues"))
    with prometheus(cluster, job, {"groups": []}) as query:
        labels = {"job": "pinfold-queues", "node": NODE}
        wait_for_value(lambda: query("sum by (job, node) (up)"), [(labels, 2)], **POLLING)
        wait_for_value(lambda: query("sum(pinfold_queue_answers)"), [({}, 1)], **POLLING)

        if IS_1_33:
            return
        gpus = claim("gpus", 2)
        gpus["spec"]["devices"]["requests"][0]["exactly"]["deviceClassName"] = "gpu.example.com"
        cluster.apply(gpus, with_claim(member("pending", "job", "100m", node=""), resourceClaimName="gpus"))
        wait_for_value(lambda: query('max(pinfold_queue_requested{resource="gpu"})'), [({}, 2)], **POLLING)
        cluster.kubectl("delete", "pod/pending", "resourceclaim/gpus")


@pytest.mark.exhaustive("ipv6")
def test_agent_and_accountant_work_over_ipv6(cluster, worker):
    with cluster.worker("node3", 'address: "fd00:200::3"\n', ipv6=True) as node:
        try:
            cluster.upgrade({"accountant": {"enabled": True, "nodeSelector": {"kubernetes.io/hostname": node.name}}})
            service = cluster.get(*SYSTEM, "service/pinfold-queues")
            spec = {"selector": service["spec"]["selector"], "ports": service["spec"]["ports"], "ipFamilies": ["IPv6"]}
            cluster.kubectl("replace", "--force", "-f", "-", stdin=json.dumps(service | {"spec": spec}))
            cluster.kubectl(*SYSTEM, "rollout", "status", "deployment/pinfold-queues")
            cluster.kubectl("label", "node", node.name, "pinfold/enabled=true")
            node.wait_until_pinning()
            wait_for_rejection(cluster)
            assert "@[fd00:244:3:" in cluster.get(*SYSTEM, "lease/pinfold-queues")["spec"]["holderIdentity"]
            for _ in range(6):  # the Service picks the standby too, which forwards
                assert "exceeds limit" in cluster.resize("worker", {"cpu": "600m"}, check=False)
            wait_until(lambda: node.metric('pinfold_reports_total{target="accountant"}'), "a report", **POLLING)
            for address in ("[fd00:200::3]", "10.200.0.3"):
                assert "pinfold_ready 1" in cluster.run(
                    "curl", "-sS", "--noproxy", "*", f"http://{address}:9560/metrics"
                )
        finally:
            cluster.kubectl("label", "node", node.name, "pinfold/enabled-")
            cluster.upgrade({})
    cluster.wait_for_agent()

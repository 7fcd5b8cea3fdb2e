"""The shipped accountant, called by the API server through its Service, enforces a queue's limit."""

from __future__ import annotations

import base64
import re

import pytest
import yaml

from tests.certificates import make_ca, sign
from tests.e2e.cluster import EXAMPLES, NODE, POLLING
from tests.e2e.workloads import pod
from tests.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

GROUP = "scheduling.run.ai"
SERVICE = "pinfold-queues.kube-system.svc"
UNLIMITED = {"quota": -1, "limit": -1, "overQuotaWeight": 1}


def definition(kind, version, scope):
    """A schemaless stand-in for one of KAI-Scheduler's CRDs."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    spec = {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions}
    return resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.{GROUP}", **spec)


def resource(version, kind, name, **spec):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}


@pytest.fixture
def accountant(cluster, tmp_path):
    """The shipped manifests, and a pod with 200m in a queue that is limited to 500m."""
    cluster.apply(definition("Queue", "v2", "Cluster"), definition("PodGroup", "v2alpha2", "Namespaced"))
    cluster.wait("condition=Established", "crd", "--all")
    unlimited = dict.fromkeys(("cpu", "memory", "gpu"), UNLIMITED)
    limited = {**unlimited, "cpu": {**UNLIMITED, "quota": 500, "limit": 500}}
    cluster.apply(
        resource(f"{GROUP}/v2", "Queue", "department", resources=unlimited),
        resource(f"{GROUP}/v2", "Queue", "team", parentQueue="department", resources=limited),
        resource(f"{GROUP}/v2alpha2", "PodGroup", "job", queue="team", minMember=1),
    )
    worker = pod("worker", {"requests": {"cpu": "200m"}}, schedulerName="kai-scheduler", nodeName=NODE)
    worker["metadata"]["annotations"] = {"pod-group-name": "job"}
    cluster.start(worker)

    ca = make_ca(tmp_path)
    server = sign(ca, tmp_path, "server", SERVICE, f"subjectAltName=DNS:{SERVICE}\n")
    secret = ("-n", "kube-system", "create", "secret")
    cluster.kubectl(*secret, "tls", "pinfold-queues-tls", f"--cert={server.certificate}", f"--key={server.key}")
    cluster.kubectl(*secret, "generic", "pinfold-clients", f"--from-file=ca.crt={ca.certificate}")
    cluster.kubectl("apply", "-f", EXAMPLES / "queues.yaml")
    webhook = yaml.safe_load((EXAMPLES / "queues-webhook.yaml").read_text())
    webhook["webhooks"][0]["clientConfig"]["caBundle"] = base64.b64encode(ca.certificate.read_bytes()).decode()
    cluster.apply(webhook)
    yield
    cluster.kubectl("delete", "-f", EXAMPLES / "queues-webhook.yaml")
    cluster.kubectl("delete", "-f", EXAMPLES / "queues.yaml", "--cascade=foreground")
    cluster.kubectl("-n", "kube-system", "delete", "secret", "pinfold-queues-tls", "pinfold-clients")
    cluster.kubectl("delete", "crd", "--all")


def test_a_resize_beyond_the_limit_is_rejected_and_one_up_to_it_is_applied(cluster, accountant):
    def too_much(*flags):
        return cluster.resize("worker", {"cpu": "600m"}, *flags, check=False)

    def shares():
        return int(cluster.kubectl("exec", "worker", "--", "cat", "/sys/fs/cgroup/cpu/cpu.shares"))

    cluster.wait("jsonpath={.status.readyReplicas}", "-n", "kube-system", "deployment/pinfold-queues")
    # The webhook fails open until kube-proxy has programmed the Service.
    wait_until(lambda: "denied" in too_much("--dry-run=server"), "the webhook rejects a dry run", **POLLING)

    assert re.search(r'"resize.queues.pinfold.dev" denied the request: .*team.*limit', too_much())
    assert cluster.get("pod", "worker")["spec"]["containers"][0]["resources"]["requests"] == {"cpu": "200m"}
    assert shares() == 204
    assert cluster.resize("worker", {"cpu": "500m"}, check=False) == "pod/worker patched\n"
    wait_for_value(shares, 512, **POLLING)

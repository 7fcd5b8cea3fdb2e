"""A real Prometheus discovers and scrapes the agent, and evaluates the chart's rules."""

import json

import pytest
import yaml

from tests.e2e.cluster import NODE
from tests.e2e.guide import snippet
from tests.e2e.node import POLLING
from tests.e2e.prometheus import operator_crds, prometheus, scrape_config
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_for_value
from tests.systemd.document import GUIDES

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_pod_monitor_scrapes_the_agent_and_alerts_name_the_node(cluster, guide):
    with operator_crds(cluster):
        guide.follow("With the Prometheus Operator")
        cluster.wait_for_agent()
        monitor, rules, dashboard = (
            cluster.get("-n", "kube-system", name)
            for name in ("podmonitor/pinfold", "prometheusrule/pinfold", "configmap/pinfold-dashboard")
        )
        assert json.loads(dashboard["data"]["pinfold.json"])["panels"]
        with cluster.agent_down():
            cluster.start(pod("db", ONE_CPU))
        with prometheus(cluster, scrape_config(cluster, monitor), rules["spec"]) as query:
            held = 'sum by (job, node) (pinfold_numa_cpus{state="held"})'
            wait_for_value(lambda: query(held), [({"job": "pinfold", "node": NODE}, 1)], **POLLING)
            assert_pinned(cluster.affinity(cluster.pid("db")))
            alert = 'count by (node) (ALERTS{alertname="PinfoldStartedUnpinned"})'
            wait_for_value(lambda: query(alert), [({"node": NODE}, 1)], **POLLING)


def test_documented_scrape_config_discovers_the_agent(cluster):
    (job,) = yaml.safe_load(snippet(GUIDES / "monitoring.md", "yaml", "kubernetes_sd_configs"))["scrape_configs"]
    with prometheus(cluster, job, {"groups": []}) as query:
        wait_for_value(lambda: query("sum by (node) (pinfold_nri_connected)"), [({"node": NODE}, 1)], **POLLING)


def test_other_pods_can_reach_only_metrics_and_health_endpoints(cluster):
    address = cluster.agent_pod()["status"]["podIP"]
    cluster.start(pod("client"))

    def get(port, path):
        request = f"(printf 'GET {path} HTTP/1.0\\r\\n\\r\\n'; sleep 1) | nc {address} {port}"
        return cluster.kubectl("exec", "client", "--", "sh", "-c", request, check=False)

    assert "\npinfold_ready 1" in get(9560, "/metrics")
    assert " 200 " in get(9560, "/readyz")
    assert " 404 " in get(9560, "/")
    assert "refused" in get(9557, "/")

"""How the `sources` section configures the kubelet and accountant clients."""

from __future__ import annotations

from pathlib import Path

import pytest

from pinfold.config.resolve import sources as source_settings
from pinfold.config.resolve.sources import probe_sources, resolve_accountant_connection
from pinfold.config.schema import Config, ServerSource
from tests.harness.certificates import make_ca
from tests.support.kube.servers import pod_list, served


def test_pods_socket_defaults_to_configured_kubelet_root(tmp_path: Path) -> None:
    config = Config.model_validate({"node": {"kubeletRoot": str(tmp_path)}, "sources": {"pods": {}}})
    ((name, fault),) = probe_sources(config)
    assert name == "pods"
    assert f"{tmp_path}/pods-api/pods-api.sock: no such socket" in str(fault)


def test_accepts_kubelet_certificate_for_node_name(tmp_path: Path) -> None:
    pair = make_ca(tmp_path, "node-a", "subjectAltName=DNS:node-a")
    with served(lambda asked, to: to.json(pod_list()), (pair.certificate, pair.key)) as part:
        kubelet = {"url": part.url, "caFile": str(pair.certificate)}
        for node, named, good in (
            ("node-a", {}, True),
            ("node-b", {}, False),
            ("node-b", {"tlsServerName": "node-a"}, True),
        ):
            config = Config.model_validate({"node": {"name": node}, "sources": {"kubelet": {**kubelet, **named}}})
            ((_, fault),) = probe_sources(config)
            assert (fault is None) is good, str(fault)


@pytest.mark.parametrize(
    ("host", "address", "url", "name"),
    [
        ("pinfold-queues.ns.svc", "10.96.0.9", "https://10.96.0.9:9558", "pinfold-queues.ns.svc"),
        ("pinfold-queues.ns.svc", "fd00::9", "https://[fd00::9]:9558", "pinfold-queues.ns.svc"),
        ("pinfold-queues.ns.svc", "", "https://pinfold-queues.ns.svc:9558", "pinfold-queues.ns.svc"),
        ("pinfold-queues.other.svc", "10.96.0.9", "https://pinfold-queues.other.svc:9558", "pinfold-queues.other.svc"),
    ],
)
def test_accountant_in_same_namespace_is_reached_without_dns(host, address, url, name):
    environment = {"PINFOLD_POD": "p", "PINFOLD_NAMESPACE": "ns", "PINFOLD_QUEUES_SERVICE_HOST": address}
    found = resolve_accountant_connection(ServerSource(url=f"https://{host}:9558"), environment)
    assert (found.url, found.tls_server_names) == (url, (name,))


@pytest.mark.parametrize(
    ("url", "node_ips", "is_reached"),
    [
        ("127.0.0.2", "", False),
        ("127.0.0.2", "::1,127.0.0.1", True),
        ("127.0.0.1", "::1,not an address", True),
    ],
)
def test_kubelet_is_reached_at_any_address_of_the_node(monkeypatch, url, node_ips, is_reached):
    with served(lambda asked, to: to.json(pod_list())) as part:
        monkeypatch.setattr(source_settings, "_KUBELET_PORT", int(part.url.rpartition(":")[2]))
        config = Config.model_validate({"sources": {"kubelet": {"url": part.url.replace("127.0.0.1", url)}}})
        ((_, fault),) = probe_sources(config, {"NODE_IPS": node_ips})
    assert (fault is None) is is_reached, fault


def test_token_is_not_sent_to_an_address_of_another_machine():
    config = Config.model_validate({"sources": {"kubelet": {"url": "https://127.0.0.1:10250"}}})
    found = source_settings._kubelet_connection_settings(
        config, config.sources.kubelet, {"NODE_IPS": "203.0.113.7,127.0.0.1"}
    )
    assert found.local_addresses == ("127.0.0.1",)


@pytest.mark.parametrize(("node_status", "is_reported"), [(200, False), (403, False), (404, True)])
def test_node_name_that_the_cluster_does_not_have_is_reported(node_status, is_reported):
    def answer(asked, to):
        to.json(pod_list(), node_status if asked.path == "/api/v1/nodes/wroker-1" else 200)

    with served(answer) as server:
        config = Config.model_validate({"node": {"name": "wroker-1"}, "sources": {"apiserver": {"url": server.url}}})
        ((_, fault),) = probe_sources(config, {})
    assert (fault is not None) == is_reported
    assert not is_reported or ("no Node wroker-1" in str(fault) and "set node.name" in fault.hint)

"""How the `sources` section configures the kubelet and accountant clients."""

from pathlib import Path

import pytest

from pinfold.config.resolve import sources as source_settings
from pinfold.config.resolve.sources import probe_sources, resolve_accountant_connection, resolve_apiserver_connection
from pinfold.config.schema import Config, ServerSource
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient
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


@pytest.mark.parametrize("server", ["apiserver", "accountant"])
def test_ca_is_verified_although_verification_is_turned_off(tmp_path: Path, server: str) -> None:
    own, other = (make_ca(tmp_path, name, "subjectAltName=IP:127.0.0.1") for name in ("own", "other"))

    def get(url: str, ca: Path) -> bytes:
        section = {"url": url, "caFile": str(ca), "insecureSkipTLSVerify": True}
        if server == "accountant":
            settings = resolve_accountant_connection(ServerSource.model_validate(section), {})
        else:
            settings = resolve_apiserver_connection(Config.model_validate({"sources": {"apiserver": section}}), {})
        return HTTPClient(settings).get("/", limit=100)

    with served(lambda asked, to: to.json({}), (own.certificate, own.key)) as part:
        with pytest.raises(AccessError, match="certificate"):
            get(part.url, other.certificate)
        assert part.asked == []
        assert get(part.url, own.certificate) == b"{}"


def test_kubelet_with_another_certificate_gets_no_token_under_the_charts_defaults(tmp_path: Path) -> None:
    own, other = (make_ca(tmp_path, name, "subjectAltName=IP:127.0.0.1") for name in ("own", "other"))
    (token := tmp_path / "token").write_text("secret")
    with served(lambda asked, to: to.json(pod_list()), (own.certificate, own.key)) as part:
        chart = {"url": part.url, "insecureSkipTLSVerify": True, "tokenFile": str(token)}
        for ca, tokens in ((other, []), (own, ["secret"])):
            config = Config.model_validate({"sources": {"kubelet": chart | {"caFile": str(ca.certificate)}}})
            ((_, fault),) = probe_sources(config, {})
            assert ([each.token for each in part.asked], fault is None) == (tokens, ca is own)


def test_service_accounts_ca_does_not_override_an_explicit_opt_out() -> None:
    config = Config.model_validate({"sources": {"apiserver": {"insecureSkipTLSVerify": True}}})
    assert not resolve_apiserver_connection(config, {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}).verifies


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

"""The HTTP client's connections: accepted certificates (the same as in Go), server names, proxies and timeouts."""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from pinfold.support.kube.access import AccessError, ConnectionSettings, proxy_url
from pinfold.support.kube.client import HTTPClient
from tests.harness.certificates import Pair, make_ca, make_pair, sign
from tests.support.kube.servers import Answer, Asked, proxy_to, served


def send_get(url: str, ca: Path) -> bytes:
    return HTTPClient(ConnectionSettings(url, ca_file=ca)).get("/", limit=100)


def test_intermediate_certificate_is_accepted_as_trust_anchor(tmp_path: Path) -> None:
    root = make_ca(tmp_path)
    between = sign(root, tmp_path, "between", "between", "basicConstraints=critical,CA:TRUE\n")
    server = make_pair(between, tmp_path, "server", "server")
    with served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part:
        assert send_get(part.url, between.certificate) == b"{}"


@pytest.mark.parametrize("verify", [True, False])
def test_system_cas_are_loaded_only_to_verify(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verify: bool) -> None:
    ca = make_ca(tmp_path)
    server = make_pair(ca, tmp_path, "server", "server")
    monkeypatch.setenv("SSL_CERT_FILE", str(ca.certificate))
    with served(lambda asked, to: to.json({}), (server.certificate, server.key), keep_alive=True) as part:
        client = HTTPClient(ConnectionSettings(part.url, insecure_skip_verify=not verify))
        assert client.get("/", limit=100) == b"{}"
        assert bool(client._socket.context.get_ca_certs()) == verify
        client.disconnect()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("identifiers", ["", "subjectKeyIdentifier=none\nauthorityKeyIdentifier=none\n"])
def test_a_certificate_without_key_identifiers_is_accepted(tmp_path: Path, identifiers: str) -> None:
    ca = make_ca(tmp_path)
    server = sign(ca, tmp_path, "server", "server", f"subjectAltName=IP:127.0.0.1\n{identifiers}")
    with served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part:
        assert send_get(part.url, ca.certificate) == b"{}"


def expired_certificate(ca: Pair, directory: Path) -> Pair:
    return sign(ca, directory, "expired", "server", "subjectAltName=IP:127.0.0.1\n", days=-1)


def certificate_from_other_ca(ca: Pair, directory: Path) -> Pair:
    return make_pair(make_ca(directory, "other"), directory, "foreign", "server")


def certificate_for_other_name(ca: Pair, directory: Path) -> Pair:
    return sign(ca, directory, "misnamed", "server", "subjectAltName=DNS:elsewhere\n")


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("make", "why"),
    [
        (expired_certificate, "expired"),
        (certificate_from_other_ca, "issuer certificate"),
        (certificate_for_other_name, "not valid for '127.0.0.1'"),
    ],
)
def test_rejects_invalid_certificate(tmp_path: Path, make: Callable[[Pair, Path], Pair], why: str) -> None:
    ca = make_ca(tmp_path)
    server = make(ca, tmp_path)
    with served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part:
        with pytest.raises(AccessError, match=why):
            send_get(part.url, ca.certificate)
        assert not part.asked


def test_accepts_kubelet_certificate_for_node_name(tmp_path: Path) -> None:
    own = self_signed(tmp_path, "node-a")
    with served(lambda asked, to: to.json({}), own) as part:
        server = HTTPClient(ConnectionSettings(part.url, ca_file=own[0], other_name="node-a"))
        assert server.get("/", limit=100) == server.get("/", limit=100) == b"{}"
        with pytest.raises(AccessError, match="not valid for 'node-b'"):
            HTTPClient(ConnectionSettings(part.url, ca_file=own[0], other_name="node-a", tls_server_name="node-b")).get(
                "/", limit=100
            )
        with pytest.raises(AccessError, match=r"not valid for '127.0.0.1'"):
            HTTPClient(ConnectionSettings(part.url, ca_file=own[0], other_name="node-b")).get("/", limit=100)


def self_signed(directory: Path, name: str) -> tuple[Path, Path]:
    """Create a certificate as a kubelet does: with its own CA, for the host name only."""
    pair = make_ca(directory, name, f"subjectAltName=DNS:{name}")
    return pair.certificate, pair.key


@pytest.mark.parametrize(
    ("url", "environment", "proxy"),
    [
        ("https://api:6443", {"HTTPS_PROXY": "http://p:1"}, "http://p:1"),
        ("https://api:6443", {"https_proxy": "p:1"}, "http://p:1"),
        ("https://api:6443", {"HTTP_PROXY": "http://p:1"}, ""),
        ("https://127.0.0.1:6443", {"HTTPS_PROXY": "http://p:1"}, ""),
        ("https://localhost", {"HTTPS_PROXY": "http://p:1"}, ""),
        ("https://api:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "*"}, ""),
        ("https://api.corp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "x, corp"}, ""),
        ("https://api.corp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": ".corp"}, ""),
        ("https://api.corp:6443", {"HTTPS_PROXY": "http://p:1", "no_proxy": "*.corp"}, ""),
        ("https://corp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": ".corp"}, "http://p:1"),
        ("https://apicorp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "corp"}, "http://p:1"),
        ("https://api.corp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "corp:6443"}, ""),
        ("https://api.corp:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "corp:443"}, "http://p:1"),
        ("https://10.96.0.1", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "10.96.0.0/12"}, ""),
        ("https://10.96.0.1", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "10.96.0.1:443"}, ""),
        ("https://[fd00::1]:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "fd00::/8"}, ""),
        ("https://[fd00::1]:6443", {"HTTPS_PROXY": "http://p:1", "NO_PROXY": "[fd00::1]:6443"}, ""),
    ],
)
def test_proxy_environment_variables_match_go_behavior(url: str, environment: dict[str, str], proxy: str) -> None:
    assert proxy_url(ConnectionSettings(url), environment) == proxy


@pytest.mark.long(light=True)
def test_environment_proxy_is_used_and_named_in_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca = make_ca(tmp_path)
    server = sign(ca, tmp_path, "server", "server", "subjectAltName=DNS:api.invalid\n")
    with served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part, proxy_to(part) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        assert send_get("https://api.invalid:6443", ca.certificate) == b"{}"
        assert proxy.targets == ["api.invalid:6443"]
    with pytest.raises(AccessError, match=f"through proxy {proxy.url.removeprefix('http://')}: Connection refused"):
        send_get("https://api.invalid:6443", ca.certificate)


def test_timeout_error_includes_timeout_duration(tmp_path: Path) -> None:
    done = threading.Event()

    def hangs(asked: Asked, to: Answer) -> None:
        done.wait()

    with served(hangs) as part:
        server = HTTPClient(ConnectionSettings(part.url, timeout_seconds=0.2))
        with pytest.raises(AccessError, match=r"timed out after 0.2 s"):
            list(server.stream_lines("/", {}, limit=9, idle_timeout_seconds=300.0, on_open=lambda: None))
        done.set()


@pytest.mark.long(light=True)
def test_connects_to_ipv6_address(tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    server = sign(ca, tmp_path, "server", "server", "subjectAltName=IP:::1\n")
    with served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part, proxy_to(part) as proxy:
        for url, target in (("https://[::1]:6443", "[::1]:6443"), ("https://[::1]", "[::1]:443")):
            access = ConnectionSettings(url, ca_file=ca.certificate, proxy=proxy.url)
            assert HTTPClient(access).get("/", limit=100) == b"{}"
            assert proxy.targets.pop() == target

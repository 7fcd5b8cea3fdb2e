"""Kubeconfig parsing: a kubelet's kubeconfig as kubeadm writes it, and invalid or unsupported ones."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.support.kube.access import AccessConfigError, AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.kubeconfig import read_kubeconfig
from tests.harness.certificates import make_ca, make_pair, sign
from tests.support.kube.servers import Answer, Asked, certificate, proxy_to, served

API = "client.authentication.k8s.io/v1"


def write_kubeconfig(directory: Path, cluster: dict[str, Any], user: dict[str, Any], **parts: Any) -> Path:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "c",
        "contexts": [{"name": "other", "context": {}}, {"name": "c", "context": {"cluster": "k", "user": "u"}}],
        "clusters": [{"name": "k", "cluster": cluster}],
        "users": [{"name": "u", "user": user}],
        **parts,
    }
    path = directory / "kubelet.conf"
    path.write_text(yaml.safe_dump(config))
    return path


def test_connects_with_inline_ca_and_token(tmp_path: Path) -> None:
    tls = certificate(tmp_path)
    authority = base64.b64encode(tls[0].read_bytes()).decode()
    with served(lambda asked, to: to.json({}), tls) as part:
        path = write_kubeconfig(
            tmp_path, {"server": part.url, "certificate-authority-data": authority}, {"token": "secret"}
        )
        access = read_kubeconfig(path)
        assert HTTPClient(access).get("/api", limit=100) == b"{}"
        assert part.asked[0].token == "secret"
        assert "secret" not in repr(access)


@pytest.mark.parametrize("key", ["certificate-authority", "certificate-authority-data"])
def test_ca_is_verified_although_verification_is_turned_off(tmp_path: Path, key: str) -> None:
    own, other = (make_ca(tmp_path, name, "subjectAltName=IP:127.0.0.1") for name in ("own", "other"))
    authority = base64.b64encode(other.certificate.read_bytes()).decode() if "data" in key else str(other.certificate)
    with served(lambda asked, to: to.json({}), (own.certificate, own.key)) as part:
        cluster = {"server": part.url, key: authority, "insecure-skip-tls-verify": True}
        access = read_kubeconfig(write_kubeconfig(tmp_path, cluster, {"token": "secret"}))
        with pytest.raises(AccessError, match="certificate"):
            HTTPClient(access).get("/api", limit=100)
        assert part.asked == []


def test_paths_are_relative_to_kubeconfig(tmp_path: Path) -> None:
    user = {"client-certificate": "pki/client.pem", "client-key": "/abs/key.pem"}
    path = write_kubeconfig(tmp_path, {"server": "https://10.0.0.1:6443", "certificate-authority": "ca.crt"}, user)
    assert read_kubeconfig(path) == ConnectionSettings(
        "https://10.0.0.1:6443",
        ca_file=tmp_path / "ca.crt",
        client_certificate=tmp_path / "pki/client.pem",
        client_key=Path("/abs/key.pem"),
    )


@pytest.mark.parametrize(
    ("cluster", "user", "parts", "expected"),
    [
        ({"server": "https://x"}, {"exec": {"command": "aws"}}, {}, "user 'u': exec: apiVersion is missing"),
        (
            {"server": "https://x"},
            {"exec": {"command": "aws", "apiVersion": f"{API}alpha1"}},
            {},
            "alpha1 is not supported",
        ),
        (
            {"server": "https://x"},
            {"exec": {"command": "aws", "apiVersion": API, "interactiveMode": "Always"}},
            {},
            "a terminal",
        ),
        (
            {"server": "https://x"},
            {"auth-provider": {"name": "gcp"}},
            {},
            "user 'u': credentials from an auth-provider",
        ),
        (
            {"server": "https://x"},
            {"client-key-data": "AA=="},
            {},
            "user 'u': has client-key without client-certificate",
        ),
        ({"server": "https://x", "proxy-url": "ftp://p"}, {}, {}, "cluster 'k': ftp://p is not a valid proxy URL"),
        ({"server": "https://x", "certificate-authority-data": "?"}, {}, {}, "not base64"),
        ({"server": "http://10.0.0.1"}, {}, {}, "plain HTTP is allowed only"),
        (
            {"server": "https://10.0.0.1", "insecure-skip-tls-verify": True},
            {},
            {},
            "TLS verification can be disabled only",
        ),
        ({}, {}, {}, "not a valid server URL"),
        ({}, {}, {"current-context": "nowhere"}, "no context named 'nowhere'"),
        ({}, {}, {"current-context": ""}, "no current-context"),
        ({}, {}, {"contexts": [{"name": "c", "context": {"cluster": "k"}}]}, "context 'c': has no user"),
        ({}, {}, {"clusters": 5}, "no cluster named 'k'"),
    ],
)
def test_rejects_unsupported_kubeconfig(
    tmp_path: Path, cluster: dict[str, Any], user: dict[str, Any], parts: dict[str, Any], expected: str
) -> None:
    with pytest.raises(AccessConfigError, match=expected):
        read_kubeconfig(write_kubeconfig(tmp_path, cluster, user, **parts))


@pytest.mark.parametrize("content", [b"\xff\xfe", b"a: [", b"- 1", b""])
def test_rejects_malformed_kubeconfig(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "config").write_bytes(content)
    with pytest.raises(AccessConfigError):
        read_kubeconfig(tmp_path / "config")
    with pytest.raises(AccessConfigError, match="No such file"):
        read_kubeconfig(tmp_path / "absent")


def test_invalid_ca_certificate_fails_on_first_use() -> None:
    with pytest.raises(AccessError, match=r"cannot load the CA certificate: (?!None)"):
        HTTPClient(ConnectionSettings("https://127.0.0.1:1", ca_data="not a certificate")).get("/", limit=1)


def encode_base64_lines(path: Path) -> str:
    """Encode as base64 in lines of 76 characters, as some tools do."""
    return base64.encodebytes(path.read_bytes()).decode()


@pytest.mark.long(light=True)
def test_accepts_multiline_inline_certificates(tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    server, client = make_pair(ca, tmp_path, "server", "server"), make_pair(ca, tmp_path, "admin", "kubernetes-admin")
    cluster = {"certificate-authority": "absent", "certificate-authority-data": encode_base64_lines(ca.certificate)}
    user = {
        "client-certificate-data": encode_base64_lines(client.certificate),
        "client-key-data": encode_base64_lines(client.key),
    }
    with served(lambda asked, to: to.json({}), (server.certificate, server.key), ca.certificate) as part:
        access = read_kubeconfig(write_kubeconfig(tmp_path, {"server": part.url, **cluster}, user))
        assert HTTPClient(access).get("/api", limit=100) == b"{}"
        assert [asked.peer for asked in part.asked] == ["kubernetes-admin"]
        assert "PRIVATE" not in repr(access)


@pytest.mark.long(light=True)
def test_reports_expired_client_certificate(tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    server = make_pair(ca, tmp_path, "server", "server")
    client = sign(ca, tmp_path, "old", "admin", "extendedKeyUsage=clientAuth\n", days=-1)
    user = {"client-certificate": client.certificate.name, "client-key": client.key.name}
    with served(lambda asked, to: to.json({}, 401), (server.certificate, server.key)) as part:
        path = write_kubeconfig(tmp_path, {"server": part.url, "certificate-authority": ca.certificate.name}, user)
        with pytest.raises(StatusError) as caught:
            HTTPClient(read_kubeconfig(path)).get("/api", limit=100)
    assert "old.crt" in caught.value.hint
    assert "certificate has expired" in caught.value.hint


def plugin(directory: Path, answer: str) -> dict[str, Any]:
    """Create an exec plugin that records its calls and their input, and returns the call number as its token."""
    script = directory / "plugin"
    script.write_text(
        f"""#!/bin/sh
echo "$KUBERNETES_EXEC_INFO" >> {directory}/calls
[ "$1 $PROFILE" = "get-token prod" ] || {{ echo "no profile" >&2; exit 3; }}
n=$(wc -l < {directory}/calls)
{answer}
"""
    )
    script.chmod(0o755)
    environment = [{"name": "PROFILE", "value": "prod"}]
    return {"exec": {"apiVersion": API, "command": "./plugin", "args": ["get-token"], "env": environment}}


def token(expires: str = "") -> str:
    status = f'{{\\"token\\": \\"t$n\\"{expires}}}'
    return f'echo "{{\\"apiVersion\\": \\"{API}\\", \\"kind\\": \\"ExecCredential\\", \\"status\\": {status}}}"'


def test_plugin_token_is_cached_until_rejected(tmp_path: Path) -> None:
    tls = certificate(tmp_path)
    refused = {"t1"}

    def answer(asked: Asked, to: Answer) -> None:
        to.json({}, 401 if asked.path == "/late" and asked.token in refused else 200)

    user = plugin(tmp_path, token())
    user["exec"]["provideClusterInfo"] = True
    with served(answer, tls) as part:
        path = write_kubeconfig(tmp_path, {"server": part.url, "certificate-authority": tls[0].name}, user)
        server = HTTPClient(read_kubeconfig(path))
        for asked in ("/a", "/b", "/late", "/c"):
            server.get(asked, limit=100)
        assert [asked.token for asked in part.asked] == ["t1", "t1", "t1", "t2", "t2"]
        request = json.loads((tmp_path / "calls").read_text().splitlines()[0])
        assert request["spec"]["cluster"]["server"] == part.url
        assert base64.b64decode(request["spec"]["cluster"]["certificate-authority-data"]) == tls[0].read_bytes()


def test_plugin_token_is_renewed_after_expiry(tmp_path: Path) -> None:
    tls = certificate(tmp_path)
    user = plugin(tmp_path, token(', \\"expirationTimestamp\\": \\"2020-01-01T00:00:00Z\\"'))
    with served(lambda asked, to: to.json({}), tls) as part:
        path = write_kubeconfig(tmp_path, {"server": part.url, "certificate-authority": tls[0].name}, user)
        server = HTTPClient(read_kubeconfig(path))
        server.get("/a", limit=100)
        server.get("/b", limit=100)
        assert [asked.token for asked in part.asked] == ["t1", "t2"]


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"command": "no-such-program", "installHint": "install it from ..."}, "No such file"),
        ({"args": []}, "exit status 3: no profile"),
        ({"apiVersion": f"{API}beta1"}, "returned apiVersion"),
    ],
)
def test_plugin_failure_is_reported_with_reason(tmp_path: Path, change: dict[str, Any], why: str) -> None:
    user = plugin(tmp_path, token())
    user["exec"] |= change
    server = HTTPClient(read_kubeconfig(write_kubeconfig(tmp_path, {"server": "https://127.0.0.1:1"}, user)))
    with pytest.raises(AccessError, match=f"user 'u': exec .*{why}") as caught:
        server.get("/", limit=1)
    assert caught.value.hint == change.get("installHint", caught.value.hint)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_proxy_url_and_tls_server_name_settings_are_honored(tmp_path: Path, scheme: str) -> None:
    ca = make_ca(tmp_path)
    server = sign(ca, tmp_path, "server", "server", "subjectAltName=DNS:kubernetes\n")
    cluster = {"server": "https://api.cluster.invalid:6443", "tls-server-name": "kubernetes"}
    with (
        served(lambda asked, to: to.json({}), (server.certificate, server.key)) as part,
        proxy_to(part, scheme) as proxy,
    ):
        path = write_kubeconfig(
            tmp_path, {**cluster, "certificate-authority": ca.certificate.name, "proxy-url": proxy.url}, {"token": "t"}
        )
        assert HTTPClient(read_kubeconfig(path)).get("/api", limit=100) == b"{}"
        assert proxy.targets == ["api.cluster.invalid:6443"]


def test_sends_basic_auth_and_impersonation_headers(tmp_path: Path) -> None:
    tls = certificate(tmp_path)
    user = {"username": "u", "password": "p", "as": "jane", "as-groups": ["a", "b"], "as-user-extra": {"x/y": ["1"]}}
    with served(lambda asked, to: to.json({}), tls) as part:
        path = write_kubeconfig(tmp_path, {"server": part.url, "certificate-authority": tls[0].name}, user)
        HTTPClient(read_kubeconfig(path)).get("/api", limit=100)
        headers = part.asked[0].headers
        assert ("Authorization", "Basic dTpw") in headers
        assert [value for name, value in headers if name == "Impersonate-Group"] == ["a", "b"]
        assert {("Impersonate-User", "jane"), ("Impersonate-Extra-x%2Fy", "1")} <= set(headers)

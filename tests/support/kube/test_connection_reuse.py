"""The HTTP client reuses its connection, and reconnects after an error or a certificate change."""

import socket

import pytest

from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from tests.harness.certificates import make_ca, make_pair
from tests.support.kube.servers import served


def echo(asked, to):
    to.json({"path": asked.path}, 503 if asked.path == "/down" else 200)


def test_connection_is_reused_until_closed_or_request_fails():
    with served(echo, keep_alive=True) as part:
        server = HTTPClient(ConnectionSettings(part.url))
        server.get("/a", limit=100)
        server.send("POST", "/b", b"{}", "application/json", limit=100)
        assert len(part.connections) == 1
        part.connections[0].shutdown(socket.SHUT_RDWR)
        assert server.get("/c", limit=100) == b'{"path": "/c"}'
        with pytest.raises(StatusError):
            server.get("/down", limit=100)
        server.get("/d", limit=100)
        assert len(part.connections) == 3


def test_unread_response_body_does_not_leak_into_next_response():
    with served(echo, keep_alive=True) as part:
        server = HTTPClient(ConnectionSettings(part.url))
        assert server.send("POST", "/a", b"{}", "application/json", limit=2) == b'{"'
        assert server.get("/b", limit=100) == b'{"path": "/b"}'


@pytest.mark.long(light=True)
def test_certificate_renewal_reopens_connection_but_token_renewal_does_not(tmp_path):
    ca = make_ca(tmp_path)
    own, client = make_pair(ca, tmp_path, "server", "server"), make_pair(ca, tmp_path, "client", "first")
    token = tmp_path / "token"
    with served(echo, (own.certificate, own.key), ca.certificate, keep_alive=True) as part:
        server = HTTPClient(ConnectionSettings(part.url, ca.certificate, token, client.certificate, client.key))
        for text in ("one", "two"):
            token.write_text(text)
            server.get("/", limit=100)
        make_pair(ca, tmp_path, "client", "second")
        server.get("/", limit=100)
        assert [(each.token, each.peer) for each in part.asked] == [
            ("one", "first"),
            ("two", "first"),
            ("two", "second"),
        ]
        assert len(part.connections) == 2

"""An ordinary user listens on the kubelet's port."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from pinfold.config.resolve.sources import fetch_kubelet_configz, probe_sources
from pinfold.config.schema import Config
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient, PortOwnerError, RequestTimeoutError
from pinfold.support.process.port_owner import wait_for_peer_uid
from tests.harness.certificates import make_ca
from tests.support.kube.servers import pod_list, served
from tests.support.process import silent_listener

IPPROTO_MPTCP = 262  # some builds of Python lack this constant


@pytest.fixture
def other_user(monkeypatch):
    """A user ID that is not the agent's. Without root, the agent is given another one instead."""
    if (own := os.geteuid()) == 0:
        return 65534
    monkeypatch.setattr(os, "geteuid", lambda: own + 1)
    return own


@contextmanager
def listening(uid, address="127.0.0.1", port=0):
    command = [sys.executable, "-I", "-S", silent_listener.__file__, str(uid), address, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as listener:
        yield listener, int(listener.stdout.readline())


def kubelet_config(url, **settings):
    unverified = {"insecureSkipTLSVerify": True} if url.startswith("https") else {}
    return Config.model_validate({"sources": {"kubelet": {"url": url, **unverified, **settings}}})


@pytest.mark.parametrize("scheme", ["https", "http"])
@pytest.mark.parametrize(
    ("address", "host"), [("127.0.0.1", "127.0.0.1"), ("::ffff:127.0.0.1", "127.0.0.1"), ("::1", "[::1]")]
)
def test_nothing_is_sent_to_another_user_and_the_user_is_named(other_user, scheme, address, host):
    with listening(other_user, address) as (listener, port):
        config = kubelet_config(f"{scheme}://{host}:{port}")
        listener.stdin.write("pods\nconfigz\n")
        ((_, fault),) = probe_sources(config, {})
        assert fetch_kubelet_configz(config, {}) == b""
        assert [listener.stdout.readline(), listener.stdout.readline()] == ["0\n", "0\n"]
    assert isinstance(fault, PortOwnerError)
    assert f"port {port} is held by user {other_user}" in str(fault)


def test_user_who_accepts_the_connection_late_gets_nothing_and_is_named(other_user):
    with listening(other_user) as (listener, port):
        ((_, fault),) = probe_sources(kubelet_config(f"http://127.0.0.1:{port}", timeoutSeconds=0.05), {})
        listener.stdin.write("pods\n")
        assert listener.stdout.readline() == "0\n"
    assert f"port {port} is held by user {other_user}" in str(fault)


def test_kubelet_that_accepts_no_connection_has_timed_out():
    with listening(os.geteuid()) as (_, port):
        ((_, fault),) = probe_sources(kubelet_config(f"http://127.0.0.1:{port}", timeoutSeconds=0.05), {})
    assert isinstance(fault, RequestTimeoutError)


def get_pods(port, node_address):
    settings = ConnectionSettings(f"http://127.0.0.1:{port}", local_addresses=(node_address,), checks_port_owner=True)
    return HTTPClient(settings).get("/pods", limit=4096)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs two users")
def test_user_on_an_address_that_the_kubelet_does_not_use_does_not_hide_the_kubelet(other_user):
    with (
        served(lambda asked, to: to.json(pod_list())) as kubelet,
        listening(other_user, "127.0.0.2", urlsplit(kubelet.url).port) as (listener, port),
    ):
        listener.stdin.write("pods\n")
        assert b"PodList" in get_pods(port, "127.0.0.2")
        assert listener.stdout.readline() == "0\n"


def test_user_on_the_nodes_address_is_named_although_loopback_refuses_the_connection(other_user):
    with listening(other_user, "127.0.0.2") as (listener, port):
        listener.stdin.write("pods\n")
        with pytest.raises(PortOwnerError, match=f"127.0.0.2 port {port} is held by user {other_user}"):
            get_pods(port, "127.0.0.2")


def test_pods_are_not_read_from_a_connection_that_its_user_has_already_closed(monkeypatch):
    connect = socket.socket.connect
    with socket.create_server(("127.0.0.1", 0)) as server:

        def connect_and_be_answered(client, address):
            connect(client, address)
            with server.accept()[0] as connection:
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")

        monkeypatch.setattr(socket.socket, "connect", connect_and_be_answered)
        ((_, fault),) = probe_sources(kubelet_config(f"http://127.0.0.1:{server.getsockname()[1]}"), {})
    assert "no process of this host holds the connection" in str(fault)


def test_kubelet_of_the_agents_own_user_gets_the_token(tmp_path):
    pair = make_ca(tmp_path, "node-a")
    (token := tmp_path / "token").write_text("secret")
    with served(lambda asked, to: to.json(pod_list()), (pair.certificate, pair.key)) as kubelet:
        assert list(probe_sources(kubelet_config(kubelet.url, tokenFile=str(token)), {})) == [("kubelet", None)]
    assert [each.token for each in kubelet.asked] == ["secret"]


@pytest.mark.parametrize("protocol", [socket.IPPROTO_TCP, IPPROTO_MPTCP], ids=["TCP", "Multipath TCP"])
def test_kubelet_that_listens_for_both_families_is_recognized(protocol):
    """Go listens in this way, and from version 1.24 with Multipath TCP."""
    try:
        server = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, protocol)
    except OSError as error:
        pytest.skip(f"the kernel lacks the protocol: {error}")
    with server:
        server.bind(("::ffff:127.0.0.1", 0))
        server.listen()
        with socket.create_connection(("127.0.0.1", server.getsockname()[1]), timeout=10) as client, server.accept()[0]:
            assert wait_for_peer_uid(client) == os.geteuid()


def test_kubelet_with_a_verified_certificate_may_run_as_any_user(other_user):
    with listening(other_user) as (listener, port):
        listener.stdin.write("pods\n")
        list(probe_sources(kubelet_config(f"https://127.0.0.1:{port}", insecureSkipTLSVerify=False), {}))
        assert int(listener.stdout.readline()) > 0  # the TLS handshake begins

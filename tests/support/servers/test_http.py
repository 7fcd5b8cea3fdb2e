"""The HTTP server over real connections: responses, rejections and timeouts."""

import http.client
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from pinfold.support.servers.http import HTTPLimits, HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.ports import HTTPAddressError
from pinfold.support.servers.routes import Request, Response
from tests.harness.waiting import wait_until

Start = Callable[..., HTTPServer]
LOOPBACK = "127.0.0.1"


def hello(request: Request) -> Response:
    return Response(f"hello {request.query.get('name', 'nobody')}\n")


def failing_route(_: Request) -> Response:
    raise ZeroDivisionError


def large_response_route(_: Request) -> Response:
    return Response(bytes(32 << 20), "application/octet-stream")


ROUTES = {"/hello": hello, "/broken": failing_route, "/large": large_response_route}


@pytest.fixture
def start(loop: ServingLoop) -> Iterator[Start]:
    started = []

    def start(address: str = LOOPBACK, port: int = 0, **limits: float) -> HTTPServer:
        server = HTTPServer(loop, address, port, ROUTES, HTTPLimits(**limits))  # type: ignore[arg-type]
        server.start()
        started.append(server)
        return server

    yield start
    for server in started:
        server.stop()


def connect(server: HTTPServer) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(server.address, server.port, timeout=20)


def send_request(server: HTTPServer, target: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    connection = connect(server)
    connection.request(method, target, headers=headers)
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


def send_raw_bytes(server: HTTPServer, data: bytes) -> bytes:
    """Send raw bytes and return everything received until the server closes the connection."""
    with socket.create_connection((server.address, server.port), timeout=20) as connection:
        connection.sendall(data)
        received = b""
        while part := connection.recv(65536):
            received += part
        return received


def count_established_connections(server: HTTPServer) -> int:
    """Return the number of established connections to the server, according to the kernel (proc_pid_net(5))."""
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(int(local.partition(":")[2], 16) == server.port and state == "01" for _, local, _, state, *_ in sockets)


def test_serves_path_and_parses_query(start: Start) -> None:
    server = start()
    assert send_request(server, "/hello?name=me%20too&flag") == (200, "hello me too\n")
    assert send_request(server, "/hello") == (200, "hello nobody\n")


def test_one_connection_serves_many_requests(start: Start) -> None:
    connection = connect(start())
    for number in range(5):
        connection.request("GET", f"/hello?name={number}")
        assert connection.getresponse().read() == f"hello {number}\n".encode()


def test_head_request_returns_only_headers(start: Start) -> None:
    connection = connect(start())
    connection.request("HEAD", "/hello")
    answer = connection.getresponse()
    assert (answer.read(), answer.headers["Content-Length"]) == (b"", "13")


def test_not_found_response_lists_available_paths(start: Start) -> None:
    assert send_request(start(), "/") == (404, "not found; available paths: /broken /hello /large\n")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "hello"])
def test_rejects_write_methods(start: Start, method: str) -> None:
    assert send_request(start(), "/hello", method) == (405, "only GET and HEAD are allowed\n")


def test_route_exception_is_logged_and_returned_without_details(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    server = start()
    assert send_request(server, "/broken") == (500, "internal error; see the agent's log\n")
    assert "ZeroDivisionError" in caplog.text
    assert send_request(server, "/hello")[0] == 200


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1:9557", "LOCALHOST:1", "[::1]:9557", "127.8.8.8"])
def test_accepts_loopback_host_headers(start: Start, host: str) -> None:
    assert send_request(start(), "/hello", Host=host)[0] == 200


@pytest.mark.parametrize(
    "host", ["attacker.example", "attacker.example:9557", "localhost.attacker.example", "10.0.0.1", ""]
)
def test_rejects_dns_rebinding_host_header(start: Start, host: str) -> None:
    assert send_request(start(), "/hello", Host=host)[0] == 421


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"nonsense\r\n\r\n", b"400"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", b"400"),
        (b"GET /hello HTTP/2.0\r\n\r\n", b"400"),
        (b"GET http://localhost/hello HTTP/1.1\r\n\r\n", b"400"),
        (b"GET  /hello HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /hello HTTP/1.1\r\nbad header: x\r\nno colon\r\n\r\n", b"400"),
        (b"GET /hello HTTP/1.1\r\nHost : localhost\r\n\r\n", b"400"),
        (b"GET /hello?" + b"a&" * 100 + b" HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /hello HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /hello HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\nContent-Length: 0\r\n\r\n", b"400"),
        (b"GET /hello HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n", b"413"),
        (b"GET /hello HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n", b"413"),
        (b"GET /hello HTTP/1.1\r\nX: " + b"x" * 10000 + b"\r\n\r\n", b"431"),
        (b"GET /" + b"x" * 100000, b"431"),
    ],
)  # fmt: skip
def test_malformed_request_is_rejected_and_connection_closed(start: Start, data: bytes, status: bytes) -> None:
    server = start()
    assert send_raw_bytes(server, data).startswith(b"HTTP/1.1 " + status)
    assert send_request(server, "/hello")[0] == 200


@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_connection_is_kept_alive_unless_client_requests_close(start: Start, version: str) -> None:
    server = start(idle_seconds=20.0)
    head = f"GET /hello HTTP/{version}\r\nHost: localhost\r\n".encode()
    assert send_raw_bytes(server, head + b"Connection: close\r\n\r\n").endswith(b"hello nobody\n")
    with socket.create_connection((server.address, server.port), timeout=20) as client:
        client.sendall(2 * (head + b"\r\n"))
        received = b""
        while received.count(b"hello nobody\n") < (2 if version == "1.1" else 1):
            received += client.recv(65536)
        if version == "1.0":
            assert client.recv(1) == b""


def test_slow_request_times_out(start: Start) -> None:
    server = start(request_seconds=0.2)
    with socket.create_connection((server.address, server.port), timeout=20) as slow:
        slow.sendall(b"GET /hello HTTP/1.1\r\n")
        received, answered = b"", threading.Event()

        def trickle() -> None:
            while not answered.wait(0.02):
                try:
                    slow.sendall(b"X: y\r\n")
                except OSError:
                    return

        writer = threading.Thread(target=trickle)
        writer.start()
        received = slow.recv(65536)
        answered.set()
        writer.join()
    assert received.startswith(b"HTTP/1.1 408")


def test_an_idle_connection_is_closed(start: Start) -> None:
    server = start(idle_seconds=0.1)
    assert send_raw_bytes(server, b"") == b""


@pytest.mark.long(light=True)
def test_client_that_does_not_read_response_is_disconnected(start: Start, loop: ServingLoop) -> None:
    server = start(response_seconds=0.2)
    with socket.create_connection((server.address, server.port), timeout=20) as deaf:
        deaf.sendall(b"GET /large HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert count_established_connections(server) == 1
        wait_until(lambda: not count_established_connections(server))
    assert send_request(server, "/hello")[0] == 200


def test_oldest_connection_is_closed_when_limit_is_exceeded(start: Start) -> None:
    server = start(connections=4)
    idle = [socket.create_connection((server.address, server.port), timeout=20) for _ in range(4)]
    assert send_request(server, "/hello")[0] == 200
    assert idle[0].recv(1) == b""
    for one in idle:
        one.close()


@pytest.mark.long(light=True)
def test_large_response_arrives_complete(start: Start) -> None:
    connection = connect(start())
    connection.request("GET", "/large")
    assert len(connection.getresponse().read()) == 32 << 20


@pytest.mark.parametrize("address", ["0.0.0.0", "192.0.2.1", "::", "localhost", "example.com"])
def test_listens_only_on_loopback(start: Start, address: str) -> None:
    with pytest.raises(HTTPAddressError, match="not a loopback address") as refusal:
        start(address)
    assert "127.0.0.1" in refusal.value.hint


def test_listens_on_a_name_whose_second_address_the_host_lacks(
    loop: ServingLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in (LOOPBACK, "192.0.2.1")]
    server = HTTPServer(loop, "localhost", 0, ROUTES, public=True)
    with monkeypatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", lambda *arguments, **options: found)
        server.start()
    try:
        assert send_request(server, "/hello")[0] == 200
    finally:
        server.stop()


def test_reports_port_in_use(start: Start) -> None:
    server = start()
    with pytest.raises(HTTPAddressError, match=f"127.0.0.1 port {server.port}: ") as refusal:
        start(port=server.port)
    assert str(refusal.value).endswith(f" port {server.port}: Address already in use")
    assert "another port" in refusal.value.hint


def test_port_can_be_reused_after_server_stops(start: Start) -> None:
    server = start()
    connection = connect(server)
    connection.request("GET", "/hello")
    connection.getresponse().read()
    server.stop()
    assert send_request(start(port=server.port), "/hello")[0] == 200


def test_client_receives_413_while_still_sending_oversized_body(start: Start) -> None:
    """If the server closed immediately, the connection would be reset and the error response lost."""
    server = start()
    with socket.create_connection((server.address, server.port), timeout=20) as client:
        client.sendall(b"GET /hello HTTP/1.1\r\nHost: localhost\r\nContent-Length: 8000000\r\n\r\n")
        client.sendall(bytes(8_000_000))
        assert client.recv(100).startswith(b"HTTP/1.1 413 ")

"""A minimal single-threaded HTTPS load generator. Bodies are encoded in advance, and responses are not decoded.

A client with a thread per connection would contend for the GIL, and so measure itself more than the server.
"""

import selectors
import socket
import ssl
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.problems import WrongResultError
from pinfold.support.kube.access import create_tls_client_context

_READ = 64 * 1024


class _Client:
    """One connection with at most one request in flight."""

    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        plain = socket.create_connection(("127.0.0.1", port), timeout=30)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = context.wrap_socket(plain, server_hostname="127.0.0.1")
        self._response = b""
        self._begin = 0.0

    def send(self, request: bytes) -> None:
        """Send a request. It fits into the socket buffer, so this does not wait for the server."""
        self._response, self._begin = b"", time.perf_counter()
        self.socket.sendall(request)

    def receive(self) -> float | None:
        """Return the latency in milliseconds once the response is complete, else None. Raises WrongResultError if denied."""
        while True:
            try:
                received = self.socket.recv(_READ)
            except ssl.SSLWantReadError:
                return None
            if not received:
                raise WrongResultError("the server has closed the connection")
            self._response += received
            head, found, body = self._response.partition(b"\r\n\r\n")
            if found and len(body) >= _length(head):
                elapsed = (time.perf_counter() - self._begin) * 1000
                if b'"allowed":true' not in body:
                    raise WrongResultError(body.decode(errors="replace")[:500])
                return elapsed


def _length(head: bytes) -> int:
    """Return the response's Content-Length. Raises WrongResultError unless the status is 200."""
    if not head.startswith(b"HTTP/1.1 200 "):
        raise WrongResultError(head.decode(errors="replace")[:500])
    return int(head.lower().partition(b"content-length:")[2].split(maxsplit=1)[0])


def posts(port: int, ca: Path, path: str, bodies: Sequence[bytes], connections: int, warm_up: int = 5) -> list[float]:
    """Return the latency of each POST in milliseconds, excluding the first `warm_up` of each connection.

    Each connection always has one request in flight.
    """
    context = create_tls_client_context(ca)
    head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: "
    requests = iter([f"{head}{len(body)}\r\n\r\n".encode() + body for body in bodies])
    times = list[float]()
    with selectors.DefaultSelector() as selector:
        for _ in range(connections):
            client = _Client(port, context)
            selector.register(client.socket, selectors.EVENT_READ, (client, list[float]()))
            client.send(next(requests))
            client.socket.setblocking(False)
        while selector.get_map():
            for key, _ in selector.select():
                client, own = key.data
                if (elapsed := client.receive()) is None:
                    continue
                own.append(elapsed)
                if (request := next(requests, None)) is not None:
                    client.send(request)
                else:
                    selector.unregister(client.socket)
                    client.socket.close()
                    times += own[warm_up:]
    return times

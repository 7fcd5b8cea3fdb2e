"""Scriptable HTTP servers on loopback that record the requests they receive."""

import json
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from pinfold.support.servers.tls import peer_name
from tests.harness.delays import delay
from tests.harness.waiting import wait_until


@dataclass(frozen=True)
class Asked:
    """A recorded request: path, query, bearer token, method, body, headers and client certificate common name."""

    path: str
    query: Mapping[str, str]
    token: str
    method: str = "GET"
    body: Any = None
    headers: tuple[tuple[str, str], ...] = ()
    peer: str = ""

    @property
    def watch(self) -> bool:
        return self.query.get("watch") == "1"


class Answer:
    """A handler's response writer: sends a complete response, or streams it in chunks. The connection is closed afterwards."""

    def __init__(self, handler: BaseHTTPRequestHandler) -> None:
        self._handler = handler

    def json(self, value: object, status: int = 200, **headers: str) -> None:
        self.raw(json.dumps(value).encode(), status, **headers)

    def raw(self, body: bytes, status: int = 200, **headers: str) -> None:
        delay()
        self._handler.send_response(status)
        self._handler.send_header("Content-Length", str(len(body)))
        for name, value in headers.items():
            self._handler.send_header(name.replace("_", "-"), value)
        self._handler.end_headers()
        self._handler.wfile.write(body)

    def announce(self, length: int) -> None:
        """Send the headers of a response of this length, and no body."""
        delay()
        self._handler.send_response(200)
        self._handler.send_header("Content-Length", str(length))
        self._handler.end_headers()

    def open(self) -> None:
        delay()
        self._handler.send_response(200)
        self._handler.send_header("Transfer-Encoding", "chunked")
        self._handler.end_headers()

    def send(self, *events: object) -> None:
        for event in events:
            self.send_raw(json.dumps(event).encode() + b"\n")

    def send_raw(self, data: bytes) -> None:
        delay()
        self._handler.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))
        self._handler.wfile.flush()

    def end(self) -> None:
        delay()
        self._handler.wfile.write(b"0\r\n\r\n")


@dataclass
class RunningHTTPServer:
    """A running test server; `asked` has every request received so far."""

    url: str
    asked: list[Asked] = field(default_factory=list)
    connections: list[socket.socket] = field(default_factory=list)

    def until(self, done: Callable[[], bool]) -> None:
        wait_until(done, lambda: f"asked: {self.asked[-5:]}")


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        return  # a client that went away is what many of these tests are about


@contextmanager
def served(
    answer: Callable[[Asked, Answer], None],
    tls: tuple[Path, Path] | None = None,
    client_ca: Path | None = None,
    *,
    keep_alive: bool = False,
) -> Iterator[RunningHTTPServer]:
    """Run a server on loopback.

    tls: its certificate and key.
    client_ca: the CA that must have signed the clients' certificates.
    """
    part = RunningHTTPServer("")

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def setup(self) -> None:
            super().setup()
            part.connections.append(self.connection)

        def do_GET(self) -> None:
            parts = urlsplit(self.path)
            token = self.headers.get("Authorization", "").removeprefix("Bearer ")
            sent = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            body = json.loads(sent) if sent else None
            shown = self.connection.getpeercert() if isinstance(self.connection, ssl.SSLSocket) else None
            headers = tuple(self.headers.items())
            asked = Asked(
                parts.path, dict(parse_qsl(parts.query)), token, self.command, body, headers, peer_name(shown)
            )
            delay()
            part.asked.append(asked)
            self.close_connection = not keep_alive
            answer(asked, Answer(self))

        do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 - the names that http.server looks for

        def log_message(self, format: str, *args: object) -> None:
            return

    server = _Server(("127.0.0.1", 0), Handler)
    if tls is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*tls)
        if client_ca is not None:
            context.load_verify_locations(client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
        server.socket = context.wrap_socket(server.socket, server_side=True)
    part.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
    thread.start()
    try:
        yield part
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@dataclass
class Proxy:
    """A running test proxy; `targets` has the HOST:PORT that each client requested."""

    url: str
    targets: list[str] = field(default_factory=list)


@contextmanager
def proxy_to(part: RunningHTTPServer, scheme: str = "http") -> Iterator[Proxy]:
    """Run a proxy on loopback that forwards every request to one server. `scheme` is http or socks5."""
    found = Proxy("")

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            if scheme == "http":
                found.targets.append(self.rfile.readline().split()[1].decode())
                while self.rfile.readline().strip():
                    pass
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                self.rfile.read(self.rfile.read(2)[1])
                self.wfile.write(b"\x05\x00")
                host = self.rfile.read(self.rfile.read(5)[4]).decode()
                found.targets.append(f"{host}:{int.from_bytes(self.rfile.read(2))}")
                self.wfile.write(b"\x05\x00\x00\x01" + bytes(6))
            with socket.create_connection(("127.0.0.1", urlsplit(part.url).port or 0)) as server:
                back = threading.Thread(target=_forward_bytes, args=(server, self.connection), daemon=True)
                back.start()
                _forward_bytes(self.connection, server)
                back.join()

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads = True

    with Server(("127.0.0.1", 0), Handler) as server:
        found.url = f"{scheme}://127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
        thread.start()
        try:
            yield found
        finally:
            server.shutdown()
            thread.join()


def _forward_bytes(source: socket.socket, to: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            to.sendall(data)
        to.shutdown(socket.SHUT_WR)


def certificate(directory: Path, *, address: str = "127.0.0.1") -> tuple[Path, Path]:
    """A self-signed certificate for an address, and its key."""
    made, key = directory / f"{address}.crt", directory / f"{address}.key"
    subject = ["-subj", "/CN=test", "-addext", f"subjectAltName=IP:{address}"]
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", str(key)]
    subprocess.run(
        ["openssl", "req", "-x509", *new_key, "-out", str(made), "-days", "2", *subject],
        check=True,
        capture_output=True,
    )
    return made, key


def write_kubeconfig(directory: Path, url: str) -> Path:
    """Write a kubeconfig for a test server, and return its path."""
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": url}}],
        "users": [{"name": "test", "user": {}}],
    }
    (directory / "kubeconfig").write_text(json.dumps(config))
    return directory / "kubeconfig"


def pod(name: str, version: int = 1, cpu: str = "", *, uid: str = "", **parts: Any) -> dict[str, Any]:
    """Return a pod as an API server sends it; `parts` has additional `metadata` and `status` fields."""
    resources = {"requests": {"cpu": cpu, "memory": "64Mi"}, "limits": {"cpu": cpu, "memory": "64Mi"}} if cpu else {}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "default",
            "uid": uid or f"uid-{name}",
            "resourceVersion": str(version),
            "creationTimestamp": f"2026-01-01T00:00:{version % 60:02}Z",
            **parts.get("metadata", {}),
        },
        "spec": {"nodeName": "n1", "containers": [{"name": "main", "image": "example", "resources": resources}]},
        "status": {"phase": "Running", **parts.get("status", {})},
    }


def pod_list(*pods: object, version: int = 1, more: str = "") -> dict[str, Any]:
    metadata = {"resourceVersion": str(version), **({"continue": more} if more else {})}
    return {"apiVersion": "v1", "kind": "PodList", "metadata": metadata, "items": list(pods)}


def event(kind: str, obj: object) -> dict[str, Any]:
    return {"type": kind, "object": obj}


def bookmark(version: int) -> dict[str, Any]:
    return event("BOOKMARK", {"kind": "Pod", "metadata": {"resourceVersion": str(version)}})

"""An HTTP client for a kubelet or an API server, with size-limited responses and line-by-line watch streams.

It uses urllib3 directly, which takes 8 MiB of memory instead of the 86 MiB of the official Kubernetes client.
A connection is reused until the server closes it or a certificate changes.
"""

import contextlib
import io
import json
import os
import socket
import ssl
from collections.abc import Buffer, Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from http.client import HTTPException
from typing import cast
from urllib.parse import quote, unquote, urlencode, urlsplit

from urllib3 import HTTPHeaderDict
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError, NewConnectionError
from urllib3.response import HTTPResponse
from urllib3.util import make_headers, parse_url
lazy from urllib3.contrib.socks import SOCKSHTTPSConnection

from pinfold import __version__
from pinfold.support.file_types import exists, is_file
from pinfold.support.kube.access import AccessError, ConnectionSettings, create_tls_client_context, proxy_url
from pinfold.support.kube.credentials import Credentials
from pinfold.support.process.port_owner import describe_user, list_listening_uids, wait_for_peer_uid

_MAX_ERROR_TEXT = 16 * 1024  # bytes read from an error response
_LONGEST_RETRY_AFTER = 600.0  # seconds
_READ_BYTES = 64 * 1024
# TCP keepalive detects a dead peer within a minute
_SOCKET_OPTIONS: list[tuple[int, int, int | bytes]] = [
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
]
_PORTS = frozendict(http=80, https=443)
_SOCKS5 = 2  # PySocks: PROXY_TYPE_SOCKS5
_NAME_MISMATCH_CODES = (62, 64)  # OpenSSL: X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_HINTS = frozendict(
    {
        401: "authentication failed: check that the token or client certificate is current and belongs to this cluster",
        403: "permission denied: check the account's RBAC rules; see `pinfold docs security`",
        404: "check that the URL points to the correct server",
    }
)


class RequestTimeoutError(AccessError):
    """The server did not respond in time, or a stream was idle for too long."""


class PortOwnerError(AccessError):
    """An ordinary user holds the kubelet's port."""

    hint = (
        "stop that user's program, which `ss -ltnp` names, and start the kubelet; if the kubelet or a proxy for it runs as "
        "that user, use https and set sources.kubelet.caFile"
    )


class StatusError(AccessError):
    """The server responded with an HTTP error status."""

    def __init__(self, url: str, status: int, text: str, retry_after: float | None = None) -> None:
        super().__init__(f"{url}: HTTP {status}: {text}", hint=_HINTS.get(status))
        self.status = status
        self.retry_after = retry_after  # seconds from the Retry-After header; None if it is absent


@dataclass(frozen=True, slots=True)
class _RequestBody:
    """The method, body and content type of a write request."""

    method: str
    content: bytes
    content_type: str


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP response with any status code."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class HTTPClient:
    """An HTTP client for one server. One thread sends requests, one at a time; any thread may call `abort`."""

    def __init__(self, settings: ConnectionSettings) -> None:
        self._open: HTTPConnection | None = None
        self._access = settings
        self._parts = urlsplit(settings.url)
        self._names = settings.tls_server_names
        self._credentials = Credentials(settings)
        # stored separately, because the connection drops it when the server closes
        self._socket: socket.socket | None = None
        self._aborted = False
        self._certificates: object = None  # the certificates that the connection was opened with

    def __del__(self) -> None:
        self.disconnect()

    def get(self, path: str, query: Mapping[str, str] | None = None, *, limit: int) -> bytes:
        """Send a GET request and return the response body. Raises AccessError if it fails or exceeds `limit` bytes."""
        with self.open(path, query, limit=limit) as read:
            return read(limit + 1)

    @contextlib.contextmanager
    def open(
        self, path: str, query: Mapping[str, str] | None = None, *, limit: int
    ) -> Iterator[Callable[[int], bytes]]:
        """Send a GET request, and yield a function that reads up to a number of bytes of the response body.

        Raises AccessError if the request fails or the body exceeds `limit` bytes.
        """
        with self._request_streaming(path, query or {}, self._access.timeout_seconds) as response:
            yield self._limited_reader(path, response, limit, "run fewer pods on this node")

    def _limited_reader(
        self, path: str, response: HTTPResponse, limit: int, hint: str | None = None
    ) -> Callable[[int], bytes]:
        """Return a function that reads a response body. A Content-Length above `limit` is rejected before any read."""
        received = 0

        def check(size: int) -> None:
            if size > limit:
                raise AccessError(f"{self._display_url(path)}: response exceeds {limit} bytes", hint=hint)

        def read(size: int) -> bytes:
            nonlocal received
            data: bytes = response.read(size)
            check(received := received + len(data))
            return data

        check(response.length_remaining or 0)
        return read

    def send(
        self,
        method: str,
        path: str,
        body: bytes,
        content_type: str,
        query: Mapping[str, str] | None = None,
        *,
        limit: int,
    ) -> bytes:
        """Send a write request and return the first `limit` bytes of the response.

        Raises StatusError if the server rejects the request, or AccessError for any other failure.
        """
        sent = _RequestBody(method, body, content_type)
        with self._request_streaming(path, query or {}, self._access.timeout_seconds, sent) as response:
            beginning: bytes = response.read(limit)
        return beginning

    def request_json(self, method: str, path: str, query: Mapping[str, str], body: bytes, *, limit: int) -> Reply:
        """Send a request with an optional JSON body, and return the response, even for an error status. Raises AccessError."""
        sent = _RequestBody(method, body, "application/json") if method != "GET" else None
        with self._request_streaming(
            path, query, self._access.timeout_seconds, sent, allow_error_status=True
        ) as response:
            content = self._limited_reader(path, response, limit)(limit + 1)
        return Reply(response.status, response.headers, content)

    def stream_lines(
        self,
        path: str,
        query: Mapping[str, str],
        *,
        limit: int,
        idle_timeout_seconds: float,
        on_open: Callable[[], None],
    ) -> Generator[bytes]:
        """Yield the lines of a streaming response as they arrive, until the server closes the stream.

        limit: the maximum length of a line, in bytes.
        on_open: called once the server has responded with status 200.
        Raises AccessError if nothing arrives for `idle_timeout_seconds`, or if the stream ends in the middle of a line.
        """
        with self._request_streaming(path, query, idle_timeout_seconds) as response:
            on_open()
            stream = io.BufferedReader(_ResponseReader(response), _READ_BYTES)
            while line := stream.readline(limit + 1):
                if len(line) > limit:
                    raise AccessError(f"{self._display_url(path)}: response line exceeds {limit} bytes")
                if not line.endswith(b"\n"):
                    raise AccessError(f"{self._display_url(path)}: the stream was cut off in the middle of an event")
                if line.strip():
                    yield line

    def disconnect(self) -> None:
        """Close the connection between two requests, so that the next one may reach another server."""
        connection, self._open, self._socket = self._open, None, None
        if connection is not None:
            connection.close()

    def abort(self) -> None:
        """Interrupt the request in progress, which then raises AccessError."""
        self._aborted = True
        self._credentials.kill_exec_plugin()
        if (connection := self._open) is not None and (sock := connection.sock or self._socket) is not None:
            with contextlib.suppress(OSError):  # already closed, so no request is waiting
                getattr(sock, "socket", sock).shutdown(socket.SHUT_RDWR)  # with TLS in TLS, use the underlying socket

    @contextlib.contextmanager
    def _request_streaming(
        self,
        path: str,
        query: Mapping[str, str],
        timeout: float,
        request_body: _RequestBody | None = None,
        *,
        allow_error_status: bool = False,
    ) -> Iterator[HTTPResponse]:
        """Send a request and yield its response.

        timeout: the read timeout in seconds, once the response headers have arrived.
        """
        where = self._display_url(path)
        target = quote(self._parts.path.rstrip("/") + path) + (f"?{urlencode(query)}" if query else "")
        # A watch may be idle for minutes, but the response headers must arrive within the normal timeout.
        current_timeout = min(timeout, self._access.timeout_seconds)
        complete = self._aborted = False
        try:
            response = self._send_request(target, current_timeout, request_body)
            if response.status == HTTPStatus.UNAUTHORIZED and self._credentials.invalidate():
                self.disconnect()
                response = self._send_request(target, current_timeout, request_body)
            if not allow_error_status and response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
                failure = _build_status_error(where, response)
                # after a server error, a new connection may reach a healthier server behind the same address
                complete = response.isclosed() and response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
                if response.status == HTTPStatus.UNAUTHORIZED and (fault := self._credentials.certificate_error()):
                    failure.hint = fault
                raise failure
            if self._socket is not None:
                self._socket.settimeout(current_timeout := timeout)
            yield response
            complete = response.isclosed()
        except (OSError, HTTPError, HTTPException) as error:
            raise self._to_access_error(error, where, current_timeout) from error
        finally:
            if not complete:
                self.disconnect()

    def _send_request(self, target: str, timeout: float, request_body: _RequestBody | None) -> HTTPResponse:
        """Send a request and read the response headers, reconnecting if the cached connection is closed."""
        headers = HTTPHeaderDict({"Accept": "application/json", "User-Agent": f"pinfold/{__version__}"})
        for name, value in self._credentials.auth_headers():
            headers.add(name, value)
        certificates = self._credentials.certificate_fingerprint()
        if (kept := self._open) is not None and kept.is_connected and certificates == self._certificates:
            kept.timeout = timeout
            # the server closed the connection just as the request was sent
            with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                return self._write_request(kept, target, headers, request_body)
            if self._aborted:
                raise ConnectionAbortedError
        self.disconnect()
        self._certificates = certificates
        return self._write_request(self._connect(timeout), target, headers, request_body)

    def _write_request(
        self, connection: HTTPConnection, target: str, headers: HTTPHeaderDict, request_body: _RequestBody | None
    ) -> HTTPResponse:
        self._socket = connection.sock
        if request_body is None:
            connection.request("GET", target, headers=headers, preload_content=False, decode_content=False)
        else:
            headers["Content-Type"] = request_body.content_type
            connection.request(
                request_body.method, target, request_body.content, headers, preload_content=False, decode_content=False
            )
        return connection.getresponse()

    def _connect(self, timeout: float) -> HTTPConnection:
        """Connect to the first address that has the server. A user can hold its port on an address that it does not use."""
        failure: NewConnectionError | PortOwnerError | None = None
        for address in (*self._access.local_addresses, self._parts.hostname or ""):
            try:
                return self._connect_to(address, timeout)
            except (NewConnectionError, PortOwnerError) as error:
                self.disconnect()
                if self._aborted:
                    raise
                if not isinstance(failure, PortOwnerError):
                    failure = error
        assert failure is not None
        raise failure

    def _connect_to(self, host: str, timeout: float) -> HTTPConnection:
        """Open a connection, trying each accepted host name until one matches the server's certificate."""
        failure: ssl.SSLCertVerificationError | None = None
        for name in self._names:
            self._open = connection = self._new_connection(
                host, name, min(timeout, self._access.connect_timeout_seconds)
            )
            try:
                connection.connect()
            except ssl.SSLCertVerificationError as error:
                connection.close()
                failure = failure or error
                if error.verify_code not in _NAME_MISMATCH_CODES:
                    break
            else:
                self._names = (name, *(each for each in self._names if each != name))
                connection.timeout = timeout
                return connection
        assert failure is not None
        raise failure

    def _new_connection(self, host: str, server_name: str, timeout: float) -> HTTPConnection:
        """Return an unopened connection, through the proxy if one is configured.

        server_name: the host name to verify in the server's certificate.
        """
        if self._access.socket_path:
            return _UnixConnection(self._access.socket_path, timeout)
        # always explicit, or http.client would parse a port out of an IPv6 address
        port = self._parts.port or _PORTS[self._parts.scheme]
        if self._parts.scheme == "http":
            plain = _OwnerCheckedConnection if self._access.checks_port_owner else HTTPConnection
            return plain(host, port, timeout=timeout, socket_options=_SOCKET_OPTIONS)
        make = partial(
            _OwnerCheckedTLSConnection if self._access.checks_port_owner else HTTPSConnection,
            timeout=timeout,
            socket_options=_SOCKET_OPTIONS,
            ssl_context=(context := self._create_tls_context()),
            server_hostname=server_name,
        )
        if not (address := proxy_url(self._access)):
            return make(host, port)
        proxy = urlsplit(address)
        account = unquote(proxy.username or ""), unquote(proxy.password or "")
        if proxy.scheme.startswith("socks"):
            return SOCKSHTTPSConnection(
                {
                    "socks_version": _SOCKS5,
                    "proxy_host": proxy.hostname,
                    "proxy_port": cast(str, proxy.port or 1080),  # an int at runtime, despite the library's type hints
                    "username": account[0] or None,
                    "password": account[1] or None,
                    "rdns": True,
                },
                host,
                port,
                **make.keywords,
            )
        config = ProxyConfig(context, use_forwarding_for_https=False, assert_hostname=None, assert_fingerprint=None)
        connection = make(
            proxy.hostname or "", proxy.port or _PORTS[proxy.scheme], proxy=parse_url(address), proxy_config=config
        )
        headers = make_headers(proxy_basic_auth=":".join(account)) if proxy.username else None
        connection.set_tunnel(host, port, headers, proxy.scheme)
        return connection

    def _create_tls_context(self) -> ssl.SSLContext:
        """Create the TLS context for one connection. It is not cached, because the certificate files may be rotated."""
        access = self._access
        for path in (access.ca_file, access.client_certificate, access.client_key):
            if path is not None and not is_file(path):
                why = "not a regular file" if exists(path) else "no such file"
                raise AccessError(f"{path}: {why}", hint="check the file paths under `sources` in the configuration")
        try:
            if access.verifies:
                context = create_tls_client_context(access.ca_file, access.ca_data)
            else:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # without the system's CAs, which take 1 MiB
        except ssl.SSLError as error:
            raise AccessError(
                f"{self._display_url('')}: cannot load the CA certificate: {error.reason or error}"
            ) from error
        if not access.verifies:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        self._credentials.load_certificate(context)
        return context

    def _to_access_error(self, error: Exception, url: str, timeout_seconds: float) -> AccessError:
        """Convert a connection error to an AccessError with a readable message.

        timeout_seconds: the timeout that applied to the request.
        """
        cause = error.__cause__ if isinstance(error, HTTPError) and error.__cause__ is not None else error
        if proxy := proxy_url(self._access):
            url += f" through proxy {urlsplit(proxy).netloc.rpartition('@')[2]}"
        if isinstance(cause, ssl.SSLCertVerificationError):
            hint = (
                "set caFile to the CA that signed the certificate, and tlsServerName to a name in the certificate; "
                "`openssl x509 -noout -ext subjectAltName -in FILE` lists its names, and a kubelet usually signs its own"
            )
            return AccessError(f"{url}: certificate: {cause.verify_message}", hint=hint)
        if isinstance(cause, TimeoutError):
            return RequestTimeoutError(f"{url}: timed out after {timeout_seconds:g} s")
        reason = getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
        return AccessError(f"{url}: {reason[:200]}")

    def _display_url(self, path: str) -> str:
        if self._access.socket_path:
            return self._access.socket_path
        return f"{self._parts.scheme}://{self._parts.netloc.rpartition('@')[2]}{path}"


class _OwnerCheckedConnection(HTTPConnection):
    """An HTTP connection to a local server that is identified by its user, because no certificate is verified.

    While the kubelet is stopped, any user can listen on its port. Nothing is therefore sent, not even a TLS handshake,
    until root or this process's user has accepted the connection. Raises PortOwnerError for any other user.
    """

    def _new_conn(self) -> socket.socket:
        self.sock = sock = super()._new_conn()  # `abort` can now interrupt the wait
        try:
            uid = wait_for_peer_uid(sock)
        except OSError:  # nobody has accepted the connection, or it is already closed
            self._require_trusted(list_listening_uids(self.port))
            raise
        self._require_trusted({uid})
        return sock

    def _require_trusted(self, uids: set[int]) -> None:
        if others := uids - {0, os.geteuid()}:
            user = describe_user(min(others))
            raise PortOwnerError(
                f"{self.host} port {self.port} is held by {user} and not by root, so nothing was sent to it"
            )


class _OwnerCheckedTLSConnection(_OwnerCheckedConnection, HTTPSConnection):
    """An HTTPS connection that checks the server's user before the handshake."""


class _UnixConnection(HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path, self._seconds = path, timeout

    def _new_conn(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(self._seconds)
            connection.connect(self._path)
        except OSError:
            connection.close()
            raise
        return connection


class _ResponseReader(io.RawIOBase):
    """An unbuffered reader for an HTTP response body; a read returns as soon as any bytes are available."""

    def __init__(self, response: HTTPResponse) -> None:
        self._response = response

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        view = memoryview(buffer)
        data = self._response.read1(len(view))
        view[: len(data)] = data
        return len(data)


def _build_status_error(url: str, response: HTTPResponse) -> StatusError:
    """Build a StatusError from a Kubernetes Status message, falling back to the start of the response body."""
    body = response.read(_MAX_ERROR_TEXT)
    text = body.decode("utf-8", "replace").strip()
    with contextlib.suppress(ValueError, RecursionError):  # not JSON, such as a proxy's error page
        status = json.loads(body)
        if isinstance(status, dict) and isinstance(status.get("message"), str):
            text = status["message"]
    wait = response.headers.get("Retry-After", "")
    seconds = min(float(wait), _LONGEST_RETRY_AFTER) if wait.isascii() and wait.isdecimal() else None
    return StatusError(url, response.status, (text or response.reason or "")[:300], seconds)

"""Requests to one HTTP server that knows pods (a kubelet, an API server): bounded answers, and watches line by line.

Stands on urllib3's connections, which cost 8 MiB of memory; the official client costs 86. A connection is reused until the
server closes it or a certificate changes.
"""

from __future__ import annotations

import contextlib
import io
import json
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from http.client import HTTPException
from typing import TYPE_CHECKING, cast
from urllib.parse import quote, unquote, urlencode, urlsplit

from urllib3 import HTTPHeaderDict
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError
from urllib3.response import HTTPResponse
from urllib3.util import make_headers, parse_url

from agent import __version__
from agent.kube.access import Access, AccessError, client_context, proxy_of
from agent.kube.credentials import Credentials

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_MAX_ERROR_TEXT = 16 * 1024  # of an answer that says no
_LONGEST_RETRY_AFTER = 600.0  # seconds
_READ_BYTES = 64 * 1024
# a dead peer is found in a minute
_SOCKET_OPTIONS: list[tuple[int, int, int | bytes]] = [
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
]
_PORTS = {"http": 80, "https": 443}
_SOCKS5 = 2  # PySocks: PROXY_TYPE_SOCKS5
_WRONG_NAME = (62, 64)  # OpenSSL: X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
_HINTS = {
    401: "the account was refused: see that its token or certificate is current, and of this cluster",
    403: "the account may not do that: see the permissions in examples/kubernetes/",
    404: "see that the address is that of the right server",
}


class StatusError(AccessError):
    """The server answered with an error."""

    def __init__(self, where: str, status: int, text: str, retry_after: float | None = None) -> None:
        super().__init__(f"{where}: HTTP {status}: {text}", hint=_HINTS.get(status))
        self.status = status
        self.retry_after = retry_after  # seconds that it asks to wait, None where it does not say


@dataclass(frozen=True, slots=True)
class _Body:
    """What a request that writes sends."""

    method: str
    content: bytes
    content_type: str


@dataclass(frozen=True, slots=True)
class Reply:
    """A response of any status."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Server:
    """Requests to one server, one at a time from one thread; `abort` may be called from another."""

    def __init__(self, access: Access) -> None:
        self._open: HTTPConnection | None = None
        self._access = access
        self._parts = urlsplit(access.url)
        self._names = access.names
        self._credentials = Credentials(access)
        self._socket: socket.socket | None = None  # of that connection, which forgets it where the server ends it
        self._aborted = False
        self._certificates: object = None  # those with which it was opened

    def __del__(self) -> None:
        self._close()

    def get(self, path: str, query: Mapping[str, str] | None = None, *, limit: int) -> bytes:
        """The body of an answer of at most `limit` bytes. Raises AccessError."""
        with self._answer(path, query or {}, self._access.timeout_seconds) as answer:
            body: bytes = answer.read(limit + 1)
        if len(body) > limit:
            raise AccessError(f"{self._where(path)}: more than {limit} bytes", hint="run fewer pods on this node")
        return body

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
        """Write something; the beginning of the answer, `limit` bytes. Raises AccessError, StatusError where it is refused."""
        sent = _Body(method, body, content_type)
        with self._answer(path, query or {}, self._access.timeout_seconds, sent) as answer:
            beginning: bytes = answer.read(limit)
        return beginning

    def exchange(self, method: str, path: str, query: Mapping[str, str], body: bytes, *, limit: int) -> Reply:
        """Send a request with a JSON body or none, and return the response whatever its status. Raises AccessError."""
        sent = _Body(method, body, "application/json") if method != "GET" else None
        with self._answer(path, query, self._access.timeout_seconds, sent, any_status=True) as answer:
            content: bytes = answer.read(limit + 1)
        if len(content) > limit:
            raise AccessError(f"{self._where(path)}: more than {limit} bytes")
        return Reply(answer.status, answer.headers, content)

    def lines(
        self, path: str, query: Mapping[str, str], *, limit: int, quiet_seconds: float, agreed: Callable[[], None]
    ) -> Iterator[bytes]:
        """The lines of an answer as they come, each of at most `limit` bytes. agreed: called once the server has said 200.

        Ends where the server ends it. Raises AccessError: nothing came for `quiet_seconds`, the stream broke off inside a line.
        """
        with self._answer(path, query, quiet_seconds) as answer:
            agreed()
            stream = io.BufferedReader(_Arriving(answer), _READ_BYTES)
            while line := stream.readline(limit + 1):
                if len(line) > limit:
                    raise AccessError(f"{self._where(path)}: a line of more than {limit} bytes")
                if not line.endswith(b"\n"):
                    raise AccessError(f"{self._where(path)}: the stream broke off inside an event")
                if line.strip():
                    yield line

    def abort(self) -> None:
        """Wake a request that waits for the server; it raises AccessError."""
        self._aborted = True
        self._credentials.abort()
        if (connection := self._open) is not None and (sock := connection.sock or self._socket) is not None:
            with contextlib.suppress(OSError):  # closed meanwhile: nothing waits any more
                getattr(sock, "socket", sock).shutdown(socket.SHUT_RDWR)  # of TLS inside TLS the socket below

    @contextlib.contextmanager
    def _answer(
        self,
        path: str,
        query: Mapping[str, str],
        timeout: float,
        sent: _Body | None = None,
        *,
        any_status: bool = False,
    ) -> Iterator[HTTPResponse]:
        """The answer to a request. timeout: seconds of silence after its head until it is given up."""
        where = self._where(path)
        target = quote(self._parts.path.rstrip("/") + path) + (f"?{urlencode(query)}" if query else "")
        # A watch may be quiet for minutes, but a server that takes that long to begin is not there.
        patience = min(timeout, self._access.timeout_seconds)
        complete = self._aborted = False
        try:
            answer = self._ask(target, patience, sent)
            if answer.status == HTTPStatus.UNAUTHORIZED and self._credentials.refused():
                self._close()
                answer = self._ask(target, patience, sent)
            if not any_status and answer.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
                refusal = _status_error(where, answer)
                # after a server error, a new connection may reach a healthier server behind the same address
                complete = answer.isclosed() and answer.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
                if answer.status == HTTPStatus.UNAUTHORIZED and (fault := self._credentials.certificate_fault()):
                    refusal.hint = fault
                raise refusal
            if self._socket is not None:
                self._socket.settimeout(patience := timeout)
            yield answer
            complete = answer.isclosed()
        except (OSError, HTTPError, HTTPException) as error:
            raise self._explain(error, where, patience) from error
        finally:
            if not complete:
                self._close()

    def _ask(self, target: str, timeout: float, sent: _Body | None) -> HTTPResponse:
        """Send a request and read the head of the response."""
        headers = HTTPHeaderDict({"Accept": "application/json", "User-Agent": f"pinfold/{__version__}"})
        for name, value in self._credentials.headers():
            headers.add(name, value)
        certificates = self._credentials.certificates()
        if (kept := self._open) is not None and kept.is_connected and certificates == self._certificates:
            kept.timeout = timeout
            with contextlib.suppress(ConnectionError, ssl.SSLEOFError):  # the server closed it just as the request left
                return self._request(kept, target, headers, sent)
            if self._aborted:
                raise ConnectionAbortedError
        self._close()
        self._certificates = certificates
        return self._request(self._connect(timeout), target, headers, sent)

    def _request(
        self, connection: HTTPConnection, target: str, headers: HTTPHeaderDict, sent: _Body | None
    ) -> HTTPResponse:
        self._socket = connection.sock
        if sent is None:
            connection.request("GET", target, headers=headers, preload_content=False, decode_content=False)
        else:
            headers["Content-Type"] = sent.content_type
            connection.request(sent.method, target, sent.content, headers, preload_content=False, decode_content=False)
        return connection.getresponse()

    def _connect(self, timeout: float) -> HTTPConnection:
        """Connect; the certificate may have any of the names."""
        refusal: ssl.SSLCertVerificationError | None = None
        for name in self._names:
            self._open = connection = self._connection(name, timeout)
            try:
                connection.connect()
            except ssl.SSLCertVerificationError as error:
                connection.close()
                refusal = refusal or error
                if error.verify_code not in _WRONG_NAME:
                    break
            else:
                self._names = (name, *(each for each in self._names if each != name))
                return connection
        assert refusal is not None
        raise refusal

    def _connection(self, name: str, timeout: float) -> HTTPConnection:
        """A connection that is not open yet, through the proxy where there is one. name: that the certificate must have."""
        host = self._parts.hostname or ""
        port = self._parts.port or _PORTS[self._parts.scheme]  # given always: http.client finds one in an IPv6 address
        if self._parts.scheme == "http":
            return HTTPConnection(host, port, timeout=timeout, socket_options=_SOCKET_OPTIONS)
        make = partial(
            HTTPSConnection,
            timeout=timeout,
            socket_options=_SOCKET_OPTIONS,
            ssl_context=(context := self._context()),
            server_hostname=name,
        )
        if not (address := proxy_of(self._access)):
            return make(host, port)
        proxy = urlsplit(address)
        account = unquote(proxy.username or ""), unquote(proxy.password or "")
        if proxy.scheme.startswith("socks"):
            from urllib3.contrib.socks import SOCKSHTTPSConnection

            return SOCKSHTTPSConnection(
                {
                    "socks_version": _SOCKS5,
                    "proxy_host": proxy.hostname,
                    "proxy_port": cast(str, proxy.port or 1080),  # a number, whatever the library's types say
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

    def _context(self) -> ssl.SSLContext:
        """Created for every connection, since certificate files are renewed."""
        access = self._access
        for path in (access.ca_file, access.client_certificate, access.client_key):
            if path is not None and not path.is_file():
                raise AccessError(f"{path}: no such file", hint="see the files named in the configuration's sources")
        try:
            context = client_context(access.ca_file, access.ca_data)
        except ssl.SSLError as error:
            raise AccessError(f"{self._where('')}: the certificate authority cannot be read: {error.reason}") from error
        if not access.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        self._credentials.load_certificate(context)
        return context

    def _close(self) -> None:
        connection, self._open, self._socket = self._open, None, None
        if connection is not None:
            connection.close()

    def _explain(self, error: Exception, where: str, seconds: float) -> AccessError:
        """An error of the connection in words. seconds: the time-out that held."""
        cause = error.__cause__ if isinstance(error, HTTPError) and error.__cause__ is not None else error
        if proxy := proxy_of(self._access):
            where += f" through proxy {urlsplit(proxy).netloc.rpartition('@')[2]}"
        if isinstance(cause, ssl.SSLCertVerificationError):
            hint = "give the caFile that signed it, and as tlsServerName a name that is in the certificate"
            return AccessError(f"{where}: certificate: {cause.verify_message}", hint=hint)
        if isinstance(cause, TimeoutError):
            return AccessError(f"{where}: no answer within {seconds:g} s")
        reason = getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
        return AccessError(f"{where}: {reason[:200]}")

    def _where(self, path: str) -> str:
        return f"{self._parts.scheme}://{self._parts.netloc.rpartition('@')[2]}{path}"


class _Arriving(io.RawIOBase):
    """The body of an answer for a BufferedReader: a read returns what has arrived."""

    def __init__(self, answer: HTTPResponse) -> None:
        self._answer = answer

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer)
        data = self._answer.read1(len(view))
        view[: len(data)] = data
        return len(data)


def _status_error(where: str, answer: HTTPResponse) -> StatusError:
    """The server's own words: the message of a Kubernetes Status, else the beginning of the text."""
    body = answer.read(_MAX_ERROR_TEXT)
    text = body.decode("utf-8", "replace").strip()
    with contextlib.suppress(ValueError, RecursionError):  # a proxy's page: its status says enough
        status = json.loads(body)
        if isinstance(status, dict) and isinstance(status.get("message"), str):
            text = status["message"]
    wait = answer.headers.get("Retry-After", "")
    seconds = min(float(wait), _LONGEST_RETRY_AFTER) if wait.isascii() and wait.isdecimal() else None
    return StatusError(where, answer.status, (text or answer.reason or "")[:300], seconds)

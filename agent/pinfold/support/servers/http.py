"""An h11-based HTTP server for a fixed set of GET, HEAD and POST routes. Non-loopback addresses require TLS.

Everything that a client sends or leaves unread is limited in size and time. Each response is a single write with TCP_NODELAY,
because two packets would be delayed by Nagle's algorithm and delayed acknowledgements.
A connection has one request at a time.
"""

import asyncio
import errno
import ipaddress
import logging
import os
import socket
import ssl
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, replace
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import parse_qs

import h11

from pinfold.model.text.safe_text import visible
from pinfold.support.process.query_work import ClientGoneError, working_for
from pinfold.support.servers.connections import HTTP
from pinfold.support.servers.listener import Listener
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.ports import HTTPAddressError, bind_socket, to_address_error
from pinfold.support.servers.routes import (
    VIA,
    AsyncPostRoute,
    Guard,
    InlineRoute,
    PooledRoute,
    PostRoute,
    Request,
    Response,
    Route,
    bearer_token,
)
from pinfold.support.servers.sockets import SocketAccess, SocketFile
from pinfold.support.servers.stream import Stream
from pinfold.support.servers.tls import ServerTLS, peer_groups, peer_name

_LARGE_BODY = 64 * 1024  # bytes; only a few larger bodies are read concurrently, which limits total memory
_HANDSHAKE_THREADS = 2
# TCP does not show whether a client has gone or, like socat, has only finished sending. So its query gets this long.
_HALF_CLOSED_SECONDS = 1.0
_LINGER_SECONDS = 1.0
_LINGER_BYTES = 16 * 1024 * 1024

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class HTTPLimits:
    """The size, time and connection limits for the clients of one HTTP server."""

    head_bytes: int = 8192  # request line and headers together
    request_seconds: float = 5.0  # timeout for receiving the request line and headers
    body_seconds: float = 10.0  # timeout for receiving the body
    idle_seconds: float = 30.0  # timeout between two requests on a connection
    response_seconds: float = 10.0  # timeout for the client to read the response
    # concurrent connections; at the limit the oldest is closed, so that idle ones cannot lock clients out
    connections: int = HTTP
    large_bodies: int = 8  # bodies above 64 KiB that are read concurrently


class _RequestRejectedError(Exception):
    """Raised to reject a request with an error response and close the connection."""

    def __init__(self, status: int, text: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(text)
        self.response = Response(f"{text}\n", status=status, headers=headers or {})


class _Router:
    """The routes of one server, and the rules for which clients may use them."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        posts: Mapping[str, PostRoute | AsyncPostRoute],
        limits: HTTPLimits,
        tls: ServerTLS | None,
        open_paths: frozenset[str],
        guard: Guard | None,
        public: bool,
    ) -> None:
        self.guard = guard
        self.draining = False
        self.limits = limits
        self.large = asyncio.Semaphore(limits.large_bodies)
        self._routes = routes
        self._posts = posts
        # with TLS, DNS rebinding fails because the certificate does not match the page's host name
        self._any_host = public or tls is not None
        self._requires_certificate = tls is not None and tls.requests_client_certificates and guard is None
        self._open_paths = open_paths

    def validate_request_head(self, head: h11.Request, peer: str, groups: tuple[str, ...]) -> tuple[Request, int]:
        """Validate the request line and headers; return the request without its body, and the body length.

        Raises _RequestRejectedError.
        """
        method, target = head.method.decode("latin-1"), head.target.decode("latin-1")
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
        if head.http_version not in (b"1.0", b"1.1") or not target.startswith("/"):
            raise _RequestRejectedError(
                HTTPStatus.BAD_REQUEST, "the request must use HTTP/1.0 or HTTP/1.1, with a path that starts with /"
            )
        path, _, query = target.partition("?")
        post = self._posts.get(path)
        if method not in ("GET", "HEAD") and not (method == "POST" and post is not None):
            allowed = {"Allow": "GET, HEAD" if post is None else "POST"}
            text = "only GET and HEAD are allowed" if post is None else "only POST is allowed"
            raise _RequestRejectedError(HTTPStatus.METHOD_NOT_ALLOWED, text, allowed)
        length = _body_length(headers, post.max_bytes if method == "POST" and post is not None else None)
        if not self._any_host and not _is_local_host(headers.get("host", "localhost")):
            # A web page could point its own host name at 127.0.0.1 (DNS rebinding) and read any response.
            raise _RequestRejectedError(
                HTTPStatus.MISDIRECTED_REQUEST, "the Host header must be localhost or a loopback address"
            )
        if method == "POST" and "origin" in headers:
            # A web page can send a POST without reading the response; other clients send no Origin header.
            raise _RequestRejectedError(HTTPStatus.FORBIDDEN, "POST requests with an Origin header are not allowed")
        if self._requires_certificate and not peer and path not in self._open_paths:
            raise _RequestRejectedError(HTTPStatus.FORBIDDEN, "a client certificate is required for this path")
        try:
            values = parse_qs(query, keep_blank_values=True, max_num_fields=16)
        except ValueError as error:
            raise _RequestRejectedError(HTTPStatus.BAD_REQUEST, "too many query parameters") from error
        token = bearer_token(headers.get("authorization", ""))
        last = {name: found[-1] for name, found in values.items()}
        return Request(path, last, method, b"", peer, groups, token, VIA in headers.get("via", "")), length

    async def dispatch(self, request: Request, has_client_closed: Callable[[], bool]) -> Response:
        """Dispatch a request to its route and return the response."""
        post = self._posts.get(request.path) if request.method == "POST" else None
        route, loop = self._routes.get(request.path), asyncio.get_running_loop()
        try:
            match post:
                case AsyncPostRoute():
                    return await post.route(request)
                case PostRoute(is_query=True):
                    return await _run_query(post.route, request, post.threads, has_client_closed)
                case PostRoute():
                    return await loop.run_in_executor(post.threads, post.route, request)
            if isinstance(route, InlineRoute):
                return route(request)
            if route is not None:
                threads = route.threads if isinstance(route, PooledRoute) else None
                return await _run_query(route, request, threads, has_client_closed)
        except ClientGoneError as error:
            return Response(f"{error}; {error.hint}\n", status=HTTPStatus.SERVICE_UNAVAILABLE, last=True)
        except Exception:
            log.exception("http request failed", extra={"facts": {"path": request.path}})
            return Response("internal error; see the agent's log\n", status=HTTPStatus.INTERNAL_SERVER_ERROR)
        paths = " ".join(sorted(self._routes))
        return Response(f"not found; available paths: {paths}\n", status=HTTPStatus.NOT_FOUND)


async def _run_query(
    route: Route, request: Request, threads: Executor | None, has_client_closed: Callable[[], bool]
) -> Response:
    """Run a route in a worker thread. Raises ClientGoneError if it stops because its client has gone."""
    patient_until = time.monotonic() + _HALF_CLOSED_SECONDS

    def answer() -> Response:
        with working_for(lambda: time.monotonic() > patient_until and has_client_closed()):
            return route(request)

    return await asyncio.get_running_loop().run_in_executor(threads, answer)


def _body_length(headers: Mapping[str, str], max_bytes: int | None) -> int:
    """Return the length of the request body in bytes.

    max_bytes: the size limit; None if no body is allowed.
    """
    length = headers.get("content-length")
    if max_bytes is None:
        if "transfer-encoding" in headers or length not in (None, "0"):
            raise _RequestRejectedError(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "GET and HEAD requests must not have a body"
            )
        return 0
    if length is None:
        raise _RequestRejectedError(HTTPStatus.LENGTH_REQUIRED, "a Content-Length header is required")
    if int(length) > max_bytes:
        raise _RequestRejectedError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"the request body exceeds {max_bytes} bytes")
    return int(length)


def _is_local_host(host: str) -> bool:
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() else host
    return name.lower() == "localhost" or is_loopback(name.strip("[]"))


def is_loopback(address: str) -> bool:
    """Return whether `address` is a loopback IP address. Return False for any host name."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False


class _Connection:
    """One client connection, whose requests are served sequentially."""

    def __init__(self, stream: Stream, router: _Router) -> None:
        self._stream = stream
        self._method = b""  # the HTTP method of the current request
        self._site = router
        self._limits = router.limits
        self._http = h11.Connection(h11.SERVER, self._limits.head_bytes)
        certificate = stream.peer_certificate()
        self._peer, self._groups = peer_name(certificate), peer_groups(certificate)

    async def serve(self) -> None:
        """Serve requests until either side closes the connection.

        Raises TimeoutError, ConnectionError or h11.RemoteProtocolError.
        """
        while await self._serve_one_request():
            self._http.start_next_cycle()

    async def _serve_one_request(self) -> bool:
        """Serve one request, and return whether to keep the connection alive.

        The request's data is freed on return, so an idle connection does not retain it.
        """
        try:
            if (head := await self._read_request_head()) is None:
                return False
            request, length = self._site.validate_request_head(head, self._peer, self._groups)
            guarded = request if self._site.guard is None else await self._site.guard(request)
            if isinstance(guarded, Response):
                await self._reject(guarded)
                return False
            async with self._site.large if length > _LARGE_BODY else nullcontext():
                response = await self._site.dispatch(
                    await self._read_body(guarded, length), self._stream.has_client_closed
                )
        except _RequestRejectedError as rejection:
            await self._reject(rejection.response)
            return False
        await self._send(
            response, close_connection=response.last or self._site.draining, with_body=request.method != "HEAD"
        )
        return self._http.our_state is h11.DONE

    async def _read_request_head(self) -> h11.Request | None:
        """Read the next request line and headers; return None if the client has closed the connection."""
        self._method = b""
        try:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                async with asyncio.timeout(self._limits.idle_seconds):
                    await self._receive(self._limits.head_bytes + 1)
                async with asyncio.timeout(self._limits.request_seconds):
                    while (event := self._http.next_event()) is h11.NEED_DATA:
                        await self._receive(self._limits.head_bytes + 1 - len(self._http.trailing_data[0]))
        except h11.RemoteProtocolError as error:
            if error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                text = f"the request headers exceed {self._limits.head_bytes} bytes"
            else:
                text = f"not an HTTP/1.1 request: {visible(str(error))[:200]}"
            raise _RequestRejectedError(error.error_status_hint, text) from error
        except TimeoutError as error:
            if self._http.trailing_data[0]:
                raise _RequestRejectedError(
                    HTTPStatus.REQUEST_TIMEOUT, "timed out reading the request headers"
                ) from error
            raise
        if not isinstance(event, h11.Request):
            return None
        self._method = event.method
        return event

    async def _receive(self, max_bytes: int = _LARGE_BODY) -> None:
        self._http.receive_data(await self._stream.read(max_bytes))

    async def _read_body(self, request: Request, length: int) -> Request:
        if not length:
            self._http.next_event()  # the end of the request
            return request
        if self._http.they_are_waiting_for_100_continue:
            await self._write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])) or b"")
        parts: list[bytes] = []
        try:
            async with asyncio.timeout(self._limits.body_seconds):
                while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
                    if isinstance(event, h11.Data):
                        parts.append(event.data)
                    else:
                        await self._receive()
        except TimeoutError as error:
            raise _RequestRejectedError(HTTPStatus.REQUEST_TIMEOUT, "timed out reading the request body") from error
        return replace(request, body=b"".join(parts))

    async def _reject(self, response: Response) -> None:
        """Send an error response, half-close the connection and discard further input.

        Closing with unread input would send a TCP reset, and the client could lose the response (RFC 9112).
        """
        await self._send(response, close_connection=True, with_body=self._method != b"HEAD")
        self._stream.half_close()
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_SECONDS):
                left = _LINGER_BYTES
                while left > 0 and (passed := await self._stream.read(_LARGE_BODY)):
                    left -= len(passed)

    async def _send(self, response: Response, *, close_connection: bool, with_body: bool = True) -> None:
        body = response.body.encode() if isinstance(response.body, str) else response.body
        headers = {
            "Date": formatdate(usegmt=True),
            "Content-Type": response.content_type,
            "Content-Length": str(len(body)),
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
            **({"Connection": "close"} if close_connection else {}),
            **response.headers,
        }
        if response.status == HTTPStatus.NO_CONTENT:
            del headers["Content-Length"]  # RFC 9110, 8.6
        begin = h11.Response(
            status_code=response.status, headers=list(headers.items()), reason=HTTPStatus(response.status).phrase
        )
        parts = [self._http.send(begin), self._http.send(h11.Data(body)) if body and with_body else b""]
        await self._write(b"".join([*filter(None, parts), self._http.send(h11.EndOfMessage()) or b""]))

    async def _write(self, data: bytes) -> None:
        async with asyncio.timeout(self._limits.response_seconds):
            await self._stream.write(data)


class HTTPServer:
    """An HTTP server for GET handlers (`routes`) and POST handlers (`posts`). It runs from `start` until `stop`.

    address: a loopback address, or any address with `tls`.
    port: 0 selects a free port, which is then stored in the `port` attribute.
    routes: the handler for each path; called in a worker thread.
    open_paths: paths that need no client certificate even if `tls` requests one.
    socket: a unix socket to listen on instead of the address and port.
    guard: authorizes requests, instead of the client certificate check.
    public: whether the routes contain nothing private, so that they can be served on any address without TLS.
    """

    def __init__(
        self,
        loop: ServingLoop,
        address: str,
        port: int,
        routes: Mapping[str, Route],
        limits: HTTPLimits | None = None,
        *,
        posts: Mapping[str, PostRoute | AsyncPostRoute] | None = None,
        tls: ServerTLS | None = None,
        open_paths: Collection[str] = (),
        socket: SocketAccess | None = None,
        guard: Guard | None = None,
        public: bool = False,
    ) -> None:
        self.address = address
        self.port = port
        self._loop = loop
        self._site = _Router(routes, posts or {}, limits or HTTPLimits(), tls, frozenset(open_paths), guard, public)
        self._public = public
        self._limits = self._site.limits
        self._tls = tls
        self._file = None if socket is None else SocketFile(socket)
        self._listener: Listener | None = None

    @property
    def is_socket_missing(self) -> bool:
        """Whether the unix socket file was removed. `stop` followed by `start` recreates it."""
        return self._file is not None and self._file.is_socket_missing

    def start(self) -> None:
        """Start serving. Raises HTTPAddressError, SocketInUseError or SocketPathError."""
        if self._file is not None:
            path = self._file.prepare_bind_path()
            self._loop.run(self._listen_on_unix_socket(os.fspath(path)))
            self._file.move_to_final_path()
            return
        if self._tls is None and not self._public and not is_loopback(self.address):
            hint = "set http.address to 127.0.0.1 or ::1, and put a TLS proxy in front of it for remote clients"
            raise HTTPAddressError(f"{self.address}: not a loopback address, and TLS is not configured", hint=hint)
        try:
            self._loop.run(self._listen())
        except OSError as error:
            raise to_address_error(self.address, self.port, error) from error

    def drain(self) -> None:
        """Close each connection after its next response, so that clients reconnect to another server."""
        self._site.draining = True

    def stop(self) -> None:
        """Close the port and every connection."""
        if self._file is not None:
            self._file.remove_if_owned()
        self._loop.run(self._close())

    async def _listen(self) -> None:
        tls = None if self._tls is None else self._tls.context()
        sockets = await _bind_all_addresses(self.address, self.port)
        try:
            self._start_accepting(sockets, tls)
        except OSError:  # another process has bound the port too, and listens first
            for each in sockets:
                each.close()
            raise
        self.port = sockets[0].getsockname()[1]

    async def _listen_on_unix_socket(self, path: str) -> None:
        with socket.socket(socket.AF_UNIX) as listening:
            listening.bind(path)
            self._start_accepting([listening.dup()], None)

    def _start_accepting(self, sockets: list[socket.socket], tls: ssl.SSLContext | None) -> None:
        for each in sockets:
            each.listen(self._limits.connections)
        self._handshakes = ThreadPoolExecutor(_HANDSHAKE_THREADS, "tls")
        allowed = self._loop.budget.scale_limit(self._limits.connections)
        self._listener = Listener(sockets, allowed, lambda client: self._serve(client, tls))

    async def _close(self) -> None:
        if self._listener is not None:
            await self._listener.close()
            self._handshakes.shutdown(wait=False)
            self._listener = None

    async def _serve(self, client: socket.socket, tls: ssl.SSLContext | None) -> None:
        # an error means that the client is gone, is too slow, or failed the TLS handshake
        with closing(Stream(client)) as stream, suppress(OSError, h11.ProtocolError):
            await stream.start(tls, self._handshakes, self._limits.request_seconds)
            await _Connection(stream, self._site).serve()


async def _bind_all_addresses(address: str, port: int) -> list[socket.socket]:
    """Bind a socket for each IP address that `address` resolves to."""
    if address == "::":
        return [bind_socket(address, port)]
    try:
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, address, port, start_serving=False)
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise
        return [bind_socket(address, port)]  # the preferred address; localhost has ::1 even if IPv6 is disabled
    async with server:
        return [each.dup() for each in server.sockets]

"""An HTTP server on h11: GET and HEAD of a fixed set of paths, POST of a few; beyond loopback only with TLS.

Everything that a client sends or leaves unread is bounded in size and time. An answer is one write with TCP_NODELAY:
two packets would wait for each other (Nagle, delayed acknowledgement).
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import socket
import ssl
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, replace
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import parse_qs

import h11

from agent.errors import AgentError
from agent.formats.safe_text import visible
from agent.serve.connections import HTTP
from agent.serve.listener import Listener
from agent.serve.loop import ServingLoop
from agent.serve.routes import (
    VIA,
    Guard,
    InlineRoute,
    LoopPosting,
    PooledRoute,
    Posting,
    Request,
    Response,
    Route,
    bearer_token,
)
from agent.serve.sockets import SocketAccess, SocketFile
from agent.serve.stream import Stream
from agent.serve.tls import ServerTLS, peer_groups, peer_name

_LARGE_BODY = 64 * 1024  # bytes; of larger ones few are read at one time, which bounds the memory of all together
_HANDSHAKE_THREADS = 2
_LINGER_SECONDS = 1.0
_LINGER_BYTES = 16 * 1024 * 1024

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Limits:
    """What the clients of one server may take."""

    head_bytes: int = 8192  # request line and headers together
    request_seconds: float = 5.0  # until they are all there
    body_seconds: float = 10.0  # then the body
    idle_seconds: float = 30.0  # between two requests of a connection
    answer_seconds: float = 10.0  # until the client has taken the answer
    connections: int = HTTP  # at one time; one more ends the oldest, so that idle ones lock out no client
    large_bodies: int = 8  # read at one time, above 64 KiB each


class _RefusalError(Exception):
    """A request that gets an error for an answer and the end of its connection."""

    def __init__(self, status: int, text: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(text)
        self.response = Response(f"{text}\n", status=status, headers=headers or {})


class _Site:
    """What one server offers, and to which clients."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        posts: Mapping[str, Posting | LoopPosting],
        limits: Limits,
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
        # no page in a browser can name a machine whose certificate it does not have
        self._any_host = public or tls is not None
        self._closed = tls is not None and tls.asks_for_certificates and guard is None
        self._open_paths = open_paths

    def admit(self, head: h11.Request, peer: str, groups: tuple[str, ...]) -> tuple[Request, int]:
        """A request without its body, and the body's bytes. Raises _RefusalError."""
        method, target = head.method.decode("latin-1"), head.target.decode("latin-1")
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
        if head.http_version not in (b"1.0", b"1.1") or not target.startswith("/"):
            raise _RefusalError(HTTPStatus.BAD_REQUEST, "not an HTTP/1.1 request for a path")
        path, _, query = target.partition("?")
        post = self._posts.get(path)
        if method not in ("GET", "HEAD") and not (method == "POST" and post is not None):
            allowed = {"Allow": "GET, HEAD" if post is None else "POST"}
            text = "read-only: GET or HEAD" if post is None else "POST only"
            raise _RefusalError(HTTPStatus.METHOD_NOT_ALLOWED, text, allowed)
        length = _body_length(headers, post.max_bytes if method == "POST" and post is not None else None)
        if not self._any_host and not _names_this_machine(headers.get("host", "localhost")):
            # A page in a browser can make its own name mean 127.0.0.1 (DNS rebinding) and read what it likes.
            raise _RefusalError(HTTPStatus.MISDIRECTED_REQUEST, "only for clients that mean this machine")
        if method == "POST" and "origin" in headers:
            # The same page can post without reading the answer; programs send no Origin.
            raise _RefusalError(HTTPStatus.FORBIDDEN, "not for web pages")
        if self._closed and not peer and path not in self._open_paths:
            raise _RefusalError(HTTPStatus.FORBIDDEN, "a client certificate is needed for this path")
        try:
            values = parse_qs(query, keep_blank_values=True, max_num_fields=16)
        except ValueError as error:
            raise _RefusalError(HTTPStatus.BAD_REQUEST, "too many query parameters") from error
        token = bearer_token(headers.get("authorization", ""))
        last = {name: found[-1] for name, found in values.items()}
        return Request(path, last, method, b"", peer, groups, token, VIA in headers.get("via", "")), length

    async def answer(self, request: Request) -> Response:
        """Have a route answer."""
        post = self._posts.get(request.path) if request.method == "POST" else None
        route, loop = self._routes.get(request.path), asyncio.get_running_loop()
        try:
            match post:
                case LoopPosting():
                    return await post.route(request)
                case Posting():
                    return await loop.run_in_executor(post.threads, post.route, request)
            if isinstance(route, InlineRoute):
                return route(request)
            if route is not None:
                return await loop.run_in_executor(
                    route.threads if isinstance(route, PooledRoute) else None, route, request
                )
        except Exception:
            log.exception("http request failed", extra={"facts": {"path": request.path}})
            return Response("internal error; see the agent's log\n", status=HTTPStatus.INTERNAL_SERVER_ERROR)
        paths = " ".join(sorted(self._routes))
        return Response(f"not found; there is {paths}\n", status=HTTPStatus.NOT_FOUND)


def _body_length(headers: Mapping[str, str], most: int | None) -> int:
    """Bytes of the body. most: None where there must be none."""
    length = headers.get("content-length")
    if most is None:
        if "transfer-encoding" in headers or length not in (None, "0"):
            raise _RefusalError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "a request for reading has no body")
        return 0
    if length is None:
        raise _RefusalError(HTTPStatus.LENGTH_REQUIRED, "one Content-Length is needed")
    if int(length) > most:
        raise _RefusalError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"at most {most} bytes are taken here")
    return int(length)


def _names_this_machine(host: str) -> bool:
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() else host
    return name.lower() == "localhost" or is_loopback(name.strip("[]"))


def is_loopback(address: str) -> bool:
    """Whether an address is this machine's own; names are none."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False


class _Connection:
    """One client: its requests one after another."""

    def __init__(self, stream: Stream, site: _Site) -> None:
        self._stream = stream
        self._method = b""  # of the current request
        self._site = site
        self._limits = site.limits
        self._http = h11.Connection(h11.SERVER, self._limits.head_bytes)
        certificate = stream.peer_certificate()
        self._peer, self._groups = peer_name(certificate), peer_groups(certificate)

    async def serve(self) -> None:
        """Answer until either side has had enough. Raises TimeoutError, ConnectionError, h11.RemoteProtocolError."""
        while await self._exchange():
            self._http.start_next_cycle()

    async def _exchange(self) -> bool:
        """Answer one request, and return whether another may follow. An idle connection keeps nothing of the last one."""
        try:
            if (head := await self._head()) is None:
                return False
            request, length = self._site.admit(head, self._peer, self._groups)
            guarded = request if self._site.guard is None else await self._site.guard(request)
            if isinstance(guarded, Response):
                await self._reject(guarded)
                return False
            async with self._site.large if length > _LARGE_BODY else nullcontext():
                answer = await self._site.answer(await self._with_body(guarded, length))
        except _RefusalError as refusal:
            await self._reject(refusal.response)
            return False
        await self._send(answer, last=answer.last or self._site.draining, with_body=request.method != "HEAD")
        return self._http.our_state is h11.DONE

    async def _head(self) -> h11.Request | None:
        """The next request; None where the client has ended the connection."""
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
                text = f"a request may have {self._limits.head_bytes} bytes"
            else:
                text = f"not an HTTP/1.1 request: {visible(str(error))[:200]}"
            raise _RefusalError(error.error_status_hint, text) from error
        except TimeoutError as error:
            if self._http.trailing_data[0]:
                raise _RefusalError(HTTPStatus.REQUEST_TIMEOUT, "the request did not arrive in time") from error
            raise
        if not isinstance(event, h11.Request):
            return None
        self._method = event.method
        return event

    async def _receive(self, most: int = _LARGE_BODY) -> None:
        self._http.receive_data(await self._stream.read(most))

    async def _with_body(self, request: Request, length: int) -> Request:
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
            raise _RefusalError(HTTPStatus.REQUEST_TIMEOUT, "the body did not arrive in time") from error
        return replace(request, body=b"".join(parts))

    async def _reject(self, response: Response) -> None:
        """Respond, half-close and discard input: a close with unread bytes is a reset, which loses the response (RFC 9112)."""
        await self._send(response, last=True, with_body=self._method != b"HEAD")
        self._stream.end_writing()
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_SECONDS):
                left = _LINGER_BYTES
                while left > 0 and (passed := await self._stream.read(_LARGE_BODY)):
                    left -= len(passed)

    async def _send(self, response: Response, *, last: bool, with_body: bool = True) -> None:
        body = response.body.encode() if isinstance(response.body, str) else response.body
        headers = {
            "Date": formatdate(usegmt=True),
            "Content-Type": response.content_type,
            "Content-Length": str(len(body)),
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
            **({"Connection": "close"} if last else {}),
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
        async with asyncio.timeout(self._limits.answer_seconds):
            await self._stream.write(data)


class HTTPAddressError(AgentError):
    """The address cannot be listened on."""


def bound(address: str, port: int) -> socket.socket:
    """A socket that holds the address and does not listen yet. Raises HTTPAddressError where another has it, or there is none."""
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
        held = socket.socket(family, kind, protocol)
        try:
            # connections of an agent that has just ended do not count
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(place)
        except OSError:
            held.close()
            raise
    except OSError as error:
        raise _address_error(address, port, error) from error
    return held


def _address_error(address: str, port: int, error: OSError) -> HTTPAddressError:
    hint = "stop what listens there, or configure another port"
    # asyncio puts its own words, with the address once more, in place of the system's
    why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
    return HTTPAddressError(f"{address} port {port}: {why}", hint=hint)


class HTTPServer:
    """Serves `routes` (path -> what answers it, called in a worker thread) and `posts` between `start` and `stop`.

    address: of loopback, or any with `tls`. port: 0 takes a free one; `port` tells which. open_paths: served to clients without a
    certificate too, where `tls` asks for one. socket: a unix socket to listen on instead of address and port. held: what `bound`
    gave for the address. public: the routes hold nothing private, so they are served on any address without TLS.
    guard: decides who may call, instead of the check for a client certificate.
    """

    def __init__(
        self,
        loop: ServingLoop,
        address: str,
        port: int,
        routes: Mapping[str, Route],
        limits: Limits | None = None,
        *,
        posts: Mapping[str, Posting | LoopPosting] | None = None,
        tls: ServerTLS | None = None,
        open_paths: Collection[str] = (),
        socket: SocketAccess | None = None,
        held: socket.socket | None = None,
        guard: Guard | None = None,
        public: bool = False,
    ) -> None:
        self.address = address
        self.port = port
        self._held = held
        self._loop = loop
        self._site = _Site(routes, posts or {}, limits or Limits(), tls, frozenset(open_paths), guard, public)
        self._public = public
        self._limits = self._site.limits
        self._tls = tls
        self._file = None if socket is None else SocketFile(socket)
        self._listener: Listener | None = None

    @property
    def is_lost(self) -> bool:
        """Whether the file of its unix socket was removed; `stop` and `start` make it again."""
        return self._file is not None and self._file.is_lost

    def start(self) -> None:
        """Begin to answer. Raises HTTPAddressError, SocketInUseError, SocketPathError."""
        if self._file is not None:
            path = self._file.claim()
            self._loop.run(self._listen_at(os.fspath(path)))
            self._file.expose()
            return
        if self._tls is None and not self._public and not is_loopback(self.address):
            hint = "set http.address to 127.0.0.1 or ::1 and put a TLS proxy before it where others need it"
            raise HTTPAddressError(f"{self.address}: not a loopback address, and TLS is not configured", hint=hint)
        try:
            self._loop.run(self._listen())
        except OSError as error:
            raise _address_error(self.address, self.port, error) from error

    def drain(self) -> None:
        """Close each connection after its next response, so that clients reconnect to another server."""
        self._site.draining = True

    def stop(self) -> None:
        """Close the port and every connection."""
        if self._file is not None:
            self._file.release()
        self._loop.run(self._close())

    async def _listen(self) -> None:
        tls = None if self._tls is None else self._tls.context()
        sockets = [self._held] if self._held is not None else await _bind_all(self.address, self.port)
        self._accept_on(sockets, tls)
        self.port = sockets[0].getsockname()[1]

    async def _listen_at(self, path: str) -> None:
        with socket.socket(socket.AF_UNIX) as listening:
            listening.bind(path)
            self._accept_on([listening.dup()], None)

    def _accept_on(self, sockets: list[socket.socket], tls: ssl.SSLContext | None) -> None:
        for each in sockets:
            each.listen(self._limits.connections)
        self._handshakes = ThreadPoolExecutor(_HANDSHAKE_THREADS, "tls")
        allowed = self._loop.budget.allowed(self._limits.connections)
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


async def _bind_all(address: str, port: int) -> list[socket.socket]:
    """Bind a socket for each IP address that `address` resolves to."""
    server = await asyncio.get_running_loop().create_server(asyncio.Protocol, address, port, start_serving=False)
    async with server:
        return [each.dup() for each in server.sockets]

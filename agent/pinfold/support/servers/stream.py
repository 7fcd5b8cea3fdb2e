"""Asynchronous I/O on a client's socket, with or without TLS.

asyncio's own TLS transport allocates 256 KiB for each connection and runs handshakes on the loop. The accountant keeps a
connection for each of thousands of nodes, and must stay responsive while they all reconnect.
"""

import asyncio
import select
import socket
import ssl
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from typing import Any

_READS_BEFORE_YIELD = 4
_WRITE_BYTES = 256 * 1024


class Stream:
    """A non-blocking client socket, with or without TLS. Call `close` to release it. Methods raise OSError."""

    def __init__(self, client: socket.socket) -> None:
        self._socket = client
        self._loop = asyncio.get_running_loop()
        self._reads = 0  # reads since the last yield to the event loop
        self._handshake: Future[None] | None = None

    async def start(self, tls: ssl.SSLContext | None, threads: Executor, timeout_seconds: float) -> None:
        """Make the socket non-blocking and, if `tls` is set, run the TLS handshake in the thread pool `threads`.

        timeout_seconds: the limit on the total time spent waiting for the client.
        """
        self._socket.setblocking(False)
        if self._socket.family != socket.AF_UNIX:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is None:
            return
        self._socket = secured = tls.wrap_socket(self._socket, server_side=True, do_handshake_on_connect=False)
        writing = False
        while True:
            began = self._loop.time()
            async with asyncio.timeout(timeout_seconds):
                await self._wait_until_ready(writing=writing)
            timeout_seconds -= self._loop.time() - began
            self._handshake = threads.submit(secured.do_handshake)
            try:
                await asyncio.wrap_future(self._handshake)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                writing = isinstance(error, ssl.SSLWantWriteError)
            else:
                self._handshake = None
                return

    def peer_certificate(self) -> Mapping[str, Any] | None:
        """Return the client's verified certificate, if it presented one."""
        return self._socket.getpeercert() if isinstance(self._socket, ssl.SSLSocket) else None

    async def read(self, max_bytes: int) -> bytes:
        """Return up to `max_bytes` bytes; empty if the client has closed the connection."""
        self._reads += 1
        if self._reads > _READS_BEFORE_YIELD:  # a client that never pauses must not monopolize the loop
            self._reads = 0
            await asyncio.sleep(0)
        return await self._retry_until_ready(lambda: self._socket.recv(max_bytes), writing=False)

    async def write(self, data: bytes) -> None:
        """Send all of `data`, waiting until the kernel has accepted it."""
        left = memoryview(data)
        while left:
            left = left[await self._retry_until_ready(partial(self._socket.send, left[:_WRITE_BYTES]), writing=True) :]

    def half_close(self) -> None:
        """Shut down the sending side of the connection. Does nothing on a TLS connection, which cannot be half-closed."""
        if not isinstance(self._socket, ssl.SSLSocket):
            with suppress(OSError):  # the client has disconnected
                self._socket.shutdown(socket.SHUT_WR)

    def has_client_closed(self) -> bool:
        """Return whether the client has closed the connection, or its sending side. Any thread may call this."""
        if (descriptor := self._socket.fileno()) < 0:
            return True
        poll = select.poll()
        poll.register(descriptor, select.POLLRDHUP)
        return bool(poll.poll(0))

    def close(self) -> None:
        """Close the socket; if a TLS handshake is running in another thread, close it when that finishes."""
        handshake, self._handshake, client = self._handshake, None, self._socket
        if handshake is None:
            client.close()
        else:
            handshake.add_done_callback(lambda _: client.close())

    async def _retry_until_ready[T](self, call: Callable[[], T], *, writing: bool) -> T:
        while True:
            try:
                return call()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                wants_write = isinstance(error, ssl.SSLWantWriteError)
            except BlockingIOError:
                wants_write = writing
            await self._wait_until_ready(writing=wants_write)

    async def _wait_until_ready(self, *, writing: bool) -> None:
        loop, descriptor = self._loop, self._socket.fileno()
        ready: asyncio.Future[None] = loop.create_future()
        add, remove = (loop.add_writer, loop.remove_writer) if writing else (loop.add_reader, loop.remove_reader)
        add(descriptor, _mark_ready, ready)
        try:
            await ready
        finally:
            remove(descriptor)
        self._reads = 0


def _mark_ready(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)

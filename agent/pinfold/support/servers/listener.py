"""Accepts connections up to a limit. At the limit, the oldest connection is closed to make room for a new one.

asyncio's own server has no limit, and reports a connection only after the TLS handshake. This listener counts every
connection that has a file descriptor; other connections wait in the kernel's backlog.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

_RETRY_SECONDS = 0.1


class Listener:
    """Accepts connections on the running event loop until it is closed.

    sockets: the listening sockets, which it takes ownership of.
    limit: the maximum number of connections on all sockets together.
    serve: handles one connection and closes it, even when cancelled.
    """

    def __init__(
        self, sockets: Sequence[socket.socket], limit: int, serve: Callable[[socket.socket], Coroutine[Any, Any, None]]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._sockets = list(sockets)
        self._limit = limit
        self._serve = serve
        self._connections: dict[asyncio.Task[None], None] = {}  # oldest first
        for listening_socket in sockets:
            listening_socket.setblocking(False)
            self._watch_for_connections(listening_socket)

    async def close(self) -> None:
        """Close the sockets and every connection."""
        while self._sockets:
            with self._sockets.pop() as listening:
                self._loop.remove_reader(listening)
        await asyncio.sleep(0)  # a task that is cancelled before its first step would not close its connection
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _watch_for_connections(self, listening_socket: socket.socket) -> None:
        if listening_socket in self._sockets:
            self._loop.add_reader(listening_socket, self._accept, listening_socket)

    def _accept(self, listening_socket: socket.socket) -> None:
        if len(self._connections) >= self._limit:
            next(iter(self._connections)).cancel()
            return  # the socket stays readable, so the loop calls again
        while len(self._connections) < self._limit:
            try:
                client, _ = listening_socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError:  # out of descriptors or memory
                self._loop.remove_reader(listening_socket)
                self._loop.call_later(_RETRY_SECONDS, self._watch_for_connections, listening_socket)
                return
            task = self._loop.create_task(self._serve(client))
            self._connections[task] = None
            task.add_done_callback(self._connections.pop)

"""The control socket server, through which the local root user queries and controls the agent.

Each request and each response is one line of JSON: {"method": "status", "params": {}} -> {"result": {...}}, or
{"error": {"kind", "message", "hint", "exit_status"}}. A request with "startWithinSeconds" is cancelled if it has not begun by
then. Each response also has the agent's "version". The caller provides the function that handles the requests. The client is
`pinfold.daemon.control.client`.
"""

import contextlib
import errno
import json
import logging
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from pinfold import __version__
from pinfold.errors import AgentError, BadInputError
from pinfold.support.parsing.documents import MAX_BYTES as MAX_MANIFEST_BYTES
from pinfold.support.servers.sockets import SocketAccess, SocketFile

# an `explain` request contains a manifest, and JSON may escape each of its bytes as six (\u0000); other fields are
# small
MAX_REQUEST_BYTES = 6 * MAX_MANIFEST_BYTES + 64 * 1024
MAX_CONNECTIONS = 16
IDLE_SECONDS = 30.0  # an idle client is disconnected after this time
_ACCEPT_RETRY_SECONDS = 0.2
_BACKLOG = 128  # with a full backlog, connect(2) fails immediately for a client that has a timeout

_PEER = struct.Struct("3i")  # struct ucred: pid, uid, gid
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Caller:
    """The client of one request.

    start_by: the monotonic time after which the request must not begin, because its client is about to time out.
    """

    is_gone: Callable[[], bool] = lambda: False
    start_by: float = inf

    @property
    def has_given_up(self) -> bool:
        return time.monotonic() > self.start_by or self.is_gone()


PATIENT_CALLER = Caller()
type Handler = Callable[[str, Mapping[str, Any], Caller], Mapping[str, Any]]


class ControlRequestError(BadInputError):
    """A control request is malformed."""

    hint = 'send one JSON object per line: {"method": "status", "params": {}}'


class ControlDeniedError(AgentError):
    """The client is not allowed to use the control socket."""

    hint = "run the command as root"


class ControlBusyError(AgentError):
    """The control socket has too many concurrent clients."""

    hint = "try again in a moment"


class ControlServer:
    """Serves the control socket at `path` (mode 0600) in background threads.

    Use it as a context manager, or call `start` and `stop`.

    handler: called in the client's thread with the method, its parameters and its caller. An AgentError is returned to
        the client unchanged. Any other exception is a bug: it is logged, and the client gets a generic error.
    """

    def __init__(self, path: Path, handler: Handler) -> None:
        self._handler = handler
        self._file = SocketFile(SocketAccess(path, mode=0o600))
        self._socket: socket.socket | None = None
        self._clients: set[socket.socket] = set()
        self._clients_lock = threading.Lock()
        self._thread: threading.Thread | None = None

    @property
    def is_socket_missing(self) -> bool:
        """Whether the socket file was removed. `stop` followed by `start` recreates it."""
        return self._file.is_socket_missing

    def start(self) -> None:
        """Start listening.

        Raises SocketInUseError if another process listens on the path, or SocketPathError if the socket cannot be created.
        """
        path = os.fspath(self._file.prepare_bind_path())
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.bind(path)
        self._socket.listen(_BACKLOG)
        self._file.move_to_final_path()
        self._thread = threading.Thread(target=self._accept, args=(self._socket,), name="control", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop accepting requests and remove the socket file. A request in progress still gets its response."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)  # wakes the accepting thread; close alone would not
            if self._thread is not None:
                self._thread.join()
            self._socket.close()
            self._socket = self._thread = None
        with self._clients_lock:
            for client in self._clients:
                with contextlib.suppress(OSError):  # the client has already disconnected
                    client.shutdown(socket.SHUT_RD)
        self._file.remove_if_owned()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _accept(self, listening_socket: socket.socket) -> None:
        while True:
            try:
                client, _ = listening_socket.accept()
            except OSError as error:
                if error.errno in (errno.EINVAL, errno.EBADF):
                    return  # stopped
                time.sleep(_ACCEPT_RETRY_SECONDS)  # temporarily out of descriptors or memory
                continue
            client.settimeout(IDLE_SECONDS)
            with self._clients_lock:
                full = len(self._clients) >= MAX_CONNECTIONS
                if not full:
                    self._clients.add(client)
            if full:
                _reject_client(
                    client, ControlBusyError(f"too many control connections: the limit is {MAX_CONNECTIONS}")
                )
            else:
                self._start_client_thread(client)

    def _start_client_thread(self, client: socket.socket) -> None:
        try:
            threading.Thread(target=self._serve_client, args=(client,), name="control-client", daemon=True).start()
        except RuntimeError:  # no memory, or too many processes
            with self._clients_lock:
                self._clients.discard(client)
            _reject_client(client, ControlBusyError("cannot start a thread for the control connection"))

    def _serve_client(self, client: socket.socket) -> None:
        try:
            uid = _PEER.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))[1]
            if uid not in (0, os.geteuid()):
                client.sendall(
                    _encode_line(_error_response(ControlDeniedError(f"uid {uid} is not allowed to control the agent")))
                )
                return
            with client.makefile("rb") as requests:
                while request := requests.readline(MAX_REQUEST_BYTES + 1):
                    client.sendall(_encode_line(self._handle_request(request, client)))
                    if not request.endswith(b"\n"):
                        return  # the request is too long or truncated, so the next one cannot be located
        except OSError:
            return  # the client disconnected or timed out
        finally:
            with self._clients_lock:
                self._clients.discard(client)
            client.close()

    def _handle_request(self, request: bytes, client: socket.socket) -> Mapping[str, Any]:
        try:
            method, params, seconds = _decode_request(request)
            caller = Caller(partial(_has_closed, client), time.monotonic() + seconds)
            return {"result": self._handler(method, params, caller)}
        except AgentError as error:
            return _error_response(error)
        except Exception:  # noqa: BLE001 - one bad request must not stop the server; the log has the traceback
            _log.exception("control request failed")
            return _error_response(
                AgentError("internal error in the agent", hint="see the agent's log, and report this as a bug")
            )


def _has_closed(client: socket.socket) -> bool:
    """Return whether the client has closed its socket. One that has only finished sending still waits for the response."""
    if client.fileno() < 0:
        return True
    poll = select.poll()
    poll.register(client, select.POLLHUP)
    return bool(poll.poll(0))


def _reject_client(client: socket.socket, error: AgentError) -> None:
    with client, contextlib.suppress(OSError):  # the client may be gone already
        client.sendall(_encode_line(_error_response(error)))


def _decode_request(request: bytes) -> tuple[str, Mapping[str, Any], float]:
    if not request.endswith(b"\n"):
        raise ControlRequestError(f"control request is truncated or exceeds {MAX_REQUEST_BYTES} bytes")
    try:
        decoded = json.loads(request)
    except (ValueError, RecursionError) as error:
        raise ControlRequestError("control request is not JSON") from error
    if not isinstance(decoded, dict) or not isinstance(decoded.get("method"), str):
        raise ControlRequestError("control request has no method")
    params = decoded.get("params", {})
    if not isinstance(params, dict):
        raise ControlRequestError(f"control request {decoded['method'][:40]!r}: params is not an object")
    seconds = decoded.get("startWithinSeconds", inf)
    if not isinstance(seconds, int | float) or not seconds >= 0:
        raise ControlRequestError("control request: startWithinSeconds is not a number of seconds")
    return decoded["method"], params, min(seconds, 1e9)


def _error_response(error: AgentError) -> Mapping[str, Any]:
    return {
        "error": {
            "kind": type(error).__name__,
            "message": str(error),
            "hint": error.hint,
            "exit_status": error.exit_status,
        }
    }


def _encode_line(response: Mapping[str, Any]) -> bytes:
    return json.dumps({**response, "version": __version__}, separators=(",", ":")).encode() + b"\n"

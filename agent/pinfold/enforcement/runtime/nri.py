"""An NRI client: a thread that registers with the container runtime and forwards its container events.

It implements only the protocol, and reconnects whenever the connection is lost. The runtime sends one request at a
time and waits for the response. While it waits, no other container on the node starts.
"""

import contextlib
import errno
import logging
import socket
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Protocol

from google.protobuf.message import Message

from pinfold.enforcement.formats import nri
from pinfold.enforcement.formats.nri import (
    ContainerEvent,
    Event,
    MessageKind,
    MuxConnection,
    NRIContainer,
    NRIError,
    Runtime,
)
from pinfold.model.cgroup_settings import Settings
from pinfold.support.process.worker import Worker, backoff_seconds

PLUGIN_NAME, PLUGIN_INDEX = "pinfold", "90"  # a high index, so that pinfold runs after other plugins
_CHUNK = 64 << 10  # bytes; malloc would map and unmap a larger buffer for each message
# the timeout for registration, which waits for other plugins, and for completing a partial message
_TIMEOUT_SECONDS = 15.0
_FIRST_WAIT_SECONDS, _LONGEST_WAIT_SECONDS = 0.1, 5.0
_ABSENT_WAIT_SECONDS = 0.5  # while the runtime is down: k3s starts its first pods a second or two after its runtime
_STEADY_SECONDS = 10.0  # after a connection has lasted this long, reconnect without backoff
_ENABLE_NRI_HINT = (
    "enable NRI in the runtime and restart it: for containerd 1.7, set `disable = false` in "
    '[plugins."io.containerd.nri.v1.nri"]; for CRI-O, set `enable_nri = true` in [crio.nri]'
)
_log = logging.getLogger("pinfold")


class RuntimeNotListeningError(NRIError):
    """No runtime is listening on the NRI socket."""


class Subscriber(Protocol):
    """A receiver of the runtime's NRI events. Its methods are called sequentially from the client's thread."""

    def on_connected(self, runtime: Runtime) -> Collection[Event]:
        """Handle a successful registration, and return the events to subscribe to."""

    def on_containers_listed(self, containers: Sequence[NRIContainer]) -> None:
        """Handle the initial list of existing containers, which precedes all events."""

    def handle_event(self, event: ContainerEvent) -> Settings | None:
        """Handle one event while the runtime waits.

        For a container creation or update, return the settings to apply, if any.
        Raises CreationRejectedError.
        """

    def on_disconnected(self, error: NRIError) -> None:
        """Handle a lost connection or a failed connection attempt."""


class NRIClient:
    """A reconnecting client of the runtime's NRI socket at `path`."""

    def __init__(self, path: Path, subscriber: Subscriber) -> None:
        self._path = path
        self._subscriber = subscriber
        self._socket: socket.socket | None = None
        self._worker = Worker("nri", self._run, lambda: _shut_down_socket(self._socket))

    @property
    def is_running(self) -> bool:
        """Whether the client's thread is running."""
        return self._worker.is_alive()

    def start(self) -> None:
        """Start connecting in the background."""
        self._worker.start()

    def stop(self) -> None:
        """Close the NRI connection. Containers then start without waiting for the agent."""
        self._worker.stop()

    def _run(self) -> None:
        wait, failures = 0.0, 0
        while not self._worker.stopping.wait(wait):
            began = time.monotonic()
            try:
                self._connect_and_serve()
            except NRIError as error:
                problem = error
            except Exception as error:  # noqa: BLE001 - a bug must not prevent reconnection
                _log.error("the connection to NRI failed", exc_info=error)
                problem = NRIError(
                    f"internal error: {type(error).__name__}", hint="please report this with the agent's log"
                )
            if self._worker.stopping.is_set():
                return
            self._subscriber.on_disconnected(problem)
            if time.monotonic() - began > _STEADY_SECONDS:
                wait, failures = 0.0, 0
            else:
                longest = (
                    _ABSENT_WAIT_SECONDS if isinstance(problem, RuntimeNotListeningError) else _LONGEST_WAIT_SECONDS
                )
                wait = backoff_seconds(
                    failures, max_backoff_seconds=longest, initial_backoff_seconds=_FIRST_WAIT_SECONDS
                )
                failures += 1

    def _connect_and_serve(self) -> None:
        """Connect and serve requests until the connection closes. Always raises NRIError."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as connection:
            self._socket = connection
            connection.settimeout(_TIMEOUT_SECONDS)
            try:
                connection.connect(str(self._path))
                connection.sendall(nri.register_call(PLUGIN_NAME, PLUGIN_INDEX))
                self._serve(connection)
            except TimeoutError as error:
                raise NRIError(f"{self._path}: timed out after {_TIMEOUT_SECONDS:g} s") from error
            except OSError as error:
                raise _translate_connection_error(self._path, error) from error
            finally:
                self._socket = None

    def _serve(self, connection: socket.socket) -> None:
        reader, session = nri.MessageReader(), _Session(self._subscriber)
        while data := connection.recv(_CHUNK):
            for message in reader.feed(data):
                if reply := session.build_response(message):
                    connection.sendall(reply)
            timeout = _TIMEOUT_SECONDS if reader.amid_message or not session.listed else None
            if timeout != connection.gettimeout():
                connection.settimeout(timeout)
        raise NRIError(
            f"{self._path}: the runtime has closed the connection",
            hint="check that the runtime is running, and see its log",
        )


class _Session:
    """The state of one NRI connection.

    listed: whether the runtime has sent its initial container list.
    """

    def __init__(self, subscriber: Subscriber) -> None:
        self._subscriber = subscriber
        self._containers = nri.ContainerList()
        self.listed = False

    def build_response(self, message: nri.WireMessage) -> bytes:
        """Return the response to a message, or b"" if no response is needed. Raises NRIError."""
        if message.connection is MuxConnection.PLUGIN_CALLS and message.kind is MessageKind.ANSWER:
            nri.check_answer(message)  # the response to the registration, the plugin's only request
            return b""
        if message.connection is not MuxConnection.RUNTIME_CALLS or message.kind is not MessageKind.REQUEST:
            raise NRIError(f"unexpected {message.kind.name.lower()} on connection {message.connection}")
        call = nri.read_call(message)
        if call.method == "Configure":
            events = self._subscriber.on_connected(nri.read_configure(call.payload))
            return nri.answer(call, nri.subscription(events))
        if call.method == "Synchronize":
            more = self._containers.add(call.payload)
            if not more:
                self._subscriber.on_containers_listed(self._containers.containers())
                self._containers, self.listed = nri.ContainerList(), True
            return nri.answer(call, nri.listed(more=more))
        event = nri.read_event(call)
        if event is None:
            return nri.answer(call) if call.method in ("StateChange", "Shutdown") else nri.unknown_method(call)
        try:
            return nri.answer(call, self._handle_event(event))
        except nri.CreationRejectedError as error:
            return nri.encode_creation_rejection(call, error)

    def _handle_event(self, event: ContainerEvent) -> Message | None:
        """Pass an event to the subscriber and return the response.

        An unexpected exception is logged and does not block the container's start.
        """
        try:
            settings = self._subscriber.handle_event(event)
        except nri.CreationRejectedError:
            raise
        except Exception as error:  # noqa: BLE001
            _log.error("an NRI event failed", exc_info=error)
            return None
        if settings is None or event.container is None:
            return None
        if event.event is Event.CREATE_CONTAINER:
            return nri.created(settings)
        return nri.updated(event.container.id, settings) if event.event is Event.UPDATE_CONTAINER else None


def check_socket(path: Path) -> NRIError | None:
    """Connect to the NRI socket without sending anything. Return the error, or None on success."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as connection:
        connection.settimeout(_TIMEOUT_SECONDS)
        try:
            connection.connect(str(path))
        except OSError as error:
            return _translate_connection_error(path, error)
    return None


def _translate_connection_error(path: Path, error: OSError) -> NRIError:
    match error.errno:
        case errno.ENOENT:
            return RuntimeNotListeningError(f"{path}: socket not found", hint=_ENABLE_NRI_HINT)
        case errno.ECONNREFUSED:
            return RuntimeNotListeningError(
                f"{path}: connection refused", hint="check that the container runtime is running"
            )
        case errno.EACCES | errno.EPERM:
            return NRIError(f"{path}: not permitted", hint="run the agent as root: only root can access the socket")
        case _:
            return NRIError(f"{path}: {error.strerror or error}")


def _shut_down_socket(connection: socket.socket | None) -> None:
    if connection is not None:
        with contextlib.suppress(OSError):  # closed meanwhile, or not connected yet
            connection.shutdown(socket.SHUT_RDWR)
